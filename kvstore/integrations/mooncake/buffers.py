"""The memory that a program has registered, and how its pointers become pieces of blocks.

Mooncake's calls take bare addresses, of the host or of a GPU, and the store takes a bare address as
the host's. So registration notes which buffers the CPU cannot read, and their pieces become CUDA
arrays; the store has the driver confirm that. Threads: any.
"""

from __future__ import annotations

import threading
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from kvstore.integrations.mooncake.values import INVALID, OK


class _OnGpu:
    """Bytes of a GPU. As with Mooncake, the caller has waited for the kernels that write them."""

    __slots__ = ("__cuda_array_interface__",)

    def __init__(self, address: int, size: int) -> None:
        self.__cuda_array_interface__ = {
            "shape": (size,),
            "typestr": "|u1",
            "data": (address, False),
            "version": 3,
        }


class Buffers:
    """The registered ones. Both lists are replaced, never changed, so readers take no lock."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._all: list[range] = []
        self._on_gpu: list[range] = []

    def register(self, address: int, size: int) -> int:
        new = range(address, address + size)
        with self._lock:
            overlaps = any(new.start < old.stop and old.start < new.stop for old in self._all)
            if address <= 0 or size <= 0 or overlaps:
                return INVALID
            self._all = [*self._all, new]
            if not _cpu_can_read(address):
                self._on_gpu = [*self._on_gpu, new]
        return OK

    def unregister(self, address: int) -> int:
        with self._lock:
            kept = [each for each in self._all if each.start != address]
            if len(kept) == len(self._all):
                return INVALID
            self._all = kept
            self._on_gpu = [each for each in self._on_gpu if each.start != address]
        return OK

    def room(self, address: int) -> int | None:
        """Bytes from there to the end of its buffer; None if it is in none."""
        return next((each.stop - address for each in self._all if address in each), None)

    def on_gpu(self, address: int) -> bool:
        return any(address in each for each in self._on_gpu)

    def pieces(self, addresses: Sequence[int], sizes: Sequence[int]) -> list[Any]:
        """As the store takes them. Both lists are equally long."""
        pairs = zip(addresses, sizes, strict=True)
        if not self._on_gpu:
            return list(pairs)
        return [_OnGpu(*pair) if self.on_gpu(int(pair[0])) else pair for pair in pairs]


def _cpu_can_read(address: int) -> bool:
    """CUDA reserves a GPU's addresses without access. Pinned and managed memory can be read."""
    for line in Path("/proc/self/maps").read_bytes().splitlines():
        span, rights, _ = line.split(maxsplit=2)
        start, end = (int(each, 16) for each in span.split(b"-"))
        if start <= address < end:
            return rights.startswith(b"r")
    return False
