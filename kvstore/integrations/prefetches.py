"""Asks the store to promote blocks from SSD to DRAM while their requests wait in the engine.

The nodes limit the DRAM that prefetches may use (see `Store.prefetch` with `wait=False`).
"""

from __future__ import annotations

import logging
import threading
from concurrent.futures import ThreadPoolExecutor
from typing import Final

import numpy as np
import numpy.typing as npt

import kvstore
from kvstore.integrations.connection import Throttle

# Prefetches pile up during an outage, so new ones are dropped once 256 are queued.
_UNSENT_MAX: Final = 256


class Prefetches:
    """Sends prefetches from a background thread, so that the engine's scheduler never blocks."""

    def __init__(self, log: logging.Logger) -> None:
        self._log, self._warnings = log, Throttle()
        self._sender = ThreadPoolExecutor(1, "kvstore-prefetch")
        self._queue_slots = threading.Semaphore(_UNSENT_MAX)

    def add(self, store: kvstore.Store, keys: npt.NDArray[np.uint8]) -> None:
        """Queues a prefetch. `keys` has one 32-byte block key per row, in load order."""
        if len(keys) and self._queue_slots.acquire(blocking=False):
            self._sender.submit(self._send, store, keys)

    def close(self) -> None:
        """Stops the sender thread and drops the prefetches that are still queued."""
        self._sender.shutdown(wait=False, cancel_futures=True)

    def _send(self, store: kvstore.Store, keys: npt.NDArray[np.uint8]) -> None:
        try:
            for first in range(0, len(keys), kvstore.BATCH_BLOCKS_MAX):
                batch = kvstore.Keys(keys[first : first + kvstore.BATCH_BLOCKS_MAX])
                store.prefetch(batch, wait=False)
        except kvstore.StoreClosed:
            return
        except kvstore.KvstoreError as error:
            if self._warnings.due("prefetch"):
                self._log.warning("blocks on SSD are not promoted ahead of their loads: %s", error)
        finally:
            self._queue_slots.release()
