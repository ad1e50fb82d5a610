"""Implements Mooncake's calls that read and write byte ranges of objects.

The store's checksums cannot verify an arbitrary range, so whole objects are buffered in this
process. A get session reads them when it starts, and a put session stores them when it ends.
Concurrent threads must use different keys.
"""

from __future__ import annotations

import copy
import ctypes
from collections.abc import Sequence
from typing import TypeAlias

import kvstore.integrations.mooncake.values as codes
from kvstore.integrations.mooncake.buffers import Buffers
from kvstore.integrations.mooncake.objects import Key, Objects
from kvstore.integrations.mooncake.values import BufferHandle, ReplicateConfig

Rows: TypeAlias = Sequence[Sequence[int]]


class Ranges:
    """Lets a caller read or write byte ranges of an object, by keeping a full local copy of it."""

    def __init__(self, objects: Objects, buffers: Buffers) -> None:
        self._objects, self._buffers = objects, buffers
        self._gets: dict[Key, BufferHandle] = {}
        self._puts: dict[Key, tuple[BufferHandle, ReplicateConfig]] = {}

    def _copy(
        self, value: BufferHandle | None, ranges: Sequence[Sequence[int]], *, into_value: bool
    ) -> int:
        """Copies byte ranges between an object and the caller's memory.

        `ranges` holds three lists: memory addresses, sizes, and offsets within the object. Returns
        the number of bytes copied, or an error code.
        """
        if value is None or len(set(map(len, ranges))) > 1:
            return codes.INVALID
        copies = [tuple(map(int, each)) for each in zip(*ranges, strict=True)]
        for address, size, offset in copies:
            if address <= 0 or not 0 <= offset <= offset + size <= len(value):
                return codes.INVALID
            if self._buffers.on_gpu(address):
                self._objects.warnings.say("ranges", "the calls for ranges take no GPU memory")
                return codes.NOT_SUPPORTED
        start = value.ptr()
        for address, size, offset in copies:
            ends = (start + offset, address) if into_value else (address, start + offset)
            ctypes.memmove(*ends, size)
        return sum(size for _, size, _ in copies)

    # ---- put

    def start_puts(
        self, keys: Sequence[Key], sizes: Sequence[int], config: ReplicateConfig
    ) -> list[int]:
        if len(keys) != len(sizes) or config.fault(len(keys)):
            return [codes.INVALID] * len(keys)
        config = copy.copy(config)
        # Clear the per-key `group_ids` list, because we may reuse this config with fewer keys.
        config.group_ids = None
        found = []
        for key, size, held in zip(keys, sizes, self._objects.exists(keys), strict=True):
            if not key or size <= 0 or key in self._puts:
                found.append(codes.INVALID)
            elif held:
                found.append(codes.EXISTS)
            else:
                self._puts[key] = BufferHandle(size), config
                found.append(codes.OK)
        return found

    def write(self, keys: Sequence[Key], *rows: Rows) -> list[int]:
        if any(len(each) != len(keys) for each in rows):
            return [codes.INVALID] * len(keys)
        values = [self._puts[key][0] if key in self._puts else None for key in keys]
        return [
            self._copy(value, ranges, into_value=True)
            for value, *ranges in zip(values, *rows, strict=True)
        ]

    def end_puts(self, keys: Sequence[Key]) -> list[int]:
        ended = {i: put for i, key in enumerate(keys) if (put := self._puts.pop(key, None))}
        found = [codes.INVALID] * len(keys)
        for config in {id(config): config for _, config in ended.values()}.values():
            batch = [i for i, (_, own) in ended.items() if own is config]
            values = [ended[i][0] for i in batch]
            stored = self._objects.put([keys[i] for i in batch], values, config)
            for i, code in zip(batch, stored, strict=True):
                found[i] = code
        return found

    def revoke_puts(self, keys: Sequence[Key]) -> list[int]:
        return [codes.OK if self._puts.pop(key, None) else codes.INVALID for key in keys]

    # ---- get

    def start_gets(self, keys: Sequence[Key]) -> list[int]:
        self.end_gets(keys)
        values = self._objects.get(keys)
        for key, value in zip(keys, values, strict=True):
            if not isinstance(value, int):
                self._gets[key] = value
        return [value if isinstance(value, int) else codes.OK for value in values]

    def read(self, keys: Sequence[Key], *rows: Rows) -> list[int]:
        if any(len(each) != len(keys) for each in rows):
            return [codes.INVALID] * len(keys)
        return [
            self._copy(self._gets.get(key), ranges, into_value=False)
            for key, *ranges in zip(keys, *rows, strict=True)
        ]

    def end_gets(self, keys: Sequence[Key]) -> int:
        for key in keys:
            self._gets.pop(key, None)
        return codes.OK

    def gather(
        self, addresses: Sequence[int], keys: Sequence[Sequence[Key]], *tables: Sequence[Rows]
    ) -> list[list[list[int]]]:
        """Fetches objects, and copies byte ranges of them into the caller's registered buffers.

        `tables` is three nested lists: the destination offsets, the source offsets and the sizes.
        Each list is indexed by [buffer][key][range].
        """
        if any(len(each) != len(addresses) for each in (keys, *tables)):
            return [[[codes.INVALID]] for _ in addresses]
        wanted = list({key: None for row in keys for key in row})
        values = dict(zip(wanted, self._objects.get(wanted), strict=True))
        found = []
        for address, row, *rows in zip(addresses, keys, *tables, strict=True):
            if any(len(each) != len(row) for each in rows):
                found.append([[codes.INVALID] for _ in row])
                continue
            by_key = zip(row, *rows, strict=True)
            found.append([self._gather(address, values[key], *ranges) for key, *ranges in by_key])
        return found

    def _gather(self, address: int, value: BufferHandle | int, *ranges: Sequence[int]) -> list[int]:
        room, count = self._buffers.room(int(address)), max(map(len, ranges))
        if room is None or len(set(map(len, ranges))) > 1:
            return [codes.INVALID] * count
        if isinstance(value, int):
            return [value] * count
        return [
            self._copy(value, ([address + at], [size], [offset]), into_value=False)
            if 0 <= at <= room - size
            else codes.INVALID
            for at, offset, size in zip(*ranges, strict=True)
        ]
