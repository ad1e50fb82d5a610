"""Finds out which tokens a transformers model computed into its KV cache during `generate`.

The output does not always tell. A model's own code may edit the output, drop the cache, or evict,
skip or recompute tokens.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import torch
from transformers import GenerationMixin


def tensors_of(past: Any) -> list[Any]:
    """Returns each layer's K and V tensors, with the axes (sequence, head, token, element)."""
    return [tensor for layer in past.layers for tensor in (layer.keys, layer.values)]


def unwrapped(model: Any) -> Any:
    """Returns `model`, or the transformers model inside it if it is a wrapper."""
    return next((each for each in model.modules() if isinstance(each, GenerationMixin)), model)


def _agree(one: list[int], other: list[int]) -> bool:
    """Returns whether one list starts with the other."""
    return one[: len(other)] == other[: len(one)]


class Steps:
    """Records the tokens of each step that continues `prompt` from the KV in `past`."""

    def __init__(self, prompt: list[int], past: Any) -> None:
        self._prompt = prompt
        self._past = past
        self._cached = int(past.get_seq_length())
        self._steps: list[Any] = []
        self._fed = self._cached
        # For each count of fed tokens, this has the first layer's K of the cache's last token then.
        self._ends: dict[int, Any] = {}

    @contextmanager
    def watching(self, model: Any) -> Iterator[None]:
        """Records the calls of `model`."""
        with unwrapped(model).register_forward_pre_hook(self._record, with_kwargs=True):
            yield

    def computed(
        self, output: list[int], *, trusted: bool, holds: Callable[[list[int], list[int]], bool]
    ) -> list[int] | None:
        """Returns the prompt and as much of the response as is known to have KV in the cache.

        Returns None if the model did not continue from the cached tokens. A `trusted` output is
        known to be unedited. `holds` tells by recomputation whether the cache has the KV of the
        given prompt's end and of the given response.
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
            explained = fed[:length] == kept and self._lost_only_its_end(length)
            if not (trusted or explained or holds(prompt, kept[len(prompt) :])):
                return None
            if len(fed) < length:  # Some steps were not recorded.
                fed = kept
        if fed[: len(prompt)] != prompt:
            return None
        pairs = zip(fed[:length], output, strict=False)
        common = [token for token, _ in itertools.takewhile(lambda two: two[0] == two[1], pairs)]
        return max(prompt, common, key=len)

    def confirm(self, output: list[int]) -> bool:
        """Returns whether steps were recorded, and `output` has their tokens.

        The output may omit the prompt, end early or go on.
        """
        first = 0 if _agree(self._prompt, output) else len(self._prompt)
        return bool(self._steps) and _agree(self._tokens()[first:], output)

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

    def _record(self, _: Any, given: tuple[Any, ...], named: dict[str, Any] | None = None) -> None:
        # torch omits `named` if another thread calls the model while the hook is added or removed.
        # Inside compiled code, a growing list would cause a recompilation at each step.
        if named is None or torch.compiler.is_compiling():
            return
        tokens = given[0] if given else named.get("input_ids")
        ours = any(each is self._past for each in (*given, *named.values()))
        if ours and isinstance(tokens, torch.Tensor):
            if self._past.get_seq_length():
                self._ends[self._fed] = self._last_key().clone()
            self._steps.append(tokens.flatten().clone())
            self._fed += tokens.numel()
