"""Mooncake's upserts, on a store whose blocks are immutable. The core decides on the steps
(cpp/client/upsert.h), and this file carries them out. Threads: any.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from copy import copy
from typing import Any

import kvstore.integrations.mooncake.values as codes
from kvstore import _core
from kvstore.integrations.connection import Connection
from kvstore.integrations.mooncake.objects import Key, Objects, check_keys, names_of
from kvstore.integrations.mooncake.values import ReplicateConfig

Step = _core.UpsertStep


class Upserts:
    """One client's."""

    def __init__(self, objects: Objects, connection: Connection) -> None:
        self._objects, self._timeout_ns = objects, int(connection.options.timeout_s * 1e9)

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
        nodes, upsert = self._objects.nodes(config), _core.Upsert(len(blocks), self._timeout_ns)
        found: dict[Key, int] = {}
        reached: int | None = None
        left = names = list(blocks)
        keys, items, listed = nodes.keys(left), upsert.items(), 0
        while (step := upsert.step()) != Step.DONE:
            if step == Step.LOOK:
                if len(items := upsert.items()) < len(left):
                    keys = nodes.keys(left := [names[i] for i in items])
                view, listed = nodes.look(keys)
                upsert.on_look(*view)
            elif step == Step.PUT:
                pinned = [names[i] for i in items if upsert.has_removed() and upsert.was_pinned(i)]
                found |= self._insert({name: blocks[name] for name in left}, pinned, config)
                upsert.on_put([found[name] == codes.EXISTS for name in left])
            elif step == Step.COMPARE:
                upsert.on_compared(nodes.disputed(keys, reached))
            elif step == Step.CHECK:
                nodes.check([blocks[name] for name in left])
                upsert.on_checked()
            elif step == Step.REMOVE:
                reached, had_pins = self._objects.remove_everywhere(left, nodes)
                upsert.on_removed(had_pins)
            elif step == Step.RAISE_COUNTER:
                upsert.on_counter(nodes.raise_counter(listed))
            elif step == Step.PAUSE:
                time.sleep(upsert.take_pause_ns() / 1e9)
            else:
                self._objects.warnings.say("upsert", "the keys or the list of nodes kept changing")
                return found | dict.fromkeys(left, codes.TIMED_OUT)
        if upsert.has_removed():
            self._objects.note_upserted(names, nodes)
        return found

    def _insert(
        self, blocks: dict[Key, Any], pinned: list[Key], config: ReplicateConfig
    ) -> dict[Key, int]:
        """Those of `pinned` keep the hard pin of their old value."""
        found: dict[Key, int] = {}
        if pinned and not config.with_hard_pin:
            with_pin = copy(config)
            with_pin.with_hard_pin = True
            found = self._insert({name: blocks.pop(name) for name in pinned}, [], with_pin)
        if blocks:
            stored = self._objects.insert(list(blocks), list(blocks.values()), config)
            found.update(zip(blocks, stored, strict=True))
        return found
