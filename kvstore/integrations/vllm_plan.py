"""What the connector's scheduler and its workers tell each other, once in each step."""

from __future__ import annotations

from dataclasses import dataclass, field

from vllm.distributed.kv_transfer.kv_connector.v1.base import (
    KVConnectorMetadata,
    KVConnectorWorkerMetadata,
)

import kvstore
from kvstore.integrations.vllm_blocks import HeldGroup


@dataclass(frozen=True, slots=True)
class Setup:
    """Where the store is, and the namespace that the scheduler has decided on."""

    address: str
    spec: kvstore.GroupSpec
    first_groups: list[int]  # of each stage, the number of its first group


@dataclass(frozen=True, slots=True)
class Move:
    """Blocks of one request, and their pages."""

    request: str
    keys: kvstore.Keys
    spans: list[kvstore.Span]
    node: str = ""  # that a save asks first

    def pages(self) -> list[int]:
        """Of all groups."""
        return [page for span in self.spans for page in span.pages]


@dataclass
class Plan(KVConnectorMetadata):
    """What the workers do in one step."""

    describe: bool = False  # the scheduler does not know the workers' groups yet
    setup: Setup | None = None
    idle: bool = False  # the step computes nothing, and nobody else waits for its end
    fresh: list[int] = field(default_factory=list)  # pages that get another content
    loads: list[Move] = field(default_factory=list)
    saves: dict[int, Move] = field(default_factory=dict)  # by their numbers


@dataclass(frozen=True, slots=True)
class WorkerGroups:
    """The groups that one worker holds."""

    stage: int
    rank: int
    host: str
    groups: list[HeldGroup]


@dataclass
class Report(KVConnectorWorkerMetadata):
    """From the workers to the scheduler."""

    workers: list[WorkerGroups]
    saves: list[tuple[int, bool]]  # for each worker, an ended save's number and its success

    def aggregate(self, other: Report) -> Report:
        return Report(self.workers + other.workers, self.saves + other.saves)
