"""Classifies the settings that SGLang's indexers and KV writers read.

All GPUs write unquantised heads, latents and recurrent states alike. For other pages, the kernel
decides on the number format, the order of the bytes and the basis of an indexer's keys. We call
those pages *coded*. A setting that only they depend on separates only them, so that servers with
other models keep sharing.

A test derives the settings from SGLang's source. Each one that settings.py or variables.py calls
neutral must stand here.
"""

from __future__ import annotations

import os
from typing import Final

# These arguments and variables are in the name of each coded page, unless they have their default.
OF_CODED_PAGES: Final = frozenset(
    (
        # These settings decide whether an indexer's keys are rotated, or shuffled within a page.
        "SGLANG_DISABLE_AITER_FUSED_FP8_DSA_INDEXER",
        "SGLANG_DISABLE_DSA_INDEXER_FUSION",
        "SGLANG_USE_AITER",
        "enable_dsa_fused_indexer",
        # On AMD GPUs, this variable selects another layout for DeepSeek-V4's pools.
        "SGLANG_HACK_FLASHMLA_BACKEND",
    )
)
# A server's attention backends write its pages, and decide whether and how they are scaled.
BACKENDS: Final = ("attention_backend", "prefill_attention_backend", "decode_attention_backend")

# Servers need not agree on these settings, for the reason that SGLang's source gives.
HARMLESS: Final = {
    "It selects or tunes the kernels that score keys and pick the best, which only read pages.": """
        SGLANG_DSA_FUSE_TOPK SGLANG_DSA_INDEXER_BF16_LOGITS SGLANG_DSA_TOPK_BROADCAST
        SGLANG_DSA_TOPK_FLASHINFER_DETERMINISTIC SGLANG_DSA_TOPK_FLASHINFER_TIE_BREAK
        SGLANG_FP8_PAGED_MQA_LOGITS_TORCH SGLANG_OPT_DSV4_NONPAGED_INDEXER
        SGLANG_OPT_DSV4_NONPAGED_INDEXER_MIN_QUERY_TOKENS SGLANG_OPT_USE_AITER_INDEXER
        SGLANG_OPT_USE_PREFILL_LITE_TOPK SGLANG_OPT_USE_TILELANG_INDEXER SGLANG_TOPK_V2_MODE
        dsa_paged_mqa_logits_backend dsa_topk_backend
    """,
    "It sizes the buffer for the scores, or the queries of a step.": """
        SGLANG_DSA_MQA_LOGITS_FREE_MEM_FRACTION SGLANG_DSV4_FP4_LOGITS_BUDGET_MB mem_fraction_static
        speculative_num_draft_tokens
    """,
    "It sizes the workspace of a replayed window, which is not stored.": """
        chunked_prefill_size cuda_graph_config enable_two_batch_overlap
    """,
    "It selects another kernel that copies the same bytes to the same slots.": """
        SGLANG_NPU_USE_SCATTER_PA_KV_CACHE SGLANG_NPU_USE_TRITON_PREFIX_KV_CACHE_STORE
        SGLANG_OPT_USE_MINIMAX_FUSED_KV_INDEX_STORE
    """,
    "It separates coded pages above. Plain pages depend on it only as `activating` says.": """
        SGLANG_HACK_FLASHMLA_BACKEND SGLANG_USE_AITER
    """,
    "It moves the same operations to other ranks or streams, or reorders an all-gather.": """
        SGLANG_NPU_USE_MULTI_STREAM SGLANG_USE_AG_AFTER_QLORA cp_strategy enable_prefill_cp
    """,
    "It selects another kernel for the same product or rotation, which only rounds otherwise.": """
        SGLANG_FUSED_ROPE_KV_TILED SGLANG_OPT_BF16_FP32_GEMM_ALGO
    """,
    "It says how a kernel is compiled, logged or checked.": """
        SGLANG_CRASH_ON_JIT_COMPILE SGLANG_ENABLE_ASYNC_ASSERT SGLANG_JIT_CUDA_ARCH_POLICY
        SGLANG_JIT_DEBUG_TRACE SGLANG_JIT_ENABLE_LINEINFO SGLANG_JIT_FORCE_RECOMPILE
        SGLANG_JIT_LOG_RESOURCE_USAGE
    """,
    "It says how the host pool is allocated and filled. The pool's layout is in a page's name.": """
        hicache_host_memory_mode hicache_io_backend hicache_storage_backend_extra_config nnodes
    """,
    "The code reads a tensor's device. The kind of GPU is in each coded page's name.": "device",
}


def activating() -> set[str]:
    """Returns the neutral variables that decide whether a requested layout takes effect."""
    layout = os.environ.get("SGLANG_AITER_KV_CACHE_LAYOUT", "nhd")
    return set() if layout.lower() == "nhd" else {"SGLANG_USE_AITER"}
