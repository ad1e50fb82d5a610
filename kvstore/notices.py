"""Forwards log messages from the core's threads to Python's logging, even while stores are idle."""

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
    """Logs the messages that the C++ core has queued."""
    for level, words in _core.take_notices():
        getattr(_log, level)("%s", words)


@functools.cache
def follow_notices() -> None:
    """Starts a background thread, one per process, that logs the C++ core's messages. Without it,
    messages wait until the application next calls a `Store` method.
    """
    threading.Thread(target=_follow, name="kvstore-notices", daemon=True).start()


def _follow() -> None:
    while True:
        # Poll for messages. Blocking in C++ is unsafe for a daemon thread when Python exits.
        time.sleep(POLL_S)
        log_notices()


os.register_at_fork(after_in_child=follow_notices.cache_clear)
