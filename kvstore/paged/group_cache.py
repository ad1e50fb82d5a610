"""An engine's paged KV memory with several groups: saved and loaded by spans, under one fence.

    register_groups(layers) → GroupCache → save(keys, spans) | load(keys, spans) | fence(pages)

The groups may lie in the same memory and draw on one pool of page numbers: a page of one group can
next belong to another. Threads: any.
"""

from __future__ import annotations

import functools
import itertools
from collections.abc import Hashable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
import numpy.typing as npt

from kvstore import _core
from kvstore.arguments import resolve_keys
from kvstore.errors import InvalidArgument
from kvstore.keys import Keys
from kvstore.notices import follow_notices
from kvstore.paged.cache import PageTransfers, describe_pages, layer_views, page_numbers, storable
from kvstore.paged.groups import GroupKeys, KVGroup, Span
from kvstore.paged.layers import Band, LayerLoad, LayerSave, bands_of
from kvstore.spec import check_int
from kvstore.transfer import Transfers

Numbers = npt.NDArray[np.int64]
_Put = tuple[int, Numbers, npt.NDArray[np.uint8]]  # a group, its pages, and the chain


@dataclass(frozen=True, slots=True)
class _Share:
    """What a reader takes from the block of one rank of a writer."""

    rank: int  # of the writer
    pages: _core.Pages  # the reader's memory for these heads
    strided: tuple[int, int, int] | None  # first, bytes and stride in the block; None: all of it


class _GroupPages:
    """One group's memory on this rank, and where each writer's shards go in it.

    The rank holds all of the group's layers, or one run of them. Layers follow each other in a
    block, so such a run is one range of its bytes.
    """

    def __init__(self, keys: GroupKeys, number: int, layers: Any) -> None:
        group, rank, size = keys.groups[number], keys.spec.rank, keys.spec.world_size
        self._rank, self._size, self._part_bytes = rank, size, keys.spec.parts.part_bytes
        self._before = self._after = 0  # layers that this rank does not hold
        if isinstance(layers, list | tuple) and any(layer is None for layer in layers):
            held = _held_run(group, layers)
            self._before, self._after = held.start, len(layers) - held.stop
            group = replace(
                group,
                layers=group.layers and len(held),
                block_bytes=group.block_bytes // len(layers) * len(held),
            )
            layers = layers[held.start : held.stop]
        self._group, self._form = group, group.block_spec(size)
        self._views = layer_views(self._form, layers)
        self.pages = describe_pages(self._form, self._views)
        own = {size: rank, keys.own_size(number): keys.own_shard(number)}
        self._shares = {
            writers: [_Share(shard, self.pages, self._layer_range(writers))]
            for writers, shard in own.items()
        }

    @property
    def whole(self) -> bool:
        return not (self._before or self._after)

    def _layer_range(self, writers: int) -> tuple[int, int, int] | None:
        """Where this rank's layers are in the block of one rank of such a writer."""
        if self.whole:
            return None
        held_bytes = self._group.block_spec(writers).block_bytes
        assert held_bytes is not None  # a group's blocks have a size
        layer_bytes = held_bytes // len(self._views)
        first = self._before * layer_bytes
        return first, held_bytes, first + held_bytes + self._after * layer_bytes

    @functools.cached_property
    def bands(self) -> list[Band]:
        return bands_of(self._form, self._views, self._part_bytes)

    def shares(self, writers: int) -> list[_Share]:
        """The shards of a writer of that many ranks that contain this rank's heads."""
        if writers not in self._shares:
            self._shares[writers] = list(self._cut(writers))
        return self._shares[writers]

    def _cut(self, writers: int) -> Iterator[_Share]:
        heads, head_bytes = self._group.kv_heads, self._group.head_bytes
        if not head_bytes:
            raise InvalidArgument(
                f"a writer of {writers} ranks is named, but this group's blocks are opaque and can "
                f"only be read by as many ranks as stored them ({self._size})"
            )
        theirs = self._group.block_spec(writers).heads_per_rank
        copies = max(1, writers // heads)  # ranks of the writer that hold the same head
        begin = self._rank * heads // self._size
        end = begin + self._form.heads_per_rank
        for shard in range(begin // theirs, (end - 1) // theirs + 1):
            low, high = max(begin, shard * theirs), min(end, (shard + 1) * theirs)
            wanted = slice(low - begin, high - begin)
            views = [
                [array[:, wanted] if len(arrays) > 1 else array[:, :, wanted] for array in arrays]
                for arrays in self._views
            ]
            rank, layer_range = shard * copies + self._rank % copies, self._layer_range(writers)
            first, count, stride = (
                n * head_bytes for n in (low - shard * theirs, high - low, theirs)
            )
            if count == stride or layer_range is None:
                form = replace(self._group, kv_heads=high - low).block_spec(1)
                strided = layer_range if count == stride else (first, count, stride)
                yield _Share(rank, describe_pages(form, views), strided)
                continue
            # A strided read goes on to the block's end, so each K and V needs a read of its own.
            start, _, block_bytes = layer_range
            halves = [a if len(a) > 1 else [a[0][:, 0], a[0][:, 1]] for a in views]
            for number, half in enumerate(itertools.chain.from_iterable(halves)):
                pages = _core.Pages([[half]], count, self._form.dtype)
                yield _Share(rank, pages, (start + number * stride + first, count, block_bytes))


def _held_run(group: KVGroup, layers: Sequence[Any]) -> range:
    """The numbers of the layers that are not None. Raises InvalidArgument."""
    held = [number for number, layer in enumerate(layers) if layer is not None]
    if not held or held[-1] - held[0] >= len(held):
        raise InvalidArgument(f"layers {held} of a group are given; pass one run without a gap")
    if group.layers not in (0, len(layers)) or group.block_bytes % len(layers):
        raise InvalidArgument(
            f"{len(layers)} equal layers do not make a block of this group; pass a view or None "
            "for each of its layers"
        )
    return range(held[0], held[-1] + 1)


class GroupCache(PageTransfers):
    """The KV memory of one worker. Made by `Store.register_groups`; it ends with the store.

    Saves and loads go on in the background, and `drain` names their tag when all under it has
    ended. Until then the engine neither writes pages that are saved nor uses pages that are loaded:
    `fence` waits for them, in whichever group. Spans of groups that this worker does not hold are
    passed over, so that all stages can be given the same spans.
    """

    def __init__(
        self,
        keys: GroupKeys,
        native: _core.Store,
        transfers: Transfers,
        timeout_s: float,
        layers: Mapping[int, Any],
        beside: GroupCache | None = None,
    ) -> None:
        super().__init__(native, transfers, timeout_s)
        if beside is not None:
            self._join(beside)
            beside._native.evict_by_lru()  # Its chains go on from blocks of another namespace.
        if len(keys.groups) > 1:  # An older plan does not know which groups' blocks go together.
            native.evict_by_lru(before_wire=4)
        if not isinstance(layers, Mapping):
            raise InvalidArgument(
                f"layers are {type(layers).__name__}; pass a dict: group number to its layers"
            )
        self._keys = keys
        self._held: dict[int, _GroupPages] = {}
        for number, views in layers.items():
            self._held[number] = _GroupPages(keys, self._checked(number), views)
            if self._held[number].pages.prepare(native):
                follow_notices()

    def save(
        self,
        keys: Keys,
        spans: Sequence[Span],
        *,
        tag: Hashable,
        timeout: float | None = None,
        node: str = "",
    ) -> int:
        """Stores the spans' pages; `keys` is the request's chain from its first block on.

        A save marks as used only the blocks that a hit at its end needs. Of ranks that hold the
        same latents or head, only the first stores them. Returns the number of blocks that this
        worker saves. Raises InvalidArgument and BufferBusy as `PagedCache.save` does; `node` is as
        there.
        """
        chain, version, _ = resolve_keys(self._keys.spec, keys)
        puts = self._puts(chain, spans)
        memory = [
            self._lend(tag, self._held[of].pages, pages, loads=False) for of, pages, _ in puts
        ]
        for (_, numbers, row), buffers in zip(puts, memory, strict=True):
            self._start_save(tag, numbers, buffers, (row, version, []), timeout, node)
        if not puts:
            self._nothing_to_move(tag, loads=False)
        return sum(len(numbers) for _, numbers, _ in puts)

    def save_layers(
        self,
        keys: Keys,
        spans: Sequence[Span],
        *,
        tag: Hashable,
        timeout: float | None = None,
        node: str = "",
    ) -> list[tuple[int, LayerSave]]:
        """Begins a `save` of pages that are still to be computed, as `PagedCache.save_layers` does.
        Returns its parts, each with the number of its group, within which layers are counted.
        """
        chain, version, _ = resolve_keys(self._keys.spec, keys)
        saves: list[tuple[int, LayerSave]] = []
        try:
            for group, numbers, row in self._puts(chain, spans):
                bands, named = self._held[group].bands, (row, version, list[str | bytes]())
                save = self._start_layer_save(tag, numbers, bands, named, timeout, node)
                saves.append((group, save))
        except BaseException:  # nobody would commit them
            for _, save in saves:
                save.abort()
            raise
        if not saves:
            self._nothing_to_move(tag, loads=False)
        return saves

    def _puts(self, chain: npt.NDArray[np.uint8], spans: Sequence[Span]) -> list[_Put]:
        # What is put later is younger, so blocks that a window has passed are the first to go.
        passed: list[_Put] = []
        prefixes: list[_Put] = []
        recent: list[_Put] = []
        for span, numbers in self._own(spans, len(chain)):
            group, size = self._keys.groups[span.group], self._keys.own_size(span.group)
            self._check_whole(span.group)
            if not self._keys.stores(span.group):
                continue
            (row,) = self._keys.of(chain, span.group, [self._keys.own_shard(span.group)], size)
            # The same prompt again hits one block earlier, since its last token must be computed.
            back = 0 if group.kind == "state" else self._keys.unit
            start = int(group.first_needed(max(0, span.end * group.block_tokens - back)))
            if count := max(0, start - span.first):
                # The head of a chain is its youngest block. In reverse, the farthest goes first.
                old = numbers[:count][::-1]
                passed.append((span.group, old, row[span.first : start][::-1].copy()))
            needed, pages = storable(row[start : span.end], numbers[count:])
            (prefixes if group.whole_prefix else recent).append((span.group, pages, needed))
        return passed + prefixes + recent

    def load(
        self,
        keys: Keys,
        spans: Sequence[Span],
        *,
        tag: Hashable,
        timeout: float | None = None,
        ordered: bool = True,
    ) -> int:
        """Fills the spans' pages, as `GroupMatch.spans` gives them; every block is checked.

        Returns the number of blocks that this worker loads. If one does not come, `drain` names
        the tag in `failed_loads`. Raises InvalidArgument and BufferBusy as `PagedCache.load` does.

        With `ordered=False` it does not wait for the work that is queued on a GPU's stream. The
        caller must know that none of that work touches these pages.
        """
        chain, _, _ = resolve_keys(self._keys.spec, keys)
        gets, blocks = [], 0
        for span, numbers in self._own(spans, len(chain)):
            writers = np.full(len(numbers), self._keys.own_size(span.group))
            if len(span.writers):
                writers = page_numbers(span.writers, len(numbers))
            blocks += len(numbers)
            for size in sorted(set(writers.tolist())):
                chosen = np.flatnonzero(writers == size)
                for share in self._held[span.group].shares(size):
                    (row,) = self._keys.of(chain, span.group, [share.rank], size)
                    buffers = self._lend(
                        tag, share.pages, numbers[chosen], loads=True, ordered=ordered
                    )
                    gets.append((numbers[chosen], buffers, row[span.first + chosen], share.strided))
        for numbers, buffers, row, strided in gets:
            self._start_load(tag, numbers, buffers, row, timeout, strided)
        if not gets:
            self._nothing_to_move(tag, loads=True)
        return blocks

    def load_layers(
        self, keys: Keys, spans: Sequence[Span], *, tag: Hashable, timeout: float | None = None
    ) -> list[tuple[int, LayerLoad]]:
        """Begins a `load` as `PagedCache.load_layers` does. Returns its parts, each with the number
        of its group. Raises InvalidArgument for blocks that another number of ranks has stored.
        """
        chain, _, _ = resolve_keys(self._keys.spec, keys)
        gets = []
        for span, numbers in self._own(spans, len(chain)):
            self._check_whole(span.group)
            size = self._keys.own_size(span.group)
            if set(span.writers) - {size}:
                raise InvalidArgument("blocks of another number of ranks come whole; use load()")
            (row,) = self._keys.of(chain, span.group, [self._keys.own_shard(span.group)], size)
            gets.append((span.group, numbers, row[span.first : span.end]))
        if not gets:
            self._nothing_to_move(tag, loads=True)
        return [
            (group, self._start_layer_load(tag, numbers, self._held[group].bands, row, timeout))
            for group, numbers, row in gets
        ]

    def _own(self, spans: Sequence[Span], chain_blocks: int) -> Iterator[tuple[Span, Numbers]]:
        """The spans of this worker's groups that have pages, checked against the chain."""
        tokens = chain_blocks * self._keys.spec.block_tokens
        for span in spans:
            if not isinstance(span, Span):
                raise InvalidArgument(f"a span is {span!r}; pass kvstore.Span")
            blocks = tokens // self._keys.groups[self._checked(span.group)].block_tokens
            numbers = page_numbers(span.pages, None)
            if check_int("first", span.first, 0, blocks) + len(numbers) > blocks:
                raise InvalidArgument(
                    f"a span of group {span.group} ends at block {span.end}, but "
                    f"the keys cover {blocks}; pass the chain from its first block on"
                )
            if span.group in self._held and len(numbers):
                yield span, numbers

    def _check_whole(self, group: int) -> None:
        if not self._held[group].whole:
            raise InvalidArgument(
                f"this worker holds only some layers of group {group}, so only load() takes it"
            )

    def _checked(self, group: int) -> int:
        return check_int("a group's number", group, 0, len(self._keys.groups) - 1)

    def __repr__(self) -> str:
        return f"GroupCache({self._keys.spec.model!r}, groups {sorted(self._held)})"
