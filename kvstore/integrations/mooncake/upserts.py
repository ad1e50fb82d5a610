"""Implements Mooncake's upserts on a store whose blocks are immutable.

The protocol is in cpp/cluster_client/upsert.h, and this module does the I/O for its steps. Any
thread may run an upsert.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from copy import copy
from itertools import compress
from typing import Any, Final

import kvstore.integrations.mooncake.values as codes
from kvstore import _core
from kvstore.integrations.connection import Connection
from kvstore.integrations.mooncake.objects import Key, Objects, check_keys, names_of, soft_pin_ns
from kvstore.integrations.mooncake.values import ReplicateConfig, SoftPinAction

# Each duration of a soft pin costs a request, so pins that differ by at most 1% share the shortest.
TTL_RATIO_MAX: Final = 1.01
# A new value that is gone before its soft pin arrives may also have been evicted, again and again.
PIN_RETRIES_MAX: Final = 8


class Upserts:
    """Implements Mooncake's upsert, which is a put that overwrites any existing value."""

    def __init__(self, objects: Objects, connection: Connection) -> None:
        self._objects, self._timeout_ns = objects, int(connection.options.timeout_s * 1e9)

    def upsert(self, keys: Sequence[Key], blocks: list[Any], config: ReplicateConfig) -> list[int]:
        """Inserts or replaces objects, with the same arguments as `Objects.put`.

        If a key is listed twice, the last value wins.
        """
        names = names_of(keys)
        if not self._objects.accepts(config, len(names)):
            return [codes.INVALID] * len(names)

        def upsert_part(part: slice) -> list[int]:
            check_keys(keys[part])
            found = self._upsert(dict(zip(names[part], blocks[part], strict=True)), config)
            return [found[name] for name in names[part]]

        return self._objects.batched(upsert_part, 0, len(names))

    def _upsert(self, blocks: dict[Key, Any], config: ReplicateConfig) -> dict[Key, int]:
        """Upserts one batch, and returns a status code for each key. Raises KvstoreError."""
        io = _UpsertIo(self._objects, blocks, config)
        if timed_out := _core.run_upsert(io, len(blocks), self._timeout_ns):
            self._objects.warnings.say("upsert", "the keys or the list of nodes kept changing")
            return io.results | {io.names[item]: codes.TIMED_OUT for item in timed_out}
        if io.reached is not None:
            self._objects.note_upserted(io.names, io.nodes)
        return io.results


class _UpsertIo:
    """Does the I/O of one upsert. `UpsertIo` in cpp/cluster_client/upsert.h has the methods."""

    def __init__(self, objects: Objects, blocks: dict[Key, Any], config: ReplicateConfig) -> None:
        self._objects, self._blocks, self._config = objects, blocks, config
        self.nodes = objects.nodes(config)
        self.names = self._left = list(blocks)
        self.results: dict[Key, int] = {}
        # This number identifies the nodes that replied to our last `remove()` call.
        self.reached: int | None = None
        self._keys, self._listed = self.nodes.keys(self.names), 0
        # The new values get soft pins with these deadlines, which may be the old values'.
        self._soft_deadlines_ns: dict[Key, int] = {}
        self._pin_retries = PIN_RETRIES_MAX
        if config.with_soft_pin and not config.with_hard_pin:
            deadline_ns = time.monotonic_ns() + soft_pin_ns(config)
            self._soft_deadlines_ns = dict.fromkeys(blocks, deadline_ns)
            self._config = copy(config)
            self._config.soft_pin_action = SoftPinAction.DISABLE  # `_pin_softly` does it instead.

    def look(self, items: list[int]) -> tuple[bool, bool, bool, bool]:
        if len(items) < len(self._left):
            self._left = [self.names[item] for item in items]
            self._keys = self.nodes.keys(self._left)
        view, self._listed = self.nodes.look(self._keys)
        return view

    def check(self) -> None:
        self.nodes.check([self._blocks[name] for name in self._left])

    def remove(self) -> list[bool]:
        now_ns = time.monotonic_ns()
        removed = self._objects.remove_everywhere(self._left, self.nodes)
        self.reached = removed.reached
        if self._config.soft_pin_action == SoftPinAction.PRESERVE:
            ttls_ns = zip(self._left, removed.soft_ttls_ns, strict=False)
            self._soft_deadlines_ns |= {name: now_ns + ttl for name, ttl in ttls_ns if ttl > 0}
        return removed.had_hard_pins

    def raise_counter(self) -> bool:
        return self.nodes.raise_counter(self._listed)

    def put(self, pinned: list[bool]) -> list[bool]:
        others = self._left
        if any(pinned) and not self._config.with_hard_pin:
            with_pin = copy(self._config)
            with_pin.with_hard_pin = True
            self._insert(list(compress(self._left, pinned)), with_pin)
            others = [name for name, pin in zip(self._left, pinned, strict=True) if not pin]
        if others:
            self._insert(others, self._config)
        # A concurrent upsert that has removed a value before its pin saw none, so this one retries.
        gone = self._pin_softly() if self._soft_deadlines_ns else set()
        self._pin_retries -= bool(gone)
        if gone and self._pin_retries < 0:
            self._objects.warnings.say(
                "soft pin", "an upsert's values were evicted or replaced before their soft pins"
            )
            gone.clear()
        return [self.results[name] == codes.EXISTS or name in gone for name in self._left]

    def compare(self) -> list[bool]:
        return self.nodes.disputed(self._keys, self.reached)

    def pause(self, duration_ns: int) -> None:
        time.sleep(duration_ns / 1e9)

    def _pin_softly(self) -> set[Key]:
        """Gives the new values their soft pins, and returns those that were already gone."""
        deadlines_ns, now_ns = self._soft_deadlines_ns, time.monotonic_ns()
        stored = (name for name in self._left if self.results[name] == codes.OK)
        names = [name for name in stored if deadlines_ns.get(name, 0) > now_ns]
        by_ttl: dict[int, list[Key]] = {}
        shared_ns = 0
        for name in sorted(names, key=deadlines_ns.__getitem__):
            if (ttl_ns := deadlines_ns[name] - now_ns) > shared_ns * TTL_RATIO_MAX:
                shared_ns = ttl_ns
            by_ttl.setdefault(shared_ns, []).append(name)
        return {name for ttl_ns, group in by_ttl.items() for name in self._pin_group(group, ttl_ns)}

    def _pin_group(self, names: list[Key], ttl_ns: int) -> list[Key]:
        objects, config = self._objects, self._config
        gone, _ = objects.pin_each(
            names, lambda some: objects.pin_softly(some, ttl_ns, config), config
        )
        return gone

    def _insert(self, names: list[Key], config: ReplicateConfig) -> None:
        stored = self._objects.insert(names, [self._blocks[name] for name in names], config)
        self.results.update(zip(names, stored, strict=True))
