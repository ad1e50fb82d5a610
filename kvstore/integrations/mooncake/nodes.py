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

# We remember only briefly that a node has no SSD, because the node could restart with one.
USAGE_S: Final = 0.25


class Nodes:
    """Sends the requests that are needed to overwrite objects, such as removing the old values."""

    def __init__(self, store: kvstore.Store) -> None:
        self._spec, self._native = store.spec, store._native
        self._without_ssd_until = -math.inf

    def keys(self, names: list[Any]) -> Any:
        """Converts object names into the key array that the other methods take."""
        return resolve_keys(self._spec, names)[0]

    def look(self, keys: Any) -> tuple[tuple[bool, bool, bool, bool], int]:
        """Finds out whether old values of the keys may exist, before an upsert overwrites them.

        Returns a pair. The first item holds the four flags of `UpsertView` (cpp/client/upsert.h).
        The second is a fingerprint of the cluster's node list.
        """
        if (found := self._native.look_at_nodes(keys)) is not None:
            return found
        # With a standalone node, skip the lookup, because the put will report any existing key.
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

        Returns a pair. The first item is a fingerprint of the nodes that answered. The second says
        which keys had a persistent pin.
        """
        return self._native.remove_with_pins(keys)

    def raise_counter(self, listed: int) -> bool:
        """Increments a counter on all online nodes before objects are overwritten.

        An offline node keeps the old count, so it can tell later that its values may be stale.
        Returns False if the node list has changed since `look()`.
        """
        return self._native.raise_upsert_counter(listed)

    def disputed(self, keys: Any, reached: int | None) -> list[bool]:
        """Returns, for each key, whether concurrent upserts may have left conflicting values.

        The check must cover the same nodes that removed the old values. `reached` identifies those
        nodes, and comes from `remove()`. Pass None if `remove()` was not called.
        """
        return self._native.disputed(keys, reached)
