"""Page-locks a node's pool while an engine starts, when doing so cannot delay kernel launches.

All stores in a process share one mapping of a pool. So a placeholder connection can lock the pool
before the engine's namespace is known, and the engine's store later finds it locked.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any, Final, NamedTuple

from kvstore import _core
from kvstore.notices import follow_notices
from kvstore.paged.cache import describe_pages, layer_views
from kvstore.spec import BlockSpec
from kvstore.store import Store

# Startup waits at most this long for memory pinning, which then continues in the background.
_STARTUP_WAIT_S: Final = 30.0
_POLL_S: Final = 0.02


class PinnedMemory(NamedTuple):
    """Holds the result of `pinned_memory`."""

    mapped_bytes: int  # This is the full size of the pools that the process's GPUs use.
    pinned_bytes: int  # This part of the pools is page-locked. The CPU copies the other blocks.
    gpu_bytes: int  # The page tables for the locked part take this much GPU memory.


def pin_pool(spec: BlockSpec, layers: Any, connect: Callable[[], Store]) -> Store | None:
    """Page-locks the pool of this host's node for the GPU that holds `layers`. Call it while an
    engine starts. It waits up to 30 s, after which the locking goes on in the background.

    spec, layers: the engine's paged KV cache, as for `Store.register_paged`.
    connect: returns a store on that node, of any namespace. It is called only for a GPU.

    Returns that store, which keeps the pool locked until it is closed. Returns None if the layers
    are not on a GPU. Raises InvalidArgument, SpecMismatch, and what `connect` raises.
    """
    pages = describe_pages(spec, layer_views(spec, layers))
    if not pages.on_gpu:
        return None
    store = connect()
    pages.prepare(store._native)
    follow_notices()
    deadline = time.monotonic() + _STARTUP_WAIT_S
    while _core.is_pinning() and time.monotonic() < deadline:
        time.sleep(_POLL_S)
    return store


def pinned_memory() -> PinnedMemory:
    """Returns how much of the pools this process has page-locked for its GPUs."""
    return PinnedMemory(*_core.pin_totals())
