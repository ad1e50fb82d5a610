"""Finds out which tokens a transformers model computed into its KV cache during `generate`.

The output does not always tell. A model's own code may edit the output, drop the cache, or evict,
skip or recompute tokens.
"""

from __future__ import annotations

import functools
import itertools
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from typing import Any

import torch
from transformers import GenerationMixin

from kvstore.integrations.method_hooks import hooked
from kvstore.integrations.transformers_arguments import TOKEN_TYPES, description
from kvstore.integrations.transformers_kv import holds, is_stock_generate, tensors_of


def _agree(one: list[int], other: list[int]) -> bool:
    """Returns whether one list starts with the other."""
    return one[: len(other)] == other[: len(one)]


def _length(inputs: Any) -> int:
    """Returns the number of tokens in a batch of token ids or embeddings, and otherwise 0."""
    return int(inputs.shape[1]) if isinstance(inputs, torch.Tensor) and inputs.ndim > 1 else 0


def _is_implied(name: str, value: Any) -> bool:
    """Returns whether an input of a run is one that the stock `generate` derives from the text."""
    if name == "position_ids" and isinstance(value, torch.Tensor):
        return bool((value == torch.arange(value.shape[-1], device=value.device)).all())
    if name == "attention_mask" and isinstance(value, torch.Tensor):
        return bool(value.all())
    if name in ("position_ids", "attention_mask", "inputs_embeds", "mm_encoder_outputs"):
        return value is None or (isinstance(value, Mapping) and not value)
    return name in ("input_ids", "cache_position", "next_sequence_length")


def _describe_inputs(named: dict[str, Any], past: Any) -> str | None:
    """Describes what a run gets beside its tokens and its cache. Returns None if it cannot."""
    inputs = {}
    for name, value in sorted(named.items()):
        if name in TOKEN_TYPES and isinstance(value, torch.Tensor) and not value.any():
            inputs[name] = "zeros"
        elif value is not past and not _is_implied(name, value):
            inputs[name] = value
    return description(inputs)


class Steps:
    """Records the tokens of each step with which `model` continues `prompt` from the KV in `past`.

    `types` names the token types that the model gets. `is_stock` tells whether both `generate` and
    its decoding loop are those of transformers, which run once and leave the output alone.
    """

    def __init__(self, model: Any, prompt: list[int], past: Any, types: list[str]) -> None:
        # `model` may be a wrapper, and may contain a language model with a `generate` of its own.
        self._models = [m for m in model.modules() if isinstance(m, GenerationMixin)] or [model]
        kinds = (type(self._models[0]), GenerationMixin)
        loops = {getattr(kind, "_sample", None) for kind in kinds}
        self.is_stock = is_stock_generate(model.generate) and len(loops) == 1
        self._prompt = prompt
        self._past = past
        self._types = types
        self._cached = int(past.get_seq_length())
        self._steps: list[Any] = []
        self._fed = self._cached
        # After `n` tokens were fed, the first layer's last K was `self._ends[n]`.
        self._ends: dict[int, Any] = {}
        # The latest step was meant to continue this sequence, of which `forward` sees only the end.
        self._sequence = torch.tensor(prompt, device="cpu")
        self._revised = False
        # This describes the inputs of each model's first run of the stock `generate`.
        self._inputs: dict[Any, str | None] = {}

    @contextmanager
    def watching(self) -> Iterator[None]:
        """Records the calls of the model."""
        step = self._models[0].register_forward_pre_hook(self._record, with_kwargs=True)
        with step, ExitStack() as hooks:
            for model in () if self.is_stock else self._models:
                if hasattr(type(model), name := "prepare_inputs_for_generation"):
                    hook = functools.partial(self._record_sequence, model)
                    hooks.enter_context(hooked(model, name, hook))
            yield

    def computed(self, output: list[int]) -> list[int] | None:
        """Returns the prompt and as much of the response as is known to have KV in the cache.

        Returns None if the model did not continue from the cached tokens.
        """
        prompt, cached, length = self._prompt, self._cached, int(self._past.get_seq_length())
        if length < len(prompt) or any(each.shape[2] != length for each in tensors_of(self._past)):
            return None
        fed = self._tokens()
        usual_sizes = [len(prompt) - cached] + [1] * (length - len(prompt))
        if [len(step) for step in self._steps] != usual_sizes or not self.confirm(output):
            # The steps do not vouch for the cache, so the output must. `generate` computes no KV
            # for the output's last token, but a model's own loop may. After a hit of one token, the
            # extra token could also be the cached one, computed again.
            fits = length == len(output) - 1 or (length == len(output) and cached != 1)
            if not fits or output[: len(prompt)] != prompt:
                return None
            # An edited output can have the cache's length by chance.
            kept = output[:length]
            explained = self.is_stock or (fed[:length] == kept and self._lost_only_its_end(length))
            if not self._was_meant(kept) or not (
                explained or holds(self._models[0], self._past, kept, len(prompt), self._types)
            ):
                return None
            if len(fed) < length:  # Some steps were not recorded.
                fed = kept
        if fed[: len(prompt)] != prompt:
            return None
        pairs = zip(fed[:length], output, strict=False)
        common = [token for token, _ in itertools.takewhile(lambda two: two[0] == two[1], pairs)]
        return max(prompt, common, key=len)

    def confirm(self, output: list[int]) -> bool:
        """Returns whether the recorded steps form one sequence, and `output` has their tokens.

        The output may omit the prompt, end early or go on.
        """
        fed = self._tokens()
        first = 0 if _agree(fed[: len(self._prompt)], output) else len(self._prompt)
        return bool(self._steps) and _agree(fed[first:], output) and self._was_meant(fed)

    def _was_meant(self, tokens: list[int]) -> bool:
        """Returns whether every step was meant to continue `tokens`, and not a revision of them."""
        return not self._revised and _agree(self._sequence.tolist(), tokens)

    def _tokens(self) -> list[int]:
        """Returns the cached tokens, followed by those of the recorded steps."""
        recorded: list[int] = torch.cat(self._steps).tolist() if self._steps else []
        return self._prompt[: self._cached] + recorded

    def _lost_only_its_end(self, length: int) -> bool:
        """Returns whether the cache has the first `length` fed tokens, as after a surplus step."""
        end = self._ends.get(length)
        return length == self._fed or (end is not None and torch.equal(end, self._last_key()))

    def _last_key(self) -> Any:
        return self._past.layers[0].keys[:, :, -1]

    def _is_ours(self, given: tuple[Any, ...], named: dict[str, Any]) -> bool:
        # Inside compiled code, a growing record would cause a recompilation at each step.
        arguments = (*given, *named.values())
        return not torch.compiler.is_compiling() and any(each is self._past for each in arguments)

    def _record(self, _: Any, given: tuple[Any, ...], named: dict[str, Any] | None = None) -> None:
        # torch omits `named` if another thread calls the model while the hook is added or removed.
        if named is None or not self._is_ours(given, named):
            return
        tokens = given[0] if given else named.get("input_ids")
        if isinstance(tokens, torch.Tensor):
            if not self.is_stock and (held := self._past.get_seq_length()):
                self._ends[self._fed] = self._last_key().clone()
                if not _agree(self._sequence[held:].tolist(), tokens.flatten().tolist()):
                    self._sequence = self._sequence[:held]  # The model has cropped the cache.
            self._steps.append(tokens.flatten().clone())
            self._fed += tokens.numel()

    def _record_sequence(
        self, model: Any, given: tuple[Any, ...], named: dict[str, Any], step: Any
    ) -> None:
        """Notes which tokens a step leaves out because it expects their KV in the cache."""
        if not (self._is_ours(given, named) and isinstance(step, Mapping)):
            return
        held = self._past.get_seq_length()
        if named.get("is_first_iteration"):
            inputs = _describe_inputs(named, self._past)
            if model in self._inputs or held > self._cached:  # It shares KV with earlier steps.
                first = self._inputs.get(model, next(iter(self._inputs.values()), inputs))
                self._revised |= inputs is None or inputs != first
            self._inputs.setdefault(model, inputs)
        sequence: Any = given[0] if given else named.get("input_ids")
        new = _length(step.get("inputs_embeds")) or _length(step.get("input_ids"))
        # A caller that knows about the cache may pass only the new tokens.
        if new and _length(sequence) == held + new:
            earlier = self._sequence[:held]
            self._sequence = sequence[0].to("cpu", torch.long, copy=True)
            self._revised |= not torch.equal(earlier, self._sequence[: len(earlier)])
