"""Presents host tensors to kvstore as memory of the fake GPU, whose driver is at FAKE_CUDA.

The engine keeps using its tensors, while kvstore gets addresses that only the driver can access.
"""

import ctypes
import os
from ctypes import c_uint64
from types import SimpleNamespace

import torch

HELD_US = 2_000_000_000  # Work with this delay stays queued until `finish` is called.
driver = ctypes.CDLL(os.environ["FAKE_CUDA"])
for function in (driver.fake_adopt, driver.fake_stream, driver.fake_free_bytes):
    function.restype = c_uint64
driver.fake_faults.restype = ctypes.c_char_p
_STREAM = 1  # This handle is CUDA's default stream.
_addresses = {}  # Maps each tensor storage's host address to its GPU address.


class OnFakeGpu(torch.Tensor):
    is_cpu, is_cuda = False, True

    def data_ptr(self):
        storage = self.untyped_storage()
        if (host := storage.data_ptr()) not in _addresses:
            _addresses[host] = driver.fake_adopt(c_uint64(host), c_uint64(storage.nbytes()))
        return _addresses[host] + self.storage_offset() * self.element_size()


def move_pages():
    """Makes workers register their pages as fake GPU memory. `worker.pages` keeps the host view."""
    from kvstore.integrations.vllm.worker.worker import Worker

    plain = Worker.register

    def register(worker, caches):
        worker.pages = caches
        plain(worker, {name: each.as_subclass(OnFakeGpu) for name, each in caches.items()})

    Worker.register = register
    torch.cuda.current_stream = lambda *_: SimpleNamespace(cuda_stream=_STREAM)


def queue_write(page):
    """Queues a write of this contiguous tensor's current contents on the engine's CUDA stream."""
    assert page.is_contiguous()
    words = _STREAM, page.as_subclass(OnFakeGpu).data_ptr(), page.data_ptr(), page.nbytes
    driver.fake_kernel(*map(c_uint64, words), HELD_US)


def finish(count):
    """Runs the oldest `count` queued writes, and makes their completion visible to the host."""
    driver.fake_finish(c_uint64(_STREAM), c_uint64(count))


def observed():
    """Returns the fake driver's free memory, and its faults and counters since the last call."""
    counts = (c_uint64 * 5)()  # The array mirrors the driver's struct FakeCounts.
    driver.fake_count(counts)
    found = {"faults": driver.fake_faults().decode(), "free": driver.fake_free_bytes()}
    return found | {"launches": counts[1], "direct bytes": counts[2]}
