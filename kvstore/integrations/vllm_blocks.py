"""vLLM's blocks in the store's terms: what their bytes depend on, and how they lie in memory."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any, Final

import torch
from vllm.distributed.parallel_state import get_tensor_model_parallel_rank
from vllm.v1.core.kv_cache_utils import generate_block_hash_extra_keys
from vllm.v1.kv_cache_interface import FullAttentionSpec

import kvstore
from kvstore.errors import InvalidArgument
from kvstore.integrations.weights import fingerprint, model_name

_VOLATILE: Final = ("transformers_version", "_name_or_path")  # of a model's config


def spec_of(vllm_config: Any, kv_cache_config: Any, options: dict[str, Any]) -> kvstore.BlockSpec:
    """All that the bytes of a block depend on, as rank 0 sees it. Refuses what is not supported."""
    model, parallel = vllm_config.model_config, vllm_config.parallel_config
    groups = kv_cache_config.kv_cache_groups
    kinds = sorted({type(group.kv_cache_spec).__name__ for group in groups})
    if len(groups) != 1 or type(groups[0].kv_cache_spec) is not FullAttentionSpec:
        raise InvalidArgument(
            f"{model.model} keeps KV of the kinds {', '.join(kinds)}; only plain full attention "
            "is supported yet, not hybrid, sliding-window or latent attention"
        )
    for name in (
        *("pipeline_parallel_size", "decode_context_parallel_size"),
        "prefill_context_parallel_size",
    ):
        if getattr(parallel, name, 1) != 1:
            raise InvalidArgument(f"{name} is {getattr(parallel, name)}; only 1 is supported yet")
    kv = groups[0].kv_cache_spec
    return kvstore.BlockSpec(
        model=options.get("model", model_name(model.model)),
        weights=_weights(vllm_config, options.get("weights", "")),
        dtype=str(kv.dtype).removeprefix("torch."),
        layout=_layout(kv, vllm_config.cache_config.cache_dtype),
        layers=len(groups[0].layer_names),
        kv_heads=model.get_total_num_kv_heads(),
        head_dim=kv.head_size,
        block_tokens=kv.block_size,
        world_size=parallel.tensor_parallel_size,
    )


def of_this_rank(spec: kvstore.BlockSpec) -> kvstore.BlockSpec:
    """In a worker: the spec of its share of the heads."""
    return spec.with_rank(get_tensor_model_parallel_rank(), spec.world_size)


def _layout(kv: Any, cache_dtype: str) -> str:
    """Empty where the order of the bytes is known, and shared with all engines."""
    from vllm.platforms import current_platform

    if not current_platform.is_cpu():
        return ""
    from vllm.v1.attention.backends.cpu_attn import _get_attn_isa

    isa = _get_attn_isa(kv.dtype, kv.block_size, kv.head_size, cache_dtype)
    return "" if isa == "vec" else f"vllm-cpu-{isa}"


def _weights(vllm_config: Any, named: str) -> str:
    """A fingerprint of the weights, and of what else the numbers depend on."""
    model, load = vllm_config.model_config, vllm_config.load_config
    about = {
        name: value for name, value in model.hf_config.to_dict().items() if name not in _VOLATILE
    }
    config = json.dumps(about, sort_keys=True, default=str)
    more = [config, str(model.quantization), str(vllm_config.cache_config.cache_dtype)]
    if "longrope" in config:  # it chooses its factors by this
        more.append(str(model.max_model_len))
    if named or load.load_format == "dummy":
        return fingerprint(None, named or f"dummy {model.seed}", *more)
    folder = Path(model.model)
    if not folder.is_dir():
        from huggingface_hub import snapshot_download

        local = snapshot_download(model.model, revision=model.revision, local_files_only=True)
        folder = Path(local)
    return fingerprint(folder, *more)


def extra_keys(request: Any, blocks: range, size: int) -> list[tuple[Any, ...] | None] | None:
    """By vLLM's own rule: salt, adapter, images and embeddings of each block of `size` tokens."""
    if (
        not (request.mm_features or request.lora_request or request.cache_salt)
        and request.prompt_embeds is None
    ):
        return None
    extra, media = [], 0
    for block in blocks:
        keys, media = generate_block_hash_extra_keys(
            request, block * size, (block + 1) * size, media
        )
        extra.append(keys)
    return extra


def layer_view(layer: torch.Tensor, layout: str) -> Any:
    """vLLM's memory of one layer, (page, head, token, K and V), as `register_paged` takes it."""
    if layout:
        return layer  # as it lies
    pages, heads, tokens, content = layer.shape
    if layer.device.type != "cpu":
        return layer.unflatten(-1, (2, content // 2)).permute(0, 3, 1, 2, 4)
    # Per head all of K, its tokens as columns; then all of V.
    halves = layer.view(pages, heads, 2, tokens * content // 2)
    keys = halves[:, :, 0].unflatten(-1, (content // 2, tokens)).transpose(-1, -2)
    return keys, halves[:, :, 1].unflatten(-1, (tokens, content // 2))
