"""The requests that an upsert sends to a cluster's nodes or to a single node.

They are implemented in cpp/cluster_client/all_nodes.h. The methods may raise KvstoreError, and any
thread may call them.
"""

from __future__ import annotations

import math
import time
from typing import Any, Final, NamedTuple

import kvstore
from kvstore.arguments import resolve_keys, sources

# We recheck every USAGE_S seconds whether a node has an SSD, because a restart can add one.
USAGE_S: Final = 0.25


class Removed(NamedTuple):
    """Says what a removal has found on the nodes."""

    reached: int  # This is a fingerprint of the nodes that replied.
    had_hard_pins: list[bool]
    # This list has the time that each key's soft pin had left. It is empty if no key had one.
    soft_ttls_ns: list[int]


def put_for_upsert(
    store: kvstore.Store, names: list[Any], blocks: list[Any], node: str
) -> kvstore.PutResult:
    """Puts independent objects, and leaves their values on other nodes to the upsert."""
    keys, version, texts = store._resolve(names)
    buffers, timeout_ns = sources(store.spec, blocks, len(keys), 0), store._timeout_ns(None)
    return kvstore.PutResult(
        *store._native.put(
            keys, buffers, 0, False, version, texts, timeout_ns, node, of_upsert=True
        )
    )


class Nodes:
    """Talks to the storage nodes on behalf of an upsert (a put that overwrites existing values)."""

    def __init__(self, store: kvstore.Store) -> None:
        self._spec, self._native = store.spec, store._native
        self._without_ssd_until = -math.inf

    def keys(self, names: list[Any]) -> Any:
        """Converts object names into the key array that the other methods take."""
        return resolve_keys(self._spec, names)[0]

    def look(self, keys: Any) -> tuple[tuple[bool, bool, bool, bool], int]:
        """Checks whether the keys may already exist.

        Returns a pair. The first item holds the fields of `UpsertView`
        (cpp/cluster_client/upsert.h). The second is a fingerprint of the cluster's node list.
        """
        if (found := self._native.look_at_nodes(keys)) is not None:
            return found
        # With a single node we can skip the lookup, since the put will tell us if a key exists.
        if (now := time.monotonic()) >= self._without_ssd_until:
            usage = self._native.usage()
            if usage.get("ssd_capacity_bytes") or usage.get("ssd_disks"):
                return (False, False, False, False), 0
            self._without_ssd_until = now + USAGE_S
        return (False, True, False, False), 0

    def check(self, blocks: list[Any]) -> None:
        """Raises an error if a block has an invalid size or a node is unreachable.

        An upsert must run this check before it deletes anything.
        """
        self._native.check_lengths(sources(self._spec, blocks, len(blocks), 0))
        self._native.check_nodes()

    def remove(self, keys: Any) -> Removed:
        """Removes the keys from all nodes."""
        return Removed(*self._native.remove_with_pins(keys))

    def raise_counter(self, listed: int) -> bool:
        """Increases a counter on every online node. Call this before overwriting objects.

        An offline node keeps its old count, which later reveals that its data may be out of date.
        Returns False if the cluster's node list has changed since `look()`.
        """
        return self._native.raise_upsert_counter(listed)

    def disputed(self, keys: Any, reached: int | None) -> list[bool]:
        """Returns True for each key that may have different values on different nodes.

        Concurrent upserts can cause such conflicts. If you have called `remove()`, pass its
        result's `reached`. Otherwise pass None.
        """
        return self._native.disputed(keys, reached)
