"""SGLang's HiCache keeps its pages in a store (docs/sglang.md).

internals.py has every name of SGLang that is not its storage interface. This file imports nothing
of SGLang until the backend is asked for.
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
