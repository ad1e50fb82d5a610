"""Defines the state machine for an engine's health.

One failed request never marks an engine as down, because the request may be at fault. A broken
connection makes the engine suspect until the next probe. An error counts against an engine only if
another engine then answers the same request.

The caller passes in the time. One thread may update the state, and any thread may read it.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from enum import Enum, IntEnum, auto
from typing import Final

BUSY_S: Final = 1.0  # An engine that has reported overload is avoided for this long.
DOWN_S: Final = 10.0  # An engine stays down for at least this long after its last failure.
# Every TRIAL_S seconds, a stalled engine gets one request to test whether it has recovered.
TRIAL_S: Final = 60.0
# An engine is marked down after it fails this many valid requests in a row.
STRIKES_MAX: Final = 3
# If this many clients in a row give up on a late response, the engine is marked as stalled.
ABANDONED_MAX: Final = 3


class State(IntEnum):
    """Lists an engine's health states, from the most to the least preferred for routing."""

    HEALTHY = auto()
    ON_TRIAL = auto()  # The engine has stalled, and gets one request to test its recovery.
    BUSY = auto()  # The engine has just reported overload.
    # A response was late or truncated, so the engine must pass a health check again.
    SUSPECT = auto()
    STALLED = auto()  # The engine passes health checks, but new requests get no tokens.
    ASLEEP = auto()  # The engine is asleep or paused, so requests would wait there.
    DOWN = auto()  # A health check or several valid requests have failed on this engine.

    @property
    def rank(self) -> State:
        """Returns the state that routing uses to compare engines.

        An engine on trial is treated as healthy, so that it gets a request and can prove itself.
        """
        return State.HEALTHY if self is State.ON_TRIAL else self

    @property
    def up(self) -> bool:
        """Returns whether an engine in this state is expected to serve requests."""
        return self in (State.HEALTHY, State.BUSY, State.SUSPECT)


class Event(Enum):
    """Lists the observations that can change an engine's health state."""

    PROBE_PASSED = auto()
    FAILED = auto()  # A health check failed, or STRIKES_MAX valid requests failed in a row.
    NO_ANSWER = auto()  # A response is late, or a connection has failed.
    NO_ROOM = auto()
    SLEEPS = auto()
    AWAKE = auto()
    # The engine is very late with a first token, or several clients gave up waiting.
    NO_TOKENS = auto()
    # The SENT event occurs when the conductor sends the engine a generation request.
    SENT = auto()
    FIRST_TOKEN = auto()


# `TRANSITIONS` maps each event to (the states in which it has an effect, the new state).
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
    """Holds the health state and the failure counters of one engine."""

    def __init__(self) -> None:
        self._state, self._since_s = State.HEALTHY, -math.inf
        # `errors` counts the requests in a row that ended in a server error or a disconnect.
        self.errors = 0
        # `_strikes` counts requests that failed on this engine but then succeeded on another.
        self._strikes = 0
        # `_abandoned` counts consecutive clients that gave up waiting for their first token.
        self._abandoned = 0

    def state(self, now: float) -> State:
        """Returns the engine's state at time `now`. The BUSY and STALLED states time out."""
        if self._state is State.BUSY and now >= self._since_s + BUSY_S:
            return State.HEALTHY
        if self._state is State.STALLED and now >= self._since_s + TRIAL_S:
            return State.ON_TRIAL
        return self._state

    def observe(self, event: Event, now: float) -> None:
        """Applies the event's entry in TRANSITIONS. No other method changes the state."""
        state, (sources, target) = self.state(now), TRANSITIONS[event]
        if event in (Event.FIRST_TOKEN, Event.FAILED, Event.SLEEPS):
            self._abandoned = 0
        too_early = event is Event.PROBE_PASSED and now < self._since_s + DOWN_S
        if state in sources and not (state is State.DOWN and too_early):
            self._state, self._since_s = target, now

    def count_answer(self) -> None:
        """Records a successful response, which resets the engine's error counters."""
        self.errors = self._strikes = 0

    def count_error(self) -> None:
        """Counts a failed request, regardless of whether the engine or the request was at fault."""
        self.errors += 1

    def count_strike(self) -> bool:
        """Records that a request failed on this engine but succeeded on another.

        Returns True if the caller should now mark this engine as down.
        """
        self._strikes = min(self._strikes + 1, self.errors)
        return self._strikes >= STRIKES_MAX

    def count_abandoned(self) -> bool:
        """Counts a client that gave up waiting for a late response.

        Returns True if too many clients in a row gave up. The caller then reports Event.NO_TOKENS.
        """
        self._abandoned += 1
        return self._abandoned >= ABANDONED_MAX
