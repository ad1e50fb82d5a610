"""Tests how many connections a transfer keeps busy on a host with 128 CPUs.

The client runs in a child process, to which a preloaded library shows that many CPUs.
"""

import contextlib
import json
import os
import resource
import signal
import subprocess
import sys
import threading
import time
from pathlib import Path

import numpy as np
import pytest
import raw
from builders import MIB, same_package
from gate import Gate
from gpu import DeviceArray, built_driver, counted, stand_in
from nodes import NodeProcess, open_files, until
from releases import LATEST, package_of
from ways import missing_ucx

import kvstore
from kvstore.arguments import buffers_of
from kvstore.transfer import Transfer

pytestmark = [pytest.mark.slow, pytest.mark.sample(one_in=1)]
SPEC = kvstore.BlockSpec("window", block_bytes=640 << 10)
BLOCKS = 128  # These 80 MiB are two slices for each of 16 connections.
KEYS = [str(number) for number in range(BLOCKS)]


def contents():
    return np.arange(BLOCKS * SPEC.block_bytes // 8, dtype=np.uint64).view(np.uint8)


def gpu_pages(folder):
    return DeviceArray.zeros(stand_in(Path(folder)), (BLOCKS, SPEC.block_bytes), "u1")


# The child runs one of the following functions.


def save(store, _):
    assert store.put(KEYS, contents().reshape(BLOCKS, -1)).ok


def load(store, folder, target="host"):
    pages = gpu_pages(folder) if target == "gpu" else np.zeros((BLOCKS, SPEC.block_bytes), np.uint8)
    assert store.register_paged([pages]).load(KEYS, range(BLOCKS)).ok
    assert np.array_equal(getattr(pages, "there", pages).ravel(), contents())


def get_in_the_background(store, _):
    pages = np.zeros((BLOCKS, SPEC.block_bytes), np.uint8)
    cache = store.register_paged([pages])
    cache.load(KEYS, range(BLOCKS), tag="load")
    cache.fence()
    assert np.array_equal(pages.ravel(), contents())


def get_two_slices_in_the_background(store, _):
    pages = np.zeros((8, SPEC.block_bytes), np.uint8)
    cache = store.register_paged([pages])
    cache.load(KEYS[:8], range(8), tag="load")
    cache.fence()
    assert not cache.drain().failed_loads
    assert np.array_equal(pages.ravel(), contents()[: pages.size])


def get_half_of_each_block_in_the_background(store, _):
    half = SPEC.block_bytes // 2
    out = np.zeros((BLOCKS, half), np.uint8)
    buffers = buffers_of(kvstore.BlockSpec("raw", block_bytes=None), out, BLOCKS, writable=True)
    transfer = Transfer(
        store._transfers, buffers, lambda done: kvstore.GetResult(*done.get_result(buffers))
    )
    how = {"strided": (0, half, SPEC.block_bytes), "idle_timeout": True}
    store._native.get_async(store._resolve(KEYS)[0], buffers, 5 * 10**9, transfer, **how)
    assert transfer.wait(90).ok
    assert np.array_equal(out, contents().reshape(BLOCKS, -1)[:, :half])


def save_and_load_in_turns(store, folder):
    cache, resident_mib = store.register_paged([gpu_pages(folder)]), []
    for _ in range(12):
        store.remove(KEYS)
        assert cache.save(KEYS, range(BLOCKS)).ok
        assert cache.load(KEYS, range(BLOCKS)).ok
        resident_mib.append(int(Path("/proc/self/statm").read_text().split()[1]) >> 8)
    # A slice's buffer has 4 MiB, and up to 16 are in use. One save's buffers have 40 MiB.
    assert resident_mib[-1] - resident_mib[0] < 150, resident_mib


def get_behind_a_kernel(store, folder):
    pages, result = gpu_pages(folder), np.zeros(8, np.uint8)
    driver, calls = pages.driver, []

    def has_made(count):
        calls.append(counted(driver).calls)
        return sum(calls) >= count

    assert store.get(KEYS, pages).ok
    pages.there[:] = 0
    driver.fake_plant(b"engine waits")
    driver.fake_kernel(
        pages.stream, pages.there.ctypes.data + pages.shift, result.ctypes.data, 8, 0
    )
    began = time.monotonic()
    counted(driver)
    transfer = store.get_async(KEYS, pages)
    until(lambda: has_made(10_000), 50)
    polls_of_one_lane = (time.monotonic() - began) / 50e-6
    driver.fake_plant(b"")
    assert transfer.wait().ok
    assert np.array_equal(pages.there.ravel(), contents())
    assert not driver.fake_faults()
    assert sum(calls) <= polls_of_one_lane + 2000  # The other calls prepare the lanes' streams.


def load_and_save_with_few_descriptors(store, folder, free):
    assert all(store.exists(KEYS))
    resource.setrlimit(resource.RLIMIT_NOFILE, (256, 256))
    taken = []
    with contextlib.suppress(OSError):
        while True:
            taken.append(os.open(os.devnull, os.O_RDONLY))
    for _ in range(free):
        os.close(taken.pop())
    load(store, folder)
    store.remove(KEYS)
    save(store, folder)
    for _ in range(free - 4):  # The store has left these to the engine.
        os.open(os.devnull, os.O_RDONLY)


def load_and_rest(store, folder):
    def num_sockets():
        return sum(target.startswith("socket:") for target in open_files("self").values())

    before = num_sockets()
    load(store, folder)
    assert num_sockets() >= before + 15
    until(lambda: num_sockets() <= before + 4)
    load(store, folder)


def interrupt_a_get(store, _, node_pid):
    out = np.zeros((BLOCKS, SPEC.block_bytes), np.uint8)
    assert store.get(KEYS, out).ok
    signal.signal(signal.SIGINT, signal.default_int_handler)  # A background job ignores SIGINT.
    os.kill(node_pid, signal.SIGSTOP)
    threading.Timer(1, os.kill, (os.getpid(), signal.SIGINT)).start()
    with pytest.raises(KeyboardInterrupt):
        store.get(KEYS, out, timeout=3600)
    os.kill(node_pid, signal.SIGCONT)


@pytest.fixture(scope="module")
def on_large_host(tmp_path_factory):
    folder = tmp_path_factory.mktemp("large_host")
    source = b'extern "C" int get_nprocs() { return 128; }'
    command = [os.environ.get("CXX", "c++"), "-shared", "-fPIC", "-xc++", "-", "-o", "cpus.so"]
    subprocess.run(command, input=source, cwd=folder, check=True)
    built_driver(base := tmp_path_factory.getbasetemp())
    preloaded = f"{os.environ.get('LD_PRELOAD', '')} {folder / 'cpus.so'}"
    environment = same_package() | {"LD_PRELOAD": preloaded, "OPENBLAS_NUM_THREADS": "1"}

    def run(address, work, *arguments, **options):
        words = json.dumps([work.__name__, address, options, str(base), *arguments])
        subprocess.run([sys.executable, __file__, words], env=environment, check=True, timeout=100)

    return run


@contextlib.contextmanager
def filled_node(folder, **options):
    with NodeProcess(folder, dram=128 * MIB, **options) as node:
        with kvstore.connect(node.address, SPEC, timeout_s=60) as store:
            assert store.put(KEYS, contents().reshape(BLOCKS, -1)).ok
        yield node


@pytest.mark.parametrize("target", ["host", "gpu"])
def test_a_load_keeps_sixteen_connections_busy(tmp_path, on_large_host, target):
    # The default follows a CPU quota too, which the child cannot be spared.
    quotas = (Path("/sys/fs/cgroup", name) for name in ("cpu.max", "cpu/cpu.cfs_quota_us"))
    has_quota = any(each.exists() and each.read_text()[0].isdigit() for each in quotas)
    options = {"connections": 16} if has_quota else {}
    with filled_node(tmp_path) as node, Gate(node.address, 16) as gate:
        on_large_host(gate.address, load, target, **options)
        assert (gate.connections, gate.requests[raw.type_of("Get")]) == (17, 32)


def test_a_load_in_slices_does_not_wait_for_its_last_touch(tmp_path, on_large_host):
    with filled_node(tmp_path) as node, Gate(node.address) as gate:
        on_large_host(gate.address, load, connections=16)
        until(lambda: gate.requests[raw.type_of("Apply")] == 1)
        assert gate.replies[raw.type_of("Applied")] == 0


def test_a_load_over_ucx_takes_one_lease_for_all_its_reads(tmp_path, on_large_host, monkeypatch):
    if why := missing_ucx():
        pytest.skip(why)
    monkeypatch.setenv("KVSTORE_UCX", "1")
    with filled_node(tmp_path) as node, Gate(node.address) as gate:
        on_large_host(gate.address, get_in_the_background, transport="ucx")
        assert (gate.requests[raw.type_of("Lookup")], gate.requests[raw.type_of("Read")]) == (1, 0)


def test_a_large_save_uses_many_connections(tmp_path, on_large_host):
    with NodeProcess(tmp_path, dram=128 * MIB) as node, Gate(node.address) as gate:
        on_large_host(gate.address, save, connections=16)
        assert gate.requests[raw.type_of("Write")] >= 16
        on_large_host(node.address, load)


def test_a_refused_connection_only_narrows_the_window(tmp_path, on_large_host):
    with filled_node(tmp_path, connections_max=3) as node:
        on_large_host(node.address, load, connections=16)
        assert "connection refused" in node.log()


def test_a_slice_that_has_waited_for_a_connection_gets_its_whole_timeout(tmp_path, on_large_host):
    # Two slices share one connection. Each is answered within the timeout, but not both.
    with filled_node(tmp_path, connections_max=2) as node, Gate(node.address, delay_s=4) as gate:
        on_large_host(gate.address, get_two_slices_in_the_background, connections=2, timeout_s=7)


def test_a_strided_slice_waits_for_its_lease_while_others_make_progress(tmp_path, on_large_host):
    # Five lanes share one connection, so a lane's second lookup waits 6 s behind the others' reads.
    with filled_node(tmp_path, connections_max=2) as node, Gate(node.address, delay_s=1.5) as gate:
        on_large_host(gate.address, get_half_of_each_block_in_the_background, connections=5)
        assert gate.requests[raw.type_of("Lookup")] == 10


@pytest.mark.parametrize("free", [0, 8])
def test_a_lack_of_descriptors_only_narrows_the_window(tmp_path, on_large_host, free):
    with filled_node(tmp_path) as node:
        options = {"connections": 16, "match_timeout_s": 60}
        on_large_host(node.address, load_and_save_with_few_descriptors, free, **options)


def test_a_client_gives_back_the_connections_of_a_past_load(tmp_path, on_large_host):
    with filled_node(tmp_path) as node, Gate(node.address, 16) as gate:
        on_large_host(gate.address, load_and_rest, connections=16)


def test_after_a_load_in_slices_a_full_node_evicts_the_prompt_from_its_end(tmp_path, on_large_host):
    with filled_node(tmp_path) as node, kvstore.connect(node.address, SPEC) as store:
        on_large_host(node.address, load, connections=16)
        for number in range(100):
            assert store.put([f"other {number}"], [bytes(SPEC.block_bytes)]).ok
        kept = list(store.exists(KEYS))
        assert (kept[0], kept[-1]) == (True, False)
        assert kept == sorted(kept, reverse=True)


def test_staging_memory_does_not_grow_with_saves_and_loads_in_turns(tmp_path, on_large_host):
    with NodeProcess(tmp_path, dram=128 * MIB) as node:
        on_large_host(node.address, save_and_load_in_turns, connections=16)


def test_only_one_lane_polls_the_driver_for_the_engines_kernels(tmp_path, on_large_host):
    with filled_node(tmp_path) as node:
        on_large_host(node.address, get_behind_a_kernel, connections=16)


def test_ctrl_c_ends_all_lanes_of_a_get_from_a_hung_node(tmp_path, on_large_host):
    with filled_node(tmp_path) as node:
        on_large_host(node.address, interrupt_a_get, node.pid, connections=16)


@pytest.mark.long
@pytest.mark.ci
def test_a_released_node_gets_four_connections(tmp_path, on_large_host):
    released = {"package": package_of(LATEST), "by_command": True}
    with filled_node(tmp_path, **released) as node, Gate(node.address, 4) as gate:
        on_large_host(gate.address, load)
        assert gate.connections == 5


if __name__ == "__main__":
    name, address, options, *arguments = json.loads(sys.argv[1])
    options = {"transport": "tcp", "timeout_s": 60} | options
    with kvstore.connect(address, SPEC, **options) as client:
        globals()[name](client, *arguments)
