"""Shows tensors in host memory to kvstore as the fake GPU's, whose driver FAKE_CUDA names.

The engine goes on using its tensors. kvstore gets addresses that only the driver can reach.
"""

import ctypes
import os
from ctypes import c_uint64
from types import SimpleNamespace

import torch

HELD_US = 2_000_000_000  # Such work runs when `finish` is called.
driver = ctypes.CDLL(os.environ["FAKE_CUDA"])
for function in (driver.fake_adopt, driver.fake_stream, driver.fake_free_bytes):
    function.restype = c_uint64
driver.fake_faults.restype = ctypes.c_char_p
_STREAM = 1  # CUDA's default one
_addresses = {}  # of each storage on the device, by that on the host


class OnFakeGpu(torch.Tensor):
    is_cpu, is_cuda = False, True

    def data_ptr(self):
        storage = self.untyped_storage()
        if (host := storage.data_ptr()) not in _addresses:
            _addresses[host] = driver.fake_adopt(c_uint64(host), c_uint64(storage.nbytes()))
        return _addresses[host] + self.storage_offset() * self.element_size()


def move_pages():
    """Each worker from now on has its pages on the fake GPU, and as `pages` in host memory."""
    from kvstore.integrations.vllm.worker import Worker

    plain = Worker.register

    def register(worker, caches):
        worker.pages = caches
        plain(worker, {name: each.as_subclass(OnFakeGpu) for name, each in caches.items()})

    Worker.register = register
    torch.cuda.current_stream = lambda *_: SimpleNamespace(cuda_stream=_STREAM)


def queue_write(page):
    """The engine's stream will write what this contiguous tensor holds now."""
    assert page.is_contiguous()
    words = _STREAM, page.as_subclass(OnFakeGpu).data_ptr(), page.data_ptr(), page.nbytes
    driver.fake_kernel(*map(c_uint64, words), HELD_US)


def finish(count):
    """The oldest so many writes run, and the host sees their end."""
    driver.fake_finish(c_uint64(_STREAM), c_uint64(count))


def observed():
    """What the driver has seen since the last call."""
    counts = (c_uint64 * 5)()  # FakeCounts
    driver.fake_count(counts)
    found = {"faults": driver.fake_faults().decode(), "free": driver.fake_free_bytes()}
    return found | {"launches": counts[1], "direct bytes": counts[2]}
