"""Lets vLLM store KV in kvstore, through a connector (connector.py) or offload tier (tier/).

All uses of vLLM beyond its public interface are in internals.py. This module imports vLLM lazily,
because the plugin loads it into every vLLM process in the environment.
"""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING, Any, Final

from kvstore.integrations.releases import VLLM

if TYPE_CHECKING:
    from kvstore.integrations.vllm.connector import KvstoreConnector
    from kvstore.integrations.vllm.plan import Move, Plan

__all__ = ["KvstoreConnector", "Move", "Plan"]

_MODULES: Final = {
    "KvstoreConnector": "connector",
    "Metrics": "reports",
    "Move": "plan",
    "Plan": "plan",
    "Report": "plan",
    "Stats": "reports",
}


def __getattr__(name: str) -> Any:
    if name not in _MODULES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    with importlib.import_module(f"{__name__}.internals").starting(VLLM):
        return getattr(importlib.import_module(f"{__name__}.{_MODULES[name]}"), name)
