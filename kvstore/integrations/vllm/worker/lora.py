"""Hashes the LoRA adapters that a worker loads, and decides whose KV may be saved.

vLLM reads an adapter's folder on first use, after evicting the adapter, and in every step of a
request with `load_inplace`. The files may have changed each time.

1. `Digests` hashes the adapter whenever vLLM loads it.
2. The scheduler gives each request a number, called its ticket, and asks for the adapter's digest.
   It derives the request's keys from the answer.
3. Every step and every KV load compares the current adapter with that answer.
4. Once they differ, the ticket is outdated, and its request loads and saves nothing more.

scheduler/lora.py is the scheduler side. The classes are not thread-safe.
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
# Two quick writes can give a file the same mtime. An mtime is trusted after 2 s without change.
_SETTLED_NS: Final = 2_000_000_000
# These fields of vLLM's LoRAConfig determine which parts of the model an adapter changes.
_SETTINGS: Final = (
    "target_modules",
    "enable_tower_connector_lora",
    "enable_mixed_moe_lora_format",
    "enable_moe_shared_loras",
)


@dataclass(frozen=True, slots=True)
class Load:
    """Identifies the version of a LoRA adapter that was loaded. The digest is empty if unknown."""

    digest: bytes = b""
    # vLLM's adapter loads are numbered from 1. An adapter that was only hashed has the number 0.
    number: int = 0


@dataclass(frozen=True, slots=True)
class _Folder:
    """Remembers what a LoRA adapter's folder contained when the adapter was last loaded."""

    # `files` holds the adapter files' sizes and timestamps, or None if the files are not local.
    files: object
    since_ns: int  # `since_ns` is when the files were first seen with these sizes and timestamps.
    settled: bool  # If true, the files' timestamps were stable for long enough to be trusted.
    checksum: bytes
    digest: bytes


class Digests:
    """Hashes the adapters that vLLM loads in this process."""

    def __init__(self) -> None:
        self._folders: dict[str, _Folder] = {}  # The most recently loaded folder comes last.
        self._numbers = itertools.count(1)

    def load(self, plain: Callable[[Any, Any], Any], manager: Any, request: Any) -> Any:
        """Wraps vLLM's `_load_adapter`, and attaches a digest to the adapter that it returns."""
        files, began_ns = _files_of(request), time.monotonic_ns()
        adapter = plain(manager, request)
        pieces = list(_pieces_of(adapter, manager.lora_config))
        # vLLM may reload an adapter in every step. A fast checksum avoids repeating the SHA-256.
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
        """Returns the LoRA adapter's cached digest, or None if its files may have changed."""
        known = self._folders.get(request.lora_path)
        if known is not None and known.settled and known.files == _files_of(request):
            return known.digest
        return None


# All connectors share this instance, since `_load_adapter` is wrapped once per process.
DIGESTS: Final = Digests()


def _load_of(adapter: Any) -> Load:
    return getattr(adapter, "kvstore_load", Load())


def _files_of(request: Any) -> object:
    if not internals.comes_from_files(request):
        return None
    files = []
    with contextlib.suppress(OSError):
        for path in sorted(Path(request.lora_path).glob("adapter_*")):
            # Opening the file makes NFS refresh its cached attributes.
            with path.open("rb") as file:
                about = os.fstat(file.fileno())
            times = (about.st_mtime_ns, about.st_ctime_ns)
            files.append((path.name, about.st_ino, about.st_size, times))
        return (files, request.is_3d_lora_weight) if files else None
    return None


def _pieces_of(adapter: Any, config: Any) -> Iterator[Any]:
    """Yields buffers with everything in an adapter that affects the KV.

    A classification head does not affect the KV, and is left out.
    """
    settings = [getattr(config, name) for name in _SETTINGS]
    yield repr((settings, adapter.is_3d_lora_weight)).encode()
    for module, weights in sorted(adapter.loras.items()):
        for name in ("lora_a", "lora_b"):
            if (tensor := getattr(weights, name)) is None:
                continue
            # An unpinned tensor may be memory-mapped from a file that could change, so copy it.
            if not tensor.is_pinned():
                setattr(weights, name, tensor := tensor.clone())
            yield repr((module, name, weights.scaling, tensor.dtype, tensor.shape)).encode()
            yield tensor.detach().contiguous().view(torch.uint8).numpy()


def _hash(state: Any, pieces: list[Any]) -> bytes:
    for piece in pieces:
        state.update(piece)
    return bytes(state.digest())


@dataclass(slots=True)
class _Seen:
    """The current version of one LoRA adapter, and the requests that use it."""

    load: Load
    # `tickets` records which load of the adapter was hashed for each request.
    tickets: dict[int, int] = field(default_factory=dict)


class WorkerAdapters:
    """Hashes LoRA adapters for the scheduler, and detects when an adapter changes.

    Before any adapter can be hashed, `manager` must be set to vLLM's `WorkerLoRAManager`.
    """

    def __init__(self) -> None:
        self.manager: Any = None
        self._seen: dict[LoraName, _Seen] = {}
        # `_unanswered` holds the requests whose LoRA adapter has not been hashed yet.
        self._unanswered: dict[int, Any] = {}
        # `_answered` holds the requests whose LoRA adapter was hashed and has not changed since.
        self._answered: dict[int, Any] = {}
        self._unchecked: set[tuple[int, LoraName]] = set()
        self._report = LoraReport()
        self._warnings = Throttle()

    def begin_step(self, plan: LoraPlan) -> None:
        """Hashes the LoRA adapters that the scheduler has asked about.

        Reading an adapter's files delays the running requests. Each step therefore reads at most
        one adapter, and the others wait for a later step.
        """
        self._unchecked = plan.used
        self._unanswered |= plan.asked
        for ticket in plan.ended:
            self._unanswered.pop(ticket, None)
            if (request := self._answered.pop(ticket, None)) is not None:
                del self._seen[lora_name(request)].tickets[ticket]
        # Many requests may use the same adapter, so look up each adapter only once in this step.
        answers: dict[object, Load | None] = {}
        has_read = False
        for ticket, request in list(self._unanswered.items()):
            question = (lora_name(request), request.lora_int_id, request.load_inplace)
            if question not in answers:
                answers[question] = self._known_version(request)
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
        # Each pipeline stage will load the adapter later and may get another version. Forbid saves.
        if stages.world_size > 1 and not load.number:
            self._report.read_only.append(ticket)

    def _resident(self, lora_id: int) -> Any:
        return None if self.manager is None else internals.resident_adapter(self.manager, lora_id)

    def _known_version(self, request: Any) -> Load | None:
        """Returns the digest of the request's LoRA adapter if it is already known.

        Returns None if the adapter's files must be read first.
        """
        if not request.load_inplace and (adapter := self._resident(request.lora_int_id)):
            return _load_of(adapter)
        digest = DIGESTS.of_unchanged_files(request)
        return None if digest is None else Load(digest)

    def _read(self, request: Any) -> Load:
        why = "this executor does not give the connector access to vLLM's LoRA manager"
        try:
            if self.manager is not None:
                return Load(_load_of(internals.read_adapter(self.manager, request)).digest)
        # vLLM will hit the same error when it loads the adapter, and handles it there.
        except Exception as error:
            why = repr(error)
        if self._warnings.due("load"):
            _log.warning("the LoRA adapter %r is not cached: %s", request.lora_name, why)
        return Load()

    def check_load(self, ticket: int) -> None:
        """Raises KvstoreError if the request's LoRA adapter has changed since it was hashed."""
        if (request := self._answered.get(ticket)) is not None:
            self._observe(lora_name(request), self._known_version(request) or self._read(request))
        if ticket not in self._answered:
            raise KvstoreError("its LoRA adapter has changed since it arrived")

    def check_step(self) -> None:
        """Checks whether the step's LoRA adapters have changed.

        Call it after vLLM has activated them. A second call in the same step does nothing.
        """
        used, self._unchecked = self._unchecked, set()
        for lora_id, name in used:
            self._observe(name, _load_of(self._resident(lora_id)))

    def _observe(self, name: LoraName, load: Load) -> _Seen:
        """Records a LoRA adapter's current digest.

        If the digest has changed, the adapter's existing requests stop using the store.
        """
        seen = self._seen.setdefault(name, _Seen(load))
        if load.digest != seen.load.digest:
            self._report.changed.append(name)
            # Invalidate all of the adapter's requests. Even queued ones could hit stale KV in vLLM.
            self._report.outdated.extend(seen.tickets)
            for ticket in seen.tickets:
                del self._answered[ticket]
            seen.tickets = {}
        seen.load = load
        return seen

    def refused(self, saves: dict[int, Move]) -> set[str]:
        """Returns the requests that must not save KV because their LoRA adapter may have changed.

        A changed adapter on one TP rank affects the KV of all ranks. The ranks therefore combine
        their answers with an all-reduce, so every rank must call this method.
        """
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
        # If the adapter was reloaded, pipeline stages may disagree on it, so saving is unsafe.
        return get_pp_group().world_size == 1 or seen.tickets[ticket] == seen.load.number

    def take_report(self) -> LoraReport:
        """Returns the digests and adapter changes that have not been sent to the scheduler yet."""
        report, self._report = self._report, LoraReport()
        return report
