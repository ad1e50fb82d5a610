"""Keeps counters from falling when a namespace ends that was one part of their sum. Prometheus
would take the fall for a restart, and count the rest of the sum again. Threads: any.
"""

from __future__ import annotations

import threading
from collections.abc import Iterable
from typing import Any


class RisingCounters:
    """It remembers only the series of the last scrape."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._last: dict[tuple[str, ...], tuple[float, float]] = {}  # as summed, and as shown

    def adjust(self, families: Iterable[Any]) -> list[Any]:
        """Returns these metrics, with each counter raised by all that it has fallen."""
        with self._lock:
            families = list(families)
            last, self._last = self._last, {}
            for family in families:
                for i, sample in enumerate(family.samples if family.type == "counter" else ()):
                    series = (sample.name, *sample.labels.values())
                    summed, shown = last.get(series, (0, 0))
                    shown += max(0, sample.value - summed)
                    self._last[series] = sample.value, shown
                    family.samples[i] = sample._replace(value=shown)
        return families
