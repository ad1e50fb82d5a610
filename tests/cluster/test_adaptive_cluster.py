"""Tests the adaptive eviction policy in a cluster, where the leading master picks the victims."""

import itertools
import time

import numpy as np
import pytest
from nodes import until
from pool import Pool
from prompts import SHARD_BYTES, Ranks, agents
from test_standby import Replicated

import kvstore

# Four nodes of 2 MiB hold 480 two-shard blocks in total, excluding their free-space reserves.
NODES = 4
AGENTS, PROMPT_BLOCKS = 16, 50
FRESH = 10**9  # No agent uses block ids this large.
# The policy learns reuse times from the clock, so load from other tests lowers its hit ratio.
RUNS_ALONE = pytest.mark.deadline


@pytest.fixture
def pool(tmp_path):
    with Pool(tmp_path) as running:
        yield running


def engine(pool, address=""):
    return Ranks([pool.store(address, spec=spec) for spec in Ranks.SPECS])


def start(pool, policies=("adaptive",) * NODES):
    return [pool.node("", 2, policy=policy) for policy in policies]


def run_agents(serve, turns=12):
    """Replays agents that need twice the cluster's capacity. Returns the second half's hit
    ratio.
    """
    trace = agents(AGENTS, PROMPT_BLOCKS, turns)
    hits = [serve(request.hash_ids) for request in trace][len(trace) // 2 :]
    return sum(hits) / sum(len(request.hash_ids) for request in trace[len(trace) // 2 :])


def prompt(number, blocks=20):
    return range(FRESH + number * 1000, FRESH + number * 1000 + blocks)


def assert_consistent(pool):
    store = pool.store()
    assert store.settle()
    store.audit()


@RUNS_ALONE
@pytest.mark.parametrize(("policy", "least", "most"), [("lru", 0, 0.1), ("adaptive", 0.25, 1)])
def test_agents_that_do_not_fit_hit(pool, policy, least, most):
    start(pool, [policy] * NODES)
    assert least <= run_agents(engine(pool).serve) <= most
    assert_consistent(pool)


@RUNS_ALONE
def test_a_request_that_a_router_matches_first_counts_once(pool):
    start(pool)
    ranks = engine(pool)

    def serve(ids):
        ranks.match(ids)
        ranks.match(ids, skip=10)
        return ranks.serve(ids)

    assert run_agents(serve) > 0.25


@pytest.mark.slow
def test_nodes_with_lru_keep_their_share_of_the_puts(pool):
    nodes = start(pool, ["adaptive", "adaptive", "adaptive", "lru"])
    run_agents(engine(pool).serve, 6)
    evictions = [pool.store(node.address).usage().evictions for node in nodes]
    assert min(evictions) > sum(evictions) / 40


@pytest.mark.slow
def test_a_handover_stays_until_it_is_read(pool):
    start(pool)
    prefill, decode = engine(pool), engine(pool)
    for store in prefill.stores:
        store.begin_handovers()
    run_agents(decode.serve, 6)
    for number in range(6):  # By now the policy has learned to evict new prompts first.
        prefill.serve(prompt(number))
        decode.serve(prompt(100 + number, 60))
        assert decode.serve(prompt(number)) == len(prompt(number))
    assert_consistent(pool)


def test_a_handover_outlasts_puts_of_several_times_the_memory_but_not_its_read(pool):
    start(pool)
    prefill, decode = engine(pool), engine(pool)
    for store in prefill.stores:
        store.begin_handovers()
    prefill.serve(prompt(0))
    run_agents(decode.serve, 4)
    assert decode.serve(prompt(0)) == len(prompt(0))
    for store in decode.stores:
        store._native.evict_by_lru()
    numbers = itertools.count(1)

    def gone():
        decode.serve(prompt(next(numbers), 100))
        return not decode.stores[0].exists(decode.keys(prompt(0))[0]).any()

    until(gone, 30)
    assert_consistent(pool)


def test_handovers_that_nobody_reads_leave_room_for_new_objects(pool):
    start(pool)
    prefill, store = engine(pool), engine(pool).stores[0]
    for each in prefill.stores:
        each.begin_handovers()
    for number in range(40):
        prefill.serve(prompt(number, 40))
    objects = prefill.keys(prompt(100))[0]
    assert store.put(objects, prefill.shards_of(objects), chain=False).ok
    prefill.serve(prompt(101, 40))
    assert store.exists(objects).all()
    assert_consistent(pool)


@pytest.mark.slow
def test_objects_without_a_chain_go_as_by_lru_also_if_they_are_matched(pool):
    nodes = [pool.store(node.address, spec=Ranks.SPECS[0]) for node in start(pool)]
    ranks = engine(pool)
    run_agents(ranks.serve, 6)
    store, (objects, _) = ranks.stores[0], ranks.keys(prompt(0, 3072))
    received = []
    for first in range(0, len(objects), 8):
        some = objects[first : first + 8]
        store.match_prefix(some)
        assert store.put(some, ranks.shards_of(some), chain=False).ok
        received.append([node.exists(some).any() for node in nodes])
        assert store.get(objects[:1], np.empty((1, SHARD_BYTES), np.uint8)).ok
        assert store.exists(objects[max(0, first - 64) : first + 8]).all()
    # The puts can outrun the nodes' reports of their ages, so only each node's own order is exact.
    for node, has_received in zip(nodes, np.transpose(received[1:]), strict=True):
        kept = node.exists(objects[8:]).reshape(-1, 8).any(axis=1)[has_received].tolist()
        assert kept == sorted(kept)
    assert_consistent(pool)


@pytest.mark.long
def test_blocks_that_a_dead_master_wanted_go_in_the_end(pool):
    start(pool)
    ranks = engine(pool)
    run_agents(ranks.serve, 6)
    kept = [request.hash_ids for request in agents(AGENTS, PROMPT_BLOCKS, 1)]
    assert any(ranks.match(ids) for ids in kept)
    pool.master.kill()
    pool.master.start()
    until(lambda: len(pool.states()) == NODES)
    ranks, numbers = engine(pool), itertools.count()

    def all_gone():
        ranks.serve(prompt(next(numbers)))
        return not any(ranks.stores[0].exists(ranks.keys(ids)[0]).any() for ids in kept)

    until(all_gone, 60)
    assert_consistent(pool)


@pytest.mark.long
def test_chains_that_are_of_no_use_alone_are_left_to_lru(pool):
    start(pool)
    ranks = engine(pool)
    for store in ranks.stores:
        # The vLLM offloading tier makes this call for models with several KV groups.
        store._native.evict_by_lru()
    assert run_agents(ranks.serve, 6) < 0.1


@pytest.mark.slow
def test_a_pinned_block_stays_although_it_is_unwanted(pool):
    start(pool)
    ranks = engine(pool)
    ranks.serve(prompt(0))
    keys = ranks.keys(prompt(0))[0]
    assert ranks.stores[0].pin(keys) == len(keys)
    run_agents(ranks.serve, 6)
    assert ranks.stores[0].exists(keys).all()
    assert ranks.stores[0].unpin(keys) == len(keys)
    assert_consistent(pool)


@pytest.mark.long
def test_the_leader_learns_from_the_matches_of_a_standby(tmp_path, set_timing):
    set_timing(settling=0)
    with Replicated(tmp_path, 2) as cluster:
        for _ in range(NODES):
            cluster.node("", 2)
        (standby,) = set(cluster.masters) - {cluster.leader()}
        options = {"timeout_s": 10, "match_timeout_s": 2}
        stores = [kvstore.connect(standby.address, spec, **options) for spec in Ranks.SPECS]
        ranks = Ranks([cluster.enter_context(store) for store in stores])

        # Requests are paced because a standby forwards its matches only twice a second.
        def serve(ids):
            time.sleep(0.25)
            return ranks.serve(ids)

        assert run_agents(serve) > 0.2


@pytest.mark.parametrize("nodes", [1, NODES])
def test_what_was_just_put_can_be_read_although_the_master_does_not_want_it(pool, nodes):
    for _ in range(nodes):
        pool.node("", 2 * NODES // nodes)
    ranks = engine(pool)
    for request in agents(AGENTS, PROMPT_BLOCKS, 8):
        ranks.serve(request.hash_ids)
        store, keys = ranks.stores[-1], ranks.keys(request.hash_ids)[-1]
        assert store.put(keys, ranks.shards_of(keys)).ok
        assert store.settle()
        assert store.get(keys, ranks.shards_of(keys)).ok
    assert_consistent(pool)
