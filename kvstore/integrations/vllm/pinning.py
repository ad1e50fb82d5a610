"""Pins a node's pool while vLLM starts, when no launch can be kept waiting by that.

The engine's namespace is not known yet, so a probe maps the pool. The stores of a process share
their mapping of a pool with its pins, and so the engine's store finds them made.
"""

from __future__ import annotations

import time
from typing import Any, Final

import kvstore
from kvstore import _core
from kvstore.integrations.connection import Connection
from kvstore.notices import follow_notices
from kvstore.paged.cache import describe_pages, layer_views

_START_S: Final = 30.0  # vLLM's start waits this long at most; the rest is pinned beside its steps.
_POLL_S: Final = 0.02


def pin_at_start(
    connection: Connection, form: kvstore.BlockSpec, layers: list[Any]
) -> kvstore.Store | None:
    """Returns the store that holds the pins, or None if these layers are not on a GPU."""
    pages = describe_pages(form, layer_views(form, layers))
    if not pages.on_gpu:
        return None
    probe = connection.probe()
    pages.prepare(probe._native)
    follow_notices()
    deadline = time.monotonic() + _START_S
    while _core.is_pinning() and time.monotonic() < deadline:
        time.sleep(_POLL_S)
    return probe
