"""Makes kvstore an L2 adapter (type `native_plugin`) of LMCache's server (docs/lmcache.md).

1. LMCache calls `submit_batch_*()`, and a background thread calls the store.
2. When the task ends, `event_fd()` becomes readable.
3. LMCache collects the result with `drain_completions()`.

Every submitted task gets a completion, and an unreachable store results in misses. Any thread may
call the adapter. LMCache keeps a task's buffers alive until its completion. This module does not
need to import LMCache.
"""

from __future__ import annotations

import contextlib
import itertools
import logging
import os
import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Final, TypeAlias

import kvstore
from kvstore.errors import NodeRefused, NodeUnavailable
from kvstore.integrations.connection import Warnings
from kvstore.integrations.options import AdapterOptions

# LMCache gets each task's result as (task id, success, error message, success of each key).
Completion: TypeAlias = tuple[int, bool, str, list[bool]]

_log = logging.getLogger("kvstore.lmcache")
# LMCache reuses a task's buffers after 300 s by default, so we must drop queued tasks before then.
QUEUED_S_MAX: Final = 60.0
OWN_OPTIONS: Final = ("weights", "require_salt")
_KEY_COVERAGE_WARNING: Final = (
    "LMCache's keys cover neither the weights nor a request's LoRA adapter or prompt embeddings, "
    'and the store outlives the server. Name the weights in "weights". With adapters, give each '
    'version its own cache_salt, and set "require_salt": true'
)
_SEPARATORS_WITH_SALT: Final = 4  # LMCache formats a salted key as model@rank@group@hash@salt.


class KvstoreL2Connector:
    """Lets LMCache use kvstore as its L2 storage.

    The constructor takes LMCache's `adapter_params`, and raises InvalidArgument or NodeRefused.
    """

    def __init__(self, **params: Any) -> None:
        options = AdapterOptions(params, "adapter_params", OWN_OPTIONS)
        connection, weights = options.connection(), options.text("weights")
        spec = kvstore.BlockSpec(
            "lmcache", weights=weights, tenant=connection.tenant, block_bytes=None
        )
        self._require_salt = options.flag("require_salt")
        self._store = connection.connect(spec)
        # Use LRU, because adaptive eviction needs prompt prefixes, which LMCache does not provide.
        self._store.feedback.evict_by_lru()
        self._warnings = Warnings(_log, connection.address)
        self._warnings.connected(self._store, "LMCache's chunks")
        if not self._require_salt:
            self._warnings.say("keys", _KEY_COVERAGE_WARNING)
        # Separate thread pools keep lookups and loads from waiting behind saves.
        self._lookups = ThreadPoolExecutor(1, "kvstore-lookup")
        self._loads = ThreadPoolExecutor(4, "kvstore-load")
        # Saves and deletions share one thread, so they run in the order of submission.
        self._saves = ThreadPoolExecutor(1, "kvstore-save")
        self._ids = itertools.count(1)
        self._lock = threading.Lock()  # The lock guards `_completions` and `_event_fd`.
        self._completions: list[Completion] = []
        self._event_fd = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)

    def event_fd(self) -> int:
        return self._event_fd

    def submit_batch_set(self, keys: Sequence[str], buffers: Sequence[memoryview]) -> int:
        def save(keys: list[str], buffers: list[memoryview]) -> list[bool]:
            # The keys are in prompt order. The store uses that order to evict a prompt's end first.
            result = self._store.put(keys, buffers)
            self._warnings.check("saved", result)
            return list(map(bool, result))

        return self._submit(self._saves, save, keys, buffers, needs_all=True)

    def submit_batch_exists(self, keys: Sequence[str]) -> int:
        def look_up(keys: list[str]) -> list[bool]:
            held = self._held(keys)
            # Pass `chain=False`, because the keys may come from different prompts.
            self._store.feedback.count_lookup(keys, held, chain=False)
            return held

        return self._submit(self._lookups, look_up, keys)

    def submit_batch_get(self, keys: Sequence[str], buffers: Sequence[memoryview]) -> int:
        def load(keys: list[str], buffers: list[memoryview]) -> list[bool]:
            result = self._store.get(keys, buffers)
            self._warnings.check("loaded", result)
            # A chunk must fill its buffer exactly. Any other size indicates a different KV shape.
            sizes = zip(result, result.nbytes.tolist(), buffers, strict=True)
            return [bool(status) and size == buffer.nbytes for status, size, buffer in sizes]

        return self._submit(self._loads, load, keys, buffers)

    def submit_batch_delete(self, keys: Sequence[str]) -> int:
        def delete(keys: list[str]) -> list[bool]:
            held = self._held(keys)
            self._store.remove(keys)
            return held

        return self._submit(self._saves, delete, keys)

    def drain_completions(self) -> list[Completion]:
        with self._lock:
            completions, self._completions = self._completions, []
            if completions and self._event_fd >= 0:
                # Reset the eventfd. The read fails harmlessly if LMCache has reset it already.
                with contextlib.suppress(BlockingIOError):
                    os.eventfd_read(self._event_fd)
        return completions

    def close(self) -> None:
        """Drops queued tasks and waits for running ones, after which no buffer is accessed."""
        for threads in (self._lookups, self._loads, self._saves):
            threads.shutdown(cancel_futures=True)
        self._store.close()
        with self._lock:
            if self._event_fd >= 0:
                os.close(self._event_fd)
            self._event_fd = -1

    def _held(self, keys: Sequence[str]) -> list[bool]:
        held: list[bool] = self._store.exists_async(keys).wait().tolist()
        self._warnings.answered()
        return held

    def _call_for_allowed(
        self, call: Callable[..., list[bool]], keys: Sequence[str], *buffers: Sequence[memoryview]
    ) -> list[bool]:
        """Runs a batch operation, and returns whether it succeeded for each key.

        If "require_salt" is set, keys without a cache salt are skipped and get False.
        """
        # A batch can mix requests with and without a cache salt, so check each key separately.
        allowed = [not self._require_salt or k.count("@") >= _SEPARATORS_WITH_SALT for k in keys]
        if all(allowed):
            return call(keys, *buffers)
        self._warnings.say("salt", '"require_salt" is set, and a request has no cache_salt')
        chosen = [list(itertools.compress(each, allowed)) for each in (keys, *buffers)]
        flags = iter(call(*chosen) if any(allowed) else ())
        return [each and next(flags) for each in allowed]

    def _submit(
        self,
        threads: ThreadPoolExecutor,
        call: Callable[..., list[bool]],
        keys: Sequence[str],
        *buffers: Sequence[memoryview],
        needs_all: bool = False,
    ) -> int:
        task, deadline = next(self._ids), time.monotonic() + QUEUED_S_MAX

        def run() -> None:
            flags, why = [False] * len(keys), ""
            try:
                if time.monotonic() > deadline:
                    raise TimeoutError(f"a task was dropped after {QUEUED_S_MAX:g} s in the queue")
                flags = self._call_for_allowed(call, keys, *buffers)
                if needs_all and not all(flags):
                    why = f"{flags.count(False)} of {len(keys)} chunks were not saved"
            except (NodeUnavailable, NodeRefused) as error:
                self._warnings.away(why := repr(error))
            # Catch every error, or LMCache would wait forever for this task's result.
            except Exception as error:
                self._warnings.say(type(error).__name__, why := repr(error))
            with self._lock:
                self._completions.append((task, not why, why, flags))
                os.eventfd_write(self._event_fd, 1)

        threads.submit(run)
        return task
