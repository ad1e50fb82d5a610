"""Closes a resource when its owner is garbage-collected, or else after the last `atexit` handler.

`weakref.finalize` is unsuitable because it is an `atexit` handler itself, so handlers registered
before it would find the store closed. This module is thread-safe.
"""

from __future__ import annotations

import atexit
import contextlib
import os
import weakref
from collections.abc import Callable


class Finalizer:
    """Runs a cleanup callback until it has succeeded once, and only in the process that created it.

    The callback runs when `owner` is garbage-collected or the process exits. Call the finalizer to
    run it sooner. If the callback raises, as on Ctrl-C, it runs again at the next of these events,
    so it must be repeatable. It must not hold a reference to `owner`.
    """

    def __init__(self, owner: object, end: Callable[[], object]) -> None:
        self._pid = os.getpid()
        self._called = False
        # The running call holds the only entry. Unlike a lock, the entry says who took it, so a
        # call that is interrupted at any point knows whether to give it back.
        self._turn: dict[None, object] = {}
        self._owner = weakref.ref(owner, lambda _: self())
        _pending[self] = end

    @property
    def alive(self) -> bool:
        """Returns whether the cleanup has yet to begin."""
        return not self._called

    def __call__(self) -> None:
        """Runs the callback, unless it has succeeded or is running."""
        self._called = True
        if os.getpid() != self._pid:  # A forked child must not end what its parent still uses.
            _pending.pop(self, None)
            return
        call = object()
        try:
            if self._turn.setdefault(None, call) is call and self in _pending:
                _pending[self]()
                del _pending[self]
        finally:
            if self._turn.get(None) is call:
                self._turn.clear()


class _AfterHandlers:
    """Runs the pending finalizers after all `atexit` handlers.

    After its last handler, `atexit` releases the objects that were registered with it. That
    triggers this object's `__del__`, which does the work.
    """

    def __call__(self) -> None:
        pass

    def __del__(self) -> None:
        with contextlib.ExitStack() as latest_first:
            for finalizer in _pending.copy():
                latest_first.callback(finalizer)


_pending: dict[Finalizer, Callable[[], object]] = {}
atexit.register(_AfterHandlers())
