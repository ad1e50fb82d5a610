"""A cost model that learns from the times that are observed, while requests are served.

Each formula is a sum of terms, fitted to the latest samples by least absolute relative error: a
warm-up, or a hit that nobody expected, then moves it little. Threads: one at a time.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from dataclasses import replace
from typing import Final

import numpy as np

from kvstore.conductor.conductor import DECODE_S
from kvstore.conductor.cost import CostModel
from kvstore.conductor.fit import factors_of

WINDOW: Final = 200  # samples of each formula; older ones are forgotten
FITTED_FROM: Final = 5  # samples; with fewer the start is only scaled
ROUNDS: Final = 5  # of reweighting
NOISE: Final = 0.05  # relative errors below it count as equal
ALIKE: Final = 0.005  # terms that the samples tell apart less than this share their time
FLOOR: Final = 0.01  # of the mean time: so much a hit always saves, and load always costs
# It describes no hardware, and no request is refused by it. Only its proportions matter: they let
# the first requests go where they are cached and where few others are.
UNKNOWN: Final = CostModel(
    name="unknown",
    source="nothing yet",
    accelerators=1,
    prefill_s=0.01,
    prefill_token_s=1e-4,
    prefill_pair_s=0.0,
    token_bytes=100_000,
    link_bytes_per_s=1e10,
    load_bytes_per_s=1e11,
    step_s=0.01,
    step_request_s=1e-3,
    step_token_s=0.0,
)


def prefill_terms(tokens: int, cached: int, copied: int, steps: int = 0) -> list[float]:
    """Of one prompt, with the decode steps that were timed with it. Those of a batch add up."""
    return [1, tokens, tokens - cached, tokens * tokens - cached * cached, copied, steps]


class Formula:
    """Seconds as a sum of terms. `start`: their factors. `floored`: terms that never vanish."""

    def __init__(self, start: Sequence[float], floored: Sequence[int] = ()) -> None:
        self._start, self._floored = np.array(start, float), floored
        self._samples: deque[list[float]] = deque(maxlen=WINDOW)
        self._factors: list[float] = list(start)
        self._fresh = 0  # samples since the last fit

    @property
    def fitted(self) -> bool:
        """Whether it rests on observations."""
        return len(self._samples) >= FITTED_FROM

    def observe(self, terms: Sequence[float], seconds: float) -> None:
        """Takes a sample."""
        if seconds > 0:
            self._samples.append([*terms, seconds])
            self._fresh += 1

    def factors(self) -> list[float]:
        """Fitted again when a twentieth of the samples is new, since that takes a millisecond."""
        if self._fresh > len(self._samples) // 20:
            self._factors, self._fresh = self._fit(), 0
        return self._factors

    def _fit(self) -> list[float]:
        table = np.array(self._samples)
        terms, seconds = table[:, :-1], table[:, -1]
        scaled = self._start * np.median(seconds / np.maximum(terms @ self._start, 1e-9))
        factors, seen = scaled, terms.any(axis=0)
        for _ in range(ROUNDS if self.fitted else 0):
            expected = np.maximum(terms @ factors, seconds.min())
            units = expected * np.sqrt(np.maximum(np.abs(seconds / expected - 1), NOISE))
            factors = np.where(seen, factors_of(list(terms.T), seconds, units, ALIKE), scaled)
        for term in self._floored:
            if terms[:, term].any():
                least = FLOOR * np.median(seconds) / terms[:, term].max()
                factors[term] = max(factors[term], least)
        return [float(factor) for factor in factors]


class Learner:
    """The times of the engines of one model. `given`: where it starts, if anybody knows."""

    def __init__(self, given: CostModel | None) -> None:
        self._given = given is not None
        self._start = start = given or UNKNOWN
        load_s = start.token_bytes / start.load_bytes_per_s
        computed_s = max(0.0, start.prefill_token_s - load_s)
        self.prefill = Formula(
            [
                *(start.prefill_s, load_s, computed_s, start.prefill_pair_s),
                *(start.transfer(1), start.step(1, 0)),
            ],
            floored=(2, 4),
        )
        self.step = Formula([start.step_s, start.step_request_s, start.step_token_s], floored=(1,))
        self.handover = Formula([start.prefill_s + start.step_s, load_s])  # of 1, and of tokens
        self._decodes_s: deque[float] = deque(maxlen=WINDOW)
        self._prompts_s = start.prefill_s

    @property
    def knows_ttft(self) -> bool:
        """Whether a request may be refused by its prediction."""
        return self._given or self.prefill.fitted

    @property
    def knows_tbt(self) -> bool:
        """Likewise."""
        return self._given or self.step.fitted

    @property
    def usual_prefill_s(self) -> float:
        """Of a prompt of which nothing is known."""
        return self._prompts_s

    def cost(self) -> CostModel:
        """As it is known now."""
        fixed_s, load_s, computed_s, pair_s, copy_s, _ = self.prefill.factors()
        step_s, request_s, token_s = self.step.factors()
        token_bytes = self._start.token_bytes or 1
        return replace(
            self._start,
            prefill_s=fixed_s,
            prefill_token_s=load_s + computed_s,
            prefill_pair_s=pair_s,
            token_bytes=token_bytes,
            load_bytes_per_s=token_bytes / load_s if load_s else float("inf"),
            link_bytes_per_s=token_bytes / copy_s if copy_s else float("inf"),
            step_s=step_s,
            step_request_s=request_s,
            step_token_s=token_s,
        )

    def prefilled(self, terms: Sequence[float], seconds: float) -> None:
        """An engine took so long for prompts with this sum of `prefill_terms`."""
        self.prefill.observe(terms, seconds)
        if not terms[-1]:
            self._prompts_s += (seconds / terms[0] - self._prompts_s) / 4

    def handover_s(self, tokens: int) -> float:
        """From the end of a prefill to the first token of the engine that decodes."""
        fixed_s, token_s = self.handover.factors()
        return fixed_s + token_s * tokens

    def decoded(self, seconds: float) -> None:
        """A request took so long from its first token to its last."""
        self._decodes_s.append(seconds)

    def decode_s(self) -> float:
        """Nine of ten requests decode no longer than this."""
        if len(self._decodes_s) < FITTED_FROM:
            return DECODE_S
        return sorted(self._decodes_s)[len(self._decodes_s) * 9 // 10]
