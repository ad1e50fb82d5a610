"""Page-locks a node's pool during vLLM's startup, when doing so cannot delay kernel launches.

The engine's namespace is not known yet, so a placeholder connection maps the pool. All stores in a
process share that mapping, so the engine's store later finds the pool already page-locked.
"""

from __future__ import annotations

import time
from typing import Any, Final

import kvstore
from kvstore import _core
from kvstore.integrations.connection import Connection
from kvstore.notices import follow_notices
from kvstore.paged.cache import describe_pages, layer_views

# Startup waits at most this long for memory pinning, which then continues in the background.
_STARTUP_WAIT_S: Final = 30.0
_POLL_S: Final = 0.02


def pin_at_start(
    connection: Connection, form: kvstore.BlockSpec, layers: list[Any]
) -> kvstore.Store | None:
    """Page-locks the local node's memory for GPU transfers.

    Returns a store client. The memory stays locked for as long as that client is open. Returns None
    if the KV cache is not on a GPU.
    """
    pages = describe_pages(form, layer_views(form, layers))
    if not pages.on_gpu:
        return None
    probe = connection.probe()
    pages.prepare(probe._native)
    follow_notices()
    deadline = time.monotonic() + _STARTUP_WAIT_S
    while _core.is_pinning() and time.monotonic() < deadline:
        time.sleep(_POLL_S)
    return probe
