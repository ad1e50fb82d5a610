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

# A node may restart with a new SSD, so we check for one again after USAGE_S seconds.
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
        """Checks whether the keys may already exist.

        Returns (flags, node list fingerprint). `UpsertView` in cpp/client/upsert.h defines the
        flags.
        """
        if (found := self._native.look_at_nodes(keys)) is not None:
            return found
        # The store is a single node. No lookup is needed, because a put detects existing keys.
        if (now := time.monotonic()) >= self._without_ssd_until:
            usage = self._native.usage()
            if usage.get("ssd_capacity_bytes") or usage.get("ssd_disks"):
                return (False, False, False, False), 0
            self._without_ssd_until = now + USAGE_S
        return (False, True, False, False), 0

    def check(self, blocks: list[Any]) -> None:
        """Raises if the new values would be refused, or if a node is unreachable.

        Call this before removing the old values.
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
        """Increments the upsert counter on all online nodes. Call this before overwriting objects.

        When an offline node returns, its lower counter shows that it missed an upsert.
        Returns False if the node list has changed since `look()`.
        """
        return self._native.raise_upsert_counter(listed)

    def disputed(self, keys: Any, reached: int | None) -> list[bool]:
        """Returns, for each key, whether concurrent upserts may have left conflicting values.

        `reached` must be the fingerprint that `remove()` returned, or None if there was no removal.
        """
        return self._native.disputed(keys, reached)
