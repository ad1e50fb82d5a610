"""Calls in the background: wait for one, poll it, await it, or drain what has finished."""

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
# Transfers whose await was cancelled, and which may still touch their memory. It spans all stores.
_ending: set[Transfer[Any]] = set()
os.register_at_fork(after_in_child=_ending.clear)
# How far each task has come whose coroutine is a transfer itself.
_steps_by_task: weakref.WeakKeyDictionary[Any, _Steps] = weakref.WeakKeyDictionary()


class Transfer(Generic[T]):
    """A call that runs in the background. It always ends: by completing, by its deadline or by
    `cancel`.

    Do not read its targets or change its sources until it is done. A source that changes during the
    copy is stored as it was read, with valid checksums. Collect each transfer by `wait`, `await` or
    `Store.drain`.

    An `await` that is cancelled or times out, and a `wait` that Ctrl-C interrupts, cancel the
    transfer. They raise only once it has stopped using the caller's memory.
    """

    __slots__ = (
        *("__weakref__", "_buffers", "_error", "_finish"),
        *("_native", "_result", "_transfers"),
    )

    _native: _core.Transfer  # set by the core, in the step that submits it

    def __init__(
        self,
        transfers: Transfers,
        buffers: _core.Buffers | None,
        finish: Callable[[_core.Transfer], T],
    ) -> None:
        self._transfers = transfers
        self._buffers = buffers
        self._finish: Callable[[_core.Transfer], T] | None = finish  # None once it is collected
        self._result: T | None = None
        self._error: KvstoreError | None = None

    @property
    def id(self) -> int:
        """Its number in the store, from 1."""
        return self._native.id

    @property
    def seconds(self) -> float:
        """The time from its start to its end, or until now."""
        return self._native.elapsed_ns / 1e9

    def done(self) -> bool:
        """Whether it has ended, so that the caller may use its buffers again."""
        return self._native.done

    def cancel(self) -> None:
        """Requests an early end, which follows soon. Blocks that were not moved are CANCELLED."""
        self._transfers.native.cancel(self._native)

    def wait(self, timeout: float | None = None) -> T:
        """Returns the call's result, or raises its error. Raises TimeoutError after `timeout`
        seconds, and the transfer then goes on. None waits without a limit.
        """
        nanos = _FOREVER_NS
        if timeout is not None:
            nanos = int(parse_seconds(timeout, "timeout", zero=True) * 1e9)
        if self._finish is not None:
            try:
                done = self._transfers.native.wait(self._native, nanos)
            except BaseException:  # A signal handler has raised it.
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
            if self._finish is not None:  # else another thread was quicker
                try:
                    self._result = self._finish(self._native)
                except KvstoreError as error:
                    self._error = error
                self._finish = None
        buffers, self._buffers = self._buffers, None
        if buffers is not None:
            buffers.release()  # finalizers may run here: no lock is held

    def __await__(self) -> Generator[Any, None, T]:
        try:
            yield from self._until_done()
        except GeneratorExit:  # No loop will run it again.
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
        """Cancels it, and blocks until it has let go of its memory."""
        self._transfers.native.abandon(self._native)
        if self._buffers is not None:
            self._transfers.native.wait(self._native, _FOREVER_NS)
            self._collect()

    def _abandon(self, error: BaseException) -> _Steps:
        """Cancels it, and raises `error` once it has let go of its memory.

        A cancelled `gather` ends with the first of its tasks. So each task lets the others cancel
        their transfers first, and then waits for those too.
        """
        import asyncio

        self._transfers.native.abandon(self._native)
        if self._buffers is not None:
            _ending.add(self)
        try:
            with contextlib.suppress(asyncio.CancelledError):
                yield
            for transfer in _ending.copy():
                while not transfer.done():
                    with contextlib.suppress(asyncio.CancelledError):  # It is ending already.
                        yield from transfer._until_done()
        finally:
            self._abandon_now()
            _ending.discard(self)
        raise error

    # With these three it is a coroutine. asyncio would wrap a mere awaitable in a coroutine of its
    # own, which never reaches `__await__` if its task is cancelled first, as by `wait_for(..., 0)`.

    def send(self, value: None) -> Any:
        """Is called by the asyncio task that runs it."""
        import asyncio

        return _steps_by_task.setdefault(asyncio.current_task(), self.__await__()).send(value)

    def throw(self, error: BaseException) -> Any:
        """Is called by the asyncio task that runs it, to cancel it."""
        import asyncio

        task = asyncio.current_task()
        if task in _steps_by_task:
            return _steps_by_task[task].throw(error)
        return next(_steps_by_task.setdefault(task, self._abandon(error)))

    def close(self) -> None:
        """Cancels it, and waits until the memory is the caller's again."""
        self._abandon_now()

    def __repr__(self) -> str:
        return f"Transfer({self.id}, {'done' if self.done() else 'under way'})"


class Transfers:
    """The transfers of one store, for whoever awaits them. Who is under way, and the memory lent to
    it, is known to the core.
    """

    def __init__(self, native: _core.Store) -> None:
        self.native = native
        # Guards all the rest. A finalizer that runs under it may come back.
        self.lock = threading.RLock()
        self._awaited: dict[asyncio.Future[None], Transfer[Any]] = {}
        self._loops: dict[asyncio.AbstractEventLoop, int] = {}  # how many futures each waits for
        self._fd = -1  # outlives close(): a task may still await what close() has ended

    def awaiting(self, transfer: Transfer[Any]) -> asyncio.Future[None]:
        """A future of the running loop that ends when the transfer is done."""
        import asyncio

        self.native.set_awaiting(True)  # first of all, since it refuses in a forked child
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
        self._wake()  # it may have finished before the descriptor was watched
        return future

    def _wake(self) -> None:
        """Ends the futures of finished transfers, whichever loop woke up first."""
        with self.lock:
            with contextlib.suppress(BlockingIOError):  # another loop was quicker
                os.read(self._fd, 8)
            for future in [f for f, transfer in self._awaited.items() if transfer.done()]:
                _call_soon(future.get_loop(), _end, future)
                self.forget(future)

    def forget(self, future: asyncio.Future[None]) -> None:
        """Nobody waits for it any more."""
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
    with contextlib.suppress(RuntimeError):  # the loop was closed: nobody waits any more
        loop.call_soon_threadsafe(call, argument)


def _end(future: asyncio.Future[None]) -> None:
    if not future.done():
        future.set_result(None)
