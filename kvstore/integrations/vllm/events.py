"""KV events for routers (docs/routers.md). They name blocks by vLLM's hashes, not by our keys.

`HostEvents` tells what the engine can load from its own host. `SaveEvents` tells every save.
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
from kvstore.integrations.vllm.keys import extra_keys
from kvstore.integrations.vllm.link import Link
from kvstore.integrations.vllm.plan import Move
from kvstore.paged.groups import GroupKeys

_log = init_logger("vllm.kvstore")
_MEDIA: Final = {DRAM: MEDIUM_CPU, SSD: MEDIUM_STORAGE}
_LOCAL: Final = "LOCAL"
_POLL_S: Final = 0.1
_BUSY_S: Final = 1.0  # An engine without requests makes steps for events at most so long.
_RUN_BLOCKS: Final = 32  # A block that is kept keeps its whole run.


@dataclass(slots=True, eq=False)
class _Run:
    """Neighbouring blocks of one of vLLM's groups, with all that an event says of them."""

    group: int
    spec: internals.EventGroup
    first: int
    hashes: list[Any]  # The first is that of their parent, or None.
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
    """A run, and the span of each pipeline stage that has its bytes."""

    run: _Run
    keys: kvstore.Keys
    spans: list[kvstore.Span]
    hashes: list[Any]  # vLLM's, of the request; it only grows


class SaveEvents:
    """Each save is told as STORAGE once all workers have it, and never taken back. One thread."""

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
            if span.end * group.block_tokens <= move.tokens:  # A partial block has no such hash.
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
            # With a draft, vLLM has a block's hash only once it knows the next token.
            if stored and (blocks := range(len(moved.run.hashes) - 1)):
                self._ready.append(moved.run.stored(blocks, MEDIUM_STORAGE))

    def on_load(self, request: Any, move: Move) -> None:
        """Loads are not told."""

    def on_cleared(self) -> None:
        """Nothing is told again."""

    def on_new_weights(self) -> None:
        """Nothing is taken back."""

    def take(self) -> list[Any]:
        ready, self._ready = self._ready, []
        return ready

    def busy(self) -> bool:
        return False

    def close(self) -> None:
        """It has no thread."""


class HostEvents(SaveEvents):
    """The scheduler's thread only hands over what moves, and takes finished events. Another thread
    asks the nodes. It makes no events while some wait, so an idle engine piles none up.
    """

    def __init__(self, vllm_config: Any, kv_cache_config: Any, link: Link) -> None:
        super().__init__(vllm_config, kv_cache_config, link)
        self._thread: threading.Thread | None = None
        self._wake = threading.Event()
        self._lock = threading.Lock()  # It guards the rest, and `_ready`.
        self._moved: list[_Moved] = []
        self._cleared = self._outdated = self._closed = False
        self._asked = self._done = 0  # rounds that the scheduler waits for
        self._busy_until = 0.0  # It is the scheduler's own.

    def on_save_end(self, number: int, *, stored: bool) -> None:
        """The nodes know which of its blocks have arrived."""
        self._busy_until = time.monotonic() + _BUSY_S
        self._add(self._saves.pop(number, []))

    def on_load(self, request: Any, move: Move) -> None:
        self._busy_until = time.monotonic() + _BUSY_S
        self._add(self._runs(request, move))

    def on_cleared(self) -> None:
        """vLLM's AllBlocksCleared comes before all events that wait here."""
        with self._lock:
            self._ready, self._cleared = [], True
        self._add([])

    def on_new_weights(self) -> None:
        self._saves.clear()
        with self._lock:
            self._moved, self._outdated = [], True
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
        if ready:  # More may have changed meanwhile.
            self._busy_until = time.monotonic() + _BUSY_S
            self._add([])
        return ready

    def busy(self) -> bool:
        """Whether further steps would have events to tell. Once the engine is idle it stays so,
        since it may be about to sleep."""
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
            self._thread.join(_BUSY_S)  # Closing the store ends a longer call.

    # ---- the other thread

    def _work(self) -> None:
        assert self._link.store is not None
        blocks, keys = HostBlocks(self._link.store), GroupKeys(self._link.store.spec)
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

    def _round(self, blocks: HostBlocks, keys: GroupKeys, warnings: Throttle) -> None:
        with self._lock:
            moved, asked, cleared, outdated = (
                self._moved,
                self._asked,
                self._cleared,
                self._outdated,
            )
            self._moved, self._cleared, self._outdated = [], False, False
        if cleared:
            blocks.tell_again()
        if outdated:
            blocks.forget_all()
        for each in moved:
            for block in _blocks_of(each, keys):
                blocks.add(block)
            step = each.run.spec.block_size // self._hash_tokens
            head = each.hashes[step - 1 : each.run.first * step : step]
            blocks.touch((each.run.group, known) for known in reversed(head))
        try:
            blocks.poll()
        except (kvstore.InvalidArgument, kvstore.NodeRefused) as error:
            if warnings.due("node"):
                _log.warning('the store has no KV events, but for "kv_events": "saves": %s', error)
        events = [] if self._ready else list(_events_of(blocks.take_changes()))
        with self._lock:
            self._ready += [] if self._cleared else events
            # What was taken since the look at `_ready` has asked for a further round.
            self._done = asked


def _blocks_of(moved: _Moved, keys: GroupKeys) -> Iterator[Block]:
    """The tail comes first, and so is forgotten first."""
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
    """Routers want a parent before its child. A block that moves is stored before it is removed."""
    stored = defaultdict(list)
    removed = defaultdict(list)
    for block, told in changes:
        if block.tier:
            stored[block.about, block.tier].append(block.index)
        if told:
            removed[block.about.group, told].append(block)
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
