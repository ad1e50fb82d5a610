"""Tiny seeded random models for each kind of KV, and the options that run them on a CPU.

Only the functions that build the models need torch.
"""

import hashlib
import json
import os
import shutil
import tempfile
from pathlib import Path

COMMON = {
    "vocab_size": 2048,
    "hidden_size": 256,
    "intermediate_size": 512,
    "num_hidden_layers": 4,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "max_position_embeddings": 16384,
    "initializer_range": 0.1,  # Large weights make the answer depend on the whole prompt.
    "tie_word_embeddings": False,
    "bos_token_id": 1,
    "eos_token_id": 2,
    "pad_token_id": 0,
}
LARGE = {
    "hidden_size": 768,
    "intermediate_size": 2048,
    "num_hidden_layers": 12,
    "num_attention_heads": 12,
    "num_key_value_heads": 4,
    "initializer_range": 0.08,
}
IMAGE = 5
WINDOW, FULL = "sliding_attention", "full_attention"
GEMMA = {"model_type": "gemma3_text", "head_dim": 64, "query_pre_attn_scalar": 64}
# Each token goes to all experts, so that rounding cannot change the routing.
EXPERTS = {"num_local_experts": 2, "num_experts_per_tok": 2, "intermediate_size": 256}
CONFIGS = {
    "llama": {"model_type": "llama", "head_dim": 64},
    "llama-tuned": {"model_type": "llama", "head_dim": 64, "seed": 8},
    "llama-one-head": {"model_type": "llama", "head_dim": 64, "num_key_value_heads": 1},
    "llama-large": {"model_type": "llama", "head_dim": 64, **LARGE},
    "llava": {"model_type": "llama", "head_dim": 64, "sees": True},
    "mistral": {"model_type": "mistral", "head_dim": 64, "sliding_window": 64},
    "gemma3": {
        **GEMMA,
        "sliding_window": 64,
        "num_hidden_layers": 6,
        "layer_types": [WINDOW, WINDOW, FULL] * 2,
    },
    "gemma3-large": {
        **GEMMA,
        **LARGE,
        "sliding_window": 512,
        "layer_types": [WINDOW, WINDOW, WINDOW, FULL] * 3,
    },
    "gpt-oss": {
        "model_type": "gpt_oss",
        "head_dim": 64,
        "sliding_window": 64,
        "layer_types": [WINDOW, FULL] * 2,
        "max_position_embeddings": 131072,
        **EXPERTS,
    },
    "llama4": {
        "model_type": "llama4_text",
        "head_dim": 64,
        "attention_chunk_size": 128,
        # The full-attention layer comes first, so that it affects all later KV.
        "no_rope_layers": [0, 1, 1, 1],
        "floor_scale": 16,  # Temperature tuning, if enabled, begins at this position.
        "max_position_embeddings": 65536,
        "intermediate_size_mlp": 512,
        "interleave_moe_layer_step": 8,  # With this step, no layer has experts.
        **EXPERTS,
    },
    "minimax-m2": {
        "model_type": "minimax_m2",
        "head_dim": 64,
        "rotary_dim": 32,
        "scoring_func": "softmax",
        "use_routing_bias": False,
        **EXPERTS,
    },
    # This model has the only latent size that vLLM's CPU kernel supports, and no expert layers.
    "deepseek3": {
        "model_type": "deepseek_v3",
        "num_hidden_layers": 2,
        "num_key_value_heads": 4,
        "q_lora_rank": 128,
        "kv_lora_rank": 512,
        "qk_rope_head_dim": 64,
        "qk_nope_head_dim": 128,
        "v_head_dim": 128,
        "first_k_dense_replace": 2,
        "n_routed_experts": 4,
        "num_experts_per_tok": 2,
        "moe_intermediate_size": 64,
        "n_group": 1,
        "topk_group": 1,
    },
    "qwen3-next": {
        "model_type": "qwen3_next",
        "head_dim": 64,
        "layer_types": ["linear_attention"] * 3 + [FULL],
        "linear_num_key_heads": 2,
        "linear_num_value_heads": 2,
        "linear_key_head_dim": 64,
        "linear_value_head_dim": 64,
        "num_experts": 2,
        "num_experts_per_tok": 2,
        "moe_intermediate_size": 64,
        "shared_expert_intermediate_size": 64,
    },
    "granite": {
        "model_type": "granitemoehybrid",
        "layer_types": ["mamba", "attention"] * 2,
        "mamba_n_heads": 8,
        "mamba_d_head": 64,
        "mamba_d_state": 16,
        "mamba_chunk_size": 1024,
        "num_local_experts": 0,
        "num_experts_per_tok": 0,
        "shared_intermediate_size": 512,
    },
    # vLLM has no native implementation of Helium.
    "helium": {"model_type": "helium", "head_dim": 64},
    "hrm": {"model_type": "hrm_text", "head_dim": 64, "num_key_value_heads": 4},
    "eagle": {"made_from": "llama", "draft": "eagle"},
    "eagle-tuned": {"made_from": "llama-tuned", "draft": "eagle"},
    "qwen3-next-mtp": {"made_from": "qwen3-next", "draft": "mtp"},
}
OPTIONS = {
    "qwen3-next-mtp": {"dtype": "bfloat16"},
    "gpt-oss": {"dtype": "bfloat16"},
    "minimax-m2": {"dtype": "bfloat16"},
    # On CPUs with AVX-512 BF16, vLLM's default state is float32, which doubles the block size.
    "qwen3-next": {"dtype": "bfloat16", "mamba_ssm_cache_dtype": "bfloat16"},
    # The CPU build's rotary kernel computes wrong numbers for MLA, with or without a connector.
    "deepseek3": {
        "compilation_config": {"custom_ops": ["none"]},
        # The backend that vLLM prefers on AMX CPUs does not support float32.
        "attention_backend": "CPU_MLA",
    },
    # The CPU build's Mamba-2 can process only one prompt chunk per step.
    "granite": {"max_num_batched_tokens": 64},
}


def folder_of(name):
    """Returns the folder that caches a model between runs, named by its configuration's digest."""
    digest = hashlib.sha256(repr(COMMON | CONFIGS[name]).encode()).hexdigest()[:8]
    return Path(tempfile.gettempdir(), "kvstore-vllm-models", digest, name)


def make_llava(text_config, folder):
    """Builds a vision model, in which the token IMAGE expands to a picture's 64 tokens."""
    import transformers
    from tokenizers import Tokenizer, models, pre_tokenizers

    words = {"<image>" if number == IMAGE else f"w{number}": number for number in range(2048)}
    plain = Tokenizer(models.WordLevel(words, unk_token="w0"))
    plain.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
    tokenizer = transformers.PreTrainedTokenizerFast(
        tokenizer_object=plain, eos_token="w2", extra_special_tokens={"image_token": "<image>"}
    )
    pictures = transformers.CLIPImageProcessorPil(size={"shortest_edge": 64}, crop_size=64)
    transformers.LlavaProcessor(
        pictures,
        tokenizer,
        patch_size=8,
        vision_feature_select_strategy="default",
        num_additional_image_tokens=1,
    ).save_pretrained(folder)
    vision = transformers.CLIPVisionConfig(
        hidden_size=64,
        intermediate_size=64,
        num_hidden_layers=2,
        num_attention_heads=1,
        image_size=64,
        patch_size=8,
    )
    config = transformers.LlavaConfig(
        vision_config=vision, text_config=text_config, image_token_index=IMAGE, image_seq_length=64
    )
    return transformers.LlavaForConditionalGeneration(config).float()


def train_adapter(folder, seed, embeddings=False, **changes):
    """Writes a LoRA adapter for the small Llama's V projections, overwriting files in place."""
    import torch
    from safetensors.torch import save

    torch.manual_seed(seed)
    weights = {}
    for layer in (0, 3):  # Adapt one layer in each of two pipeline stages.
        name = f"base_model.model.model.layers.{layer}.self_attn.v_proj.lora_{{}}.weight"
        weights |= {name.format("A"): torch.randn(8, 256), name.format("B"): torch.randn(128, 8)}
        # SGLang rejects an adapter that has v_proj but no q_proj.
        name = name.replace("v_proj", "q_proj")
        weights |= {name.format("A"): torch.zeros(8, 256), name.format("B"): torch.zeros(256, 8)}
    if embeddings:
        name = "base_model.model.model.embed_tokens.lora_embedding_{}"
        weights |= {name.format("A"): torch.randn(8, 2048), name.format("B"): torch.randn(256, 8)}
    config = {
        "peft_type": "LORA",
        "r": 8,
        "lora_alpha": 1,
        "target_modules": ["q_proj", "v_proj"],
        **changes,
    }
    folder.mkdir(exist_ok=True)
    (folder / "adapter_model.safetensors").write_bytes(save(weights))
    (folder / "adapter_config.json").write_text(json.dumps(config))


def make_draft(base, kind, folder):
    """Builds a draft model for speculative decoding.

    `eagle` uses the base model's first layer. `mtp` is the base model plus a copy of its last
    layer.
    """
    import torch
    from safetensors.torch import load_file, save_file

    given = load_file(base / "model.safetensors")
    config, joined = json.loads((base / "config.json").read_text()), torch.eye(256, 512)
    if kind == "eagle":
        config["num_hidden_layers"] = 1
        weights = {"fc.weight": joined, "embed_tokens.weight": given["model.embed_tokens.weight"]}
        layer, prefix = "model.layers.0.", "layers.0."
        del given[f"{layer}input_layernorm.weight"]
    else:
        config["num_nextn_predict_layers"] = 1
        norms = ("norm", "pre_fc_norm_embedding", "pre_fc_norm_hidden")
        weights = given | {f"mtp.{name}.weight": torch.zeros(256) for name in norms}
        weights["mtp.fc.weight"] = joined
        layer, prefix = "model.layers.3.", "mtp.layers.0."
    for name, weight in given.items():
        if name.startswith(layer):
            weights[prefix + name.removeprefix(layer)] = weight.clone()
    folder.mkdir(parents=True)
    save_file(weights, folder / "model.safetensors")
    (folder / "config.json").write_text(json.dumps(config))


def make_model(name):
    """Builds a model in its cache folder. Several processes may safely do so at once."""
    fields = COMMON | CONFIGS[name]
    unfinished = folder_of(name).with_name(f"unfinished-{os.getpid()}")
    if "draft" in fields:
        make_draft(folder_of(fields["made_from"]), fields["draft"], unfinished)
    else:
        make_random(fields, unfinished)
    try:
        unfinished.rename(folder_of(name))
    except OSError:
        assert folder_of(name).exists()
        shutil.rmtree(unfinished)


def make_random(fields, unfinished):
    import torch
    from transformers import AutoConfig, AutoModelForCausalLM

    torch.manual_seed(fields.pop("seed", 7))
    if fields.pop("sees", False):
        model = make_llava(AutoConfig.for_model(**fields), unfinished)
    else:
        model = AutoModelForCausalLM.from_config(AutoConfig.for_model(**fields)).float()
    for key, weight in model.named_parameters():
        # Make the recurrent state decay slowly, so that a wrong state changes the output.
        if key.endswith("A_log"):
            weight.data.fill_(-6.0)
    weights = {  # vLLM expects the older names of a vision tower's weights.
        key.replace("vision_tower.", "vision_tower.vision_model."): weight
        for key, weight in model.state_dict().items()
        # vLLM's CPU build routes to experts without this bias.
        if not key.endswith("e_score_correction_bias")
    }
    model.save_pretrained(unfinished, state_dict=weights)
