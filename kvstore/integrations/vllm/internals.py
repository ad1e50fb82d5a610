"""Wraps every use of vLLM's internals, and all differences between vLLM releases.

Values that prevent wrong KV from being served have no fallback. A missing name raises ImportError
or AttributeError, which `starting` turns into a refusal to start the engine.

vLLM is imported lazily, so that an unsupported release can be refused before an import fails.
"""

from __future__ import annotations

import contextlib
import copy
import dataclasses
import functools
import gc
import importlib
import inspect
import logging
import os
from collections.abc import Container, Iterator, Sequence
from dataclasses import dataclass
from types import SimpleNamespace
from typing import Any, Final

from kvstore.integrations.releases import Releases, minor_of
from kvstore.integrations.remote_code import place_of

_CONNECTORS: Final = "vllm.distributed.kv_transfer.kv_connector"
_SPECS: Final = "vllm.v1.kv_cache_interface"
_HASHES: Final = "vllm.v1.core.kv_cache_utils"
_MANAGERS: Final = "vllm.v1.core.single_type_kv_cache_manager"
_TIERING: Final = "vllm.v1.kv_offload.tiering.base"


# ---- vLLM's version and startup checks -----------------------------------------------------------


def version() -> str:
    """Returns the version of the vLLM that runs in this process."""
    return str(importlib.import_module("vllm").__version__)


def _since(minor: int) -> bool:
    return minor_of(version()) >= (0, minor)


@functools.cache
def _name(module: str, name: str) -> Any:
    try:
        return getattr(importlib.import_module(module), name)
    except AttributeError as error:
        raise ImportError(f"{module} has no {name}", name=module) from error


@contextlib.contextmanager
def starting(releases: Releases) -> Iterator[None]:
    """Wraps startup code, and raises InvalidArgument if vLLM is too old or lacks a required API."""
    given = version()
    releases.check(given)
    try:
        yield
    except (ImportError, AttributeError) as error:
        raise releases.refusal(given, f"lacks a required internal API ({error})") from error


def _require_field(module: str, owner: str, name: str) -> None:
    if name not in {each.name for each in dataclasses.fields(_name(module, owner))}:
        raise AttributeError(f"{owner} has no {name}")


def check_scheduler() -> None:
    """Checks at startup that vLLM's classes have the fields that the connector reads."""
    for name in ("kv_connector_block_state", "new_block_ids_to_zero", "kv_cache_block_copies"):
        _require_field("vllm.v1.core.sched.output", "SchedulerOutput", name)
    _require_field(SHARE_REQUEST.module, "MultiKVConnectorMetadata", "metadata")
    for name in (BESIDE_RUNNING, RESERVED_PAGES):
        if name not in inspect.signature(ALLOCATE_PAGES.find()[1]).parameters:
            raise AttributeError(f"{ALLOCATE_PAGES.name} has no {name}")
    if _since(36):
        _require_field("vllm.v1.core.sched.output", "SchedulerOutput", "mamba_prefill_checkpoints")
    media = SimpleNamespace(identifier="id", mm_position=SimpleNamespace(offset=0, length=1))
    request = SimpleNamespace(
        mm_features=[media],
        lora_request=SimpleNamespace(lora_name="name", lora_path="path"),
        cache_salt="salt",
        prompt_embeds=None,
    )
    # keys.py relies on vLLM to label LoRA and media hash inputs as "lora" and "mm", so check that.
    if missing := {"lora", "mm"} - {key[0] for key in block_extra_keys(request, 0, 1, 0)[0] or ()}:
        raise AttributeError(f"generate_block_hash_extra_keys has no tag {min(missing)!r}")


def checkpoints(step: Any) -> dict[int, tuple[str, int]]:
    """Returns the pages in which vLLM saves a Mamba state partway through this prefill step.

    The result maps each page to (request id, n), where the state is taken n tokens into the step.
    These pages are not in any block table.
    """
    by_table = (step.mamba_prefill_checkpoints or {}) if _since(36) else {}
    return {
        page: (name, tokens)
        for table in by_table.values()
        for name, (tokens, page) in table.items()
    }


# ---- methods that hooks.py wraps -----------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Method:
    """A method of one of vLLM's classes."""

    module: str
    owner: str
    name: str

    def find(self) -> tuple[type, Any]:
        """Imports the vLLM class that owns this method, and returns (class, method)."""
        owner = _name(self.module, self.owner)
        return owner, getattr(owner, self.name)


_core = functools.partial(Method, "vllm.v1.engine.core", "EngineCore")
_worker = functools.partial(Method, "vllm.v1.worker.worker_base")
_offloading = functools.partial(
    Method, f"{_CONNECTORS}.v1.offloading_connector", "OffloadingConnector"
)
CALL_WORKERS: Final = _core("collective_rpc")
SET_WEIGHT_VERSION: Final = _core("set_weight_version")
RESET_ENCODER_CACHE: Final = _core("reset_encoder_cache")
SHARE_REQUEST: Final = Method(
    f"{_CONNECTORS}.v1.multi_connector", "MultiConnector", "on_new_request"
)
RESET_BLOCK_POOL: Final = Method("vllm.v1.core.block_pool", "BlockPool", "reset_prefix_cache")
ALLOCATE_PAGES: Final = Method("vllm.v1.core.kv_cache_manager", "KVCacheManager", "allocate_slots")
# This argument of `ALLOCATE_PAGES` is False if a waiting request asks while no request is running.
BESIDE_RUNNING: Final = "has_scheduled_reqs"
RESERVED_PAGES: Final = "reserved_blocks"  # This one counts the pages that a load must leave free.
PAUSE_WORKER: Final = _worker("WorkerBase", "synchronize_device")
EXECUTE_MODEL: Final = _worker("WorkerWrapperBase", "execute_model")
LOAD_ADAPTER: Final = Method("vllm.lora.worker_manager", "WorkerLoRAManager", "_load_adapter")
BIND_OFFLOADING: Final = _offloading("bind_kv_cache_manager")
MATCH_OFFLOADING: Final = _offloading("get_num_new_matched_tokens")
RESET_OFFLOADING: Final = _offloading("reset_cache")

# These worker RPCs have `weight` in their names but do not modify the weights.
LEAVE_WEIGHTS_ALONE: Final = (
    "compute_weight_checksums",
    "has_incomplete_weight_update",
    "init_weight_transfer_engine",
    "shutdown_weight_transfer_engine",
    "supports_draft_weight_updates",
)


def early_page_writers(vllm_config: Any) -> list[Method]:
    """Returns the model runner methods that overwrite pages early in a step.

    These methods run before vLLM calls the connector's `handle_preemptions`.
    """
    runners = []
    if runner_v2(vllm_config) and not _since(36):
        runners.append(("vllm.v1.worker.gpu.model_runner", "GPUModelRunner"))
    if _since(34) and _name("vllm.platforms", "current_platform").is_cpu():
        runners.append(("vllm.v1.worker.cpu.standalone_model_runner", "StandaloneCPUModelRunner"))
    return [Method(*runner, "update_requests") for runner in runners]


def plans_of(step: Any) -> Sequence[object]:
    """Returns the step's connector metadata as a list, with one entry for each connector."""
    given = step.kv_connector_metadata
    several = isinstance(given, _name(SHARE_REQUEST.module, "MultiKVConnectorMetadata"))
    return given.metadata if several else [given]


# ---- the engine's configuration ------------------------------------------------------------------

# vLLM 0.35 and later do not tell the scheduler which models are non-causal, so list them by name.
_NON_CAUSAL: Final = ("HrmTextForCausalLM", "NemotronForDecision")


def settings_of(config: Any) -> tuple[dict[str, object], dict[str, object]]:
    """Returns two dicts for a vLLM config dataclass: its fields' values, and their defaults."""
    values, defaults = {}, {}
    for each in dataclasses.fields(config):
        values[each.name] = getattr(config, each.name, None)  # vLLM leaves some fields unset.
        # vLLM wraps some default values in a pydantic Field, so unwrap those.
        holder: Any = each.default if hasattr(each.default, "default_factory") else each
        if callable(holder.default_factory):
            defaults[each.name] = holder.default_factory()
        elif holder.default is not dataclasses.MISSING:
            defaults[each.name] = holder.default
    return values, defaults


def has_v1_runner() -> bool:
    """Returns whether this vLLM release still has the V1 model runner.

    Synchronous loads need that runner, because it can run steps without overlapping them.
    """
    return not _since(34)


def runner_v2(vllm_config: Any) -> bool:
    """Returns whether the engine uses the V2 model runner, or the CPU runner modelled on it."""
    return not has_v1_runner() or bool(vllm_config.use_v2_model_runner)


def promised_depth(vllm_config: Any) -> int:
    """Returns the maximum number of steps that vLLM can have queued on the GPU.

    The special value 0 makes every KV load wait for all queued steps. It is returned if those steps
    might write to pages that vLLM has already freed (see worker/queued_steps.py).
    """
    if not _since(36):
        return 0
    # With pipeline parallelism, vLLM may still write a Mamba state after its request has finished.
    # With its ReplaySSM option, vLLM may still write a Mamba state after the step has ended.
    stages = vllm_config.parallel_config.pipeline_parallel_size
    if stages > 1 or vllm_config.cache_config.use_replayssm:
        return 0
    runner = _name("vllm.v1.worker.gpu.kv_connector", "KVConnector")
    promised = hasattr(runner, "requires_step_completion")
    return int(vllm_config.max_concurrent_batches) if promised else 0


def ray_compiles_graph() -> bool:
    """Returns whether vLLM's Ray executor uses a compiled graph.

    With a compiled graph, the scheduler hears only from the last pipeline stage.
    """
    return not _since(33) and not environment("VLLM_USE_RAY_V2_EXECUTOR_BACKEND")


def environment(name: str) -> Any:
    """Returns the parsed value of one of vLLM's environment variables."""
    return getattr(importlib.import_module("vllm.envs"), name)


def variables(known: Container[str]) -> tuple[dict[str, object], dict[str, object]]:
    """Returns (values, defaults) for vLLM's environment variables.

    Skips a variable if it is unset or listed in `known`.
    """
    values, defaults = {}, {}
    for name, read in _name("vllm.envs", "environment_variables").items():
        if name in os.environ and name not in known:
            values[name] = read()
            # Unset the variable for a moment. That is the only way to get its default from vLLM.
            given = os.environ.pop(name)
            try:
                defaults[name] = read()
            finally:
                os.environ[name] = given
    return values, defaults


def moe_backend(vllm_config: Any) -> str:
    """Returns the MoE kernel backend that the user has selected."""
    return str(vllm_config.kernel_config.moe_backend)


def own_code(model_config: Any) -> tuple[str, str] | None:
    """Returns the `place_of` the model's code, if vLLM runs a checkpoint's own.

    vLLM builds such a model from the default branch, whatever --revision and --code-revision say.
    """
    config = model_config.hf_config
    named = (getattr(config, "auto_map", None) or {}).get("AutoModel")
    if not (named and model_config.trust_remote_code and model_config.using_transformers_backend()):
        return None
    return place_of(named, config.name_or_path or model_config.model)


def other_implementation(model_config: Any) -> str:
    """Returns the name of the model implementation, or "" if it is vLLM's default choice."""
    architectures, usual = model_config.architectures, copy.copy(model_config)
    if model_config.trust_remote_code and model_config.using_transformers_backend():
        built_in = hasattr(importlib.import_module("transformers"), architectures[0])
        if built_in and "AutoModel" in getattr(model_config.hf_config, "auto_map", ()):
            return "the checkpoint's own code"
    if model_config.model_impl in ("auto", "vllm"):
        return ""
    usual.model_impl = "auto"
    try:
        picked, _ = model_config.registry.inspect_model_cls(architectures, usual)
    except ValueError:  # vLLM has no default implementation for this model.
        return str(model_config.model_impl)
    same = picked.architecture == model_config._model_info.architecture
    return "" if same else str(model_config.model_impl)


def draft_keeps_kv(vllm_config: Any) -> bool:
    """Returns whether speculative decoding uses a draft model that has its own KV cache.

    If kvstore does not know the speculative method, it assumes that there is such a cache.
    """
    speculation = vllm_config.speculative_config
    if speculation is None:
        return False
    if _since(35):
        return speculation.method not in ("ngram", "ngram_gpu", "suffix")
    return bool(speculation.uses_draft_kv_cache())


def draft_looks_ahead(vllm_config: Any) -> bool:
    """Returns whether vLLM drops the last block of every cache hit.

    Releases before 0.35 do this with EAGLE, whose KV depends on the next token. The connector must
    drop that block too. Otherwise its hits would not line up with vLLM's cached Mamba states and
    sliding windows.
    """
    speculation = vllm_config.speculative_config
    return speculation is not None and not _since(35) and bool(speculation.use_eagle_block_drop())


def is_causal(vllm_config: Any, kv_cache_config: Any) -> bool:
    """Returns False if the KV of a prefix depends on the tokens after it."""
    model = vllm_config.model_config
    if model.is_diffusion:
        return False
    if not _since(35):
        full = _name(_SPECS, "FullAttentionSpec")
        specs = (layer.spec for layer in layers_of(kv_cache_config))
        return not any(spec.non_causal for spec in specs if isinstance(spec, full))
    prefix_lm = _name("vllm.model_executor.layers.attention", "PrefillPrefixLMAttention")
    # `built` lists the model's layers. It is empty in a process that runs only the scheduler.
    built = vllm_config.compilation_config.static_forward_context.values()
    return model.architecture not in _NON_CAUSAL and not any(
        isinstance(layer, prefix_lm) for layer in built
    )


def is_own_loader(load_format: str) -> bool:
    """Returns whether this load format is vLLM's own, and no plugin has added or replaced it."""
    loaders = _name("vllm.model_executor.model_loader", "_LOAD_FORMAT_TO_MODEL_LOADER")
    return load_format in loaders and loaders[load_format].__module__.startswith("vllm.")


def draft_load_config(vllm_config: Any) -> Any:
    """Returns the `LoadConfig` of the draft model, which is the target's unless it has its own."""
    return vllm_config.speculative_config.draft_load_config or vllm_config.load_config


def other_checkpoints(model_config: Any, load_format: str) -> list[tuple[str, str]]:
    """Returns (field, path) for each checkpoint that the configuration names as a part.

    Ultravox loads its language model and its audio encoder in this way, at their default revision.
    """
    package = "vllm.model_executor.model_loader"
    loader = _name(package, "_LOAD_FORMAT_TO_MODEL_LOADER").get(load_format)
    if loader is not _name(package, "DefaultModelLoader"):  # No other loader follows these fields.
        return []
    fields = ("text_model_id", "audio_model_id")
    return [(name, path) for name in fields if (path := getattr(model_config.hf_config, name, ""))]


def accepts_media(model_config: Any) -> bool:
    """Returns False if vLLM says that it runs the model on text only."""
    return bool(getattr(model_config, "supports_multimodal_inputs", True))


def resolved_commit(revision: str | None) -> str:
    """Returns the commit to which vLLM has resolved a hub's revision, or "" if it has not."""
    return str(getattr(revision, "resolved", ""))


def engram_tokenizer(model_config: Any) -> tuple[str, str | None]:
    """Returns the path and revision from which Engram layers load their tokenizer.

    They ask for the model's revision, whatever --tokenizer-revision says.
    """
    path, revision = model_config.tokenizer, model_config.revision
    # A resolved revision carries a commit of the model's repository, which `str` drops.
    return path, str(revision) if revision and path != model_config.model else revision


def cache_hub_file(repository: str, revision: str | None, name: str) -> None:
    """Lets vLLM fetch a small file of a Hugging Face model, unless the cache knows about it."""
    if os.path.exists(repository) or environment("VLLM_USE_MODELSCOPE"):
        return
    try:
        _name("vllm.transformers_utils.repo_utils", "get_hf_file_bytes")(name, repository, revision)
    except Exception as error:  # The engine has loaded without this file, so it must not stop.
        logging.getLogger("vllm.kvstore").warning(
            "cannot fetch %s, so engines that have it may share less KV with this one: %s",
            name,
            error,
        )


def named_backends(vllm_config: Any) -> list[str] | None:
    """Returns the attention backends that the user has named, or None if vLLM chooses one."""
    attention = vllm_config.attention_config
    if attention.backend is None:
        return None
    by_kind = getattr(attention, "backend_per_kind", {})  # Older releases have one backend only.
    return [each.name for each in (attention.backend, *by_kind.values())]


def default_quantization(model_config: Any) -> Any:
    """Returns the `quantization_config` that vLLM uses if the user specifies none."""
    resolve = _name("vllm.config.quantization", "resolve_quantization_config")
    return resolve(model_config.quantization, None)


def attention_facts(vllm_config: Any) -> object:
    """Returns the settings that determine the attention backend, for hashing."""
    attention = vllm_config.attention_config
    return settings_of(attention)[0] if _since(34) else attention.compute_hash()


# ---- kinds of KV ---------------------------------------------------------------------------------

# `_KINDS` lists the vLLM layer types with a known page layout, and gives kvstore's name for each.
# Up to vLLM 0.34, a layer type is identified by the exact class name of its KV cache spec.
# From vLLM 0.35 on, a layer type is identified by its spec class and its cache manager class.
_KINDS: Final = {
    "FullAttentionSpec": "full",
    "MLAAttentionSpec": "latent",
    "SlidingWindowSpec": "window",
    "ChunkedLocalAttentionSpec": "chunk",
    "MambaSpec": "state",
    "AttentionSpec under FullAttentionManager": "full",
    "MLAAttentionSpec under FullAttentionManager": "latent",
    "AttentionSpec under SlidingWindowManager": "window",
    "AttentionSpec under ChunkedLocalAttentionManager": "chunk",
    "MambaSpec under MambaManager": "state",
}


@dataclass(frozen=True, slots=True)
class Layer:
    """Describes a layer's KV format. Layers with equal formats can share a KV group."""

    name: str  # `name` is built from vLLM's class names, such as "FullAttentionSpec".
    # `kind` is the layer type, such as "full" or "window". It is None for an unsupported layer.
    kind: str | None
    spec: Any  # `spec` is vLLM's KV cache spec, which describes the page layout.
    window_tokens: int = 0
    has_snapshots: bool = False  # If true, vLLM keeps snapshots of the layer's recurrent state.
    # If true, kvstore does not know this layer type, and stores its pages as opaque bytes.
    foreign: bool = False


def serves_any_kind() -> bool:
    """Returns whether this vLLM release has the APIs needed to cache unknown layer types."""
    return _since(36)


def _inherited_kind(manager: Any) -> str | None:
    """Infers a layer's kind, such as "window" or "full", from its vLLM cache manager class."""
    if issubclass(manager, _name(_MANAGERS, "CrossAttentionManager")):
        return None  # Cross-attention pages hold encoder KV, which a token prefix cannot identify.
    rules = {"SlidingWindowManager": "window", "ChunkedLocalAttentionManager": "chunk"}
    for name, kind in rules.items():
        if manager.get_num_skipped_tokens is _name(_MANAGERS, name).get_num_skipped_tokens:
            return kind
    # An unknown cache manager is treated as full attention, where a hit needs every block.
    return "state" if issubclass(manager, _name(_MANAGERS, "MambaManager")) else "full"


def _layer(group: Any, spec: Any) -> Layer:
    name, rules = type(spec).__name__, spec
    if _since(35):
        name, rules = f"{name} under {group.manager_cls.__name__}", group.manager_config.params
    kind = _KINDS.get(name)
    if foreign := kind is None and serves_any_kind():
        kind = _inherited_kind(group.manager_cls)
    if kind == "state":
        snapshots = rules.enable_prefix_caching if _since(35) else rules.mamba_cache_mode == "align"
        return Layer(name, kind, spec, has_snapshots=snapshots, foreign=foreign)
    if _since(35) and not group.prefix_cacheable:
        return Layer(f"{name}, which vLLM computes again after a hit", None, spec)
    window = rules.attention_chunk_size if kind == "chunk" else 0
    if kind == "window":
        window = rules.sliding_window + rules.extra_retained_tokens
    return Layer(name, kind, spec, window, foreign=foreign)


def is_skipped(group: Any) -> bool:
    """Returns whether vLLM recomputes this KV cache group after a hit, so it need not be stored.

    Examples are ring buffers, and sliding windows that vLLM rebuilds from the last tokens.
    """
    return serves_any_kind() and not group.prefix_cacheable


def is_draft_window(group: Any) -> bool:
    """Returns whether this KV cache group is the sliding window of a DFlash draft model."""
    return serves_any_kind() and issubclass(
        group.manager_cls, _name(_MANAGERS, "DFlashSlidingWindowManager")
    )


def named_layers(group: Any) -> dict[str, Layer]:
    """Returns {layer name: KV format} for one of vLLM's KV cache groups.

    The dict covers only the layers in this process. It is empty if kvstore skips the group.
    """
    if is_skipped(group):
        return {}
    if _since(35):
        specs = group.kv_cache_specs
    elif isinstance(group.kv_cache_spec, _name(_SPECS, "UniformTypeKVCacheSpecs")):
        specs = group.kv_cache_spec.kv_cache_specs
    else:
        specs = dict.fromkeys(group.layer_names, group.kv_cache_spec)
    return {name: _layer(group, specs[name]) for name in group.layer_names}


def layers_of(kv_cache_config: Any) -> list[Layer]:
    """Returns the KV formats that the model's layers use. A format may appear several times."""
    groups = kv_cache_config.kv_cache_groups
    if _since(35):
        return [layer for group in groups for layer in named_layers(group).values()]
    specs_of = _name(_SPECS, "iter_layer_specs")
    return [_layer(group, spec) for group in groups for spec in specs_of(group.kv_cache_spec)]


def cache_bytes(vllm_config: Any, kv_cache_config: Any) -> int:
    """Returns the size of the engine's own KV cache, summed over all ranks and stages."""
    parallel = vllm_config.parallel_config
    if _since(36):
        page_bytes = sum(stage.bytes_per_block for stage in kv_cache_config.pipeline_stages)
        return int(page_bytes * kv_cache_config.num_blocks * parallel.tensor_parallel_size)
    # Before vLLM 0.36, only stage 0's cache size is known. Assume that every stage has that size.
    of_first = max((tensor.size for tensor in kv_cache_config.kv_cache_tensors), default=0)
    return int(of_first * parallel.pipeline_parallel_size * parallel.tensor_parallel_size)


def block_tokens(vllm_config: Any, group: Any) -> int:
    """Returns the tokens per block of a vLLM KV cache group, across all context-parallel ranks."""
    if not _since(35):
        return int(group.kv_cache_spec.block_size)
    return int(group.block_size * context_shards(vllm_config, group))


def context_shards(vllm_config: Any, group_or_spec: Any) -> int:
    """Returns the number of context-parallel ranks among which a block's tokens are split."""
    ranks: int = vllm_config.parallel_config.decode_context_parallel_size
    return ranks if ranks > 1 and group_or_spec.dcp_sharded else 1


def context_facts(vllm_config: Any) -> list[object]:
    """Returns the settings that assign tokens to ranks, or [] without context parallelism."""
    parallel = vllm_config.parallel_config
    if parallel.decode_context_parallel_size == 1:
        return []
    sizes = parallel.tensor_parallel_size, parallel.decode_context_parallel_size
    return [*sizes, parallel.cp_kv_cache_interleave_size]


def returns_routed_experts(vllm_config: Any) -> bool:
    """Returns whether vLLM is configured to report the MoE experts chosen for each token.

    If so, vLLM's `cap_external_hit` accepts only cache hits that end at a block boundary.
    """
    return bool(getattr(getattr(vllm_config, "aux_output_config", None), "enabled", False))


def is_same_on_all_ranks(spec: Any) -> bool:
    """Returns whether vLLM guarantees that all TP ranks hold the same KV for this layer.

    Context parallelism can still split the KV among the ranks, so the caller must check for it.
    """
    return getattr(spec, "max_tp_shards", None) == 1


def head_replicas() -> dict[tuple[str, int], int]:
    """Returns the number of TP ranks that hold a copy of each KV head.

    The result has one entry per attention module, with the key (module name, head size).
    """
    # A connector has no reference to the model, so find its modules through the garbage collector.
    module = _name("torch.nn", "Module")
    # Unfreeze vLLM's objects, because `gc.get_objects` does not list frozen ones.
    frozen = gc.get_freeze_count()
    gc.unfreeze()
    modules = [vars(each) for each in gc.get_objects() if issubclass(type(each), module)]
    if frozen:
        gc.freeze()
    return {
        (fields["prefix"].rpartition(".")[0], fields["head_size"]): fields["num_kv_head_replicas"]
        for fields in modules
        if fields.keys() >= {"prefix", "head_size", "num_kv_head_replicas"}
    }


def group_facts(group: Any) -> object:
    """Returns a KV cache group's page layout and caching rules. The caller hashes them as text."""
    return (group.manager_config, group.kv_cache_specs) if _since(35) else group.kv_cache_spec


def is_unscaled(spec: Any) -> bool:
    """Returns whether an attention page holds only KV values, without quantisation scales."""
    modes = _name(_SPECS, "KVQuantMode")
    return spec.kv_quant_mode in (modes.NONE, modes.FP8_PER_TENSOR)


def is_quantised(spec: Any) -> bool:
    """Returns whether an attention page holds quantised values, with or without scales."""
    return bool(spec.kv_quant_mode != _name(_SPECS, "KVQuantMode").NONE)


def is_indexer(vllm_config: Any, layer: str) -> bool:
    """Returns whether a layer holds the keys by which sparse attention chooses its tokens.

    vLLM gives such layers the spec of latents, so only their names tell. This works only in a
    worker process.
    """
    module = vllm_config.compilation_config.static_forward_context[layer]
    names = (layer, type(module).__name__, attention_backend(vllm_config, layer))
    return "index" in " ".join(names).lower()


def device_capability() -> str:
    """Returns the compute capability of this worker's GPU, such as "9.0", or "" if it has none."""
    number = importlib.import_module("torch").accelerator.current_device_index()
    found = _name("vllm.platforms", "current_platform").get_device_capability(number)
    return f"{found.major}.{found.minor}" if found else ""


def pages_of(layer: Any, num_pages: int) -> Any:
    """Returns a view of a layer's KV tensor that has one entry per vLLM page.

    The tensor itself may have several entries per page, because some kernels use smaller blocks.
    """
    return _name(_SPECS, "group_kernel_blocks")(layer, num_pages)


def cpu_attention_isa(spec: Any, cache_dtype: str) -> str:
    """Returns the CPU instruction set that vLLM uses for attention. It affects the page layout."""
    isa_of = importlib.import_module("vllm.v1.attention.backends.cpu_attn")._get_attn_isa
    return str(isa_of(spec.dtype, spec.block_size, spec.head_size, cache_dtype))


def conv_state_layout() -> str:
    """Returns the axis order that vLLM uses for Mamba's convolution state."""
    return str(_name("vllm.model_executor.layers.mamba.mamba_utils", "get_conv_state_layout")())


def attention_backend(vllm_config: Any, layer: str) -> str:
    """Returns the name of a layer's attention backend. This works only in a worker process."""
    module = vllm_config.compilation_config.static_forward_context[layer]
    return str(module.get_attn_backend().get_name())


# ---- the scheduler's state -----------------------------------------------------------------------


def block_extra_keys(request: Any, start: int, end: int, media: int) -> tuple[Any, int]:
    """Returns vLLM's extra hash keys for tokens [start, end), and the next media item's index."""
    keys, media = _name(_HASHES, "generate_block_hash_extra_keys")(request, start, end, media)
    return keys, media


def hit_tokens(kv_cache_config: Any) -> int | None:
    """Returns the granularity of cache hits in tokens, or None if hits must be whole blocks."""
    groups = kv_cache_config.kv_cache_groups
    if not _since(36) or any(group.prefix_replay_tokens for group in groups):
        # A model that recomputes the last tokens of a cache hit can reuse only whole blocks.
        return None
    tokens: int | None = kv_cache_config.cache_hit_alignment_tokens
    return tokens


def retention(kv_cache_config: Any, request: Any, lookahead: int) -> tuple[int | None, list[int]]:
    """Returns the places in a prompt where vLLM caches the KV of sliding-window layers.

    The result is (interval, extra positions). For example, (1024, [300]) means every 1024 tokens,
    plus token 300. The interval is None if vLLM caches everything, and 0 if it caches only at the
    extra positions.
    """
    ends = _name("vllm.v1.core.kv_cache_coordinator", "replay_boundaries")
    boundaries = [*ends(request.num_prompt_tokens, lookahead), request.shared_prefix_boundary]
    return kv_cache_config.prefix_cache_retention_interval, boundaries


def mark_fork(request: Any, tokens: int) -> None:
    """Tells vLLM where the request's shared prefix ends.

    vLLM then caches the Mamba states and sliding windows at that position.
    """
    if _since(36):
        request.shared_prefix_boundary = max(request.shared_prefix_boundary, tokens)


def free_unread_pages(connector: Any, table: int, request: Any) -> None:
    """Frees the pages that precede the draft model's sliding window, since nothing reads them."""
    manager = connector._kv_cache_manager.coordinator.single_type_managers[table]
    manager.remove_skipped_blocks(request.request_id, request.num_tokens)


def page_tables(connector: Any, request: Any) -> tuple[list[int], ...]:
    """Returns the request's block table for each of vLLM's KV cache groups."""
    return tuple(connector._kv_cache_manager.get_block_ids(request.request_id))


def keeps_answers() -> bool:
    """Returns whether this vLLM release has the API needed to save a finished request's pages."""
    return _since(36)


def cached_tokens(block_pool: Any, page: int) -> int | None:
    """Returns the length in tokens of the cached prefix that ends in this page.

    Returns None if the page is not cached. Requires vLLM 0.36 or later.
    """
    tokens: int | None = block_pool.blocks[page].block_hash_num_tokens
    return tokens


def pool_is_empty(block_pool: Any) -> bool:
    """Returns whether all of vLLM's pages are free and its prefix cache is empty."""
    # Subtract 1 for vLLM's reserved null block, which is never free.
    unused = block_pool.get_num_free_blocks() == block_pool.num_gpu_blocks - 1
    return bool(unused and not len(block_pool.cached_block_hash_to_block))


def drop_loaded_pages(manager: Any, request: Any) -> None:
    """Frees the pages of a request that has loaded but not run, as vLLM does if a load fails."""
    request.num_computed_tokens = 0
    manager.free(request)


def uncache_pages(connector: Any, pages: set[int]) -> None:
    """Removes the pages from vLLM's own prefix cache."""
    connector._kv_cache_manager.evict_blocks(pages)


def encoder_has_outputs(engine_core: Any) -> bool:
    """Returns whether vLLM's encoder cache holds any outputs."""
    return bool(engine_core.scheduler.encoder_cache_manager.cached)


def hit_sources() -> Any:
    """Returns vLLM's `CacheHitSource` enum. Requires a release newer than 0.31."""
    return _name("vllm.v1.metrics.cache_hit_source", "CacheHitSource")


def access_in_process() -> Any:
    """Returns `KVCacheAccess.IN_PROCESS`, which works with any kind of KV allocation.

    The enum was added in vLLM 0.34. This function is never called on older releases.
    """
    return _name("vllm.config.kv_transfer", "KVCacheAccess").IN_PROCESS


def register_connector(name: str, module: str) -> None:
    """Registers the connector class `name` from `module` for use in `--kv-transfer-config`."""
    _name(f"{_CONNECTORS}.factory", "KVConnectorFactory").register_connector(name, module, name)


# ---- KV events -----------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class EventGroup:
    """The properties of a vLLM KV cache group that appear in its KV events."""

    block_size: int
    kind: str
    window: int | None


def event_groups(vllm_config: Any, kv_cache_config: Any) -> list[EventGroup]:
    """Returns each KV cache group's block size, attention type and window, for use in KV events.

    Raises ImportError if vLLM lacks a function that is needed to build the events.
    """
    for name in ("maybe_convert_block_hash", "to_event_extra_keys"):
        _name(_HASHES, name)
    return [_event_group(vllm_config, group) for group in kv_cache_config.kv_cache_groups]


def _event_group(vllm_config: Any, group: Any) -> EventGroup:
    if _since(35):
        kind_of = _name(_MANAGERS, "get_kv_cache_kind")
        kind = kind_of(group.manager_config, group.kv_cache_specs.values())
        window = getattr(group.manager_config.params, "sliding_window", None)
    else:
        kind = _name(_SPECS, "get_kv_cache_spec_kind")(group.kv_cache_spec)
        window = _name(_SPECS, "get_kv_cache_spec_sliding_window")(group.kv_cache_spec)
    return EventGroup(block_tokens(vllm_config, group), kind.value, window)


def hash_tokens(vllm_config: Any, kv_cache_config: Any) -> int:
    """Returns how many tokens each of a request's block hashes covers."""
    if not _since(32):
        return int(_name(_HASHES, "resolve_kv_cache_block_sizes")(kv_cache_config, vllm_config)[1])
    first = kv_cache_config.kv_cache_groups[0]
    return int(kv_cache_config.hash_block_size or block_tokens(vllm_config, first))


def event_hash(block_hash: Any) -> Any:
    """Converts a block hash to the format of vLLM's own KV events."""
    return _name(_HASHES, "maybe_convert_block_hash")(block_hash)


def event_extra_keys(extra: Any) -> Any:
    """Converts extra hash keys to the format of vLLM's own KV events."""
    return _name(_HASHES, "to_event_extra_keys")(extra)


# ---- LoRA ----------------------------------------------------------------------------------------


def lora_manager(worker_wrapper: Any) -> Any:
    """Returns the model runner's LoRA manager, or None if it has none.

    kvstore needs the manager to hash adapters. Without it, LoRA requests are not cached.
    """
    return getattr(worker_wrapper.worker.model_runner, "lora_manager", None)


def resident_adapter(manager: Any, lora_id: int) -> Any:
    """Returns the loaded LoRA adapter with this id, or None.

    The lookup does not update vLLM's LRU order, which must stay the same in all workers.
    """
    return manager._adapter_manager._registered_adapters.cache.get(lora_id)


def read_adapter(manager: Any, lora_request: Any) -> Any:
    """Loads a LoRA adapter without registering it with vLLM."""
    return getattr(manager, LOAD_ADAPTER.name)(lora_request)


def comes_from_files(lora_request: Any) -> bool:
    """Returns whether the LoRA adapter is loaded from files.

    A training framework may instead pass the tensors in a subclass of `LoRARequest`.
    """
    return type(lora_request) is _name("vllm.lora.request", "LoRARequest")


# ---- vLLM's own offloading -----------------------------------------------------------------------


def tiering() -> SimpleNamespace:
    """Returns the classes and functions of vLLM's experimental interface for offload tiers."""
    base = "Locality LookupResult Medium OffloadPolicy get_offload_group_idx make_offload_key"
    names = {name: _name("vllm.v1.kv_offload.base", name) for name in base.split()}
    names |= {name: _name(_TIERING, name) for name in ("JobResult", "SecondaryTierManager")}
    context = "SecondaryTierRequestContext" if _since(35) else "RequestOffloadingContext"
    return SimpleNamespace(**names, RequestContext=_name(_TIERING, context))


def take_tier_arguments(given: dict[str, Any]) -> dict[str, Any]:
    """Pops and returns the keyword arguments that are meant for vLLM's `SecondaryTierManager`."""
    names = ["offloading_spec", "parent_ctx" if _since(36) else "primary_kv_view", "tier_type"]
    names += ["backpressure_detector", *["access_mode"] * _since(35)]
    return {name: given.pop(name) for name in names if name in given}


def claim_rows(job: Any) -> bool:
    """Reserves memory in vLLM's CPU tier for a load job.

    Returns False if the CPU tier is full or the job was cancelled.
    """
    return not _since(36) or bool(job.materialize())


def tiers_of(connector: Any) -> Any:
    """Returns the secondary tiers of an `OffloadingConnector`, if it has any."""
    return getattr(connector.scheduler.manager, "secondary_tiers", ())


@dataclass(frozen=True, slots=True)
class Offloading:
    """The parts of vLLM's `OffloadingConnector` that `KvstoreTier` needs."""

    vllm_config: Any
    kv_cache_config: Any
    config: Any  # `config` is vLLM's `OffloadingConfig`.
    groups: dict[int, Any]  # `groups` maps each KV cache group's index to its offloading config.
    rows: memoryview  # `rows` is the memory of vLLM's CPU tier. Each row holds one cache entry.
    cpu_tier: Any

    def cpu_tier_is_empty(self) -> bool:
        return bool(self.cpu_tier._get_num_free_chunks() == self.cpu_tier._num_chunks)


def offloading_of(connector: Any, tier: Any) -> Offloading:
    """Collects the objects that `KvstoreTier` needs from the scheduler's `OffloadingConnector`."""
    return Offloading(
        connector._vllm_config,
        connector._kv_cache_config,
        tier._offloading_spec.config,
        {group.group_idx: group for group in connector.scheduler.config.kv_group_configs},
        tier._primary_kv_view,
        connector.scheduler.manager.primary_tier,
    )


def is_only_tier(tier: Any) -> bool:
    """Returns whether `tier` is the only secondary tier of its connector."""
    return len(tier._offloading_spec.secondary_tier_configs) == 1
