"""Estimates the queue of one real engine, and collects timing samples for the cost model.

The caller reports each request through `add`, `first_token`, `streamed` (repeatedly) and `ended`.

An engine prefills several prompts in one step, so their first tokens arrive in a burst. Each burst
is one sample, made of the sum of its prompts and the time since the previous burst. The classes are
not thread-safe.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Final

from kvstore.conductor.cost import CostModel
from kvstore.conductor.learn import Learner, prefill_terms

# An engine may be considered stalled only after its first token has taken this many seconds.
LATE_S: Final = 30.0
# An engine may be considered stalled only after 10 times the predicted TTFT has passed.
LATE_TIMES: Final = 10.0
# Prefills count as one batch if their end times differ by at most 5% of the prefill time.
BURST: Final = 0.05
# Each measurement of the time between tokens is an average over at least this many tokens.
STEPS: Final = 16


@dataclass(slots=True, eq=False, kw_only=True)
class Flight:
    """Tracks one in-flight request at an engine."""

    learner: Learner
    tokens: int  # `tokens` is the length of the prompt.
    cached: int  # `cached` is the number of prompt tokens that are expected to be cache hits.
    copied: int = 0  # `copied` is the number of cached tokens whose KV comes from another node.
    sent_s: float
    due_s: float  # `due_s` is the predicted arrival time of the first token.
    # `timed` is True if the conductor can measure the TTFT, for example in a streamed response.
    timed: bool
    handed: bool = False  # `handed` is True if another engine has run the request's prefill.
    # A prompt with media is not used to calibrate TTFT predictions, as downloads take extra time.
    has_media: bool = False
    first_s: float | None = None
    # `generated` is the number of output tokens, read from the `usage` of a non-streamed response.
    generated: int | None = None
    alone: bool = True  # `alone` stays True while no other request overlaps this one at the engine.
    # `steps` is the number of decode steps since the decode speed was last measured.
    steps: int = 0
    stepped_s: float = 0.0


@dataclass(slots=True)
class _Burst:
    learner: Learner
    began_s: float
    terms: list[list[float]] = field(default_factory=list)


class Queue:
    """Tracks the in-flight requests of one engine."""

    def __init__(self) -> None:
        self.flights: dict[Flight, None] = {}
        # These fields count the requests that other clients have sent directly to the engine.
        self.others_running = self.others_waiting = 0
        self._last_s = 0.0  # `_last_s` is the time when the most recent prefill finished.
        # Prefill timings from before this time are discarded, because other work distorted them.
        self._distorted_until_s = -1.0
        self._burst: _Burst | None = None

    def add(self, flight: Flight) -> None:
        """Records that a request has been sent to the engine."""
        for other in self.flights:
            other.alone = flight.alone = False
        self.flights[flight] = None
        if not flight.timed and not flight.handed:
            self._distorted_until_s = max(self._distorted_until_s, flight.due_s)

    def report(self, running: int, waiting: int, ours: int) -> None:
        """Records how many requests other clients have sent directly to the engine.

        `running` and `waiting` are the engine's totals. This conductor's share is `ours`.
        """
        others = max(0, running + waiting - ours)
        self.others_waiting = min(waiting, others)
        self.others_running = others - self.others_waiting

    def first_token(self, now: float, flight: Flight) -> None:
        """Records that a request's first token has arrived, and calibrates TTFT predictions."""
        flight.first_s = flight.stepped_s = now
        if not flight.timed:
            return
        if flight.handed:
            if not flight.has_media:
                flight.learner.handover.observe([1, flight.tokens], now - flight.sent_s)
            return
        burst = self._burst
        if burst is not None and now - self._last_s > BURST * (self._last_s - burst.began_s):
            self._close_burst()
        if self._burst is None:
            sent_s = min(each.sent_s for each in (flight, *self._waiting(now)))
            self._burst = _Burst(flight.learner, max(sent_s, self._last_s))
        self._burst.terms.append(prefill_terms(flight.tokens, flight.cached, flight.copied))
        self._last_s = now
        # The TTFT of a media request includes a download, so it is useless for predictions.
        if flight.has_media:
            self._distorted_until_s = max(self._distorted_until_s, now)
        if not self._waiting(now):
            self._close_burst()

    def streamed(self, now: float, flight: Flight, tokens: int) -> None:
        """Counts the newly arrived tokens of a response, to measure the time between tokens."""
        flight.steps += tokens
        if flight.timed and flight.steps >= STEPS:
            terms = [1, len(self.flights) + self.others_running, self._context_tokens()]
            flight.learner.step.observe(terms, (now - flight.stepped_s) / flight.steps)
            flight.steps, flight.stepped_s = 0, now

    def ended(self, now: float, flight: Flight) -> None:
        """Stops tracking a finished or failed request. If its measured duration is reliable, it is
        used to improve later predictions.
        """
        del self.flights[flight]
        if flight.first_s is None:
            # An aborted prefill may have delayed other prefills, so discard their timings.
            self._distorted_until_s = max(self._distorted_until_s, now)
        elif flight.timed:
            # Record the decode time only if the response had more than one token.
            if flight.steps or flight.stepped_s > flight.first_s:
                flight.learner.decoded(now - flight.first_s)
        elif (
            flight.generated
            and flight.alone
            and not (flight.handed or flight.has_media or self.others_running)
        ):
            terms = prefill_terms(flight.tokens, flight.cached, flight.copied, flight.generated - 1)
            flight.learner.prefilled(terms, now - flight.sent_s)

    def resumed(self, now: float) -> None:
        """Restarts the timers when the engine wakes, so that sleep does not count as latency."""
        for flight in self.flights:
            flight.alone, flight.steps, flight.stepped_s = False, 0, now
        self._last_s, self._distorted_until_s, self._burst = (
            now,
            max(self._distorted_until_s, now),
            None,
        )

    def wait_s(self, now: float, cost: CostModel, usual_s: float) -> float:
        """Predicts how long a new prompt would wait in this engine's queue.

        Requests that bypassed the conductor have unknown prompt lengths. Each of those requests is
        assumed to take `usual_s` seconds.
        """
        requests = len(self.flights) + self.others_running
        queue_s = cost.step(requests, self._context_tokens()) - cost.step(0, 0)
        if waiting := self._waiting(now):
            work_s = sum(cost.prefill(each.tokens, each.cached) for each in waiting)
            # A prefill that is already 2 s late is assumed to need another 2 s, hence the abs().
            queue_s += abs(work_s - (now - max(waiting[0].sent_s, self._last_s)))
        return queue_s + self.others_waiting * usual_s

    def overdue(self, now: float) -> bool:
        """Returns whether a first token is so late that the engine has probably stalled."""
        timed = (each for each in self.flights if each.timed and not each.has_media)
        first = next((each for each in timed if each.first_s is None), None)
        if first is None:
            return False
        waited_s = now - max(first.sent_s, self._last_s)
        return waited_s > max(LATE_S, LATE_TIMES * (first.due_s - first.sent_s))

    def _close_burst(self) -> None:
        burst, self._burst = self._burst, None
        if (
            burst is not None
            and self._distorted_until_s < burst.began_s
            and not self.others_waiting
        ):
            terms = [sum(column) for column in zip(*burst.terms, strict=True)]
            burst.learner.prefilled(terms, self._last_s - burst.began_s)

    def _waiting(self, now: float) -> list[Flight]:
        """Returns the requests that are probably still waiting for their first token."""
        return [
            flight
            for flight in self.flights
            if flight.first_s is None and not flight.handed and (flight.timed or now < flight.due_s)
        ]

    def _context_tokens(self) -> int:
        return sum(flight.tokens for flight in self.flights)
