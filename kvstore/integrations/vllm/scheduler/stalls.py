"""Ends the deadlock in which requests that have loaded their KV wait for each other's pages.

vLLM starts such requests in order, and cannot preempt one before it runs. It therefore reserves
pages for their first steps, but sometimes too few: after a failed load, after a load that ends
inside a block, and for a request that overtakes by its priority. If nothing else runs, no page
would ever become free. Then the request that loaded last gives up its pages, and computes instead.

Only the scheduler's thread may use this module.
"""

from __future__ import annotations

import time
from typing import Any, Final

from vllm.logger import init_logger

from kvstore.integrations.connection import Throttle
from kvstore.integrations.vllm import internals
from kvstore.integrations.vllm.scheduler.tracked import Tracked

_log = init_logger("vllm.kvstore")
# vLLM may free a finished request's pages a little later, after a queued step or a transfer.
_PATIENCE_S: Final = 0.5


class Stalls:
    """Watches vLLM's allocations, and frees loaded pages if the engine cannot go on otherwise."""

    def __init__(self) -> None:
        # The loads of these requests have ended, and vLLM has not given them pages since then.
        # The value is None once a request has given up its pages.
        self._loaded: dict[str, Tracked | None] = {}
        self._stalled_s: float | None = None  # Since this time, nothing could start or run.
        self._warnings = Throttle()

    def on_load_end(self, tracked: Tracked) -> None:
        """Records that no worker writes to the request's pages any more."""
        self._loaded[tracked.name] = tracked

    def leave(self, name: str) -> None:
        """Records that a request has ended."""
        self._loaded.pop(name, None)

    def has_loaded(self, request: Any) -> bool:
        """Returns whether the request's load has ended, and it has got no pages since then."""
        return request.request_id in self._loaded

    def on_allocation(self, manager: Any, request: Any, *, granted: bool, idle: bool) -> None:
        """Takes the result of a request for pages. `idle` says that no request is running."""
        if granted:
            self._loaded.pop(request.request_id, None)
        if granted or not idle:
            self._stalled_s = None
        elif self._stalled_s is None:
            self._stalled_s = time.monotonic()
        elif time.monotonic() - self._stalled_s >= _PATIENCE_S:
            self._make_room(manager, request.request_id)

    def _make_room(self, manager: Any, wanted_by: str) -> None:
        holders = (each for each in reversed(self._loaded.values()) if each is not None)
        if (tracked := next((each for each in holders if each.name != wanted_by), None)) is None:
            return
        # Restart the timer, because vLLM may still free pages and make further drops needless.
        self._loaded[tracked.name] = self._stalled_s = None
        tracked.load.is_whole = False
        internals.drop_loaded_pages(manager, tracked.request)
        if self._warnings.due("stall"):
            _log.warning(
                "loaded KV has filled vLLM's cache so that no request could start; request %s "
                "gives up its pages and computes its prompt",
                tracked.name,
            )
