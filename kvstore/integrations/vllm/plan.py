"""What the connector's scheduler and its workers tell each other, once in each step."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any, TypeAlias

from vllm.distributed.kv_transfer.kv_connector.v1.base import (
    KVConnectorMetadata,
    KVConnectorWorkerMetadata,
)

import kvstore
from kvstore.integrations.splits import HeldGroup, SplitLoad

LoraName: TypeAlias = tuple[str, str]  # An adapter as vLLM's own cache knows it: name and path.


def lora_name(lora_request: Any) -> LoraName:
    """Of one of vLLM's `LoRARequest`s."""
    return lora_request.lora_name, lora_request.lora_path


@dataclass(frozen=True, slots=True)
class LoraPlan:
    """Each request with an adapter has a ticket, a number from 1."""

    asked: dict[int, Any] = field(default_factory=dict)  # new tickets and their `LoRARequest`s
    used: set[tuple[int, LoraName]] = field(default_factory=set)  # in this step, with vLLM's ids
    ended: list[int] = field(default_factory=list)


@dataclass(frozen=True, slots=True)
class LoraReport:
    """The digests that were asked for, each with its ticket and the worker's stage and rank."""

    digests: list[tuple[int, tuple[int, int], bytes]] = field(default_factory=list)
    outdated: list[int] = field(default_factory=list)  # tickets whose digest no longer holds
    changed: list[LoraName] = field(default_factory=list)
    read_only: list[int] = field(default_factory=list)  # answered tickets that will save nothing

    def __bool__(self) -> bool:
        return bool(self.digests or self.outdated or self.changed)

    def __add__(self, other: LoraReport) -> LoraReport:
        return LoraReport(
            self.digests + other.digests,
            self.outdated + other.outdated,
            self.changed + other.changed,
            self.read_only + other.read_only,
        )


@dataclass(frozen=True, slots=True)
class Setup:
    """Where the store is, and the namespace that the scheduler has decided on."""

    address: str
    spec: kvstore.GroupSpec
    first_groups: list[int]  # of each stage, the number of its first group
    # The other splits into pipeline stages that the engine loads from, each with its groups.
    other_splits: list[tuple[kvstore.GroupSpec, list[HeldGroup]]] = field(default_factory=list)


@dataclass(frozen=True, slots=True)
class Move:
    """Blocks of one request, and their pages."""

    request: str
    keys: kvstore.Keys
    spans: list[kvstore.Span]
    node: str = ""  # that a save asks first
    lora_ticket: int = 0  # 0 without an adapter
    others: Sequence[SplitLoad] = ()  # what a load takes from other splits
    tokens: int = 0  # where it ends; a block that goes on beyond that has a tail's key (hits.py)

    def all_spans(self) -> list[kvstore.Span]:
        """Of all splits."""
        return self.spans + [span for load in self.others for span in load.spans]

    def pages(self) -> list[int]:
        """Of all groups."""
        return [page for span in self.all_spans() for page in span.pages]


@dataclass
class Plan(KVConnectorMetadata):
    """What the workers do in one step."""

    describe: bool = False  # the scheduler does not know the workers' groups yet
    setup: Setup | None = None
    idle: bool = False  # the step computes nothing, and nobody else waits for its end
    fresh: list[int] = field(default_factory=list)  # pages that get another content
    loads: list[Move] = field(default_factory=list)
    saves: dict[int, Move] = field(default_factory=dict)  # by their numbers
    lora: LoraPlan | None = None  # None in an engine without LoRA
    hands_over: bool = False  # this engine has had a request that another one decodes
    computes: bool = False
    # vLLM zeroes these pages or copies into them. None: another connector may queue work on any.
    prepared: list[int] | None = None


@dataclass(frozen=True, slots=True)
class WorkerGroups:
    """The groups that one worker holds, and its environment variables that separate."""

    stage: int
    rank: int
    host: str
    groups: list[HeldGroup]
    variables: list[str]


@dataclass
class Report(KVConnectorWorkerMetadata):
    """From the workers to the scheduler."""

    workers: list[WorkerGroups]
    # For each worker, an ended save's number and its success; None if its adapter has changed.
    saves: list[tuple[int, bool | None]]
    lora: LoraReport = field(default_factory=LoraReport)

    def aggregate(self, other: Report) -> Report:
        return Report(
            self.workers + other.workers, self.saves + other.saves, self.lora + other.lora
        )
