"""Imitates an engine's GPU memory and CUDA stream, using only the CUDA driver API.

Nothing is freed, because the process exits after the measurement. Use from one thread only.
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
_NON_BLOCKING: Final = 1  # This is CUDA's CU_STREAM_NON_BLOCKING.
_PORTABLE_MAPPED: Final = 3  # The value combines CUDA's PORTABLE and DEVICEMAP host memory flags.
_PINNED: Final = 1  # This is CUDA's CU_MEM_ALLOCATION_TYPE_PINNED.
_ON_DEVICE: Final = 1
_READ_WRITE: Final = 3


@dataclass(frozen=True, slots=True)
class DeviceBytes:
    """A strided view of GPU memory, which the client reads through `__cuda_array_interface__`."""

    address: int
    shape: tuple[int, ...]
    strides: tuple[int, ...]
    stream: int

    @property
    def __cuda_array_interface__(self) -> dict[str, Any]:
        form = {"shape": self.shape, "strides": self.strides, "typestr": "|u1", "version": 3}
        return form | {"data": (self.address, False), "stream": self.stream}


class Gpu:
    """One GPU and a CUDA stream on it. Methods raise DeviceFailed with the driver's message."""

    def __init__(self, number: int) -> None:
        self._library, self._number = ctypes.CDLL("libcuda.so.1"), number
        self._call("cuInit", 0)
        self._call("cuCtxPushCurrent_v2", self._make("cuDevicePrimaryCtxRetain", number))
        self.stream = self._make("cuStreamCreate", _NON_BLOCKING)

    def _call(self, name: str, *arguments: Any) -> None:
        # All arguments are passed in registers, so c_uint64 also works for narrower integer types.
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
        """Returns the amount of free GPU memory."""
        return self._make("cuMemGetInfo_v2", byref(c_uint64()))

    def allocate_virtual(self, size: int) -> int:
        """Allocates GPU memory and returns its address. Like vLLM's KV cache, the memory is one
        virtual range that is backed by many physical allocations.
        """
        # The array has the layout of CUDA's CUmemAllocationProp.
        properties = (c_int * 8)(_PINNED, 0, _ON_DEVICE, self._number)
        piece = self._make("cuMemGetAllocationGranularity", properties, 0)
        size += -size % piece
        address = self._make("cuMemAddressReserve", size, 0, 0, 0)
        for at in range(address, address + size, piece):
            self._call("cuMemMap", at, piece, 0, self._make("cuMemCreate", piece, properties, 0), 0)
        # The array has the layout of CUDA's CUmemAccessDesc.
        access = (c_int * 3)(_ON_DEVICE, self._number, _READ_WRITE)
        self._call("cuMemSetAccess", address, size, access, 1)
        return address

    def allocate_pinned(self, size: int) -> Bytes:
        """Allocates page-locked host memory that the GPU can access directly."""
        address = self._make("cuMemHostAlloc", size, _PORTABLE_MAPPED)
        return np.ctypeslib.as_array((ctypes.c_uint8 * size).from_address(address))

    def pin_a_page(self) -> None:
        """Pins and unpins one page of shared memory, to test whether CUDA can pin a node's pool."""
        page = np.frombuffer(mmap.mmap(-1, mmap.PAGESIZE), np.uint8)
        self._call("cuMemHostRegister_v2", page.ctypes.data, page.size, _PORTABLE_MAPPED)
        self._call("cuMemHostUnregister", page.ctypes.data)

    def copy(self, target: int, source: int, size: int) -> None:
        """Queues a contiguous copy on the CUDA stream."""
        self._call("cuMemcpyAsync", target, source, size, self.stream)

    def zero(self, address: int, size: int) -> None:
        """Queues the driver's memset kernel to zero a range of GPU memory."""
        self._call("cuMemsetD8Async", address, 0, size, self.stream)

    def finish(self) -> None:
        """Waits for all work that is queued on the CUDA stream."""
        self._call("cuStreamSynchronize", self.stream)
