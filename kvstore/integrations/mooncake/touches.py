"""Marks the objects that lookups have found as used, without delaying the lookups.

Any thread may use `Touches`. Its own thread starts with the first touch.
"""

from __future__ import annotations

import contextlib
import itertools
import threading
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor

import kvstore
from kvstore import _core


class Touches:
    """Sends one touch at a time, which covers all lookups since the previous one.

    A touch affects only the eviction order. So a failed one is not repeated, and the oldest names
    are dropped if more are waiting than fit into one call.
    """

    def __init__(self, store: kvstore.Store) -> None:
        self._store = store
        self._sender = ThreadPoolExecutor(1, "kvstore-touch")
        self._lock = threading.Lock()
        # The lock guards the rest. The last name of this ordered set is the most recently used.
        self._waiting: dict[str | bytes, None] = {}
        self._is_submitted = False

    def add(self, names: Sequence[str | bytes]) -> None:
        """Queues a touch. Earlier names count as newer, so that a prompt loses its end first."""
        with self._lock:
            waiting = self._waiting
            if names and not self._is_submitted:
                # The executor refuses work once the client or the interpreter is shutting down.
                with contextlib.suppress(RuntimeError):
                    self._sender.submit(self._send)
                    self._is_submitted = True
            for name in reversed(names):
                waiting[name] = waiting.pop(name, None)
            excess = max(0, len(waiting) - _core.BATCH_BLOCKS_MAX)
            for name in list(itertools.islice(waiting, excess)):
                del waiting[name]

    def close(self) -> None:
        """Sends the waiting touches, and ends the thread."""
        self._sender.shutdown()

    def _send(self) -> None:
        with self._lock:
            names, self._waiting = self._waiting, {}
            self._is_submitted = False
        with contextlib.suppress(kvstore.KvstoreError):
            self._store.touch(list(reversed(names)))
