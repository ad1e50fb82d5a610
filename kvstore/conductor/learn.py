"""Learns a cost model online from the latencies of the requests that the conductor serves.

Each formula is a weighted sum of terms, fitted to the latest samples. The fit minimises the
absolute relative error, so outliers such as a warm-up or an unexpected cache hit have little
effect. The classes are not thread-safe.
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

WINDOW: Final = 200  # Each latency formula is fitted to at most this many recent measurements.
# A full regression needs this many samples. Until then, only one overall scale factor is learned.
FITTED_FROM: Final = 5
ROUNDS: Final = 5  # A fit runs this many rounds of iteratively reweighted least squares.
# A latency sample gets less weight in the fit if it is more than 5% away from the prediction.
NOISE: Final = 0.05
# This `rcond` value for numpy's lstsq keeps the fit stable when terms are nearly collinear.
ALIKE: Final = 0.005
# `FLOOR` keeps learned costs above zero, so that cache hits and load always affect routing.
FLOOR: Final = 0.01
# The default cost model describes no real hardware, so it is never used to reject requests.
# The default costs are invented. They make routing prefer cache hits and lightly loaded engines.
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
    """Returns the regression features for predicting the duration of one prefill.

    A non-streamed request can only be timed as a whole, including its decode steps. For such a
    request, pass the number of decode steps as `steps`.
    """
    return [1, tokens, tokens - cached, tokens * tokens - cached * cached, copied, steps]


class Formula:
    """A linear regression model that predicts a duration.

    start: the initial weights.

    floored: the indices of the weights that must stay positive.
    """

    def __init__(self, start: Sequence[float], floored: Sequence[int] = ()) -> None:
        self._start, self._floored = np.array(start, float), floored
        self._samples: deque[list[float]] = deque(maxlen=WINDOW)
        self._factors: list[float] = list(start)
        self._fresh = 0  # `_fresh` counts the samples added since the last fit.

    @property
    def fitted(self) -> bool:
        """Returns whether enough samples have been collected for a full regression."""
        return len(self._samples) >= FITTED_FROM

    def observe(self, terms: Sequence[float], seconds: float) -> None:
        """Records a sample, unless its duration is zero or negative."""
        if seconds > 0:
            self._samples.append([*terms, seconds])
            self._fresh += 1

    def factors(self) -> list[float]:
        """Returns the fitted weights. A fit takes about 1 ms, so the previous result is reused
        until 5% of the samples are new.
        """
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
    """Learns one model's prefill and decode times. `given` is an optional initial cost model."""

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
        # The time of a KV handover is modelled as a fixed cost plus a cost per token.
        self.handover = Formula([start.prefill_s + start.step_s, load_s])
        self._decodes_s: deque[float] = deque(maxlen=WINDOW)
        self._mean_prefill_s = start.prefill_s

    @property
    def knows_ttft(self) -> bool:
        """Returns whether the TTFT prediction is reliable enough for admission control."""
        return self._given or self.prefill.fitted

    @property
    def knows_tbt(self) -> bool:
        """Returns whether the TBT prediction is reliable enough for admission control."""
        return self._given or self.step.fitted

    @property
    def usual_prefill_s(self) -> float:
        """Returns the average prefill time, as an estimate for prompts of unknown length."""
        return self._mean_prefill_s

    def cost(self) -> CostModel:
        """Returns the cost model with the coefficients that have been learned so far."""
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
        """Records how long a batch of prefills took.

        `terms` has the regression features from `prefill_terms`, summed over the batch's prompts.
        """
        self.prefill.observe(terms, seconds)
        if not terms[-1]:
            self._mean_prefill_s += (seconds / terms[0] - self._mean_prefill_s) / 4

    def handover_s(self, tokens: int) -> float:
        """Predicts the time from the end of a prefill to the decode engine's first token."""
        fixed_s, token_s = self.handover.factors()
        return fixed_s + token_s * tokens

    def decoded(self, seconds: float) -> None:
        """Records the time from a request's first token to its last."""
        self._decodes_s.append(seconds)

    def decode_s(self) -> float:
        """Returns the p90 of recent decode times. With too few samples, returns DECODE_S."""
        if len(self._decodes_s) < FITTED_FROM:
            return DECODE_S
        return sorted(self._decodes_s)[len(self._decodes_s) * 9 // 10]
