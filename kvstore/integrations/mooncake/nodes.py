"""A cluster's nodes, each asked by itself, for what an upsert must know and the master cannot say.

Threads: any.
"""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from itertools import zip_longest
from typing import Any, Final

import numpy as np

import kvstore
from kvstore import _core
from kvstore.arguments import resolve_keys
from kvstore.config import parse_token
from kvstore.errors import NodeUnavailable
from kvstore.integrations.connection import MATCH_TIMEOUT_S, Connection
from kvstore.remote import first_answer
from kvstore.tokens import tenant_in

MAP_S: Final = 0.25  # The list of nodes is as old as that, which is less than a restart takes.
JOIN_PAUSE_S: Final = 0.05
NOT_JOINED: Final = "the master has just started, and waits for its nodes"
# So many nodes are asked by the caller's thread. For two that takes 0.6 of the time of transfers.
DIRECT_MAX: Final = 2

MapVersion = tuple[int, int]  # a master's epoch, and the version of its list of nodes


class Nodes:
    """Those of the cluster at `connection`, or the single node there.

    They are `settled` if none can have a block that it does not show, or is about to get one: none
    has an SSD tier, is silent, restarts or drains, and no replicas are being repaired.
    """

    def __init__(self, connection: Connection, store: kvstore.Store) -> None:
        self._connection, self._store, self._spec = connection, store, store.spec
        self._masters = connection.address  # The one that answered last comes first.
        self._lock = threading.Lock()  # guards changes of the rest
        self._asked_s = -math.inf
        self._stores: dict[str, kvstore.Store] = {}  # by address, if there are several
        self._suspects: set[str] = set()
        self._map: MapVersion = (0, 0)
        self._fenced: MapVersion | None = None  # the list on which the fence was last raised
        self.settled = False

    def close(self) -> None:
        with self._lock:
            for store in self._stores.values():
                store.close()

    def refresh(self) -> MapVersion:
        """Renews the list if it is old, and returns its version. Raises NodeUnavailable if that
        fails, or if the nodes of a new master are still joining it at the end of the timeout."""
        deadline = time.monotonic() + self._connection.options.timeout_s
        with self._lock:
            while time.monotonic() - self._asked_s >= MAP_S:
                token = parse_token(self._connection.options.token)
                if tenant_in(token) and self._store.transport not in ("cluster", "none yet"):
                    break  # A single node does not describe itself to a tenant.
                nodes, about = first_answer(self._masters, partial(self._ask, token=token))
                if about["map_version"] % 2:
                    self._map = about["epoch"], about["map_version"]
                    self._take(nodes)
                    break
                if time.monotonic() >= deadline:
                    raise NodeUnavailable(NOT_JOINED)
                time.sleep(JOIN_PAUSE_S)
            return self._map

    def fence(self, listed: MapVersion, *, removed: bool) -> bool:
        """Makes any node that is not on the list drop its objects when it comes back
        (cpp/values/fence.h). Raises NodeUnavailable.

        Returns False if the list has changed since `listed`, so that the caller may have missed a
        node. A removal takes its own list, so after one the master is always asked.
        """
        if self._store.transport != "cluster" or (self._fenced == listed and not removed):
            return True
        options = self._connection.options
        token = parse_token(options.token)
        nodes, about = first_answer(self._masters, partial(self._ask, token=token))
        with self._lock:
            if (about["epoch"], about["map_version"]) != listed:
                self._asked_s = -math.inf
                return False
            if self._fenced != listed:
                at = [(node["reached_at"], node["suspect"]) for node in nodes]
                _core.raise_fence(at, token, self._spec.canonical(), int(options.timeout_s * 1e9))
                self._fenced = listed
            return True

    def _ask(self, master: str, token: bytes) -> tuple[list[dict[str, Any]], dict[str, int]]:
        others = [each for each in self._masters.split(",") if each.strip() != master]
        share_s = max(MATCH_TIMEOUT_S, self._connection.options.timeout_s / (len(others) + 1))
        answer = _core.nodes_at(master, token, int(share_s * 1e9), with_map=True)
        self._masters = ",".join([master, *others])
        return answer

    def _take(self, nodes: list[dict[str, Any]]) -> None:
        stores = {}
        for node in nodes:
            address, direct = node["address"], replace(self._connection, address=node["reached_at"])
            if len(nodes) > 1:
                stores[address] = self._stores.get(address) or direct.connect(
                    self._spec, transport="tcp", connections=1, wait=False
                )
        self._suspects = {node["address"] for node in nodes if node["suspect"]}
        self.settled = all(map(_is_settled, nodes))
        # The store of a node that has left closes when the last call has let go of it.
        self._stores, self._asked_s = stores, time.monotonic()

    def disputed(self, names: list[Any], *, all_must_answer: bool) -> set[Any]:
        """The names under which two nodes hold different bytes. Replicas are read for that.

        If a node does not answer and `all_must_answer`, all names are disputed. After a removal
        that is not needed of a suspect, which is dead or has no older value, and gets no puts.
        """
        by_address = self._stores
        stores = list(by_address.values())
        if not stores:
            return set()
        keys, _, _ = resolve_keys(self._spec, names)
        held = np.zeros((len(stores), len(names)), np.bool_)
        others: list[Callable[[], Any]] = [
            store.exists_async(keys).wait for store in stores[DIRECT_MAX:]
        ]
        direct: list[Callable[[], Any]] = [
            partial(store.exists, keys) for store in stores[:DIRECT_MAX]
        ]
        for address, row, answer in zip(by_address, held, [*direct, *others], strict=True):
            try:
                row[:] = answer()
            except NodeUnavailable:  # noqa: PERF203 - each is a round trip
                if all_must_answer or address not in self._suspects:
                    return set(names)
        found, first = set(), dict[Any, bytearray]()
        for store, row in zip(stores, held & (held.sum(axis=0) > 1), strict=True):
            shared = [names[i] for i in np.flatnonzero(row).tolist()]
            for name, value in zip_longest(shared, _values_at(store, shared)):
                if value is None or first.setdefault(name, value) != value:
                    found.add(name)
        return found


def _is_settled(node: dict[str, Any]) -> bool:
    has_reported = node["eviction_age_s"] is not None
    busy = any(node[name] for name in ("suspect", "restarting", "draining", "short_blocks"))
    return has_reported and node["disk"] == "none" and not busy


def _values_at(store: kvstore.Store, names: list[Any]) -> list[bytearray]:
    """The values of the leading names, up to the first that has gone meanwhile."""
    if not names:
        return []
    with store.match_prefix(names) as hit:
        values = [bytearray(length) for length in hit.lengths]
        return values[: hit.read(values).blocks]
