"""Current model architectures for vllm_rig.py, scaled down to fewer layers and experts.

Omitted fields take the defaults of the model's configuration class.
"""

from collections.abc import Callable
from typing import NamedTuple


class Case(NamedTuple):
    shape: dict  # The shape is the content of config.json.
    groups: str  # Lists the expected KV group kinds, with their shard counts at TP 8.
    options: dict = {}  # noqa: RUF012 - the default is never mutated
    # The draft is a `speculative_config` whose "model" is the content of a config.json.
    draft: dict | None = None
    heads: Callable[[str], int] = lambda _: 8  # Maps a layer's name to its number of KV heads.
    # If true, every second layer gets a KV cache manager that no vLLM release has.
    made_up: bool = False


def shape(architecture, kind, layers, **more):
    named = {"architectures": [architecture], "model_type": kind, "num_hidden_layers": layers}
    return named | {"dtype": "bfloat16", "max_position_embeddings": 131072} | more


def attention(hidden, heads, kv_heads, head_dim):
    sizes = {"num_attention_heads": heads, "num_key_value_heads": kv_heads, "head_dim": head_dim}
    return {"hidden_size": hidden} | sizes


def around(architecture, kind, text, **more):
    """Wraps a text model's configuration in that of a multimodal model."""
    return {
        "architectures": [architecture],
        "model_type": kind,
        "text_config": text,
        "dtype": "bfloat16",
    } | more


WINDOW, FULL, LINEAR = "sliding_attention", "full_attention", "linear_attention"
TEXT_ONLY = {"language_model_only": True}
LONG = {"max_model_len": 65536, "max_num_batched_tokens": 8192}
FP8 = {
    "quantization_config": {
        "quant_method": "fp8",
        "activation_scheme": "dynamic",
        "weight_block_size": [128, 128],
        "scale_fmt": "ue8m0",
    }
}
MLA = {
    "kv_lora_rank": 512,
    "q_lora_rank": 1536,
    "qk_nope_head_dim": 128,
    "qk_rope_head_dim": 64,
    "v_head_dim": 128,
}
DENSE = {"first_k_dense_replace": 8}
QWEN3 = shape("Qwen3ForCausalLM", "qwen3", 4, **attention(4096, 64, 4, 128))
V3 = shape("DeepseekV3ForCausalLM", "deepseek_v3", 3, **MLA, **DENSE, num_nextn_predict_layers=1)
V4 = shape("DeepseekV4ForCausalLM", "deepseek_v4", 4, compress_ratios=[0, 4, 128, 4], **FP8)
V41 = shape(
    "DeepseekV41ForCausalLM",
    "deepseek_v41",
    4,
    **attention(5120, 64, 1, 512),
    **FP8,
    compress_ratios=[0, 2, 2, 1],
    kv_source_layer_ids=[1, 3],
    index_source_layer_ids=[1, 3],
    sliding_window=128,
    index_head_dim=128,
    index_n_heads=32,
    index_topk=512,
    o_groups=8,
    o_lora_rank=1024,
    q_lora_rank=1280,
    qk_rope_head_dim=64,
    rms_norm_eps=1e-6,
    hc_eps=1e-6,
    hc_mult=4,
    hc_sinkhorn_iters=20,
    n_routed_experts=384,
    n_shared_experts=1,
    num_experts_per_tok=6,
    moe_intermediate_size=2304,
    vocab_size=129280,
    hidden_act="silu",
    swiglu_limit=10.0,
    norm_topk_prob=True,
    scoring_func="sqrtsoftplus",
    topk_method="noaux_tc",
    routed_scaling_factor=1.5,
    rope_theta=10000.0,
    compress_rope_theta=160000.0,
    rope_parameters={"rope_type": "default", "rope_theta": 10000.0},
)
QWEN35 = shape("Qwen3_5ForCausalLM", "qwen3_5_text", 4, **attention(2048, 16, 2, 256))
K3 = around(
    "KimiK3ForConditionalGeneration",
    "kimi_k3",
    shape(
        "KimiLinearForCausalLM",
        "kimi_linear",
        4,
        hidden_size=7168,
        num_attention_heads=96,
        num_key_value_heads=96,
        **MLA,
        **DENSE,
        mla_use_nope=True,
        linear_attn_config={
            "kda_layers": [1, 2, 3],
            "full_attn_layers": [4],
            "num_heads": 96,
            "head_dim": 128,
            "short_conv_kernel_size": 4,
        },
    ),
)
K3_DRAFT = shape(
    "K3DSparkModel",
    "k3_dspark",
    1,
    hidden_size=7168,
    num_attention_heads=64,
    num_key_value_heads=64,
    vocab_size=163840,
    **MLA,
    target_layer_ids=[1, 2],
    num_target_layers=2,
    target_hidden_size=7168,
    mask_token_id=5,
    markov_rank=256,
)
DFLASH = QWEN3 | {
    "architectures": ["DFlashDraftModel"],
    "num_hidden_layers": 1,
    "num_key_value_heads": 8,
    "layer_types": [WINDOW],
    "sliding_window": 256,
    "use_sliding_window": True,
    "dflash_config": {"mask_token_id": 5, "target_layer_ids": [1, 2]},
}

CASES = {
    "DeepSeek-V4": Case(V4, "latent/1 window/1", {"kv_cache_dtype": "fp8"}),
    "DeepSeek-V4.1": Case(V41, "latent/1", TEXT_ONLY),
    "GLM-5.3-Flash": Case(
        shape(
            "Glm5NextForCausalLM",
            "glm5_next_text",
            4,
            mhc=True,
            topk_method="noaux_tc",
            scoring_func="sigmoid",
            indexer_rope_interleave=True,
            mla_use_nope=True,
        ),
        "latent/1 state/8",
        LONG,
    ),
    "Qwen3.8-Flash-Next": Case(
        shape("Qwen4ExpForCausalLM", "qwen4_exp_text", 4, output_gate_type="sigmoid"),
        "full/2 state/8",
        LONG,
        heads=lambda _: 2,
    ),
    "Step5": Case(
        shape(
            "Step5ForCausalLM",
            "step5",
            4,
            num_attention_heads=64,
            num_attention_groups=4,
            head_dim=192,
            layer_types=[WINDOW, WINDOW, WINDOW, FULL],
            sliding_window=512,
            use_moe_router_bias=True,
            use_head_wise_attn_gate=True,
            need_fp32_gate=True,
            sparse_config={"enabled": True},
            max_seq_len=131072,
        ),
        "full/4 full/8 window/4",
        heads=lambda _: 4,
    ),
    "Kimi K3": Case(K3, "latent/1 state/8", LONG | TEXT_ONLY | {"prefix_match_unit": 128}),
    "Kimi K3 as deployed": Case(
        K3,
        "full/8 state/8",
        LONG | TEXT_ONLY | {"prefix_match_unit": 128, "decode_context_parallel_size": 8},
        {"method": "dspark", "model": K3_DRAFT, "num_speculative_tokens": 3},
    ),
    "MiniMax-M3": Case(
        shape(
            "MiniMaxM3SparseForCausalLM",
            "minimax_m3_vl_text",
            4,
            layer_types=[FULL] + ["indexed_attention"] * 3,
        ),
        "full/4 full/8",
        heads=lambda _: 4,
    ),
    "DeepSeek-V3.2": Case(
        V3
        | {
            "architectures": ["DeepseekV32ForCausalLM"],
            "model_type": "deepseek_v32",
            "index_head_dim": 128,
            "index_n_heads": 64,
            "index_topk": 2048,
        },
        "latent/1",
    ),
    "Inkling": Case(
        shape(
            "InklingForCausalLM",
            "inkling_text",
            6,
            use_embed_norm=True,
            final_logit_softcapping=None,
            gate_activation="sigmoid",
            norm_after_topk=True,
            use_gate_bias=True,
            shared_expert_sink=True,
            local_layer_ids=[0, 1, 2, 3, 4],
            o_bias=False,
            q_bias=False,
            use_global_scale=True,
        ),
        "full/8 window/8",
    ),
    "Gemma 4": Case(
        shape(
            "Gemma4ForCausalLM",
            "gemma4_text",
            6,
            **attention(5376, 32, 16, 256),
            num_global_key_value_heads=4,
            attention_k_eq_v=True,
            sliding_window=1024,
            hidden_size_per_layer_input=0,
        ),
        "full/8 window/8",
        heads=lambda layer: 4 if ".5." in layer else 16,
    ),
    "Qwen3.5": Case(QWEN35, "full/2 state/8", LONG | {"prefix_match_unit": 16}, heads=lambda _: 2),
    "Nemotron 3": Case(
        shape(
            "NemotronHForCausalLM",
            "nemotron_h",
            4,
            **attention(4096, 32, 2, 128),
            hybrid_override_pattern="M*M-",
        ),
        "full/2 state/8",
        LONG,
        heads=lambda _: 2,
    ),
    "DeepSeek-V3": Case(V3, "latent/1"),
    "DeepSeek-V3, DCP 2": Case(V3, "full/8", {"decode_context_parallel_size": 2, "nnodes": 2}),
    "gpt-oss": Case(
        shape("GptOssForCausalLM", "gpt_oss", 4, num_local_experts=8), "full/8 window/8"
    ),
    "Qwen3": Case(QWEN3, "full/4", heads=lambda _: 4),
    "Qwen3, nvfp4": Case(QWEN3, "full/4", {"kv_cache_dtype": "nvfp4"}, heads=lambda _: 4),
    "Qwen3, DFlash": Case(
        QWEN3,
        "full/8 window/8",
        {"max_num_batched_tokens": 512},
        {"method": "dflash", "model": DFLASH, "num_speculative_tokens": 3},
        heads=lambda layer: 8 if ".4." in layer else 4,
    ),
    "made up": Case(QWEN3, "full/4", heads=lambda _: 4, made_up=True),
}
