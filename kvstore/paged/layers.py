"""Saves and loads that move a block layer by layer, in the background, while an engine computes.

    save: reserve → layer(i) as each is computed → commit | abort       blocks appear only whole
    load: lookup → layers come in their order; wait_layer(i) → release

Checksums are of parts, so layers move in bands that end where a part ends. With a geometry each
layer is a band; an opaque block has parts of 1 MiB, and may be a single band.

Threads: one caller for each save or load. The steps of all saves of a cache run in one thread, in
the order in which they were asked for, and those of its loads in another. Saves wait for room in a
third, since that room may be an earlier save's, which must go on meanwhile.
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
    """Neighbouring layers: their bytes in a block, and their memory."""

    layers: range
    first: int
    length: int
    pages: _core.Pages


def bands_of(form: BlockSpec, views: list[list[Any]], part_bytes: int) -> list[Band]:
    """Of blocks of this form, whose layers are these `layer_views`."""
    assert form.block_bytes is not None
    sizes = [form.block_bytes // len(views)] * len(views)
    if form.opaque:  # its layers may differ, and not every kind of array tells its size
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
    """Which memory a call moves, in which thread, and how long each of its steps may take."""

    thread: Executor
    bands: Sequence[Band]
    pages: Numbers
    timeout_ns: int


class _Steps(Generic[T]):
    """A call that goes on in steps, and ends once: with a result or with what a step raised.

    Ctrl-C in a wait cancels it, and is raised once the pages are the caller's again.
    """

    def __init__(self, call: LayerCall) -> None:
        self._thread, self._bands, self._pages = call.thread, call.bands, call.pages
        self._timeout_ns = call.timeout_ns
        self._began_s = time.monotonic()
        self._cancelled = False
        self._changed = threading.Condition()  # guards the three below
        self._ended_s: float | None = None
        self._result: T | None = None
        self._error: Exception | None = None

    @property
    def seconds(self) -> float:
        """The time from its start to its end, or until now."""
        return (self._ended_s or time.monotonic()) - self._began_s

    def done(self) -> bool:
        """Whether it has ended, so that the engine may use the pages again."""
        return self._result is not None or self._error is not None

    def wait(self, timeout: float | None = None) -> T:
        """The result. Raises TimeoutError after `timeout` seconds, and what the call raised."""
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
            except BaseException:  # A signal handler has raised it.
                self._cancelled = True
                self._changed.wait_for(self.done)
                raise
        if not in_time:
            raise TimeoutError(f"the transfer has not come so far after {timeout} s")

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
        except Exception as raised:  # of whatever kind: `wait` raises it
            error = raised
        if result is not None or error is not None:
            try:
                self._let_go()
            except Exception as raised:  # a closed store has let go itself
                error = error or raised
        with self._changed:
            if result is not None or error is not None:
                self._ended_s = time.monotonic()
            self._result, self._error = result, error
            self._changed.notify_all()

    def _failed(self, status: Status) -> T:
        """The result if all blocks end so."""
        raise NotImplementedError

    def _let_go(self) -> None:
        """Gives back what it still holds at a node."""
        raise NotImplementedError


class LayerSave(_Steps[PutResult]):
    """Made by `save_layers`. Give each layer once it is computed, then commit; a `with` commits at
    its end, and aborts if it raises. None of these calls waits.
    """

    def __init__(
        self, call: LayerCall, reserve: Callable[[], _core.Grants], reserver: Executor
    ) -> None:
        super().__init__(call)
        self._band_of = [band for band in call.bands for _ in band.layers]
        self._missing = set(range(len(self._band_of)))
        self._grants: _core.Grants | None = None
        self._open = True
        self._early: list[tuple[Any, ...]] | None = []  # steps that wait for room; under _changed
        reserver.submit(self._begin, reserve)

    @property
    def blocks(self) -> int:
        """How many it saves."""
        return len(self._pages)

    @property
    def missing(self) -> list[int]:
        """The layers that have not been given."""
        return sorted(self._missing)

    def layer(self, layer: int) -> None:
        """This layer of the pages is computed, and stays as it is until the save is done. Raises
        InvalidArgument if it was given before, or the save has been committed or aborted; and
        DeviceFailed, after which the layer is still missing."""
        if not self._open or (layer := self._checked(layer)) not in self._missing:
            why = "it was given before" if self._open else "the save is committed or aborted"
            raise InvalidArgument(f"layer {layer} cannot be saved: {why}")
        band = self._band_of[layer]
        if len(self._missing.intersection(band.layers)) == 1:
            # Made here, so that a GPU's copy waits for the caller's stream.
            self._then(self._write, band, band.pages.buffers(self._pages, False))
        self._missing.remove(layer)

    def commit(self) -> None:
        """The blocks become readable once all layers have arrived. Raises InvalidArgument, and
        stores nothing, if a layer was not given."""
        if self._open and self._missing:
            self.abort()
            raise InvalidArgument(f"layer {min(self._missing)} was not given; nothing is stored")
        self._end(self._commit)

    def abort(self) -> None:
        """Nothing is stored, unless it was committed before."""
        self._end(lambda: self._failed(Status.CANCELLED))

    def wait(self, timeout: float | None = None) -> PutResult:
        """The result, as `put` has it; a save that was not committed is aborted first. Raises
        TimeoutError after `timeout` seconds, and what `put` raises."""
        if not self.done():  # one that has failed still takes its layers, whoever looks at it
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
            if self._early is None:
                super()._then(step, *given)
            else:
                self._early.append((step, *given))

    def _begin(self, reserve: Callable[[], _core.Grants]) -> None:
        self._run(self._reserve, reserve)
        with self._changed:
            early, self._early = self._early or [], None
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

    def _let_go(self) -> None:
        grants, self._grants = self._grants, None
        if grants is not None:
            grants.abort()  # of no effect after a commit


class LayerLoad(_Steps[GetResult]):
    """Made by `load_layers`. It loads the leading blocks that are held, each layer checked.

    Blocks on SSD that exceed a node's DRAM come in several passes, and the layers with the last.
    """

    def __init__(
        self,
        call: LayerCall,
        lookup: Callable[..., _core.Leases],
        is_held: Callable[[int], bool] = lambda _: False,
    ) -> None:
        super().__init__(call)
        self._lease_from, self._is_held = lookup, is_held
        self._first, self._has_more = 0, False  # this pass's first block, and whether one follows
        self._codes = np.full(len(call.pages), Status.MISS, np.uint8)
        self._leases: _core.Leases | None = None
        self._good = self._arrived = 0  # leading blocks without a fault so far, and layers
        # Made here, so that a GPU's copy waits for the caller's stream as it is now.
        self._buffers = [band.pages.buffers(call.pages, True) for band in call.bands]
        self._then(self._lookup)

    def wait_layer(self, layer: int, timeout: float | None = None) -> int:
        """Waits until this layer and all before it have come; for how many leading blocks they
        have. A later layer may still fail, so only `wait` says that a page is whole. Raises
        TimeoutError after `timeout` seconds, and what `get` raises."""
        layer = self._checked(layer)
        self._wait_for(lambda: self._arrived > layer or self.done(), timeout)
        if self._error is not None:
            raise self._error
        return self._good

    def _lookup(self) -> GetResult | None:
        first, whole = self._first, self._bands[-1].first + self._bands[-1].length
        try:
            self._leases = self._lease_from(first) if first else self._lease_from()
        except NodeUnavailable:
            return self._failed(Status.UNAVAILABLE)
        lengths = self._leases.lengths()
        end = first + len(lengths)
        self._good = next((i for i, length in enumerate(lengths, first) if length != whole), end)
        self._has_more = first < self._good == end < len(self._pages) and self._is_held(end)
        self._codes[first : self._good] = Status.OK
        return self._read(0)

    def _read(self, number: int) -> GetResult | None:
        """One band. The next queues behind those of other loads, so all advance together."""
        assert self._leases is not None
        band, buffers = self._bands[number], self._buffers[number]
        first, good = self._first, self._good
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
            self._good, self._has_more = int(failed[0]), False
            self._codes[self._good : good] = self._codes[self._good]
        if not self._has_more:
            self._arrived = band.layers.stop
        if number + 1 < len(self._bands):
            self._then(self._read, number + 1)
        elif self._has_more:
            self._begin_next_pass()
        else:
            return self._outcome()
        return None

    def _begin_next_pass(self) -> None:
        """The first pass has waited for the caller's stream, so this one need not."""
        self._let_go()
        self._first = self._good
        pages = self._pages[self._first :]
        self._buffers = [band.pages.buffers(pages, True, False) for band in self._bands]
        self._then(self._lookup)

    def _failed(self, status: Status) -> GetResult:
        self._codes[self._first :], self._good = status, self._first
        return self._outcome()

    def _outcome(self) -> GetResult:
        whole = self._bands[-1].first + self._bands[-1].length
        lengths = np.where(self._codes == Status.OK, whole, 0).astype(np.uint64)
        return GetResult(self._codes.tobytes(), lengths.tobytes())

    def _let_go(self) -> None:
        leases, self._leases, self._buffers = self._leases, None, []
        if leases is not None:
            leases.release()
