"""When a client's soft pins end at nodes before 0.5. These have only pins that hold, so the client
bounds them in time and in bytes. Pure: the caller has the clock and the lock.
"""

from __future__ import annotations

import heapq
import itertools
from collections.abc import Iterable


class SoftPins:
    """Where they take too many bytes, those that would end first end now."""

    def __init__(self) -> None:
        self._pins: dict[str | bytes, tuple[int, int]] = {}  # by name: its number, and its bytes
        self._by_deadline: list[tuple[float, int, str | bytes]] = []  # a heap; forgotten ones too
        self._numbers = itertools.count()
        self._bytes = 0

    def add(self, name: str | bytes, size: int, deadline: float) -> None:
        """It has been pinned."""
        self.forget([name])
        self._pins[name] = (number := next(self._numbers)), size
        self._bytes += size
        heapq.heappush(self._by_deadline, (deadline, number, name))

    def forget(self, names: Iterable[str | bytes]) -> None:
        """They have been removed, and their pins with them."""
        self._bytes -= sum(self._pins.pop(name, (0, 0))[1] for name in names)

    def take_ended(self, now: float, bytes_max: float) -> list[str | bytes]:
        """The names to unpin."""
        ended = []
        while self._by_deadline and (self._by_deadline[0][0] <= now or self._bytes > bytes_max):
            _, number, name = heapq.heappop(self._by_deadline)
            if name in self._pins and self._pins[name][0] == number:
                self.forget([name])
                ended.append(name)
        return ended
