"""Checks that need vLLM's classes but no engine, for KV formats that its CPU build cannot run.

`Engine.check` runs them in vLLM's Python.
"""

import contextlib
import copy
import dataclasses
import hashlib
import importlib
import os
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import huggingface_hub
import numpy as np
import torch
import vllm
from vllm import EngineArgs
from vllm.config import MultiModalConfig
from vllm.model_executor import model_loader
from vllm.v1 import kv_cache_interface as interface
from vllm.v1.core import single_type_kv_cache_manager as managers
from vllm.v1.kv_cache_layout import KVCacheLayout

import kvstore
from kvstore.integrations.vllm import blocks, hooks, internals
from kvstore.integrations.vllm.identity import settings, variables
from kvstore.integrations.vllm.plan import Plan

PAGES, TOKENS, HEADS, LAYERS = 6, 32, 4, 2
ATTENTION = {"block_size": TOKENS, "num_kv_heads": HEADS, "head_size": 64}
PACKED = {**ATTENTION, "dtype": torch.uint8}
QUANT = interface.KVQuantMode
BY_MANAGER = hasattr(interface, "ManagerConfig")  # ManagerConfig exists from vLLM 0.35 on.
Full = interface.AttentionSpec if BY_MANAGER else interface.FullAttentionSpec
SPECS = {
    "bfloat16": Full(**ATTENTION, dtype=torch.bfloat16),
    "fp8": Full(**PACKED, kv_quant_mode=QUANT.FP8_PER_TENSOR),
    "per-token-head": Full(
        **PACKED, kv_quant_mode=QUANT.FP8_PER_TOKEN_HEAD, state_content_bytes=2 * (64 + 4)
    ),
    "nvfp4": Full(
        **PACKED, kv_quant_mode=QUANT.NVFP4, num_head_slots=2 * HEADS, state_content_bytes=36
    ),
    "fp8-mla": interface.MLAAttentionSpec(
        **PACKED | {"num_kv_heads": 1}, max_tp_shards=1, state_content_bytes=656
    ),
}
GPU = SimpleNamespace(is_cpu=lambda: False, device_type="cuda")


def caches_of(spec, manager="FullAttentionManager", **rules):
    """Returns vLLM's KV cache configuration for a single layer with this spec."""
    if BY_MANAGER:
        kind = getattr(managers, manager)
        config = interface.ManagerConfig(kind, kind.Params(**rules))
        group = interface.KVCacheGroup({"a": spec}, config, spec.block_size)
    else:
        group = interface.KVCacheGroupSpec(["a"], spec)
    return interface.KVCacheConfig(PAGES, [], [group])


def causal_engine():
    config = mock.MagicMock(lora_config=None)
    config.model_config.configure_mock(pooler_config=None, is_diffusion=False)
    config.parallel_config.configure_mock(
        nnodes_within_dp=1,
        decode_context_parallel_size=1,
        prefill_context_parallel_size=1,
        tensor_parallel_size=1,
        pipeline_parallel_size=1,
    )
    return config


def gpu_pages(spec, layout, kernel_block):
    """Lays out random pages as on a GPU. Returns the connector's spec and views, and vLLM's
    views.
    """
    layout = KVCacheLayout[layout]
    names = [f"layer{number}" for number in range(LAYERS)]
    raw = torch.randint(0, 120, (LAYERS * PAGES * spec.page_size_bytes,), dtype=torch.int8)
    strides = interface.compute_layout_strides(spec, PAGES, LAYERS, layout)
    placed = interface.KVCacheTensor(raw.numel(), names, strides[0], strides[1])
    layers = interface.create_kv_cache_views(raw, spec, PAGES, layout, placed, kernel_block)
    backend = SimpleNamespace(get_attn_backend=lambda: SimpleNamespace(get_name=lambda: "TEST"))
    config = SimpleNamespace(
        model_config=SimpleNamespace(get_total_num_kv_heads=lambda: HEADS),
        parallel_config=SimpleNamespace(tensor_parallel_size=1, decode_context_parallel_size=1),
        speculative_config=None,
        cache_config=SimpleNamespace(cache_dtype="test", kv_cache_layout=layout.name),
        compilation_config=SimpleNamespace(static_forward_context=dict.fromkeys(names, backend)),
    )
    (form,) = internals.layers_of(caches_of(spec))
    with mock.patch.multiple(blocks, current_platform=GPU, gpu_facts=lambda: ["cuda 9.0"]):
        group, views = blocks.describe(config, form, dict(zip(names, layers, strict=True)), PAGES)
    return kvstore.GroupSpec("test", groups=[group]), views, layers


def page_of(layers, page):
    """Returns a page as (layer, head, token, content), with its kernel blocks joined."""
    joined = [
        layer.unflatten(0, (PAGES, -1))[page].transpose(0, 1).flatten(1, 2) for layer in layers
    ]
    return torch.stack(joined)


def crosses(form, writer, reader):
    """Returns whether the reader hits the writer's blocks, and if so verifies the loaded pages."""
    ours, views, written = gpu_pages(SPECS[form], *writer)
    theirs, targets, read = gpu_pages(SPECS[form], *reader)
    tokens = range(2 * TOKENS)
    with kvstore.open(ours, dram="16MiB") as store, store.attach(theirs) as other:
        cache = store.register_groups({0: views})
        cache.save(store.keys(tokens), [kvstore.Span(0, 0, [4, 1])], tag=1)
        cache.fence()
        match = other.match_groups(other.keys(tokens))
        if not match.longest():
            return False
        untouched = page_of(read, 3).clone()
        cache = other.register_groups({0: targets})
        cache.load(other.keys(tokens), match.spans(2 * TOKENS, [[2, 5]]), tag=1)
        cache.fence()
        assert not cache.drain().failed_loads
    assert torch.equal(page_of(read, 2), page_of(written, 4))
    assert torch.equal(page_of(read, 5), page_of(written, 1))
    assert torch.equal(page_of(read, 3), untouched)
    return True


def refusal(spec):
    """Returns the error with which the connector rejects this kind of KV."""
    config = causal_engine()
    if not BY_MANAGER:
        unknown = interface.SinkFullAttentionSpec(**PACKED, sink_len=4)
        caches = caches_of(unknown if spec == "unknown" else Full(**PACKED, non_causal=True))
    elif spec == "unknown":
        caches = caches_of(Full(**PACKED), "SinkFullAttentionManager", sink_len=4)
    else:
        from vllm.model_executor.layers.attention import PrefillPrefixLMAttention

        caches = caches_of(Full(**PACKED))
        config.compilation_config.static_forward_context = {
            "a": mock.Mock(spec=PrefillPrefixLMAttention)
        }
    try:
        blocks.check_cacheable(config, caches, sync=False)
    except kvstore.InvalidArgument as error:
        return str(error)
    return ""


def tier_refusal(hosts=1, ray=False, hashes="sha256"):
    """Returns the error with which the secondary tier rejects an engine with these settings."""
    from kvstore.integrations.vllm.tier.spec import check_offloadable

    config = causal_engine()
    config.parallel_config.configure_mock(nnodes_within_dp=hosts, use_ray=ray)
    config.cache_config.prefix_caching_hash_algo = hashes
    try:
        check_offloadable(config, caches_of(SPECS["bfloat16"]))
    except kvstore.InvalidArgument as error:
        return str(error)
    return ""


def tier_chains(ends, window):
    """Returns, for each chain, the end positions of its chunks and how many chunks it saves."""
    from kvstore.integrations.vllm.tier.tier import _chains_of

    group = SimpleNamespace(
        group_idx=0, tokens_per_chunk=32, hashes_per_chunk=2, sliding_window_size_in_chunks=window
    )
    hashes = [bytes([end]) for end in range(16, 256, 16)]
    chains = list(_chains_of(group, {end: (bytes([end]), end) for end in ends}, hashes))
    assert all([name[0] for name in c.names[-len(c.rows) :]] == c.rows for c in chains)
    return [[[name[0] for name in chain.names], len(chain.rows)] for chain in chains]


def tier_saves_of_a_session(encoder_cached):
    """Returns the tier's count of saves after a streaming session's text, and after its image."""
    from kvstore.integrations.vllm.tier import tier

    with (
        mock.patch.object(tier.KvstoreTier.__base__, "__init__", return_value=None),
        mock.patch.object(tier.KvstoreTier, "_offloading_spec", mock.MagicMock(), create=True),
    ):
        ours = tier.KvstoreTier(address="127.0.0.1:1", run="a")
    ours.trust.alone, ours._opened = True, mock.Mock()
    ours._caches_are_empty, ours._name_prompt, ours._chains = lambda: True, mock.Mock(), mock.Mock()
    ours.trust.weights.name("2", encoder_cached=encoder_cached)
    request = mock.Mock(mm_features=[], prompt_is_token_ids=None, kv_transfer_params=None)
    ours.on_match(request)
    saves = []
    for request.mm_features in ([], ["image"]):
        ours.submit_store(mock.Mock(**{"req_context.req_id": request.request_id}))
        saves.append(ours._opened.save.call_count)
    return saves


def trust_timestamps_after(nanoseconds):
    """Sets how old an adapter file's timestamp must be to be trusted. Returns the old setting."""
    from kvstore.integrations.vllm.worker import lora

    before, lora._SETTLED_NS = lora._SETTLED_NS, nanoseconds
    return before


def adapter_loads():
    """Returns this process's running count of LoRA adapter loads."""
    from kvstore.integrations.vllm.worker.lora import DIGESTS

    return int(repr(DIGESTS._numbers).strip("count()"))


def weights_differ(folder, version=None, **changes):
    """Returns whether these engine arguments change the weights' fingerprint."""
    from kvstore.integrations.vllm.identity.keys import weights_of

    usual = {"model": folder, "skip_tokenizer_init": True, "dtype": "bfloat16"}
    configs = [EngineArgs(**usual | given).create_engine_config() for given in ({}, changes)]
    with mock.patch.object(vllm, "__version__", version or vllm.__version__):
        return len({weights_of(config, "").fingerprint for config in configs}) == 2


def weights_in(folder, draft="", **arguments):
    """Returns the weights' fingerprint of an engine with these arguments."""
    from kvstore.integrations.vllm.identity.keys import weights_of

    config = EngineArgs(model=folder, skip_tokenizer_init=True, **arguments).create_engine_config()
    return weights_of(config, "", draft).fingerprint


def processor_digest_of(folder, **arguments):
    """Returns what the keys of media say about the processor of an engine with these arguments."""
    from kvstore.integrations.vllm.identity.keys import processor_digest

    return processor_digest(EngineArgs(model=folder, **arguments).create_engine_config())


def keys_of_a_prompt(media=None, tower_lora=False, mask=None, folder=".", revision=None, **model):
    """Returns the extra keys of a three-block prompt, and the first token that has no key.

    The prompt has a LoRA adapter, embeddings, and an image in its second block.
    """
    from kvstore.integrations.vllm.identity.keys import RequestKeys

    config = SimpleNamespace(
        model_config=SimpleNamespace(
            model=folder,
            revision=revision,
            skip_tokenizer_init=False,
            tokenizer=folder,
            tokenizer_revision=revision,
            tokenizer_mode="auto",
            multimodal_config=MultiModalConfig(**media or {}),
            **{"trust_remote_code": False, "code_revision": None, **model},
        ),
        cache_config=SimpleNamespace(enable_prefix_caching=True),
        lora_config=SimpleNamespace(enable_tower_connector_lora=tower_lora),
    )
    image = SimpleNamespace(identifier="hash", mm_position=SimpleNamespace(offset=5, length=2))
    request = SimpleNamespace(
        mm_features=[image],
        lora_request=SimpleNamespace(lora_name="name", lora_path="path"),
        cache_salt=None,
        prompt_embeds=torch.zeros(12, 2),
        prompt_is_token_ids=mask,
        _prompt_embeds_per_block_hashes={},
    )
    keys = RequestKeys(config)
    return keys.extra(request, range(3), 4, b"digest"), keys.end(request)


def cache_from_hub(cache, repository, commit, files):
    """Puts files into a Hugging Face cache as a download would. Returns the snapshot's folder."""
    root = Path(cache, f"models--{repository.replace('/', '--')}")
    for folder in ("refs", "blobs", f"snapshots/{commit}"):
        (root / folder).mkdir(parents=True, exist_ok=True)
    (root / "refs/main").write_text(commit)
    for name, text in files.items():
        blob = hashlib.sha1(f"blob {len(text)}\0{text}".encode()).hexdigest()
        (root / "blobs" / blob).write_text(text)
        (root / "snapshots" / commit / name).symlink_to(f"../../blobs/{blob}")
    return str(root / "snapshots" / commit)


@contextlib.contextmanager
def only_the_cache(cache):
    """Makes `cache` the Hugging Face cache. Yields a mock that fails each download."""
    with (
        mock.patch.object(huggingface_hub.constants, "HF_HUB_CACHE", cache),
        mock.patch.object(huggingface_hub.HfApi, "hf_hub_download", side_effect=OSError) as hub,
    ):
        yield hub


def keys_with_a_hub_cache(cache, commit):
    """Returns `keys_of_a_prompt` for a hub's model, and the number of attempted downloads."""
    revision = huggingface_hub.ResolvedRevision(commit, repo_id="owner/name")
    with only_the_cache(cache) as hub:
        return keys_of_a_prompt(folder="owner/name", revision=revision), hub.call_count


def keys_with_remote_code(cache, **model):
    with only_the_cache(cache):
        return keys_of_a_prompt(**{"trust_remote_code": True, **model})


def weights_with_a_hubs_tokenizer(folder, cache):
    """Returns the fingerprint of a model whose revision vLLM has resolved, and whose tokenizer is
    in another repository.
    """
    from kvstore.integrations.vllm.identity.keys import weights_of

    config = EngineArgs(model=folder, skip_tokenizer_init=True).create_engine_config()
    config.model_config.revision = huggingface_hub.ResolvedRevision("f" * 40, repo_id="owner/name")
    config.model_config.tokenizer = "owner/tokenizer"
    with only_the_cache(cache):
        return weights_of(config, "").fingerprint


def order_in_runner_v2():
    """Returns the order in which a model runner fences and zeroes pages at the start of a step.

    The runner is one that writes pages before `handle_preemptions`: the V2 runner, which needs a
    GPU or Triton, or from vLLM 0.34 on the CPU runner.
    """
    config = SimpleNamespace(use_v2_model_runner=True)
    method = internals.early_page_writers(config)[-1]
    from kvstore.integrations.vllm.worker.worker import Worker

    seen = []
    worker, runner, step = mock.Mock(), mock.MagicMock(), mock.MagicMock()
    worker.release_pages = lambda plan: Worker.release_pages(worker, plan)
    worker.fence = lambda pages: seen.append(["fence", pages])
    runner.kv_block_zeroer.zero_block_ids = lambda pages: seen.append(["zero", pages])
    step.kv_connector_metadata, step.new_block_ids_to_zero = Plan(fresh=[7]), [7]
    step.kv_cache_block_copies = None
    runner.req_states.num_computed_tokens_np = runner.req_states.prefill_len.np = np.zeros(1)
    runner.req_states.prefill_len_np = np.zeros(1)
    runner.req_states.num_computed_prefill_tokens = np.zeros(1)
    hooks.guard_pages(worker, config)
    method.find()[1](runner, step)
    return seen


def unlisted_settings():
    """Returns vLLM's environment variables and config fields that the connector has not
    classified.
    """
    listed = variables.KEYED | variables.SEPARATING | variables.NEUTRAL
    return sorted(vllm.envs.environment_variables.keys() - listed) + [
        f"{name}.{field.name}"
        for name, listed in settings.SETTINGS.items()
        for field in dataclasses.fields(getattr(vllm.config, name))
        if field.name not in " ".join(dataclasses.astuple(listed)).split()
    ]


def fingerprints(folder, engines):
    """Returns the weights' fingerprint for each engine description in `engines`.

    A description may set `version`, `load_format`, `environment`, `weights` (a name), `loader` (its
    options), `replaced_by_a_plugin` and `made_up` (a setting that the connector does not know).
    """
    from kvstore.integrations.vllm.identity.keys import weights_of, with_variables

    vllm.envs.environment_variables["VLLM_MADE_UP"] = lambda: int(os.getenv("VLLM_MADE_UP", "0"))
    config = EngineArgs(model=folder, skip_tokenizer_init=True).create_engine_config()
    newer = dataclasses.make_dataclass(
        "Newer", [("made_up", int, 0)], bases=(type(config.cache_config),)
    )
    usual, found = config.cache_config, []
    for engine in engines:
        config.cache_config = copy.copy(usual)
        config.load_config.load_format = engine.get("load_format", "auto")
        config.load_config.model_loader_extra_config = engine.get("loader", {})
        plugins = {engine["load_format"]: Plan} if "replaced_by_a_plugin" in engine else {}
        if "made_up" in engine:
            config.cache_config.__class__, config.cache_config.made_up = newer, engine["made_up"]
        with (
            mock.patch.object(vllm, "__version__", engine.get("version", vllm.__version__)),
            mock.patch.dict(os.environ, engine.get("environment", {})),
            mock.patch.dict(model_loader._LOAD_FORMAT_TO_MODEL_LOADER, plugins),
        ):
            found.append(with_variables(weights_of(config, engine.get("weights", ""))).fingerprint)
    return found


def tested_settings():
    return [name for listed in settings.SETTINGS.values() for name in listed.tested.split()]


def pretend_version(version):
    vllm.__version__ = version


def take_away(guard):
    """Deletes from vLLM the method that `guard` names in `internals`."""
    if guard == "update_requests":
        method = internals.early_page_writers(SimpleNamespace(use_v2_model_runner=True))[-1]
    else:
        method = getattr(internals, guard)
    for owner in method.find()[0].__mro__:
        if method.name in vars(owner):
            delattr(owner, method.name)
    return method.name


def drop_tags():
    """Patches vLLM to produce extra keys without tags, as version 0.30 does."""
    hashes = importlib.import_module("vllm.v1.core.kv_cache_utils")
    plain = hashes.generate_block_hash_extra_keys

    def untagged(*given):
        keys, media = plain(*given)
        return keys and tuple(key[1:] for key in keys), media

    hashes.generate_block_hash_extra_keys = untagged


def start_adapter(folder, role, lora=False):
    """Creates the connector or tier for `role` without an engine. Returns its error
    message, if any.
    """
    from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorRole

    store = {"address": "127.0.0.1:1"}
    try:
        if role == "TIER":
            from kvstore.integrations.vllm_tier import KvstoreTier

            with mock.patch.object(KvstoreTier.__base__, "__init__", return_value=None):
                KvstoreTier._offloading_spec = mock.MagicMock()
                KvstoreTier(**store)
            return ""
        from kvstore.integrations.vllm import KvstoreConnector

        transfer = vllm.config.KVTransferConfig(
            kv_connector="KvstoreConnector",
            kv_connector_module_path="kvstore.integrations.vllm",
            kv_role="kv_both",
            kv_connector_extra_config=store,
        )
        config = EngineArgs(
            model=folder, skip_tokenizer_init=True, enable_lora=lora, kv_transfer_config=transfer
        ).create_engine_config()
        with (
            mock.patch.object(internals, "runner_v2", return_value=True),
            mock.patch("kvstore.integrations.connection.Connection.store_bytes"),
        ):
            KvstoreConnector(config, KVConnectorRole[role], caches_of(SPECS["bfloat16"]))
    except kvstore.InvalidArgument as error:
        return str(error)
    return ""


def register_without_a_factory():
    """Runs the plugin in a vLLM that no longer has `register_connector`."""
    from vllm.distributed.kv_transfer.kv_connector.factory import KVConnectorFactory

    from kvstore.integrations.vllm_plugin import register

    del KVConnectorFactory.register_connector
    register()


FENCED = []  # Records, for each mid-prefill checkpoint, whether its page was fenced.


def fake_checkpoint_kernel(exporter, checkpoint, *, raw_qkv, conv_state, cu_seqlens, **recurrent):
    """Replaces vLLM's state checkpoint kernel, which runs only on a GPU."""
    for row, page in enumerate(checkpoint.state_indices.tolist()):
        if offset := int(checkpoint.checkpoint_offsets[row]):
            end, taps = int(cu_seqlens[row]) + offset, exporter.state_len
            conv_state[page, :, :taps] = raw_qkv[end - taps : end].T
            state = recurrent["recurrent_checkpoint"][recurrent["recurrent_rows"][row]]
            recurrent["recurrent_state"][page] = state


def follow_checkpoints():
    from vllm.model_executor.layers.mamba.checkpoint import MambaPrefillCheckpointExporter

    from kvstore.integrations.vllm.scheduler.scheduler import Scheduler

    MambaPrefillCheckpointExporter.export = fake_checkpoint_kernel
    plan = Scheduler.plan

    def followed(self, step):
        made = plan(self, step)
        for table in (step.mamba_prefill_checkpoints or {}).values():
            FENCED.extend(page in made.fresh for _, page in table.values())
        return made

    Scheduler.plan = followed


def fenced_checkpoints():
    return FENCED
