"""Mooncake's upserts, on a store whose blocks are immutable.

    remove at every node → put → compare the nodes' values; again if another writer came between

The removal fails while a listed node is away that may come back with an older value, and its
tombstones stop the copies that are under way. A node that is no longer listed meets a fence when it
comes back. Of two writers whose puts went to different nodes, the later one sees both values and
begins again, so readers end up with one.

The removal costs a round trip to every node, also for new keys. So the first round leaves it out if
the keys are new and the nodes are settled, and then every node must answer the comparison.
Threads: any.
"""

from __future__ import annotations

import random
import time
from collections.abc import Sequence
from typing import Any, Final

import kvstore.integrations.mooncake.values as codes
from kvstore.arguments import sources
from kvstore.integrations.connection import Connection
from kvstore.integrations.mooncake.nodes import Nodes
from kvstore.integrations.mooncake.objects import Key, Objects, check_keys, names_of
from kvstore.integrations.mooncake.values import ReplicateConfig

PAUSE_S: Final = 0.002  # A writer that has met another pauses for up to so long, and then longer.
PAUSE_MAX_S: Final = 0.1


class Upserts:
    """One client's."""

    def __init__(self, objects: Objects, connection: Connection) -> None:
        self._objects, self._timeout_s = objects, connection.options.timeout_s
        self._nodes = Nodes(connection, objects.store)
        self._random = random.Random()  # The program's own seed must not put writers in step.

    def close(self) -> None:
        self._nodes.close()

    def upsert(self, keys: Sequence[Key], blocks: list[Any], config: ReplicateConfig) -> list[int]:
        """Takes what `Objects.put` takes. Of a key that is named twice, the last value wins."""
        names = names_of(keys)
        if not self._objects.accepts(config, len(names)):
            return [codes.INVALID] * len(names)

        def upsert_part(part: slice) -> list[int]:
            check_keys(keys[part])
            found = self._upsert(dict(zip(names[part], blocks[part], strict=True)), config)
            return [found[name] for name in names[part]]

        return self._objects.batched(upsert_part, 0, len(names))

    def _upsert(self, blocks: dict[Key, Any], config: ReplicateConfig) -> dict[Key, int]:
        """Raises KvstoreError."""
        found: dict[Key, int] = {}
        left, deadline, pause_s = list(blocks), time.monotonic() + self._timeout_s, PAUSE_S

        def write(*, removed: bool) -> list[Key]:
            """Returns the names that need another round."""
            if not self._nodes.fence(listed, removed=removed):
                return left
            stored = self._objects.insert(left, [blocks[name] for name in left], config)
            found.update(zip(left, stored, strict=True))
            disputed = self._nodes.disputed(left, all_must_answer=not removed)
            return [name for name in left if found[name] == codes.EXISTS or name in disputed]

        listed = self._nodes.refresh()
        are_new = self._nodes.settled and self._objects.seem_new(left, config)
        if are_new and not (left := write(removed=False)):
            return found
        # A value that the put would refuse must not remove the old one.
        sources(self._objects.store.spec, list(blocks.values()), len(blocks), 0)
        self._objects.remove_everywhere(left)
        while left := write(removed=True):
            time.sleep(self._random.uniform(0, pause_s))
            pause_s = min(2 * pause_s, PAUSE_MAX_S)
            listed = self._nodes.refresh()
            self._objects.remove_everywhere(left)  # also before giving up, to end the dispute
            if time.monotonic() >= deadline:
                self._objects.warnings.say("upsert", "the keys or the list of nodes kept changing")
                return found | dict.fromkeys(left, codes.TIMED_OUT)
        # The store remembers that nobody had them, and its next put would not look for a value.
        self._objects.store.exists(list(blocks))
        return found
