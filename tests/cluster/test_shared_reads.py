"""Tests that blocks which several ranks of a host read cross the network only once."""

import os
import re
import threading
import urllib.request
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest
import raw
from gate import Gate
from gpu import DeviceArray, stand_in
from nodes import until
from pool import BLOCK_BYTES, Pool, bytes_of, keys_of, put
from ports import free_port
from relay import Relay

import kvstore
from kvstore import GetResult, GroupSpec, KVGroup, Span, Status
from kvstore.arguments import buffers_of
from kvstore.transfer import Transfer

pytestmark = [pytest.mark.slow, pytest.mark.sample(one_in=1)]
RANKS, BLOCKS = 8, 160
KV_BYTES = BLOCKS * BLOCK_BYTES


class Hosts(Pool):
    """A cluster with a node on the test's own host, and one on another host."""

    def __init__(self, folder, near_mib=64, **near):
        super().__init__(folder)
        self._page = f"127.0.0.1:{free_port()}"
        self.far = self.node("far", 64, metrics=self._page)
        os.unlink(self.far.path)  # The simulated host shares this folder.
        self.near = self.node("", near_mib, **near) if near_mib else None

    def rank(self, **options):
        return self.store(**{"transport": "auto", "timeout_s": 60, **options})

    def sent(self):
        """Returns the bytes that the far node has sent."""
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with opener.open(f"http://{self._page}/metrics", timeout=30) as page:
            return float(re.search(r"\nkvstore_node_bytes_out_total (.*)", page.read().decode())[1])

    def slots_near(self):
        with kvstore.connect(self.near.address, GroupSpec("probe", groups=[LATENT])) as store:
            store.audit()
            return store.usage().slots


LATENT = KVGroup("latent", block_bytes=BLOCK_BYTES)


@pytest.fixture
def hosts(tmp_path, request):
    with Hosts(tmp_path, **getattr(request, "param", {})) as made:
        put(made.store(), 1, BLOCKS, node=made.far.address)
        yield made


def get(store, rank, ranks=RANKS, **options):
    out = np.zeros((BLOCKS, BLOCK_BYTES), np.uint8)
    result = store.get(keys_of(store, 1, BLOCKS), out, shared_by=(rank, ranks), **options)
    arrived = result.codes == Status.OK
    assert (out[arrived] == bytes_of(1, BLOCKS)[arrived]).all()
    assert not out[~arrived].any()
    return result


def test_eight_ranks_fetch_each_block_once_and_leave_no_copy(hosts):
    stores, before = [hosts.rank() for _ in range(RANKS)], hosts.sent()
    with ThreadPoolExecutor(RANKS) as threads:
        assert all(result.ok for result in threads.map(get, stores, range(RANKS)))
    hosts.barrier(*stores)
    assert KV_BYTES <= hosts.sent() - before <= 1.2 * KV_BYTES
    until(lambda: hosts.slots_near() == 0)
    assert (hosts.blocks_at(hosts.near), hosts.copied("hot")) == (0, 0)


@pytest.mark.parametrize(("heads", "target"), [(0, "host"), (0, "gpu"), (2, "host"), (8, "host")])
def test_a_paged_cache_knows_which_ranks_share_their_kv(tmp_path, tmp_path_factory, heads, target):
    """The KV is a latent, or has two or eight heads."""
    group = (
        KVGroup("full", layers=1, kv_heads=heads, head_dim=512, dtype="uint8") if heads else LATENT
    )
    spec, shards = GroupSpec("ranks", groups=[group], world_size=RANKS), heads or 1
    shape = (BLOCKS, 2, 1, 16, 512) if heads else (BLOCKS, BLOCK_BYTES)
    truth = np.random.default_rng(0).integers(1, 255, (shards, *shape), np.uint8)
    spans = [Span(0, 0, range(BLOCKS))]
    with Hosts(tmp_path) as hosts:
        stores = [hosts.rank(spec=spec.with_rank(rank, RANKS)) for rank in range(RANKS)]
        keys, caches = stores[0].keys(range(16 * BLOCKS)), []
        for rank, store in enumerate(stores):
            cache = store.register_groups({0: [truth[rank * shards // RANKS]]})
            cache.save(keys, spans, tag="save", node=hosts.far.address)
            cache.fence()
        before = hosts.sent()
        for store in stores:
            pages = np.zeros(shape, np.uint8)
            if target == "gpu":
                pages = DeviceArray.zeros(stand_in(tmp_path_factory.getbasetemp()), shape, "u1")
            caches.append((store.register_groups({0: [pages]}), getattr(pages, "there", pages)))
        for cache, _ in caches:
            cache.load(keys, spans, tag="load")
        for rank, (cache, pages) in enumerate(caches):
            cache.fence()
            assert not cache.drain().failed_loads
            assert np.array_equal(pages, truth[rank * shards // RANKS])
        assert hosts.sent() - before <= 1.2 * truth.nbytes


def test_a_copy_serves_no_block_that_was_removed_or_replaced(hosts):
    first, second = hosts.rank(), hosts.rank()
    assert get(first, 0).ok
    keys, other = keys_of(first, 1, BLOCKS), bytes_of(2, 1)
    assert first.remove(keys[:2]) == 2
    assert first.put(keys[:1], other, node=hosts.far.address).ok
    out = np.zeros((3, BLOCK_BYTES), np.uint8)
    assert list(second.get(keys[:3], out, shared_by=(1, RANKS))) == [
        *(Status.OK, Status.MISS, Status.OK)
    ]
    assert np.array_equal(out[0], other[0])


def test_copies_for_ranks_that_never_come_are_bounded_and_expire(tmp_path):
    with Hosts(tmp_path, near_mib=16) as hosts:
        put(hosts.store(), 1, BLOCKS, node=hosts.far.address)
        store = hosts.rank()
        assert get(store, 0).ok
        hosts.barrier(store)
        assert hosts.slots_near() <= 64  # These are a quarter of the pool.
        until(lambda: hosts.slots_near() == 0)


def test_a_rank_reads_alone_if_its_host_has_no_node(tmp_path):
    with Hosts(tmp_path, near_mib=0) as hosts:
        put(hosts.store(), 1, BLOCKS)
        assert get(hosts.rank(), 0).ok


@pytest.mark.parametrize("fault", ["full", "hung", "dead"])
def test_a_rank_reads_alone_if_its_hosts_node_fails(hosts, fault):
    store = hosts.rank()
    assert get(store, 0, 2).ok
    assert get(store, 1, 2).ok
    if fault == "full":
        filler = hosts.store(hosts.near.address, timeout_s=1)
        for chain in range(2, 66):
            if filler.put(keys_of(filler, chain), bytes_of(chain)).ok:
                filler.pin(keys_of(filler, chain))
    elif fault == "hung":
        hosts.near.pause()
    else:
        hosts.near.kill()
    assert get(store, 0, timeout=16).ok


def test_a_rank_reads_alone_if_its_hosts_node_dies_while_blocks_arrive_there(tmp_path):
    address = f"127.0.0.1:{free_port()}"
    with Pool(tmp_path) as pool, Relay(address, rate=1e9) as relay:
        os.unlink(pool.node("far", 64, listen=[address], advertise=relay.address).path)
        near = pool.node("", 64, hot_fraction=0)
        put(pool.store(), 1, BLOCKS, node=relay.address)
        store = pool.store(transport="auto", timeout_s=60)
        assert get(store, 0, 2).ok  # The store now maps the near node's memory.
        assert get(store, 1, 2).ok
        relay.rate, before = 4 * BLOCK_BYTES, relay.total
        with ThreadPoolExecutor(1) as thread:
            result = thread.submit(get, store, 0, 2)
            until(lambda: relay.total > before + 2 * BLOCK_BYTES)
            near.kill()
            killed_at = relay.total
            until(lambda: relay.total > killed_at + 2 * BLOCK_BYTES)
            relay.rate = None
            assert result.result().ok


class TwoLoads(Pool):
    """Runs two loads of the same blocks in one store, which has one data connection to its host's
    node. The first load is fetching the blocks until the gate opens, and the second waits for them.
    """

    def start(self):
        address = f"127.0.0.1:{free_port()}"
        self.gate = self.enter_context(Gate(address))
        far = self.node("far", listen=[address], advertise=self.gate.address, hot_fraction=0)
        os.unlink(far.path)
        self.node("", hot_fraction=0, connections_max=2)
        self._writer, self._chain = self.store(address), 0
        until(self._connect, 90)
        self._put_chain()
        self.gate.is_open.clear()
        self.gate.arrivals.clear()
        fetching = self._load(0)
        until(lambda: self.fetches() == (1, 0))
        replies, leased = self.gate.replies, raw.type_of("Leased")
        before, waiting = replies[leased], self._load(1)
        until(lambda: replies[leased] > before)
        return fetching, waiting

    def fetches(self):
        """Returns how often a load has fetched the blocks for all ranks, and for itself alone."""
        return tuple(self.gate.arrivals[raw.type_of(name)] for name in ("Read", "Get"))

    def _connect(self):
        """A node with so few connections may refuse the session that shares its memory."""
        self._store = self.store(transport="auto", timeout_s=60)
        shares = self._ranks_share() or self._ranks_share()
        if not shares:
            self._store.close()
        return shares

    def _ranks_share(self):
        self._put_chain()
        self.gate.arrivals.clear()
        return self._load(0).wait().ok and self._load(1).wait().ok and self.fetches() == (1, 0)

    def _put_chain(self):
        """Each trial has a new chain, since an earlier one may have left copies on the node."""
        self._chain += 1
        put(self._writer, self._chain)
        until(lambda: all(self._store.exists(keys_of(self._store, self._chain))))

    def _load(self, rank):
        store = self._store
        keys = store._resolve(keys_of(store, self._chain))[0]
        out = buffers_of(store.spec, np.zeros_like(bytes_of(1)), len(keys), writable=True)
        load = Transfer(store._transfers, out, lambda done: GetResult(*done.get_result(out)))
        # A load waits for a third of its timeout, which is less than the 5 s that a claim lasts.
        store._native.get_async(keys, out, 13 * 10**9, load, shared_by=(rank, 2))
        return load


def test_a_waiting_load_lets_another_publish_over_the_only_local_connection(tmp_path):
    with TwoLoads(tmp_path) as two:
        loads = two.start()
        two.gate.is_open.set()
        assert all(load.wait().ok for load in loads)
        assert two.fetches() == (1, 0)


def test_a_cancelled_load_lets_others_fetch_its_blocks(tmp_path, set_timing):
    set_timing(late_commit=5)
    with TwoLoads(tmp_path) as two:
        fetching, waiting = two.start()
        fetching.cancel()
        assert set(fetching.wait()) == {Status.CANCELLED}
        two.gate.is_open.set()
        assert waiting.wait().ok
        assert two.fetches() == (2, 0)


# Repeated loads would otherwise leave hot replicas on the near node, which outlive the far one.
@pytest.mark.parametrize("hosts", [{"hot_fraction": 0}], indirect=True, ids=["no hot replicas"])
def test_no_rank_gets_a_wrong_byte_if_the_far_node_dies_during_the_load(hosts):
    stores = [hosts.rank() for _ in range(4)]
    loaded = threading.Semaphore(0)

    def load_until_it_fails(rank):
        while get(stores[rank], rank).ok:
            loaded.release()

    with ThreadPoolExecutor(len(stores)) as threads:
        results = [threads.submit(load_until_it_fails, rank) for rank in range(len(stores))]
        try:
            assert all(loaded.acquire(timeout=60) for _ in range(40))
        finally:
            hosts.far.kill()
        for result in results:
            result.result()
    until(lambda: hosts.slots_near() == 0)


@pytest.mark.parametrize("shared_by", [8, (8, 8), (0, 0), (-1, 2), (0, 2.0), (0, 1, 2)])
def test_a_bad_count_of_readers_is_refused(shared_by):
    spec = kvstore.BlockSpec("any", block_bytes=None)
    with kvstore.open(spec, dram="4MiB") as store, pytest.raises(kvstore.InvalidArgument):
        store.get(["a"], [bytearray(1)], shared_by=shared_by)
