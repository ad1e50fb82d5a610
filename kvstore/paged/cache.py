"""Saves and loads an engine's paged KV memory, which is registered once, by page number.

    register_paged(layers) → PagedCache → save(keys, pages) | load(keys, pages) | fence(pages)

The strides of the registered views locate each page's bytes, so the C++ core copies between pages
and store in one pass for any engine layout. Blocks are always stored in the order of
`BlockSpec.block_shape`, so engines with different layouts can share them.

The engine owns the pages. Any thread may call a cache.
"""

from __future__ import annotations

import contextlib
import functools
import logging
import threading
import time
import weakref
from collections.abc import Hashable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field, replace
from typing import Any, overload

import numpy as np
import numpy.typing as npt

from kvstore import _core
from kvstore.arguments import KeysLike, check_skip, resolve_keys
from kvstore.config import parse_seconds
from kvstore.errors import BufferBusy, InvalidArgument, NodeUnavailable, SpecMismatch
from kvstore.notices import follow_notices
from kvstore.paged.layers import Band, LayerCall, LayerLoad, LayerSave, bands_of
from kvstore.spec import DTYPE_BYTES, BlockSpec
from kvstore.transfer import Transfer, Transfers
from kvstore.types import GetResult, PutResult, Status

_log = logging.getLogger("kvstore")
_AXES = "page, K | V, head, token, element"
_AXES_OF_PAIR = "page, head, token, element"
# A `_Resolved` holds a call's keys as (binary keys, namespace version, string keys if any).
_Resolved = tuple[npt.NDArray[np.uint8], int, list[str | bytes]]
# A layer-wise transfer is tracked by its tag and its page numbers.
_LayerWise = tuple[Hashable, npt.NDArray[np.int64]]


@dataclass(frozen=True, slots=True)
class Drained:
    """The transfers that have finished since the last `PagedCache.drain`.

    saved: the tags whose saves have all ended, successfully or not.
    loaded: the tags whose loads have all ended, successfully or not.
    failed_pages: the pages that could not be loaded; their KV must be recomputed.
    failed_saves: the tags of saves in which at least one block was not stored.
    failed_loads: the tags of loads in which at least one block did not arrive.
    loaded_bytes, saved_bytes: the bytes that were loaded, and those that were newly stored.
    load_seconds, save_seconds: for each tag that moved blocks, the duration of its slowest
        transfer, including the time in the queue.
    """

    saved: set[Hashable]
    loaded: set[Hashable]
    failed_pages: set[int]
    failed_saves: set[Hashable]
    failed_loads: set[Hashable] = field(default_factory=set, compare=False)
    loaded_bytes: int = field(default=0, compare=False)
    saved_bytes: int = field(default=0, compare=False)
    load_seconds: dict[Hashable, float] = field(default_factory=dict, compare=False)
    save_seconds: dict[Hashable, float] = field(default_factory=dict, compare=False)


@dataclass(frozen=True, slots=True)
class _TrackedTransfer:
    """A background save or load. `transfer` is None if the call had no blocks to move."""

    tag: Hashable
    loads: bool
    pages: npt.NDArray[np.int64]
    transfer: Transfer[PutResult] | Transfer[GetResult] | LayerSave | LayerLoad | None
    block_bytes: int = 0

    def done(self) -> bool:
        return self.transfer is None or self.transfer.done()

    def outcome(self) -> tuple[npt.NDArray[np.int64], int]:
        """Returns a finished transfer's result as (pages that failed, bytes transferred)."""
        if self.transfer is None:
            return self.pages, 0
        try:
            result = self.transfer.wait()
        except Exception as error:  # No transfer error may escape into the engine's loop.
            verb = "load" if self.loads else "save"
            _log.warning("the %s of %r failed: %s", verb, self.tag, error)
            return self.pages, 0
        return self.pages[result.codes > Status.EXISTS], result.count(Status.OK) * self.block_bytes


class PageTransfers:
    """Tracks the background saves and loads that use one pool of pages.

    A transfer with its own `timeout` must finish within that time. Any other transfer times out
    when the whole store has made no progress for `timeout_s` seconds.
    """

    def __init__(self, native: _core.Store, transfers: Transfers, timeout_s: float) -> None:
        self._native = native
        self._transfers = transfers
        self._timeout_s = timeout_s
        self._lock = threading.Lock()
        # This list holds background transfers until `drain` reports them. `_lock` guards it.
        self._under_way: list[_TrackedTransfer] = []
        # `_layer_wise` uses weak references, so that garbage collection can abort abandoned saves.
        # `_lock` guards `_layer_wise`.
        self._layer_wise = weakref.WeakKeyDictionary[LayerSave | LayerLoad, _LayerWise]()
        # Each executor starts its thread on first use. The threads exit when this cache is freed.
        self._layer_saves = ThreadPoolExecutor(1, "kvstore-save")
        self._layer_reserves = ThreadPoolExecutor(1, "kvstore-reserve")
        self._layer_loads = ThreadPoolExecutor(1, "kvstore-load")

    def _join(self, other: PageTransfers) -> None:
        """Shares transfer tracking with `other`, so that `fence` and `drain` cover both caches.
        REQUIRES: this cache has not started any transfer.
        """
        self._lock, self._under_way = other._lock, other._under_way
        self._layer_wise = other._layer_wise

    def _start_save(
        self,
        tag: Hashable,
        pages: npt.NDArray[np.int64],
        buffers: _core.Buffers,
        keys: _Resolved,
        timeout: float | None,
        node: str,
    ) -> None:
        """Starts saving `pages` in the background. If there are more keys than pages, the pages
        belong to the last keys.
        """
        array, version, texts = keys
        transfer = Transfer(self._transfers, buffers, lambda done: PutResult(*done.put_result()))
        skip, timeout_ns = len(array) - len(pages), self._timeout_ns(timeout)
        block_bytes = buffers.block_bytes(0) if len(pages) else 0
        self._native.put_async(
            array, buffers, skip, True, version, texts, timeout_ns, transfer, timeout is None, node
        )
        self._track(_TrackedTransfer(tag, False, pages, transfer, block_bytes))

    def _start_load(
        self,
        tag: Hashable,
        pages: npt.NDArray[np.int64],
        buffers: _core.Buffers,
        array: npt.NDArray[np.uint8],
        timeout: float | None,
        strided: tuple[int, int, int] | None = None,
        shared_by: tuple[int, int] | None = None,
    ) -> None:
        transfer = Transfer(
            self._transfers, buffers, lambda done: GetResult(*done.get_result(buffers))
        )
        timeout_ns = self._timeout_ns(timeout)
        block_bytes = buffers.block_bytes(0) if len(pages) else 0
        self._native.get_async(
            array, buffers, timeout_ns, transfer, strided, timeout is None, shared_by
        )
        self._track(_TrackedTransfer(tag, True, pages, transfer, block_bytes))

    def _start_layer_save(
        self,
        tag: Hashable,
        pages: npt.NDArray[np.int64],
        bands: Sequence[Band],
        keys: _Resolved,
        timeout: float | None,
        node: str,
    ) -> LayerSave:
        """Starts saving `pages` layer by layer. If there are more keys than pages, the pages belong
        to the last keys.
        """
        array, version, texts = keys
        array, pages = storable(array, pages)
        texts = texts[: len(array)]
        call = self._layer_call(tag, pages, bands, timeout, loads=False)
        skip, timeout_ns = len(array) - len(pages), call.timeout_ns
        lengths = [bands[-1].first + bands[-1].length] * len(pages)
        reserve = functools.partial(
            self._native.reserve, array, lengths, skip, True, version, texts, timeout_ns, node
        )
        save = LayerSave(call, reserve, self._layer_reserves)
        self._track_layer_wise(tag, pages, save, bands)
        return save

    def _start_layer_load(
        self,
        tag: Hashable,
        pages: npt.NDArray[np.int64],
        bands: Sequence[Band],
        array: npt.NDArray[np.uint8],
        timeout: float | None,
    ) -> LayerLoad:
        call = self._layer_call(tag, pages, bands, timeout, loads=True)

        def lookup(first: int = 0) -> _core.Leases:
            return self._native.lookup(array[first:], 0, True)

        load = LayerLoad(call, lookup, functools.partial(self._is_held, array))
        self._track_layer_wise(tag, pages, load, bands)
        return load

    def _is_held(self, array: npt.NDArray[np.uint8], block: int) -> bool:
        try:
            return any(self._native.exists(array[block : block + 1]))
        except NodeUnavailable:
            return False

    def _layer_call(
        self,
        tag: Hashable,
        pages: npt.NDArray[np.int64],
        bands: Sequence[Band],
        timeout: float | None,
        *,
        loads: bool,
    ) -> LayerCall:
        # Calling `version` raises an error in a forked child, which has no worker threads.
        self._native.version()
        bands[0].pages.buffers(pages, loads).release()  # This call validates the page numbers.
        _check_free(tag, pages, self._running(), loads=loads)
        thread = self._layer_loads if loads else self._layer_saves
        return LayerCall(thread, bands, pages, self._timeout_ns(timeout))

    def _checked_buffers(
        self,
        tag: Hashable,
        memory: _core.Pages,
        pages: npt.NDArray[np.int64],
        *,
        loads: bool,
        ordered: bool = True,
    ) -> _core.Buffers:
        """Returns the buffers through which the C++ core reads or writes `pages`. Raises BufferBusy
        if a conflicting transfer is using the pages.
        """
        buffers = memory.buffers(pages, loads, ordered)
        # The C++ core detects page conflicts, but cannot see a layer-wise transfer between layers.
        if self._layer_wise:
            _check_free(tag, pages, self._running_layers(), loads=loads)
        return buffers

    def _running_layers(self) -> list[_TrackedTransfer]:
        with self._lock:
            calls = list(self._layer_wise.items())
        return [
            _TrackedTransfer(tag, isinstance(call, LayerLoad), pages, call)
            for call, (tag, pages) in calls
            if not call.done()
        ]

    def _running(self) -> list[_TrackedTransfer]:
        with self._lock:
            tagged = [t for t in self._under_way if not t.done()]
        if not self._layer_wise:
            return tagged
        return tagged + [t for t in self._running_layers() if t.tag is None]

    def _track_layer_wise(
        self,
        tag: Hashable,
        pages: npt.NDArray[np.int64],
        call: LayerSave | LayerLoad,
        bands: Sequence[Band],
    ) -> None:
        with self._lock:
            self._layer_wise[call] = tag, pages
        if tag is not None:
            block_bytes = bands[-1].first + bands[-1].length
            self._track(
                _TrackedTransfer(tag, isinstance(call, LayerLoad), pages, call, block_bytes)
            )

    def _nothing_to_move(self, tag: Hashable, *, loads: bool) -> None:
        self._track(_TrackedTransfer(tag, loads, np.zeros(0, np.int64), None))

    def _track(self, transfer: _TrackedTransfer) -> None:
        with self._lock:
            self._under_way.append(transfer)

    def drain(self) -> Drained:
        """Returns the transfers that have finished since the last call, without blocking."""
        # The engine is busy, so throttle memory pinning, which can block its kernel launches.
        _core.note_engine_work()
        with self._lock:
            unfinished = {(t.loads, t.tag) for t in self._under_way if not t.done()}
            ended = [t for t in self._under_way if (t.loads, t.tag) not in unfinished]
            self._under_way[:] = [t for t in self._under_way if (t.loads, t.tag) in unfinished]
        drained = Drained(set(), set(), set(), set())
        loaded_bytes = saved_bytes = 0
        for transfer in ended:
            failed, moved = transfer.outcome()
            if transfer.transfer is not None:
                times = drained.load_seconds if transfer.loads else drained.save_seconds
                times[transfer.tag] = max(times.get(transfer.tag, 0), transfer.transfer.seconds)
            if transfer.loads:
                loaded_bytes += moved
                drained.loaded.add(transfer.tag)
                drained.failed_pages.update(failed.tolist())
                if len(failed):
                    drained.failed_loads.add(transfer.tag)
            else:
                saved_bytes += moved
                drained.saved.add(transfer.tag)
                if len(failed):
                    drained.failed_saves.add(transfer.tag)
        return (
            replace(drained, loaded_bytes=loaded_bytes, saved_bytes=saved_bytes)
            if ended
            else drained
        )

    def fence(self, pages: Any = None) -> None:
        """Waits until no background transfer uses `pages`. With None, waits for all transfers.

        The engine must call this before overwriting pages. The transfers get top priority, and
        their timeouts still apply.
        """
        _core.note_engine_work()
        under_way = self._running()
        if pages is not None and under_way:
            wanted = page_numbers(pages, None)
            under_way = [t for t in under_way if np.isin(t.pages, wanted).any()]
        # Raise the priority of all these transfers before waiting for the first one.
        for one in under_way:
            if isinstance(one.transfer, Transfer):
                one.transfer._transfers.native.hurry(one.transfer._native)
        for one in under_way:
            assert one.transfer is not None  # `_running` returns only entries that have a transfer.
            with contextlib.suppress(Exception):  # Any failure is reported later, by `drain`.
                one.transfer.wait()

    def wait_for_load(self, timeout: float) -> None:
        """Waits up to `timeout` seconds for the oldest load to finish. An idle engine should call
        this between calls to `drain`, because busy polling would take a CPU away from the copy.
        """
        deadline = time.monotonic() + parse_seconds(timeout, "timeout", zero=True)
        with self._lock:
            loads = [t for t in self._under_way if t.loads]
        for one in loads:
            if one.tag == loads[0].tag and one.transfer is not None:
                # Ignore errors here. A slow load keeps running, and `drain` reports a failed one.
                with contextlib.suppress(Exception):
                    one.transfer.wait(max(0.0, deadline - time.monotonic()))

    def _timeout_ns(self, timeout: float | None) -> int:
        seconds = self._timeout_s
        if timeout is not None:
            seconds = parse_seconds(timeout, "timeout", zero=True)
        return int(seconds * 1e9)


def _check_free(
    tag: Hashable, pages: npt.NDArray[np.int64], others: Sequence[_TrackedTransfer], *, loads: bool
) -> None:
    """Raises BufferBusy if a new transfer on `pages` conflicts with a running one. Saves only read
    their pages, so two saves never conflict.
    """
    for other in others:
        # Two loads with the same tag do not conflict, because they fill different KV groups.
        together = tag is not None and (other.loads, other.tag) == (loads, tag)
        if (loads or other.loads) and not together and np.isin(other.pages, pages).any():
            raise BufferBusy("a background transfer uses one of these pages; fence them first")


class PagedCache(PageTransfers):
    """One engine's KV memory, in pages of `block_tokens` tokens. `Store.register_paged` creates the
    cache, which is valid until the store closes.

    In a save or load, `pages[i]` holds the block of `keys[skip_blocks + i]`.

    A call with a `tag` runs in the background. `drain` reports the tag when all its transfers have
    finished, and `fence` waits for them. While a transfer runs:

    - Do not write to pages that are being saved. Loading into them raises BufferBusy.
    - Do not use pages that are being loaded. Saving or loading them raises BufferBusy.
    """

    def __init__(
        self,
        spec: BlockSpec,
        native: _core.Store,
        transfers: Transfers,
        timeout_s: float,
        layers: Any,
    ) -> None:
        super().__init__(native, transfers, timeout_s)
        self._spec = spec
        self._views = layer_views(spec, layers)
        self._pages = describe_pages(spec, self._views)
        if self._pages.prepare(native):
            follow_notices()

    @functools.cached_property
    def _bands(self) -> list[Band]:
        return bands_of(self._spec, self._views, self._spec.parts.part_bytes)

    @property
    def num_pages(self) -> int:
        """Returns the number of pages in the cache. Pages are numbered from 0."""
        return self._pages.num_pages

    @overload
    def save(
        self,
        keys: KeysLike,
        pages: Any,
        *,
        skip_blocks: int = 0,
        timeout: float | None = None,
        node: str = "",
    ) -> PutResult: ...
    @overload
    def save(
        self,
        keys: KeysLike,
        pages: Any,
        *,
        tag: Hashable,
        skip_blocks: int = 0,
        timeout: float | None = None,
        node: str = "",
    ) -> None: ...
    def save(
        self,
        keys: KeysLike,
        pages: Any,
        *,
        tag: Hashable = None,
        skip_blocks: int = 0,
        timeout: float | None = None,
        node: str = "",
    ) -> PutResult | None:
        """Copies KV from `pages` into the store. Blocks that are already cached are
        skipped. The pages are not modified. `node` works as in `Store.put`.

        Returns a status for each block. With a `tag`, the save runs in the background and returns
        None.

        Each block needs one valid page number, or the call raises InvalidArgument. It can also
        raise the errors of `Store.put`.
        """
        (array, version, texts), numbers = self._resolve(keys, pages, skip_blocks)
        timeout_ns = self._timeout_ns(timeout)
        if tag is not None:
            array, numbers = storable(array, numbers)
            texts = texts[: len(array)]
        buffers = self._checked_buffers(tag, self._pages, numbers, loads=False)
        if tag is None:
            return PutResult(
                *self._native.put(
                    array, buffers, skip_blocks, True, version, texts, timeout_ns, node
                )
            )
        self._start_save(tag, numbers, buffers, (array, version, texts), timeout, node)
        return None

    @overload
    def load(
        self, keys: KeysLike, pages: Any, *, skip_blocks: int = 0, timeout: float | None = None
    ) -> GetResult: ...
    @overload
    def load(
        self,
        keys: KeysLike,
        pages: Any,
        *,
        tag: Hashable,
        skip_blocks: int = 0,
        timeout: float | None = None,
    ) -> None: ...
    def load(
        self,
        keys: KeysLike,
        pages: Any,
        *,
        tag: Hashable = None,
        skip_blocks: int = 0,
        timeout: float | None = None,
    ) -> GetResult | None:
        """Reads blocks into pages like `Store.get`, and verifies their checksums.

        A missing block is not an error, and leaves its page unchanged. If a read fails partway, the
        page is zeroed.

        Each block needs a page of its own. Raises InvalidArgument for bad page numbers, and
        otherwise the same errors as `get`.
        """
        (chain, _, _), numbers = self._resolve(keys, pages, skip_blocks)
        array, timeout_ns = chain[skip_blocks:], self._timeout_ns(timeout)
        buffers = self._checked_buffers(tag, self._pages, numbers, loads=True)
        if tag is None:
            return GetResult(*self._native.get(array, buffers, timeout_ns))
        self._start_load(tag, numbers, buffers, array, timeout)
        return None

    def save_layers(
        self,
        keys: KeysLike,
        pages: Any,
        *,
        tag: Hashable = None,
        skip_blocks: int = 0,
        timeout: float | None = None,
        node: str = "",
    ) -> LayerSave:
        """Starts saving pages layer by layer. Call `LayerSave.layer` after computing each layer.

        The save first reserves space, and then sends each layer. `timeout` applies to each step
        separately. If you call `fence` on the pages before the save is committed, the save is
        aborted.

        With a `tag`, `drain` reports the result. Raises the same errors as `save`.
        """
        resolved, numbers = self._resolve(keys, pages, skip_blocks)
        return self._start_layer_save(tag, numbers, self._bands, resolved, timeout, node)

    def load_layers(
        self,
        keys: KeysLike,
        pages: Any,
        *,
        tag: Hashable = None,
        skip_blocks: int = 0,
        timeout: float | None = None,
    ) -> LayerLoad:
        """Starts a layer-wise `load`, so that early layers can be used while later ones arrive.

        `timeout` applies to each layer. If you pass a `tag`, `drain` reports the result. A failed
        load may leave a page partly filled. Raises the same errors as `load`.
        """
        (chain, _, _), numbers = self._resolve(keys, pages, skip_blocks)
        return self._start_layer_load(tag, numbers, self._bands, chain[skip_blocks:], timeout)

    def _resolve(
        self, keys: KeysLike, pages: Any, skip_blocks: int
    ) -> tuple[_Resolved, npt.NDArray[np.int64]]:
        """Converts the caller's keys and page numbers to arrays. Checks that there is one page per
        key, not counting the skipped blocks.
        """
        resolved = resolve_keys(self._spec, keys)
        count = len(resolved[0])
        return resolved, page_numbers(pages, count - check_skip(skip_blocks, count))

    def __repr__(self) -> str:
        return f"PagedCache({self._spec.model!r}, {self.num_pages} pages)"


def storable(
    chain: npt.NDArray[np.uint8], pages: npt.NDArray[np.int64]
) -> tuple[npt.NDArray[np.uint8], npt.NDArray[np.int64]]:
    """Cuts off the end of a prompt that has too many blocks for one put. Returns the remaining keys
    and pages.

    REQUIRES: `chain` and `pages` end at the same block.
    """
    beyond = max(0, len(chain) - _core.BATCH_BLOCKS_MAX)
    return chain[: len(chain) - beyond], pages[: max(0, len(pages) - beyond)]


def page_numbers(pages: Any, count: int | None) -> npt.NDArray[np.int64]:
    """Copies page numbers into an int64 array, and checks its length if `count` is given."""
    numbers = np.array(pages)
    if numbers.size == 0:
        numbers = numbers.astype(np.int64)
    if numbers.ndim != 1 or numbers.dtype.kind not in "iu":
        raise InvalidArgument(
            f"pages are {numbers.ndim}-dimensional {numbers.dtype}; pass a row of page numbers"
        )
    if count is not None and len(numbers) != count:
        raise InvalidArgument(
            f"{len(numbers)} pages for {count} blocks; pass a page for each key after skip_blocks"
        )
    return numbers.astype(np.int64)


# ---- layers --------------------------------------------------------------------------------------


def describe_pages(spec: BlockSpec, views: list[list[Any]]) -> _core.Pages:
    """Builds the C++ core's description of the pages from the result of `layer_views`."""
    assert spec.block_bytes is not None  # `layer_views` has already rejected specs without a size.
    return _core.Pages(views, spec.block_bytes, None if spec.opaque else spec.dtype)


def layer_views(spec: BlockSpec, layers: Any) -> list[list[Any]]:
    """Returns a list of arrays for each layer, after checking their shapes against `spec`."""
    if spec.block_bytes is None:
        raise InvalidArgument("the spec leaves the block size open; give it, BlockSpec.block_bytes")
    try:
        entries = list(layers)
    except TypeError:
        raise InvalidArgument(
            f"layers are {type(layers).__name__}; pass one view a layer"
        ) from None
    if not entries or len(entries) != (spec.layers or len(entries)):
        raise SpecMismatch(
            f"there are {len(entries)} layers, the spec says {spec.layers or 'at least 1'}; "
            "pass one view a layer"
        )
    views = [list(entry) if isinstance(entry, (list, tuple)) else [entry] for entry in entries]
    for number, arrays in enumerate(views):
        if spec.block_shape is not None:
            _check_shapes(spec, number, arrays)
    return views


def _check_shapes(spec: BlockSpec, layer: int, arrays: Sequence[Any]) -> None:
    assert spec.block_shape is not None
    pair = len(arrays) > 1
    expected = spec.block_shape[2 if pair else 1 :]
    axes = _AXES_OF_PAIR if pair else _AXES
    if len(arrays) > 2:
        raise InvalidArgument(f"layer {layer} has {len(arrays)} arrays; pass one, or a pair (K, V)")
    for array in arrays:
        shape = tuple(getattr(array, "shape", ()))
        # Some attention kernels use two token axes per page. Count them as one axis.
        if len(shape) == len(expected) + 2:
            shape = (*shape[:-3], shape[-3] * shape[-2], shape[-1])
        in_bytes = (*expected[:-1], expected[-1] * DTYPE_BYTES[spec.dtype])
        if shape[1:] in (expected, in_bytes):
            continue
        tokens = shape[-2] if len(shape) == len(expected) + 1 else spec.block_tokens
        if shape[1:] == (*expected[:-2], tokens, expected[-1]):
            raise SpecMismatch(
                f"layer {layer} has pages of {tokens} tokens, the spec has blocks of "
                f"{spec.block_tokens}; open the store with block_tokens={tokens}"
            )
        raise SpecMismatch(
            f"layer {layer} has shape {shape}, expected (pages, {str(expected)[1:]}: {axes}; "
            "permute, unflatten or split the view, which copies nothing"
        )
