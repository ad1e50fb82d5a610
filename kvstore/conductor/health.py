"""Whether an engine should get requests.

    failed() → others are asked → recovered()
    silent() → others are asked, and now and then it → first_token()

Threads: one at a time.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Final

DOWN_S: Final = 10.0  # an engine that failed is left out so long at least
REFUSED_MAX: Final = 3  # different requests in a row: then it is no request's fault
LEFT_MAX: Final = 3  # clients in a row that waited in vain: then it is no client's haste
RETRY_S: Final = 60.0  # between two requests to an engine that gives no first tokens


class Health:
    """Of one engine."""

    def __init__(self) -> None:
        self.sent_s = -math.inf  # when a request went there
        self._left = 0  # clients that waited in vain, since a first token came
        self._silent_until_s: float | None = None  # it gives no first tokens; ask it again then
        self._away_until_s: float | None = None  # it has failed, and stays out until then at least
        self._late = False  # it has just not answered, and has given no sign of life since
        self._refused = set[int]()  # requests, since one was answered

    @property
    def away(self) -> bool:
        """Whether it has failed, and has not recovered, or gives no first tokens."""
        return self._away_until_s is not None or self._silent_until_s is not None

    def doubts(self, now: float, retried: bool = False) -> tuple[bool, ...]:
        """What speaks against it, the weightiest first. A request that was tried elsewhere should
        go to an engine that has answered its last one."""
        silent = self._silent_until_s is not None and now < self._silent_until_s
        return self._away_until_s is not None, silent, self._late, retried and bool(self._refused)

    def sent(self, now: float) -> None:
        """A request goes there."""
        self.sent_s = now
        if self._silent_until_s is not None:
            self._silent_until_s = now + RETRY_S

    def first_token(self) -> bool:
        """One has come. Whether the engine was silent until now."""
        silent, self._silent_until_s, self._left = self._silent_until_s is not None, None, 0
        return silent

    def left(self) -> None:
        """A client has left when its first token was due."""
        self._left += 1

    def failed(self, now: float) -> bool:
        """It does not answer. Whether that is news."""
        news = self._away_until_s is None
        self._late, self._away_until_s = False, now + DOWN_S
        if news:
            self._silent_until_s, self._left = None, 0
        return news

    def late(self) -> None:
        """It has not answered a small question: others are preferred until it is looked at."""
        self._late = True

    def refused(self, request: int) -> bool:
        """It has answered a request with an error of its own. Whether it should count as failed:
        it did so with several, and has answered none. `request`: a number that tells them apart."""
        if len(self._refused) < REFUSED_MAX:
            self._refused.add(request)
        return len(self._refused) == REFUSED_MAX

    def answered(self) -> None:
        """It has computed something."""
        self._refused.clear()

    def recovered(self, now: float) -> bool:
        """It says that it is well. Whether it is back by that: not right after a failure."""
        self._late = False
        if self._away_until_s is None or self._away_until_s > now:
            return False
        self._away_until_s = None
        return True

    def silent(self, now: float, overdue: bool = False) -> bool:
        """Whether it is news that it gives no first tokens, whatever else it answers. `overdue`:
        one is far too late."""
        if self.away or not (overdue or self._left >= LEFT_MAX):
            return False
        self._silent_until_s = now + RETRY_S
        return True


def fittest(healths: Sequence[Health], now: float, retried: bool = False) -> list[int]:
    """The places of those with the least against them; all, if each is away."""
    doubts = [health.doubts(now, retried) for health in healths]
    least = min(doubts, default=())
    return [i for i, each in enumerate(doubts) if each == least]
