"""Tests how many round trips a master adds to a put and a get."""

from concurrent.futures import ThreadPoolExecutor

import pytest
from nodes import until
from pool import Pool, bytes_of, keys_of, put, read

from kvstore import Status

PATIENT = {"transport": "auto", "timeout_s": 60, "match_timeout_s": 60}


@pytest.fixture(autouse=True)
def nothing_expires(set_timing):
    set_timing(load_ttl_max=600, location_ttl=10**8, master_turn=30)


def writer_of_new_chains(pool, **options):
    store = pool.store(**options)
    for chain in range(100, 105):
        assert put(store, chain, 1).stored == 1
    return store


@pytest.mark.parametrize("transport", ["auto", "tcp"])
@pytest.mark.parametrize("blocks", [1, 8])
def test_a_chain_that_is_wrongly_taken_for_new_is_not_stored_twice(tmp_path, transport, blocks):
    with Pool(tmp_path) as pool:
        here, there = pool.node("", 64), pool.node("far", 64)
        store = writer_of_new_chains(pool, transport=transport)
        put(pool.store(), 1, (blocks + 1) // 2, node=there.address)
        statuses = list(put(store, 1, blocks, node=here.address))
        assert statuses == [Status.EXISTS] * ((blocks + 1) // 2) + [Status.OK] * (blocks // 2)
        assert pool.store(here.address).exists(keys_of(store, 1, blocks)).sum() == blocks // 2
        assert read(store, 1, blocks) == blocks
        until(lambda: store.usage().granted_blocks == 0)


def test_the_node_reserves_while_the_master_is_asked(tmp_path):
    with Pool(tmp_path) as pool, ThreadPoolExecutor(1) as thread:
        at_node = pool.store(pool.node("", 64).address)
        store = writer_of_new_chains(pool, **PATIENT)
        with pool.master.paused():
            result = thread.submit(put, store, 1, 8)
            until(lambda: at_node.usage().granted_blocks == 8)
            assert not at_node.exists(keys_of(store, 1, 8)).any()
        assert result.result().stored == 8
        assert read(pool.store(), 1, 8) == 8


def test_after_a_match_neither_a_get_nor_a_put_asks_the_master(tmp_path):
    with Pool(tmp_path) as pool, ThreadPoolExecutor(1) as thread:
        at_node = pool.store(pool.node("", 64).address)
        put(pool.store(), 1, 8)
        store, out = pool.store(**PATIENT), bytes_of(2, 8)
        assert store.match_prefix(keys_of(store, 1)).blocks == 8
        assert store.match_prefix(keys_of(store, 2)).blocks == 0
        with pool.master.paused():
            assert thread.submit(store.get, keys_of(store, 1, 8), out).result(15).ok
            result = thread.submit(put, store, 2)
            until(lambda: at_node.exists(keys_of(store, 2)).all())
        assert result.result().ok
        assert (out == bytes_of(1, 8)).all()
