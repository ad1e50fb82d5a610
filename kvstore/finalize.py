"""Closes a resource when its owner is garbage-collected, or else after the last `atexit` handler.

`weakref.finalize` is unsuitable because it is an `atexit` handler itself, so handlers registered
before it would find the store closed. This module is thread-safe.
"""

from __future__ import annotations

import atexit
import contextlib
import weakref
from collections.abc import Callable


class Finalizer:
    """Runs a cleanup callback exactly once, like `weakref.finalize`.

    The callback runs when `owner` is garbage-collected or the process exits. Call the finalizer to
    run it sooner. The callback must not hold a reference to `owner`.
    """

    def __init__(self, owner: object, end: Callable[[], object]) -> None:
        self._owner = weakref.ref(owner, lambda _: self())
        _pending[self] = end

    @property
    def alive(self) -> bool:
        """Returns whether the finalizer has yet to run."""
        return self in _pending

    def __call__(self) -> None:
        """Runs the finalizer, unless it has already run."""
        if (end := _pending.pop(self, None)) is not None:
            end()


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
