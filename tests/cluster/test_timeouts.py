"""Tests that a call may use its whole timeout, and that an unreached cluster is not treated
as empty.
"""

import itertools
import time
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest
import raw
from gate import Gate
from nodes import MasterProcess, NodeProcess, assert_within, until
from pool import CHAIN_BLOCKS, SPEC, Pool, bytes_of, keys_of, put, read
from ports import free_port
from relay import Relay

import kvstore
from kvstore import Status, _core

DELAY_S = 0.06  # With this one-way delay, a round trip exceeds the default match timeout.


@pytest.fixture
def pool(tmp_path):
    with Pool(tmp_path) as made:
        yield made


def far(pool, address):
    return pool.enter_context(Relay(address, delay_s=DELAY_S)).address


def gets(store, chain):
    out = np.zeros_like(bytes_of(chain))
    return store.get(keys_of(store, chain), out).ok and (out == bytes_of(chain)).all()


def test_a_far_master_answers_within_the_callers_timeouts(pool):
    node = pool.node("")
    store = pool.store(far(pool, pool.master.address), match_timeout_s=10)
    put(store, 1)
    assert read(store, 1) == CHAIN_BLOCKS
    assert _core.nodes_at(pool.master.address, b"", 10**10)[1]["hits"] == CHAIN_BLOCKS
    assert store.remove(keys_of(store, 1)) == CHAIN_BLOCKS
    assert pool.blocks_at(node) == 0


def test_matches_find_a_new_node_although_the_master_is_too_far_for_them(pool):
    pool.node("")
    store = pool.store(far(pool, pool.master.address), match_timeout_s=0.1)
    put(pool.store(pool.node("").address), 1)
    until(lambda: store.match_prefix(keys_of(store, 1)).blocks == CHAIN_BLOCKS)


def test_a_get_goes_back_to_a_master_that_has_missed_its_turn(pool):
    pool.node("")
    relay = pool.enter_context(Relay(pool.master.address))
    store = pool.store(relay.address, match_timeout_s=0.1)
    put(pool.store(pool.node("").address), 1)
    relay.delay_s = DELAY_S
    assert gets(store, 1)


def test_the_first_call_to_a_far_node_has_its_own_timeout_and_not_that_of_a_match(pool):
    address = f"127.0.0.1:{free_port()}"
    pool.node("", listen=[address], advertise=far(pool, address))

    def new():
        return pool.store(match_timeout_s=0.1)

    keys = keys_of(new(), 1)
    put(new(), 1)
    assert gets(new(), 1)
    assert len(new().list()) == new().touch(keys) == new().remove(keys) == CHAIN_BLOCKS


def test_connecting_has_its_own_timeout(pool, set_timing):
    address = far(pool, pool.node("").address)
    pool.store(address, timeout_s=DELAY_S)
    set_timing(connect=0)
    with pytest.raises(kvstore.NodeUnavailable, match="in time"):
        pool.store(address, timeout_s=DELAY_S)


@pytest.mark.slow
def test_a_first_handshake_in_the_background_has_the_time_of_connecting(pool, set_timing):
    set_timing(reconnect=DELAY_S)
    address = f"127.0.0.1:{free_port()}"
    pool.node("", listen=[address], advertise=far(pool, address))
    store = pool.store(timeout_s=DELAY_S, match_timeout_s=DELAY_S)
    until(lambda: store.put(keys_of(store, 1), bytes_of(1), timeout=30).ok)


def test_a_put_waits_for_a_master_that_is_far_from_its_node(pool, set_timing):
    set_timing(put_report=DELAY_S, put_report_far=30)
    with NodeProcess(pool.folder, master=far(pool, pool.master.address)) as node:
        store, chains = pool.store(node.address), itertools.count()
        until(lambda: "joined" in node.log() and put(store, next(chains)).visible)


def test_a_calls_own_timeout_outlasts_that_of_its_store(pool):
    store = pool.store(far(pool, pool.node("").address), timeout_s=DELAY_S, transport="tcp")
    put(store, 1, timeout=30)


def test_a_new_master_without_nodes_is_no_empty_cluster(tmp_path, set_timing, request):
    set_timing(settling=3600)
    master = MasterProcess(tmp_path)
    request.addfinalizer(master.kill)
    with kvstore.connect(master.address, SPEC, timeout_s=0.1) as store:
        keys = keys_of(store, 1)
        assert not store.match_prefix(keys).answered
        assert store.get(keys, bytes_of(1))[0] is Status.UNAVAILABLE
        assert "not known yet" in store.put(keys, bytes_of(1)).message
        with pytest.raises(kvstore.NodeUnavailable, match="not known yet"):
            store.redeem(bytes(16))
        calls = (store.remove, store.unpin, store.exists, store.explain, store.replicate)
        for call in (*calls, store.watch, lambda _: store.list()):
            with pytest.raises(kvstore.NodeUnavailable, match="not known yet"):
                call(keys)
    with (
        kvstore.connect(master.address, SPEC, timeout_s=60) as store,
        ThreadPoolExecutor() as other,
    ):
        waiting = other.submit(put, store, 1)
        with NodeProcess(tmp_path, master=master.address):
            assert waiting.result().ok


def test_a_settled_master_without_nodes_is_an_empty_cluster(pool):
    store = pool.store()
    assert store.match_prefix(keys_of(store, 1)).answered
    assert (store.remove(keys_of(store, 1)), store.list()) == (0, [])


@pytest.mark.deadline
@pytest.mark.parametrize("match_timeout_s", [0.1, 2], ids=["default", "patient"])
def test_a_frozen_master_costs_one_match_its_turn(pool, set_timing, match_timeout_s):
    set_timing(master_turn=0.05)
    pool.node("")
    store = pool.store(match_timeout_s=match_timeout_s)
    put(store, 1)
    with pool.master.paused():
        for most_s in (0.1, 0.05, 0.05):
            began = time.monotonic()
            held = store.match_prefix(keys_of(store, 1)).blocks
            assert_within(time.monotonic() - began, most_s)
            assert held == CHAIN_BLOCKS


def test_a_get_that_is_cancelled_while_it_locates_its_blocks_says_so(pool):
    node = pool.node("")
    put(pool.store(), 1)
    gate = pool.enter_context(Gate(pool.master.address))
    store = pool.store(gate.address, timeout_s=60)
    assert store.match_prefix(keys_of(store, 2)).answered
    with pool.master.paused(), node.paused():
        gate.arrivals.clear()
        load = store.get_async(keys_of(store, 1), np.zeros_like(bytes_of(1)))
        until(lambda: gate.arrivals[raw.type_of("Locate")] > 0)
        load.cancel()
        assert set(load.wait()) == {Status.CANCELLED}
