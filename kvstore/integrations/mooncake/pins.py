"""Expires soft pins on the client side, for nodes older than release 0.5.

Those nodes never end a pin on their own, so the client limits the duration and total size of its
soft pins. The caller supplies the time and does the locking.
"""

from __future__ import annotations

import heapq
import itertools
from collections.abc import Iterable


class SoftPins:
    """Tracks one client's soft pins, which protect objects from eviction for a limited time.

    If too many bytes are pinned, the pins that are closest to expiry are released early.
    """

    def __init__(self) -> None:
        # `_pins` maps an object's name to the pin's sequence number and the object's size.
        self._pins: dict[str | bytes, tuple[int, int]] = {}
        # This heap may still contain entries for pins that were replaced or removed.
        self._by_deadline: list[tuple[float, int, str | bytes]] = []
        self._numbers = itertools.count()
        self._bytes = 0

    def add(self, name: str | bytes, size: int, deadline: float) -> None:
        """Records that an object is pinned until `deadline`, replacing any earlier deadline."""
        self.forget([name])
        self._pins[name] = (number := next(self._numbers)), size
        self._bytes += size
        heapq.heappush(self._by_deadline, (deadline, number, name))

    def forget(self, names: Iterable[str | bytes]) -> None:
        """Stops tracking the pins of objects that have been removed."""
        self._bytes -= sum(self._pins.pop(name, (0, 0))[1] for name in names)

    def take_ended(self, now: float, bytes_max: float) -> list[str | bytes]:
        """Returns the names of the objects whose pins have expired, and stops tracking them.

        If more than `bytes_max` bytes are pinned, some pins expire early.
        """
        ended = []
        while self._by_deadline and (self._by_deadline[0][0] <= now or self._bytes > bytes_max):
            _, number, name = heapq.heappop(self._by_deadline)
            if name in self._pins and self._pins[name][0] == number:
                self.forget([name])
                ended.append(name)
        return ended
