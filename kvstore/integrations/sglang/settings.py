"""Classifies every server argument of the tested SGLang releases by its effect on the KV.

An argument that is in neither KEYED nor NEUTRAL, including an unknown one, is hashed into the
namespace unless it has its default value. A test fails if an argument is missing from all of KEYED,
NEUTRAL and SEPARATING. writers.py lists the neutral ones that still separate some kinds of pages.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping
from typing import Any, Final

_ACTIVATION_DTYPES: Final = (
    "deepep_dispatcher_output_dtype",
    "flashinfer_a2a_dispatch_type",
    "flashinfer_mxfp4_moe_precision",
)
_THREAD_OPTIONS: Final = frozenset(("enable_multithread_load", "num_threads"))
_STREAMER_OPTIONS: Final = frozenset(("concurrency", "distributed", "memory_limit"))


def _option_names(given: Any) -> set[str]:
    return set(json.loads(given) if given and isinstance(given, str) else given or ())


def is_harmless_loader_config(given: Any) -> bool:
    """Returns whether this --model-loader-extra-config has no option that could name weights."""
    return _option_names(given) <= _THREAD_OPTIONS | _STREAMER_OPTIONS


def neutral_by_value(values: Mapping[str, Any]) -> set[str]:
    """Returns the server arguments whose current values do not affect the KV.

    It checks only arguments for which the value matters. For example, `load_format` affects the KV
    only if the chosen format quantises the weights.
    """
    loader = values.get("model_loader_extra_config")
    neutral = {
        "model_loader_extra_config": _option_names(loader) <= _THREAD_OPTIONS,
        "ep_dispatch_algorithm": values.get("ep_dispatch_algorithm") in ("static", "dynamic", "lp"),
        "model_impl": str(values.get("model_impl")).lower() in ("auto", "sglang"),
        # These two load formats change the KV, because they quantise the weights.
        "load_format": values.get("load_format") not in ("bitsandbytes", "flash_rl"),
    }
    for name in _ACTIVATION_DTYPES:
        neutral[name] = values.get(name) in ("auto", "bf16")
    for name in ("dsa_prefill_backend", "dsv4_prefill_backend"):
        # The "flashmla_sparse_q8" backend changes the KV, because it computes attention in FP8.
        neutral[name] = values.get(name) != "flashmla_sparse_q8"
    # The draft model inherits the target model's W4A4 setting, so repeating it changes nothing.
    draft = "speculative_enable_w4a4_mxfp4_megamoe"
    neutral[draft] = values.get(draft) == values.get("enable_w4a4_mxfp4_megamoe")
    # The number of experts on the GPU affects the KV only if CPU experts have their own weights.
    neutral["kt_num_gpu_experts"] = values.get("kt_weight_path") is None
    return {name for name, is_neutral in neutral.items() if is_neutral}


def separating_by_model(
    values: Mapping[str, Any], model: Callable[[], Mapping[str, Any]]
) -> set[str]:
    """Returns the server arguments that change the KV of this particular model.

    For example, the attention backend is harmless for most models, but not for Gemma with images.
    Arguments that the user has not set are left out.
    """
    found = set()
    # In Gemma, the attention backend decides whether image tokens can attend to later tokens.
    backends = set(filter(values.get, ("attention_backend", "prefill_attention_backend")))
    if backends and "gemma" in model()["model_type"] and model().get("vision_config"):
        found |= backends
    # This covers more models than `reads_tokenizer` does, so that they keep their keys.
    if values["tokenizer_path"] not in (None, values["model_path"]) and "engram" in str(model()):
        found.add("tokenizer_path")
    return found


def _names(*texts: str) -> frozenset[str]:
    return frozenset(" ".join(texts).split())


# Block keys already reflect the effect of these server arguments (see weights.py and pages.py).
KEYED: Final = _names("""
    attn_cp_size attn_dp_size c128_page_size context_length dcp_size disable_hybrid_swa_memory
    dtype enable_dp_attention enable_dsa_cache_layer_split hicache_mem_layout
    json_model_override_args kv_cache_dtype lora_paths lora_target_modules mamba_ssm_dtype
    model_path modelopt_quant page_size pp_size quantization quantization_param_path revision
    speculative_algorithm speculative_draft_model_path speculative_draft_model_revision tp_size
    weight_version
""")

# These arguments can change the KV, so two servers share KV only if they use the same values.
# In Quark models, `enforce_shared_experts_fusion` may quantise an expert, which changes the KV.
# `enable_waterfill` can change the KV, because it turns on `enforce_shared_experts_fusion`.
SEPARATING: Final = _names("""
    cp_kv_layout custom_weight_loader debug_tensor_dump_input_file decrypted_config_file
    decrypted_draft_config_file deepep_dispatcher_output_dtype disable_fast_image_processor
    dllm_algorithm dllm_algorithm_config dllm_fdfo dsa_prefill_backend dsv4_attn_backend
    dsv4_prefill_backend enable_cp_tp_group_sharing enable_decoder_swa_bounded_replay
    enable_deepseek_v4_fp4_indexer enable_deterministic_inference enable_dsa_fp4_indexer
    enable_encoder_swa_bounded_replay enable_flashindexer enable_fp4_indexer enable_hisparse
    enable_int8_mamba_checkpoint enable_kv_cache_sharding enable_mis enable_multi_layer_eagle
    enable_page_major_kv_layout enable_precise_embedding_interpolation
    enable_quant_communications enable_scattered_sconv enable_token_space_processor
    enable_unified_memory enable_w4a4_mxfp4_megamoe enable_waterfill
    enforce_shared_experts_fusion ep_dispatch_algorithm experts_shared_outer_loras
    flashinfer_a2a_dispatch_type flashinfer_mxfp4_moe_precision forward_hooks
    hicache_storage_head_partition hicache_storage_key_scheme hicache_storage_layer_partition
    hisparse_config image_processor_backend indexer_kv_cache_dtype inkling2_loop_num_passes
    inkling2_loop_share_cache is_embedding kt_max_deferred_experts_per_token kt_method
    kt_num_gpu_experts kt_weight_path load_format mm_process_config model_config_parser
    model_impl model_loader_extra_config modelopt_checkpoint_restore_path
    prefill_kv_cache_dequant_dtype prefill_only_disable_kv_cache qsa_indexer_dtype
    quantize_and_serve rl_on_policy_target rl_quant_profile speculative_dflash_draft_kv_ring
    speculative_draft_kv_cache_dtype speculative_draft_load_format
    speculative_draft_model_quantization speculative_draft_sink_size
    speculative_draft_window_size speculative_enable_w4a4_mxfp4_megamoe training_free_loop
    trust_mm_content_hashes uno_lora_path uocr_doc_page_window uocr_doc_split
    uocr_max_page_tokens
""")

# These arguments play no part in computing KV.
_INERT: Final = _names(
    # Process placement, networking and monitoring do not change the KV.
    """
    base_gpu_id custom_sigquit_handler dist_init_addr dist_timeout
    enable_dp_attention_local_control_broadcast enable_p2p_check gated_launch_port
    gc_freeze_on_idle_secs gc_threshold gpu_id_step mooncake_ib_device nccl_port nnodes
    node_rank numa_node pre_warm_nccl sleep_on_idle soft_watchdog_timeout use_ray
    watchdog_timeout
    """,
    # API server arguments do not change the KV that the model computes for given tokens.
    """
    admin_api_key allow_auto_truncate api_key asr_max_buffer_seconds asr_max_concurrent_sessions
    batch_notify_size chat_template checkpoint_prepare_on_startup completion_template
    constrained_json_disable_any_whitespace constrained_json_max_whitespace_cnt
    constrained_json_whitespace_pattern default_chat_template_kwargs detokenizer_worker_num
    disable_tokenizer_batch_decode dynamic_batch_tokenizer_batch_size
    dynamic_batch_tokenizer_batch_timeout enable_cache_report enable_dynamic_batch_tokenizer
    enable_http2 enable_http_worker_reuseport enable_response_store enable_ssl_refresh
    enable_streaming_session enable_strict_thinking enable_tokenizer_batch_encode
    fastapi_root_path file_storage_path grpc_mode grpc_port grpc_response_timeout_secs
    grpc_worker_threads hf_chat_template_name host http2_initial_connection_window_size
    http2_max_concurrent_streams incremental_streaming_output
    inkling2_tool_call_author_name_mode port preferred_sampling_params reasoning_parser
    return_input_ids return_output_ids sampling_defaults served_model_name sidecar sidecar_args
    skip_server_warmup skip_tokenizer_init smg_grpc_mode ssl_ca_certs ssl_certfile ssl_keyfile
    ssl_keyfile_password stream_interval stream_response_default_include_usage
    strip_thinking_cache tokenizer_backend tokenizer_worker_num tool_call_parser tool_server
    trust_request_chat_template warmups
    """,
    # These arguments only control how media are fetched and cached, so the KV is unchanged.
    """
    allow_local_media_files allow_private_media_hosts allowed_local_media_paths
    allowed_media_domains enable_broadcast_mm_inputs_process enable_mm_global_cache
    enable_prefix_mm_cache limit_mm_data_per_request media_url_max_file_size_mb
    media_url_timeout mm_feature_transport mm_global_cache_backend mm_io_worker_num
    mm_preprocess_cache_size_mb mm_processor_worker_num
    """,
    # Logging, metrics, checks and the export of results do not change the KV.
    """
    aux_hidden_state_capture bucket_e2e_request_latency bucket_inter_token_latency
    bucket_time_to_first_token crash_dump_folder debug_tensor_dump_layers
    debug_tensor_dump_output_folder decode_log_interval enable_forward_pass_metrics
    enable_layerwise_nvtx_marker enable_metrics enable_metrics_for_all_schedulers
    enable_mfu_metrics enable_prefill_weight_versions enable_request_time_stats_logging
    enable_return_aux_hidden_states enable_return_hidden_states enable_return_indexer_topk
    enable_return_routed_experts enable_trace expert_balancedness_report_mode
    expert_distribution_recorder_buffer_size expert_distribution_recorder_mode
    export_metrics_to_file export_metrics_to_file_dir extra_metric_labels
    forward_pass_metrics_ipc_name forward_pass_metrics_worker_id gc_warning_threshold_secs
    generation_tokens_buckets kv_canary kv_canary_real_data kv_canary_sweep_interval
    kv_events_config load_publish_endpoint load_snapshot_publish_interval log_level
    log_level_http log_requests log_requests_format log_requests_level log_requests_target
    log_schedule_decisions msprobe_dump_config otlp_service_name otlp_traces_endpoint
    prompt_tokens_buckets return_aux_hidden_state_layer_ids return_hidden_states_mode
    show_time_cost smg_http_sidecar_port spec_trace_dir stat_loggers
    tokenizer_metrics_allowed_custom_labels tokenizer_metrics_custom_labels_header trace_modules
    uvicorn_access_log_exclude_prefixes
    """,
    # Sampling and the other steps after the last layer do not change the KV.
    """
    disable_normalize_embedding disable_outlines_disk_cache enable_custom_logit_processor
    enable_dp_lm_head enable_fp32_lm_head enable_tp_lm_head_all_to_all enable_watermark
    grammar_backend lm_head_vp_size mlx_enable_sampling random_seed sampling_backend
    sampling_mask_max_tokens speculative_dspark_lm_head_dtype watermark_algorithm
    watermark_config watermark_context_history_size watermark_context_window
    watermark_default_enabled watermark_enforce_all watermark_key watermark_key_b watermark_keys
    watermark_max_probability watermark_mixing_probability watermark_ngram_len
    watermark_num_candidates watermark_skip_first_ngram_calls
    """,
    # The KV does not depend on scheduling or on the sizes of the memory pools.
    """
    _max_running_requests_explicitly_set _swa_full_tokens_ratio_explicitly_set
    abort_on_priority_when_disabled default_priority_value disable_overlap_schedule
    disable_priority_preemption dp_size enable_prefill_delayer enable_priority_scheduling
    enable_uniboost_gamma_ada int8_mamba_ckpt_size load_balance_method mamba_full_memory_ratio
    max_mamba_cache_size max_queued_requests max_running_requests max_running_requests_cap
    max_total_tokens mem_fraction_static min_free_slots_delay num_continuous_decode_steps
    pp_async_batch_depth pp_max_micro_batch_size prefill_decode_interval
    prefill_decode_interval_min_bs prefill_delayer_fill_ratio
    prefill_delayer_forward_passes_buckets prefill_delayer_kv_high_watermark
    prefill_delayer_max_delay_ms prefill_delayer_max_delay_passes prefill_delayer_mode
    prefill_delayer_queue_min_ratio prefill_delayer_stall_ticks
    prefill_delayer_token_usage_low_watermark prefill_delayer_ttft_ticks
    prefill_delayer_wait_seconds_buckets prefill_max_requests
    priority_scheduling_preemption_threshold retraction_policy schedule_conservativeness
    schedule_low_priority_values_first schedule_policy scheduler_recv_interval
    shortest_prefill_aging_factor swa_full_tokens_ratio swa_prefix_tails uniboost_gamma
    """,
    # These arguments only control how pages are cached and copied, so the KV is unchanged.
    """
    _radix_eviction_policy_explicitly_set disable_radix_cache enable_flexkv
    enable_hierarchical_cache enable_linker_mla_dedup enable_lmcache enable_session_radix_cache
    enable_unified_cache_external_linker flexkv_config_file hicache_host_memory_fraction
    hicache_host_memory_mode hicache_io_backend hicache_ratio hicache_size
    hicache_storage_backend hicache_storage_backend_extra_config hicache_storage_prefetch_policy
    hicache_storage_prefetch_retry_max_attempts hicache_storage_prefetch_retry_poll_interval
    hicache_write_policy lmcache_config_file radix_cache_backend radix_eviction_policy
    radix_eviction_policy_config unified_cache_external_linker_backend
    unified_cache_external_linker_config
    """,
    # The KV is the same even if prefill and decode run on separate servers or CUDA streams.
    """
    decoupled_spec_bind_endpoint decoupled_spec_connect_endpoints decoupled_spec_rank
    decoupled_spec_role disaggregation_bootstrap_port disaggregation_decode_allocation_policy
    disaggregation_decode_enable_offload_kvcache disaggregation_decode_enable_radix_cache
    disaggregation_decode_extra_slots disaggregation_decode_first_token_stream
    disaggregation_decode_host_receive_threshold disaggregation_decode_polling_interval
    disaggregation_decode_radix_cache_prompt_only disaggregation_decode_retraction_backup
    disaggregation_enable_kv_checksum disaggregation_ib_device
    disaggregation_max_top_logprobs_num disaggregation_mode disaggregation_transfer_backend
    enable_adaptive_dispatch_to_encoder enable_pd_role_switch enable_pdmux
    encoder_bootstrap_port encoder_register_urls encoder_transfer_backend encoder_urls
    num_reserved_decode_tokens optimistic_prefill_attempts pdmux_config_path sm_group_num
    """,
    # The way in which weights are fetched, verified or exported does not change the KV.
    # If weights come from another process, the user must identify them with the "weights" option.
    """
    checkpoint_engine_wait_weights_before_ready delete_ckpt_after_loading download_dir
    engine_info_bootstrap_port model_checksum modelexpress_config modelopt_checkpoint_save_path
    modelopt_export_path remote_instance_weight_loader_backend
    remote_instance_weight_loader_seed_instance_ip
    remote_instance_weight_loader_seed_instance_service_port
    remote_instance_weight_loader_send_weights_group_ports
    remote_instance_weight_loader_start_seed_via_transfer_engine startup_weight_load_mode
    weight_cache_mode weight_cache_socket weight_cache_timeout weight_cache_transport
    weight_loader_disable_mmap weight_loader_drop_cache_after_load
    weight_loader_prefetch_checkpoints weight_loader_prefetch_num_threads
    """,
)

# These arguments cause only rounding differences in the KV, so they do not prevent sharing it.
# These arguments were classified by reading SGLang's source, and have not been tested.
_ROUNDING_ONLY: Final = _names(
    # These arguments only choose where weights and lookup tables are kept, so the KV is unchanged.
    """
    cpu_offload_gb dense_dwdp_size dwdp_size enable_draft_weights_cpu_backup enable_hi_engram
    enable_memory_saver enable_paged_experts enable_weights_cpu_backup engram_config
    hi_engram_config offload_group_size offload_mode offload_num_in_group offload_prefetch_step
    paged_experts_enable_disk paged_experts_host_memory_gb paged_experts_num_resident
    ple_offload_backend ple_offload_dir ple_offload_embedding shared_experts_dwdp_size
    """,
    # Batch sizes and chunk sizes cause only rounding differences in the KV.
    """
    chunked_prefill_size disable_chunked_prefix_cache enable_dynamic_chunking enable_mixed_chunk
    enable_single_batch_overlap enable_two_batch_overlap max_prefill_tokens
    tbo_token_distribution_threshold
    """,
    # CUDA graphs and torch.compile run the same maths, so they cause only rounding differences.
    """
    cuda_graph_backend_decode cuda_graph_backend_prefill cuda_graph_bs_decode
    cuda_graph_bs_prefill cuda_graph_config cuda_graph_max_bs_decode cuda_graph_max_bs_prefill
    cuda_graph_max_seq_len_prefill cuda_graph_persistence cuda_graph_persistence_config
    cuda_graph_prefill_max_context debug_cuda_graph disable_cuda_graph
    disable_cuda_graph_padding disable_decode_cuda_graph disable_prefill_cuda_graph
    enable_cudagraph_gc enable_profile_cuda_graph enable_torch_compile
    enable_torch_compile_debug_mode torch_compile_max_bs
    """,
    # All-reduce implementations add in different orders, which causes only rounding differences.
    """
    boundary_reduction disable_aiter_allreduce_fusion_in_decode
    disable_aiter_allreduce_fusion_in_prefill disable_custom_all_reduce
    enable_aiter_allreduce_fusion enable_flashinfer_allreduce_fusion enable_mscclpp
    enable_nccl_nvls enable_symm_mem enable_torch_symm_mem
    enforce_disable_flashinfer_allreduce_fusion flashinfer_allreduce_fusion_backend
    """,
    # These arguments divide work among ranks. Shards cannot be confused, as each has its own name.
    """
    cp_strategy dcp_comm_backend dcp_replicate_q_proj disable_attn_tp_gather
    enable_attn_tp_input_scattered enable_cp_decode_attn_tp enable_dense_mlp_attn_tp
    enable_layernorm_sp enable_prefill_cp enable_shared_experts_attn_tp layernorm_sp_min_tokens
    moe_dense_tp_size moe_dp_size shared_experts_tp_size
    """,
    # These arguments choose and tune kernels, which causes only rounding differences in the KV.
    """
    bf16_gemm_backend disable_flashinfer_autotune dsa_paged_mqa_logits_backend dsa_topk_backend
    dsa_triton_union enable_amd_monokernel enable_dsa_fused_indexer
    enable_flashmla_prefill_token_packing enable_fused_qk_norm_rope enable_lean_attention
    enable_nvidia_megakernel enable_tf32_matmul flashinfer_autotune_skip_ops
    flashinfer_mla_disable_ragged linear_attn_backend linear_attn_decode_backend
    linear_attn_prefill_backend linear_attn_verify_backend mamba_backend mm_attention_backend
    mm_enable_dp_encoder triton_attention_num_kv_splits triton_attention_reduce_in_fp32
    triton_attention_split_tile_size
    """,
    # These arguments select the attention kernel.
    # Where a kernel decides on a page's format, writers.py puts it into the block's name.
    # For Gemma with images, the attention kernel changes the KV (see `separating_by_model`).
    """
    attention_backend decode_attention_backend device dsa_decode_backend
    prefill_attention_backend
    """,
    # These arguments select the GEMM and MoE kernels for the checkpoint's weights.
    # Servers with different quantised kernels may share KV, since results differ only slightly.
    """
    _moe_runner_backend_explicitly_set enable_megamoe_for_layernorm_sp fp4_gemm_runner_backend
    fp8_gemm_runner_backend fuseep_mode moe_a2a_backend moe_ascend_ops_config moe_runner_backend
    """,
    # These arguments decide where MoE experts run, but each token still gets the same experts.
    """
    deepep_config deepep_mode deepep_v2_mode disable_flashinfer_cutlass_moe_fp4_allgather
    disable_shared_experts_fusion elastic_ep_backend elastic_ep_initial_size
    elastic_ep_retiree_lifecycle elastic_ep_reuse_cuda_graph elastic_ep_scale_timeout
    enable_elastic_expert_backup enable_eplb enable_fused_moe_sum_all_reduce ep_join_mode
    ep_join_rank_offset ep_num_redundant_experts ep_size eplb_algorithm
    eplb_min_rebalancing_utilization_threshold eplb_rebalance_layers_per_chunk
    eplb_rebalance_num_iterations init_expert_location max_ep_size
    """,
    # These arguments set the thread counts for experts that KTransformers runs on the CPU.
    "kt_cpuinfer kt_threadpool_count",
    # These arguments control only the timing and rounding of Mamba state snapshots.
    """
    decode_state_free_radix_default disable_mamba_decode_tracking
    enable_mamba_cache_stochastic_rounding hybrid_cache_checkpoints_level
    mamba_cache_philox_rounds mamba_max_states_per_path mamba_radix_cache_strategy
    mamba_track_interval uses_mamba_radix_cache
    """,
    # SGLang's ReplaySSM mode only delays updates of the recurrent state. The result is the same.
    "enable_linear_replayssm enable_linear_replayssm_spec linear_replayssm_cache_len",
    # These arguments control the LoRA adapter slots, and select the LoRA kernel.
    """
    device_lora_eviction_policy enable_lora enable_lora_overlap_loading lora_backend
    lora_drain_wait_threshold lora_eviction_policy lora_strict_loading lora_use_virtual_experts
    max_device_loras max_host_loras max_loaded_loras max_lora_chunk_size max_lora_rank
    max_loras_per_batch
    """,
    # Turning off parts of a multimodal model does not change the KV of text tokens.
    "disable_multimodal enable_multimodal encoder_only language_model_only language_only",
    # In most models, the same token ids give the same KV, whichever tokenizer produced them.
    "tokenizer_mode tokenizer_path",
    # `trust_remote_code` only permits the model's own code to run, and weights.py hashes that code.
    "trust_remote_code",
    # These arguments control how draft tokens are proposed and verified.
    # Speculative decoding does not change the target model's KV.
    """
    _speculative_draft_quantization_explicitly_set
    _speculative_moe_runner_backend_explicitly_set speculative_accept_threshold_acc
    speculative_accept_threshold_single speculative_adaptive speculative_adaptive_config
    speculative_attention_mode speculative_boundary_reduction speculative_dflash_block_size
    speculative_dfly_block_size speculative_domino_candidate_pool_size
    speculative_draft_attention_backend speculative_dsa_topk_backend
    speculative_dspark_align_verify_tokens_to_graph_tier speculative_dspark_block_size
    speculative_dspark_confidence_sts_path speculative_dspark_sps_table_path
    speculative_eagle_topk speculative_moe_a2a_backend speculative_moe_runner_backend
    speculative_ngram_capacity speculative_ngram_external_corpus_max_tokens
    speculative_ngram_external_corpus_path speculative_ngram_external_sam_budget
    speculative_ngram_match_type speculative_ngram_max_bfs_breadth
    speculative_ngram_max_trie_depth speculative_ngram_min_bfs_breadth
    speculative_num_draft_tokens speculative_num_steps speculative_token_map
    speculative_use_block_verification speculative_use_rejection_sampling
    """,
)

NEUTRAL: Final = _INERT | _ROUNDING_ONLY
