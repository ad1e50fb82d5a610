"""Publishes KV events for cache-aware routers (docs/routers.md).

The events identify blocks by vLLM's hashes, not by the store's keys. `HostEvents` reports the
blocks that the engine can load from its own host, and `SaveEvents` reports every save.
"""

from __future__ import annotations

import itertools
import threading
import time
from array import array
from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Any, Final

import numpy as np
from vllm.distributed.kv_events import MEDIUM_CPU, MEDIUM_STORAGE, BlockRemoved, BlockStored
from vllm.logger import init_logger

import kvstore
from kvstore.integrations.connection import Throttle
from kvstore.integrations.host_blocks import DRAM, SSD, Block, HostBlocks
from kvstore.integrations.vllm import internals
from kvstore.integrations.vllm.identity.keys import extra_keys
from kvstore.integrations.vllm.link import Link
from kvstore.integrations.vllm.plan import Move

_log = init_logger("vllm.kvstore")
_MEDIA: Final = {DRAM: MEDIUM_CPU, SSD: MEDIUM_STORAGE}
_LOCAL: Final = "LOCAL"
_POLL_S: Final = 0.1
# An idle engine keeps stepping for up to this many seconds, so that it can publish pending events.
_BUSY_S: Final = 1.0
# Blocks are tracked in small batches, because a batch uses memory until all its blocks are gone.
_RUN_BLOCKS: Final = 32


@dataclass(slots=True, eq=False)
class _Run:
    """Consecutive blocks of one vLLM KV cache group, with the data that their events need."""

    group: int
    spec: internals.EventGroup
    first: int
    # `hashes` holds the parent block's hash (None if there is no parent), then one hash per block.
    hashes: list[Any]
    tokens: Sequence[int]
    adapter: Any
    extra: list[Any] | None

    def piece(self, start: int, stop: int) -> _Run:
        size = self.spec.block_size
        return replace(
            self,
            first=self.first + start,
            hashes=self.hashes[start : stop + 1],
            tokens=array("q", self.tokens[start * size : stop * size]),
            extra=self.extra and self.extra[start:stop],
        )

    def hash_of(self, index: int) -> Any:
        known = self.hashes[index + 1]
        return None if known is None else internals.event_hash(known)

    def stored(self, blocks: range, medium: str, locality: str | None = None) -> BlockStored:
        size, extra = self.spec.block_size, self.extra and self.extra[blocks.start : blocks.stop]
        return BlockStored(
            block_hashes=[self.hash_of(index) for index in blocks],
            parent_block_hash=self.hash_of(blocks.start - 1),
            token_ids=list(self.tokens[blocks.start * size : blocks.stop * size]),
            block_size=size,
            lora_id=self.adapter.adapter_id if self.adapter else None,
            lora_name=self.adapter.name if self.adapter else None,
            medium=medium,
            extra_keys=internals.event_extra_keys(extra),
            group_idx=self.group,
            kv_cache_spec_kind=self.spec.kind,
            kv_cache_spec_sliding_window=self.spec.window,
            locality=locality,
        )


@dataclass(frozen=True, slots=True)
class _Moved:
    """Consecutive blocks that were saved or loaded.

    `spans` repeats this range of blocks for each pipeline stage.
    """

    run: _Run
    keys: kvstore.Keys
    spans: list[kvstore.Span]
    hashes: list[Any]  # `hashes` is vLLM's append-only list of the request's block hashes.


class SaveEvents:
    """Publishes a KV event whenever all workers have finished saving some blocks.

    It does not report evictions. Only the scheduler's thread may use this class.
    """

    def __init__(self, vllm_config: Any, kv_cache_config: Any, link: Link) -> None:
        self._link = link
        self._specs = internals.event_groups(vllm_config, kv_cache_config)
        self._hash_tokens = internals.hash_tokens(vllm_config, kv_cache_config)
        self._saves: dict[int, list[_Moved]] = {}
        self._ready: list[Any] = []

    def _runs(self, request: Any, move: Move) -> list[_Moved]:
        by_blocks = defaultdict(list)
        for span in move.spans:
            table, group = self._link.groups[span.group]
            # Partial blocks are skipped, because vLLM has no block hash for them.
            if span.end * group.block_tokens <= move.tokens:
                by_blocks[table, range(span.first, span.end)].append(span)
        return [
            _Moved(self._run(request, *at), move.keys, spans, request.block_hashes)
            for at, spans in by_blocks.items()
        ]

    def _run(self, request: Any, group: int, blocks: range) -> _Run:
        size = self._specs[group].block_size
        step, start, stop = size // self._hash_tokens, blocks.start, blocks.stop
        parent = request.block_hashes[start * step - 1] if start else None
        return _Run(
            group,
            self._specs[group],
            start,
            [parent, *request.block_hashes[(start + 1) * step - 1 : stop * step : step]],
            request.all_token_ids[start * size : stop * size],
            request.lora_request,
            extra_keys(request, blocks, size),
        )

    def on_save(self, number: int, request: Any, move: Move) -> None:
        self._saves[number] = self._runs(request, move)

    def on_save_end(self, number: int, *, stored: bool) -> None:
        for moved in self._saves.pop(number):
            # Skip blocks that have no hash yet. With a draft model, vLLM hashes one token late.
            if stored and (blocks := range(len(moved.run.hashes) - 1)):
                self._ready.append(moved.run.stored(blocks, MEDIUM_STORAGE))

    def on_load(self, request: Any, move: Move) -> None:
        """Does nothing, because this class publishes no events for loads."""

    def on_cleared(self) -> None:
        """Does nothing, because this class does not repeat events after a prefix cache reset."""

    def on_new_weights(self) -> None:
        """Does nothing, because this class never publishes removals."""

    def take(self) -> list[Any]:
        ready, self._ready = self._ready, []
        return ready

    def busy(self) -> bool:
        return False

    def close(self) -> None:
        """Does nothing, because this class has no background thread to stop."""


class HostEvents(SaveEvents):
    """Publishes events for the blocks that are stored on the engine's own host.

    The scheduler's thread queues the blocks of each load and save. A background thread asks the
    nodes which tier holds those blocks, and turns changes into events. The scheduler's thread
    collects the events with `take`.
    """

    def __init__(self, vllm_config: Any, kv_cache_config: Any, link: Link) -> None:
        super().__init__(vllm_config, kv_cache_config, link)
        self._thread: threading.Thread | None = None
        self._wake = threading.Event()
        # `_lock` guards `_ready`, `_moved`, and the flags and counters below.
        self._lock = threading.Lock()
        self._moved: list[_Moved] = []
        self._cleared = self._weights_changed = self._closed = False
        # These counters say how many polls of the nodes have been requested and completed.
        self._asked = self._done = 0
        self._busy_until = 0.0  # Only the scheduler's thread uses this deadline.

    def on_save_end(self, number: int, *, stored: bool) -> None:
        """Starts tracking the blocks of a save that has ended, even if it failed.

        The nodes will later tell us which of the blocks were really stored.
        """
        self._busy_until = time.monotonic() + _BUSY_S
        self._add(self._saves.pop(number, []))

    def on_load(self, request: Any, move: Move) -> None:
        self._busy_until = time.monotonic() + _BUSY_S
        self._add(self._runs(request, move))

    def on_cleared(self) -> None:
        """Publishes all stored blocks again after vLLM has reset its prefix cache.

        The reset makes routers forget this engine's blocks, although the store still has them.
        """
        with self._lock:
            self._ready, self._cleared = [], True
        self._add([])

    def on_new_weights(self) -> None:
        self._saves.clear()
        with self._lock:
            self._moved, self._weights_changed = [], True
        self._add([])

    def _add(self, moved: list[_Moved]) -> None:
        if self._thread is None and moved:
            self._thread = threading.Thread(target=self._work, name="kvstore-events", daemon=True)
            self._thread.start()
        with self._lock:
            if self._thread is not None and not self._closed:
                self._moved += moved
                self._asked += 1
        self._wake.set()

    def take(self) -> list[Any]:
        with self._lock:
            ready, self._ready = self._ready, []
        # The queue is now empty, so wake the background thread to refill it.
        if ready:
            self._busy_until = time.monotonic() + _BUSY_S
            self._add([])
        return ready

    def busy(self) -> bool:
        """Returns whether the engine should keep stepping in order to publish more events.

        It never wakes an engine that has stopped, because that engine may be entering sleep mode.
        """
        with self._lock:
            more = bool(self._ready) or self._done < self._asked
        if not more or time.monotonic() > self._busy_until:
            self._busy_until = 0.0
        return self._busy_until > 0

    def close(self) -> None:
        with self._lock:
            self._closed = True
        self._wake.set()
        if self._thread is not None:
            # Wait only briefly. A stuck background thread will exit when the store is closed.
            self._thread.join(_BUSY_S)

    # ---- the background thread

    def _work(self) -> None:
        assert self._link.store is not None
        blocks, keys = HostBlocks(self._link.store), kvstore.GroupKeys(self._link.store.spec)
        warnings = Throttle(3600)
        try:
            while not self._closed:
                self._wake.wait(_POLL_S)
                self._wake.clear()
                self._round(blocks, keys, warnings)
        except kvstore.StoreClosed:
            _log.info("the store is closed, so its KV events end")
        finally:
            with self._lock:
                self._closed = True

    def _round(self, blocks: HostBlocks, keys: kvstore.GroupKeys, warnings: Throttle) -> None:
        with self._lock:
            moved, asked, cleared, outdated = (
                self._moved,
                self._asked,
                self._cleared,
                self._weights_changed,
            )
            self._moved, self._cleared, self._weights_changed = [], False, False
        if cleared:
            blocks.report_again()
        if outdated:
            blocks.forget_all()
        for each in moved:
            for block in _blocks_of(each, keys):
                blocks.add(block)
            step = each.run.spec.block_size // self._hash_tokens
            prefix = each.hashes[step - 1 : each.run.first * step : step]
            blocks.touch((each.run.group, known) for known in reversed(prefix))
        try:
            blocks.poll()
        except (kvstore.InvalidArgument, kvstore.NodeRefused) as error:
            if warnings.due("node"):
                _log.warning(
                    'the store publishes no KV events; try "kv_events": "saves": %s', error
                )
        # Queue new events only after vLLM has taken the old ones, so that they cannot pile up.
        events = [] if self._ready else list(_events_of(blocks.take_changes()))
        with self._lock:
            self._ready += [] if self._cleared else events
            # This poll answers only the requests that arrived before it began.
            self._done = asked


def _blocks_of(moved: _Moved, keys: kvstore.GroupKeys) -> Iterator[Block]:
    """Yields the saved or loaded blocks from last to first.

    When `HostBlocks` is full, it forgets blocks in the order in which they were added. The start of
    a prompt matters most, so it is added last.
    """
    count = len(moved.run.hashes) - 1
    shards = [b""] * count
    for span in moved.spans:
        writers = span.writers or [keys.own_size(span.group)] * count
        for size in set(writers):
            of_size = keys.of(moved.keys.array, span.group, range(size), size)
            rows = np.ascontiguousarray(of_size[:, span.first : span.end].swapaxes(0, 1))
            for index in range(count):
                shards[index] += rows[index].tobytes() if writers[index] == size else b""
    for start in reversed(range(0, count, _RUN_BLOCKS)):
        run = moved.run.piece(start, min(count, start + _RUN_BLOCKS))
        for index in reversed(range(len(run.hashes) - 1)):
            yield Block((run.group, run.hashes[index + 1]), shards[start + index], run, index)


def _events_of(changes: list[tuple[Block, int]]) -> Iterator[Any]:
    """Converts tier changes into KV events, in the order that routers expect.

    A parent block's event comes before its child's. When a block changes tiers, BlockStored for the
    new tier comes before BlockRemoved for the old one.
    """
    stored = defaultdict(list)
    removed = defaultdict(list)
    for block, reported_tier in changes:
        if block.tier:
            stored[block.about, block.tier].append(block.index)
        if reported_tier:
            removed[block.about.group, reported_tier].append(block)
    pieces = []
    for (run, tier), indices in stored.items():
        for _, each in itertools.groupby(enumerate(sorted(indices)), lambda at: at[1] - at[0]):
            neighbours = [index for _, index in each]
            pieces.append((run, range(neighbours[0], neighbours[-1] + 1), tier))
    for run, blocks, tier in sorted(pieces, key=lambda piece: piece[0].first + piece[1].start):
        yield run.stored(blocks, _MEDIA[tier], _LOCAL)
    for (group, tier), gone in removed.items():
        gone.sort(key=lambda block: -block.about.first - block.index)
        hashes = [block.about.hash_of(block.index) for block in gone]
        yield BlockRemoved(hashes, _MEDIA[tier], group_idx=group, locality=_LOCAL)
