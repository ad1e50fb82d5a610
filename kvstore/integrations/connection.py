"""Connects the adapters to a store, and logs warnings when the store is unreachable.

The adapters treat an unreachable store as a cache miss, never as an error. Any thread may use these
classes.
"""

from __future__ import annotations

import logging
import os
import re
import threading
import time
from collections.abc import Mapping
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any, Final

import kvstore
from kvstore.config import ConnectOptions
from kvstore.errors import NodeRefused, NodeUnavailable
from kvstore.facts import facts_spec
from kvstore.integrations.capacity import Capacities
from kvstore.spec import CHECK_MODEL
from kvstore.types import Status, Statuses

TIMEOUT_S: Final = 5.0  # The timeout is long enough to transfer hundreds of MiB.
# Lookups can afford a long timeout, because they do not block the engine's scheduler thread.
MATCH_TIMEOUT_S: Final = 1.0
REPEAT_S: Final = 60.0  # Two warnings of the same kind are at least this far apart.
_NO_FAILURE: Final = bytes([Status.OK, Status.EXISTS, Status.MISS])
_TOKEN_ERROR: Final = re.compile(r"\btoken=")


@dataclass(frozen=True, slots=True)
class Connection:
    """The address, connection options and tenant with which an adapter connects to a store."""

    address: str
    options: ConnectOptions
    tenant: str

    def connect(self, spec: kvstore.BlockSpec, **changes: Any) -> kvstore.Store:
        """Connects to the store, which does not have to be running yet.

        Raises InvalidArgument, or NodeRefused if the token is wrong.
        """
        try:
            return kvstore.connect(self.address, spec, **(asdict(self.options) | changes))
        except NodeRefused as error:
            raise NodeRefused(_with_advice(str(error))) from None

    def probe(self) -> kvstore.Store:
        """Connects under a dummy model name, for tasks such as asking for the store's size.

        Raises the same errors as `connect`.
        """
        name = CHECK_MODEL
        return self.connect(kvstore.BlockSpec(name, tenant=self.tenant, block_bytes=None))

    def store_bytes(self) -> int:
        """Returns the total DRAM and SSD capacity of all nodes, or 0 if the store is unreachable.

        Raises the same errors as `connect`.
        """
        with self.probe() as store:
            if store.transport == "none yet":
                return 0
            try:
                usage = store.usage()
            except NodeUnavailable:
                return 0
        return usage.pool_bytes + usage.ssd_capacity_bytes

    def describe(self, spec: kvstore.BlockSpec, facts: Mapping[str, str]) -> kvstore.Store:
        """Uploads a hash of each engine setting, so that `kvstore explain` can compare engines.

        The upload uses a new connection, which this method returns. Keep that connection open: it
        retries the upload if the server is not up yet. Raises the same errors as `connect`.
        """
        return self.connect(facts_spec(spec, facts), connections=1)


def _with_advice(message: str) -> str:
    """Adds a hint about KVSTORE_TOKEN_FILE to an authentication error.

    The original message suggests the `token=` argument, which an adapter's user cannot pass.
    """
    return (
        f"{message} (an adapter reads KVSTORE_TOKEN_FILE)"
        if _TOKEN_ERROR.search(message)
        else message
    )


def token_of_environment() -> Path | None:
    """Returns the path in KVSTORE_TOKEN_FILE, or None if the variable is not set.

    The file is not read here. The client reads it periodically, in case the token changes.
    """
    return Path(named) if (named := os.environ.get("KVSTORE_TOKEN_FILE")) else None


class Throttle:
    """Limits each kind of log message to one in every interval of `seconds`."""

    def __init__(self, seconds: float = REPEAT_S) -> None:
        self._seconds = seconds
        self._lock = threading.Lock()
        self._next_s: dict[str, float] = {}

    def due(self, kind: str) -> bool:
        """Returns True at most once per interval for each kind of message."""
        with self._lock:
            now = time.monotonic()
            if now < self._next_s.get(kind, now):
                return False
            self._next_s[kind] = now + self._seconds
            return True


class Warnings:
    """Logs each kind of store failure at most once a minute, and logs when the store recovers."""

    def __init__(self, log: logging.Logger, address: str) -> None:
        self._log, self._address = log, address
        self._throttle = Throttle()
        self._away = False

    def say(self, kind: str, message: str) -> None:
        """Logs a warning, unless one of the same kind was logged within the last minute."""
        # Authentication errors get their own rate limit, so outage warnings cannot hide them.
        if (advised := _with_advice(message)) != message:
            kind, message = "token", advised
        if self._throttle.due(kind):
            self._log.warning("kvstore at %s: %s", self._address, message)

    def away(self, why: object = "") -> None:
        """Warns that the store is unreachable."""
        self._away = True
        self.say("away", f"no answer, so calls miss or fail{f': {why}' if why else ''}")

    def answered(self) -> None:
        """Records that the store has answered, and logs the recovery if it was unreachable."""
        if self._away:
            self._away = False
            self._log.info("kvstore at %s answers", self._address)

    def connected(self, store: kvstore.Store, what: str) -> None:
        """Logs the startup line, which says what is cached, where, and over which transport."""
        namespace = store.spec.namespace_id[:4].hex()
        arguments = (what, namespace, self._address, store.transport)
        self._log.info("kvstore caches %s (namespace %s) at %s, transport %s", *arguments)
        if store.transport == "none yet":
            self.away(store.transport_reason)

    def compare(self, capacities: Capacities) -> None:
        """Logs the capacities of the store and the engine, and warns if the store is smaller."""
        if small := capacities.warning():
            self.say("size", small)
        else:
            self._log.info("kvstore at %s: %s", self._address, capacities)

    def check(self, verb: str, result: Statuses) -> None:
        """Warns if any block of a put or get failed. A miss does not count as a failure."""
        if failed := result.codes.tobytes().translate(None, _NO_FAILURE):
            why = getattr(result, "message", "")
            self.say(
                verb,
                f"{len(failed)} of {len(result)} blocks were not {verb} "
                f"({Status(failed[0])}){f': {why}' if why else ''}",
            )
