"""Tests that background loads get priority, progress extends timeouts, and saves skip
stored blocks.
"""

import threading
import time
from contextlib import ExitStack
from pathlib import Path

import numpy as np
import pytest
from builders import ANY, MIB, block, blocks, fill, is_block, names, opened
from gpu import DeviceArray, stand_in
from nodes import (
    CALL_TIMEOUT_S,
    MasterProcess,
    NodeProcess,
    assert_within,
    connected,
    in_time,
    until,
)
from relay import Relay

import kvstore
from kvstore import Status
from kvstore.arguments import buffers_of
from kvstore.transfer import Transfer


def save(store, keys, source, timeout_s, *, idle=True):
    array, version, texts = store._resolve(keys)
    buffers = buffers_of(ANY, source, len(keys), writable=False)
    transfer = Transfer(store._transfers, buffers, lambda t: kvstore.PutResult(*t.put_result()))
    timeout_ns = int(timeout_s * 1e9)
    store._native.put_async(array, buffers, 0, True, version, texts, timeout_ns, transfer, idle)
    return transfer


def load(store, keys, out, timeout_s, *, idle=True):
    buffers = buffers_of(ANY, out, len(keys), writable=True)
    transfer = Transfer(
        store._transfers, buffers, lambda t: kvstore.GetResult(*t.get_result(buffers))
    )
    array = store._resolve(keys)[0]
    store._native.get_async(array, buffers, int(timeout_s * 1e9), transfer, idle_timeout=idle)
    return transfer


def test_a_load_passes_saves_that_wait_for_room():
    with opened() as store:
        held = fill(store)
        with store.match_prefix(held):
            saves = [store.put_async([name], [bytes(MIB)], timeout=60) for name in names(6)]
            out = bytearray(MIB)
            assert store.get_async(held[:1], [out], timeout=10).wait(10).ok
            assert is_block(out, 0)
            assert not any(each.done() for each in saves)
        assert all(each.wait(60).ok for each in saves)


@pytest.mark.deadline
def test_a_fence_beside_queued_loads_waits_only_for_its_own_save(tmp_path):
    """A round trip takes 20 ms, so the loads keep two workers busy for half a minute."""
    spec = kvstore.BlockSpec("fence", dtype="float16", layers=1, kv_heads=16, head_dim=64)
    memory = np.ones((60, 2, 16, spec.block_tokens, 64), spec.dtype)
    with (
        NodeProcess(tmp_path, dram=64 * MIB) as node,
        Relay(node.address, delay_s=0.01) as relay,
        kvstore.connect(relay.address, spec, transport="tcp", timeout_s=120) as store,
    ):
        cache, held = store.register_paged([memory]), store.keys(range(spec.block_tokens))
        assert cache.save(held, [0]).ok
        loads = [store.get_async(held, [bytearray(spec.block_bytes)]) for _ in range(3000)]
        waits_s = []
        for first in range(0, 60, 12):
            for page in range(first, first + 12):
                cache.save(store.keys([page] * spec.block_tokens), [page], tag=page)
            began = time.monotonic()
            cache.fence([page - 2, page - 1, page])
            waits_s.append(time.monotonic() - began)
        drained = cache.drain()
        assert not loads[-1].done()
    # Without the fence, a save would yield to the loads for a second.
    assert_within(np.median(waits_s), 0.5)
    assert drained.saved >= {11, 23, 35, 47, 59}
    assert (drained.failed_saves, drained.save_seconds.keys()) == (set(), drained.saved)
    assert drained.saved_bytes == len(drained.saved) * spec.block_bytes


@pytest.mark.deadline
@pytest.mark.parametrize("direction", ["save", "load"])
def test_progress_renews_the_timeout_of_long_and_of_queued_transfers(tmp_path, direction):
    """At this rate 16 MiB take a quarter of the timeout, and the whole transfer exceeds it."""
    timeout_s, count = 2.0, 80
    keys, source = names(count), blocks(range(count), MIB)
    out = np.zeros_like(source)
    with (
        NodeProcess(tmp_path, dram=128 * MIB) as node,
        Relay(node.address, rate=32 * MIB) as relay,
        connected(node, ANY, address=relay.address) as store,
        connected(node, ANY, transport="shm") as near,
    ):
        assert near.settle(60)
        if direction == "load":
            assert near.put(keys, source).ok
        move, memory = (save, source) if direction == "save" else (load, out)
        began = time.monotonic()
        assert move(store, keys, memory, timeout_s).wait(60).ok
        assert time.monotonic() - began > timeout_s
        if direction == "save":
            assert near.get(keys, out).ok
            near.clear()
        assert (out == source).all()

        # Each small transfer takes a 0.2 s round trip, so two workers need 3 s in total.
        relay.rate, relay.delay_s = None, 0.1
        small = names(30, "small")
        source = blocks(range(30), 4096)
        assert near.put(small, source).ok
        began = time.monotonic()
        queued = [
            move(store, [key], [row], timeout_s) for key, row in zip(small, source, strict=True)
        ]
        assert all(each.wait(60).ok for each in queued)
        assert time.monotonic() - began > timeout_s


@pytest.mark.deadline
def test_without_progress_all_queued_transfers_end_after_one_timeout():
    with opened() as store:
        with store.match_prefix(fill(store)):
            saves = [save(store, [name], [bytes(MIB)], 0.3) for name in names(40)]
            results = in_time(lambda: [each.wait(30) for each in saves], 0.3)
        assert {result[0] for result in results} <= {Status.OUT_OF_SPACE, Status.TIMED_OUT}


@pytest.mark.deadline
def test_a_frozen_node_ends_a_load_with_an_idle_timeout(tmp_path):
    keys, source = names(40), blocks(range(40), MIB)
    with NodeProcess(tmp_path, dram=64 * MIB) as node, connected(node, ANY) as store:
        assert store.put(keys, source).ok
        with node.paused():
            result = in_time(lambda: load(store, keys, source, 0.2).wait(30))
        assert set(result) == {Status.TIMED_OUT}


@pytest.mark.slow
@pytest.mark.parametrize("way", ["local", "shm", "tcp"], indirect=True)
def test_held_blocks_do_not_leave_the_gpu(way, tmp_path_factory):
    gpu = stand_in(tmp_path_factory.getbasetemp())
    keys, source = names(6), blocks(range(6), MIB)
    pages = DeviceArray.zeros(gpu, source.shape, "u1")
    pages.compute(source)
    with way.opened(dram=16 * MIB) as store:
        assert store.put(keys, pages).stored == 6
        gpu.fake_fail_copy(0, False)  # The next copy from the GPU fails.
        assert set(store.put(keys, pages)) == {Status.EXISTS}
        with pytest.raises(kvstore.DeviceFailed):
            store.put(["new"], pages.as_(pages.there[:1]))

        store.remove([keys[1], keys[2], keys[4]])
        result = store.put(keys, pages)
        assert [status is Status.OK for status in result] == [False, True, True, False, True, False]
        out = np.zeros_like(source)
        assert store.get(keys, out).ok
        assert (out == source).all()
    gpu.fake_settle()
    assert gpu.fake_faults() == b""


def test_held_blocks_do_not_cross_the_network(tmp_path):
    keys, source = names(24), blocks(range(24), MIB)
    with (
        NodeProcess(tmp_path, dram=64 * MIB) as node,
        Relay(node.address) as relay,
        connected(node, ANY, address=relay.address) as store,
    ):
        assert save(store, keys, source, CALL_TIMEOUT_S).wait().stored == 24
        before = relay.so_far()["up"]
        assert set(save(store, keys, source, CALL_TIMEOUT_S).wait()) == {Status.EXISTS}
        assert relay.so_far()["up"] - before < 16 << 10


@pytest.mark.slow
def test_a_clients_threads_do_not_grow_with_the_cluster_and_a_save_stays_on_one_node(tmp_path):
    def threads():
        return len(list(Path("/proc/self/task").iterdir())) - threading.active_count()

    master = MasterProcess(tmp_path)
    with ExitStack() as stack:
        stack.callback(master.kill)
        for _ in range(7):
            stack.enter_context(NodeProcess(tmp_path, master=master.address, dram=64 * MIB))
        before = threads()
        options = {"timeout_s": CALL_TIMEOUT_S, "match_timeout_s": CALL_TIMEOUT_S}
        store = stack.enter_context(kvstore.connect(master.address, ANY, copy_threads=2, **options))
        until(lambda: store.usage().pool_bytes == 7 * 64 * MIB)
        assert store.put(["one"], [block(1, MIB)]).ok
        # Expect four maintenance threads, one copy thread, and one watcher per local pool.
        assert threads() - before <= 4 + 1 + 7

        assert store.settle(60)
        keys = names(49)
        assert save(store, keys, blocks(range(49), MIB), CALL_TIMEOUT_S).wait().ok
        assert list(store.match_prefix(keys).by_node.values()) == [49]
