"""Ends a resource when its owner is collected, or else after the last `atexit` handler.

`weakref.finalize` is itself such a handler, so those that were registered before it would find the
store closed. Threads: any.
"""

from __future__ import annotations

import atexit
import contextlib
import weakref
from collections.abc import Callable


class Finalizer:
    """Calling it calls `end`, once in all. `end` must not refer to `owner`."""

    def __init__(self, owner: object, end: Callable[[], object]) -> None:
        self._owner = weakref.ref(owner, lambda _: self())
        _pending[self] = end

    @property
    def alive(self) -> bool:
        """Whether it has not been called yet."""
        return self in _pending

    def __call__(self) -> None:
        """Later calls do nothing."""
        if (end := _pending.pop(self, None)) is not None:
            end()


class _AfterHandlers:
    """`atexit` lets go of its handlers only after all have run, while the interpreter is whole."""

    def __call__(self) -> None:
        pass

    def __del__(self) -> None:
        with contextlib.ExitStack() as latest_first:
            for finalizer in _pending.copy():
                latest_first.callback(finalizer)


_pending: dict[Finalizer, Callable[[], object]] = {}
atexit.register(_AfterHandlers())
