"""Translates vLLM's KV cache groups and their memory layouts into the store's KV groups."""

from __future__ import annotations

import functools
import hashlib
import math
from collections.abc import Callable, Iterable
from typing import Any, Final, NoReturn

import torch
from vllm.platforms import current_platform

from kvstore import KVGroup
from kvstore.errors import InvalidArgument
from kvstore.integrations.splits import group_name
from kvstore.integrations.vllm import internals
from kvstore.integrations.vllm.identity.keys import cache_dtype
from kvstore.integrations.vllm.identity.pages import gpu_facts, is_coded
from kvstore.integrations.vllm.internals import Layer

_WITHOUT: Final = "start this engine without --kv-transfer-config"
_TIER: Final = "use KvstoreTier with vLLM's own offloading (docs/vllm-tier.md)"
_UPGRADE: Final = "use vLLM 0.36 or later"


# ---- checks for unsupported configurations -------------------------------------------------------


def _refuse(vllm_config: Any, why: str, advice: str = _WITHOUT) -> NoReturn:
    raise InvalidArgument(f"kvstore cannot cache {vllm_config.model_config.model}: {why}; {advice}")


def check_causal(vllm_config: Any, kv_cache_config: Any) -> None:
    """Raises InvalidArgument if prefix caching cannot work, as with non-causal attention."""
    model, refuse = vllm_config.model_config, functools.partial(_refuse, vllm_config)
    if model.pooler_config and not model.is_prefix_caching_supported:
        pooler = model.pooler_config
        refuse(
            f"its pooling ({pooler.seq_pooling_type}, {pooler.tok_pooling_type}) over "
            f"{model.attn_type} attention needs every token to be computed"
        )
    if not kv_cache_config.kv_cache_groups:
        refuse("it keeps no KV")
    if not internals.is_causal(vllm_config, kv_cache_config):
        refuse("its attention is non-causal, so a prefix's KV depends on the tokens after it")


def tier_obstacle(vllm_config: Any) -> tuple[str, str] | None:
    """Returns (reason, workaround) if KvstoreTier cannot serve this engine's setup, or None."""
    parallel = vllm_config.parallel_config
    if parallel.nnodes_within_dp > 1 or parallel.use_ray:
        return (
            "its workers may run on several hosts, and the tier sees the memory of only one",
            "on one host --distributed-executor-backend mp",
        )
    if vllm_config.lora_config is not None:
        return (
            "vLLM's hashes know a LoRA adapter by its name and path, not by its content",
            "leave out --enable-lora",
        )
    return None


def check_cacheable(vllm_config: Any, kv_cache_config: Any, *, sync: bool) -> None:
    """Raises InvalidArgument, with advice, if the connector cannot serve the engine."""
    parallel, refuse = vllm_config.parallel_config, functools.partial(_refuse, vllm_config)
    check_causal(vllm_config, kv_cache_config)
    or_tier = "" if tier_obstacle(vllm_config) else f", or {_TIER}"
    for layer in internals.layers_of(kv_cache_config):
        if layer.kind is None:
            refuse(f"it keeps KV of the kind {layer.name}", _UPGRADE)
        if layer.kind == "state" and not layer.has_snapshots:
            refuse("vLLM keeps no snapshots of its recurrent state", "add --enable-prefix-caching")
    needed = [group for group in kv_cache_config.kv_cache_groups if not internals.is_skipped(group)]
    if not needed:
        refuse("vLLM computes all its KV again after a hit")
    if any(group.host_resident or not group.enable_kv_transfer for group in needed):
        refuse(
            "a part of its KV is kept outside the paged cache (HiSparse)",
            f"leave hisparse_config out of --attention-config{or_tier}",
        )
    if (size := parallel.decode_context_parallel_size) != 1 and not internals.serves_any_kind():
        refuse(f"decode_context_parallel_size is {size}", _UPGRADE)
    if (size := parallel.prefill_context_parallel_size) != 1:
        refuse(
            f"prefill_context_parallel_size is {size}",
            f"leave out --prefill-context-parallel-size{or_tier}",
        )
    workers = parallel.tensor_parallel_size * parallel.pipeline_parallel_size
    if parallel.distributed_executor_backend == "external_launcher" and workers > 1:
        refuse(
            "under external_launcher each rank has a scheduler, and they would see different hits",
            "use --distributed-executor-backend mp or ray",
        )
    if parallel.pipeline_parallel_size > 1:
        if parallel.use_ray and internals.ray_compiles_graph():
            refuse(
                "Ray's compiled graph drops what all stages but the last report",
                "unset VLLM_USE_RAY_V2_EXECUTOR_BACKEND",
            )
        if vllm_config.speculative_config and not internals.runner_v2(vllm_config):
            refuse(
                "with speculative decoding the V1 model runner lets only the last stage save",
                "set VLLM_USE_V2_MODEL_RUNNER=1",
            )
    if sync and not (fails_by_page(kv_cache_config) and parallel.pipeline_parallel_size == 1):
        refuse(
            'with windows, recurrent state or pipeline stages vLLM cannot recover when a "sync" '
            "load fails",
            'leave out "load"',
        )


def fails_by_page(kv_cache_config: Any) -> bool:
    """Returns whether vLLM can resume from the first page that failed to load.

    If it cannot, a failed load makes it recompute the whole request.
    """
    return len(kv_cache_config.kv_cache_groups) == 1 and is_plain_attention(kv_cache_config)


def is_plain_attention(kv_cache_config: Any) -> bool:
    """Returns whether all layers use full or latent attention, so vLLM can resume at any token."""
    return not any(map(internals.is_skipped, kv_cache_config.kv_cache_groups)) and all(
        layer.kind in ("full", "latent") and not layer.foreign
        for layer in internals.layers_of(kv_cache_config)
    )


def storage_summary(vllm_config: Any, kv_cache_config: Any) -> str:
    """Returns a log message that says how pages are stored and which engines can share them."""
    opaque = sorted({each.name for each in internals.layers_of(kv_cache_config) if each.foreign})
    if internals.context_facts(vllm_config):
        opaque.append("context parallelism")
    summary = "native format"
    if opaque:
        summary = (
            f"opaque pages under vLLM's rule for {', '.join(opaque)}, so only engines "
            "with the same backend, layout and division among ranks share them"
        )
    if skipped := sum(map(internals.is_skipped, kv_cache_config.kv_cache_groups)):
        summary += f", without the {skipped} of its groups that vLLM fills again after a hit"
    return summary


# ---- describing a worker's KV groups -------------------------------------------------------------


def layers_by_spec(kv_cache_config: Any) -> list[tuple[int, Layer, list[str]]]:
    """Groups the layers that have the same vLLM page table and KV format.

    Returns (page table index, KV format, layer names) for each group.
    """
    found = []
    for table, group in enumerate(kv_cache_config.kv_cache_groups):
        names: dict[Layer, list[str]] = {}
        for name, layer in internals.named_layers(group).items():
            names.setdefault(layer, []).append(name)
        found += [(table, layer, layers) for layer, layers in names.items()]
    return found


def describe(
    vllm_config: Any,
    each: Layer,
    layers: dict[str, torch.Tensor],
    num_pages: int,
    replicas: Callable[[], dict[tuple[str, int], int]] = dict,
) -> tuple[KVGroup, list[Any]]:
    """Returns the KV format of a group of layers, and a view of each layer's KV memory.

    `replicas` is a callback that returns how many ranks hold each KV head (see
    `internals.head_replicas`).
    """
    kind: Any = each.kind
    spec, window = each.spec, each.window_tokens
    dealt_among = internals.context_shards(vllm_config, spec)
    shards = vllm_config.parallel_config.tensor_parallel_size
    if dealt_among == 1 and internals.is_same_on_all_ranks(spec):
        kind, shards = "latent" if kind == "full" and each.foreign else kind, 1
    elif kind == "latent":
        # These MLA latents may differ between ranks, so each rank saves its own copy.
        kind = "full"
    elif kind != "state" and shards > 1 and not internals.context_facts(vllm_config):
        shards //= _copies(spec, layers, replicas)
    views = [internals.pages_of(layer, num_pages) for layer in layers.values()]
    form: dict[str, Any]
    opaque = each.foreign or internals.context_facts(vllm_config)
    if not opaque and each.kind not in ("state", "latent") and _has_plain_heads(spec, views[0]):
        form = {
            "layers": len(views),
            "kv_heads": _total_heads(vllm_config, spec),
            "head_dim": spec.head_size,
            "dtype": str(spec.dtype).removeprefix("torch."),
            "layout": _cpu_layout(vllm_config, spec, views[0]),
        }
        shards = max(shards, form["kv_heads"])
        if not form["layout"]:
            views = [layer_view(view) for view in views]
    else:
        form = {
            "block_bytes": sum(view[0].nbytes for view in views),
            "dtype": "uint8",
            "layout": _opaque_layout(vllm_config, each, next(iter(layers)), views[0]),
        }
        views = [view.view(torch.uint8) for view in views]
    form |= {"block_tokens": spec.block_size * dealt_among, "window_tokens": window}
    return KVGroup(kind, name=group_name(list(layers)), shards=shards, **form), views


def host_facts(vllm_config: Any, each: Layer, layer: str, group: KVGroup) -> list[str]:
    """Returns `name=value` for what a group's bytes depend on, but its layout does not name.

    Heads in fp8 have no layout of their own, so that other tensor-parallel sizes can read them.
    """
    if group.layout or not is_coded(vllm_config, each, layer) or not (facts := gpu_facts()):
        return []
    return [f"kind of GPU={', '.join(facts)}"]


def _copies(
    spec: Any, layers: Iterable[str], replicas: Callable[[], dict[tuple[str, int], int]]
) -> int:
    """Returns how many tensor-parallel ranks hold identical KV for these layers.

    It inspects the loaded layers, because the model's config may state too few KV heads.
    """
    if getattr(spec, "num_kv_heads", 0) != 1:
        return 1
    return math.gcd(*(replicas().get((n.rpartition(".")[0], spec.head_size), 1) for n in layers))


def _has_plain_heads(spec: Any, view: torch.Tensor) -> bool:
    """Returns whether the pages use the ordinary attention format.

    In that format, each token has one K and one V per head, of equal size. There are no
    quantisation scales.
    """
    return bool(
        internals.is_unscaled(spec)
        and spec.head_size_v == spec.head_size
        and spec.tokens_per_state == 1
        and (view.shape[-3], view.shape[-1]) == (spec.num_kv_heads, 2 * spec.head_size)
    )


def _total_heads(vllm_config: Any, spec: Any) -> int:
    """Returns the number of distinct KV heads across all tensor-parallel ranks.

    If the model's config is ambiguous, it assumes that each rank has different heads. A wrong guess
    only wastes space.
    """
    models, speculation = [vllm_config.model_config], vllm_config.speculative_config
    if internals.draft_keeps_kv(vllm_config):
        models.append(speculation.draft_model_config)
    ranks: int = vllm_config.parallel_config.tensor_parallel_size
    totals = {model.get_total_num_kv_heads() for model in models}
    fitting = [total for total in totals if max(1, total // ranks) == spec.num_kv_heads]
    return int(fitting[0] if len(fitting) == 1 else spec.num_kv_heads * ranks)


def _cpu_layout(vllm_config: Any, spec: Any, view: torch.Tensor) -> str:
    """Returns the name of a CPU-specific page layout, or "" if all engines can share the pages."""
    if not current_platform.is_cpu():
        return ""
    isa = internals.cpu_attention_isa(spec, vllm_config.cache_config.cache_dtype)
    if isa == "vec":
        return ""
    return f"vllm-cpu-{isa}" + (f"-{view.shape[-2]}" if view.dim() == 5 else "")


def _opaque_layout(vllm_config: Any, each: Layer, layer: str, view: torch.Tensor) -> str:
    """Returns a layout name for pages that the store copies as raw bytes.

    The name is a hash of everything that determines how those bytes are arranged.
    """
    device, spec = current_platform.device_type, each.spec
    facts: list[object] = [device, *internals.context_facts(vllm_config)]
    if coded := is_coded(vllm_config, each, layer):
        facts += gpu_facts()
    if current_platform.is_cpu():
        facts += [torch.backends.cpu.get_cpu_capability(), torch.cpu._is_amx_tile_supported()]
    if each.kind == "state":
        facts += [spec.mamba_type.name, spec.shapes, spec.dtypes, internals.conv_state_layout()]
    elif each.foreign:
        backend, cache = internals.attention_backend(vllm_config, layer), vllm_config.cache_config
        facts += [each.name, backend, cache_dtype(vllm_config), cache.kv_cache_layout]
        facts += [view.dtype, tuple(view.shape[1:])]
    elif each.kind == "latent" and not coded:
        # The backend is not hashed, because all backends lay out unquantised MLA in the same way.
        facts += [spec.dtype, view.shape[-1]]
    else:
        backend, cache = internals.attention_backend(vllm_config, layer), vllm_config.cache_config
        facts += [backend, cache_dtype(vllm_config), cache.kv_cache_layout]
        facts += [spec.kv_quant_mode.name, spec.dtype, tuple(view.shape[1:])]
    return f"vllm-{device}-{_digest(*facts)}"


def _digest(*facts: object) -> str:
    return hashlib.sha256("\n".join(map(str, facts)).encode()).hexdigest()[:16]


def layer_view(layer: torch.Tensor) -> Any:
    """Returns a view of a layer's KV memory in the store's axis order.

    The input has the axes (page, optional kernel block, head, token, K and V).
    """
    if layer.dim() == 5:
        layer = layer.transpose(1, 2)
    tokens, content = layer.shape[-2:]
    if not current_platform.is_cpu():
        return layer.unflatten(-1, (2, content // 2)).movedim(-2, 1)
    # For each head, the CPU backend stores K transposed, followed by V.
    keys, values = layer.view(*layer.shape[:-2], 2, tokens * content // 2).unbind(-2)
    return (
        keys.unflatten(-1, (content // 2, tokens)).transpose(-1, -2),
        values.unflatten(-1, (tokens, content // 2)),
    )
