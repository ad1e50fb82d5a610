"""Tests that a cluster store behaves like a single node, even when nodes or the master die."""

from __future__ import annotations

import subprocess
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from builders import same_package
from nodes import MIB, MasterProcess, NodeProcess, in_time, until
from pool import Pool

import kvstore
from kvstore import _core
from kvstore.types import Status

SPEC = kvstore.BlockSpec("any", block_bytes=4096)
WAIT_S = 10.0  # The timeout of each call is generous, to allow for a busy machine.


class Running:
    """A running cluster of one master and three nodes, with its clients."""

    def __init__(self, folder: Path) -> None:
        self._stack = ExitStack()
        self._folder = folder
        self.master = MasterProcess(folder)
        self.nodes = [self.another() for _ in range(3)]

    def another(self) -> NodeProcess:
        return NodeProcess(self._folder, master=self.master.address, dram=16 * MIB)

    def store(self, **options: Any) -> kvstore.Store:
        # A long match timeout keeps a brief machine stall from counting as a miss.
        options.setdefault("match_timeout_s", 1.0)
        store = kvstore.connect(self.master.address, SPEC, timeout_s=WAIT_S, **options)
        return self._stack.enter_context(store)

    def wait_for_nodes(self, count: int = 3) -> None:
        with kvstore.connect(self.master.address, SPEC, timeout_s=WAIT_S) as store:
            until(lambda: store.usage().pool_bytes == count * 16 * MIB)

    def close(self) -> None:
        for node in self.nodes:
            node.resume()
        self._stack.close()
        for node in self.nodes:
            if node.running():
                node.kill()
        self.master.kill()


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Running]:
    running = Running(tmp_path)
    try:
        running.wait_for_nodes()
        yield running
    finally:
        running.close()


@pytest.fixture(scope="module")
def lasting(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Running]:
    with closing(Running(tmp_path_factory.mktemp("cluster"))) as running:
        running.wait_for_nodes()
        yield running


@pytest.fixture
def shared(lasting: Running) -> Running:
    """Returns an empty cluster, for a test that stops none of its processes."""
    lasting.store().clear()
    until(lambda: _core.nodes_at(lasting.master.address, b"", 10**10)[1]["keys"] == 0)
    return lasting


def chain(store: kvstore.Store, number: int, blocks: int) -> kvstore.Keys:
    return store.keys(np.arange(blocks * 16) + 1_000_000 * number)


def bytes_of(number: int, blocks: int) -> np.ndarray:
    return np.random.default_rng(number).integers(0, 256, (blocks, 4096), np.uint8)


def test_the_largest_free_space_of_a_cluster_lies_on_one_node(shared: Running) -> None:
    store = shared.store()
    until(lambda: store.usage().capacity_bytes == len(shared.nodes) * 16 * MIB)
    usage = store.usage()
    assert 0 < usage.largest_free_bytes <= 16 * MIB < usage.free_bytes


def test_blocks_are_spread_and_everybody_finds_them_at_once(shared: Running) -> None:
    writer, reader = shared.store(), shared.store()
    assert writer.transport == "cluster"
    used = set()
    for number in range(40):
        keys, blocks = chain(writer, number, 8), bytes_of(number, 8)
        put = writer.put(keys, blocks)
        assert put.ok
        assert put.visible
        match = reader.match_prefix(keys)
        assert match.blocks == 8
        used |= set(match.by_node)
        back = np.zeros_like(blocks)
        assert reader.get(keys, back).ok
        assert (back == blocks).all()
    assert used == {node.address for node in shared.nodes}


def test_a_put_goes_where_it_is_told_to(shared: Running) -> None:
    store = shared.store()
    for number, node in enumerate(shared.nodes):
        keys = store.keys(range(number * 1000, number * 1000 + 160))
        assert store.put(keys, np.zeros((10, 4096), np.uint8), node=node.address).ok
        assert store.match_prefix(keys).by_node == {node.address: 10}
    store.remove(keys)
    # The requested node does not exist, so the put falls back to another node.
    assert store.put(keys, np.zeros((10, 4096), np.uint8), node="127.0.0.1:1").ok


def test_a_chain_goes_on_from_node_to_node(shared: Running) -> None:
    store = shared.store()
    keys, blocks = chain(store, 1, 64), bytes_of(1, 64)
    for end in range(4, 65, 4):  # The chain grows a few blocks at a time, like a conversation.
        held = store.match_prefix(keys[:end]).blocks
        assert held == end - 4
        assert store.put(keys[:end], blocks[held:end], skip_blocks=held).parent_held
    match = shared.store().match_prefix(keys)
    assert match.blocks == 64
    assert max(match.by_node.values()) < 64
    with match as hit:
        assert hit.blocks == 64
        back = np.zeros_like(blocks)
        assert hit.read(back).ok
        assert (back == blocks).all()
        assert hit.read(back[10:50], first=10).ok
        assert hit.verify() == [Status.OK] * 64
        views = hit.views()
        assert all(
            bytes(view[0]) == bytes(block) for view, block in zip(views, blocks, strict=True)
        )
        with shared.store().redeem(hit.ticket()) as redeemed:
            back[:] = 0
            assert redeemed.read(back).ok
            assert (back == blocks).all()
        del views
    again = store.put(keys, blocks)
    assert again.count(Status.EXISTS) == 64


def test_in_parts_by_name_and_the_rest(shared: Running) -> None:
    store = shared.store()
    keys = chain(store, 1, 4)
    with store.writing(keys) as writing:
        writing.part(0, bytes_of(1, 4))
    assert writing.result is not None
    assert writing.result.ok
    until(lambda: bool(store.exists(keys).all()))
    with store.match_prefix(keys) as hit:
        other = shared.store().redeem(hit.ticket())
        assert other is not None
        assert other.blocks == 4
        other.close()
    names = [f"name {number}" for number in range(60)]
    assert store.put(names, bytes_of(2, 60), chain=False).ok
    assert {block.text for block in store.list()} == {*names, None}
    assert store.pin(names) == 60
    assert store.unpin(names) == 60
    assert store.remove(names[:20]) == 20
    until(lambda: int(store.exists(names).sum()) == 40)
    store.clear()
    until(lambda: not store.exists(names).any())
    out = np.zeros((60, 4096), np.uint8)
    assert store.get(names, out).count(Status.MISS) == 60
    store.audit()


def test_what_was_removed_is_put_again(shared: Running) -> None:
    """The master's index may still list a removed block, so a put must check with the node."""
    store = shared.store()
    back = np.zeros((8, 4096), np.uint8)
    for number in range(30):
        keys, blocks = chain(store, number, 8), bytes_of(number, 8)
        assert store.put(keys, blocks).stored == 8
        if number % 10 == 9:
            store.clear()
        else:
            assert store.remove(keys) == 8
        assert store.put(keys, blocks).stored == 8
        assert store.get(keys, back).ok
        assert (back == blocks).all()
    assert store.remove(["twice", "twice"]) == 0


def test_nothing_is_said_to_be_removed_that_may_come_back(cluster: Running) -> None:
    store = cluster.store()
    keys = chain(store, 1, 8)
    assert store.put(keys, bytes_of(1, 8)).ok
    hasty = kvstore.connect(cluster.master.address, SPEC, timeout_s=0.5)
    with cluster.nodes[2].paused():
        for call in (hasty.clear, lambda: hasty.remove(keys)):
            with pytest.raises(kvstore.NodeUnavailable, match=cluster.nodes[2].address):
                call()
    hasty.close()


def test_blocks_on_the_disk_of_a_dead_node_are_not_called_removed(
    cluster: Running, tmp_path: Path
) -> None:
    tier = {"ssd": tmp_path / "ssd", "ssd_capacity": "64MiB"}
    node = NodeProcess(tmp_path, master=cluster.master.address, dram=4 * MIB, **tier)
    cluster.nodes.append(node)
    store = cluster.store()
    keys = [f"{number}" for number in range(2000)]
    blocks = np.zeros((100, 4096), np.uint8)

    def on_disk() -> int:
        nodes, _ = _core.nodes_at(cluster.master.address, b"", 10**9)
        return sum(each["disk_bytes"] for each in nodes)

    until(lambda: len(_core.nodes_at(cluster.master.address, b"", 10**9)[0]) == 4)
    for first in range(0, len(keys), 100):
        assert store.put(keys[first : first + 100], blocks, node=node.address, chain=False).ok
    until(lambda: on_disk() > 0)
    node.kill()
    with pytest.raises(kvstore.NodeUnavailable, match=f"{node.address}; blocks there were not"):
        store.remove(keys)
    node.start()

    def is_removed() -> bool:
        try:
            store.remove(keys)
        except kvstore.NodeUnavailable:  # The node has not rejoined yet.
            return False
        return store.exists(keys).sum() == 0

    until(is_removed, 30)


def test_the_dead_and_the_stopped_hold_up_nobody(cluster: Running) -> None:
    store = cluster.store()
    keys = chain(store, 1, 8)
    assert store.put(keys, bytes_of(1, 8)).ok
    cluster.nodes[0].kill()
    store.clear()
    assert store.put(keys, bytes_of(1, 8)).ok
    assert store.remove(keys) == 8
    assert cluster.nodes[1].stop() == 0  # A clean stop notifies the master.

    def known() -> list[str]:
        nodes, _ = _core.nodes_at(cluster.master.address, b"", 10**10)
        return [node["address"] for node in nodes]

    # The master drops the node long before it would notice missing reports.
    until(lambda: cluster.nodes[1].address not in known(), 2)
    _, sums = _core.nodes_at(cluster.master.address, b"", 10**10)
    before = sums["requested"], sums["hits"]
    store.match_prefix(chain(store, 2, 8))
    _, sums = _core.nodes_at(cluster.master.address, b"", 10**10)
    assert (sums["requested"] - before[0], sums["hits"] - before[1]) == (8, 0)


@pytest.mark.slow
def test_a_master_that_has_just_started_hides_nothing(cluster: Running) -> None:
    store = cluster.store()
    chains = [chain(store, number, 4) for number in range(20)]
    for number, keys in enumerate(chains):
        assert store.put(keys, bytes_of(number, 4)).ok
    cluster.master.kill()
    cluster.master.start()
    deadline = time.monotonic() + 4
    while time.monotonic() < deadline:
        assert [store.match_prefix(keys).blocks for keys in chains] == [4] * 20
    assert store.put(chains[0], bytes_of(0, 4)).count(Status.EXISTS) == 4


def test_a_frozen_node_costs_time_but_no_block(cluster: Running) -> None:
    store = cluster.store(replicas=2, match_timeout_s=0.2)
    chains = [chain(store, number, 4) for number in range(30)]
    for number, keys in enumerate(chains):
        assert store.put(keys, bytes_of(number, 4)).replicas == 2
    back = np.zeros((4, 4096), np.uint8)
    with cluster.nodes[1].paused():
        for number, keys in enumerate(chains):
            assert store.get(keys, back, timeout=2).ok
            assert (back == bytes_of(number, 4)).all()
    until(lambda: store.usage().pool_bytes == 3 * 16 * MIB)


@pytest.mark.slow
def test_who_holds_blocks_gives_them_though_another_is_frozen(cluster: Running) -> None:
    store = cluster.store()
    keys = [[f"{node.address} {number}" for number in range(20)] for node in cluster.nodes]
    blocks = bytes_of(1, 60)
    for names, node, own in zip(keys, cluster.nodes, np.split(blocks, 3), strict=True):
        assert store.put(names, own, node=node.address, chain=False).ok
    for frozen in range(3):
        with cluster.nodes[frozen].paused():
            back = np.zeros_like(blocks)
            result = store.get([name for names in keys for name in names], back, timeout=2)
            wanted = [place // 20 != frozen for place in range(60)]
            assert [status is Status.OK for status in result] == wanted
            assert (back[wanted] == blocks[wanted]).all()
        until(lambda own=keys[frozen]: store.get(own, np.zeros((20, 4096), np.uint8)).ok)


def test_without_their_master_puts_and_gets_go_on(cluster: Running) -> None:
    store = cluster.store()
    keys, blocks = chain(store, 1, 8), bytes_of(1, 8)
    assert store.put(keys, blocks).ok
    back = np.zeros_like(blocks)
    cluster.master.kill()
    for number in range(2, 20):
        assert store.put(chain(store, number, 8), bytes_of(number, 8)).ok
        assert store.match_prefix(keys).blocks == 8
        assert store.get(chain(store, number, 8), back).ok
        assert (back == bytes_of(number, 8)).all()
    assert not store.put(chain(store, 20, 8), bytes_of(20, 8)).visible
    cluster.master.start()
    cluster.wait_for_nodes()
    reader = cluster.store()
    chains = [chain(reader, number, 8) for number in range(1, 21)]
    until(lambda: all(reader.match_prefix(keys).blocks == 8 for keys in chains))
    assert store.put(chain(store, 21, 8), bytes_of(21, 8)).ok
    until(lambda: store.put(chain(store, 22, 8), bytes_of(22, 8)).visible)


@pytest.mark.deadline
@pytest.mark.long
@pytest.mark.parametrize("who", ["master", "node"])
def test_a_minute_of_frost_loses_nothing(request, set_timing, who: str) -> None:
    """No call exceeds its timeout while a process is frozen, and all blocks are found
    afterwards.
    """
    set_timing(put_report=0.05, master_turn=0.05)  # These are the production defaults.
    cluster = request.getfixturevalue("cluster")
    store, frozen = cluster.store(), cluster.master if who == "master" else cluster.nodes[0]
    told = []

    def put_next() -> None:
        keys = chain(store, len(told), 4)
        assert in_time(lambda: store.put(keys, bytes_of(len(told), 4), timeout=2), 2).ok
        told.append(keys)

    def whole(reader: kvstore.Store, number: int) -> bool:
        back = np.zeros((4, 4096), np.uint8)
        got = in_time(lambda: reader.get(told[number], back, timeout=2), 2)
        assert not got.ok or (back == bytes_of(number, 4)).all()
        return bool(got.ok)

    for _ in range(100):
        put_next()
    began = time.monotonic()
    with frozen.paused():
        while time.monotonic() - began < 60:
            put_next()
            assert whole(store, len(told) - 1)  # The put went to a responsive node.
            found = whole(store, len(told) % 100)
            assert found or who == "node"
            time.sleep(0.05)
    until(lambda: store.usage().pool_bytes == 3 * 16 * MIB)
    for reader in (store, cluster.store()):
        # After the master resumes, the nodes resync with it, so its index lags briefly.
        until(lambda reader=reader: all(reader.match_prefix(keys).blocks == 4 for keys in told))
        assert all(whole(reader, number) for number in range(len(told)))


def test_a_new_master_may_number_its_nodes_anew(cluster: Running) -> None:
    store = cluster.store()
    chains = [chain(store, number, 4) for number in range(20)]
    for number, keys in enumerate(chains):
        assert store.put(keys, bytes_of(number, 4)).ok
    # Pausing the node that joined first makes it join the new master last.
    with cluster.nodes[0].paused():
        cluster.master.kill()
        cluster.master.start()
        cluster.wait_for_nodes(2)
    cluster.wait_for_nodes()
    back = np.zeros((4, 4096), np.uint8)
    until(lambda: all(store.match_prefix(keys).blocks == 4 for keys in chains))
    for number, keys in enumerate(chains):
        assert store.get(keys, back).ok
        assert (back == bytes_of(number, 4)).all()
        assert store.put(keys, back).count(Status.EXISTS) == 4
    used = {node for keys in chains for node in store.match_prefix(keys).by_node}
    assert used == {node.address for node in cluster.nodes}


def test_with_no_node_a_put_says_so(tmp_path: Path) -> None:
    master = MasterProcess(tmp_path)
    try:
        with kvstore.connect(master.address, SPEC, timeout_s=WAIT_S) as store:
            put = store.put(store.keys(range(16)), bytes_of(1, 1))
            assert put.count(Status.UNAVAILABLE) == 1
            assert "no node" in put.message
            assert store.match_prefix(store.keys(range(16))).blocks == 0
            with pytest.raises(kvstore.NodeUnavailable, match="no node"):
                store.writing(store.keys(range(16)))
    finally:
        master.kill()


def test_a_small_put_that_waited_for_room_is_invisible_without_a_master(tmp_path) -> None:
    with Pool(tmp_path) as pool:
        node, spec = pool.node("", 2), kvstore.BlockSpec("small", block_bytes=None)
        writer, reader = (pool.store(node.address, spec, transport="tcp") for _ in range(2))
        keys = reader.keys(range(16 * 8))
        assert reader.put(keys, np.ones((8, 4096), np.uint8)).ok
        with ThreadPoolExecutor(1) as threads:
            with reader.match_prefix(keys):  # The leases hold the only frame of the pool.
                putting = threads.submit(writer.put, ["late"], [bytes(8192)])
                time.sleep(0.3)
                assert not putting.done()
                pool.master.kill()
            assert putting.result().ok
            assert not putting.result().visible


FORKS_BESIDE_A_FINISHED_PUT = """
import os, signal, sys, kvstore
spec = kvstore.BlockSpec("m", block_bytes=None)
with kvstore.connect(sys.argv[1], spec, timeout_s=10, match_timeout_s=10) as store:
    with store.writing(["key"], block_bytes=4096) as writing:
        writing.part(0, [bytes(4096)])
    with store.match_prefix(["key"]) as hit:
        assert hit.blocks == 1
if (child := os.fork()) == 0:
    signal.alarm(30)
    sys.exit(0)
assert os.waitpid(child, 0) == (child, 0)
"""


def test_a_forked_child_exits_beside_the_handles_of_a_closed_store(tmp_path):
    with Pool(tmp_path) as pool:
        pool.node("")
        command = [sys.executable, "-c", FORKS_BESIDE_A_FINISHED_PUT, pool.master.address]
        subprocess.run(command, env=same_package(), check=True)
