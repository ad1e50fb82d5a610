"""Classifies the HTTP routes of vLLM and SGLang by the engines that should receive them.

An unlisted route might generate tokens, so it goes to an engine that decodes.
tests/engines/engine_routes.py lists the POST routes for which this default is intended.
"""

from __future__ import annotations

from typing import Final

RESPONSES: Final = "/v1/responses"
MESSAGES: Final = "/v1/messages"

# These endpoints support cache-aware routing and prefill/decode disaggregation.
SCHEDULED: Final = ("/v1/completions", "/v1/chat/completions", RESPONSES, MESSAGES)

# These routes only run a prefill. They avoid decode engines, where a prefill would stall decoding.
PREFILL_ONLY: Final = (
    "/classify",
    "/encode",
    "/generative_scoring",
    "/pooling",
    "/rerank",
    "/score",
    "/v1/classify",
    "/v1/decisions",
    "/v1/embeddings",
    "/v1/rerank",
    "/v1/score",
    "/v1/systemone",
    "/v2/embed",
    "/v2/rerank",
)

CACHE_RESETS: Final = ("/flush_cache", "/reset_prefix_cache")

# The following routes (aiohttp patterns) change an engine's state, so they go to all engines.
BROADCAST: Final = (
    # The following routes clear or configure caches.
    *CACHE_RESETS,
    "/hicache/storage-backend",
    "/hicache/storage-backend/clear",
    "/reset_encoder_cache",
    "/reset_mm_cache",
    # The following routes load and unload LoRA adapters.
    "/adapters",
    "/adapters/{name}",
    "/load_lora_adapter",
    "/load_lora_adapter_from_tensors",
    "/unload_lora_adapter",
    "/v1/load_lora_adapter",
    "/v1/unload_lora_adapter",
    # The following routes abort requests, or suspend and resume the engine.
    "/abort_request",
    "/abort_requests",
    "/checkpoint/prepare",
    "/checkpoint/restore",
    "/continue_generation",
    "/inference/v1/abort_requests",
    "/pause",
    "/pause_generation",
    "/release_kv_cache_memory",
    "/release_memory_occupation",
    "/resume",
    "/resume_memory_occupation",
    "/sleep",
    "/wake_up",
    # The following routes update or check the model's weights.
    "/begin_weight_update",
    "/destroy_weights_update_group",
    "/end_weight_update",
    "/finish_weight_update",
    "/init_weight_transfer_engine",
    "/init_weights_send_group_for_remote_instance",
    "/init_weights_update_group",
    "/plugin_weight_update",
    "/send_weights_to_remote_instance",
    "/shutdown_weight_transfer_engine",
    "/start_draft_weight_update",
    "/start_weight_update",
    "/update_weight_version",
    "/update_weights",
    "/update_weights_from_disk",
    "/update_weights_from_distributed",
    "/update_weights_from_ipc",
    "/update_weights_from_tensor",
    "/weight_checker",
    "/weights_checker",
    # The following routes change settings or control diagnostics.
    "/add_external_corpus",
    "/collective_rpc",
    "/configure_logging",
    "/dump_expert_distribution_record",
    "/dumper/{method}",
    "/fault_tolerance/apply",
    "/freeze_gc",
    "/pd_role_switch",
    "/remove_external_corpus",
    "/scale_elastic_ep",
    "/set_internal_state",
    "/set_trace_level",
    "/slow_down",
    "/start_expert_distribution_record",
    "/start_profile",
    "/stop_expert_distribution_record",
    "/stop_profile",
    "/v1/fault_tolerance/apply",
)
