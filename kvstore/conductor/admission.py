"""Whether a request is taken: not if a time predicted for it is longer than its objective.

none: all are taken. baseline: prefill's time on arrival; decode's only when the prompt is computed,
and that work is lost if it is too long. early: both on arrival, decode's as it is now. predictive:
both on arrival, decode's as it will be when this prompt is computed.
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
    """What users were promised, in seconds. Raises InvalidArgument."""

    ttft_s: float = 30.0  # to the first token
    tbt_s: float = 0.1  # between tokens

    def __post_init__(self) -> None:
        parse_seconds(self.ttft_s, "ttft_s")
        parse_seconds(self.tbt_s, "tbt_s")


class DecodeForecast:
    """How many requests will decode at a later moment, if each decodes for `decode_s`."""

    def __init__(self, decode_s: float) -> None:
        self._decode_s = decode_s
        self._starts: list[float] = []  # of all that decode or will, in order

    def start(self, start_s: float) -> None:
        """One that will begin, or began, then."""
        insort(self._starts, start_s)

    def finish(self, start_s: float) -> None:
        """One that was told to begin then is over."""
        del self._starts[bisect_left(self._starts, start_s)]

    def at(self, when_s: float, decode_s: float | None = None) -> int:
        """Begun by then, and not for longer than `decode_s`, which may be known better by now."""
        earliest = bisect_left(self._starts, when_s - (decode_s or self._decode_s))
        return bisect_right(self._starts, when_s) - earliest


def refuse_on_arrival(
    admission: str, objectives: Objectives, *, ttft_s: float, tbt_now_s: float, tbt_then_s: float
) -> str | None:
    """Why a request is not taken, by what is predicted for it; None: it is."""
    if admission == "none":
        return None
    if ttft_s > objectives.ttft_s:
        return "prefill"
    tbt_s = {"baseline": 0.0, "early": tbt_now_s, "predictive": tbt_then_s}[admission]
    return "decode" if tbt_s > objectives.tbt_s else None


def refuse_after_prefill(admission: str, objectives: Objectives, *, tbt_s: float) -> str | None:
    """The baseline's look at the decode instance; the others have looked on arrival."""
    return "decode, late" if admission == "baseline" and tbt_s > objectives.tbt_s else None


def hopeless(objectives: Objectives, cost: CostModel, tokens: int, cached_tokens: int = 0) -> str:
    """Why even an idle engine would miss an objective with such a prompt; empty if it would not."""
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
