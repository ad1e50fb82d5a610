"""Obtains each request's LoRA adapter digest from the workers, for use in its block keys.

vLLM's prefix cache identifies an adapter only by name and path. After the adapter's weights change,
a hit in that cache may return stale KV, and nothing computed from it may be saved.

worker/lora.py is the worker side and describes the protocol. The classes are not thread-safe.
"""

from __future__ import annotations

import hashlib
import itertools
from dataclasses import dataclass, field
from typing import Any

from vllm.logger import init_logger

from kvstore.integrations.vllm.plan import LoraName, LoraPlan, LoraReport, lora_name

_log = init_logger("vllm.kvstore")


@dataclass(slots=True)
class Adapter:
    """The LoRA adapter of one request."""

    ticket: int
    lora_id: int
    name: LoraName
    # `digest` is the hash of the adapter's weights, or None until all workers have reported it.
    # `digest` is empty if the adapter changed or hashing failed. The request then skips the store.
    digest: bytes | None = None
    read_only: bool = False
    # `answers` maps each worker's (stage, rank) to the digest that it reported.
    answers: dict[tuple[int, int], bytes] = field(default_factory=dict)


class SchedulerAdapters:
    """Tracks the LoRA adapters of all unfinished requests."""

    def __init__(self, num_workers: int) -> None:
        self._num_workers = num_workers
        self._tickets = itertools.count(1)
        self._adapters: dict[int, Adapter] = {}
        self._plan = LoraPlan()
        # `_in_cache` names the LoRA adapters that may have KV in vLLM's own prefix cache.
        self._in_cache: set[LoraName] = set()
        # `_mixed` names the LoRA adapters that have changed, and may have stale KV in vLLM's cache.
        self._mixed: set[LoraName] = set()

    def begin(self, lora_request: Any) -> Adapter:
        """Tracks a request's adapter, and asks the workers for its digest in the next step."""
        adapter = Adapter(next(self._tickets), lora_request.lora_int_id, lora_name(lora_request))
        self._adapters[adapter.ticket] = adapter
        self._plan.asked[adapter.ticket] = lora_request
        return adapter

    def end(self, adapter: Adapter) -> None:
        del self._adapters[adapter.ticket]
        self._plan.ended.append(adapter.ticket)

    def loads(self, adapter: Adapter) -> None:
        """Records that a load from the store will put this adapter's KV into vLLM's cache."""
        self._in_cache.add(adapter.name)

    def computes(self, adapter: Adapter) -> None:
        """Records that the upcoming engine step uses this LoRA adapter."""
        self._in_cache.add(adapter.name)
        self._plan.used.add((adapter.lora_id, adapter.name))

    def take_plan(self) -> LoraPlan:
        plan, self._plan = self._plan, LoraPlan()
        return plan

    def on_report(self, report: LoraReport) -> None:
        for ticket, worker, digest in report.digests:
            adapter = self._adapters.get(ticket)
            if adapter is not None and adapter.digest is None:
                adapter.answers[worker] = digest
                if len(adapter.answers) == self._num_workers:
                    adapter.digest = _combined_digest(adapter.answers)
        for ticket in report.outdated:
            if ticket in self._adapters:
                self._adapters[ticket].digest = b""
        for ticket in report.read_only:
            if ticket in self._adapters:
                self._adapters[ticket].read_only = True
        for name in (self._in_cache - self._mixed).intersection(report.changed):
            self._mixed.add(name)
            _log.warning(
                "the LoRA adapter %r at %r has changed or is gone, and vLLM's own prefix cache "
                "may answer with its old KV. Until you reset that cache, requests that hit it "
                "save nothing",
                *name,
            )

    def is_mixed(self, adapter: Adapter) -> bool:
        """Returns whether vLLM's own cache may hold KV from an earlier version of the adapter."""
        return adapter.name in self._mixed

    def has_cached(self) -> bool:
        return bool(self._in_cache)

    def on_empty_cache(self) -> None:
        self._in_cache.clear()
        self._mixed.clear()


def _combined_digest(answers: dict[tuple[int, int], bytes]) -> bytes:
    """Combines the workers' LoRA digests into one.

    With expert parallelism, each worker may report a different digest.
    """
    digests = [digest for _, digest in sorted(answers.items())]
    if not all(digests):
        return b""
    # Identical digests count as one, so that engines with different worker counts can share KV.
    return digests[0] if len(set(digests)) == 1 else hashlib.sha256(b"".join(digests)).digest()
