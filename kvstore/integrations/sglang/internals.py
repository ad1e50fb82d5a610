"""Wraps every use of SGLang that goes beyond its storage interface.

The values read here prevent wrong KV from being served, so a missing one must not fall back to a
default. Inside `guarded`, a missing name causes the SGLang release to be refused.
"""

from __future__ import annotations

import contextlib
import functools
import gc
import hashlib
import re
from collections.abc import Callable, Container, Iterator
from dataclasses import dataclass
from typing import Any, Final

from kvstore.errors import InvalidArgument
from kvstore.integrations.remote_code import place_of, remote_classes
from kvstore.integrations.sglang.settings import is_harmless_loader_config
from kvstore.integrations.sglang.versions import SGLANG, is_oldest

# These load formats are known to read the weight files in the model's folder.
_FOLDER_FORMATS: Final = (
    *("auto", "safetensors", "fastsafetensors", "instanttensor", "runai_streamer", "mistral"),
    *("pt", "sharded_state", "layered", "bitsandbytes", "flash_rl"),
)


def sglang_version() -> str:
    """Returns the version of the SGLang that runs in this process."""
    import sglang

    return str(sglang.__version__)


@contextlib.contextmanager
def guarded() -> Iterator[None]:
    """Raises InvalidArgument if the enclosed code uses an API that this SGLang release lacks."""
    try:
        yield
    except (ImportError, AttributeError) as error:
        SGLANG.check(sglang_version())
        raise SGLANG.refusal(
            sglang_version(), f"lacks a required internal API ({error})"
        ) from error


# ---- settings ------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Weights:
    """Describes where the server's weights come from, and the settings they are loaded with."""

    # `sources` holds the (path, revision) of the model, and of its draft model if there is one.
    sources: list[tuple[str, str | None]]
    download_dir: str | None
    # Holds the flag, if any, with which SGLang may read other weights than the folder's files.
    unread_because: str
    context_length: int | None
    load_format: str
    settings: dict[str, str]  # `settings` maps SGLang's command-line flags to their values.


def served_weights() -> Weights:
    """Returns the server's current weight sources and settings."""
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
        # Treat the KV cache dtypes "bf16" and "auto" as equal, so that such servers can share KV.
        # Block names include the dtype that SGLang has resolved (see pages.py).
        if model.kv_cache_dtype in ("bf16", "bfloat16"):
            values["kv_cache_dtype"] = "auto"
    settings = {f"--{name.replace('_', '-')}": str(value) for name, value in values.items()}
    unread = "--weight-cache-mode client" if model.weight_cache_mode == "client" else ""
    if model.load_format not in _FOLDER_FORMATS:
        unread = f"--load-format {model.load_format}"
    elif len(sources) > 1 and draft.speculative_draft_load_format not in (None, *_FOLDER_FORMATS):
        unread = f"--speculative-draft-load-format {draft.speculative_draft_load_format}"
    elif not is_harmless_loader_config(model.model_loader_extra_config):
        unread = "--model-loader-extra-config"
    return Weights(
        sources, model.download_dir, unread, model.context_length, model.load_format, settings
    )


def tokenizer_source() -> tuple[str, str | None]:
    """Returns the path and the revision of the server's tokenizer."""
    from sglang.srt.runtime_context import get_model, get_serving

    return get_serving().tokenizer_path or get_model().model_path, get_model().revision


def own_code() -> tuple[str, str] | None:
    """Returns the `place_of` the model's code, if SGLang runs a checkpoint's own.

    SGLang builds such a model from the default branch, with or without --trust-remote-code.
    """
    from sglang.srt.configs.model_config import ModelImpl
    from sglang.srt.model_loader.utils import get_resolved_model_impl
    from sglang.srt.runtime_context import process_model_config

    config = process_model_config()
    named = (getattr(config.hf_config, "auto_map", None) or {}).get("AutoModel")
    if not named or get_resolved_model_impl(config) != ModelImpl.TRANSFORMERS:
        return None
    return place_of(named, config.model_path)


def own_config_classes() -> frozenset[type]:
    """Returns the classes of the model's configuration that are a checkpoint's own code."""
    from sglang.srt.runtime_context import process_model_config

    return remote_classes([type(process_model_config().hf_config)])


def weight_version() -> str:
    """Returns SGLang's weight version, which a trainer may change while the server runs."""
    from sglang.srt.runtime_context import get_serving

    return str(get_serving().weight_version)


def arguments() -> tuple[dict[str, object], dict[str, object]]:
    """Returns the server's arguments as they were given, and their defaults."""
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
    """Returns (values, defaults) for SGLang's environment variables. Skips the names in `known`."""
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
    """Returns the Hugging Face configuration of the served model as a dict."""
    from sglang.srt.runtime_context import process_model_config

    return dict(process_model_config().hf_config.to_dict())


def _sparse_top_k() -> int:
    """Returns how many tokens the model's sparse attention selects, or 0 for a dense model.

    By default, SGLang uses dense attention for sequences that are shorter than this.
    """
    from sglang.srt.configs.model_config import get_dsa_index_topk, is_deepseek_dsa
    from sglang.srt.runtime_context import process_model_config

    config = process_model_config().hf_config
    return int(get_dsa_index_topk(config)) if is_deepseek_dsa(config) else 0


# ---- weight updates and LoRA ---------------------------------------------------------------------


def updates() -> int:
    """Returns a counter that increases whenever SGLang updates the weights.

    SGLang does not tell storage backends about weight updates. This function therefore wraps
    SGLang's update methods, and counts their calls.
    """
    from sglang.srt.managers.scheduler_components import weight_updater as of_scheduler
    from sglang.srt.model_executor.model_runner_components import weight_updater as of_runner

    return (
        _count_calls(of_scheduler.SchedulerWeightUpdaterManager, "_observe_weight_load")
        # We cannot wrap the scheduler's update methods, as SGLang already holds references to them.
        # To detect in-place weight updates, wrap the model runner's methods.
        + _count_calls(of_runner.WeightUpdater, "begin_weight_update")
        + _count_calls(of_runner.WeightUpdater, "end_weight_update")
    )


def _count_calls(owner: type, name: str) -> int:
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
    """Returns the ids and weight hashes of the LoRA adapters in --lora-paths.

    SGLang identifies these adapters only by name and path, so a retrained adapter would load its
    old KV without the hashes. Adapters that are added after startup need no hash, because SGLang
    gives them random ids.
    """
    from sglang.srt.runtime_context import get_lora

    settings = get_lora()
    if not settings.lora_paths:
        return []
    from sglang.srt.lora.lora_manager import LoRAManager

    # SGLang does not give us its LoRA managers, so search all live Python objects for them.
    # Unfreeze SGLang's objects, because `gc.get_objects` does not list frozen ones.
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
    """Wraps the two SGLang functions that attach and create a storage backend.

    Each wrapper receives the original function as its first argument.
    """
    from sglang.srt.plugins.hook_registry import HookRegistry, HookType

    for target, hook in (
        ("managers.cache_controller.HiCacheController.attach_storage_backend", attach),
        ("mem_cache.storage.backend_factory.StorageBackendFactory.create_backend", create),
    ):
        HookRegistry.register(f"sglang.srt.{target}", hook, HookType.AROUND)


def dcp_size() -> int:
    """Returns the number of ranks that are used for decode context parallelism (DCP)."""
    from sglang.srt.runtime_context import get_parallel

    return int(get_parallel().attn_dcp_size)


# ---- host pools ----------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class PoolFacts:
    """Describes a host pool's page format, and how its pages are sharded across ranks."""

    # `formats` describes how a page's bytes are arranged. Its `repr` is hashed into block names.
    formats: tuple[object, ...]
    # If true, the pages are quantised, an indexer's, or of an unknown kind (see writers.py).
    coded: bool
    page_tokens: int  # `page_tokens` is the number of tokens per page, across all ranks.
    replicated: bool  # If true, tensor-parallel ranks hold identical bytes for the same tokens.
    splits_tokens: bool  # If true, the tokens are split among ranks (decode context parallelism).
    splits_layers: bool  # If true, context parallelism splits the layers among ranks.


def cached_tokens(pool: Any) -> int:
    """Returns the capacity in tokens of SGLang's host pool or GPU pool, whichever is larger."""
    return int(max(pool.size, getattr(pool, "device_capacity_tokens", 0)))


def resolved_dtype(config: Any) -> str:
    """Returns the KV dtype that SGLang has resolved, such as "float8_e4m3fnuz".

    A pool stores every fp8 type as uint8, but SGLang appends the real one to the model's name. The
    oldest release does not, and gives "". The GPU and --kv-cache-dtype then determine the type.
    """
    found = re.search(r"dtype_(\w+)$", config.model_name or "")
    return found[1] if found else ""


def gpu() -> str:
    """Returns the vendor and architecture of this rank's GPU, or "cpu"."""
    import torch

    if not torch.accelerator.is_available():
        return "cpu"
    kind = torch.accelerator.current_accelerator()
    if kind.type != "cuda":
        return f"{kind.type} {torch.get_device_module(kind).get_device_name()}"
    about = torch.cuda.get_device_properties(torch.cuda.current_device())
    if torch.version.hip:
        return f"AMD {about.gcnArchName.partition(':')[0]}"
    return f"NVIDIA {about.major}.{about.minor}"


def _is_plain(pool: Any) -> bool:
    """Returns whether a host pool holds unquantised heads, latents or recurrent states."""
    from sglang.srt.mem_cache.pool_host.mamba import MambaPoolHost
    from sglang.srt.mem_cache.pool_host.mha import MHATokenToKVPoolHost
    from sglang.srt.mem_cache.pool_host.mla import MLATokenToKVPoolHost

    if isinstance(pool, MambaPoolHost):
        return bool(min(pool.dtype.itemsize, pool.temporal_dtype.itemsize) > 1)
    return isinstance(pool, MHATokenToKVPoolHost | MLATokenToKVPoolHost) and pool.dtype.itemsize > 1


def pool_facts(pool: Any, config: Any) -> PoolFacts:
    """Inspects a host pool. `config` is SGLang's HiCacheStorageConfig. Raises InvalidArgument."""
    from sglang.srt.mem_cache.pool_host.dsa import DSAIndexerPoolHost
    from sglang.srt.mem_cache.pool_host.mamba import MambaPoolHost
    from sglang.srt.mem_cache.pool_host.mha import MHATokenToKOnlyPoolHost, MHATokenToKVPoolHost
    from sglang.srt.mem_cache.pool_host.mla import MLATokenToKVPoolHost
    from sglang.srt.mem_cache.pool_host.page_interleave import PageInterleaveHostPool

    def own(kind: type, name: str, otherwise: object) -> Any:
        """Reads a pool attribute. If the pool's class is `kind`, the attribute must exist."""
        return getattr(pool, name) if type(pool) is kind else getattr(pool, name, otherwise)

    if isinstance(pool, PageInterleaveHostPool) or hasattr(pool, "placement"):
        raise InvalidArgument("kvstore does not take pages that are interleaved over ranks")
    oldest = is_oldest(sglang_version())
    # Since SGLang 1.0, an MLA page may include draft-model KV, which can differ between ranks.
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
        coded=not _is_plain(pool),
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
    """Returns an empty instance of SGLang's `StorageMetrics`."""
    from sglang.srt.observability.metrics_collector import StorageMetrics

    return StorageMetrics()
