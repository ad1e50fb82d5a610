"""Asks the CUDA driver whether an address is GPU memory, if the program has loaded a driver.

This module never loads or initialises the driver. Any thread may use `LoadedDriver`.
"""

from __future__ import annotations

import ctypes
import os
import time
from typing import Any, Final

# Looking for an absent driver searches the library path, so its absence is trusted for this long.
# Loading a driver, initialising it and allocating GPU memory take far longer.
_ABSENT_S: Final = 0.01
# These constants are from cuda.h: three values of CUpointer_attribute, and CU_MEMORYTYPE_HOST.
_MEMORY_TYPE, _IS_MANAGED, _DEVICE_ORDINAL, _HOST = 2, 8, 9, 1


class LoadedDriver:
    """The CUDA driver of this process, which may be loaded at any time."""

    def __init__(self) -> None:
        self._get_attribute: Any = None
        self._absent_until = 0.0

    def is_loaded(self) -> bool:
        if self._get_attribute is None and (now := time.monotonic()) >= self._absent_until:
            try:
                # PyDLL keeps the GIL, which would otherwise be lost once for each address.
                function = ctypes.PyDLL("libcuda.so.1", os.RTLD_NOLOAD).cuPointerGetAttribute
            except (OSError, AttributeError):
                self._absent_until = now + _ABSENT_S
            else:
                function.argtypes = ctypes.POINTER(ctypes.c_int), ctypes.c_int, ctypes.c_uint64
                self._get_attribute = function
        return self._get_attribute is not None

    def on_gpu(self, address: int) -> bool:
        """Returns whether only a GPU can read the address."""
        if not self.is_loaded() or self._attribute(_DEVICE_ORDINAL, address) is None:
            return False
        # The driver also knows page-locked and managed memory, which the CPU can read.
        page_locked = self._attribute(_MEMORY_TYPE, address) == _HOST
        return not page_locked and not self._attribute(_IS_MANAGED, address)

    def _attribute(self, attribute: int, address: int) -> int | None:
        value = ctypes.c_int()
        return None if self._get_attribute(value, attribute, address) else value.value
