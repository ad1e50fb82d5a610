"""The requests that an upsert sends to a cluster's nodes or to a single node.

They are implemented in cpp/client/all_nodes.h. The methods may raise KvstoreError, and any thread
may call them.
"""

from __future__ import annotations

import math
import time
from typing import TYPE_CHECKING, Any, Final

from kvstore.arguments import resolve_keys, sources

if TYPE_CHECKING:
    import kvstore

# A node's "no SSD" answer is cached only briefly, because it could restart with an SSD.
USAGE_S: Final = 0.25


class Nodes:
    """Sends an upsert's requests to the nodes that `store` is connected to."""

    def __init__(self, store: kvstore.Store) -> None:
        self._spec, self._native = store.spec, store._native
        self._without_ssd_until = -math.inf

    def keys(self, names: list[Any]) -> Any:
        """Converts object names into the key array that the other methods take."""
        return resolve_keys(self._spec, names)[0]

    def look(self, keys: Any) -> tuple[tuple[bool, bool, bool, bool], int]:
        """Fetches the state of the nodes before an upsert.

        Returns the fields of an `UpsertView`, and an id of the current node list. With a standalone
        node, the existence check is skipped, because the put itself reports existing keys.
        """
        if (found := self._native.look_at_nodes(keys)) is not None:
            return found
        if (now := time.monotonic()) >= self._without_ssd_until:
            usage = self._native.usage()
            if usage.get("ssd_capacity_bytes") or usage.get("ssd_disks"):
                return (False, False, False, False), 0
            self._without_ssd_until = now + USAGE_S
        return (False, True, False, False), 0

    def check(self, blocks: list[Any]) -> None:
        """Checks that an upsert can go ahead, before it removes the old values.

        Raises if the new values would be refused, or if a node is unreachable.
        """
        self._native.check_lengths(sources(self._spec, blocks, len(blocks), 0))
        self._native.check_nodes()

    def remove(self, keys: Any) -> tuple[int, list[bool]]:
        """Removes the keys from all nodes.

        Returns an id for the set of nodes that answered, and whether each key was hard-pinned.
        """
        return self._native.remove_with_pins(keys)

    def raise_counter(self, listed: int) -> bool:
        """Increments the upsert counter, which lets a node detect that it has missed an upsert.

        Returns False if the node list has changed since `look()` returned the id `listed`.
        """
        return self._native.raise_upsert_counter(listed)

    def disputed(self, keys: Any, reached: int | None) -> list[bool]:
        """Returns, for each key, whether two nodes may hold conflicting values.

        The `reached` argument is the node set id from `remove()`, or None if nothing was removed.
        """
        return self._native.disputed(keys, reached)
