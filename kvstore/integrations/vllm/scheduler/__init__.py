"""The scheduler side of the connector, which decides what the workers load and save.

Start reading in scheduler.py. It is imported lazily, because other modules here work without vLLM.
"""

from __future__ import annotations

import importlib
from typing import Any


def __getattr__(name: str) -> Any:
    if name != "Scheduler":
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(importlib.import_module(f"{__name__}.scheduler"), name)
