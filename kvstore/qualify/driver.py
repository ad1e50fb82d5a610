"""An engine's side of one GPU, played through CUDA's driver alone: its memory and its stream.

Nothing is freed, since the process ends with the measurement. One thread.
"""

from __future__ import annotations

import ctypes
import mmap
from ctypes import byref, c_int, c_uint64
from dataclasses import dataclass
from typing import Any, Final

import numpy as np
import numpy.typing as npt

from kvstore.errors import DeviceFailed

Bytes = npt.NDArray[np.uint8]
_NON_BLOCKING: Final = 1  # of a stream
_PORTABLE_MAPPED: Final = 3  # of pinned host memory
_PINNED: Final = 1  # of a physical allocation
_ON_DEVICE: Final = 1
_READ_WRITE: Final = 3


@dataclass(frozen=True, slots=True)
class DeviceBytes:
    """A strided view of a GPU's memory, as a store takes it."""

    address: int
    shape: tuple[int, ...]
    strides: tuple[int, ...]
    stream: int

    @property
    def __cuda_array_interface__(self) -> dict[str, Any]:
        form = {"shape": self.shape, "strides": self.strides, "typestr": "|u1", "version": 3}
        return form | {"data": (self.address, False), "stream": self.stream}


class Gpu:
    """Every method raises DeviceFailed with the driver's words."""

    def __init__(self, number: int) -> None:
        self._library, self._number = ctypes.CDLL("libcuda.so.1"), number
        self._call("cuInit", 0)
        self._call("cuCtxPushCurrent_v2", self._make("cuDevicePrimaryCtxRetain", number))
        self.stream = self._make("cuStreamCreate", _NON_BLOCKING)

    def _call(self, name: str, *arguments: Any) -> None:
        # All arguments go in registers, so 64 bits suit the narrower ones too.
        words = [c_uint64(each) if isinstance(each, int) else each for each in arguments]
        if result := getattr(self._library, name)(*words):
            text = ctypes.c_char_p()
            self._library.cuGetErrorString(result, byref(text))
            raise DeviceFailed(f"{name}: {(text.value or b'unknown error').decode()} ({result})")

    def _make(self, name: str, *arguments: Any) -> int:
        made = c_uint64()
        self._call(name, byref(made), *arguments)
        return made.value

    def free_bytes(self) -> int:
        """The GPU's memory that nobody has taken."""
        return self._make("cuMemGetInfo_v2", byref(c_uint64()))

    def allocate_virtual(self, size: int) -> int:
        """One range of addresses over many physical allocations, as vLLM's KV cache is."""
        properties = (c_int * 8)(_PINNED, 0, _ON_DEVICE, self._number)  # CUmemAllocationProp
        piece = self._make("cuMemGetAllocationGranularity", properties, 0)
        size += -size % piece
        address = self._make("cuMemAddressReserve", size, 0, 0, 0)
        for at in range(address, address + size, piece):
            self._call("cuMemMap", at, piece, 0, self._make("cuMemCreate", piece, properties, 0), 0)
        access = (c_int * 3)(_ON_DEVICE, self._number, _READ_WRITE)  # CUmemAccessDesc
        self._call("cuMemSetAccess", address, size, access, 1)
        return address

    def allocate_pinned(self, size: int) -> Bytes:
        """Host memory that the GPU reaches."""
        address = self._make("cuMemHostAlloc", size, _PORTABLE_MAPPED)
        return np.ctypeslib.as_array((ctypes.c_uint8 * size).from_address(address))

    def pin_a_page(self) -> None:
        """The page is of shared memory, as a pool is, and is unpinned again."""
        page = np.frombuffer(mmap.mmap(-1, mmap.PAGESIZE), np.uint8)
        self._call("cuMemHostRegister_v2", page.ctypes.data, page.size, _PORTABLE_MAPPED)
        self._call("cuMemHostUnregister", page.ctypes.data)

    def copy(self, target: int, source: int, size: int) -> None:
        """Queues a plain copy."""
        self._call("cuMemcpyAsync", target, source, size, self.stream)

    def zero(self, address: int, size: int) -> None:
        """Queues the driver's own kernel for that."""
        self._call("cuMemsetD8Async", address, 0, size, self.stream)

    def finish(self) -> None:
        """Waits for all that is queued."""
        self._call("cuStreamSynchronize", self.stream)
