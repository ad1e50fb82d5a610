"""kvstore as an L2 adapter of LMCache's server, of the type `native_plugin` (docs/lmcache.md).

    submit_batch_*() → a thread calls the store → event_fd() is readable → drain_completions()

LMCache needs only these methods, so nothing of it is imported. Every submit gets a completion, and
a store that is away misses. Threads: any; LMCache keeps a task's buffers until its completion.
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

Completion: TypeAlias = tuple[int, bool, str, list[bool]]  # id, success, error, a flag for each key

_log = logging.getLogger("kvstore.lmcache")
# LMCache's lock on a buffer lapses after 300 s by default, and then the buffer may be reused.
QUEUED_S_MAX: Final = 60.0
OWN_OPTIONS: Final = ("weights", "require_salt")
_NOT_IN_KEYS: Final = (
    "LMCache's keys cover neither the weights nor a request's LoRA adapter or prompt embeddings, "
    'and the store outlives the server. Name the weights in "weights". With adapters, give each '
    'version its own cache_salt, and set "require_salt": true'
)
_SEPARATORS_WITH_SALT: Final = 4  # LMCache writes model@rank@group@hash, and then @salt.


class KvstoreL2Connector:
    """`params`: the adapter's `adapter_params`. Raises InvalidArgument and NodeRefused."""

    def __init__(self, **params: Any) -> None:
        options = AdapterOptions(params, "adapter_params", OWN_OPTIONS)
        connection, weights = options.connection(), options.text("weights")
        spec = kvstore.BlockSpec(
            "lmcache", weights=weights, tenant=connection.tenant, block_bytes=None
        )
        self._require_salt = options.flag("require_salt")
        self._store = connection.connect(spec)
        self._store._native.evict_by_lru()  # A save does not name the chunks before its own.
        self._warnings = Warnings(_log, connection.address)
        self._warnings.connected(self._store, "LMCache's chunks")
        if not self._require_salt:
            self._warnings.say("keys", _NOT_IN_KEYS)
        # Apart, so that a request's lookup and load never wait behind saves.
        self._lookups = ThreadPoolExecutor(1, "kvstore-lookup")
        self._loads = ThreadPoolExecutor(4, "kvstore-load")
        self._saves = ThreadPoolExecutor(1, "kvstore-save")  # Deletions keep their order with them.
        self._ids = itertools.count(1)
        self._lock = threading.Lock()  # guards the next two
        self._completions: list[Completion] = []
        self._event_fd = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)

    def event_fd(self) -> int:
        return self._event_fd

    def submit_batch_set(self, keys: Sequence[str], buffers: Sequence[memoryview]) -> int:
        def save(keys: list[str], buffers: list[memoryview]) -> list[bool]:
            # LMCache names a prompt's chunks in order, so as a chain they are evicted tail first.
            result = self._store.put(keys, buffers)
            self._warnings.check("saved", result)
            return list(map(bool, result))

        return self._submit(self._saves, save, keys, buffers, needs_all=True)

    def submit_batch_exists(self, keys: Sequence[str]) -> int:
        def look_up(keys: list[str]) -> list[bool]:
            held = self._held(keys)
            self._store._count_lookup(keys, held, chain=False)  # It may be of several requests.
            return held

        return self._submit(self._lookups, look_up, keys)

    def submit_batch_get(self, keys: Sequence[str], buffers: Sequence[memoryview]) -> int:
        def load(keys: list[str], buffers: list[memoryview]) -> list[bool]:
            result = self._store.get(keys, buffers)
            self._warnings.check("loaded", result)
            # A shorter chunk is of another shape, and would leave the rest of its buffer stale.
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
                with contextlib.suppress(BlockingIOError):  # the caller has read it
                    os.eventfd_read(self._event_fd)
        return completions

    def close(self) -> None:
        """No buffer is touched once this returns. Tasks that have not begun are dropped."""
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
        """LMCache puts the chunks of several requests into one batch, so each key is judged."""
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
            except Exception as error:  # Without a completion, its request would wait for ever.
                self._warnings.say(type(error).__name__, why := repr(error))
            with self._lock:
                self._completions.append((task, not why, why, flags))
                os.eventfd_write(self._event_fd, 1)

        threads.submit(run)
        return task
