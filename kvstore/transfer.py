"""Defines `Transfer`, a background call that can be waited for, polled, awaited or drained."""

from __future__ import annotations

import contextlib
import os
import threading
import weakref
from collections.abc import Callable, Generator
from typing import TYPE_CHECKING, Any, Generic, TypeVar

from kvstore import _core
from kvstore.config import parse_seconds
from kvstore.errors import KvstoreError

if TYPE_CHECKING:
    import asyncio

T = TypeVar("T")
_FOREVER_NS = (1 << 63) - 1
_Steps = Generator[Any, None, Any]
# This process-wide set holds cancelled transfers that may still be using the caller's memory.
_cancelled_transfers: set[Transfer[Any]] = set()
os.register_at_fork(after_in_child=_cancelled_transfers.clear)
# This dict maps each asyncio task that runs a Transfer to the generator that does the waiting.
_steps_by_task: weakref.WeakKeyDictionary[Any, _Steps] = weakref.WeakKeyDictionary()


class Transfer(Generic[T]):
    """A store call that runs in the background until it completes, times out or is cancelled.

    Collect the result with `wait`, `await` or `Store.drain`. Until the transfer is done, do not
    read its destination buffers or modify its source buffers. Checksums do not detect a source
    buffer that was modified during the copy.

    An `await` that is cancelled or times out, and a `wait` that Ctrl-C interrupts, cancel the
    transfer. They raise only once it has stopped using the caller's memory.
    """

    __slots__ = (
        *("__weakref__", "_buffers", "_error", "_finish"),
        *("_native", "_result", "_transfers"),
    )

    _native: _core.Transfer  # The core sets this attribute when it submits the transfer.

    def __init__(
        self,
        transfers: Transfers,
        buffers: _core.Buffers | None,
        finish: Callable[[_core.Transfer], T],
    ) -> None:
        self._transfers = transfers
        self._buffers = buffers
        # This callback builds the result, and is set to None after it has run.
        self._finish: Callable[[_core.Transfer], T] | None = finish
        self._result: T | None = None
        self._error: KvstoreError | None = None

    @property
    def id(self) -> int:
        """Returns the transfer's sequence number within its store, starting at 1."""
        return self._native.id

    @property
    def seconds(self) -> float:
        """Returns how long the transfer took, or how long it has been running."""
        return self._native.elapsed_ns / 1e9

    def done(self) -> bool:
        """Returns whether the transfer has ended, so that the caller may reuse its buffers."""
        return self._native.done

    def cancel(self) -> None:
        """Asks the transfer to stop, without waiting. Blocks that were not moved are CANCELLED."""
        self._transfers.native.cancel(self._native)

    def wait(self, timeout: float | None = None) -> T:
        """Waits for the transfer to finish, and returns its result or raises its error.

        By default there is no time limit. If you pass `timeout` (in seconds) and it expires, this
        method raises TimeoutError but the transfer keeps running.
        """
        nanos = _FOREVER_NS
        if timeout is not None:
            nanos = int(parse_seconds(timeout, "timeout", zero=True) * 1e9)
        if self._finish is not None:
            try:
                done = self._transfers.native.wait(self._native, nanos)
            except BaseException:  # A signal handler raised an exception, as on Ctrl-C.
                self._abandon_now()
                raise
            if not done:
                raise TimeoutError(f"transfer {self.id} is not done after {timeout} s")
            self._collect()
        if self._error is not None:
            raise self._error
        assert self._result is not None
        return self._result

    def _collect(self) -> None:
        with self._transfers.lock:
            if self._finish is not None:  # Another thread may have collected the result first.
                try:
                    self._result = self._finish(self._native)
                except KvstoreError as error:
                    self._error = error
                self._finish = None
        buffers, self._buffers = self._buffers, None
        if buffers is not None:
            buffers.release()  # `release()` may run finalizers, so call it outside the lock.

    def __await__(self) -> Generator[Any, None, T]:
        try:
            yield from self._until_done()
        except GeneratorExit:  # Python forbids yielding after GeneratorExit, so wait synchronously.
            self._abandon_now()
            raise
        except BaseException as error:
            yield from self._abandon(error)
        return self.wait()

    def _until_done(self) -> _Steps:
        if not self.done():
            future = self._transfers.awaiting(self)
            try:
                yield from future
            finally:
                self._transfers.forget(future)

    def _abandon_now(self) -> None:
        """Cancels the transfer, and blocks until it has stopped using the caller's memory."""
        self._transfers.native.abandon(self._native)
        if self._buffers is not None:
            self._transfers.native.wait(self._native, _FOREVER_NS)
            self._collect()

    def _abandon(self, error: BaseException) -> _Steps:
        """Cancels this transfer, and raises `error` once the caller can safely reuse its buffers.

        The caller may have cancelled several transfers through `asyncio.gather`, which returns at
        the first exception. So we wait for every cancelled transfer to stop before we raise.
        """
        import asyncio

        self._transfers.native.abandon(self._native)
        if self._buffers is not None:
            _cancelled_transfers.add(self)
        try:
            with contextlib.suppress(asyncio.CancelledError):
                yield
            for transfer in _cancelled_transfers.copy():
                while not transfer.done():
                    # A repeated cancellation is ignored, since the transfer is already stopping.
                    with contextlib.suppress(asyncio.CancelledError):
                        yield from transfer._until_done()
        finally:
            self._abandon_now()
            _cancelled_transfers.discard(self)
        raise error

    def send(self, value: None) -> Any:
        """Lets an asyncio task run this transfer directly, as if it were a coroutine.

        This way, cancelling the task always cancels the transfer, even before the task has started.
        """
        import asyncio

        return _steps_by_task.setdefault(asyncio.current_task(), self.__await__()).send(value)

    def throw(self, error: BaseException) -> Any:
        """Implements the coroutine protocol: an asyncio task calls this to cancel the transfer."""
        import asyncio

        task = asyncio.current_task()
        if task in _steps_by_task:
            return _steps_by_task[task].throw(error)
        return next(_steps_by_task.setdefault(task, self._abandon(error)))

    def close(self) -> None:
        """Cancels the transfer, and waits until it has stopped using the caller's memory."""
        self._abandon_now()

    def __repr__(self) -> str:
        return f"Transfer({self.id}, {'done' if self.done() else 'under way'})"


class Transfers:
    """Wakes up waiting asyncio tasks when their transfers finish. Each Store has one instance.

    It is the C++ core that keeps track of running transfers and their memory.
    """

    def __init__(self, native: _core.Store) -> None:
        self.native = native
        # The lock guards the fields below. It is reentrant because GC finalizers may take it.
        self.lock = threading.RLock()
        self._awaited: dict[asyncio.Future[None], Transfer[Any]] = {}
        # This dict counts the pending futures of each event loop.
        self._loops: dict[asyncio.AbstractEventLoop, int] = {}
        # `_fd` caches the store's eventfd, since waiting tasks may need it after the store closes.
        self._fd = -1

    def awaiting(self, transfer: Transfer[Any]) -> asyncio.Future[None]:
        """Returns a future on the running loop that completes when the transfer is done."""
        import asyncio

        # Call `set_awaiting` before changing any state, because it raises in a forked child.
        self.native.set_awaiting(True)
        loop = asyncio.get_running_loop()
        future: asyncio.Future[None] = loop.create_future()
        with self.lock:
            if self._fd < 0:
                self._fd = self.native.await_fd()
            self._awaited[future] = transfer
            count = self._loops.get(loop, 0)
            self._loops[loop] = count + 1
            if count == 0:
                loop.add_reader(self._fd, self._wake)
            self.native.set_awaiting(True)
        self._wake()  # The transfer may have finished before the loop began to watch the eventfd.
        return future

    def _wake(self) -> None:
        """Completes the futures of all finished transfers, including those of other event loops."""
        with self.lock:
            # Another event loop may already have drained the eventfd.
            with contextlib.suppress(BlockingIOError):
                os.read(self._fd, 8)
            for future in [f for f, transfer in self._awaited.items() if transfer.done()]:
                _call_soon(future.get_loop(), _end, future)
                self.forget(future)

    def forget(self, future: asyncio.Future[None]) -> None:
        """Unregisters a future that was waiting for a transfer. If it was the last one on its event
        loop, that loop stops watching the store's eventfd.
        """
        with self.lock:
            if self._awaited.pop(future, None) is None:
                return
            loop = future.get_loop()
            self._loops[loop] -= 1
            if self._loops[loop] == 0:
                del self._loops[loop]
                _call_soon(loop, self._unwatch, loop)
            if not self._awaited:
                self.native.set_awaiting(False)

    def _unwatch(self, loop: asyncio.AbstractEventLoop) -> None:
        with self.lock:
            if loop not in self._loops:
                loop.remove_reader(self._fd)


def _call_soon(loop: asyncio.AbstractEventLoop, call: Callable[..., None], argument: Any) -> None:
    with contextlib.suppress(RuntimeError):  # Ignore an event loop that is already closed.
        loop.call_soon_threadsafe(call, argument)


def _end(future: asyncio.Future[None]) -> None:
    if not future.done():
        future.set_result(None)
