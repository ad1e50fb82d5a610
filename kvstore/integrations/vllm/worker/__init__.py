"""The worker side of the connector, which moves pages between vLLM's memory and the store.

Start reading in worker.py. It is imported lazily, because other modules here work without vLLM.
"""

from __future__ import annotations

import importlib
from typing import Any


def __getattr__(name: str) -> Any:
    if name != "Worker":
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(importlib.import_module(f"{__name__}.worker"), name)
