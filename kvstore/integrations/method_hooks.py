"""Hooks that observe a method of one object, as torch's forward hooks observe a module."""

from __future__ import annotations

import functools
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

# A hook gets the positional arguments, the named arguments and the result of a call.
Hook = Callable[[tuple[Any, ...], dict[str, Any], Any], None]
_lock = threading.Lock()


class _Hooked:
    """Stands in for a method, with the same signature, and calls the hooks after it."""

    def __init__(self, owner: Any, name: str) -> None:
        self.method = getattr(owner, name)
        self.was_patched = name in vars(owner)
        self.hooks: list[Hook] = []
        functools.update_wrapper(self, self.method, updated=())

    def __call__(self, *given: Any, **named: Any) -> Any:
        result = self.method(*given, **named)
        for hook in tuple(self.hooks):
            hook(given, named, result)
        return result


@contextmanager
def hooked(owner: Any, name: str, hook: Hook) -> Iterator[None]:
    """Calls `hook` after each call of the method `name` of `owner`, in any thread.

    Several threads may hook one method. The last to leave restores it, unless it was replaced.
    """
    with _lock:
        method = vars(owner).get(name)
        if not isinstance(method, _Hooked):
            method = vars(owner)[name] = _Hooked(owner, name)
        method.hooks.append(hook)
    try:
        yield
    finally:
        with _lock:
            method.hooks.remove(hook)
            if not method.hooks and vars(owner).get(name) is method:
                if method.was_patched:
                    vars(owner)[name] = method.method
                else:
                    del vars(owner)[name]
