"""Parses an engine's pages: its metrics, its models, and whether it sleeps. Pure values.

A page that is missing, or has another form, gives the defaults.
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
SLEEP_PAGES: Final = ("/is_sleeping", "/is_paused")  # Each answers {"its name": true or false}.
SHARDS_MAX: Final = 1024


@dataclass(frozen=True, slots=True)
class Identity:
    """Where an engine's blocks are, and how their keys are made.

    namespace: its id. node: the address of its node, if it was given one; else that is any node on
    its `host`. groups: number, tokens of a block and shards of each KV group, the primary first;
    empty if it has one plain group. other_splits: the namespaces of other splits into pipeline
    stages, from which it loads too.
    """

    namespace: bytes
    node: str
    host: str
    groups: tuple[tuple[int, int, int], ...]
    other_splits: tuple[bytes, ...] = ()

    @property
    def readable(self) -> tuple[bytes, ...]:
        """All namespaces that it loads from, its own first."""
        return self.namespace, *self.other_splits


@dataclass(frozen=True, slots=True)
class EngineMetrics:
    """What an engine's /metrics say. Requests are those of all its clients."""

    running: int = 0
    waiting: int = 0
    identity: Identity | None = None
    generated: float | None = None  # tokens since its start
    started_s: float | None = None  # by its own clock
    asleep: bool = False

    def restarted_since(self, earlier: EngineMetrics) -> bool:
        """Whether these come from another process than the earlier ones."""
        if self.started_s is not None and earlier.started_s is not None:
            return abs(self.started_s - earlier.started_s) > 1
        return self.generated is not None and self.generated < (earlier.generated or 0)

    def generated_since(self, earlier: EngineMetrics) -> bool:
        """Whether the engine has generated tokens in between."""
        return earlier.generated is not None and (self.generated or 0) > earlier.generated


def read_metrics(page: bytes) -> EngineMetrics:
    """Of Prometheus's text format. Data-parallel replicas add up."""
    lines = [line for line in page.splitlines() if line.startswith(_WANTED)]  # of a thousand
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
    """The cards of its models and adapters, by their names."""
    try:
        return {str(card["id"]): card for card in json.loads(page)["data"]}
    except (ValueError, KeyError, TypeError):
        return None


def read_sleep_page(path: str, page: bytes) -> bool | None:
    """The answer of one of SLEEP_PAGES, or None if the engine has no such page."""
    said = object_of(page).get(path.removeprefix("/"))
    return said if isinstance(said, bool) else None
