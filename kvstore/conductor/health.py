"""An engine's health: one named state, and the table of its transitions.

A request never marks an engine as down by itself, since the fault may be the request's. A broken
connection makes the engine suspect until a probe has decided. An error counts against it only if
another engine then answers the same request.

Pure: events and `now` go in, and states come out. Threads: one changes it, and any may read it.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from enum import Enum, IntEnum, auto
from typing import Final

BUSY_S: Final = 1.0  # An engine that has turned a request away is passed over for so long.
DOWN_S: Final = 10.0  # An engine stays down for so long after its last failure.
TRIAL_S: Final = 60.0  # A stalled engine gets one prompt in this time.
STRIKES_MAX: Final = 3  # So many errors in a row, of requests that others answered, are a failure.
ABANDONED_MAX: Final = 3  # So many clients in a row that wait in vain mean that it has stalled.


class State(IntEnum):
    """In the order in which engines are preferred."""

    HEALTHY = auto()
    ON_TRIAL = auto()  # It had stalled, and may have one prompt as if it were healthy.
    BUSY = auto()  # It has just said that it has no room.
    SUSPECT = auto()  # An answer was late or broke off, and no probe has passed since.
    STALLED = auto()  # It passes its probes, but gives no first tokens.
    ASLEEP = auto()  # It says that it sleeps or is paused, so requests would wait there.
    DOWN = auto()  # It has failed a probe, or fails requests that others answer.

    @property
    def rank(self) -> State:
        """Engines of the lowest rank get the requests."""
        return State.HEALTHY if self is State.ON_TRIAL else self

    @property
    def up(self) -> bool:
        """Whether the engine is expected to compute."""
        return self in (State.HEALTHY, State.BUSY, State.SUSPECT)


class Event(Enum):
    """What is observed of an engine."""

    PROBE_PASSED = auto()
    FAILED = auto()  # A probe has failed, or the engine has STRIKES_MAX strikes.
    NO_ANSWER = auto()  # An answer is late, or a connection has failed.
    NO_ROOM = auto()
    SLEEPS = auto()
    AWAKE = auto()
    NO_TOKENS = auto()  # A first token is far overdue, or ABANDONED_MAX clients have left.
    SENT = auto()  # It has got a prompt whose first token will be observed.
    FIRST_TOKEN = auto()


# For each event, the states in which it has an effect, and the state that follows.
TRANSITIONS: Final[Mapping[Event, tuple[set[State], State]]] = {
    Event.PROBE_PASSED: ({State.SUSPECT, State.DOWN}, State.HEALTHY),
    Event.FAILED: (set(State), State.DOWN),
    Event.NO_ANSWER: ({State.HEALTHY, State.BUSY}, State.SUSPECT),
    Event.NO_ROOM: ({State.HEALTHY, State.BUSY}, State.BUSY),
    Event.SLEEPS: (set(State) - {State.DOWN}, State.ASLEEP),
    Event.AWAKE: ({State.ASLEEP}, State.HEALTHY),
    Event.NO_TOKENS: ({State.HEALTHY, State.BUSY, State.SUSPECT}, State.STALLED),
    Event.SENT: ({State.ON_TRIAL, State.STALLED}, State.STALLED),
    Event.FIRST_TOKEN: ({State.ON_TRIAL, State.STALLED}, State.HEALTHY),
}


class Health:
    """The state of one engine, and the counts that lead to events."""

    def __init__(self) -> None:
        self._state, self._since_s = State.HEALTHY, -math.inf
        self.errors = 0  # since its last good answer, whoever was at fault
        self._strikes = 0  # those of them whose request another engine has answered
        self._abandoned = 0  # clients that waited in vain since its last first token

    def state(self, now: float) -> State:
        """Two states end with time alone."""
        if self._state is State.BUSY and now >= self._since_s + BUSY_S:
            return State.HEALTHY
        if self._state is State.STALLED and now >= self._since_s + TRIAL_S:
            return State.ON_TRIAL
        return self._state

    def observe(self, event: Event, now: float) -> None:
        """Makes the event's transition. Nothing else changes the state."""
        state, (sources, target) = self.state(now), TRANSITIONS[event]
        if event in (Event.FIRST_TOKEN, Event.FAILED, Event.SLEEPS):
            self._abandoned = 0
        too_early = event is Event.PROBE_PASSED and now < self._since_s + DOWN_S
        if state in sources and not (state is State.DOWN and too_early):
            self._state, self._since_s = target, now

    def count_answer(self) -> None:
        """Records that it has computed an answer."""
        self.errors = self._strikes = 0

    def count_error(self) -> None:
        """Records that a request has failed there, perhaps by the request's own fault."""
        self.errors += 1

    def count_strike(self) -> bool:
        """Records that another engine has answered such a request. Returns whether that is FAILED.
        An engine that has answered something since is not blamed."""
        self._strikes = min(self._strikes + 1, self.errors)
        return self._strikes >= STRIKES_MAX

    def count_abandoned(self) -> bool:
        """Records that a client left when its first token was due. Returns whether that is
        NO_TOKENS."""
        self._abandoned += 1
        return self._abandoned >= ABANDONED_MAX
