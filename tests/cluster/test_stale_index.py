"""Tests calls while the master's index may still list blocks that a node has dropped."""

import time
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import contextmanager

import numpy as np
import pytest
import raw
from nodes import MIB, NodeProcess, until
from pool import Pool
from relay import Relay

import kvstore
from kvstore import Status

SPEC = kvstore.BlockSpec("stale", block_bytes=64)
# A put chooses among the listed nodes at random, so each test puts many blocks, one at a time.
NUM_MOVED = 32


def values(count, value):
    return np.full((count, 64), value, np.uint8)


@contextmanager
def moved_blocks(folder, num_prefix, replicas):
    """Moves a prompt's last blocks to another node, and delays the old node's report of that.

    Yields a client of the cluster, the prompt's keys, and the address of a third, empty node.
    """
    with (
        Pool(folder) as pool,
        Relay(pool.master.address) as link,
        NodeProcess(folder, master=link.address, dram=16 * MIB) as old,
    ):
        new, empty = pool.node(""), pool.node("")
        at_old, at_new = pool.store(old.address, SPEC), pool.store(new.address, SPEC)
        store = pool.store(spec=SPEC, replicas=replicas)
        keys = store.keys(range(16 * (num_prefix + NUM_MOVED)))
        for direct in (at_old, at_new):
            assert direct.put(keys, values(len(keys), 1)).ok
        until(lambda: list(store.match_prefix(keys).by_node.values()) == [len(keys)] * 2)
        link.freeze()
        assert at_old.remove(keys[num_prefix:]) == NUM_MOVED
        yield store, keys, empty.address
        link.thaw()


@pytest.mark.parametrize("num_prefix", [0, 256], ids=["short prefix", "long prefix"])
def test_a_put_finds_a_block_on_any_listed_node(tmp_path, num_prefix):
    with moved_blocks(tmp_path, num_prefix, replicas=1) as (store, keys, empty):
        for depth in range(num_prefix, len(keys)):
            result = store.put(keys[: depth + 1], values(1, 2), skip_blocks=depth, node=empty)
            assert list(result) == [Status.EXISTS]


def test_a_put_counts_only_the_replicas_that_exist(tmp_path):
    with moved_blocks(tmp_path, 0, replicas=2) as (store, keys, _):
        result = store.put(keys, values(len(keys), 2))
        assert (result.count(Status.EXISTS), result.replicas) == (len(keys), 1)


@contextmanager
def linked_node(folder, **options):
    """Yields a cluster, its node, and the relay through which that node reaches the master."""
    with (
        Pool(folder, "--suspect-s", "60", "--strike-off-s", "120") as pool,
        Relay(pool.master.address) as link,
        NodeProcess(folder, master=link.address, dram=16 * MIB, **options) as node,
    ):
        pool.await_answer(node.address)
        yield pool, node, link


@pytest.mark.parametrize("has_ssd", [False, True], ids=["DRAM", "SSD"])
@pytest.mark.parametrize("call", ["remove", "clear"])
def test_a_lookup_right_after_a_removal_misses(tmp_path, set_timing, call, has_ssd):
    set_timing(removal_report=20)
    options = {"ssd": str(tmp_path / "ssd"), "ssd_capacity": "32MiB"} if has_ssd else {}
    with linked_node(tmp_path, **options) as (pool, _, link):
        store = pool.store(spec=SPEC, timeout_s=60)
        keys = store.keys(range(16 * 4))
        assert store.put(keys, values(len(keys), 1)).ok
        until(lambda: store.exists(keys).all())
        link.delay_s = 0.05
        store.remove(keys) if call == "remove" else store.clear()
        assert not store.exists(keys).any()
        assert store.match_prefix(keys).blocks == 0


def test_a_removal_that_finds_nothing_waits_for_the_one_before_it(tmp_path, set_timing):
    set_timing(report=120, removal_report=120)
    with linked_node(tmp_path) as (pool, node, link), ThreadPoolExecutor(1) as thread:
        hasty, patient = (pool.store(node.address, SPEC, timeout_s=each) for each in (4, 120))
        assert hasty.put(["name"], values(1, 1)).ok
        link.freeze()
        assert hasty.remove(["name"]) == 1  # It gives up on the master within its timeout.
        removed = thread.submit(patient.remove, ["name"])
        assert not wait([removed], 0.2).done
        link.thaw()
        assert removed.result() == 0


def test_a_removal_waits_for_a_master_on_which_a_put_has_given_up(tmp_path, set_timing):
    set_timing(report=120, removal_report=120, put_report=0.05)
    with linked_node(tmp_path) as (pool, node, link), ThreadPoolExecutor(1) as thread:
        direct, store = pool.store(node.address, SPEC, timeout_s=120), pool.store(spec=SPEC)
        assert direct.put(["name"], values(1, 1)).ok
        assert store.wait(["name"], 60)
        link.freeze()
        assert not direct.put(["other"], values(1, 1)).visible
        removed = thread.submit(direct.remove, ["name"])
        assert not wait([removed], 0.2).done
        link.thaw()
        assert removed.result() == 1
        assert not store.exists(["name"]).any()


def test_the_removal_of_a_client_of_wire_1_waits_too(tmp_path, set_timing):
    set_timing(report=120, removal_report=120, put_report=120)
    with (
        linked_node(tmp_path) as (_, node, link),
        raw.Client(node.address, b"") as old,
        ThreadPoolExecutor(1) as thread,
    ):
        old.put([raw.key(1)], [bytes(64)])  # Otherwise the node has nothing to report.
        link.freeze()
        removed = thread.submit(old.line.ask, "Apply", "Applied", operation=0, keys=[raw.key(1)])
        assert not wait([removed], 0.2).done
        link.thaw()
        assert removed.result().count == 1


def test_a_stalled_master_delays_only_the_first_removal(tmp_path, set_timing):
    set_timing(report=120, removal_report=1)
    with linked_node(tmp_path) as (pool, node, link):
        store = pool.store(node.address, SPEC, timeout_s=60)
        assert store.put(["name"], values(1, 1)).ok
        link.freeze()
        store.clear()
        began = time.monotonic()
        for _ in range(20):
            store.remove(["name"])
        assert time.monotonic() - began < 10
        link.thaw()


@pytest.mark.slow
def test_replicate_takes_no_silent_node_for_a_holder(tmp_path, set_timing):
    set_timing(report=120)
    with linked_node(tmp_path) as (pool, destination, link), ThreadPoolExecutor(1) as thread:
        source, store = pool.node(""), pool.store(spec=SPEC)
        hasty = pool.store(spec=SPEC, timeout_s=1)  # It soon takes a silent node to be down.
        assert store.put(["name"], values(1, 1), node=destination.address).ok
        assert hasty.wait(["name"], 60)
        link.freeze()
        store.clear()
        assert store.put(["name"], values(1, 2), node=source.address).ok
        with destination.paused():
            assert store.replicate(["name"], node=destination.address, timeout=0) == 0
            copied = thread.submit(hasty.replicate, ["name"], node=destination.address, timeout=60)
            assert not wait([copied], 2.5).done
        link.thaw()
        assert copied.result() == 1
        assert pool.store(destination.address, SPEC).exists(["name"]).all()


def restart_without(pool, link, other):
    """Restarts the master, and waits for the `other` node. The node behind `link` cannot join."""
    link.refuse()
    pool.master.kill()
    pool.master.start()
    pool.await_answer(other.address)


@pytest.mark.slow
@pytest.mark.parametrize("role", ["source", "destination", "second replica"])
def test_replicate_waits_for_a_node_to_join_a_new_master(tmp_path, set_timing, role):
    set_timing(replicate_stall=0.2, settling=120)
    with linked_node(tmp_path) as (pool, late, link), ThreadPoolExecutor(1) as thread:
        early, store = pool.node(""), pool.store(spec=SPEC)
        source, destination = (late, early) if role == "source" else (early, late)
        assert store.put(["name"], values(1, 1), node=source.address).ok
        restart_without(pool, link, early)
        node = destination.address
        if role == "second replica":  # This client has never heard of the late node.
            store, node = pool.store(spec=SPEC, replicas=2), ""
        copied = thread.submit(store.replicate, ["name"], node=node, timeout=60)
        assert not wait([copied], 1).done, copied.result()
        link.refuse(False)
        assert copied.result() == 1
        assert pool.store(destination.address, SPEC).exists(["name"]).all()


@pytest.mark.slow
def test_replicate_does_not_wait_for_a_node_that_lacks_the_block(tmp_path, set_timing):
    set_timing(settling=0, master_doubt=120)
    with linked_node(tmp_path) as (pool, late, link), ThreadPoolExecutor(1) as thread:
        early, store = pool.node(""), pool.store(spec=SPEC)
        assert store.put(["name"], values(1, 1), node=late.address).ok
        restart_without(pool, link, early)
        copied = thread.submit(store.replicate, ["absent"], node=early.address, timeout=40)
        assert copied.result(20) == 0
        assert store.exists(["name"]).all()  # The client still asks the late node.


@pytest.mark.slow
def test_replicate_turns_to_another_source(tmp_path, set_timing):
    set_timing(replicate_stall=0.2)
    with Pool(tmp_path) as pool:
        first, second, destination = (pool.node("") for _ in range(3))
        store = pool.store(spec=SPEC)
        for holder in (first, second):
            assert pool.store(holder.address, SPEC).put(["name"], values(1, 1)).ok
        first.kill()
        assert store.replicate(["name"], node=destination.address, timeout=40) == 1
