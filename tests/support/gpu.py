"""Loads the fake CUDA driver (tests/cpp/fake_cuda.cc), and provides arrays in its GPU memory."""

import ctypes
import fcntl
import re
import runpy
from functools import cache
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from nodes import until
from ways import missing_ucx

from kvstore import _core

BUILDER = Path(__file__).resolve().parents[2] / "bench" / "native_build.py"
FUNCTIONS = {
    "fake_allocate": (ctypes.c_uint64, [ctypes.c_size_t]),
    "fake_contents": (ctypes.c_void_p, [ctypes.c_uint64]),
    "fake_stream": (ctypes.c_void_p, []),
    "fake_kernel": (
        None,
        [ctypes.c_void_p, ctypes.c_uint64, ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int],
    ),
    "fake_adopt": (ctypes.c_uint64, [ctypes.c_void_p, ctypes.c_size_t]),
    "fake_limit_memory": (None, [ctypes.c_uint64, ctypes.c_uint64]),
    "fake_free_bytes": (ctypes.c_uint64, []),
    "fake_finish": (None, [ctypes.c_void_p, ctypes.c_size_t]),
    "fake_settle": (None, []),
    "fake_fail_copy": (None, [ctypes.c_int, ctypes.c_bool]),
    "fake_faults": (ctypes.c_char_p, []),
    "fake_plant": (None, [ctypes.c_char_p]),
    "fake_pinned_bytes": (ctypes.c_uint64, []),
}
# The letters give vLLM's axis order: Layer, Block (page), Head, N (token) and Content (K, then V).
VLLM_LAYOUTS = ("LBNHC", "LBHNC", "LHBNC", "BLHNC", "BLNHC", "BHLNC")


class Counts(ctypes.Structure):
    """Mirrors `FakeCounts` in tests/cpp/fake_cuda.h."""

    _fields_ = tuple(
        (name, ctypes.c_uint64)
        for name in ("calls", "launches", "registered_bytes", "staged_bytes", "busy_ns")
    )


def counted(driver: Any) -> Counts:
    """Reads and resets the fake driver's counters."""
    counts = Counts()
    driver.fake_count(ctypes.byref(counts))
    return counts


def wait_until_pinned(store: Any) -> None:
    """Waits until the pool is pinned. The store must have used GPU memory, and map one pool."""
    until(lambda: re.search(r"\((\d+) of \1 MiB pinned", store.transport_reason), 120)


def typed(driver: ctypes.CDLL) -> ctypes.CDLL:
    for name, (result, arguments) in FUNCTIONS.items():
        function = getattr(driver, name)
        function.restype, function.argtypes = result, arguments
    return driver


def built_driver(folder: Path) -> Path:
    """Builds the fake driver once per pytest run, in a folder that all workers share."""
    folder = next(
        (each.parent for each in (folder, *folder.parents) if "popen-gw" in each.name), folder
    )
    compiled = runpy.run_path(str(BUILDER))["compiled"]
    with (folder / "native.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        return Path(compiled(folder, "fake_cuda")).with_name("libcuda.so.1")


@cache
def stand_in(folder: Path) -> Any:
    """Loads the fake driver for the whole process, so that the core finds it as libcuda.so.1."""
    library = built_driver(folder)
    # UCX must load first, or it would hook the fake driver and call functions that the fake lacks.
    missing_ucx()
    driver = typed(ctypes.CDLL(str(library), ctypes.RTLD_GLOBAL))
    if _core.devices()[0] != ["a stand-in for a GPU"]:
        pytest.skip("a real driver was there first; run this file alone")
    return driver


class DeviceArray:
    """Imitates a CuPy array on the fake GPU. `there` is a NumPy view of its contents."""

    def __init__(self, driver: Any, there: np.ndarray[Any, Any], shift: int, stream: int) -> None:
        self.driver = driver
        self.there = there
        self.shift = shift  # Adding `shift` to a host address gives the GPU address.
        self.stream = stream
        self.read_only = False

    @classmethod
    def zeros(cls, driver: Any, shape: tuple[int, ...], dtype: str) -> "DeviceArray":
        """Allocates a new array on the fake GPU."""
        nbytes = int(np.prod(shape)) * np.dtype(dtype).itemsize
        address = driver.fake_allocate(nbytes)
        contents = driver.fake_contents(address)
        memory = (ctypes.c_uint8 * nbytes).from_address(contents)
        there = np.frombuffer(memory, dtype).reshape(shape)
        return cls(driver, there, address - contents, driver.fake_stream())

    def as_(self, there: np.ndarray[Any, Any]) -> "DeviceArray":
        """Returns the GPU array for `there`, which must be a NumPy view of `self.there`."""
        assert np.may_share_memory(there, self.there)
        return DeviceArray(self.driver, there, self.shift, self.stream)

    def __getitem__(self, index: Any) -> "DeviceArray":
        return self.as_(self.there[index])

    @property
    def shape(self) -> tuple[int, ...]:
        return self.there.shape

    @property
    def address(self) -> int:
        return self.there.ctypes.data + self.shift

    @property
    def __cuda_array_interface__(self) -> dict[str, Any]:
        return {
            "shape": self.there.shape,
            "strides": self.there.strides,
            "typestr": self.there.dtype.str,
            "data": (self.address, self.read_only),
            "version": 3,
            "stream": self.stream,
        }

    def compute(self, values: np.ndarray[Any, Any], after_us: int = 2000) -> None:
        """Enqueues a kernel that writes `values` to the array after `after_us`."""
        assert self.there.flags.c_contiguous
        result = np.ascontiguousarray(values, self.there.dtype)
        assert result.nbytes == self.there.nbytes
        self.driver.fake_kernel(
            self.stream, self.address, result.ctypes.data, result.nbytes, after_us
        )


def vllm_layers(
    driver: Any,
    layout: str,
    shape: tuple[int, int, int, int, int],
    dtype: str,
    kernel_blocks: int = 1,
) -> list[DeviceArray]:
    """Allocates pages in a vLLM layout. Returns one view per layer, as the connector uses them.

    `shape` is (layers, pages, heads, tokens, head_dim). A view's axes are (page, K | V, head,
    [kernel block,] token, element).
    """
    layers, pages, heads, tokens, head_dim = shape
    sizes = {"L": layers, "B": pages * kernel_blocks, "H": heads, "N": tokens // kernel_blocks}
    memory = DeviceArray.zeros(driver, (*(sizes[axis] for axis in layout[:4]), 2, head_dim), dtype)
    logical = memory.there.transpose(*(layout.index(axis) for axis in "LBHN"), 4, 5)
    views = logical.reshape(layers, pages, kernel_blocks, *logical.shape[2:])
    views = views.transpose(0, 1, 5, 3, 2, 4, 6)
    return [memory.as_(view if kernel_blocks > 1 else view[:, :, :, 0]) for view in views]
