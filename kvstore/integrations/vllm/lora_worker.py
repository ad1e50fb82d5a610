"""A worker's side of LoRA: which bytes it has loaded for an adapter, and whose KV may be saved.

vLLM loads an adapter's folder when it first needs it, again after it has dropped the adapter, and
in every step of a request with `load_inplace`. Each load may read other bytes. So:

1. Every load is hashed (`Digests`).
2. The scheduler asks for a request's digest, under a ticket, and makes its keys from the answer.
3. Each step compares the adapters that it runs with against those answers, and so does each load.
   Once they differ, the ticket is outdated, and nothing more is loaded or saved under it.

lora_scheduler.py is the other side. One thread.
"""

from __future__ import annotations

import contextlib
import hashlib
import itertools
import os
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

import torch
import xxhash
from vllm.distributed.parallel_state import get_pp_group, get_tp_group
from vllm.logger import init_logger

from kvstore.errors import KvstoreError
from kvstore.integrations.connection import Throttle
from kvstore.integrations.vllm import internals
from kvstore.integrations.vllm.plan import LoraName, LoraPlan, LoraReport, Move, lora_name

_log = init_logger("vllm.kvstore")
_FOLDERS_MAX: Final = 4096
_SETTLED_NS: Final = (
    2_000_000_000  # A file that was just written can change again and keep its timestamps.
)
_SETTINGS: Final = (  # of vLLM's LoRAConfig, as far as they decide what an adapter changes
    "target_modules",
    "enable_tower_connector_lora",
    "enable_mixed_moe_lora_format",
    "enable_moe_shared_loras",
)


@dataclass(frozen=True, slots=True)
class Load:
    """One reading of an adapter. An empty digest means that its bytes are not known."""

    digest: bytes = b""
    number: int = 0  # Two loads never have the same.


@dataclass(frozen=True, slots=True)
class _Folder:
    """What the latest load of a folder has found."""

    files: object  # their sizes and timestamps before the load; None for a repository's name
    since_ns: int  # when they were first seen so
    settled: bool  # That was long enough before the load.
    checksum: bytes
    digest: bytes


class Digests:
    """Hashes the adapters that vLLM loads in this process."""

    def __init__(self) -> None:
        self._folders: dict[str, _Folder] = {}  # the most recent last
        self._numbers = itertools.count(1)

    def load(self, plain: Callable[[Any, Any], Any], manager: Any, request: Any) -> Any:
        """Stands in the place of vLLM's `_load_adapter`, and marks what that returns."""
        files, began_ns = _files_of(request), time.monotonic_ns()
        adapter = plain(manager, request)
        pieces = list(_pieces_of(adapter, manager.lora_config))
        # SHA-256 is much slower, and `load_inplace` loads the same bytes in every step.
        checksum = _hash(xxhash.xxh3_128(), pieces)
        known = self._folders.pop(request.lora_path, None)
        same = known is not None and known.checksum == checksum
        digest = known.digest if known and same else _hash(hashlib.sha256(), pieces)
        since_ns = known.since_ns if known and known.files == files else began_ns
        settled = files is not None and began_ns - since_ns >= _SETTLED_NS
        self._folders[request.lora_path] = _Folder(files, since_ns, settled, checksum, digest)
        if len(self._folders) > _FOLDERS_MAX:
            del self._folders[next(iter(self._folders))]
        adapter.kvstore_load = Load(digest, next(self._numbers))
        return adapter

    def of_unchanged_files(self, request: Any) -> bytes | None:
        """The digest that a load would give now, if the last one's files are still there."""
        known = self._folders.get(request.lora_path)
        if known is not None and known.settled and known.files == _files_of(request):
            return known.digest
        return None


DIGESTS: Final = Digests()  # vLLM's method is wrapped once in a process, for all its connectors.


def _load_of(adapter: Any) -> Load:
    return getattr(adapter, "kvstore_load", Load())


def _files_of(request: Any) -> object:
    if not internals.comes_from_files(request):
        return None
    files = []
    with contextlib.suppress(OSError):
        for path in sorted(Path(request.lora_path).glob("adapter_*")):
            with path.open("rb") as file:  # Only an open makes NFS ask its server.
                about = os.fstat(file.fileno())
            times = (about.st_mtime_ns, about.st_ctime_ns)
            files.append((path.name, about.st_ino, about.st_size, times))
        return (files, request.is_3d_lora_weight) if files else None
    return None


def _pieces_of(adapter: Any, config: Any) -> Iterator[Any]:
    """Everything of an adapter that bears on the KV, as buffers. A classification head does not."""
    settings = [getattr(config, name) for name in _SETTINGS]
    yield repr((settings, adapter.is_3d_lora_weight)).encode()
    for module, weights in sorted(adapter.loras.items()):
        for name in ("lora_a", "lora_b"):
            if (tensor := getattr(weights, name)) is None:
                continue
            if not tensor.is_pinned():  # It may be a mapping of the file, and change with that.
                setattr(weights, name, tensor := tensor.clone())
            yield repr((module, name, weights.scaling, tensor.dtype, tensor.shape)).encode()
            yield tensor.detach().contiguous().view(torch.uint8).numpy()


def _hash(state: Any, pieces: list[Any]) -> bytes:
    for piece in pieces:
        state.update(piece)
    return bytes(state.digest())


@dataclass(slots=True)
class _Seen:
    """The bytes last seen under one name, and the tickets that were answered with them."""

    load: Load
    tickets: dict[int, int] = field(default_factory=dict)  # each with the number of its load


class WorkerAdapters:
    """`manager` is vLLM's `WorkerLoRAManager`. Until it is set, no adapter's bytes are known."""

    def __init__(self) -> None:
        self.manager: Any = None
        self._seen: dict[LoraName, _Seen] = {}
        self._unanswered: dict[int, Any] = {}  # vLLM's `LoRARequest`s by ticket
        self._answered: dict[int, Any] = {}  # likewise, until the ticket is outdated
        self._unchecked: set[tuple[int, LoraName]] = set()
        self._report = LoraReport()
        self._warnings = Throttle()

    def begin_step(self, plan: LoraPlan) -> None:
        """Answers the scheduler's questions. It reads one adapter's files at most, since running
        requests wait for this step."""
        self._unchecked = plan.used
        self._unanswered |= plan.asked
        for ticket in plan.ended:
            self._unanswered.pop(ticket, None)
            if (request := self._answered.pop(ticket, None)) is not None:
                del self._seen[lora_name(request)].tickets[ticket]
        answers: dict[object, Load | None] = {}  # Many requests may ask for one adapter.
        has_read = False
        for ticket, request in list(self._unanswered.items()):
            question = (lora_name(request), request.lora_int_id, request.load_inplace)
            if question not in answers:
                answers[question] = self._without_reading(request)
                if answers[question] is None and not has_read:
                    answers[question], has_read = self._read(request), True
            if (load := answers[question]) is not None:
                self._answer(ticket, load)

    def _answer(self, ticket: int, load: Load) -> None:
        request = self._answered[ticket] = self._unanswered.pop(ticket)
        self._observe(lora_name(request), load).tickets[ticket] = load.number
        stages = get_pp_group()
        self._report.digests.append(
            (ticket, (stages.rank_in_group, get_tp_group().rank_in_group), load.digest)
        )
        if stages.world_size > 1 and not load.number:  # vLLM will load it; see `_may_save`.
            self._report.read_only.append(ticket)

    def _resident(self, lora_id: int) -> Any:
        return None if self.manager is None else internals.resident_adapter(self.manager, lora_id)

    def _without_reading(self, request: Any) -> Load | None:
        """What vLLM would compute this request with now. None if only its files can tell."""
        if not request.load_inplace and (adapter := self._resident(request.lora_int_id)):
            return _load_of(adapter)
        digest = DIGESTS.of_unchanged_files(request)
        return None if digest is None else Load(digest)

    def _read(self, request: Any) -> Load:
        why = "this executor does not show the connector where vLLM keeps its adapters"
        try:
            if self.manager is not None:
                return Load(_load_of(internals.read_adapter(self.manager, request)).digest)
        except Exception as error:  # of whatever kind: vLLM meets it too, and deals with it
            why = repr(error)
        if self._warnings.due("load"):
            _log.warning("the LoRA adapter %r is not cached: %s", request.lora_name, why)
        return Load()

    def check_load(self, ticket: int) -> None:
        """Raises KvstoreError if the adapter has changed while the request waited."""
        if (request := self._answered.get(ticket)) is not None:
            self._observe(lora_name(request), self._without_reading(request) or self._read(request))
        if ticket not in self._answered:
            raise KvstoreError("its LoRA adapter has changed since it arrived")

    def check_step(self) -> None:
        """Call it once vLLM has activated the step's adapters. A second call does nothing."""
        used, self._unchecked = self._unchecked, set()
        for lora_id, name in used:
            self._observe(name, _load_of(self._resident(lora_id)))

    def _observe(self, name: LoraName, load: Load) -> _Seen:
        """Other bytes outdate all tickets of that name, also of requests that are not in this step:
        they may hit its pages in vLLM's own cache."""
        seen = self._seen.setdefault(name, _Seen(load))
        if load.digest != seen.load.digest:
            self._report.changed.append(name)
            self._report.outdated.extend(seen.tickets)
            for ticket in seen.tickets:
                del self._answered[ticket]
            seen.tickets = {}
        seen.load = load
        return seen

    def refused(self, saves: dict[int, Move]) -> set[str]:
        """The requests whose KV must not be saved. All ranks call it together, since a rank's KV
        depends on the adapters of all."""
        moves = [move for move in saves.values() if move.lora_ticket]
        if not moves:
            return set()
        wrong = torch.tensor([not self._may_save(move.lora_ticket) for move in moves], device="cpu")
        wrong = wrong.int()
        if get_tp_group().world_size > 1:
            torch.distributed.all_reduce(wrong, group=get_tp_group().cpu_group)
        return {move.request for move, count in zip(moves, wrong, strict=True) if count}

    def _may_save(self, ticket: int) -> bool:
        if ticket not in self._answered:
            return False
        seen = self._seen[lora_name(self._answered[ticket])]
        # A stage cannot ask the earlier ones what they have read, so there any new load counts.
        return get_pp_group().world_size == 1 or seen.tickets[ticket] == seen.load.number

    def take_report(self) -> LoraReport:
        """What the scheduler does not know yet."""
        report, self._report = self._report, LoraReport()
        return report
