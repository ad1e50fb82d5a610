"""What vLLM tells others about the store: counts for its log and Prometheus, and KV events."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Final

from vllm.distributed.kv_events import MEDIUM_STORAGE, BlockStored
from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorWorkerMetadata
from vllm.distributed.kv_transfer.kv_connector.v1.metrics import (
    KVConnectorPromMetrics,
    KVConnectorStats,
)
from vllm.v1.core.kv_cache_utils import maybe_convert_block_hash, to_event_extra_keys

from kvstore.integrations.vllm_blocks import extra_keys

_COUNTS: Final = {
    "blocks_asked_for": "Blocks whose load from the store was begun, over all ranks.",
    "blocks_lost": "Blocks that were asked for and did not come, over all ranks.",
    "blocks_to_save": "Blocks whose save to the store was begun, over all ranks.",
    "saves_failed": "Saves of which not every block reached the store, over all ranks.",
}


class Stats(KVConnectorStats):
    """Counts since the last report: what vLLM logs every ten seconds."""

    def is_empty(self) -> bool:
        return not any(self.data.values())

    def reset(self) -> None:
        self.data.clear()

    def aggregate(self, other: KVConnectorStats) -> KVConnectorStats:
        for name, value in other.data.items():
            self.data[name] = self.data.get(name, 0) + value
        return self

    def reduce(self) -> dict[str, int | float]:
        return dict(self.data)


class Metrics(KVConnectorPromMetrics):
    """The same counts on vLLM's `/metrics`."""

    def __init__(self, *given: Any) -> None:
        super().__init__(*given)
        self._counters = {}
        for name, meaning in _COUNTS.items():
            counter = self._counter_cls(
                name=f"vllm:kvstore_{name}", documentation=meaning, labelnames=self._labelnames
            )
            for engine, labels in self.per_engine_labelvalues.items():
                self._counters[name, engine] = counter.labels(*labels)

    def observe(self, transfer_stats_data: dict[str, Any], engine_idx: int = 0) -> None:
        for name, count in transfer_stats_data.items():
            self._counters[name, engine_idx].inc(count)


@dataclass
class EndedSaves(KVConnectorWorkerMetadata):
    """From the workers to the scheduler: each save's number and whether it went well, per rank."""

    saves: list[tuple[int, bool]]

    def aggregate(self, other: EndedSaves) -> EndedSaves:
        return EndedSaves(self.saves + other.saves)


class Events:
    """Blocks are announced once every rank has saved them. The scheduler's thread."""

    def __init__(self, ranks: int, block_tokens: int, hash_tokens: int) -> None:
        self._ranks, self._block_tokens = ranks, block_tokens
        self._hashes_per_block = block_tokens // hash_tokens
        self._expected: dict[int, tuple[BlockStored, list[bool]]] = {}
        self._ready: list[BlockStored] = []

    def expect(self, save: int, request: Any, blocks: range) -> None:
        """Routers know blocks by vLLM's own hashes, not by the store's keys."""
        size, adapter = self._block_tokens, request.lora_request

        def hash_of(block: int) -> Any:
            last = (block + 1) * self._hashes_per_block - 1
            return maybe_convert_block_hash(request.block_hashes[last])

        event = BlockStored(
            block_hashes=[hash_of(block) for block in blocks],
            parent_block_hash=hash_of(blocks.start - 1) if blocks.start else None,
            token_ids=request.all_token_ids[blocks.start * size : blocks.stop * size],
            block_size=size,
            lora_id=adapter.adapter_id if adapter else None,
            lora_name=adapter.name if adapter else None,
            medium=MEDIUM_STORAGE,
            extra_keys=to_event_extra_keys(extra_keys(request, blocks, size)),
            group_idx=0,
        )
        self._expected[save] = event, []

    def hear(self, ended: EndedSaves) -> None:
        for save, well in ended.saves:
            event, answers = self._expected[save]
            answers.append(well)
            if len(answers) == self._ranks:
                del self._expected[save]
                if all(answers):
                    self._ready.append(event)

    def pending(self) -> bool:
        return bool(self._expected)

    def take(self) -> list[BlockStored]:
        ready, self._ready = self._ready, []
        return ready
