"""Tests which nodes of a cluster receive puts and serve reads."""

import threading
from collections import Counter
from pathlib import Path

import numpy as np
import pytest
from nodes import until
from pool import BLOCK_BYTES, CHAIN_BLOCKS, SPEC, Pool, bytes_of, keys_of, put, read
from timing import PATIENT_WHEN_FULL, timing

import kvstore
from kvstore import _core

GIB = 1 << 30


@pytest.fixture
def pool(tmp_path):
    with Pool(tmp_path) as running:
        yield running


def shares(nodes, host):
    """Places 4,000 chains and returns the fraction that each node receives.

    A node is (host, GiB, eviction age, free GiB). An age of None stands for wire version 1.
    """
    described = [(number + 1, gib * GIB, at, False) for number, (at, gib, *_) in enumerate(nodes)]
    loads = [None if age is None else (age, free * GIB) for _, _, age, free in nodes]
    random = np.random.default_rng(1)
    firsts = Counter(_core.place(random.bytes(32), described, host, loads)[0] for _ in range(4000))
    return [firsts[index] / 4000 for index in range(len(nodes))]


@pytest.mark.parametrize(
    ("nodes", "expected"),
    [
        ([("me", 1, 81, 0), ("b", 1, 100, 0)], [1, 0]),
        ([("me", 1, 79, 0), ("b", 1, 100, 0), ("c", 1, 90, 0)], [0, 1, 0]),
        ([("me", 1, 10, 0), ("b", 1, 100, 0), ("c", 2, 150, 0)], [0, 0.25, 0.75]),
        ([("me", 4, 1, 1), ("b", 4, 100, 3)], [1, 0]),
        ([("me", 4, 100, 0), ("b", 4, 1, 3), ("c", 4, 1, 1), ("d", 4, 900, 0)], [0, 0.75, 0.25, 0]),
        ([("a", 1, 100, 0), ("b", 1, 300, 0)], [0.25, 0.75]),
        ([("me", 1, None, 0), ("b", 1, 100, 1)], [1, 0]),
        ([("me", 1, 10, 0), ("b", 1, None, 0)], [1, 0]),
        ([("a", 3, None, 0), ("b", 1, 100, 1)], [0.75, 0.25]),
    ],
)
def test_placement_follows_eviction_age_and_free_space(nodes, expected):
    assert shares(nodes, "me") == pytest.approx(expected, abs=0.03)


def test_a_working_set_larger_than_the_own_node_fills_the_others(pool):
    nodes = [pool.node("", 8), pool.node("b", 8), pool.node("c", 24)]
    store = pool.store()
    # Wait until the pools are populated, because a put skips a node that is not ready.
    assert store.settle()
    for chain in range(30):
        put(store, chain)
    assert sum(read(store, chain) for chain in range(30)) == 30 * CHAIN_BLOCKS
    own, small, large = map(pool.blocks_at, nodes)
    assert own >= 7 * CHAIN_BLOCKS
    assert 0 < small < large


def test_local_placement_and_a_named_node_win_over_the_age(pool):
    own, other = pool.node("", 8), pool.node("b")
    store = pool.store(placement="local")
    for chain in range(12):
        put(store, chain)
    assert pool.blocks_at(other) == 0
    put(pool.store(), 12, node=own.address)
    assert pool.blocks_at(other) == 0
    with store.writing(keys_of(store, 13), node=other.address) as writing:
        writing.part(0, bytes_of(13))
    assert pool.blocks_at(other) == CHAIN_BLOCKS
    with pytest.raises(kvstore.InvalidArgument, match="placement='near'; use one of age, local"):
        kvstore.connect(pool.master.address, SPEC, placement="near")


def test_a_node_that_joins_gets_the_puts_of_a_full_one(pool):
    pool.node("", 8)
    store = pool.store()
    for chain in range(10):
        put(store, chain)
    joined = pool.node("b")
    for chain in range(10, 14):
        assert read(store, chain) == 0
        put(store, chain)
    assert pool.blocks_at(joined) == 4 * CHAIN_BLOCKS


def test_an_ssd_tier_with_room_keeps_puts_at_home(pool, tmp_path):
    pool.node("", 8, ssd=tmp_path / "ssd", ssd_capacity="256MiB", by_command=True)
    other = pool.node("b")
    store = pool.store()
    for chain in range(16):
        put(store, chain)
    assert pool.blocks_at(other) == 0


def test_a_full_ssd_tier_is_no_free_space(pool, tmp_path):
    own = pool.node("", 8, ssd=tmp_path / "ssd", ssd_capacity="16MiB", by_command=True)
    store = pool.store()
    for chain in range(40):
        put(store, chain)
    with store.attach(kvstore.BlockSpec("other", block_bytes=None)) as other:
        other.clear()
    put(store, 40)
    until(lambda: pool.states()[own.address]["free_bytes"] == 0)
    joined = pool.node("b")
    assert read(store, 41) == 0
    put(store, 41)
    assert pool.blocks_at(joined) == CHAIN_BLOCKS


@pytest.mark.parametrize("transport", ["auto", "tcp"])
def test_a_chain_larger_than_a_node_is_a_prefix(pool, transport):
    for host in ("", "b", "c"):
        pool.node(host, 8)
    store = pool.store(transport=transport)
    put(store, 1, 300)
    assert store.settle()
    assert read(store, 1, 300) == 300


def test_a_put_keeps_its_head_on_another_node_young(pool):
    first, second = pool.node("a", 8), pool.node("b", 8)
    store = pool.store()
    put(store, 0, node=first.address)
    for chain in range(1, 6):
        put(store, chain, node=first.address)
    tail = bytes_of(0, 32)[16:]
    assert pool.store().put(keys_of(store, 0, 32), tail, skip_blocks=16, node=second.address).ok
    for chain in range(6, 10):
        put(store, chain, node=first.address)
    assert read(store, 1) == 0
    assert read(store, 0, 32) == 32


def test_views_fetch_what_is_on_another_host(pool):
    own, other = pool.node(""), pool.node("b")
    put(pool.store(), 1, 8, node=own.address)
    put(pool.store(), 1, node=other.address)
    Path(other.path).unlink()  # Remove the Unix socket, as if the node were on another host.
    store = pool.store(transport="auto")
    with store.match_prefix(keys_of(store, 1)) as hit:
        assert b"".join(bytes(view) for (view,) in hit.views()) == bytes_of(1).tobytes()
    assert pool.store(other.address).usage().view_bytes == 0
    remote = pool.store()
    with remote.match_prefix(keys_of(remote, 1)) as hit, pytest.raises(kvstore.ViewsRefused):
        hit.views()


def served(pool, nodes):
    return [pool.store(node.address).usage().hits for node in nodes]


@pytest.mark.slow
@timing(slow_call=3600)  # On a busy machine, the client would avoid one of the nodes as slow.
def test_reads_spread_over_replicas_and_find_a_new_one(pool):
    nodes = [pool.node(host, hot_fraction=0) for host in "ab"]
    store, out = pool.store(), np.zeros((CHAIN_BLOCKS, BLOCK_BYTES), np.uint8)
    put(store, 1, node=nodes[0].address)
    assert pool.store().replicate(keys_of(store, 1), node=nodes[1].address) == CHAIN_BLOCKS
    second = pool.store(nodes[1].address)
    until(lambda: store.get(keys_of(store, 1), out).ok and second.usage().hits > 0, 30)
    before = served(pool, nodes)
    for _ in range(100):
        assert store.match_prefix(keys_of(store, 1)).blocks == CHAIN_BLOCKS
        assert store.get(keys_of(store, 1), out).ok
    reads = (np.array(served(pool, nodes)) - before) / CHAIN_BLOCKS
    assert reads.min() >= 20


def test_a_long_prefix_is_read_from_its_replicas_at_the_same_time(pool):
    nodes = [pool.node(host, hot_fraction=0) for host in "ab"]
    store = pool.store(replicas=2)
    assert put(store, 1, 128).replicas == 2
    out = np.zeros((128, BLOCK_BYTES), np.uint8)
    for frozen in nodes:
        out[:] = 0
        with store.match_prefix(keys_of(store, 1, 128)) as hit, frozen.paused():
            reader = threading.Thread(target=hit.read, args=(out,))
            reader.start()
            # Data must arrive before the read from the frozen node times out at 5 s.
            until(lambda: out[63].any() or out[127].any(), 4)
            assert not (out[63].any() and out[127].any())
            frozen.resume()
            reader.join()
        assert (out == bytes_of(1, 128)).all()


def test_a_put_that_does_not_wait_for_its_grant_stores_only_what_finds_room(tmp_path):
    with Pool(tmp_path) as pool:
        pool.node("", 8)
        store = pool.store()
        put(store, 1, 104)
        with store.match_prefix(keys_of(store, 1, 104)) as hit, timing(**PATIENT_WHEN_FULL):
            # These 104 blocks are leased, so only 24 slots are left.
            assert len(hit.lengths) == 104
            result = store.put(keys_of(store, 2, 31), bytes_of(2, 31), timeout=2)
            assert list(result) == [kvstore.Status.OK] * 24 + [kvstore.Status.OUT_OF_SPACE] * 7
            # The node has evicted the chain's suffix to refill its free-space reserve.
            assert read(store, 2, 31) > 0
            # The first chain is safe from that eviction only while it is leased.
            assert read(store, 1, 104) == 104
        assert store.usage().granted_blocks == 0
        store.audit()
