"""Saves and loads the paged KV memory of an engine with several KV groups.

    register_groups(layers) → GroupCache → save(keys, spans) | load(keys, spans) | fence(pages)

The groups may share memory and one pool of page numbers, so a page can pass from one group to
another. One `fence` therefore covers all groups. The engine owns the pages, and any thread may call
a cache.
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
# A `_Put` is (KV group number, page numbers, block keys).
_Put = tuple[int, Numbers, npt.NDArray[np.uint8]]


@dataclass(frozen=True, slots=True)
class _ShardRead:
    """Describes one read of stored KV: which TP rank saved it, which bytes, and where they go."""

    rank: int  # `rank` is the tensor-parallel rank that saved the data.
    pages: _core.Pages  # `pages` is the destination memory.
    # `strided` selects part of a block as (offset, length, stride). None selects the whole block.
    strided: tuple[int, int, int] | None


class _GroupPages:
    """Describes the memory of one KV group on this rank.

    With pipeline parallelism, a rank may hold only some of the group's layers. Such a rank loads
    only its own layers from each block.
    """

    def __init__(self, keys: GroupKeys, number: int, layers: Any) -> None:
        group, rank, size = keys.groups[number], keys.spec.rank, keys.spec.world_size
        self._rank, self._size, self._part_bytes = rank, size, keys.spec.parts.part_bytes
        # `_before` and `_after` count the layers that belong to earlier and later pipeline stages.
        self._before = self._after = 0
        if isinstance(layers, list | tuple) and any(layer is None for layer in layers):
            held = _held_layer_range(group, layers)
            self._before, self._after = held.start, len(layers) - held.stop
            group = replace(
                group,
                layers=group.layers and len(held),
                block_bytes=group.block_bytes // len(layers) * len(held),
            )
            layers = layers[held.start : held.stop]
        self._group, self._block_spec = group, group.block_spec(size)
        self._views = layer_views(self._block_spec, layers)
        self.pages = describe_pages(self._block_spec, self._views)
        own = {size: rank, keys.own_size(number): keys.own_shard(number)}
        self._shares = {
            writers: [_ShardRead(shard, self.pages, self._layer_range(writers))]
            for writers, shard in own.items()
        }

    @property
    def whole(self) -> bool:
        return not (self._before or self._after)

    def _layer_range(self, writers: int) -> tuple[int, int, int] | None:
        """Finds this pipeline stage's layers within a stored block. `writers` is the TP size of the
        engine that saved the block.

        Returns (offset, length, block size) in bytes, or None if the stage has all layers.
        """
        if self.whole:
            return None
        held_bytes = self._group.block_spec(writers).block_bytes
        assert held_bytes is not None  # A KV group always has a fixed block size.
        layer_bytes = held_bytes // len(self._views)
        first = self._before * layer_bytes
        return first, held_bytes, first + held_bytes + self._after * layer_bytes

    @functools.cached_property
    def bands(self) -> list[Band]:
        return bands_of(self._block_spec, self._views, self._part_bytes)

    def copies(self, numbers: Numbers) -> _core.Buffers:
        """Returns buffers that hold a copy of these pages. REQUIRES: they are in host memory."""
        copied = [[array[numbers] for array in arrays] for arrays in self._views]
        return describe_pages(self._block_spec, copied).buffers(np.arange(len(numbers)), False)

    def shares(self, writers: int) -> list[_ShardRead]:
        """Returns what this rank must read to load a block that was saved at TP size `writers`. For
        example, rank 0 of 2 reads the KV heads that ranks 0 and 1 of 4 have saved.
        """
        if writers not in self._shares:
            self._shares[writers] = list(self._plan_shard_reads(writers))
        return self._shares[writers]

    def _plan_shard_reads(self, writers: int) -> Iterator[_ShardRead]:
        heads, head_bytes = self._group.kv_heads, self._group.head_bytes
        if not head_bytes:
            raise InvalidArgument(
                f"a writer of {writers} ranks is named, but this group's blocks are opaque and can "
                f"only be read by as many ranks as stored them ({self._size})"
            )
        theirs = self._group.block_spec(writers).heads_per_rank
        # `copies` is the number of ranks that held each KV head when the block was saved.
        copies = max(1, writers // heads)
        begin = self._rank * heads // self._size
        end = begin + self._block_spec.heads_per_rank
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
                yield _ShardRead(rank, describe_pages(form, views), strided)
                continue
            # One read cannot skip both heads and layers. Read each layer's K and V separately.
            start, _, block_bytes = layer_range
            halves = [a if len(a) > 1 else [a[0][:, 0], a[0][:, 1]] for a in views]
            for number, half in enumerate(itertools.chain.from_iterable(halves)):
                pages = _core.Pages([[half]], count, self._block_spec.dtype)
                yield _ShardRead(rank, pages, (start + number * stride + first, count, block_bytes))


def _held_layer_range(group: KVGroup, layers: Sequence[Any]) -> range:
    """Returns the range of layers that this worker holds. `layers` must have one entry per layer,
    with None for the layers of other workers. Raises InvalidArgument if its length is wrong or the
    held layers are not consecutive.
    """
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
    """One worker's KV memory, divided into KV groups. `Store.register_groups` creates the cache,
    which is valid until the store closes.

    Saves and loads run in the background, and the caller gives each one a tag. `drain` reports the
    tags that have finished. `fence` waits for transfers in all groups. Do not write to a page while
    it is being saved, and do not use a page while it is being loaded.

    All pipeline stages can be given the same `spans`. Each stage skips the groups that it lacks.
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
            # Adaptive eviction cannot track a prompt that spans two namespaces, so ask for LRU.
            beside._native.evict_by_lru()
        # Ask old nodes to use LRU. Their adaptive policy could evict just one KV group of a prompt.
        if len(keys.groups) > 1:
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
        growing: bool = False,
    ) -> int:
        """Starts saving the pages listed in `spans`. Returns how many blocks this worker saves.

        `keys` must cover the prompt from its first block. Earlier blocks are marked as recently
        used if a hit on this prefix needs them. If several ranks hold identical KV, only the first
        rank stores it.

        Pass `growing=True` if the engine will append tokens to one of the pages during the save.
        Pages in host memory are then copied first, since a change would break their checksums.

        See `PagedCache.save` for `node`. Raises InvalidArgument and BufferBusy.
        """
        chain, version, _ = resolve_keys(self._keys.spec, keys)
        puts = self._puts(chain, spans)
        memory = [
            self._checked_buffers(tag, self._held[of].pages, pages, loads=False)
            for of, pages, _ in puts
        ]
        for at, (of, pages, _) in enumerate(puts if growing else ()):
            if not self._held[of].pages.on_gpu:
                memory[at].release()
                memory[at] = self._held[of].copies(pages)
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
        """Starts saving layer by layer, like `PagedCache.save_layers`. Returns pairs of (KV group
        number, LayerSave). Each group numbers its layers from 0.
        """
        chain, version, _ = resolve_keys(self._keys.spec, keys)
        saves: list[tuple[int, LayerSave]] = []
        try:
            for group, numbers, row in self._puts(chain, spans):
                bands, named = self._held[group].bands, (row, version, list[str | bytes]())
                save = self._start_layer_save(tag, numbers, bands, named, timeout, node)
                saves.append((group, save))
        except BaseException:
            # Abort the saves that have already started, because the caller has no handle to them.
            for _, save in saves:
                save.abort()
            raise
        if not saves:
            self._nothing_to_move(tag, loads=False)
        return saves

    def _puts(self, chain: npt.NDArray[np.uint8], spans: Sequence[Span]) -> list[_Put]:
        # Blocks outside the sliding window should be evicted first, so they are saved first.
        passed: list[_Put] = []
        prefixes: list[_Put] = []
        recent: list[_Put] = []
        for span, numbers in self._own(spans, len(chain)):
            group, size = self._keys.groups[span.group], self._keys.own_size(span.group)
            self._check_whole(span.group)
            if not self._keys.stores(span.group):
                continue
            (row,) = self._keys.of(chain, span.group, [self._keys.own_shard(span.group)], size)
            # After a full hit, the engine recomputes the last token. Keep the KV that it needs.
            back = 0 if group.kind == "state" else self._keys.unit
            start = int(group.first_needed(max(0, span.end * group.block_tokens - back)))
            if count := max(0, start - span.first):
                # A node evicts from the end of a key list, so put the oldest tokens at the end.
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
        """Starts loading the blocks in `spans`. Returns how many blocks this worker loads.

        Pass the spans from `GroupMatch.spans`. If a block cannot be read or verified, `drain` lists
        `tag` in `failed_loads`. Raises InvalidArgument and BufferBusy.

        By default, the load waits for the work queued on the CUDA stream. If none of that work
        touches these pages, pass `ordered=False` to skip the wait.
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
                    buffers = self._checked_buffers(
                        tag, share.pages, numbers[chosen], loads=True, ordered=ordered
                    )
                    how = share.strided, self._shared_by(span.group, size)
                    gets.append((numbers[chosen], buffers, row[span.first + chosen], how))
        for numbers, buffers, row, how in gets:
            self._start_load(tag, numbers, buffers, row, timeout, *how)
        if not gets:
            self._nothing_to_move(tag, loads=True)
        return blocks

    def _shared_by(self, group: int, writers: int) -> tuple[int, int] | None:
        """Returns this rank's place among those that read the same block, and their number.

        Returns None if no other rank needs the same bytes of it.
        """
        rank, ranks = self._keys.spec.rank, self._keys.spec.world_size
        readers = ranks // writers
        return (rank % readers, readers) if self._keys.own_size(group) < ranks > writers else None

    def load_layers(
        self, keys: Keys, spans: Sequence[Span], *, tag: Hashable, timeout: float | None = None
    ) -> list[tuple[int, LayerLoad]]:
        """Starts loading layer by layer, like `PagedCache.load_layers`. Returns pairs of (KV group
        number, LayerLoad). Raises InvalidArgument if the blocks were saved at a different TP size.
        """
        chain, _, _ = resolve_keys(self._keys.spec, keys)
        gets = []
        for span, numbers in self._own(spans, len(chain)):
            self._check_whole(span.group)
            size = self._keys.own_size(span.group)
            if set(span.writers) - {size}:
                raise InvalidArgument("blocks of another TP size cannot load by layer; use load()")
            (row,) = self._keys.of(chain, span.group, [self._keys.own_shard(span.group)], size)
            gets.append((span.group, numbers, row[span.first : span.end]))
        if not gets:
            self._nothing_to_move(tag, loads=True)
        return [
            (group, self._start_layer_load(tag, numbers, self._held[group].bands, row, timeout))
            for group, numbers, row in gets
        ]

    def _own(self, spans: Sequence[Span], chain_blocks: int) -> Iterator[tuple[Span, Numbers]]:
        """Validates `spans`, and yields (span, page numbers) for the KV groups that this worker
        holds. Empty spans are skipped.
        """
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
