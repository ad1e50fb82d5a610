"""Parses an engine's metrics, model list and sleep status, without any I/O.

A missing or malformed page yields default values instead of an error.
"""

from __future__ import annotations

import json
from dataclasses import dataclass
from typing import Any, Final

from prometheus_client.parser import text_string_to_metric_families

from kvstore.conductor.bodies import object_of

IDENTITY: Final = "vllm:kvstore_info"
SPLITS: Final = "vllm:kvstore_splits_info"
RUNNING: Final = ("vllm:num_requests_running", "sglang:num_running_reqs")
WAITING: Final = ("vllm:num_requests_waiting", "sglang:num_queue_reqs")
GENERATED: Final = ("vllm:generation_tokens_total", "sglang:generation_tokens_total")
SLEEP_STATE: Final = "vllm:engine_sleep_state"
STARTED: Final = "process_start_time_seconds"
_WANTED: Final = tuple(
    name.encode() + end
    for name in (IDENTITY, SPLITS, SLEEP_STATE, STARTED, *RUNNING, *WAITING, *GENERATED)
    for end in (b"{", b" ")
)
# Each of these routes returns a JSON object such as {"is_sleeping": true}.
SLEEP_PAGES: Final = ("/is_sleeping", "/is_paused")
SHARDS_MAX: Final = 1024


@dataclass(frozen=True, slots=True)
class Identity:
    """Describes where an engine stores its blocks, and how their keys are computed."""

    namespace: bytes
    node: str  # `node` is the address of the engine's local store node.
    host: str  # If `node` is empty, the conductor looks for store nodes on this host.
    # `groups` has an (index, block size, TP shards) tuple per KV cache group, primary group first.
    # If the engine reports no KV cache groups, the conductor assumes one ordinary group.
    groups: tuple[tuple[int, int, int], ...]
    # Engines with different pipeline stages save to these namespaces. This engine can read them.
    other_splits: tuple[bytes, ...] = ()

    @property
    def readable(self) -> tuple[bytes, ...]:
        """Returns all namespaces that the engine loads from, starting with its own."""
        return self.namespace, *self.other_splits


@dataclass(frozen=True, slots=True)
class EngineMetrics:
    """Holds values from an engine's /metrics. They include requests that bypassed the conductor."""

    running: int = 0
    waiting: int = 0
    identity: Identity | None = None
    generated: float | None = None  # `generated` counts the output tokens since the engine started.
    # `started_s` is the start time of the engine's process, according to the engine's own clock.
    started_s: float | None = None
    asleep: bool = False

    def restarted_since(self, earlier: EngineMetrics) -> bool:
        """Returns whether the engine has restarted since the `earlier` scrape."""
        if self.started_s is not None and earlier.started_s is not None:
            return abs(self.started_s - earlier.started_s) > 1
        return self.generated is not None and self.generated < (earlier.generated or 0)

    def generated_since(self, earlier: EngineMetrics) -> bool:
        """Returns whether the engine has generated tokens since the `earlier` scrape."""
        return earlier.generated is not None and (self.generated or 0) > earlier.generated


def read_metrics(page: bytes) -> EngineMetrics:
    """Parses an engine's Prometheus metrics, and sums the counts of its data-parallel replicas."""
    # A metrics page has about a thousand lines, so only the relevant ones are parsed.
    lines = [line for line in page.splitlines() if line.startswith(_WANTED)]
    try:
        families = text_string_to_metric_families(b"\n".join(lines).decode())
        samples = [sample for family in families for sample in family.samples]
        named = [each.labels for each in samples if each.name == IDENTITY and each.value]
        splits = [each.labels for each in samples if each.name == SPLITS and each.value]
        generated = [each.value for each in samples if each.name in GENERATED]
        return EngineMetrics(
            running=int(sum(each.value for each in samples if each.name in RUNNING)),
            waiting=int(sum(each.value for each in samples if each.name in WAITING)),
            identity=_identity(named[0] | (splits[0] if splits else {})) if named else None,
            generated=sum(generated) if generated else None,
            started_s=next((each.value for each in samples if each.name == STARTED), None),
            asleep=any(
                each.labels.get("sleep_state") == "awake" and not each.value
                for each in samples
                if each.name == SLEEP_STATE
            ),
        )
    except (ValueError, OverflowError):
        return EngineMetrics()


def _identity(labels: dict[str, str]) -> Identity:
    groups = []
    for group in labels.get("groups", "").split():
        number, tokens, shards = map(int, group.split(":"))
        if not (0 <= number < SHARDS_MAX and tokens > 0 and 0 < shards <= SHARDS_MAX):
            raise ValueError(group)
        groups.append((number, tokens, shards))
    namespace = bytes.fromhex(labels.get("namespace", ""))
    others = tuple(map(bytes.fromhex, labels.get("namespaces", "").split()))
    return Identity(
        namespace, labels.get("node", ""), labels.get("host", ""), tuple(groups), others
    )


def read_models(page: bytes) -> dict[str, dict[str, Any]] | None:
    """Parses /v1/models into a map from model name to model card. Returns None if malformed."""
    try:
        return {str(card["id"]): card for card in json.loads(page)["data"]}
    except (ValueError, KeyError, TypeError):
        return None


def read_sleep_page(path: str, page: bytes) -> bool | None:
    """Returns the boolean from /is_sleeping or /is_paused, or None if the page has none."""
    said = object_of(page).get(path.removeprefix("/"))
    return said if isinstance(said, bool) else None
