"""Classifies vLLM's settings by whether engines must agree on them to share blocks.

Every field of these config classes in a tested release is listed. An unlisted field counts as
`separating`, so that a new vLLM flag cannot make engines share KV that differs. variables.py
classifies the environment variables.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Final

from kvstore.integrations.releases import unknown_settings
from kvstore.integrations.vllm import internals
from kvstore.integrations.vllm.identity import variables


@dataclass(frozen=True, slots=True)
class Settings:
    """Groups the fields of one vLLM config class by how they affect the KV.

    Each attribute is a space-separated list of field names. Engines can share KV even if they
    differ in the fields listed under `inert`, `tested` or `reasoned`.
    """

    # These settings are either part of the block keys already, or rejected by the connector.
    # Nested config objects, such as `cache_config`, are listed under `keyed`.
    keyed: str
    inert: str  # These settings play no part in computing KV.
    # A test verifies that each of these settings leaves the KV unchanged.
    tested: str = ""
    # These settings cannot be tested on a CPU. Each has a comment on why it is safe to ignore.
    reasoned: str = ""
    separating: str = ""  # Non-default values of these fields are hashed into the namespace.


SETTINGS: Final = {
    "VllmConfig": Settings(
        keyed="attention_config cache_config diffusion_config load_config lora_config "
        "model_config parallel_config quant_config speculative_config",
        inert="ec_events_config ec_manager_config ec_transfer_config instance_id kv_events_config "
        "logging_config model_share_config num_hash_lookahead_tokens observability_config "
        "profiler_config reasoning_config shutdown_timeout structured_outputs_config "
        "watchdog_config watermark_config",
        tested="compilation_config kv_transfer_config optimization_level performance_mode "
        "scheduler_config",
        reasoned=(
            # These kernel and Mamba settings cause only rounding differences in the KV.
            # MoE kernels that quantise are handled separately: see `_QUANTISING_MOE_BACKENDS`.
            "additional_config kernel_config mamba_config "
            # These settings only affect how weights are kept and updated, so the KV is unchanged.
            "device_config engram_config offload_config weight_transfer_config "
            # Auxiliary outputs only export existing values, so they do not change the KV.
            "aux_output_config"
        ),
    ),
    "ModelConfig": Settings(
        keyed="code_revision config_format disable_sliding_window dtype hf_config hf_config_path "
        "hf_overrides hf_text_config model model_class_overrides model_impl model_weights "
        "multimodal_config quantization quantization_config revision tokenizer trust_remote_code",
        inert="allow_deprecated_quantization allowed_local_media_path allowed_media_domains "
        "checkpoint_prepare_on_startup enable_cumem_allocator enable_nccl_comm_suspend "
        "enable_sleep_mode enable_trace_replay hf_token io_processor_plugin is_submodel_config "
        "logits_processors logprobs_mode masked_token_ids max_logprobs renderer_num_workers "
        "return_sampling_mask served_model_name skip_tokenizer_init sleep_mode_backend "
        "sleep_mode_offload_cudagraph sleep_preserve_parameter_names spec_target_max_model_len "
        "tokenizer_mode tokenizer_revision use_fp64_gumbel "
        "word_embeddings_untied_by_checkpoint",
        # keys.py hashes `max_model_len` and `generation_config` for models whose KV they affect.
        tested="convert enable_prompt_embeds generation_config max_model_len "
        "override_generation_config pooler_config runner seed",
        # CUDA graphs and cascade attention cause only rounding differences in the KV.
        reasoned="disable_cascade_attn enforce_eager",
    ),
    "LoadConfig": Settings(
        # loaders.py decides whether the model's folder holds the weights that these fields select.
        keyed="download_dir ignore_patterns load_format model_loader_extra_config",
        inert="device pt_load_map_location release_weight_page_cache safetensors_load_strategy "
        "safetensors_prefetch_block_size safetensors_prefetch_num_threads "
        "shuffle_safetensors_files use_tqdm_on_load",
    ),
    "CacheConfig": Settings(
        keyed="block_size cache_dtype kv_cache_dtype_skip_layers kv_cache_layout mamba_block_size "
        "mamba_cache_dtype mamba_cache_mode mamba_ssm_cache_dtype replayssm_buffer_len "
        "sliding_window swa_bounded_replay use_kda_recoverssm use_replayssm",
        inert="_block_size_resolved _extensible_kv_cache_resolved cache_hit_alignment_tokens "
        "effective_attention_block_size enable_extensible_kv_cache "
        "enable_mamba_shared_prefix_checkpoint gpu_memory_utilization hash_block_size "
        "is_attention_free kv_cache_max_concurrency kv_cache_memory_bytes kv_cache_size_tokens "
        "kv_offloading_backend kv_offloading_size mamba_page_size_padded num_cpu_blocks "
        "num_gpu_blocks num_gpu_blocks_override prefix_cache_retention_interval "
        "prefix_caching_hash_algo simple_cpu_offload_num_blocks skip_page_size_padded "
        "user_specified_block_size user_specified_mamba_block_size",
        tested="enable_prefix_caching prefix_match_unit",
        # Fast prefill leaves the KV unchanged, because it only skips layers that write no KV.
        # vLLM does not allow fast prefill with EAGLE, so EAGLE's KV is never affected.
        reasoned="kv_sharing_fast_prefill",
        separating="sliding_window_cache_dtype",
    ),
    "AttentionConfig": Settings(
        keyed="hisparse_config indexer_kv_dtype",
        inert="",
        reasoned=(
            # These settings select an attention kernel. blocks.py handles each kernel's layout.
            "backend backend_per_kind flash_attn_version flashinfer_paged_backend "
            "minimax_m3_msa_decode_backend mla_prefill_backend sparse_mla_force_mqa "
            "trtllm_ragged_backend use_trtllm_attention "
            # These settings divide work among tiles or ranks, which only affects rounding.
            "flash_attn_max_num_splits_for_cuda_graph flex_attn_block_m flex_attn_block_n "
            "flex_attn_kv_block_size flex_attn_q_block_size indexer_decode_cp "
            "indexer_tp_shard_min_rows minimax_m3_indexer_cp sparse_mla_prefill_workspace_factor "
            "sparse_mla_shard_q sparse_mla_shard_q_min_tokens sparse_mla_shard_q_mode "
            "tokenspeed_mla_min_split_kv tq_max_kv_splits_for_cuda_graph "
            # These settings cause only small numerical differences, like those between GPU models.
            "disable_flashinfer_q_quantization indexer_logits_dtype indexer_sparse_logits "
            # Engines need not agree on query quantisation, which already varies between backends.
            "use_prefill_query_quantization"
        ),
        separating="use_non_causal",
    ),
    "LoRAConfig": Settings(
        keyed="enable_mixed_moe_lora_format enable_moe_shared_loras enable_tower_connector_lora "
        "lora_dtype target_modules",
        inert="default_mm_loras max_cpu_loras max_lora_cls_labels",
        tested="max_lora_rank max_loras",
        # These settings resize LoRA buffers or split matmuls, which only affects rounding.
        reasoned="fully_sharded_loras max_expert_lora_rank specialize_active_lora "
        "split_k_reduction",
        separating="enable_embedding_modules",
    ),
    "MultiModalConfig": Settings(
        keyed="media_io_kwargs mm_encoder_attn_dtype mm_encoder_fp8_scale_path "
        "mm_hasher_algorithm mm_processor_kwargs video_pruning_method video_pruning_rate",
        inert="allow_missing_mm_embeddings enable_mm_embeds interleave_mm_strings "
        "mm_encoder_fp8_scale_save_every_wrap mm_encoder_fp8_scale_save_margin "
        "mm_encoder_fp8_scale_save_path mm_ipc_gpu_memory_gb mm_processor_cache_gb "
        "mm_processor_cache_type mm_shm_cache_buffer_name mm_shm_cache_max_object_size_mb "
        "mm_tensor_ipc skip_mm_profiling",
        tested="language_model_only limit_per_prompt",
        reasoned=(
            # These settings only pick how and where the encoder runs, so the KV can be shared.
            "mm_device_do_normalize mm_encoder_attn_backend mm_encoder_tp_mode "
            # An encoder-only engine has no KV, so this flag cannot affect stored blocks.
            "mm_encoder_only"
        ),
    ),
}

# vLLM's indexers or KV writers read these settings, and yet engines need not agree on them. A test
# derives them from vLLM's source, and asks for a reason for each one that does not separate.
READ_BY_WRITERS: Final = {
    "It selects or tunes the kernels that score keys and pick the best, which only read pages.": (
        "VLLM_KIMI_K3_LOW_LATENCY_DECODE VLLM_USE_DIRECT_DCP_A2A VLLM_USE_FUSED_MQA_TOPK "
        "indexer_decode_cp indexer_sparse_logits kernel_config minimax_m3_indexer_cp"
    ),
    "It sizes the buffers for scores and for gathered keys.": (
        "VLLM_SPARSE_INDEXER_MAX_LOGITS_MB max_model_len scheduler_config "
        "sparse_mla_prefill_workspace_factor tq_max_kv_splits_for_cuda_graph"
    ),
    "It says where layers are registered and compiled kernels are kept.": (
        "VLLM_CACHE_ROOT VLLM_USE_LAYERNAME compilation_config"
    ),
    "The backend that vLLM resolves from it is in the name of an indexer's pages.": "backend",
    "The code reads a tensor's device, and not the one that weights are loaded to.": "device",
    "It decides whether a window is stored or replayed, which shows in the KV groups.": (
        "kv_transfer_config"
    ),
}

# These MoE backends change the KV, because they apply extra quantisation to weights or activations.
_QUANTISING_MOE_BACKENDS: Final = (
    "aiter_flydsl_mxfp4_bf16",
    "aiter_triton_mxfp4_mxfp4",
    "flashinfer_moe_ep_cutedsl",
    "rdna3_int4_int8",
)


def separating_settings(vllm_config: Any) -> list[str]:
    """Returns `ConfigClass.name=value` for each setting that must be hashed into the namespace."""
    configs = {
        "VllmConfig": vllm_config,
        "ModelConfig": vllm_config.model_config,
        "LoadConfig": vllm_config.load_config,
        "CacheConfig": vllm_config.cache_config,
        "AttentionConfig": vllm_config.attention_config,
        "LoRAConfig": vllm_config.lora_config,
        "MultiModalConfig": vllm_config.model_config.multimodal_config,
    }
    found = []
    for name, listed in SETTINGS.items():
        if configs[name] is not None:
            known = f"{listed.keyed} {listed.inert} {listed.tested} {listed.reasoned}".split()
            unknown = unknown_settings(*internals.settings_of(configs[name]), known)
            found += [f"{name}.{setting}" for setting in unknown]
    if (backend := internals.moe_backend(vllm_config)) in _QUANTISING_MOE_BACKENDS:
        found.append(f"KernelConfig.moe_backend={backend}")
    models = {"model_impl": vllm_config.model_config}
    if internals.draft_keeps_kv(vllm_config):
        models["draft_model_impl"] = vllm_config.speculative_config.draft_model_config
    for name, model in models.items():
        # Hash the model implementation, because it may change the element order of the K tensor.
        if code := internals.other_implementation(model):
            found.append(f"ModelConfig.{name}={code}")
    return found


def separating_variables() -> list[str]:
    """Returns `NAME=value` for each environment variable that must be hashed into the namespace."""
    values, defaults = internals.variables(variables.KEYED | variables.NEUTRAL)
    neutral = [name for name, some in variables.NEUTRAL_VALUES.items() if values.get(name) in some]
    return unknown_settings(values, defaults, known=neutral)
