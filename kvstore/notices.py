"""Passes on what the core's threads have to say, also while nobody calls a store."""

from __future__ import annotations

import functools
import logging
import os
import threading
import time
from typing import Final

from kvstore import _core

POLL_S: Final = 0.5
_log = logging.getLogger("kvstore")


def log_notices() -> None:
    """Logs those that are waiting."""
    for level, words in _core.take_notices():
        getattr(_log, level)("%s", words)


@functools.cache
def follow_notices() -> None:
    """Starts one thread for this process. Otherwise a notice is logged by the next call."""
    threading.Thread(target=_follow, name="kvstore-notices", daemon=True).start()


def _follow() -> None:
    while True:
        time.sleep(POLL_S)  # A daemon thread must not be waiting in the core when Python exits.
        log_notices()


os.register_at_fork(after_in_child=follow_notices.cache_clear)
