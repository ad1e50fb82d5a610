"""Checks that need vLLM's classes but no engine: KV that its CPU build cannot compute with.

They run in vLLM's Python, by `Engine.check`.
"""

import copy
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import numpy as np
import torch
from vllm import EngineArgs
from vllm.config import MultiModalConfig
from vllm.v1 import kv_cache_interface as interface
from vllm.v1.kv_cache_layout import KVCacheLayout

import kvstore
from kvstore.integrations.vllm import blocks, hooks
from kvstore.integrations.vllm.plan import Plan

PAGES, TOKENS, HEADS, LAYERS = 6, 32, 4, 2
ATTENTION = {"block_size": TOKENS, "num_kv_heads": HEADS, "head_size": 64}
PACKED = {**ATTENTION, "dtype": torch.uint8}
QUANT = interface.KVQuantMode
SPECS = {
    "bfloat16": interface.FullAttentionSpec(**ATTENTION, dtype=torch.bfloat16),
    "fp8": interface.FullAttentionSpec(**PACKED, kv_quant_mode=QUANT.FP8_PER_TENSOR),
    "per-token-head": interface.FullAttentionSpec(
        **PACKED, kv_quant_mode=QUANT.FP8_PER_TOKEN_HEAD, state_content_bytes=2 * (64 + 4)
    ),
    "nvfp4": interface.FullAttentionSpec(
        **PACKED, kv_quant_mode=QUANT.NVFP4, num_head_slots=2 * HEADS, state_content_bytes=36
    ),
    "fp8-mla": interface.MLAAttentionSpec(
        **PACKED | {"num_kv_heads": 1}, max_tp_shards=1, state_content_bytes=656
    ),
}
GPU = SimpleNamespace(is_cpu=lambda: False, device_type="cuda")


def gpu_pages(spec, layout, kernel_block):
    """vLLM's own views of random host memory, and what the connector makes of them on a GPU."""
    layout = KVCacheLayout[layout]
    names = [f"layer{number}" for number in range(LAYERS)]
    raw = torch.randint(0, 120, (LAYERS * PAGES * spec.page_size_bytes,), dtype=torch.int8)
    strides = interface.compute_layout_strides(spec, PAGES, LAYERS, layout)
    placed = interface.KVCacheTensor(raw.numel(), names, strides[0], strides[1])
    layers = interface.create_kv_cache_views(raw, spec, PAGES, layout, placed, kernel_block)
    backend = SimpleNamespace(get_attn_backend=lambda: SimpleNamespace(get_name=lambda: "TEST"))
    config = SimpleNamespace(
        model_config=SimpleNamespace(get_total_num_kv_heads=lambda: HEADS),
        parallel_config=SimpleNamespace(tensor_parallel_size=1),
        speculative_config=None,
        cache_config=SimpleNamespace(cache_dtype="test", kv_cache_layout=layout.name),
        compilation_config=SimpleNamespace(static_forward_context=dict.fromkeys(names, backend)),
    )
    with mock.patch.object(blocks, "current_platform", GPU):
        group, views = blocks.describe(config, spec, dict(zip(names, layers, strict=True)), PAGES)
    return kvstore.GroupSpec("test", groups=[group]), views, layers


def page_of(layers, page):
    """(layer, head, token, content), with a page's kernel blocks joined."""
    joined = [
        layer.unflatten(0, (PAGES, -1))[page].transpose(0, 1).flatten(1, 2) for layer in layers
    ]
    return torch.stack(joined)


def crosses(form, writer, reader):
    """Whether the reader finds the writer's blocks. If so, its pages then equal the writer's."""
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
    """What the connector says of a model with this kind of KV."""
    specs = {
        "non-causal": interface.FullAttentionSpec(**PACKED, non_causal=True),
        "unknown": interface.SinkFullAttentionSpec(**PACKED, sink_len=4),
    }
    model = SimpleNamespace(model="test", pooler_config=None, is_diffusion=False)
    config = SimpleNamespace(model_config=model, parallel_config=None)
    caches = interface.KVCacheConfig(PAGES, [], [interface.KVCacheGroupSpec(["a"], specs[spec])])
    try:
        blocks.check_cacheable(config, caches, sync=False)
    except kvstore.InvalidArgument as error:
        return str(error)
    return ""


def tier_refusal(hosts=1, ray=False, hashes="sha256"):
    """What the secondary tier says of such an engine."""
    from kvstore.integrations.vllm.tier_spec import check_offloadable

    config = mock.Mock(lora_config=None)
    config.model_config.configure_mock(pooler_config=None, is_diffusion=False)
    config.parallel_config.configure_mock(nnodes_within_dp=hosts, use_ray=ray)
    config.cache_config.prefix_caching_hash_algo = hashes
    groups = [interface.KVCacheGroupSpec(["a"], SPECS["bfloat16"])]
    try:
        check_offloadable(config, interface.KVCacheConfig(PAGES, [], groups))
    except kvstore.InvalidArgument as error:
        return str(error)
    return ""


def tier_chains(ends, window):
    """For each chain the tokens at which its chunks end, and how many of them it saves."""
    from kvstore.integrations.vllm.tier import _chains_of

    group = SimpleNamespace(
        group_idx=0, tokens_per_chunk=32, hashes_per_chunk=2, sliding_window_size_in_chunks=window
    )
    hashes = [bytes([end]) for end in range(16, 256, 16)]
    chains = list(_chains_of(group, {end: (bytes([end]), end) for end in ends}, hashes))
    assert all([name[0] for name in c.names[-len(c.rows) :]] == c.rows for c in chains)
    return [[[name[0] for name in chain.names], len(chain.rows)] for chain in chains]


def package():
    return str(Path(kvstore.__file__).parents[1])


def trust_timestamps_after(nanoseconds):
    """Returns the time that was set before."""
    from kvstore.integrations.vllm import lora_worker

    before, lora_worker._SETTLED_NS = lora_worker._SETTLED_NS, nanoseconds
    return before


def adapter_loads():
    """Of this process so far."""
    from kvstore.integrations.vllm.lora_worker import DIGESTS

    return next(copy.copy(DIGESTS._numbers))


def weights_differ(folder, **changes):
    """Whether an engine with these arguments has another fingerprint than one without."""
    from kvstore.integrations.vllm.keys import weights_of

    usual = {"model": folder, "skip_tokenizer_init": True, "dtype": "bfloat16"}
    configs = [EngineArgs(**usual | given).create_engine_config() for given in ({}, changes)]
    return len({weights_of(config, "") for config in configs}) == 2


def keys_of_a_prompt(media=None, tower_lora=False, mask=None):
    """The extra keys of three blocks with an adapter, an image in the second and embeddings, and
    the first token that has no key."""
    from kvstore.integrations.vllm.keys import RequestKeys

    config = SimpleNamespace(
        model_config=SimpleNamespace(multimodal_config=MultiModalConfig(**media or {})),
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


def order_in_runner_v2():
    """What happens when the V2 runner, which needs a GPU or Triton, begins a step."""
    from vllm.v1.worker.gpu.model_runner import GPUModelRunner

    seen = []
    worker, runner, step = mock.Mock(), mock.MagicMock(), mock.MagicMock()
    worker.fence = lambda pages: seen.append(["fence", pages])
    runner.kv_block_zeroer.zero_block_ids = lambda pages: seen.append(["zero", pages])
    step.kv_connector_metadata, step.new_block_ids_to_zero = Plan(fresh=[7]), [7]
    step.kv_cache_block_copies = None
    runner.req_states.num_computed_tokens_np = runner.req_states.prefill_len.np = np.zeros(1)
    runner.req_states.num_computed_prefill_tokens = np.zeros(1)
    hooks.guard_pages(worker, runner_v2=True)
    GPUModelRunner.update_requests(runner, step)
    return seen
