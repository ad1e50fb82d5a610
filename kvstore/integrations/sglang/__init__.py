"""Lets SGLang's HiCache store its pages in kvstore (docs/sglang.md).

All uses of SGLang beyond its storage interface are in internals.py. SGLang is not imported until
the backend class is accessed.
"""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from kvstore.integrations.sglang.backend import KvstoreHiCache

__all__ = ["KvstoreHiCache"]


def __getattr__(name: str) -> Any:
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    with importlib.import_module(f"{__name__}.internals").guarded():
        return getattr(importlib.import_module(f"{__name__}.backend"), name)
