"""Reads the KV cache of a transformers model, and checks it by recomputation."""

from __future__ import annotations

import inspect
import math
from collections.abc import Callable
from types import MethodType
from typing import Any, Final

import torch
from transformers import DynamicCache, GenerationMixin

# KV tensors count as equal if they differ by at most 5%, which allows for rounding on the GPU.
_KV_TOLERANCE: Final = 0.05
# Among this many tokens, one wrong token still changes the KV by more than the tolerance.
_RECOMPUTED_TOKENS: Final = 32
# Newer releases of transformers call the KV cache argument `cache`, and deprecate the other names.
_MODEL_INPUTS: Final = inspect.signature(GenerationMixin.prepare_inputs_for_generation).parameters
CACHE_NAME: Final = "cache" if "cache" in _MODEL_INPUTS else "past_key_values"


def tensors_of(past: Any) -> list[Any]:
    """Returns each layer's K and V tensors, with the axes (sequence, head, token, element)."""
    return [tensor for layer in past.layers for tensor in (layer.keys, layer.values)]


def differ(ones: list[Any], others: list[Any]) -> bool:
    """Returns whether two lists of KV tensors differ by more than rounding."""
    pairs = ((one.float(), other.float()) for one, other in zip(ones, others, strict=True))
    return any((one - other).norm() > _KV_TOLERANCE * one.norm() for one, other in pairs)


def is_stock_generate(method: Any) -> bool:
    """Returns whether `method` is the `generate` of transformers, without any wrapper."""
    return getattr(method, "__func__", None) is GenerationMixin.generate


def cache_name(method: Any) -> str:
    """Returns the name under which a model's `forward` or `generate` takes the KV cache.

    A model's own code may know only the old name, which transformers still accepts.
    """
    knows_it = is_stock_generate(method) or CACHE_NAME in inspect.signature(method).parameters
    return CACHE_NAME if knows_it else "past_key_values"


def holds(model: Any, past: Any, tokens: list[int], prompt_tokens: int, types: list[str]) -> bool:
    """Returns whether `past` has the KV of the prompt's end and of the whole response.

    `tokens` are the prompt and the response. `types` names the token types that the model got.
    """
    if (forward := _eager_forward(model)) is None:
        return False
    ends = range(len(tokens), max(prompt_tokens - _RECOMPUTED_TOKENS, 0), -_RECOMPUTED_TOKENS)
    with torch.no_grad():
        return all(_holds_end_of(model, forward, past, tokens[:end], types) for end in ends)


def _eager_forward(model: Any) -> Callable[..., Any] | None:
    """Returns a `forward` of the model that runs no compiled code, if there is one.

    Compiled code would need further graphs, and with `fullgraph` torch raises beyond a few.
    """

    def is_compiled(function: Any) -> bool:
        return hasattr(function, "get_compiler_config")

    forward: Callable[..., Any] = model.forward
    if is_compiled(forward):
        forward = MethodType(type(model).forward, model)
    parts = (part for part in model.modules() if part is not model)
    names = ("forward", "_compiled_call_impl")
    calls = (getattr(part, name, None) for part in parts for name in names)
    return None if any(map(is_compiled, (forward, *calls))) else forward


def _holds_end_of(
    model: Any, forward: Callable[..., Any], past: Any, tokens: list[int], types: list[str]
) -> bool:
    """Returns whether `past` has the KV of the last few `tokens` at their positions.

    It compares only the first layer, whose KV does not depend on the earlier tokens.
    """
    first = max(len(tokens) - _RECOMPUTED_TOKENS, 0)
    try:
        vocabulary = model.get_input_embeddings().num_embeddings
    except (AttributeError, NotImplementedError):  # A model's own code may hide its embedding.
        vocabulary = getattr(model.config, "vocab_size", math.inf)
    if not all(0 <= token < vocabulary for token in tokens[first:]):
        return False
    ids = torch.tensor([tokens[first:]], device=model.device)
    found = [each[:, :, first : len(tokens)] for each in tensors_of(past)[:2]]

    def finds(again: Any, **named: Any) -> bool:
        named |= {cache_name(forward): again, **dict.fromkeys(types, 0 * ids)}
        forward(ids, use_cache=True, **named)
        return not differ([each[:, :, -ids.shape[1] :] for each in tensors_of(again)[:2]], found)

    takes_positions = "position_ids" in inspect.signature(forward).parameters
    positions = torch.arange(first, len(tokens), device=model.device)[None]
    if takes_positions and finds(DynamicCache(), position_ids=positions):
        return True
    # Some models count positions from the cache's length. They need a copy of the earlier KV.
    earlier = DynamicCache()
    for number, layer in enumerate(past.layers if first else ()):
        earlier.update(layer.keys[:, :, :first], layer.values[:, :, :first], number)
    return finds(earlier)
