"""How the adapters reach a store, and what they tell the operator when it is away.

An absent store is a miss for them, never an error. Threads: any.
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
from kvstore.demand import facts_spec
from kvstore.errors import NodeRefused, NodeUnavailable
from kvstore.integrations.capacity import Capacities
from kvstore.spec import CHECK_MODEL
from kvstore.types import Status, Statuses

TIMEOUT_S: Final = 5.0  # a batch may have hundreds of MiB
MATCH_TIMEOUT_S: Final = 1.0  # engines ask beside their scheduler, where a false miss costs more
REPEAT_S: Final = 60.0  # between two warnings of one kind
_NO_FAILURE: Final = bytes([Status.OK, Status.EXISTS, Status.MISS])
_OF_TOKEN: Final = re.compile(r"\btoken=")


@dataclass(frozen=True, slots=True)
class Connection:
    """Where a store is, and how to talk to it."""

    address: str
    options: ConnectOptions
    tenant: str

    def connect(self, spec: kvstore.BlockSpec, **changes: Any) -> kvstore.Store:
        """The store may come later. Raises InvalidArgument, and NodeRefused for a wrong token."""
        try:
            return kvstore.connect(self.address, spec, **(asdict(self.options) | changes))
        except NodeRefused as error:
            raise NodeRefused(_with_advice(str(error))) from None

    def probe(self) -> kvstore.Store:
        """A store for the time before the engine's namespace is known. Raises as `connect`."""
        name = CHECK_MODEL
        return self.connect(kvstore.BlockSpec(name, tenant=self.tenant, block_bytes=None))

    def store_bytes(self) -> int:
        """The DRAM and SSD of all nodes, or 0 if the store is away. Raises as `connect`."""
        with self.probe() as store:
            if store.transport == "none yet":
                return 0
            try:
                usage = store.usage()
            except NodeUnavailable:
                return 0
        return usage.pool_bytes + usage.ssd_capacity_bytes

    def describe(self, spec: kvstore.BlockSpec, facts: Mapping[str, str]) -> kvstore.Store:
        """Tells the store what that namespace is made of. While the result is open, it also tells
        a store that starts later. Raises as `connect`."""
        return self.connect(facts_spec(spec, facts), connections=1)


def _with_advice(message: str) -> str:
    """The store's words about a token name arguments that an adapter's user cannot pass."""
    return (
        f"{message} (an adapter reads KVSTORE_TOKEN_FILE)" if _OF_TOKEN.search(message) else message
    )


def token_of_environment() -> Path | None:
    """A path is read again when its token is rotated."""
    return Path(named) if (named := os.environ.get("KVSTORE_TOKEN_FILE")) else None


class Throttle:
    """Lets each kind of message through once in so many seconds."""

    def __init__(self, seconds: float = REPEAT_S) -> None:
        self._seconds = seconds
        self._lock = threading.Lock()
        self._next_s: dict[str, float] = {}

    def due(self, kind: str) -> bool:
        """Whether this kind may be said now. If so, its pause begins."""
        with self._lock:
            now = time.monotonic()
            if now < self._next_s.get(kind, now):
                return False
            self._next_s[kind] = now + self._seconds
            return True


class Warnings:
    """Logs each kind of trouble once a minute, and that the store is back."""

    def __init__(self, log: logging.Logger, address: str) -> None:
        self._log, self._address = log, address
        self._throttle = Throttle()
        self._away = False

    def say(self, kind: str, message: str) -> None:
        """Unless something of this kind was said within a minute."""
        if (advised := _with_advice(message)) != message:  # An absent store must not hide this.
            kind, message = "token", advised
        if self._throttle.due(kind):
            self._log.warning("kvstore at %s: %s", self._address, message)

    def away(self, why: object = "") -> None:
        """The store could not be asked."""
        self._away = True
        self.say("away", f"no answer, so calls miss or fail{f': {why}' if why else ''}")

    def answered(self) -> None:
        """The store could be asked."""
        if self._away:
            self._away = False
            self._log.info("kvstore at %s answers", self._address)

    def connected(self, store: kvstore.Store, what: str) -> None:
        """The line at the start, which says `what` is cached."""
        namespace = store.spec.namespace_id[:4].hex()
        told = (what, namespace, self._address, store.transport)
        self._log.info("kvstore caches %s (namespace %s) at %s, transport %s", *told)
        if store.transport == "none yet":
            self.away(store.transport_reason)

    def compare(self, capacities: Capacities) -> None:
        """Logs both sizes, as a warning if the store is too small."""
        if small := capacities.warning():
            self.say("size", small)
        else:
            self._log.info("kvstore at %s: %s", self._address, capacities)

    def check(self, verb: str, result: Statuses) -> None:
        """Tells of the blocks of a put or get that failed. A miss is no failure."""
        if failed := result.codes.tobytes().translate(None, _NO_FAILURE):
            why = getattr(result, "message", "")
            self.say(
                verb,
                f"{len(failed)} of {len(result)} blocks were not {verb} "
                f"({Status(failed[0])}){f': {why}' if why else ''}",
            )
