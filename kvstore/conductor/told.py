"""What an engine tells of itself on its pages /v1/models and /metrics. Pure: bytes in, values out.

An engine that has no such page, or writes it otherwise, has told nothing.
"""

from __future__ import annotations

import json
from dataclasses import dataclass
from typing import Any, Final

from prometheus_client.parser import text_string_to_metric_families

IDENTITY: Final = "vllm:kvstore_info"
RUNNING: Final = ("vllm:num_requests_running", "sglang:num_running_reqs")
WAITING: Final = ("vllm:num_requests_waiting", "sglang:num_queue_reqs")
GENERATED: Final = ("vllm:generation_tokens_total", "sglang:generation_tokens_total")
_WANTED: Final = tuple(
    name.encode() + end
    for name in (IDENTITY, *RUNNING, *WAITING, *GENERATED)
    for end in (b"{", b" ")
)
SHARDS_MAX: Final = 1024


@dataclass(frozen=True, slots=True)
class Identity:
    """Where an engine's blocks are, and how their keys are made.

    namespace: its id. node: the address of its node, if it was given one; else that is any node on
    its `host`. groups: number, tokens of a block and shards of each KV group, the primary first;
    empty if it has one plain group.
    """

    namespace: bytes
    node: str
    host: str
    groups: tuple[tuple[int, int, int], ...]


@dataclass(frozen=True, slots=True)
class Told:
    """Its requests, from whichever client, and its connector's identity."""

    running: int = 0
    waiting: int = 0
    identity: Identity | None = None
    generated: float = 0.0  # tokens, since its start


def read_metrics(page: bytes) -> Told:
    """Of Prometheus's text format. Data-parallel replicas add up."""
    lines = [line for line in page.splitlines() if line.startswith(_WANTED)]  # of a thousand
    try:
        families = text_string_to_metric_families(b"\n".join(lines).decode())
        samples = [sample for family in families for sample in family.samples]
        named = [each.labels for each in samples if each.name == IDENTITY and each.value]
        return Told(
            int(sum(each.value for each in samples if each.name in RUNNING)),
            int(sum(each.value for each in samples if each.name in WAITING)),
            _identity(named[0]) if named else None,
            sum(each.value for each in samples if each.name in GENERATED),
        )
    except (ValueError, OverflowError):
        return Told()


def _identity(labels: dict[str, str]) -> Identity:
    groups = []
    for group in labels.get("groups", "").split():
        number, tokens, shards = map(int, group.split(":"))
        if not (0 <= number < SHARDS_MAX and tokens > 0 and 0 < shards <= SHARDS_MAX):
            raise ValueError(group)
        groups.append((number, tokens, shards))
    namespace = bytes.fromhex(labels.get("namespace", ""))
    return Identity(namespace, labels.get("node", ""), labels.get("host", ""), tuple(groups))


def read_models(page: bytes) -> dict[str, dict[str, Any]] | None:
    """The cards of its models and adapters, by their names."""
    try:
        return {str(card["id"]): card for card in json.loads(page)["data"]}
    except (ValueError, KeyError, TypeError):
        return None
