"""What an upsert asks of a cluster's nodes (cpp/client/all_nodes.h), or of a single node.

Its calls raise KvstoreError. Threads: any.
"""

from __future__ import annotations

import math
import time
from typing import TYPE_CHECKING, Any, Final

from kvstore.arguments import resolve_keys, sources

if TYPE_CHECKING:
    import kvstore

USAGE_S: Final = 0.25  # So long a single node is taken to have no SSD; a restart takes longer.


class Nodes:
    """Those that `store` is connected to."""

    def __init__(self, store: kvstore.Store) -> None:
        self._spec, self._native = store.spec, store._native
        self._without_ssd_until = -math.inf

    def keys(self, names: list[Any]) -> Any:
        """Returns them as the other calls take them."""
        return resolve_keys(self._spec, names)[0]

    def look(self, keys: Any) -> tuple[tuple[bool, bool, bool, bool], int]:
        """Returns the fields of an `UpsertView`, and a name for the list of nodes. A single
        node is not asked for the keys, since its put says whether it has them."""
        if (found := self._native.look_at_nodes(keys)) is not None:
            return found
        if (now := time.monotonic()) >= self._without_ssd_until:
            usage = self._native.usage()
            if usage.get("ssd_capacity_bytes") or usage.get("ssd_disks"):
                return (False, False, False, False), 0
            self._without_ssd_until = now + USAGE_S
        return (False, True, False, False), 0

    def check(self, blocks: list[Any]) -> None:
        """Raises if the put would be refused, or the removal would not reach every node."""
        self._native.check_lengths(sources(self._spec, blocks, len(blocks), 0))
        self._native.check_nodes()

    def remove(self, keys: Any) -> tuple[int, list[bool]]:
        """Returns a name for the nodes that it has reached, and which keys had a hard pin."""
        return self._native.remove_with_pins(keys)

    def raise_counter(self, listed: int) -> bool:
        """Returns False if the list of nodes has changed since the look."""
        return self._native.raise_upsert_counter(listed)

    def disputed(self, keys: Any, reached: int | None) -> list[bool]:
        """Says under which keys two nodes may hold different bytes. `reached` is from `remove`."""
        return self._native.disputed(keys, reached)
