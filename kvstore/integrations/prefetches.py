"""Tells the store which blocks an engine's waiting requests will load, so that it promotes them
from SSD meanwhile. The nodes bound the DRAM that this takes (`Store.prefetch` with `wait=False`).
"""

from __future__ import annotations

import logging
import threading
from concurrent.futures import ThreadPoolExecutor
from typing import Final

import numpy as np
import numpy.typing as npt

import kvstore
from kvstore import _core
from kvstore.integrations.connection import Throttle

_UNSENT_MAX: Final = 256  # requests; while the store is away, further ones get no prefetch


class Prefetches:
    """Sends on a thread of its own, since an engine's scheduler must not wait for the network."""

    def __init__(self, log: logging.Logger) -> None:
        self._log, self._warnings = log, Throttle()
        self._sender = ThreadPoolExecutor(1, "kvstore-prefetch")
        self._room = threading.Semaphore(_UNSENT_MAX)

    def add(self, store: kvstore.Store, keys: npt.NDArray[np.uint8]) -> None:
        """`keys` are rows of 32 bytes, as the nodes know them, in the order of their loads."""
        if len(keys) and self._room.acquire(blocking=False):
            self._sender.submit(self._send, store, keys)

    def close(self) -> None:
        """Drops what has not been sent."""
        self._sender.shutdown(wait=False, cancel_futures=True)

    def _send(self, store: kvstore.Store, keys: npt.NDArray[np.uint8]) -> None:
        try:
            for first in range(0, len(keys), _core.BATCH_BLOCKS_MAX):
                store._native.prefetch_later(keys[first : first + _core.BATCH_BLOCKS_MAX])
        except kvstore.StoreClosed:
            return
        except kvstore.KvstoreError as error:
            if self._warnings.due("prefetch"):
                self._log.warning("blocks on SSD are not promoted ahead of their loads: %s", error)
        finally:
            self._room.release()
