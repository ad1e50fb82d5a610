"""Keeps Prometheus counters monotonic when they are sums over namespaces.

Such a sum falls when a namespace disappears. Prometheus would take that for a counter reset, and
count the remainder again. Any thread may call `adjust`.
"""

from __future__ import annotations

import threading
from collections.abc import Iterable
from typing import Any


class RisingCounters:
    """Keeps exported counters from decreasing, because Prometheus treats a decrease as a reset. If
    a series is missing from a scrape, its history is forgotten.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        # `_last` holds each counter's real value and exported value from the previous scrape.
        self._last: dict[tuple[str, ...], tuple[float, float]] = {}

    def adjust(self, families: Iterable[Any]) -> list[Any]:
        """Returns the metrics with each counter adjusted so that it never decreases."""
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
