"""Computes from a model's config.json how many KV bytes the vLLM connector stores.

The connector saves every block of every attention layer, even outside a sliding window, and saves
each KV head once. Page and state sizes follow vLLM 0.32.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any, Final

from kvstore.config import show
from kvstore.errors import InvalidArgument
from kvstore.replay.model_files import CONFIG, ModelFiles
from kvstore.spec import DTYPE_BYTES

LAYERS_MAX: Final = 1 << 16
NUMBER_MAX: Final = 1 << 32
BLOCK_ALIGN_TOKENS: Final = 16

# The KV size formulas in this module are known to be correct for these model types.
_KNOWN: Final = re.compile(
    r"llama|llama4_text|mistral|ministral3?|mixtral|phi3|olmo[23]|cohere2?|starcoder2|gpt_oss|"
    r"qwen[23](_moe)?|qwen(2|2_5|3)_vl(_moe)?(_text)?|qwen3_next|qwen3_5(_moe)?_text|"
    r"gemma2?|gemma[34]_text|granite(moe(hybrid)?)?|nemotron_h|nemotron-nas|glm4(_moe)?|"
    r"glm_moe_dsa|deepseek_v(2|3|32)|kimi_k2|kimi_linear|minimax_m2|mimo|mimo_v2_flash"
)
_RECURRENT_FIELD: Final = re.compile(r"mamba|ssm_|state_size|linear_(attn|num)")
# Gemma 3's published configurations omit fields that have these default values.
_GEMMA3: Final = {"head_dim": 256, "num_attention_heads": 8, "num_key_value_heads": 4}

_ATTENTION: Final = {
    "attention",
    "full_attention",
    "sliding_attention",
    "chunked_attention",
    "deepseek_sparse_attention",
    "*",
}
_RECURRENT: Final = {"linear_attention", "mamba", "M"}
_WITHOUT_KV: Final = {"mlp", "moe", "-", "E"}

# This dict maps a KV dtype to (bits per element, bytes of scale factor per K or V vector).
_FORMATS: Final[dict[str, tuple[float, int]]] = {
    **{name: (8 * size, 0) for name, size in DTYPE_BYTES.items()},
    **dict.fromkeys(("fp8", "fp8_e4m3", "fp8_e5m2", "fp8_inc"), (8, 0)),
    **dict.fromkeys(("nvfp4", "nvfp4_4over6"), (4.5, 0)),
    **dict.fromkeys(("fp8_per_token_head", "int8_per_token_head"), (8, 4)),
    "int4_per_token_head": (4, 4),
    "half": (16, 0),
    "float": (32, 0),
}
_PACKED_LATENT_BYTES: Final = {"fp8_ds_mla": 656, "nvfp4_ds_mla": 352}


@dataclass(frozen=True, slots=True)
class ModelBytes:
    """Holds a model's KV size, summed over all layers and ranks. `warnings` tells the user about
    any guesses made in computing that size.
    """

    token_bytes: int
    # `state_bytes` is the total state size of the model's recurrent layers, such as Mamba layers.
    state_bytes: int = 0
    # A recurrent layer's state can be saved only once every `state_tokens` tokens.
    state_tokens: int = 0
    warnings: tuple[str, ...] = ()


class _Config(dict[str, Any]):
    def number(self, *names: str, default: int = 0) -> int:
        """Tries `names` in order, and returns the first value found. It must be a positive int."""
        name = next((name for name in names if self.get(name) is not None), None)
        if name is None and default:
            return default
        if name is None:
            raise ValueError(f"{names[0]} is missing")
        if type(self[name]) is not int or not 0 < self[name] < NUMBER_MAX:
            raise ValueError(f"{name} is no number above 0")
        return int(self[name])


def model_bytes(model: ModelFiles, dtype: str = "auto") -> ModelBytes:
    """Returns a model's KV size. Raises InvalidArgument if the size cannot be determined.

    `dtype` is a value of vLLM's `--kv-cache-dtype` or `--dtype`.
    """
    if dtype not in ("auto", *_FORMATS, *_PACKED_LATENT_BYTES):
        raise InvalidArgument(
            f"the size of --dtype {dtype} is not known; use one of auto, "
            f"{', '.join([*_FORMATS, *_PACKED_LATENT_BYTES])}, or give --token-bytes"
        )
    whole = model.read_json(CONFIG)
    if whole is None:
        raise InvalidArgument(f"{model.name} has no {CONFIG}; give --token-bytes")
    try:
        config = _Config({**whole, **(whole.get("text_config") or {})})
        if config.get("model_type") == "gemma3_text":
            config = _Config(_GEMMA3 | config)
        warnings = _check_architecture(config)
        if dtype == "auto":
            quantization = config.get("quantization_config")
            dtype = _auto(config, quantization or model.read_json("hf_quant_config.json"), warnings)
        return _count(config, dtype, warnings)
    except InvalidArgument:
        raise
    except (ValueError, LookupError, TypeError, AttributeError, ArithmeticError) as error:
        raise InvalidArgument(
            f"the size of the KV of {model.name} is not known: {error}; give --token-bytes"
        ) from None


def _check_architecture(config: _Config) -> list[str]:
    """Checks whether this module can compute the model's KV size, and returns any warnings.

    An unknown architecture is treated as standard attention, with a warning. Raises ValueError if
    the model compresses its KV or has an unknown kind of recurrent layer.
    """
    name = config.get("model_type")
    if config.get("compress_ratios"):
        raise ValueError("it compresses its KV over tokens, by a rule that is not known here")
    if _KNOWN.fullmatch(str(name)):
        return []
    if any(map(_RECURRENT_FIELD.search, config)):
        raise ValueError(f"the architecture {show(name)} has recurrent layers of an unknown form")
    warning = (
        f"the architecture {show(name)} is not known, and is counted as ordinary attention; if it "
        "keeps other KV, give --token-bytes"
    )
    return [warning]


def _auto(config: _Config, quantization: Any, warnings: list[str]) -> str:
    """Returns the KV dtype that vLLM picks: the checkpoint's quantised dtype, or else 16 bits."""
    declared = (quantization or {}).get("quantization", quantization or {})
    if scheme := declared.get("kv_cache_scheme") or declared.get("kv_cache_quant_algo"):
        name = {8: "fp8", 4: "nvfp4"}.get(scheme["num_bits"]) if type(scheme) is dict else scheme
        dtype = str(name).lower()
        if dtype not in _FORMATS:
            raise InvalidArgument(f"the checkpoint quantises KV as {show(scheme)}; give --dtype")
        warnings.append(
            f"the checkpoint declares {dtype} KV, and is counted so; if your engines override "
            "that, give --dtype"
        )
        return dtype
    own = config.get("dtype") or config.get("torch_dtype") or "bfloat16"
    if own not in ("bfloat16", "float16"):
        warnings.append(
            f"the model's dtype is {show(own)}, and its KV is counted at vLLM's default of 16 "
            "bits; for another size, give --dtype"
        )
    return "bfloat16"


def _count(config: _Config, dtype: str, warnings: list[str]) -> ModelBytes:
    if config.get("index_head_dim") and dtype in ("fp8", "fp8_e4m3"):
        dtype = "fp8_ds_mla"
        warnings.append("fp8 is counted as fp8_ds_mla; vLLM's FlashInfer backend stores 10% less")
    attention, states = [], []
    for index, (kind, layer) in enumerate(_layers(config)):
        if kind in _RECURRENT:
            states.append(_state_bytes(layer, dtype))
        elif kind not in _WITHOUT_KV:
            attention.append(_attention_bytes(layer, dtype) + _indexer_bytes(layer, index))
            if kind not in _ATTENTION:
                warnings.append(
                    f"layers of the kind {show(kind)} are counted as ordinary attention; if they "
                    "keep other KV, give --token-bytes"
                )
    if not attention:
        raise ValueError("it has no attention layer")
    # For hybrid models, vLLM raises the block size so that a Mamba state fits in one block.
    aligned = -(-max(states, default=0) // (max(attention) * BLOCK_ALIGN_TOKENS))
    said = tuple(dict.fromkeys(warnings))
    return ModelBytes(sum(attention), sum(states), aligned * BLOCK_ALIGN_TOKENS, said)


def _layers(config: _Config) -> Iterator[tuple[str, _Config]]:
    """Yields each layer's type and config. Skips the layers that reuse another layer's KV."""
    kinds = _kinds(config)
    own = {int(index): each for index, each in (config.get("per_layer_config") or {}).items()}
    for index, kind in enumerate(kinds[: len(kinds) - (config.get("num_kv_shared_layers") or 0)]):
        layer = _Config(config)
        if blocks := config.get("block_configs"):  # Nemotron-NAS configures each layer separately.
            block = _Config(blocks[index]["attention"])
            if block.get("no_op") or block.get("replace_with_linear"):
                continue
            heads = config.number("num_attention_heads") // block.number("n_heads_in_group")
            layer["num_key_value_heads"] = heads
        # MiMo models configure sliding-window layers with separate fields, such as `swa_head_dim`.
        if (windows := config.get("hybrid_layer_pattern")) and windows[index]:
            layer |= {name[4:]: each for name, each in config.items() if name.startswith("swa_")}
        # Gemma 4's full-attention layers have their own head size.
        if kind == "full_attention" and config.get("global_head_dim"):
            layer["head_dim"] = config["global_head_dim"]
            if config.get("attention_k_eq_v") and config.get("num_global_key_value_heads"):
                layer["num_key_value_heads"] = config["num_global_key_value_heads"]
        layer |= own.get(index, {})
        yield kind, layer


def _kinds(config: _Config) -> list[str]:
    for name in ("layer_types", "layers_block_type", "hybrid_override_pattern"):
        if kinds := list(config.get(name) or ()):
            count = config.number("num_hidden_layers", default=len(kinds))
            if len(kinds) < count:
                raise ValueError(f"{name} has {len(kinds)} of its {count} layers")
            return kinds[:count]
    numbers = range(1, config.number("num_hidden_layers") + 1)
    if len(numbers) > LAYERS_MAX:
        raise ValueError(f"it has over {LAYERS_MAX} layers")
    recurrent = set()
    if linear := config.get("linear_attn_config"):
        recurrent = set(linear["kda_layers"])
    elif any(map(_RECURRENT_FIELD.search, config)):
        interval = config.number("full_attention_interval")
        recurrent = {number for number in numbers if number % interval}
    return ["linear_attention" if number in recurrent else "attention" for number in numbers]


def _attention_bytes(layer: _Config, dtype: str) -> int:
    """Returns the KV bytes per token of one attention layer."""
    latent = bool(layer.get("kv_lora_rank"))
    if dtype in _PACKED_LATENT_BYTES:
        if not latent:
            raise InvalidArgument(
                f"--dtype {dtype} is for latent attention, which this model lacks"
            )
        return _PACKED_LATENT_BYTES[dtype]
    bits, scale_bytes = _FORMATS[dtype]
    if latent:
        heads, vectors = 1, [layer.number("kv_lora_rank") + layer.number("qk_rope_head_dim")]
    else:
        heads = layer.number("num_key_value_heads", "num_attention_heads")
        key_dim = (
            layer.number("head_dim")
            if layer.get("head_dim")
            else max(1, layer.number("hidden_size") // layer.number("num_attention_heads"))
        )
        vectors = [key_dim, layer.number("v_head_dim", default=key_dim)]
    return heads * sum(int(-(-size * bits // 8)) + scale_bytes for size in vectors)


def _indexer_bytes(layer: _Config, index: int) -> int:
    """Returns the bytes per token of a layer's sparse-attention indexer, or 0 if it has none.

    The indexer stores one fp8 key per token, with a float32 scale for every 128 elements.
    """
    kinds = layer.get("indexer_types")
    if not layer.get("index_head_dim") or (kinds and kinds[index] == "shared"):
        return 0
    size = layer.number("index_head_dim")
    return size + size // 128 * 4


def _state_bytes(layer: _Config, dtype: str) -> int:
    """Returns the state size in bytes of one recurrent layer, such as a Mamba layer.

    The size includes both the convolution state and the SSM state.
    """
    number = layer.number
    # KV quantisation does not apply to recurrent states.
    own_bytes = 4 if dtype in ("float32", "float") else 2
    matrix_dtype = layer.get("mamba_ssm_dtype") or layer.get("mamba_ssm_cache_dtype")
    if layer.get("linear_attn_config"):  # The layer uses Kimi Delta Attention.
        linear = _Config(layer["linear_attn_config"])
        columns = linear.number("head_dim")
        inner = linear.number("num_heads") * columns
        channels, kernel = 3 * inner, linear.number("short_conv_kernel_size")
        matrix_dtype = "float32"
    elif layer.get("linear_num_value_heads"):  # The layer uses Gated DeltaNet.
        inner = number("linear_num_value_heads") * number("linear_value_head_dim")
        columns, kernel = number("linear_key_head_dim"), number("linear_conv_kernel_dim")
        channels = inner + 2 * number("linear_num_key_heads") * columns
    elif layer.get("mamba_n_heads") or layer.get("mamba_num_heads"):  # The layer uses Mamba-2.
        heads = number("mamba_n_heads", "mamba_num_heads")
        inner = heads * number("mamba_d_head", "mamba_head_dim")
        columns = number("mamba_d_state", "ssm_state_size")
        channels = inner + 2 * number("mamba_n_groups", "n_groups") * columns
        kernel = number("mamba_d_conv", "conv_kernel")
        if layer["model_type"] == "nemotron_h":
            matrix_dtype = matrix_dtype or "float32"
    else:
        raise ValueError("it has recurrent layers of an unknown form")
    matrix_bytes = DTYPE_BYTES.get(str(matrix_dtype), own_bytes)
    return channels * (kernel - 1) * own_bytes + inner * columns * matrix_bytes
