"""Defines the messages that the connector's scheduler and workers exchange in each step."""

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

# vLLM's prefix cache identifies a LoRA adapter by its (name, path).
LoraName: TypeAlias = tuple[str, str]


def lora_name(lora_request: Any) -> LoraName:
    """Returns the (name, path) of a vLLM `LoRARequest`."""
    return lora_request.lora_name, lora_request.lora_path


@dataclass(frozen=True, slots=True)
class LoraPlan:
    """The LoRA part of a step's connector metadata.

    Requests that use LoRA are numbered from 1. A request's number is called its ticket.
    """

    # The workers must hash these LoRA adapters. There is one entry for each new request.
    asked: dict[int, Any] = field(default_factory=dict)
    # `used` holds the (vLLM id, name) of each LoRA adapter in this step.
    used: set[tuple[int, LoraName]] = field(default_factory=set)
    ended: list[int] = field(default_factory=list)


@dataclass(frozen=True, slots=True)
class LoraReport:
    """The LoRA part of the workers' report to the scheduler."""

    # Each entry is (request number, (pipeline stage, TP rank), adapter digest).
    digests: list[tuple[int, tuple[int, int], bytes]] = field(default_factory=list)
    # `outdated` lists the requests whose LoRA adapter has changed since it was hashed.
    outdated: list[int] = field(default_factory=list)
    changed: list[LoraName] = field(default_factory=list)
    # These requests must not save KV, as pipeline stages may load different adapter versions.
    read_only: list[int] = field(default_factory=list)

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
    """Gives the workers the store's address and the namespace that the scheduler has chosen."""

    address: str
    spec: kvstore.GroupSpec
    # `first_groups[i]` is the index of the first KV cache group that belongs to pipeline stage i.
    first_groups: list[int]
    # `other_splits` lists the pipeline-parallel layouts of other engines whose KV can be loaded.
    other_splits: list[tuple[kvstore.GroupSpec, list[HeldGroup]]] = field(default_factory=list)
    engine: str = ""  # The scheduler draws this id at random.


@dataclass(frozen=True, slots=True)
class Move:
    """Describes one load or save: a request's block keys, and the pages that hold the blocks."""

    request: str
    keys: kvstore.Keys
    spans: list[kvstore.Span]
    node: str = ""  # `node` is the address of the preferred node for saving the blocks.
    # `lora_ticket` identifies the request in LoRA messages. It is 0 for a request without LoRA.
    lora_ticket: int = 0
    # These extra loads fetch blocks that were saved with a different pipeline-parallel layout.
    others: Sequence[SplitLoad] = ()
    tokens: int = 0  # The transfer ends at token position `tokens`, which may be inside a block.
    grows: bool = False  # If true, vLLM may append tokens to a page while it is being saved.

    def all_spans(self) -> list[kvstore.Span]:
        """Returns all block ranges that the transfer covers, from both `spans` and `others`."""
        return self.spans + [span for load in self.others for span in load.spans]

    def pages(self) -> list[int]:
        """Returns all pages that the transfer reads or writes, across all KV groups."""
        return [page for span in self.all_spans() for page in span.pages]


@dataclass
class Plan(KVConnectorMetadata):
    """The step's connector metadata, which lists what the workers must load and save."""

    describe: bool = False  # If true, each worker must describe its KV layout to the scheduler.
    setup: Setup | None = None
    # If true, the engine has nothing to compute, so the worker may wait briefly for a load.
    idle: bool = False
    # `fresh` lists the pages that this step overwrites. Earlier transfers on them must end first.
    fresh: list[int] = field(default_factory=list)
    loads: list[Move] = field(default_factory=list)
    # The dict key is a sequence number. Workers use it to report which save has finished.
    saves: dict[int, Move] = field(default_factory=dict)
    lora: LoraPlan | None = None  # This field is None if the engine has LoRA disabled.
    # If true, this engine prefills for a decode engine, so the store should keep the saved blocks.
    hands_over: bool = False
    computes: bool = False
    # `prepared` lists the pages that vLLM initialises in this step, for example by zeroing them.
    # `prepared` is None if the engine has other connectors, because they could write to any page.
    prepared: list[int] | None = None
    # These saves read pages that the step overwrites, so they must end before it begins.
    early_saves: dict[int, Move] = field(default_factory=dict)
    engine: str = ""  # This equals `Setup.engine`, and tells the engines of one process apart.


@dataclass(frozen=True, slots=True)
class WorkerGroups:
    """Describes one worker's KV layout, and lists what else on its host affects its KV."""

    stage: int
    rank: int
    host: str
    groups: list[HeldGroup]
    variables: list[str]  # Each entry has the form `name=value`.
    unsafe: str = ""  # If hits could change this worker's results, this field says why.


@dataclass
class Report(KVConnectorWorkerMetadata):
    """The metadata that the workers send to the scheduler after a step."""

    workers: list[WorkerGroups]
    # When a save finishes, each worker reports a (sequence number, success) pair.
    # If a LoRA adapter changes, the worker skips the save and reports None as its result.
    saves: list[tuple[int, bool | None]]
    lora: LoraReport = field(default_factory=LoraReport)

    def aggregate(self, other: Report) -> Report:
        return Report(
            self.workers + other.workers, self.saves + other.saves, self.lora + other.lora
        )
