"""Holds the proxy's Prometheus metrics. The event loop writes, and the metrics thread reads."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any, Final

from prometheus_client.core import CounterMetricFamily, HistogramMetricFamily

from kvstore.daemon.metrics import CONDUCTOR_COUNTERS, CONDUCTOR_TOKENS, conductor_figures

MORE_COUNTERS: Final = {
    "disaggregated": "Requests whose prompt a prefill engine has computed for another engine",
    "wasted_tokens": "Prompt tokens that a prefill engine computed for a request that got no token",
    "replicated": "Prefixes whose copy to an engine's node the master has ordered",
}
RATIOS: Final = (0.25, 0.5, 0.8, 1.0, 1.25, 2.0, 4.0, float("inf"))


class Figures:
    """Holds the conductor's Prometheus counters, in dicts that are keyed by metric name."""

    def __init__(self) -> None:
        self.counts = dict.fromkeys(CONDUCTOR_COUNTERS, 0)
        self.tokens = dict.fromkeys(CONDUCTOR_TOKENS, 0)
        self.more = dict.fromkeys(MORE_COUNTERS, 0)
        self._ratios, self._sum = dict.fromkeys(RATIOS, 0), 0.0

    def first_token(self, observed_s: float, expected_s: float) -> None:
        """Adds the ratio of observed to predicted TTFT to the histogram."""
        ratio = observed_s / max(expected_s, 1e-6)
        self._sum += ratio
        for bound in RATIOS:
            self._ratios[bound] += ratio <= bound

    def families(self, engines: Mapping[str, Mapping[str, int]]) -> Iterator[Any]:
        """Yields the Prometheus metric families. `engines` maps each URL to its engine's counts."""
        yield from conductor_figures(dict(self.counts), dict(self.tokens), engines)
        for name, words in MORE_COUNTERS.items():
            yield CounterMetricFamily(f"kvstore_conductor_{name}", words, value=self.more[name])
        buckets = [(str(le).replace("inf", "+Inf"), count) for le, count in self._ratios.items()]
        words = "The observed time to the first token over the predicted one"
        yield HistogramMetricFamily("kvstore_conductor_ttft_ratio", words, buckets, self._sum)
