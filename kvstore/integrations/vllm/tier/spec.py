"""Derives the namespace of the offload tier's chunks, and refuses unsupported engines.

A chunk is a raw row of vLLM's CPU tier, which holds the pages of all ranks in the attention
backend's layout. The namespace therefore covers everything that may affect that layout.
"""

from __future__ import annotations

import hashlib
import os
from dataclasses import replace
from typing import Any, NoReturn

import torch
from vllm.platforms import current_platform

import kvstore
from kvstore.errors import InvalidArgument
from kvstore.integrations.releases import VLLM_TIER
from kvstore.integrations.vllm import internals
from kvstore.integrations.vllm.blocks import check_causal, tier_obstacle
from kvstore.integrations.vllm.identity.keys import (
    cache_dtype,
    media_are_counted,
    media_settings,
    weights_of,
    with_variables,
)
from kvstore.integrations.vllm.options import TierOptions
from kvstore.integrations.weights import model_name


def check_offloadable(vllm_config: Any, kv_cache_config: Any) -> None:
    """Raises InvalidArgument, with a reason and advice, if the tier cannot serve the engine."""
    parallel = vllm_config.parallel_config

    def refuse(why: str, advice: str) -> NoReturn:
        model = vllm_config.model_config.model
        raise InvalidArgument(f"KvstoreTier cannot cache {model}: {why}; {advice}")

    check_causal(vllm_config, kv_cache_config)
    if obstacle := tier_obstacle(vllm_config):
        refuse(obstacle[0], f"use KvstoreConnector, or {obstacle[1]}")
    if parallel.distributed_executor_backend == "external_launcher" and parallel.world_size > 1:
        refuse(
            "under external_launcher each rank has a scheduler, and they would see different hits",
            "use --distributed-executor-backend mp",
        )
    if media_are_counted(vllm_config):
        refuse(
            "vLLM does not hash media with --no-enable-prefix-caching and "
            "--mm-processor-cache-gb 0",
            "drop one of the two",
        )
    if not (algorithm := vllm_config.cache_config.prefix_caching_hash_algo).startswith("sha256"):
        refuse(
            f"its keys are vLLM's hashes, and those of {algorithm} can be made to collide",
            "leave out --prefix-caching-hash-algo",
        )


def spec_of(
    vllm_config: Any, kv_cache_config: Any, offloading: Any, options: TierOptions, row_bytes: int
) -> tuple[kvstore.BlockSpec, dict[str, str]]:
    """Returns the BlockSpec for vLLM's offloaded chunks, and the settings that were hashed into it.

    `offloading` is vLLM's `OffloadingConfig`. May raise InvalidArgument.
    """
    facts = "\n".join(map(str, _layout_facts(vllm_config, kv_cache_config, offloading)))
    weights = with_variables(weights_of(vllm_config, options.weights))
    spec = kvstore.BlockSpec(
        options.model or model_name(vllm_config.model_config.model),
        weights=weights.fingerprint,
        dtype="uint8",
        layout=f"vllm-tier-{hashlib.sha256(facts.encode()).hexdigest()[:32]}",
        block_tokens=offloading.groups[0].tokens_per_block * offloading.cache.blocks_per_chunk,
        block_bytes=row_bytes,
        tenant=options.connection.tenant,
    )
    layout = "the chunks' layout (vLLM's version, GPU, attention options or parallel sizes)"
    return spec, {layout: facts} | weights.facts


def _layout_facts(vllm_config: Any, kv_cache_config: Any, offloading: Any) -> list[object]:
    """Returns everything that may affect a chunk's byte layout.

    The layout depends on the attention backend, which the scheduler does not know. So the result
    lists what determines the backend: the vLLM version, the GPU and the attention options.
    """
    cache = vllm_config.cache_config
    literal = VLLM_TIER.is_literal(internals.version())
    dtype = offloading.model.dtype if literal else cache_dtype(vllm_config)
    of_any_replica = replace(
        offloading.parallel,
        rank=0,
        data_parallel_index=0,
        data_parallel_size=1,
        data_parallel_rank_local=None,
    )
    facts: list[object] = [internals.version(), current_platform.get_device_name()]
    if current_platform.is_cpu():
        facts += [torch.backends.cpu.get_cpu_capability(), torch.cpu._is_amx_tile_supported()]
    return [
        *facts,
        *(internals.attention_facts(vllm_config), internals.runner_v2(vllm_config)),
        *(vllm_config.model_config.dtype, dtype),
        internals.environment("VLLM_SSM_CONV_STATE_LAYOUT"),
        *(internals.group_facts(group) for group in kv_cache_config.kv_cache_groups),
        *(offloading.groups, offloading.cache, offloading.worker_kv_bytes_per_block),
        *(offloading.kv_cache_layout, offloading.canonical_layout, offloading.replicated_layout),
        *(of_any_replica, vllm_config.parallel_config.cp_kv_cache_interleave_size),
        internals.environment("VLLM_PP_LAYER_PARTITION"),
        media_settings(vllm_config),
        # These settings change vLLM's block hashes, so engines must agree on them to share KV.
        *(cache.prefix_caching_hash_algo, os.environ.get("PYTHONHASHSEED")),
    ]
