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
    """Runs the `end` callback exactly once: when the finalizer is called, when `owner` is
    garbage-collected, or at exit. The callback must not hold a reference to `owner`.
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

    `atexit` holds the only instance of this class, and drops it after the last handler has run.
    The finalizers therefore run in `__del__`.
    """

    def __call__(self) -> None:
        pass

    def __del__(self) -> None:
        with contextlib.ExitStack() as latest_first:
            for finalizer in _pending.copy():
                latest_first.callback(finalizer)


_pending: dict[Finalizer, Callable[[], object]] = {}
atexit.register(_AfterHandlers())
