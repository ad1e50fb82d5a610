"""Saves and loads blocks layer by layer in the background, while the engine computes.

A save has three steps:

1. Space for the whole blocks is reserved on a node.
2. The engine calls `layer(i)` after computing each layer, which queues that layer's copy.
3. `commit` makes the complete blocks visible, or `abort` frees the space.

A load leases the blocks, copies the layers in order while the engine calls `wait_layer(i)`, and
then releases the leases.

Checksums cover parts of a block, so layers move in "bands" that end on a part boundary. If the spec
has a geometry, each layer is a band. An opaque block has 1 MiB parts, and may be a single band.

Each save or load must have a single caller. A cache runs all save steps in order in one thread, and
all load steps in another. Reservations run in a third thread, because they may wait for space that
an earlier, unfinished save holds.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import Executor
from dataclasses import dataclass
from typing import Any, Generic, TypeVar

import numpy as np
import numpy.typing as npt

from kvstore import _core
from kvstore.config import parse_seconds
from kvstore.errors import InvalidArgument, LeaseRevoked, NodeUnavailable
from kvstore.spec import BlockSpec, check_int
from kvstore.types import GetResult, PutResult, Status

T = TypeVar("T")
Numbers = npt.NDArray[np.int64]


@dataclass(frozen=True, slots=True)
class Band:
    """Describes consecutive layers that are transferred together.

    `first` and `length` give their byte range within a stored block. `pages` points to their KV in
    the engine.
    """

    layers: range
    first: int
    length: int
    pages: _core.Pages


def bands_of(form: BlockSpec, views: list[list[Any]], part_bytes: int) -> list[Band]:
    """Splits the layers in `views` into groups that are transferred together.

    Layers that share a checksum must be verified together, so they form one group. `part_bytes` is
    the number of bytes that one checksum covers.
    """
    assert form.block_bytes is not None
    sizes = [form.block_bytes // len(views)] * len(views)
    # If the spec gives only a block's total size, get the layer sizes from the engine's arrays.
    # If the layer sizes disagree with the block size, fall back to transferring whole blocks.
    if form.opaque:
        sizes = [sum(getattr(a, "nbytes", 0) // a.shape[0] for a in arrays) for arrays in views]
        if sum(sizes) != form.block_bytes:
            sizes = [0] * (len(views) - 1) + [form.block_bytes]
    bands: list[Band] = []
    begin = first = end = 0
    for layer, size in enumerate(sizes, 1):
        end += size
        if end > first and (end % part_bytes == 0 or layer == len(sizes)):
            dtype = None if form.opaque else form.dtype
            pages = _core.Pages(views[begin:layer], end - first, dtype)
            bands.append(Band(range(begin, layer), first, end - first, pages))
            begin, first = layer, end
    return bands


@dataclass(frozen=True, slots=True)
class LayerCall:
    """Holds the arguments of a layer-wise save or load.

    Such a transfer consists of many copy operations, and each one may take up to `timeout_ns`.
    """

    thread: Executor
    bands: Sequence[Band]
    pages: Numbers
    timeout_ns: int


class _Steps(Generic[T]):
    """The base class of layer-wise transfers, which run as a series of tasks on an executor.

    On Ctrl-C, `wait` cancels the transfer, waits for copying to stop, and raises KeyboardInterrupt.
    """

    def __init__(self, call: LayerCall) -> None:
        self._thread, self._bands, self._pages = call.thread, call.bands, call.pages
        self._timeout_ns = call.timeout_ns
        self._began_s = time.monotonic()
        self._cancelled = False
        # The `_changed` lock protects `_ended_s`, `_result` and `_error`.
        self._changed = threading.Condition()
        self._ended_s: float | None = None
        self._result: T | None = None
        self._error: Exception | None = None

    @property
    def seconds(self) -> float:
        """Returns the transfer's duration, or the time elapsed so far if it is still running."""
        return (self._ended_s or time.monotonic()) - self._began_s

    def done(self) -> bool:
        """Returns whether the transfer has finished. If so, the engine may use the pages again."""
        return self._result is not None or self._error is not None

    def wait(self, timeout: float | None = None) -> T:
        """Waits for the transfer and returns its result, or raises its error. Raises TimeoutError
        after `timeout` seconds.
        """
        self._wait_for(self.done, timeout)
        if self._error is not None:
            raise self._error
        assert self._result is not None
        return self._result

    def _wait_for(self, reached: Callable[[], bool], timeout: float | None) -> None:
        if timeout is not None:
            timeout = parse_seconds(timeout, "timeout", zero=True)
        with self._changed:
            try:
                in_time = self._changed.wait_for(reached, timeout)
            except BaseException:  # A signal such as Ctrl-C has interrupted the wait.
                self._cancelled = True
                self._changed.wait_for(self.done)
                raise
        if not in_time:
            raise TimeoutError(f"the transfer is still in progress after {timeout} s")

    def _checked(self, layer: int) -> int:
        return check_int("layer", layer, 0, self._bands[-1].layers[-1])

    def _then(self, step: Callable[..., T | None], *given: Any) -> None:
        self._thread.submit(self._run, step, *given)

    def _run(self, step: Callable[..., T | None], *given: Any) -> None:
        if self.done():
            return
        result, error = None, None
        try:
            result = self._failed(Status.CANCELLED) if self._cancelled else step(*given)
        except Exception as raised:  # `wait` re-raises the error in the caller's thread.
            error = raised
        if result is not None or error is not None:
            try:
                self._release()
            except Exception as raised:
                # `_release` raises if the store is closed. A closed store has nothing to free.
                error = error or raised
        with self._changed:
            if result is not None or error is not None:
                self._ended_s = time.monotonic()
            self._result, self._error = result, error
            self._changed.notify_all()

    def _failed(self, status: Status) -> T:
        """Returns the result of a failed transfer. All unfinished blocks get the given status."""
        raise NotImplementedError

    def _release(self) -> None:
        """Releases the reservations or leases that the transfer still holds on a node."""
        raise NotImplementedError


class LayerSave(_Steps[PutResult]):
    """A layer-wise save, returned by `save_layers`. Call `layer` as each layer is computed, then
    `commit`; neither call blocks. As a context manager, the save commits on exit, or aborts on an
    exception.
    """

    def __init__(
        self, call: LayerCall, reserve: Callable[[], _core.Grants], reserver: Executor
    ) -> None:
        super().__init__(call)
        self._band_of = [band for band in call.bands for _ in band.layers]
        self._missing = set(range(len(self._band_of)))
        self._grants: _core.Grants | None = None
        self._open = True
        # `_deferred_steps` queues the writes that arrive before the node has reserved memory.
        # The `_changed` lock guards `_deferred_steps`.
        self._deferred_steps: list[tuple[Any, ...]] | None = []
        reserver.submit(self._begin, reserve)

    @property
    def blocks(self) -> int:
        """Returns the number of blocks in this save."""
        return len(self._pages)

    @property
    def missing(self) -> list[int]:
        """Returns the layers that the caller has not yet queued for saving."""
        return sorted(self._missing)

    def layer(self, layer: int) -> None:
        """Queues a computed layer for saving. Its memory must not change until the save is done.

        Raises InvalidArgument if the layer is queued twice, or after `commit` or `abort`. If the
        call raises DeviceFailed, the layer was not queued.
        """
        if not self._open or (layer := self._checked(layer)) not in self._missing:
            why = "it was given before" if self._open else "the save is committed or aborted"
            raise InvalidArgument(f"layer {layer} cannot be saved: {why}")
        band = self._band_of[layer]
        if len(self._missing.intersection(band.layers)) == 1:
            # Call `buffers()` on this thread, because it needs the caller's current CUDA stream.
            self._then(self._write, band, band.pages.buffers(self._pages, False))
        self._missing.remove(layer)

    def commit(self) -> None:
        """Makes the blocks readable once all layers have been written. If a layer is missing,
        aborts the save and raises InvalidArgument.
        """
        if self._open and self._missing:
            self.abort()
            raise InvalidArgument(f"layer {min(self._missing)} was not given; nothing is stored")
        self._end(self._commit)

    def abort(self) -> None:
        """Cancels the save so that nothing is stored. Has no effect after `commit`."""
        self._end(lambda: self._failed(Status.CANCELLED))

    def wait(self, timeout: float | None = None) -> PutResult:
        """Waits for the save and returns its result. Waiting before `commit` aborts the save.

        Raises TimeoutError after `timeout` seconds. Other errors are the same as for `Store.put`.
        """
        # Leave a failed save open, so that the engine's remaining `layer()` calls do not raise.
        if not self.done():
            self.abort()
        return super().wait(timeout)

    def __enter__(self) -> LayerSave:  # noqa: PYI034 - Self needs Python 3.11
        return self

    def __exit__(self, kind: object, *_: object) -> None:
        if kind is None:
            self.commit()
        else:
            self.abort()

    def _end(self, step: Callable[[], PutResult]) -> None:
        if self._open:
            self._open = False
            self._then(step)

    def _then(self, step: Callable[..., PutResult | None], *given: Any) -> None:
        with self._changed:
            if self._deferred_steps is None:
                super()._then(step, *given)
            else:
                self._deferred_steps.append((step, *given))

    def _begin(self, reserve: Callable[[], _core.Grants]) -> None:
        self._run(self._reserve, reserve)
        with self._changed:
            early, self._deferred_steps = self._deferred_steps or [], None
            for each in early:
                self._then(*each)

    def _reserve(self, reserve: Callable[[], _core.Grants]) -> PutResult | None:
        try:
            self._grants = reserve()
        except NodeUnavailable as error:
            return self._failed(Status.UNAVAILABLE, str(error))
        return None

    def _write(self, band: Band, buffers: _core.Buffers) -> PutResult | None:
        assert self._grants is not None
        status = Status(self._grants.write(buffers, band.first, band.length, self._timeout_ns))
        return None if status is Status.OK else self._failed(status)

    def _commit(self) -> PutResult:
        assert self._grants is not None
        return PutResult(*self._grants.commit())

    def _failed(self, status: Status, message: str = "") -> PutResult:
        return PutResult(bytes([status]) * len(self._pages), True, message, True, 0)

    def _release(self) -> None:
        grants, self._grants = self._grants, None
        if grants is not None:
            grants.abort()  # Free the reserved memory of any blocks that were not committed.


class LayerLoad(_Steps[GetResult]):
    """Loads and verifies a cached prefix layer by layer. `load_layers` returns this object.

    A prefix on SSD that exceeds the node's DRAM is loaded in several batches of blocks. In that
    case, even the first layer has to wait for the last batch.
    """

    def __init__(
        self,
        call: LayerCall,
        lookup: Callable[..., _core.Leases],
        is_held: Callable[[int], bool] = lambda _: False,
    ) -> None:
        super().__init__(call)
        self._lease_from, self._is_held = lookup, is_held
        # `_first` is the index of the first block in the batch that is being loaded.
        self._first, self._has_more = 0, False
        self._codes = np.full(len(call.pages), Status.MISS, np.uint8)
        self._leases: _core.Leases | None = None
        # `_valid_prefix_blocks` counts the leading blocks that were found and read without error.
        # `_layers_loaded` is the number of layers loaded so far.
        self._valid_prefix_blocks = self._layers_loaded = 0
        # Set up all copies now, so that they do not wait for kernels that the engine queues later.
        self._buffers = [band.pages.buffers(call.pages, True) for band in call.bands]
        self._then(self._lookup)

    def wait_layer(self, layer: int, timeout: float | None = None) -> int:
        """Waits until all layers up to and including `layer` are loaded. Returns the length of the
        loaded prefix, in blocks.

        A later layer may still fail, so call `wait` for the final result.

        Raises TimeoutError after `timeout` seconds. Other errors are the same as for `Store.get`.
        """
        layer = self._checked(layer)
        self._wait_for(lambda: self._layers_loaded > layer or self.done(), timeout)
        if self._error is not None:
            raise self._error
        return self._valid_prefix_blocks

    def _lookup(self) -> GetResult | None:
        first, whole = self._first, self._bands[-1].first + self._bands[-1].length
        try:
            self._leases = self._lease_from(first) if first else self._lease_from()
        except NodeUnavailable:
            return self._failed(Status.UNAVAILABLE)
        lengths = self._leases.lengths()
        end = first + len(lengths)
        self._valid_prefix_blocks = next(
            (i for i, length in enumerate(lengths, first) if length != whole), end
        )
        self._has_more = first < self._valid_prefix_blocks == end < len(
            self._pages
        ) and self._is_held(end)
        self._codes[first : self._valid_prefix_blocks] = Status.OK
        return self._read(0)

    def _read(self, number: int) -> GetResult | None:
        """Reads one group of layers, then queues a new task to read the next group.

        Separate tasks let concurrent loads take turns on the executor.
        """
        assert self._leases is not None
        band, buffers = self._bands[number], self._buffers[number]
        first, good = self._first, self._valid_prefix_blocks
        if good == first:
            return self._outcome()
        try:
            codes, _ = self._leases.read(
                0, buffers, band.first, band.length, self._timeout_ns, good - first
            )
        except (LeaseRevoked, NodeUnavailable):
            codes = bytes([Status.UNAVAILABLE]) * (good - first)
        self._codes[first:good] = np.frombuffer(codes, np.uint8)
        if len(failed := np.flatnonzero(self._codes[:good] != Status.OK)):
            self._valid_prefix_blocks, self._has_more = int(failed[0]), False
            self._codes[self._valid_prefix_blocks : good] = self._codes[self._valid_prefix_blocks]
        if not self._has_more:
            self._layers_loaded = band.layers.stop
        if number + 1 < len(self._bands):
            self._then(self._read, number + 1)
        elif self._has_more:
            self._begin_next_pass()
        else:
            return self._outcome()
        return None

    def _begin_next_pass(self) -> None:
        """Releases the current batch of blocks, and starts loading the next batch."""
        self._release()
        self._first = self._valid_prefix_blocks
        pages = self._pages[self._first :]
        # This load has already waited for the engine's CUDA stream, so it need not wait again.
        self._buffers = [band.pages.buffers(pages, True, False) for band in self._bands]
        self._then(self._lookup)

    def _failed(self, status: Status) -> GetResult:
        self._codes[self._first :], self._valid_prefix_blocks = status, self._first
        return self._outcome()

    def _outcome(self) -> GetResult:
        whole = self._bands[-1].first + self._bands[-1].length
        lengths = np.where(self._codes == Status.OK, whole, 0).astype(np.uint64)
        return GetResult(self._codes.tobytes(), lengths.tobytes())

    def _release(self) -> None:
        leases, self._leases, self._buffers = self._leases, None, []
        if leases is not None:
            leases.release()
