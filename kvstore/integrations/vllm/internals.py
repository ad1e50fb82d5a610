"""Every name of vLLM that is not its interface for connectors, and all that differs between its
releases. No other module asks for vLLM's version.

A fact that guards against wrong KV has no default here. A missing name raises ImportError or
AttributeError, and `starting` turns that into the refusal of the engine. vLLM is imported only when
a function is called, so that a release can be refused before its names are missed.
"""

from __future__ import annotations

import contextlib
import copy
import dataclasses
import functools
import gc
import importlib
import os
from collections.abc import Container, Iterator, Sequence
from dataclasses import dataclass
from types import SimpleNamespace
from typing import Any, Final

from kvstore.integrations.releases import Releases, minor_of

_CONNECTORS: Final = "vllm.distributed.kv_transfer.kv_connector"
_SPECS: Final = "vllm.v1.kv_cache_interface"
_HASHES: Final = "vllm.v1.core.kv_cache_utils"
_MANAGERS: Final = "vllm.v1.core.single_type_kv_cache_manager"
_TIERING: Final = "vllm.v1.kv_offload.tiering.base"


# ---- the release ---------------------------------------------------------------------------------


def version() -> str:
    """Of the vLLM in this process."""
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
    """Around a part of an adapter's start. Raises InvalidArgument if vLLM is too old, or lacks a
    name that is used within."""
    given = version()
    releases.check(given)
    try:
        yield
    except (ImportError, AttributeError) as error:
        raise releases.refusal(given, f"lacks a name that it needs ({error})") from error


def _require_field(module: str, owner: str, name: str) -> None:
    if name not in {each.name for each in dataclasses.fields(_name(module, owner))}:
        raise AttributeError(f"{owner} has no {name}")


def check_scheduler() -> None:
    """Looks for what the scheduler reads only once it serves."""
    for name in ("kv_connector_block_state", "new_block_ids_to_zero", "kv_cache_block_copies"):
        _require_field("vllm.v1.core.sched.output", "SchedulerOutput", name)
    _require_field(SHARE_REQUEST.module, "MultiKVConnectorMetadata", "metadata")
    if _since(36):
        _require_field("vllm.v1.core.sched.output", "SchedulerOutput", "mamba_prefill_checkpoints")
    media = SimpleNamespace(identifier="id", mm_position=SimpleNamespace(offset=0, length=1))
    request = SimpleNamespace(
        mm_features=[media],
        lora_request=SimpleNamespace(lora_name="name", lora_path="path"),
        cache_salt="salt",
        prompt_embeds=None,
    )
    # Without these tags a key would not get an adapter's digest, nor the settings for media.
    if missing := {"lora", "mm"} - {key[0] for key in block_extra_keys(request, 0, 1, 0)[0] or ()}:
        raise AttributeError(f"generate_block_hash_extra_keys has no tag {min(missing)!r}")


def checkpoints(step: Any) -> dict[int, tuple[str, int]]:
    """The pages outside all block tables into which this step writes a state from amid a prefill.
    Each has its request, and after how many of the step's tokens the state is taken."""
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
        """The class and its function."""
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
PAUSE_WORKER: Final = _worker("WorkerBase", "synchronize_device")
EXECUTE_MODEL: Final = _worker("WorkerWrapperBase", "execute_model")
LOAD_ADAPTER: Final = Method("vllm.lora.worker_manager", "WorkerLoRAManager", "_load_adapter")
BIND_OFFLOADING: Final = _offloading("bind_kv_cache_manager")
MATCH_OFFLOADING: Final = _offloading("get_num_new_matched_tokens")
RESET_OFFLOADING: Final = _offloading("reset_cache")

# Calls to the workers that have `weight` in their names, and only read.
LEAVE_WEIGHTS_ALONE: Final = (
    "compute_weight_checksums",
    "has_incomplete_weight_update",
    "init_weight_transfer_engine",
    "shutdown_weight_transfer_engine",
    "supports_draft_weight_updates",
)


def early_page_writers(vllm_config: Any) -> list[Method]:
    """Where this engine's runner zeroes and copies pages before it calls `handle_preemptions`."""
    runners = []
    if runner_v2(vllm_config) and not _since(36):
        runners.append(("vllm.v1.worker.gpu.model_runner", "GPUModelRunner"))
    if _since(34) and _name("vllm.platforms", "current_platform").is_cpu():
        runners.append(("vllm.v1.worker.cpu.standalone_model_runner", "StandaloneCPUModelRunner"))
    return [Method(*runner, "update_requests") for runner in runners]


def plans_of(step: Any) -> Sequence[object]:
    """What each connector has sent its workers for this step; a MultiConnector has several."""
    given = step.kv_connector_metadata
    several = isinstance(given, _name(SHARE_REQUEST.module, "MultiKVConnectorMetadata"))
    return given.metadata if several else [given]


# ---- the engine's configuration ------------------------------------------------------------------

# From 0.35 on a layer's spec no longer says that a prompt attends to later tokens.
_NON_CAUSAL: Final = ("HrmTextForCausalLM", "NemotronForDecision")


def settings_of(config: Any) -> tuple[dict[str, object], dict[str, object]]:
    """The values of one of vLLM's configurations, and the defaults of those that have one."""
    values, defaults = {}, {}
    for each in dataclasses.fields(config):
        values[each.name] = getattr(config, each.name, None)  # Some are set late, or never.
        # A default is the dataclass's own, or is wrapped in a field of pydantic.
        holder: Any = each.default if hasattr(each.default, "default_factory") else each
        if callable(holder.default_factory):
            defaults[each.name] = holder.default_factory()
        elif holder.default is not dataclasses.MISSING:
            defaults[each.name] = holder.default
    return values, defaults


def has_v1_runner() -> bool:
    """Whether an engine of this release can be made to finish a step before it plans the next."""
    return not _since(34)


def runner_v2(vllm_config: Any) -> bool:
    """Whether the engine has the V2 model runner, or the one for CPUs that is made after it."""
    return not has_v1_runner() or bool(vllm_config.use_v2_model_runner)


def promised_depth(vllm_config: Any) -> int:
    """How many steps may be under way, if vLLM gives the promise of queued_steps.py; else 0."""
    if not _since(36):
        return 0
    # An earlier pipeline stage copies a request's recurrent state some steps after the request has
    # ended, and so does ReplaySSM after its step's output (`postprocess_sampled` in the runner).
    stages = vllm_config.parallel_config.pipeline_parallel_size
    if stages > 1 or vllm_config.cache_config.use_replayssm:
        return 0
    runner = _name("vllm.v1.worker.gpu.kv_connector", "KVConnector")
    promised = hasattr(runner, "requires_step_completion")
    return int(vllm_config.max_concurrent_batches) if promised else 0


def ray_compiles_graph() -> bool:
    """Whether Ray's executor is the one that passes on only the last stage's output."""
    return not _since(33) and not environment("VLLM_USE_RAY_V2_EXECUTOR_BACKEND")


def environment(name: str) -> Any:
    """One of vLLM's environment variables, as it reads it."""
    return getattr(importlib.import_module("vllm.envs"), name)


def variables(known: Container[str]) -> tuple[dict[str, object], dict[str, object]]:
    """The values of the declared variables that are set and not `known`, and their defaults."""
    values, defaults = {}, {}
    for name, read in _name("vllm.envs", "environment_variables").items():
        if name in os.environ and name not in known:
            values[name] = read()
            given = os.environ.pop(name)  # Only its reader knows a variable's default.
            try:
                defaults[name] = read()
            finally:
                os.environ[name] = given
    return values, defaults


def moe_backend(vllm_config: Any) -> str:
    """The kernels that the user has chosen for the experts."""
    return str(vllm_config.kernel_config.moe_backend)


def other_implementation(model_config: Any) -> str:
    """The code that computes the model, unless it is what vLLM picks by default."""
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
    except ValueError:  # By default vLLM has no code for this model.
        return str(model_config.model_impl)
    same = picked.architecture == model_config._model_info.architecture
    return "" if same else str(model_config.model_impl)


def draft_keeps_kv(vllm_config: Any) -> bool:
    """A method that is not known counts as one that does."""
    speculation = vllm_config.speculative_config
    if speculation is None:
        return False
    if _since(35):
        return speculation.method not in ("ngram", "ngram_gpu", "suffix")
    return bool(speculation.uses_draft_kv_cache())


def draft_looks_ahead(vllm_config: Any) -> bool:
    """Whether a hit needs the block after its end, since a draft's KV depends on the next token.
    From 0.35 on vLLM's own hits do not, and it keeps states and windows only where those end."""
    speculation = vllm_config.speculative_config
    return speculation is not None and not _since(35) and bool(speculation.use_eagle_block_drop())


def is_causal(vllm_config: Any, kv_cache_config: Any) -> bool:
    """False if the KV of a prefix depends on the tokens after it."""
    model = vllm_config.model_config
    if model.is_diffusion:
        return False
    if not _since(35):
        full = _name(_SPECS, "FullAttentionSpec")
        specs = (layer.spec for layer in layers_of(kv_cache_config))
        return not any(spec.non_causal for spec in specs if isinstance(spec, full))
    prefix_lm = _name("vllm.model_executor.layers.attention", "PrefillPrefixLMAttention")
    built = vllm_config.compilation_config.static_forward_context.values()  # in a worker
    return model.architecture not in _NON_CAUSAL and not any(
        isinstance(layer, prefix_lm) for layer in built
    )


def default_quantization(model_config: Any) -> Any:
    """The `quantization_config` of an engine that names none."""
    resolve = _name("vllm.config.quantization", "resolve_quantization_config")
    return resolve(model_config.quantization, None)


def attention_facts(vllm_config: Any) -> object:
    """Stands for the options by which the workers choose their attention backend."""
    attention = vllm_config.attention_config
    return settings_of(attention)[0] if _since(34) else attention.compute_hash()


# ---- kinds of KV ---------------------------------------------------------------------------------

# The kinds whose pages the connector understands, by exact names. Up to 0.34 the spec's class is
# the kind. From 0.35 on the spec has the form in memory, and a manager has the rules.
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
    """How a layer keeps its KV. Equal layers can share a group of the store."""

    name: str  # of its kind, in vLLM's words
    kind: str | None  # the store's; None if the connector does not know its rules
    spec: Any  # vLLM's, with the form of a page
    window_tokens: int = 0
    has_snapshots: bool = False  # of a recurrent state
    foreign: bool = False  # Its pages are opaque, and `kind` is the rule that its manager inherits.


def serves_any_kind() -> bool:
    """Whether vLLM's managers say enough of a kind of KV that is not in `_KINDS`."""
    return _since(36)


def _inherited_kind(manager: Any) -> str | None:
    """By the rule after which it gives pages back. With an unknown one a hit needs all blocks."""
    if issubclass(manager, _name(_MANAGERS, "CrossAttentionManager")):
        return None  # Its pages hold an encoder's KV, which no prefix of the tokens names.
    rules = {"SlidingWindowManager": "window", "ChunkedLocalAttentionManager": "chunk"}
    for name, kind in rules.items():
        if manager.get_num_skipped_tokens is _name(_MANAGERS, name).get_num_skipped_tokens:
            return kind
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
    """Whether no hit needs this group, since vLLM fills it again: a ring, or a replayed window."""
    return serves_any_kind() and not group.prefix_cacheable


def is_draft_window(group: Any) -> bool:
    """Whether only the window before a request's end is read, wherever its hit ends."""
    return serves_any_kind() and issubclass(
        group.manager_cls, _name(_MANAGERS, "DFlashSlidingWindowManager")
    )


def named_layers(group: Any) -> dict[str, Layer]:
    """The layers that this process has of one of vLLM's KV cache groups, unless it is skipped."""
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
    """Each kind of layer that the configuration tells of, once or more."""
    groups = kv_cache_config.kv_cache_groups
    if _since(35):
        return [layer for group in groups for layer in named_layers(group).values()]
    specs_of = _name(_SPECS, "iter_layer_specs")
    return [_layer(group, spec) for group in groups for spec in specs_of(group.kv_cache_spec)]


def cache_bytes(vllm_config: Any, kv_cache_config: Any) -> int:
    """The memory of the engine's own KV cache, on all its ranks and stages."""
    parallel = vllm_config.parallel_config
    if _since(36):
        page_bytes = sum(stage.bytes_per_block for stage in kv_cache_config.pipeline_stages)
        return int(page_bytes * kv_cache_config.num_blocks * parallel.tensor_parallel_size)
    # Each tensor has the size of the first stage's whole allocation.
    of_first = max((tensor.size for tensor in kv_cache_config.kv_cache_tensors), default=0)
    return int(of_first * parallel.pipeline_parallel_size * parallel.tensor_parallel_size)


def block_tokens(vllm_config: Any, group: Any) -> int:
    """Of a block of one of vLLM's KV cache groups, with the pages of all context-parallel ranks."""
    if not _since(35):
        return int(group.kv_cache_spec.block_size)
    return int(group.block_size * context_shards(vllm_config, group))


def context_shards(vllm_config: Any, group_or_spec: Any) -> int:
    """Among how many ranks the tokens of a block are dealt out."""
    ranks: int = vllm_config.parallel_config.decode_context_parallel_size
    return ranks if ranks > 1 and group_or_spec.dcp_sharded else 1


def context_facts(vllm_config: Any) -> list[object]:
    """What decides which rank has a token; nothing without context parallelism."""
    parallel = vllm_config.parallel_config
    if parallel.decode_context_parallel_size == 1:
        return []
    sizes = parallel.tensor_parallel_size, parallel.decode_context_parallel_size
    return [*sizes, parallel.cp_kv_cache_interleave_size]


def returns_routed_experts(vllm_config: Any) -> bool:
    """vLLM then drops a hit that does not end with a block (`cap_external_hit`)."""
    return bool(getattr(getattr(vllm_config, "aux_output_config", None), "enabled", False))


def is_same_on_all_ranks(spec: Any) -> bool:
    """Whether vLLM promises that, apart from context parallelism."""
    return getattr(spec, "max_tp_shards", None) == 1


def head_replicas() -> dict[tuple[str, int], int]:
    """How many neighbouring ranks compute each KV head, by the name of the attention module and the
    head's size. Only its projection knows that, and a connector is not shown the model."""
    module = _name("torch.nn", "Module")
    frozen = gc.get_freeze_count()  # On CUDA, vLLM has frozen its objects, which hides them.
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
    """Its text names the form and the rules of the group's pages."""
    return (group.manager_config, group.kv_cache_specs) if _since(35) else group.kv_cache_spec


def is_unscaled(spec: Any) -> bool:
    """Whether a page of attention has numbers alone, and no scales."""
    modes = _name(_SPECS, "KVQuantMode")
    return spec.kv_quant_mode in (modes.NONE, modes.FP8_PER_TENSOR)


def pages_of(layer: Any, num_pages: int) -> Any:
    """A layer's memory by pages, also where its kernel splits each into smaller blocks."""
    return _name(_SPECS, "group_kernel_blocks")(layer, num_pages)


def cpu_attention_isa(spec: Any, cache_dtype: str) -> str:
    """The instruction set for which the CPU backend packs these pages."""
    isa_of = importlib.import_module("vllm.v1.attention.backends.cpu_attn")._get_attn_isa
    return str(isa_of(spec.dtype, spec.block_size, spec.head_size, cache_dtype))


def conv_state_layout() -> str:
    """The order of a convolution's state."""
    return str(_name("vllm.model_executor.layers.mamba.mamba_utils", "get_conv_state_layout")())


def attention_backend(vllm_config: Any, layer: str) -> str:
    """Its name. Only a worker knows it."""
    module = vllm_config.compilation_config.static_forward_context[layer]
    return str(module.get_attn_backend().get_name())


# ---- the scheduler's state -----------------------------------------------------------------------


def block_extra_keys(request: Any, start: int, end: int, media: int) -> tuple[Any, int]:
    """What vLLM hashes beside these tokens, and the number of the next block's first media item."""
    keys, media = _name(_HASHES, "generate_block_hash_extra_keys")(request, start, end, media)
    return keys, media


def hit_tokens(kv_cache_config: Any) -> int | None:
    """At which multiples a hit may end, if that can be inside a block."""
    groups = kv_cache_config.kv_cache_groups
    if not _since(36) or any(group.prefix_replay_tokens for group in groups):
        return None  # vLLM cuts a hit that it replays to whole blocks.
    tokens: int | None = kv_cache_config.cache_hit_alignment_tokens
    return tokens


def retention(kv_cache_config: Any, request: Any, lookahead: int) -> tuple[int | None, list[int]]:
    """Where vLLM's own cache keeps a window: at each multiple of an interval (None: everywhere;
    0: at none), and before these tokens."""
    ends = _name("vllm.v1.core.kv_cache_coordinator", "replay_boundaries")
    boundaries = [*ends(request.num_prompt_tokens, lookahead), request.shared_prefix_boundary]
    return kv_cache_config.prefix_cache_retention_interval, boundaries


def mark_fork(request: Any, tokens: int) -> None:
    """Makes vLLM keep the states and windows at a prefix that other requests have too."""
    if _since(36):
        request.shared_prefix_boundary = max(request.shared_prefix_boundary, tokens)


def free_unread_pages(connector: Any, table: int, request: Any) -> None:
    """Gives back the pages of a draft's window that come before those which the request reads."""
    manager = connector._kv_cache_manager.coordinator.single_type_managers[table]
    manager.remove_skipped_blocks(request.request_id, request.num_tokens)


def page_tables(connector: Any, request: Any) -> tuple[list[int], ...]:
    """The request's pages in each of vLLM's groups."""
    return tuple(connector._kv_cache_manager.get_block_ids(request.request_id))


def keeps_answers() -> bool:
    """Whether vLLM's own cache says of a page which tokens it holds, also after their request."""
    return _since(36)


def cached_tokens(block_pool: Any, page: int) -> int | None:
    """At which token the page's KV ends, if vLLM's own cache has it. REQUIRES: `keeps_answers`."""
    tokens: int | None = block_pool.blocks[page].block_hash_num_tokens
    return tokens


def pool_is_empty(block_pool: Any) -> bool:
    """Whether vLLM's own cache has no KV, and no request has a page."""
    unused = block_pool.get_num_free_blocks() == block_pool.num_gpu_blocks - 1  # The null page.
    return bool(unused and not len(block_pool.cached_block_hash_to_block))


def uncache_pages(connector: Any, pages: set[int]) -> None:
    """Takes them out of vLLM's own prefix cache."""
    connector._kv_cache_manager.evict_blocks(pages)


def encoder_has_outputs(engine_core: Any) -> bool:
    """Whether vLLM's encoder cache has any."""
    return bool(engine_core.scheduler.encoder_cache_manager.cached)


def hit_sources() -> Any:
    """vLLM's `CacheHitSource`, which 0.31 lacks and never asks for."""
    return _name("vllm.v1.metrics.cache_hit_source", "CacheHitSource")


def access_in_process() -> Any:
    """vLLM's `KVCacheAccess` for any allocation. Releases before 0.34 lack it and never ask."""
    return _name("vllm.config.kv_transfer", "KVCacheAccess").IN_PROCESS


def register_connector(name: str, module: str) -> None:
    """Makes the class of that name known to `--kv-transfer-config`."""
    _name(f"{_CONNECTORS}.factory", "KVConnectorFactory").register_connector(name, module, name)


# ---- KV events -----------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class EventGroup:
    """What events say of one of vLLM's KV cache groups."""

    block_size: int
    kind: str
    window: int | None


def event_groups(vllm_config: Any, kv_cache_config: Any) -> list[EventGroup]:
    """Also looks for the other names that events need."""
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
    """How many tokens each of a request's block hashes covers."""
    if not _since(32):
        return int(_name(_HASHES, "resolve_kv_cache_block_sizes")(kv_cache_config, vllm_config)[1])
    first = kv_cache_config.kv_cache_groups[0]
    return int(kv_cache_config.hash_block_size or block_tokens(vllm_config, first))


def event_hash(block_hash: Any) -> Any:
    """As vLLM's own events have it."""
    return _name(_HASHES, "maybe_convert_block_hash")(block_hash)


def event_extra_keys(extra: Any) -> Any:
    """As vLLM's own events have them."""
    return _name(_HASHES, "to_event_extra_keys")(extra)


# ---- LoRA ----------------------------------------------------------------------------------------


def lora_manager(worker_wrapper: Any) -> Any:
    """None if the runner has none. No adapter's bytes are known then, so none is cached."""
    return getattr(worker_wrapper.worker.model_runner, "lora_manager", None)


def resident_adapter(manager: Any, lora_id: int) -> Any:
    """It leaves the order of vLLM's LRU alone, which must be the same in all workers."""
    return manager._adapter_manager._registered_adapters.cache.get(lora_id)


def read_adapter(manager: Any, lora_request: Any) -> Any:
    """Loads it, and does not register it."""
    return getattr(manager, LOAD_ADAPTER.name)(lora_request)


def comes_from_files(lora_request: Any) -> bool:
    """A trainer's subclass carries its tensors, whatever its path holds."""
    return type(lora_request) is _name("vllm.lora.request", "LoRARequest")


# ---- vLLM's own offloading -----------------------------------------------------------------------


def tiering() -> SimpleNamespace:
    """The classes and functions of vLLM's interface for tiers, which it calls experimental."""
    base = "Locality LookupResult Medium OffloadPolicy get_offload_group_idx make_offload_key"
    names = {name: _name("vllm.v1.kv_offload.base", name) for name in base.split()}
    names |= {name: _name(_TIERING, name) for name in ("JobResult", "SecondaryTierManager")}
    context = "SecondaryTierRequestContext" if _since(35) else "RequestOffloadingContext"
    return SimpleNamespace(**names, RequestContext=_name(_TIERING, context))


def take_tier_arguments(given: dict[str, Any]) -> dict[str, Any]:
    """Takes out of a tier's keyword arguments those that are for its base class."""
    names = ["offloading_spec", "parent_ctx" if _since(36) else "primary_kv_view", "tier_type"]
    names += ["backpressure_detector", *["access_mode"] * _since(35)]
    return {name: given.pop(name) for name in names if name in given}


def claim_rows(job: Any) -> bool:
    """Gives a load its rows in the CPU tier. False if there are none, or it has been called off."""
    return not _since(36) or bool(job.materialize())


def tiers_of(connector: Any) -> Any:
    """The secondary tiers of an `OffloadingConnector`. One with only a CPU tier has none."""
    return getattr(connector.scheduler.manager, "secondary_tiers", ())


@dataclass(frozen=True, slots=True)
class Offloading:
    """What a tier needs of the `OffloadingConnector` that has made it."""

    vllm_config: Any
    kv_cache_config: Any
    config: Any  # vLLM's `OffloadingConfig`
    groups: dict[int, Any]  # by their numbers in the keys
    rows: memoryview  # of the CPU tier
    cpu_tier: Any

    def cpu_tier_is_empty(self) -> bool:
        return bool(self.cpu_tier._get_num_free_chunks() == self.cpu_tier._num_chunks)


def offloading_of(connector: Any, tier: Any) -> Offloading:
    """REQUIRES: the connector is the scheduler's."""
    return Offloading(
        connector._vllm_config,
        connector._kv_cache_config,
        tier._offloading_spec.config,
        {group.group_idx: group for group in connector.scheduler.config.kv_group_configs},
        tier._primary_kv_view,
        connector.scheduler.manager.primary_tier,
    )


def is_only_tier(tier: Any) -> bool:
    """Whether its connector has no other secondary tier."""
    return len(tier._offloading_spec.secondary_tier_configs) == 1
