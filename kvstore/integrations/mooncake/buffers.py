"""Tracks a program's registered buffers, and converts raw pointers into arguments for the store.

Mooncake accepts raw host and GPU addresses, but kvstore treats every raw address as host memory. A
registered buffer that the CPU cannot read is therefore passed on as a CUDA array, which the store
verifies with the driver. GPU memory that is not registered is refused. Any thread may use
`Buffers`.
"""

from __future__ import annotations

import threading
from collections.abc import Sequence
from operator import index
from pathlib import Path
from typing import Any

from kvstore.errors import InvalidArgument
from kvstore.integrations.mooncake.cuda import LoadedDriver
from kvstore.integrations.mooncake.values import INVALID, OK


class _OnGpu:
    """Exposes a range of GPU memory through the CUDA array interface.

    As in Mooncake, the caller must first wait for the kernels that write the memory.
    """

    __slots__ = ("__cuda_array_interface__",)

    def __init__(self, address: int, size: int) -> None:
        self.__cuda_array_interface__ = {
            "shape": (size,),
            "typestr": "|u1",
            "data": (address, False),
            "version": 3,
        }


class _Unregistered:
    """Stands for unregistered GPU memory. The store refuses the object that contains it."""

    __slots__ = ()

    @property
    def __cuda_array_interface__(self) -> dict[str, Any]:
        raise InvalidArgument("this GPU memory is not registered; call register_buffer first")


class Buffers:
    """The buffers that a client has registered."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._driver = LoadedDriver()
        # The two lists below are copy-on-write, so readers need no lock.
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
        """Returns how many bytes lie between `address` and the end of its registered buffer.

        Returns None if no registered buffer contains the address.
        """
        return next((each.stop - address for each in self._all if address in each), None)

    def on_gpu(self, address: int) -> bool:
        """Returns whether the address is GPU memory, registered or not."""
        if _contains(self._all, address):
            return _contains(self._on_gpu, address)
        return self._driver.on_gpu(address)

    def pieces(self, addresses: Sequence[int], sizes: Sequence[int]) -> list[Any]:
        """Converts equally long lists of addresses and sizes into buffers for a put or get."""
        pairs = zip(addresses, sizes, strict=True)
        if not self._on_gpu and (self._in_one_buffer(addresses) or not self._driver.is_loaded()):
            return list(pairs)
        return [self._piece(address, size) for address, size in pairs]

    def _in_one_buffer(self, addresses: Sequence[int]) -> bool:
        """Spares most calls the search for an absent driver, which takes longer than a put."""
        try:
            low, high = index(min(addresses)), index(max(addresses))
        except (TypeError, ValueError):  # The store reports addresses that are no numbers.
            return False
        return any(low in each and high in each for each in self._all)

    def _piece(self, address: int, size: int) -> Any:
        if not self.on_gpu(number := int(address)):
            return address, size
        if _contains(self._on_gpu, number):
            return _OnGpu(address, size)
        return _Unregistered() if size else (address, size)


def _contains(buffers: list[range], address: int) -> bool:
    for each in buffers:  # noqa: SIM110 - `any` takes three times as long
        if address in each:
            return True
    return False


def _cpu_can_read(address: int) -> bool:
    """Returns whether the address is mapped as readable in this process.

    This detects GPU memory, because CUDA maps it without read permission.
    """
    for line in Path("/proc/self/maps").read_bytes().splitlines():
        span, rights, _ = line.split(maxsplit=2)
        start, end = (int(each, 16) for each in span.split(b"-"))
        if start <= address < end:
            return rights.startswith(b"r")
    return False
