"""Reports the connector's statistics to vLLM's log and to Prometheus."""

from __future__ import annotations

import os
from typing import Any, Final

from vllm.distributed.kv_transfer.kv_connector.v1.metrics import (
    KVConnectorPromMetrics,
    KVConnectorStats,
)

_COUNTS: Final = {
    "blocks_asked_for": "Blocks whose load from the store was begun, over all ranks.",
    "blocks_lost": "Blocks that failed to load from the store, over all ranks.",
    "blocks_to_save": "Blocks whose save to the store was begun, over all ranks.",
    "saves_failed": "Saves of which not every block reached the store, over all ranks.",
    "handovers": "Requests whose prompt another engine has computed and announced.",
    "handovers_missed": "Handed-over requests whose blocks did not all reach the store in time.",
    "loaded_bytes": "Bytes that were loaded from the store, over all ranks.",
    "saved_bytes": "Bytes that were new to the store and reached it, over all ranks.",
}
_TIMES: Final = {
    "load_seconds": "Time from the start of a request's load to its end, on each rank.",
    "save_seconds": "Time from the start of a request's save in one step to its end, on each rank.",
}
_PINNING_GAUGES: Final = {
    "mapped_bytes": "The full size of the pools on its host that a rank's GPU uses.",
    "pinned_bytes": "The part of these pools that the rank has pinned; the CPU copies the rest.",
    "pin_gpu_bytes": "The GPU memory that the rank's pins have taken.",
}
# Under this stats key, each worker reports how much host memory it has page-locked for its GPU.
PINS: Final = "pins"
_BUCKETS_S: Final = (0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1, 2.5, 5, 10)
# This entry of the scheduler's stats holds the labels of the vllm:kvstore_info metric.
IDENTITY: Final = "identity"
# This entry of the stats lists the namespaces that an engine reads in addition to its own.
OTHER_SPLITS: Final = "other_splits"
_IDENTITY_LABELS: Final = ("namespace", "node", "host", "groups")


class Stats(KVConnectorStats):
    """Holds the connector's recent counts and transfer times. vLLM logs them every ten seconds."""

    def is_empty(self) -> bool:
        return not any(self.data.values())

    def reset(self) -> None:
        self.data.clear()

    def add(self, name: str, value: Any) -> None:
        """Adds a number to a counter, or appends a list of timings to the existing ones."""
        if not value:
            return
        if isinstance(value, list):
            self.data.setdefault(name, []).extend(value)
        else:
            self.data[name] = self.data.get(name, 0) + value

    def aggregate(self, other: KVConnectorStats) -> KVConnectorStats:
        for name, value in other.data.items():
            if name == IDENTITY:
                self.data[name] = value
            elif name == PINS:
                self.data[name] = self.data.get(name, {}) | value
            else:
                self.add(name, value)
        return self

    def reduce(self) -> dict[str, int | float]:
        """Summarizes the stats for vLLM's log line."""
        line: dict[str, int | float] = {}
        for verb, moved in (("load", "loaded"), ("save", "saved")):
            if times := self.data.get(f"{verb}_seconds"):
                # vLLM's log line does not name the connector, so put "kvstore" in this key.
                line[f"kvstore_{verb}s"] = len(times)
                line[f"{moved}_MiB"] = round(self.data.get(f"{moved}_bytes", 0) / (1 << 20), 2)
                line[f"{verb}_mean_ms"] = round(1000 * sum(times) / len(times), 2)
                line[f"{verb}_max_ms"] = round(1000 * max(times), 2)
        counts = [name for name in _COUNTS if name in self.data and not name.endswith("_bytes")]
        return line | {name: self.data[name] for name in counts}


class Metrics(KVConnectorPromMetrics):
    """Exports the connector's counters, gauges and latency histograms on vLLM's `/metrics`."""

    def __init__(self, *given: Any) -> None:
        super().__init__(*given)
        self._info = self._gauge_cls(
            name="vllm:kvstore_info",
            documentation="Info metric. A conductor finds the engine's blocks by the labels.",
            labelnames=[*self._labelnames, *_IDENTITY_LABELS],
            multiprocess_mode="mostrecent",
        )
        self._splits_info = self._gauge_cls(
            name="vllm:kvstore_splits_info",
            documentation="Info metric. The label lists the namespaces of other pipeline splits.",
            labelnames=[*self._labelnames, "namespaces"],
            multiprocess_mode="mostrecent",
        )
        self._pins = [
            self._gauge_cls(
                name=f"vllm:kvstore_{name}",
                documentation=meaning,
                labelnames=[*self._labelnames, "rank"],
                multiprocess_mode="mostrecent",
            )
            for name, meaning in _PINNING_GAUGES.items()
        ]
        # `_info_series` maps each engine to the info gauges and labels that it currently exports.
        self._info_series: dict[int, list[Any]] = {}
        self._counters = {}
        for name, meaning in _COUNTS.items():
            counter = self._counter_cls(
                name=f"vllm:kvstore_{name}", documentation=meaning, labelnames=self._labelnames
            )
            for engine, labels in self.per_engine_labelvalues.items():
                self._counters[name, engine] = counter.labels(*labels)
        self._histograms = {}
        for name, meaning in _TIMES.items():
            histogram = self._histogram_cls(
                name=f"vllm:kvstore_{name}",
                documentation=meaning,
                labelnames=self._labelnames,
                buckets=_BUCKETS_S,
            )
            for engine, labels in self.per_engine_labelvalues.items():
                self._histograms[name, engine] = histogram.labels(*labels)

    def observe(self, transfer_stats_data: dict[str, Any], engine_idx: int = 0) -> None:
        for name, value in transfer_stats_data.items():
            if name == IDENTITY:
                self._report_identity(engine_idx, value)
            elif name == PINS:
                for rank, figures in value.items():
                    for gauge, figure in zip(self._pins, figures, strict=True):
                        gauge.labels(*self.per_engine_labelvalues[engine_idx], rank).set(figure)
            elif name in _TIMES:
                for seconds in value:
                    self._histograms[name, engine_idx].observe(seconds)
            else:
                self._counters[name, engine_idx].inc(value)

    def _report_identity(self, engine: int, identity: dict[str, str]) -> None:
        labels = self.per_engine_labelvalues[engine]
        series = [(self._info, [*labels, *(identity[label] for label in _IDENTITY_LABELS)])]
        if others := identity.get(OTHER_SPLITS):
            series.insert(0, (self._splits_info, [*labels, others]))
        for gauge, values in series:
            gauge.labels(*values).set(1)
        for gauge, values in self._info_series.get(engine, ()):
            if (gauge, values) in series:
                continue
            gauge.labels(*values).set(0)
            # Each weight update creates a new Prometheus series, so remove the old one.
            # With Ray or several API servers, Prometheus series cannot be removed, only set to 0.
            if hasattr(gauge, "remove") and "PROMETHEUS_MULTIPROC_DIR" not in os.environ:
                gauge.remove(*values)
        self._info_series[engine] = series
