"""Tests that each cause of a miss is identified and counted by embedded stores, nodes and
clusters.
"""

import ctypes
import json
from contextlib import ExitStack
from dataclasses import replace

import numpy as np
import pytest
from nodes import MIB, MasterProcess, NodeProcess, until
from pool import BLOCK_BYTES, CHAIN_BLOCKS, SPEC, Pool, bytes_of, keys_of, put, read
from prompts import SPEC as PROMPTS
from releases import package_of
from test_status import fetch, page_of
from test_tenants import ALICE, BOB, SECRET, Shared
from typer.testing import CliRunner

import kvstore
from kvstore import _core
from kvstore.cli.main import app
from kvstore.demand import CAUSES

CHAIN_TOKENS = CHAIN_BLOCKS * 16


@pytest.fixture(params=["embedded", "node", "cluster"])
def opened(request, tmp_path):
    """Provides a factory of 8 MiB stores. The default policy is LRU, so evictions are
    predictable.
    """
    with ExitStack() as stack:

        def make(**options):
            options.setdefault("policy", "lru")
            if request.param == "embedded":
                return stack.enter_context(
                    kvstore.open(SPEC, dram=8 * MIB, timeout_s=10, **options)
                )
            pool = stack.enter_context(Pool(tmp_path))
            if request.param == "cluster":
                pool.node("", 8, **options)
                return pool.store(transport="auto")
            node = stack.enter_context(NodeProcess(tmp_path, **options))
            return pool.store(node.address, transport="auto")

        yield make


def assert_missed(store, chain, cause, *, held=0, new=0):
    """Asserts that a chain misses for `cause`. The lookup adds `new` blocks that were never put."""
    keys = keys_of(store, chain, CHAIN_BLOCKS + new)
    until(lambda: store.explain(keys).cause == cause and store.explain(keys).blocks == held)
    until(lambda: store.explain(keys).departed == CHAIN_BLOCKS - held)
    # A master notes why a block is gone just before it changes its index.
    until(lambda: not store.exists(keys)[held])
    assert CAUSES[cause] in str(store.explain(keys))
    before = store.demand()
    assert store.match_prefix(keys).blocks == held
    after = store.demand()
    counted = {why: after.missed_tokens[why] - before.missed_tokens[why] for why in CAUSES}
    expected = {cause: (CHAIN_BLOCKS - held) * 16, "not_stored": new * 16}
    assert counted == dict.fromkeys(CAUSES, 0) | expected
    assert after.tokens - before.tokens == len(keys) * 16


def run(*words, code=0, **options):
    result = CliRunner().invoke(app, [*map(str, words)], **options)
    assert result.exit_code == code, result.output
    return result.output


def test_python_has_a_sentence_for_each_of_the_cores_causes():
    assert tuple(CAUSES) == _core.CAUSES


def test_what_is_held_new_removed_cleared_or_evicted(opened):
    store = opened()
    put(store, 1)
    assert str(store.explain(keys_of(store, 1))) == "All 16 blocks are held."
    why = store.explain(keys_of(store, 1, 20))
    assert (why.blocks, why.cause, why.departed, why.ago_s) == (16, "not_stored", 0, None)
    assert 0 <= why.remembers_s < 120
    assert store.demand().tokens == 0
    assert read(store, 1) == CHAIN_BLOCKS
    assert store.demand().hit_tokens == {"dram": CHAIN_TOKENS, "ssd": 0}

    # The blocks that follow the removed one also count as missed because of the removal.
    assert store.remove(keys_of(store, 1)[5:6]) == 1
    assert_missed(store, 1, "removed", held=5, new=3)
    put(store, 2)
    store.clear()
    assert_missed(store, 2, "cleared")
    for chain in range(2, 20):  # A key's newer eviction record replaces its older one.
        put(store, chain)
    assert_missed(store, 2, "evicted_dram", new=4)
    assert 0 <= store.explain(keys_of(store, 2)).ago_s < 120


def test_what_adaptive_evicts_is_named(opened):
    store = opened(policy="adaptive")
    for chain in range(20):
        put(store, chain)
    assert store.settle()
    chain = min(range(20), key=lambda each: store.exists(keys_of(store, each)).sum())
    assert_missed(store, chain, "evicted_dram")


def test_a_put_without_room_and_a_damaged_block(opened):
    store = opened()
    assert store.settle()
    put(store, 0)
    assert store.pin(keys_of(store, 0)) == CHAIN_BLOCKS
    # This open write reserves all the remaining space.
    writing = store.writing(keys_of(store, 1, 256), timeout=0)
    assert not store.put(keys_of(store, 9), bytes_of(9), timeout=0).ok
    writing.abort()
    assert_missed(store, 9, "refused_full")

    with store.match_prefix(keys_of(store, 0)) as hit:
        array = np.frombuffer(hit.views()[3][0], np.uint8)
        address = array.ctypes.data
        # Views are mapped read-only, so corrupting a block needs mprotect.
        libc = ctypes.CDLL(None)
        assert libc.mprotect(ctypes.c_void_p(address & ~4095), BLOCK_BYTES, 3) == 0
        ctypes.memset(address, int(array[0]) ^ 1, 1)
        del array
        assert list(hit.verify())[3] == kvstore.Status.CORRUPT
    assert_missed(store, 0, "corrupt", held=3)


def test_hits_and_evictions_of_an_ssd(opened, tmp_path):
    store = opened(ssd=str(tmp_path / "ssd"), ssd_capacity="32MiB")
    until(lambda: store.usage().ssd_on)
    for chain in range(12):
        put(store, chain)
        store.settle()
    until(lambda: store.explain(keys_of(store, 0)).on_disk == CHAIN_BLOCKS)
    assert store.match_prefix(keys_of(store, 0)).blocks == CHAIN_BLOCKS
    assert store.demand().hit_tokens == {"dram": 0, "ssd": CHAIN_TOKENS}
    for chain in range(12, 80):
        put(store, chain)
        store.settle()
    assert_missed(store, 1, "evicted_ssd")


def test_an_ssd_that_admits_nothing(opened, tmp_path):
    store = opened(ssd=str(tmp_path / "ssd"), ssd_capacity="32MiB", ssd_admission="reused")
    until(lambda: store.usage().ssd_on)
    for chain in range(80):
        put(store, chain)
    assert_missed(store, 65, "refused_ssd")


@pytest.mark.long
def test_old_departures_are_known_by_a_sample_and_the_oldest_are_forgotten():
    spec = replace(PROMPTS, block_bytes=64)
    rng, payload = np.random.default_rng(1), np.zeros((1024, 64), np.uint8)
    chains = rng.integers(0, 256, (2200, 1024, 32), np.uint8)
    with kvstore.open(spec, dram=2 * MIB) as store:
        for keys in chains[:300]:
            assert store.put(keys, payload).ok
        fresh = rng.integers(0, 256, (1024, 32), np.uint8)
        why = store.explain(np.concatenate([chains[60], fresh]))
        assert (why.cause, abs(why.departed - 1024) < 200) == ("evicted_dram", True)
        for keys in chains[300:]:
            assert store.put(keys, payload).ok
        assert store.explain(chains[60]).cause == "not_stored"
        assert store.explain(chains[-50]).departed == 1024
        assert {store.explain(fresh[at:]).cause for at in range(1024)} == {"not_stored"}


def test_a_rank_that_lacks_its_shard_ends_the_hit(opened):
    store = opened()
    ranks = [store.attach(SPEC.with_rank(rank, 2)) for rank in (0, 1)]
    for rank in ranks:
        put(rank, 1)
    assert ranks[1].remove(keys_of(ranks[1], 1)[10:]) == 6
    keys = keys_of(ranks[0], 1)
    until(lambda: ranks[0].explain(keys, ranks=2).departed == 6)
    why = ranks[0].explain(keys, ranks=2)
    assert (why.blocks, why.cause) == (10, "removed")
    assert ranks[0].match_prefix(keys, ranks=2).blocks == 10
    assert (store.demand().hit_tokens["dram"], store.demand().missed_tokens["removed"]) == (160, 96)
    for rank in ranks:
        rank.close()


def test_the_field_in_which_another_namespace_of_the_model_differs(opened):
    store = opened()
    put(store, 1)
    others = [replace(SPEC, model="another"), replace(SPEC, tenant="bob", weights="x")]
    with ExitStack() as stack:
        mine, *_ = [
            stack.enter_context(store.attach(s)) for s in (replace(SPEC, weights="b"), *others)
        ]
        why = mine.explain(keys_of(mine, 1))
    assert why.other_namespaces == {SPEC.namespace_id.hex(): {"weights": ("b", "")}}
    assert "has weights '' in place of 'b'" in str(why)


@pytest.mark.slow
def test_a_node_that_is_silent_and_then_gone(tmp_path):
    with Pool(tmp_path, "--suspect-s", "1.5", "--strike-off-s", "5") as pool:
        away, _ = pool.node(""), pool.node("")
        store = pool.store()
        put(store, 1, node=away.address)
        away.kill()
        until(lambda: store.explain(keys_of(store, 1)).cause == "node_away")
        until(lambda: pool.states()[away.address]["suspect"])
        assert_missed(store, 1, "node_away", new=2)
        # Wait until the master has swept the node's blocks out of its index.
        until(lambda: store.explain(keys_of(store, 1)).ago_s is not None, 60)
        assert_missed(store, 1, "node_away", new=2)


@pytest.mark.slow
def test_cleared_blocks_are_not_blamed_on_their_dead_node(tmp_path):
    with Pool(tmp_path, "--suspect-s", "1.5", "--state", str(tmp_path / "state")) as pool:
        first, second, _ = (pool.node("") for _ in range(3))
        store = pool.store()
        put(store, 1, node=first.address)
        first.kill()
        until(lambda: pool.states()[first.address]["suspect"])
        store.clear()
        assert_missed(store, 1, "cleared", new=2)
        put(store, 2, node=second.address)
        pool.barrier(store)
        second.kill()
        until(lambda: pool.states()[second.address]["suspect"])
        assert_missed(store, 2, "node_away")


@pytest.mark.long
def test_older_nodes_and_masters(tmp_path):
    with Pool(tmp_path) as pool:
        old = pool.node("", 8, package=package_of("0.2.0"), by_command=True)
        store = pool.store()
        for chain in range(16):
            put(store, chain)
        assert_missed(store, 0, "older_node")
        with pytest.raises(kvstore.InvalidArgument, match=r"older than 0\.3"):
            pool.store(old.address).explain(["a"])
        assert "older than 0.3" in run("explain", old.address, code=2)
        assert old.address in run("stat", old.address)


def test_tenants_have_their_own_counts_and_know_nothing_of_each_other(tmp_path):
    with Shared(tmp_path, "--metrics", "127.0.0.1:0") as pool:
        node = pool.node("", 8)
        pool.set_quotas("bob --dram 256KiB")
        alice, bob = pool.of("alice", ALICE), pool.of("bob", BOB)
        # Bob is over his quota, so later puts may evict only his own blocks, which he pins.
        put(bob, 2)
        assert bob.pin(keys_of(bob, 2)) == CHAIN_BLOCKS
        for chain in range(16):
            put(alice, chain)
        assert_missed(alice, 0, "evicted_dram")
        assert not bob.put(keys_of(bob, 1), bytes_of(1), timeout=0).ok
        assert_missed(bob, 1, "refused_quota")

        def bob_learns(chain):
            why = bob.explain(keys_of(alice, chain).array)
            return why.blocks, why.cause, why.departed, why.other_namespaces

        assert bob_learns(0) == bob_learns(15) == (0, "not_stored", 0, {})
        assert [space.tenant for space in bob.demand().namespaces] == ["bob"]
        assert bob.demand().curve.dram_bytes == 0
        with pytest.raises(kvstore.NodeRefused, match="cluster's token"):
            _core.DemandLink(pool.master.address, BOB, 10**10).record()

        metrics = fetch(f"{page_of(pool)}/metrics", Authorization=f"Bearer {SECRET.decode()}")
        line = 'kvstore_tenant_missed_tokens_total{cause="%s",model="pool",tenant="%s"} 256.0'
        assert line % ("evicted_dram", "alice") in metrics
        assert line % ("refused_quota", "bob") in metrics
        evicted = 16 * CHAIN_BLOCKS - len(alice.list())
        until(lambda: pool.tenants()["alice"]["dram_evictions"] == evicted)
        assert "alice" not in fetch(f"{page_of(pool)}/metrics")

        node.kill()
        until(lambda: alice.explain(keys_of(alice, 15)).node_away)
        assert bob_learns(15) == (0, "not_stored", 0, {})


def test_the_tools_show_the_counts_of_all_masters(tmp_path):
    with Pool(tmp_path) as pool:
        (tmp_path / "second").mkdir()
        second = MasterProcess(tmp_path / "second")
        pool.callback(second.kill)
        pool.enter_context(NodeProcess(tmp_path, master=f"{pool.master.address},{second.address}"))
        stores = [pool.store(), pool.store(second.address)]
        until(lambda: all(store.usage().pool_bytes for store in stores))
        other = pool.enter_context(stores[1].attach(replace(SPEC, weights="[b]new")))
        put(stores[0], 1)
        until(lambda: all(store.exists(keys_of(store, 1)).all() for store in stores))
        assert [read(store, 1) for store in (*stores, other)] == [16, 16, 0]

        until(lambda: stores[0].demand().tokens == 3 * CHAIN_TOKENS)
        shown = " ".join(run("explain", pool.master.address).split())
        assert "512 100.0% hit it was in DRAM" in shown
        assert "which has weights '[b]new' in place of ''" in shown
        shown = run("stat", pool.master.address)
        assert "hit ratio: 66.7% in the last" in shown
        assert "missed: not_stored 33.3%" in shown

        asked = ["explain", pool.master.address, "--namespace", SPEC.namespace_id.hex()[:8]]
        tokens = json.dumps({"tokens": [2] * 300})
        assert "ends after 16 blocks" in run(*asked, "--tokens", "-", input=tokens)
        assert "only whole blocks of 16" in run(*asked, "--tokens", "-", input="[1]", code=2)
        assert "is no JSON" in run(*asked, "--tokens", "-", input="hello", code=2)
        assert "no namespace or model" in run(*asked[:3], "zebra", code=2)
