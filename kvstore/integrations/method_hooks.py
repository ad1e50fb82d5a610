"""Hooks that observe a method of one object, as torch's forward hooks observe a module."""

from __future__ import annotations

import inspect
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import torch

# A hook gets the positional arguments, the named arguments and the result of a call.
Hook = Callable[[tuple[Any, ...], dict[str, Any], Any], None]
_lock = threading.Lock()


class _StandIn:
    """Stands in for a method, with its signature and attributes, and calls the hooks after it."""

    def __init__(self, owner: Any, name: str) -> None:
        self.owner = owner
        self.name = name
        self.patch = vars(owner).get(name)  # It overrides the class's method.
        self.hooks: list[Hook] = []

    @property
    def __wrapped__(self) -> Any:
        if self.patch is not None:
            return self.patch
        kind = type(self.owner)
        method = inspect.getattr_static(kind, self.name)
        return method.__get__(self.owner, kind) if hasattr(method, "__get__") else method

    def __getattr__(self, name: str) -> Any:
        # A copy has no attributes while it is being built.
        return getattr(self.__wrapped__ if vars(self) else object(), name)

    def __call__(self, *given: Any, **named: Any) -> Any:
        result = self.__wrapped__(*given, **named)
        for hook in () if torch.compiler.is_compiling() else tuple(self.hooks):
            hook(given, named, result)
        return result


@contextmanager
def hooked(owner: Any, name: str, hook: Hook) -> Iterator[None]:
    """Calls `hook` after each call of the method `name` of `owner`, except in compiled code.

    Several threads may hook one method. The last to leave restores it, unless it was replaced.
    """
    with _lock:
        method = vars(owner).get(name)
        if not isinstance(method, _StandIn):
            method = vars(owner)[name] = _StandIn(owner, name)
        method.hooks.append(hook)
    try:
        yield
    finally:
        with _lock:
            method.hooks.remove(hook)
            if not method.hooks and vars(owner).get(name) is method:
                if method.patch is None:
                    del vars(owner)[name]
                else:
                    vars(owner)[name] = method.patch
