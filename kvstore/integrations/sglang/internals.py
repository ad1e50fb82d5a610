"""Every name of SGLang that is not its storage interface, in our own terms.

No fact in here has a default, since each guards against wrong KV. Under `guarded`, a name that a
release lacks refuses that release.
"""

from __future__ import annotations

import contextlib
import functools
import gc
import hashlib
from collections.abc import Callable, Container, Iterator
from dataclasses import dataclass
from typing import Any

from kvstore.errors import InvalidArgument
from kvstore.integrations.sglang.versions import SGLANG, is_oldest


def sglang_version() -> str:
    """Of the SGLang in this process."""
    import sglang

    return str(sglang.__version__)


@contextlib.contextmanager
def guarded() -> Iterator[None]:
    """Raises InvalidArgument in place of the error that a missing name gives."""
    try:
        yield
    except (ImportError, AttributeError) as error:
        SGLANG.check(sglang_version())
        raise SGLANG.refusal(sglang_version(), f"lacks what guards the KV ({error})") from error


# ---- settings ------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Weights:
    """Where the server has its weights from, and the resolved settings that change their values."""

    sources: list[tuple[str, str | None]]  # path and revision of the model, and of its draft
    download_dir: str | None
    unread_because: str  # the argument by which it does not read these files; else empty
    context_length: int | None
    load_format: str
    settings: dict[str, str]  # by their flags


def served_weights() -> Weights:
    """As they are now."""
    from sglang.srt.runtime_context import get_model, get_spec

    model, draft = get_model(), get_spec()
    sources = [(model.model_path, model.revision)]
    if draft.speculative_algorithm and draft.speculative_draft_model_path:
        sources.append((draft.speculative_draft_model_path, draft.speculative_draft_model_revision))
    names = "dtype kv_cache_dtype quantization quantization_param_path modelopt_quant"
    values = {name: getattr(model, name) for name in f"{names} json_model_override_args".split()}
    values |= {
        "weight_version": weight_version(),
        "speculative_algorithm": draft.speculative_algorithm,
    }
    if not SGLANG.is_literal(sglang_version()):
        values["dtype"] = {"half": "float16", "float": "float32"}.get(model.dtype, model.dtype)
        if model.kv_cache_dtype in ("bf16", "bfloat16"):  # A pool's tag has its element type.
            values["kv_cache_dtype"] = "auto"
    settings = {f"--{name.replace('_', '-')}": str(value) for name, value in values.items()}
    unread = "--weight-cache-mode client" if model.weight_cache_mode == "client" else ""
    if model.load_format in ("dummy", "remote_instance"):
        unread = f"--load-format {model.load_format}"
    return Weights(
        sources, model.download_dir, unread, model.context_length, model.load_format, settings
    )


def weight_version() -> str:
    """A trainer may change it while the server runs."""
    from sglang.srt.runtime_context import get_serving

    return str(get_serving().weight_version)


def arguments() -> tuple[dict[str, object], dict[str, object]]:
    """The server's arguments as they were given, and their defaults."""
    import msgspec
    from sglang.srt.runtime_context import get_server_args

    given = get_server_args()
    values, defaults = {}, {}
    for field in msgspec.structs.fields(given):
        values[field.name] = getattr(given, field.name)
        if not field.required:
            by_call = field.default is msgspec.NODEFAULT
            defaults[field.name] = field.default_factory() if by_call else field.default
    return values, defaults


def variables(known: Container[str]) -> tuple[dict[str, object], dict[str, object]]:
    """The values of the declared environment variables that are not `known`, and their defaults."""
    from sglang.srt.environ import EnvField, Envs

    fields = {
        name: field
        for name, field in vars(Envs).items()
        if isinstance(field, EnvField) and name not in known
    }
    values = {name: field.get() for name, field in fields.items()}
    defaults = {name: field._resolve_default() for name, field in fields.items()}
    threshold = "SGLANG_DSA_PREFILL_DENSE_ATTN_KV_LEN_THRESHOLD"
    if threshold in fields and fields[threshold].is_set():
        defaults[threshold] = _sparse_top_k() or defaults[threshold]
    return values, defaults


def model_fields() -> dict[str, Any]:
    """The configuration of the served model."""
    from sglang.srt.runtime_context import process_model_config

    return dict(process_model_config().hf_config.to_dict())


def _sparse_top_k() -> int:
    """How many tokens sparse attention picks, or 0 without it. Up to that length dense attention
    computes the same, so SGLang makes it the threshold between the two."""
    from sglang.srt.configs.model_config import get_dsa_index_topk, is_deepseek_dsa
    from sglang.srt.runtime_context import process_model_config

    config = process_model_config().hf_config
    return int(get_dsa_index_topk(config)) if is_deepseek_dsa(config) else 0


# ---- weight updates and LoRA ---------------------------------------------------------------------


def updates() -> int:
    """How many steps of weight updates this process has begun since the first call.

    SGLang tells a storage backend nothing of them, and goes on asking it for the same pages. So the
    methods are wrapped through which it loads weights, and those between which a trainer writes
    them in place. The scheduler's own begin and end are bound before a backend is attached.
    """
    from sglang.srt.managers.scheduler_components import weight_updater as of_scheduler
    from sglang.srt.model_executor.model_runner_components import weight_updater as of_runner

    return (
        _calls(of_scheduler.SchedulerWeightUpdaterManager, "_observe_weight_load")
        + _calls(of_runner.WeightUpdater, "begin_weight_update")
        + _calls(of_runner.WeightUpdater, "end_weight_update")
    )


def _calls(owner: type, name: str) -> int:
    method: Callable[..., Any] = getattr(owner, name)
    if not hasattr(method, "kvstore_calls"):

        @functools.wraps(method)
        def counted(*given: Any, **named: Any) -> Any:
            vars(counted)["kvstore_calls"] += 1
            return method(*given, **named)

        vars(counted)["kvstore_calls"] = 0
        setattr(owner, name, counted)
    return int(getattr(owner, name).kvstore_calls)


def lora_facts() -> list[str]:
    """SGLang's hash knows the adapters of --lora-paths by name and path, which a retrained one
    keeps. So the bytes that it has loaded for them count. One that it loads later, also one of
    these again, gets a random id, and so shares nothing."""
    from sglang.srt.runtime_context import get_lora

    settings = get_lora()
    if not settings.lora_paths:
        return []
    from sglang.srt.lora.lora_manager import LoRAManager

    # SGLang gives a backend no way to its model runner, and freezes its objects after the start.
    frozen = gc.get_freeze_count()
    gc.unfreeze()
    managers = [each for each in gc.get_objects() if issubclass(type(each), LoRAManager)]
    if frozen:
        gc.freeze()
    if not managers:
        raise InvalidArgument(
            "the LoRA adapters that SGLang has loaded are not found in this process; load them "
            "by /load_lora_adapter in place of --lora-paths"
        )
    loaded = {name: adapter for manager in managers for name, adapter in manager.loras.items()}
    ids = sorted(loaded.keys() & {ref.lora_id for ref in settings.lora_paths})
    return [
        *ids,
        *(_digest(loaded[each]) for each in ids),
        str(sorted(settings.lora_target_modules or ())),
    ]


def _digest(adapter: Any) -> str:
    import torch

    digest = hashlib.sha256(repr(adapter.scaling).encode())
    of_layers = [layer.weights for layer in adapter.layers]
    for tensors in (*of_layers, adapter.embedding_layers, adapter.added_tokens_embeddings):
        for name, tensor in sorted(tensors.items()):
            digest.update(repr((name, tensor.dtype, tensor.shape)).encode())
            digest.update(tensor.detach().contiguous().view(torch.uint8).numpy())
    return digest.hexdigest()


# ---- attaching a backend -------------------------------------------------------------------------


def hook_attachment(attach: Callable[..., None], create: Callable[..., Any]) -> None:
    """Wraps the calls that attach a backend and make it. Each hook gets SGLang's function first."""
    from sglang.srt.plugins.hook_registry import HookRegistry, HookType

    for target, hook in (
        ("managers.cache_controller.HiCacheController.attach_storage_backend", attach),
        ("mem_cache.storage.backend_factory.StorageBackendFactory.create_backend", create),
    ):
        HookRegistry.register(f"sglang.srt.{target}", hook, HookType.AROUND)


def dcp_size() -> int:
    """The number of ranks among which decode context parallelism divides a page's tokens."""
    from sglang.srt.runtime_context import get_parallel

    return int(get_parallel().attn_dcp_size)


# ---- host pools ----------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class PoolFacts:
    """What a page's bytes depend on beside the pool's sizes."""

    formats: tuple[object, ...]  # Their text is part of the keys.
    page_tokens: int  # the slots that one key covers, over all ranks
    replicated: bool  # Tensor-parallel ranks that have the same tokens hold the same bytes.
    splits_tokens: bool  # among the ranks of decode context parallelism
    splits_layers: bool  # among the context-parallel ranks


def cached_tokens(pool: Any) -> int:
    """What SGLang itself holds: its host pool, or the GPU's where the former is only a buffer."""
    return int(max(pool.size, getattr(pool, "device_capacity_tokens", 0)))


def pool_facts(pool: Any, config: Any) -> PoolFacts:
    """`config` is SGLang's HiCacheStorageConfig. Raises InvalidArgument."""
    from sglang.srt.mem_cache.pool_host.dsa import DSAIndexerPoolHost
    from sglang.srt.mem_cache.pool_host.mamba import MambaPoolHost
    from sglang.srt.mem_cache.pool_host.mha import MHATokenToKOnlyPoolHost, MHATokenToKVPoolHost
    from sglang.srt.mem_cache.pool_host.mla import MLATokenToKVPoolHost
    from sglang.srt.mem_cache.pool_host.page_interleave import PageInterleaveHostPool

    def own(kind: type, name: str, otherwise: object) -> Any:
        """That kind of pool must have it, and the others may."""
        return getattr(pool, name) if type(pool) is kind else getattr(pool, name, otherwise)

    if isinstance(pool, PageInterleaveHostPool) or hasattr(pool, "placement"):
        raise InvalidArgument("kvstore does not take pages that are interleaved over ranks")
    oldest = is_oldest(sglang_version())
    # From 1.0 on an MLA model's pages may hold a draft's heads too, which differ among the ranks.
    replicated = config.is_mla_model if oldest else config.is_rank_replicated
    sharded = isinstance(pool, MHATokenToKVPoolHost | MHATokenToKOnlyPoolHost | MambaPoolHost)
    on_device = getattr(pool, "device_pool", None)
    indexes = isinstance(pool, DSAIndexerPoolHost) and not oldest
    page_tokens = getattr(pool, "logical_page_size", pool.page_size)
    return PoolFacts(
        formats=(
            own(MHATokenToKVPoolHost, "storage_format_tag", None),
            str(own(MambaPoolHost, "temporal_dtype", "")),
            [str(each.buffers.layout) for each in own(MHATokenToKVPoolHost, "_buffer_infos", ())],
        ),
        page_tokens=pool.storage_page_span if indexes else page_tokens,
        replicated=replicated and not sharded,
        splits_tokens=not (indexes and pool.storage_pages_per_key == config.dcp_size),
        splits_layers=bool(
            own(MLATokenToKVPoolHost, "_layer_shard_enabled", False)
            or (indexes and pool._layer_sharded)
            or getattr(on_device, "layer_shard_enabled", False)
        ),
    )


def storage_metrics() -> Any:
    """An empty one of SGLang's."""
    from sglang.srt.observability.metrics_collector import StorageMetrics

    return StorageMetrics()
