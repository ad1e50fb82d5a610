"""Tests long chains on many ranks, and large stores. Costs are counted in bytes and keys,
not time.
"""

import itertools
from contextlib import ExitStack

import numpy as np
import pytest
from nodes import MIB, NodeProcess, until
from pool import Pool
from relay import Relay
from timing import timing

import kvstore
from kvstore import BlockSpec, GroupSpec, KVGroup, Span, Status, _core
from kvstore.config import StoreOptions
from kvstore.local import make_node
from kvstore.node.options import NodeOptions

TINY = BlockSpec("tiny", block_bytes=64)
KIB_BLOCKS = BlockSpec("kib", block_bytes=1024)
HEADS = {"layers": 1, "kv_heads": 8, "head_dim": 2, "dtype": "uint8"}
LIMIT = 65536


def chain_of(store, number, blocks):
    return store.keys(np.full(16 * blocks, number, np.uint32))


def ones(store, blocks):
    return np.ones((blocks, store.spec.block_bytes), np.uint8)


def extend(store, keys, first, end, **options):
    result = store.put(keys[:end], ones(store, end - first), skip_blocks=first, **options)
    assert result.ok, result
    return result


class Watched(ExitStack):
    """A master and two in-process nodes, behind relays that count the clients' traffic."""

    def __init__(self, folder):
        super().__init__()
        self.enter_context(
            timing(chain_ttl=600, save_order=600, load_ttl_min=600, load_ttl_max=1200)
        )
        self.pool = self.enter_context(Pool(folder))
        self.master = self.enter_context(Relay(self.pool.master.address))
        self.nodes = [self.enter_context(Relay("127.0.0.1:1")) for _ in range(2)]
        self._cores = [self._node(relay) for relay in self.nodes]
        until(lambda: [s["eviction_age_s"] is None for s in self.pool.states().values()] == [0, 0])

    def _node(self, relay):
        memory = StoreOptions(dram=256 * MIB, policy="adaptive")
        node, _ = make_node(memory, print, NodeOptions(master=self.pool.master.address))
        node.inherit()
        options = {"socket": "", "token": b"", "io_threads": 1, "connections_max": 1024}
        server = _core.Server(node, listen=["127.0.0.1:0"], in_cluster=True, **options)
        self.callback(server.stop, 0)
        relay._target = ("127.0.0.1", int(server.addresses()[0].rpartition(":")[2]))
        server.report_to(self.pool.master.address, b"", relay.address)
        return node

    def cost(self, work):
        """Returns how many bytes clients send and how many keys nodes look up during `work`."""
        before = sum(node.num_lookups() for node in self._cores)
        sent = self.sent(work).sum()
        return np.array([sent, sum(node.num_lookups() for node in self._cores) - before])

    def store(self, spec, **options):
        return self.pool.store(self.master.address, spec, **options)

    def sent(self, work):
        """Returns how many bytes clients send to the master and to the nodes during `work`."""
        before = [relay.so_far()["up"] for relay in (self.master, *self.nodes)]
        work()
        master, *nodes = [relay.so_far()["up"] for relay in (self.master, *self.nodes)] - np.array(
            before
        )
        return np.array([master, sum(nodes)])


@pytest.fixture(scope="module")
def watched(tmp_path_factory):
    with Watched(tmp_path_factory.mktemp("watched")) as cluster:
        yield cluster


# ---- a save's cost depends only on its new blocks ------------------------------------------------


def saver(store, way):
    """Returns save(keys, steps), which saves the block range (first, end) of each step."""
    pages = np.ones((8192, 64), np.uint8)
    paged, groups = store.register_paged([pages]), store.register_groups({0: [pages]})

    def save(keys, steps):
        for first, end in steps:
            numbers = np.arange(end - first)
            if way == "put":
                extend(store, keys, first, end)
            elif way == "queued":
                paged.save(keys[:end], numbers, skip_blocks=first, tag=0)
            elif way == "groups":
                groups.save(keys[:end], [Span(0, first, numbers)], tag=0)
            else:
                with store.writing(keys[:end], skip_blocks=first) as writing:
                    writing.part(0, ones(store, end - first))
        for cache in (paged, groups):
            cache.fence()
            assert not cache.drain().failed_saves
        assert store.match_prefix(keys[:1]).blocks == 1

    return save


@pytest.mark.parametrize(
    ("place", "way"),
    [
        *itertools.product(["node", "cluster"], ["put", "queued", "groups", "writing"]),
        ("replicas", "put"),
        ("replicas", "groups"),
    ],
)
def test_ten_times_the_prompt_costs_ten_times_and_a_decoded_block_the_same(watched, place, way):
    spec = BlockSpec(f"{place} {way}", block_bytes=64)
    if place == "node":
        store = watched.pool.store(watched.nodes[0].address, spec)
    else:
        store = watched.store(spec, replicas=2 if place == "replicas" else 1)
    save, costs = saver(store, way), []
    for blocks in (1024, 10_240):
        keys = chain_of(store, blocks, blocks + 32)
        prefill = [(first, first + 256) for first in range(0, blocks, 256)]
        decode = [(first, first + 1) for first in range(blocks, blocks + 32)]
        costs.append([watched.cost(lambda k=keys, s=s: save(k, s)) for s in (prefill, decode)])
        # Avoid a match here, because its eviction hints would add to later lookup counts.
        assert store.exists(keys).all()
    # With replicas, compare only bytes, because background replica checks also look up keys.
    measures = 1 if place == "replicas" else 2
    (short_prefill, short_decode), (long_prefill, long_decode) = np.array(costs)[..., :measures]
    assert (short_prefill >= 1024).all()
    assert (long_prefill <= 12 * short_prefill).all()
    # The factor of 2 allows for the long chain spanning two nodes.
    assert (long_decode <= 2 * short_decode).all()
    assert (short_decode < [32 * 1024, 32 * 16][:measures]).all()


def test_a_new_turn_names_its_head_to_its_holder_and_not_to_the_master(watched):
    keys = chain_of(first := watched.store(TINY), 1, 5001)
    extend(first, keys, 0, 5000, node=watched.nodes[0].address)
    store = watched.store(TINY)
    master, nodes = watched.sent(lambda: extend(store, keys, 5000, 5001))
    assert master < 1000
    assert keys.array.nbytes < nodes < 1.2 * keys.array.nbytes


# ---- a prefix is never evicted before its suffix -------------------------------------------------


def is_prefix(held):
    return not (held[1:] & ~held[:-1]).any()


@pytest.mark.parametrize("lru_only", [False, True])
@pytest.mark.parametrize("policy", ["lru", "adaptive"])
@pytest.mark.parametrize("remote", [False, True])
def test_a_chain_that_grew_block_by_block_stays_whole_and_then_goes_from_its_tail(
    tmp_path, remote, policy, lru_only
):
    with ExitStack() as stack:
        if remote:
            node = stack.enter_context(NodeProcess(tmp_path, dram=8 * MIB, policy=policy))
            store = stack.enter_context(kvstore.connect(node.address, KIB_BLOCKS, timeout_s=30))
        else:
            store = stack.enter_context(kvstore.open(KIB_BLOCKS, dram=8 * MIB, policy=policy))
        assert store.settle(30)
        if lru_only:
            store._native.evict_by_lru()
        keys = chain_of(store, 0, 1500)
        extend(store, keys, 0, 1000)
        for end in range(1001, 1501):
            extend(store, keys, end - 1, end)
            extend(store, chain_of(store, end, 40), 0, 40)
        assert store.exists(keys).all()
        for number in range(2000, 2500):
            extend(store, chain_of(store, number, 20), 0, 20)
            assert is_prefix(store.exists(keys))
        assert policy == "adaptive" or not store.exists(keys).any()
        assert store.settle(30)
        store.audit()


@pytest.mark.parametrize("replicas", [1, 2])
@pytest.mark.parametrize("head", [100, 3000])
def test_a_busy_chat_stays_whole_at_every_holder(tmp_path, head, replicas):
    with Pool(tmp_path) as pool:
        nodes = [pool.node("", 8, policy="lru") for _ in range(replicas + 1)]
        direct = [pool.store(node.address, KIB_BLOCKS) for node in nodes]
        store = pool.store(spec=KIB_BLOCKS, replicas=replicas)
        keys = chain_of(store, 0, head + 40)
        extend(store, keys, 0, head)
        holds = [each.exists(keys[:head]).all() for each in direct]
        for end in range(head + 1, head + 41):
            for each in direct:
                extend(each, chain_of(each, end, 500), 0, 500)
            extend(store, keys, end - 1, end, node=nodes[holds.index(False)].address)
        assert [each.exists(keys[:head]).all() for each in direct] == holds
        assert (sum(holds), store.match_prefix(keys).blocks) == (replicas, len(keys))


def test_a_head_is_found_again_after_a_drain_has_moved_it(tmp_path):
    with Pool(tmp_path) as pool:
        old, new = (pool.node("", 8, policy="lru") for _ in range(2))
        store, flood = pool.store(spec=KIB_BLOCKS), pool.store(new.address, KIB_BLOCKS)
        keys = chain_of(store, 0, 1050)
        extend(store, keys, 0, 1000, node=old.address)
        extend(store, keys, 1000, 1001, node=new.address)
        assert store.replicate(keys[:1000], node=new.address, timeout=30) == 1000
        old.kill()
        for end in range(1002, 1051):
            extend(flood, chain_of(flood, end, 500), 0, 500)
            extend(store, keys, end - 1, end)
        assert flood.exists(keys).all()


def test_the_first_writer_wins_also_after_a_long_head(watched):
    first, second = watched.store(KIB_BLOCKS), watched.store(KIB_BLOCKS)
    keys, (here, there) = chain_of(first, 0, 312), (node.address for node in watched.nodes)
    extend(first, keys, 0, 300, node=here)
    extend(first, keys, 300, 310, node=here)
    extend(second, keys, 310, 311, node=there)
    assert list(extend(first, keys, 310, 312, node=here)) == [Status.EXISTS, Status.OK]


def test_a_save_does_not_wait_for_a_stalled_one_that_it_goes_on_from():
    with timing(save_order=0.05), kvstore.open(KIB_BLOCKS, dram=2 * MIB, timeout_s=60) as store:
        keys = chain_of(store, 0, 302)
        extend(store, keys, 0, 300)
        with store.match_prefix(keys), store.writing(chain_of(store, 1, 2048 - 300)) as full:
            stalled = store.put_async(keys[:301], ones(store, 1), skip_blocks=300)
            assert (
                not store.put_async(keys, ones(store, 1), skip_blocks=301, timeout=0.1).wait(30).ok
            )
            assert not stalled.done()
            full.part(0, ones(store, 2048 - 300))


def test_a_put_says_that_its_long_head_is_lost():
    with kvstore.open(TINY, dram=8 * MIB) as store:
        keys = chain_of(store, 0, 1002)
        extend(store, keys, 0, 1000)
        assert extend(store, keys, 1000, 1001).parent_held
        store.remove(keys)
        assert not extend(store, keys, 1001, 1002).parent_held


# ---- a match is one message ----------------------------------------------------------------------


def save_all(stack, connect, spec, size, keys, blocks):
    for rank in range(size):
        store = stack.enter_context(connect(spec.with_rank(rank, size)))
        shapes = [group.block_spec(size).block_shape[1:] for group in spec.groups]
        layers = {i: [np.ones((len(blocks), *shape), np.uint8)] for i, shape in enumerate(shapes)}
        cache = store.register_groups(layers)
        spans = [Span(i, blocks.start, np.arange(len(blocks))) for i in layers]
        cache.save(keys, spans, tag=0)
        cache.fence()
        assert not cache.drain().failed_saves


@pytest.mark.parametrize("place", ["node", "cluster"])
def test_a_match_names_each_block_once_for_all_groups_ranks_and_sizes(watched, place):
    groups = [KVGroup("window", window_tokens=64, **HEADS), KVGroup("full", **HEADS)]
    spec = GroupSpec(f"groups at a {place}", groups=groups, world_size=8)
    address = (watched.nodes[0] if place == "node" else watched.master).address

    def connect(of_rank):
        return kvstore.connect(address, of_rank, transport="tcp", timeout_s=30, match_timeout_s=30)

    with ExitStack() as stack:
        store = stack.enter_context(connect(spec))
        keys, found = chain_of(store, 0, 3000), []
        save_all(stack, connect, spec, 8, keys, range(1000))
        save_all(stack, connect, spec, 2, keys, range(1000, 2000))
        store.match_groups(keys)  # The first match opens the connections to the nodes.
        for match in (lambda: store.match_groups(keys), lambda: store.match_prefix(keys, ranks=8)):
            sent = watched.sent(lambda match=match: found.append(match())).sum()
            assert keys.array.nbytes < sent < keys.array.nbytes + 1000
        assert found[0].writers(1).tolist() == [8] * 1000 + [2] * 1000 + [0] * 1000
        assert (found[0].longest(), found[1].blocks) == (2000 * 16, 1000)

        relay = stack.enter_context(Relay("127.0.0.1:1"))  # The relay has no live target yet.
        options = {"transport": "tcp", "wait": False, "match_timeout_s": 30}
        early = stack.enter_context(kvstore.connect(relay.address, spec, **options))
        relay._target = ("127.0.0.1", int(address.rpartition(":")[2]))
        until(lambda: early.match_groups(keys).longest() == 2000 * 16)
        assert watched.sent(lambda: early.match_groups(keys)).sum() < 2 * keys.array.nbytes


def test_a_match_ends_where_one_ranks_node_has_just_died(tmp_path):
    spec = BlockSpec("m", world_size=2, **HEADS)
    with Pool(tmp_path, "--suspect-s", "60", "--repair-s", "60") as pool:
        stays, dies = pool.node(""), pool.node("")
        first, second = (pool.store(spec=spec.with_rank(rank, 2)) for rank in range(2))
        extend(first, chain_of(first, 0, 20), 0, 20, node=stays.address)
        extend(second, chain_of(second, 0, 20), 0, 10, node=stays.address)
        extend(second, chain_of(second, 0, 20), 10, 20, node=dies.address)
        dies.kill()
        reader, keys = pool.store(spec=spec), chain_of(first, 0, 20)
        assert reader.match_prefix(keys, ranks=2).blocks == 10
        assert reader.match_groups(keys).longest() == 10 * 16
        assert _core.nodes_at(pool.master.address, b"", 10**10)[1]["requested"] == 2 * 20


@pytest.mark.parametrize("way", ["put", "paged", "layers", "groups"])
def test_a_prompt_beyond_the_limit_is_saved_matched_and_loaded_that_far(way):
    with kvstore.open(TINY, dram=16 * MIB, timeout_s=30) as store:
        keys, numbers = chain_of(store, 0, LIMIT + 100), np.arange(LIMIT + 100)
        pages = np.ones((len(keys), 64), np.uint8)
        cache = (
            store.register_groups({0: [pages]})
            if way == "groups"
            else store.register_paged([pages])
        )
        for first, end in ((0, LIMIT + 99), (LIMIT + 99, LIMIT + 100)):
            if way == "put":
                result = store.put(keys[:end], pages[first:end], skip_blocks=first)
                assert (result.stored, result[-1]) == (LIMIT * (first == 0), Status.OUT_OF_SPACE)
                assert "65,536" in result.message
            elif way == "paged":
                cache.save(keys[:end], numbers[first:end], skip_blocks=first, tag=0)
            elif way == "layers":
                save = cache.save_layers(keys[:end], numbers[first:end], skip_blocks=first, tag=0)
                save.layer(0)
                save.commit()
                save.wait()
            else:
                cache.save(keys[:end], [Span(0, first, numbers[first:end])], tag=0)
            cache.fence()
            assert not cache.drain().failed_saves
        assert store.match_groups(keys).longest() == 16 * LIMIT
        assert store.match_prefix(keys, skip_blocks=LIMIT + 1).blocks == 0
        assert store.explain(keys).blocks == store.touch(keys) == LIMIT
        pages[:] = 0
        with store.match_prefix(keys) as hit:
            assert hit.read(pages).blocks == LIMIT
        assert pages[:LIMIT].all()


# ---- large stores --------------------------------------------------------------------------------


@pytest.mark.slow
def test_a_large_store_resyncs_whole_and_is_unreadable_as_soon_as_it_is_cleared(tmp_path):
    with Pool(tmp_path) as pool:
        node = pool.node("", 8, ssd=[str(tmp_path / "ssd")], ssd_capacity=1024 * MIB)
        store, cluster = pool.store(node.address, TINY, timeout_s=60), pool.store(spec=TINY)
        other = pool.store(node.address, KIB_BLOCKS)
        chains = [chain_of(store, number, 50_000) for number in range(4)]
        extend(other, kept := chain_of(other, 0, 10), 0, 10)
        for keys in chains:
            extend(store, keys, 0, len(keys))
        assert len(store.list()) == 200_000
        pool.master.kill()
        pool.master.start()
        until(lambda: pool.states() and all(cluster.exists(keys).all() for keys in chains))
        store.clear()
        assert not any(store.exists(keys).any() for keys in chains)
        extend(store, again := chain_of(store, 0, 1000), 0, 1000)
        assert store.settle(60)
        assert (len(store.list()), store.usage().blocks) == (1000, 1000)
        assert store.usage().ssd_blocks <= 1010
        assert other.exists(kept).all()
        until(lambda: cluster.exists(chains[0]).sum() == len(again))
        store.audit()
