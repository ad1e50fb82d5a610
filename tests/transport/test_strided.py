"""Tests strided gets, in which a rank reads only its own heads from blocks of another TP size."""

import ctypes
import re
from contextlib import contextmanager
from dataclasses import replace

import numpy as np
import pytest
from builders import MIB, names
from gpu import DeviceArray, stand_in
from nodes import CALL_TIMEOUT_S, MasterProcess, NodeProcess, connected, until
from relay import Relay
from releases import package_of

import kvstore
from kvstore import Status
from kvstore.arguments import buffers_of
from kvstore.transfer import Transfer

SPEC = kvstore.BlockSpec("tp", dtype="float16", layers=6, kv_heads=4, head_dim=64, block_tokens=16)
RAW = kvstore.BlockSpec("raw", block_bytes=None)
HEAD = 16 * 64 * 2  # One head's K or V is exactly one checksummed part.
STRIDE = 4 * HEAD
BLOCK = 12 * STRIDE
WAYS = pytest.mark.parametrize("way", ["local", "shm", "tcp", "ucx"], indirect=True)
ON_PARTS = (HEAD, 2 * HEAD, STRIDE)
CUTS_PARTS = (100, HEAD + 7, STRIDE)


def put(store, count):
    stored = np.random.default_rng(count).integers(0, 256, (count, BLOCK), np.uint8)
    keys = names(count)
    assert store.put(keys, stored.view(np.float16), chain=False).ok
    return keys, stored


def picked(stored, strided):
    first, size, stride = strided
    strides = stored[:, : stored.shape[1] // stride * stride].reshape(len(stored), -1, stride)
    return strides[:, :, first : first + size].reshape(len(stored), -1)


def get(store, keys, out, strided):
    buffers = buffers_of(RAW, out, len(keys), writable=True)
    transfer = Transfer(
        store._transfers, buffers, lambda done: kvstore.GetResult(*done.get_result(buffers))
    )
    store._native.get_async(store._resolve(keys)[0], buffers, 10**10, transfer, strided=strided)
    return transfer.wait(2 * CALL_TIMEOUT_S)


def check(store, keys, stored, strided):
    wanted = picked(stored, strided)
    out = np.zeros_like(wanted)
    result = get(store, keys, out, strided)
    assert result.ok
    assert result.nbytes.sum() == wanted.size
    assert (out == wanted).all()


@WAYS
def test_the_ranges_arrive_packed(way):
    with way.opened(SPEC, dram=32 * MIB) as store:
        keys, stored = put(store, 100)  # These blocks fill the scratch buffer more than once.
        whole, odd_stride = (0, STRIDE, STRIDE), (3, 5, 1001)
        for strided in (ON_PARTS, CUTS_PARTS, (3 * HEAD, HEAD, STRIDE), whole, odd_stride):
            check(store, keys, stored, strided)


@WAYS
@pytest.mark.parametrize("strided", [ON_PARTS, CUTS_PARTS])
def test_a_miss_leaves_its_memory_alone_and_targets_may_be_in_small_pieces(way, strided):
    with way.opened(SPEC) as store:
        keys, stored = put(store, 3)
        store.remove(keys[1:2])
        wanted = picked(stored, strided)
        out = np.full((3, wanted.shape[1] // 12, 12), 9, np.uint8).transpose(0, 2, 1)
        assert list(get(store, keys, out, strided)) == [Status.OK, Status.MISS, Status.OK]
        wanted = wanted.copy()
        wanted[1] = 9
        assert (out.reshape(3, -1) == wanted).all()


@WAYS
def test_long_ranges_and_blocks_of_different_lengths(way):
    stored = np.random.default_rng(0).integers(0, 256, (1, 9 * MIB), np.uint8)
    with way.opened(RAW, dram=32 * MIB) as store:
        assert store.put(["long", "short"], [stored[0], stored[0, : 4 * MIB]], chain=False).ok
        strided = (MIB, 2 * MIB, 3 * MIB)
        check(store, ["long"], stored, strided)
        out = np.zeros((2, 6 * MIB), np.uint8)
        assert get(store, ["long", "short"], out, strided).nbytes.sum() == 8 * MIB
        assert (out[1, : 2 * MIB] == stored[0, MIB : 3 * MIB]).all()
        assert not out[1, 2 * MIB :].any()


@WAYS
def test_bad_ranges_and_short_targets_are_refused(way):
    with way.opened(SPEC) as store:
        keys, _ = put(store, 1)
        for strided in [(0, 0, 8), (0, 9, 8), (5, 4, 8), (0, 1, 0), ((1 << 64) - 1, 2, 8)]:
            with pytest.raises(kvstore.InvalidArgument, match="strided"):
                get(store, keys, np.zeros((1, BLOCK), np.uint8), strided)
        for strided in (ON_PARTS, CUTS_PARTS):
            with pytest.raises(kvstore.InvalidArgument, match=str(12 * strided[1])):
                get(store, keys, np.zeros((1, 12 * strided[1] - 1), np.uint8), strided)


@pytest.mark.parametrize("strided", [(0, HEAD, STRIDE), CUTS_PARTS])
def test_only_the_parts_that_are_read_are_checked(strided):
    with kvstore.open(SPEC, dram=8 * MIB) as store:
        keys, stored = put(store, 1)
        with store.match_prefix(keys) as hit:
            address = np.frombuffer(hit.views()[0][0], np.uint8).ctypes.data
        # Corrupt a byte of head 0.
        (ctypes.c_uint8 * BLOCK).from_address(address)[5 * STRIDE + 7] ^= 1
        check(store, keys, stored, ON_PARTS)
        out = np.zeros_like(picked(stored, strided))
        assert list(get(store, keys, out, strided)) == [Status.CORRUPT]
        assert not out.any()


def test_over_tcp_only_the_ranges_travel_and_damage_is_noticed(tmp_path):
    with (
        NodeProcess(tmp_path) as node,
        Relay(node.address) as relay,
        connected(node, SPEC, address=relay.address) as store,
    ):
        keys, stored = put(store, 16)
        before = relay.so_far()["down"]
        check(store, keys, stored, (0, HEAD, STRIDE))
        travelled = relay.so_far()["down"] - before
        assert stored.size / 4 < travelled < stored.size / 3

        relay.flip("down", travelled - 100)  # Corrupt the last range of the last block.
        out = np.ones((16, 12 * HEAD), np.uint8)
        result = get(store, keys, out, (0, HEAD, STRIDE))
        assert list(result) == [Status.OK] * 15 + [Status.CORRUPT]
        assert not out[15].any()


def test_the_number_of_ranges_costs_no_requests(tmp_path):
    spec = replace(SPEC, layers=80, block_bytes=160 * STRIDE)
    options = {"transport": "tcp", "timeout_s": CALL_TIMEOUT_S}
    stored = np.random.default_rng(0).integers(0, 256, (1, 160 * STRIDE), np.uint8)
    with NodeProcess(tmp_path) as node, kvstore.connect(node.address, spec, **options) as store:
        assert store.put(["a"], stored.view(np.float16)).ok
        check(store, ["a"], stored, ON_PARTS)
    assert int(re.search(r"stopped .* requests=(\d+)", node.log())[1]) < 40  # of 160 ranges


@pytest.mark.slow
def test_a_node_before_wire_6_serves_the_ranges_too(tmp_path):
    with (
        NodeProcess(tmp_path, by_command=True, package=package_of("0.5.0")) as node,
        connected(node, SPEC) as store,
    ):
        check(store, *put(store, 16), ON_PARTS)


@pytest.mark.parametrize("transport", ["local", "shm", "tcp"])
def test_blocks_on_ssd(tmp_path, transport):
    tier = {"dram": 8 * MIB, "ssd": tmp_path / "ssd", "ssd_capacity": 256 * MIB}
    tier["ssd"].mkdir()

    @contextmanager
    def started():
        if transport == "local":
            with kvstore.open(SPEC, timeout_s=CALL_TIMEOUT_S, **tier) as store:
                yield store
        else:
            with (
                NodeProcess(tmp_path, **tier) as node,
                connected(node, SPEC, transport=transport) as store,
            ):
                yield store

    # An evicted block may still be in a write buffer. After a restart it is only on the disk.
    with started() as store:
        keys, stored = put(store, 8)
    for strided in (ON_PARTS, CUTS_PARTS):
        with started() as store:
            for name in names(100, str(strided)):  # The get must make room in a full pool.
                assert store.put([name], stored[:1].view(np.float16)).ok
            check(store, keys, stored, strided)
            assert store.usage().ssd_read_bytes >= stored.size


@pytest.mark.parametrize("transport", ["auto", "tcp"])
def test_a_cluster_fails_over(tmp_path, transport):
    master = MasterProcess(tmp_path)
    options = {"timeout_s": CALL_TIMEOUT_S, "match_timeout_s": CALL_TIMEOUT_S, "replicas": 2}
    with (
        NodeProcess(tmp_path, master=master.address) as one,
        NodeProcess(tmp_path, master=master.address) as other,
        kvstore.connect(master.address, SPEC, transport=transport, **options) as store,
    ):
        until(lambda: store.usage().pool_bytes == 16 * MIB)
        stored = np.random.default_rng(1).integers(0, 256, (4, BLOCK), np.uint8)
        # The location cache names the replica that was written last.
        assert store.put(names(4), stored.view(np.float16), node=one.address).replicas == 2
        check(store, names(4), stored, CUTS_PARTS)
        other.kill()
        check(store, names(4), stored, ON_PARTS)
    master.kill()


@WAYS
def test_into_gpu_memory(way, tmp_path_factory):
    gpu = stand_in(tmp_path_factory.getbasetemp())
    with way.opened(SPEC, dram=32 * MIB) as store:
        keys, stored = put(store, 200)  # These blocks fill the staging buffer more than once.
        for strided in (ON_PARTS, CUTS_PARTS):
            wanted = picked(stored, strided)
            memory = DeviceArray.zeros(gpu, (12, 200, strided[1]), "u1")
            pages = memory.as_(memory.there.transpose(1, 0, 2))
            assert get(store, keys, pages, strided).ok
            assert (pages.there.reshape(200, -1) == wanted).all()
    gpu.fake_settle()
    assert gpu.fake_faults() == b""
