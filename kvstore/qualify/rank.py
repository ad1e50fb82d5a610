"""The child process that measures one GPU.

Each JSON line on stdin calls a method of `Rank`, and is answered by one JSON line on stdout.
"""

from __future__ import annotations

import json
import math
import os
import statistics
import sys
import time
from collections.abc import Callable
from typing import Any, Final

import numpy as np

import kvstore
from kvstore import _core
from kvstore.errors import DeviceFailed, KvstoreError
from kvstore.qualify import neighbours
from kvstore.qualify.driver import Bytes, DeviceBytes, Gpu

# Each KV layout is (number of layers, page shape, strides in bytes); a page holds 64 tokens.
LAYOUTS: Final = {
    # This KV layout, from Llama-70B at TP 8, tests the gather/scatter kernel.
    "attention": (80, (2, 64, 256), (256, 512, 1)),
    # The large contiguous pages of DeepSeek-V3 exercise the batched DMA path.
    "latents": (61, (64 * 1152,), (1,)),
}
_ROUNDS: Final = 5
_QUEUED_KERNELS: Final = 32
_TIMEOUT_S: Final = 30.0
_POLL_S: Final = 0.001


class _Pages:
    """Holds test KV pages on a GPU, and a store connection for saving and loading them."""

    def __init__(self, rank: Rank, layout: str, address: str, transport: str) -> None:
        layers, shape, strides = LAYOUTS[layout]
        page = math.prod(shape)
        count = rank.size // (layers * page)
        self.size = layers * count * page
        self._shape, self._strides = (layers, count, *shape), (count * page, page, *strides)
        views = [
            DeviceBytes(at, self._shape[1:], self._strides[1:], rank.gpu.stream)
            for at in range(rank.memory, rank.memory + self.size, count * page)
        ]
        spec = kvstore.BlockSpec(f"GPU {rank.number}, {layout}", block_bytes=layers * page)
        self.store = kvstore.connect(address, spec, transport=transport, timeout_s=_TIMEOUT_S)
        self.cache = self.store.register_paged(views)
        self.keys = [str(number) for number in range(count)]
        self._numbers = np.random.default_rng(0).permutation(count)

    def save(self) -> None:
        if not (result := self.cache.save(self.keys, self._numbers)).ok:
            raise KvstoreError(f"a save has failed: {result}")

    def load(self) -> None:
        if not (result := self.cache.load(self.keys, self._numbers)).ok:
            raise KvstoreError(f"a load has failed: {result}")

    def remove(self) -> None:
        self.store.remove(self.keys)

    def is_stored_as(self, memory: Bytes) -> bool:
        """Spot-checks a save by comparing one stored block with its GPU page. `memory` is a host
        copy of all GPU pages.
        """
        pages = np.lib.stride_tricks.as_strided(memory, self._shape, self._strides)
        expected = pages[:, self._numbers[-1]].tobytes()
        found = bytearray(len(expected))
        return self.store.get(self.keys[-1:], [found]).ok and found == expected


def _median_s(work: Callable[[], object], before: Callable[[], object] = lambda: None) -> float:
    times = []
    for _ in range(_ROUNDS):
        before()
        began = time.perf_counter()
        work()
        times.append(time.perf_counter() - began)
    return statistics.median(times)


class Rank:
    """Runs the measurements on one GPU. Call `open` first, and `connect` before any method that
    uses a node.
    """

    def __init__(self, number: int) -> None:
        self.number = number
        self._pages: dict[str, _Pages] = {}

    def open(self, size: int, settings: dict[str, str]) -> None:
        """Adds `settings` to the environment, then allocates one GPU buffer and two pinned host
        buffers. Each buffer has `size` bytes.
        """
        os.environ.update(settings)
        self.gpu, self.size = Gpu(self.number), size
        self.memory = self.gpu.allocate_virtual(size)
        self._pattern, self._scratch = (self.gpu.allocate_pinned(size) for _ in range(2))
        words = self._pattern.view(np.uint64)
        words[:] = 0x9E3779B97F4A7C15 + 2 * self.number
        np.cumsum(words, out=words)

    def plain_copy(self, to_gpu: bool) -> None:
        """Copies the whole test buffer to or from the GPU in one call, and waits for the copy."""
        ends = self.memory, self._scratch.ctypes.data
        self.gpu.copy(*(ends if to_gpu else ends[::-1]), self.size)
        self.gpu.finish()

    def launch(self) -> None:
        """Launches a minimal kernel and waits for it."""
        self.gpu.zero(self.memory, 1)
        self.gpu.finish()

    def try_pin(self) -> str:
        """Tries to pin a page of host memory, and returns the driver's error, or "" on success. The
        error is not raised, because the other steps work without pinning.
        """
        try:
            self.gpu.pin_a_page()
        except DeviceFailed as error:
            return str(error)
        return ""

    def self_test(self) -> dict[str, str]:
        """Runs the GPU self-test, and returns each feature's failure reason, or "" if it works."""
        # Do a warm-up copy, so that its one-time GPU allocations do not skew later measurements.
        byte = DeviceBytes(self.memory, (1, 1), (1, 1), self.gpu.stream)
        _core.Pages([[byte]], 1, None).move_unchecked(self._scratch.ctypes.data, False)
        return _core.test_device(self.number)

    def connect(self, address: str, transport: str) -> dict[str, float]:
        """Connects to a node, and measures the cost of registering the node's memory with CUDA.

        The result includes the time taken and the GPU memory used. Registration can also stall
        kernel launches, so this launches a kernel every millisecond and reports the longest delay.
        """
        self.disconnect()
        free, began, stall_s = self.gpu.free_bytes(), time.perf_counter(), 0.0
        self._pages = {name: _Pages(self, name, address, transport) for name in LAYOUTS}
        while not stall_s or _core.is_pinning():
            launched = time.perf_counter()
            self.launch()
            stall_s = max(stall_s, time.perf_counter() - launched)
            time.sleep(_POLL_S)
        return {
            "seconds": time.perf_counter() - began,
            "pinned_bytes": _core.pin_totals()[1],
            "gpu_bytes": max(0, free - self.gpu.free_bytes()),
            "stall_s": stall_s,
        }

    def disconnect(self) -> None:
        """Closes this rank's store connections."""
        while self._pages:
            self._pages.popitem()[1].store.close()

    def await_node(self) -> None:
        """Waits until the clients have reconnected to the restarted node, and have registered its
        memory with CUDA.
        """
        for pages in self._pages.values():
            while not pages.store.match_prefix(pages.keys).answered:
                time.sleep(_POLL_S)
        # Wait for the background thread to start registering the node's memory with CUDA.
        time.sleep(_core.timing_s("maintenance_idle"))
        while _core.is_pinning():
            time.sleep(_POLL_S)

    def path(self) -> str:
        """Returns a description of the transport and GPU copy path in use."""
        return self._pages["attention"].store.transport_reason

    def wrong_layouts(self) -> list[str]:
        """Saves and reloads pages in each KV layout. Returns the layouts that came back corrupt."""
        wrong = []
        for layout, pages in self._pages.items():
            # Queue kernels that zero the pages. A transfer that fails to wait for them loses data.
            self._queue_kernels()
            self.gpu.copy(self.memory, self._pattern.ctypes.data, self.size)
            pages.save()
            self._queue_kernels()
            pages.load()
            self.plain_copy(False)
            back, sent = (a[: pages.size].view(np.uint64) for a in (self._scratch, self._pattern))
            if not (np.array_equal(back, sent) and pages.is_stored_as(self._pattern)):
                wrong.append(layout)
            pages.remove()
        return wrong

    def _queue_kernels(self) -> None:
        for _ in range(_QUEUED_KERNELS):
            self.gpu.zero(self.memory, self.size)

    # ---- speeds, in GB/s

    def plain_speed(self, to_gpu: bool) -> float:
        """Returns the GB/s of one plain copy between host and GPU, as a baseline for the store."""
        return self.size / _median_s(lambda: self.plain_copy(to_gpu)) / 1e9

    def unchecked_speed(self, to_gpu: bool, layout: str) -> float:
        """Returns the speed in GB/s of copying KV pages between the GPU and a host buffer. The copy
        bypasses the store and computes no checksums.
        """
        pages, flat = self._pages[layout], self._scratch.ctypes.data
        return pages.size / _median_s(lambda: pages.cache._pages.move_unchecked(flat, to_gpu)) / 1e9

    def store_speed(self, to_gpu: bool, layout: str) -> float:
        """Returns the store's load speed if `to_gpu` is True, or else its save speed, in GB/s.

        REQUIRES: measure the save speed first, because the load test reads the saved blocks.
        """
        pages = self._pages[layout]
        if not to_gpu:
            return pages.size / _median_s(pages.save, pages.remove) / 1e9
        seconds = _median_s(pages.load)
        pages.remove()
        return pages.size / seconds / 1e9

    def slowdowns(self, ranks: int, meeting_file: str) -> dict[str, float]:
        """Measures how much saves and loads slow down each torch workload, in percent."""
        pages = self._pages["attention"]

        def transfer() -> None:
            pages.save()
            pages.load()
            pages.remove()

        return neighbours.slowdowns(self.number, ranks, meeting_file, transfer)


def main() -> None:
    """Executes the `Rank` calls that arrive on stdin, until stdin closes."""
    rank, answers = Rank(int(sys.argv[1])), os.fdopen(os.dup(1), "w")
    os.dup2(2, 1)  # NCCL and UCX print to stdout, which would corrupt the JSON replies.
    for line in sys.stdin:
        name, *arguments = json.loads(line)
        try:
            answer: dict[str, Any] = {"result": getattr(rank, name)(*arguments)}
        except (KvstoreError, RuntimeError) as error:  # torch reports failures as RuntimeError.
            answer = {"error": str(error)}
        print(json.dumps(answer), file=answers, flush=True)


if __name__ == "__main__":
    main()
