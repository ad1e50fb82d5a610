"""Checks the arguments of a transformers model's `generate`, and finds those that change the KV."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping
from enum import Enum
from numbers import Number
from typing import Any, Final

import numpy as np
import torch
from transformers import GenerationConfig, GenerationMixin

from kvstore.errors import InvalidArgument
from kvstore.integrations.transformers_kv import is_stock_generate

# These inputs are accepted only if they are all zeros, as they are for plain text.
TOKEN_TYPES: Final = ("token_type_ids", "mm_token_type_ids")
_ONE_SEQUENCE: Final = ("num_beams", "num_return_sequences")
CACHE_NAMES: Final = ("cache", "past_key_values", "cache_params")
# PrefixCache refuses these `generate` arguments, which change the KV handling or the prompt.
_REFUSED_ARGUMENTS: Final = (
    *CACHE_NAMES,
    *("cache_implementation", "assistant_model", "prompt_lookup_num_tokens"),
    *("assistant_early_exit", "custom_generate", "token_healing", "prefill_chunk_size"),
    "use_mtp",
    # The model skips cached tokens, so it cannot return their attention weights or hidden states.
    *("output_attentions", "output_hidden_states"),
)
_SCALARS: Final = (str, bytes, Number, Enum, np.generic, torch.dtype, torch.device)
# The stock `generate` uses these arguments and settings without any effect on a token's KV.
_STOCK_SETTINGS: Final = frozenset(vars(GenerationConfig()))
_STOCK_ARGUMENTS: Final = frozenset(
    (
        *inspect.signature(GenerationMixin.generate).parameters,
        *("attention_mask", "tokenizer", "assistant_tokenizer", "logits_to_keep"),
    )
)


def is_causal(model: Any) -> bool:
    """Returns whether the configuration lets a token attend only to earlier tokens."""
    configs = (model.config, model.config.get_text_config())
    return all(getattr(config, "is_causal", True) is not False for config in configs)


def check_call(model: Any, input_ids: Any, arguments: dict[str, Any]) -> None:
    """Raises InvalidArgument unless the call continues one unpadded sequence of text."""
    if not isinstance(input_ids, torch.Tensor) or input_ids.ndim != 2 or len(input_ids) != 1:
        given = getattr(input_ids, "shape", type(input_ids).__name__)
        raise InvalidArgument(f"input_ids is {given}; pass one prompt, a tensor of shape (1, n)")
    if model.training:
        raise InvalidArgument("the model is in training mode; call model.eval()")
    if getattr(model, "peft_config", None):
        raise InvalidArgument(
            "the cache cannot detect when PEFT adapters are switched; call merge_and_unload() first"
        )

    def setting(name: str) -> Any:
        if name in arguments:
            return arguments[name]
        value = getattr(arguments.get("generation_config"), name, None)
        # As in `generate`, an unset field falls back to the model's own generation_config.
        return getattr(model.generation_config, name, None) if value is None else value

    refused = [name for name in _ONE_SEQUENCE if (setting(name) or 1) > 1]
    refused += [name for name in _REFUSED_ARGUMENTS if setting(name) not in (None, False, "hybrid")]
    refused += ["use_cache"] if setting("use_cache") is False else []
    refused += ["is_causal"] if arguments.get("is_causal") is False or not is_causal(model) else []
    # Refuse padding, custom positions and images, because block keys depend only on token ids.
    refused += [name for name, value in arguments.items() if not _is_plain_text(name, value)]
    if arguments.get("attention_mask") is None and _looks_padded(input_ids, setting):
        raise InvalidArgument(
            "the prompt contains the pad token, which generate would mask; remove the padding, or "
            "pass the tokenizer's attention_mask"
        )
    if refused:
        raise InvalidArgument(
            f"a prefix cache serves one unpadded sequence of text, and cannot follow {refused[0]}; "
            "call model.generate for this"
        )


def _is_plain_text(name: str, value: Any) -> bool:
    """Returns False if an argument of `generate` adds something other than plain text.

    Examples are padding, custom positions, and images or lists of images.
    """
    if name.endswith("_token_id"):
        return True
    if isinstance(value, torch.Tensor | np.ndarray):
        unpadded = name == "attention_mask" and bool(value.all())
        return unpadded or (name in TOKEN_TYPES and not value.any())
    if isinstance(value, Mapping):
        value = list(value.values())
    return not isinstance(value, list | tuple) or all(_is_plain_text("", each) for each in value)


def _looks_padded(input_ids: Any, setting: Callable[[str], Any]) -> bool:
    """Returns whether the prompt contains a pad token that `generate` would mask by default."""

    def tokens(name: str) -> set[int]:
        value = setting(name)
        return set() if value is None else set(torch.as_tensor(value).flatten().tolist())

    return not (tokens("pad_token_id") - tokens("eos_token_id")).isdisjoint(input_ids[0].tolist())


def own_arguments(model: Any, arguments: dict[str, Any]) -> dict[str, Any]:
    """Returns what a call passes on to the model's own code, and what may thus change the KV."""
    known = {*_STOCK_ARGUMENTS, *_STOCK_SETTINGS, *TOKEN_TYPES}
    is_built_in = _is_built_in(model)
    own = {
        name: value
        for name, value in arguments.items()
        if name not in known and not (value is None and is_built_in)
    }
    if not is_built_in:  # Its code may read settings that transformers lacks.
        configs = {"model": model.generation_config, "call": arguments.get("generation_config")}
        for whose, config in configs.items():
            settings = getattr(config, "__dict__", {})
            added = (name for name in settings.keys() - _STOCK_SETTINGS if name[0] != "_")
            own |= {f"the {whose}'s generation_config.{name}": settings[name] for name in added}
    return own


def _is_built_in(model: Any) -> bool:
    """Returns whether the model's class, `generate` and `forward` are those of transformers."""
    if not is_stock_generate(model.generate):
        return False
    inner = model.generate.__self__  # `model` may be a wrapper.
    return type(inner).__module__.startswith("transformers.") and "forward" not in vars(inner)


def description(value: Any) -> str | None:
    """Returns a text that identifies plain data. Returns None for a tensor or any other object."""
    if value is None or isinstance(value, _SCALARS):
        return repr(value)
    if not isinstance(value, Mapping | list | tuple):
        return None
    parts = [description(part) for part in (value.items() if isinstance(value, Mapping) else value)]
    return None if None in parts else f"{type(value).__name__}({', '.join(map(str, parts))})"
