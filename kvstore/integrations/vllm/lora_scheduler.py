"""The scheduler's side of LoRA: the digest in a request's keys, which only the workers know.

vLLM's own cache knows an adapter by its name and path. Once other bytes have run under these, a hit
there may have KV of the earlier ones, and what is computed on top of it must not be saved.

lora_worker.py is the other side. One thread.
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
    """One request's adapter. `digest` is None until all workers have answered. It is empty if the
    request must neither load nor save."""

    ticket: int
    lora_id: int
    name: LoraName
    digest: bytes | None = None
    read_only: bool = False
    answers: dict[tuple[int, int], bytes] = field(default_factory=dict)  # by stage and rank


class SchedulerAdapters:
    """The adapters of the requests that have arrived and not ended."""

    def __init__(self, num_workers: int) -> None:
        self._num_workers = num_workers
        self._tickets = itertools.count(1)
        self._adapters: dict[int, Adapter] = {}
        self._plan = LoraPlan()
        self._in_cache: set[LoraName] = set()  # vLLM's own cache may have KV of these
        self._mixed: set[LoraName] = set()  # of these, the ones whose bytes have changed since

    def begin(self, lora_request: Any) -> Adapter:
        """Asks the workers, with the next plan."""
        adapter = Adapter(next(self._tickets), lora_request.lora_int_id, lora_name(lora_request))
        self._adapters[adapter.ticket] = adapter
        self._plan.asked[adapter.ticket] = lora_request
        return adapter

    def end(self, adapter: Adapter) -> None:
        del self._adapters[adapter.ticket]
        self._plan.ended.append(adapter.ticket)

    def loads(self, adapter: Adapter) -> None:
        """Its request gets pages from the store."""
        self._in_cache.add(adapter.name)

    def computes(self, adapter: Adapter) -> None:
        """Its request is in the step that is being planned."""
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
                    adapter.digest = _joined(adapter.answers)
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
        """Whether a hit in vLLM's own cache may have KV of other bytes."""
        return adapter.name in self._mixed

    def has_cached(self) -> bool:
        return bool(self._in_cache)

    def on_empty_cache(self) -> None:
        self._in_cache.clear()
        self._mixed.clear()


def _joined(answers: dict[tuple[int, int], bytes]) -> bytes:
    """Workers load the same, whatever their number, unless each loads only its own experts."""
    digests = [digest for _, digest in sorted(answers.items())]
    if not all(digests):
        return b""
    return digests[0] if len(set(digests)) == 1 else hashlib.sha256(b"".join(digests)).digest()
