"""Admission control rejects a request whose predicted TTFT or TBT would miss its objective.

The policies differ in when they check:

- none admits every request.
- baseline checks TTFT on arrival and TBT after the prefill, so a rejection can waste a prefill.
- early checks both on arrival, using the current decode load.
- predictive checks both on arrival, using the decode load forecast for the end of the prefill.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right, insort
from dataclasses import dataclass
from typing import Final

from kvstore.conductor.cost import CostModel
from kvstore.config import parse_seconds

ADMISSIONS: Final = ("none", "baseline", "early", "predictive")


@dataclass(frozen=True, slots=True)
class Objectives:
    """Holds the latency objectives (SLOs) in seconds. Raises InvalidArgument for invalid times."""

    ttft_s: float = 30.0  # TTFT is the time to the first token.
    tbt_s: float = 0.1  # TBT is the time between tokens.

    def __post_init__(self) -> None:
        parse_seconds(self.ttft_s, "ttft_s")
        parse_seconds(self.tbt_s, "tbt_s")


class DecodeForecast:
    """Predicts how many requests will be decoding at a future time.

    It assumes that every request decodes for `decode_s` seconds.
    """

    def __init__(self, decode_s: float) -> None:
        self._decode_s = decode_s
        # This sorted list has the decode start time of every admitted, unfinished request.
        self._starts: list[float] = []

    def start(self, start_s: float) -> None:
        """Adds a request that starts decoding at `start_s`, which may be in the future."""
        insort(self._starts, start_s)

    def finish(self, start_s: float) -> None:
        """Removes a request that was added with `start(start_s)`."""
        del self._starts[bisect_left(self._starts, start_s)]

    def at(self, when_s: float, decode_s: float | None = None) -> int:
        """Returns the number of requests that are expected to be decoding at `when_s`.

        Each request is assumed to decode for `decode_s` seconds, which defaults to the value given
        to the constructor.
        """
        earliest = bisect_left(self._starts, when_s - (decode_s or self._decode_s))
        return bisect_right(self._starts, when_s) - earliest


def refuse_on_arrival(
    admission: str, objectives: Objectives, *, ttft_s: float, tbt_now_s: float, tbt_then_s: float
) -> str | None:
    """Returns the overloaded stage ("prefill" or "decode"), or None to admit the request."""
    if admission == "none":
        return None
    if ttft_s > objectives.ttft_s:
        return "prefill"
    tbt_s = {"baseline": 0.0, "early": tbt_now_s, "predictive": tbt_then_s}[admission]
    return "decode" if tbt_s > objectives.tbt_s else None


def refuse_after_prefill(admission: str, objectives: Objectives, *, tbt_s: float) -> str | None:
    """Returns the reason to reject a request after its prefill, or None to let it decode.

    Only the "baseline" admission policy rejects requests this late. It does so if the predicted
    time between tokens exceeds the SLO.
    """
    return "decode, late" if admission == "baseline" and tbt_s > objectives.tbt_s else None


def why_unattainable(
    objectives: Objectives, cost: CostModel, tokens: int, cached_tokens: int = 0
) -> str:
    """Returns why this prompt would miss a latency SLO even on an idle engine, or else ""."""
    first_s, next_s = cost.prefill(tokens, cached_tokens), cost.step(1, tokens)
    for what, expected_s, limit_s in (
        ("the first token is expected after", first_s, objectives.ttft_s),
        ("the time between tokens is expected to be", next_s, objectives.tbt_s),
    ):
        if expected_s > limit_s:
            return (
                f"even on an idle engine {what} {expected_s:,.3f} s with a prompt of "
                f"{tokens:,} tokens, and the limit is {limit_s} s"
            )
    return ""
