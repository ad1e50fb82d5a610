"""Makes kvstore a secondary tier of vLLM's own KV offloading (docs/vllm-tier.md).

Start reading in tier.py. It is imported lazily, because other modules here work without vLLM.
"""

from __future__ import annotations

import importlib
from typing import Any


def __getattr__(name: str) -> Any:
    if name != "KvstoreTier":
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(importlib.import_module(f"{__name__}.tier"), name)
