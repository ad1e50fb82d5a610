"""The work at one real engine, as far as it can be seen, and the times that it teaches.

Life of a flight: add() → first_token() → streamed(), again and again → ended().

An engine computes several prompts in one step, so their first tokens come together. Such a burst is
one sample: the sum of its prompts, and the time since the burst before it.

Threads: one at a time.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Final

from kvstore.conductor.cost import CostModel
from kvstore.conductor.learn import Learner, prefill_terms

LATE_S: Final = 30.0  # a first token that is later than that, and than
LATE_TIMES: Final = 10.0  # so many times what was expected, will hardly come
BURST: Final = 0.05  # of a burst's time: first tokens that are closer belong to it
STEPS: Final = 16  # tokens of a stream that make one sample of the time between them


@dataclass(slots=True, eq=False, kw_only=True)
class Flight:
    """A request at an engine, with what was expected of it. Counts are of tokens."""

    learner: Learner
    tokens: int
    cached: int
    copied: int = 0
    sent_s: float
    due_s: float  # its first token
    timed: bool  # else nobody sees when its first token comes
    handed: bool = False  # another engine has computed its prompt
    has_media: bool = False  # Its tokens are an estimate, and fetching may take any time.
    first_s: float | None = None
    generated: int | None = None  # if its answer is whole, and counts them
    alone: bool = True  # the engine had no other request meanwhile
    steps: int = 0  # since `stepped_s`
    stepped_s: float = 0.0


@dataclass(slots=True)
class _Burst:
    learner: Learner
    began_s: float
    terms: list[list[float]] = field(default_factory=list)


class Queue:
    """Of one engine."""

    def __init__(self) -> None:
        self.flights: dict[Flight, None] = {}
        self.others_running = self.others_waiting = 0  # requests that did not come by this way
        self._last_s = 0.0  # when a prompt was done
        self._unseen_s = -1.0  # when there last was work whose end is not seen
        self._burst: _Burst | None = None

    def add(self, flight: Flight) -> None:
        """It is sent."""
        for other in self.flights:
            other.alone = flight.alone = False
        self.flights[flight] = None
        if not flight.timed and not flight.handed:
            self._unseen_s = max(self._unseen_s, flight.due_s)

    def report(self, running: int, waiting: int, ours: int) -> None:
        """What the engine says of itself, while `ours` of these came by this way."""
        others = max(0, running + waiting - ours)
        self.others_waiting = min(waiting, others)
        self.others_running = others - self.others_waiting

    def first_token(self, now: float, flight: Flight) -> None:
        """The first bytes of its answer have come."""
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
        if flight.has_media:  # The burst is no sample then.
            self._unseen_s = max(self._unseen_s, now)
        if not self._waiting(now):
            self._close_burst()

    def streamed(self, now: float, flight: Flight, tokens: int) -> None:
        """More of its answer has come."""
        flight.steps += tokens
        if flight.timed and flight.steps >= STEPS:
            terms = [1, len(self.flights) + self.others_running, self._contexts()]
            flight.learner.step.observe(terms, (now - flight.stepped_s) / flight.steps)
            flight.steps, flight.stepped_s = 0, now

    def ended(self, now: float, flight: Flight) -> None:
        """Nothing more comes."""
        del self.flights[flight]
        if flight.first_s is None:
            self._unseen_s = max(self._unseen_s, now)  # a part of its prompt may be computed
        elif flight.timed:
            if flight.steps or flight.stepped_s > flight.first_s:  # else it did not decode
                flight.learner.decoded(now - flight.first_s)
        elif (
            flight.generated
            and flight.alone
            and not (flight.handed or flight.has_media or self.others_running)
        ):
            terms = prefill_terms(flight.tokens, flight.cached, flight.copied, flight.generated - 1)
            flight.learner.prefilled(terms, now - flight.sent_s)

    def resumed(self, now: float) -> None:
        """The engine has slept until now. That time is no sample, and makes no token overdue."""
        for flight in self.flights:
            flight.alone, flight.steps, flight.stepped_s = False, 0, now
        self._last_s, self._unseen_s, self._burst = now, max(self._unseen_s, now), None

    def wait_s(self, now: float, cost: CostModel, usual_s: float) -> float:
        """Until it would begin with another prompt: those that wait, less what was done of
        them. If they should be done and are not, the engine is slower by so much.
        `usual_s`: what a prompt of another client takes."""
        requests = len(self.flights) + self.others_running
        queue_s = cost.step(requests, self._contexts()) - cost.step(0, 0)
        if waiting := self._waiting(now):
            work_s = sum(cost.prefill(each.tokens, each.cached) for each in waiting)
            queue_s += abs(work_s - (now - max(waiting[0].sent_s, self._last_s)))
        return queue_s + self.others_waiting * usual_s

    def overdue(self, now: float) -> bool:
        """Whether a first token is so late that it will hardly come."""
        timed = (each for each in self.flights if each.timed and not each.has_media)
        first = next((each for each in timed if each.first_s is None), None)
        if first is None:
            return False
        waited_s = now - max(first.sent_s, self._last_s)
        return waited_s > max(LATE_S, LATE_TIMES * (first.due_s - first.sent_s))

    def _close_burst(self) -> None:
        burst, self._burst = self._burst, None
        if burst is not None and self._unseen_s < burst.began_s and not self.others_waiting:
            terms = [sum(column) for column in zip(*burst.terms, strict=True)]
            burst.learner.prefilled(terms, self._last_s - burst.began_s)

    def _waiting(self, now: float) -> list[Flight]:
        """Those whose prompt is not computed yet, as far as can be seen."""
        return [
            flight
            for flight in self.flights
            if flight.first_s is None and not flight.handed and (flight.timed or now < flight.due_s)
        ]

    def _contexts(self) -> int:
        return sum(flight.tokens for flight in self.flights)
