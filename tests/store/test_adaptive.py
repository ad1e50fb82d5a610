"""Tests that the adaptive eviction policy beats LRU, and spares the blocks that it must retain."""

import random
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from itertools import islice, pairwise

import pytest
from nodes import CALL_TIMEOUT_S, NodeProcess, until
from prompts import BLOCK_BYTES, SPEC, agents, blocks_of, keys_of, serve

import kvstore
from kvstore.node.options import NodeOptions
from kvstore.replay.workload import make_trace, read_trace
from kvstore.sim.cache import make_cache, replay_cache

BLOCKS = 512  # This many blocks fill one 2 MiB frame.
FRESH = 10**9  # No agent uses block ids this large.


def gain(trace, capacity):
    lru, adaptive = (replay_cache(trace, name, capacity) for name in ("lru", "adaptive"))
    return adaptive.block_hit_ratio - lru.block_hit_ratio


def open_store(**options):
    return kvstore.open(
        SPEC, dram=BLOCKS * BLOCK_BYTES, policy="adaptive", timeout_s=CALL_TIMEOUT_S, **options
    )


def run_agents(store, turns=12):
    """Replays agents that need twice the store's capacity, and returns the hit ratio."""
    trace = agents(16, 60, turns)
    hits = sum(serve(store, keys_of(request.hash_ids)) for request in trace)
    return hits / sum(len(request.hash_ids) for request in trace)


def prompt(number, blocks=40):
    return keys_of(range(FRESH + number * 1000, FRESH + number * 1000 + blocks))


@pytest.mark.parametrize("pause_ms", [20, 1000, 3_600_000])
def test_agents_that_do_not_fit_hit_at_any_pace(pause_ms):
    trace = agents(16, 60, 40, pause_ms)
    assert replay_cache(trace, "lru", 600).block_hit_ratio < 0.05
    assert gain(trace, 600) > 0.3


def test_it_forgets_traffic_that_has_ended():
    chats = make_trace(3, 1500)
    later = agents(16, 60, 60, first_id=FRESH << 20, start_ms=chats[-1].timestamp_ms)
    cache = make_cache("adaptive", 600, [])
    hits = [cache.use(each.hash_ids, each.timestamp_ms)[0] for each in [*chats, *later]]
    assert sum(hits[-300:]) > 0.25 * sum(len(each.hash_ids) for each in later[-300:])


def test_no_block_goes_before_its_children():
    cache, children, held = make_cache("adaptive", 300, []), {}, set()
    for request in make_trace(5, 1000):
        ids = request.hash_ids
        for parent, child in pairwise(ids):
            children.setdefault(parent, set()).add(child)
        held.update(ids)
        for victim in cache.use(ids, request.timestamp_ms)[1]:
            assert not children.get(victim, set()) & held
            held.remove(victim)


@pytest.mark.trace
@pytest.mark.parametrize(
    ("name", "capacity", "least"),
    [
        ("agent", 1000, 0.15),
        ("agent", 2000, 0.14),
        ("agent", 8000, -0.01),
        ("conversation", 1827, 0.02),
        ("conversation", 5483, 0.015),
        ("synthetic", 1000, -0.01),
        ("synthetic", 1500, -0.01),
    ],
)
def test_recorded_traces_hit_more_than_by_lru(trace_dir, name, capacity, least):
    assert gain(list(read_trace(trace_dir / f"{name}_trace.jsonl.gz")), capacity) >= least


def test_new_documents_hit_at_once_after_traffic_that_it_had_learned():
    with open_store() as store:
        assert run_agents(store, 30) > 0.1
        documents = [prompt(number, 10) for number in range(25)]
        hits = [sum(serve(store, keys) for keys in documents) / 250 for _ in range(3)]
        assert store.demand().policy_in_force == "lru"
        assert (hits[1] > 0.6, hits[2]) == (True, 1)


def test_one_plan_covers_both_tiers_and_spares_the_disk(tmp_path):
    hits, written = {}, {}
    for policy in ("lru", "adaptive"):
        ssd = {"ssd": tmp_path / policy, "ssd_capacity": "16MiB", "timeout_s": CALL_TIMEOUT_S}
        with kvstore.open(SPEC, dram="2MiB", policy=policy, **ssd) as store:
            # The agents need 1.5 times the capacity of DRAM and SSD together.
            trace = agents(110, 60, 8)
            served = [serve(store, keys_of(request.hash_ids), step=64) for request in trace]
            hits[policy] = sum(served) / sum(len(request.hash_ids) for request in trace)
            written[policy] = store.usage().ssd_written_bytes
            assert store.settle()
            store.audit()
    assert hits["adaptive"] > hits["lru"] + 0.15
    assert written["adaptive"] < 0.9 * written["lru"]


def test_a_store_learns_from_prompts_that_are_put_in_steps():
    with open_store() as store:
        assert store.demand().policy_in_force == "lru"
        assert run_agents(store, 30) > 0.1
        demand = store.demand()
        assert (demand.policy_in_force, demand.gain_over_lru > 0.1) == ("adaptive", True)
        assert store.settle()
        store.audit()


@pytest.mark.parametrize(("blocks", "step"), [(BLOCKS // 16 + 4, 4), (BLOCKS // 2, BLOCKS // 2)])
def test_a_prompt_that_the_plan_gives_up_can_be_read_after_its_puts(blocks, step):
    with open_store() as store:
        run_agents(store, 30)
        for number in range(3):
            assert store.demand().policy_in_force == "adaptive"
            serve(store, prompt(number, blocks), step)
            assert store.settle()
            assert store.exists(prompt(number, blocks)).all()
            run_agents(store, 2)


def test_a_long_prompt_that_is_put_in_steps_does_not_flush_the_store():
    def blocks_left():
        with open_store() as store:
            run_agents(store, 30)
            before = {block.key for block in store.list()}
            serve(store, prompt(0, BLOCKS))
            return len(before & {block.key for block in store.list()})

    # A brief stall makes the policy treat the agents as done and evict them, so a busy machine
    # spoils some attempts. A store that the prompt flushes spoils them all.
    spared = (left for _ in range(20) if (left := blocks_left()) > BLOCKS // 2)
    assert len(list(islice(spared, 3))) == 3


@pytest.mark.parametrize("transport", ["local", "shm", "tcp"])
def test_a_handover_stays_until_it_is_read(transport, tmp_path):
    with ExitStack() as stack:
        if transport == "local":
            decode = stack.enter_context(open_store())
        else:
            node = NodeProcess(tmp_path, dram=BLOCKS * BLOCK_BYTES, policy="adaptive")
            timeouts = {"timeout_s": CALL_TIMEOUT_S, "match_timeout_s": CALL_TIMEOUT_S}
            address = stack.enter_context(node).address
            decode = stack.enter_context(
                kvstore.connect(address, SPEC, transport=transport, **timeouts)
            )
        loaded = prompt(1)
        serve(decode, loaded)
        prefill = stack.enter_context(decode.attach(SPEC))
        prefill.begin_handovers()
        assert serve(prefill, loaded) == len(loaded)
        serve(prefill, prompt(0))
        run_agents(decode, 2)
        assert [serve(decode, prompt(number)) for number in (0, 1)] == [40, 40]
        for number in range(2, 30):  # Once it has been read, a handed-over prompt can be evicted.
            serve(prefill, prompt(number))
        assert not decode.exists(prompt(0))[-1]


def test_a_handover_outlasts_a_pool_that_is_all_in_grace():
    with open_store() as store, store.attach(SPEC) as prefill:
        prefill.begin_handovers()
        serve(prefill, prompt(0))
        for blocks in (60, 61):
            for number in range(1, 8):
                serve(store, prompt(number, blocks))
        serve(store, prompt(8, 100), step=100)
        assert store.settle()
        assert store.exists(prompt(0)).all()
        assert store.exists(prompt(8, 100)).all()


def test_a_handover_ends_with_its_pool_full_of_others():
    with open_store() as store:
        store.begin_handovers()
        for number in range(30):
            serve(store, prompt(number))
        assert store.settle()
        assert [store.match_prefix(prompt(number)).blocks for number in (0, 29)] == [0, 40]


def test_a_handover_behind_a_gap_blocks_no_eviction():
    with open_store() as store, store.attach(SPEC) as prefill:
        prefill.begin_handovers()
        keys = prompt(0, 8)
        serve(prefill, keys)
        assert store.put(keys[:4], blocks_of(keys[:4])).ok
        assert store.remove(keys[3:4]) == 1
        assert store.put(keys, blocks_of(keys[4:]), skip_blocks=4).ok
        assert store.settle()
        store.audit()
        run_agents(store, 1)
        assert all(store.exists(keys[4:]))


def test_objects_without_a_chain_go_as_by_lru():
    with open_store() as store:
        run_agents(store, 3)
        objects = prompt(0, 4 * BLOCKS)
        for first in range(0, len(objects), 8):
            some = objects[first : first + 8]
            assert store.put(some, blocks_of(some), chain=False).ok
            assert store.get(objects[:1], blocks_of(objects[:1])).ok
        assert store.settle()
        held = list(store.exists(objects))
        assert held[0]
        assert all(held[-BLOCKS // 2 :])
        assert not any(held[1 : 2 * BLOCKS])


@pytest.mark.parametrize("read", [False, True])
def test_of_objects_that_one_call_has_used_the_last_goes_first(read):
    with open_store() as store:
        objects, later = prompt(0, BLOCKS // 2), prompt(1, 3 * BLOCKS // 4)
        assert store.put(objects, blocks_of(objects), chain=not read).ok
        if read:
            objects = objects[::-1].copy()
            assert store.get(objects, blocks_of(objects)).ok
        assert store.put(later, blocks_of(later), chain=False).ok
        assert store.settle()
        held = store.exists(objects).tolist()
        assert (held[0], held[-1]) == (True, False)
        assert held == sorted(held, reverse=True)


def test_a_pinned_chain_stays():
    with open_store() as store:
        keys = prompt(0)
        serve(store, keys)
        assert store.pin(keys) == len(keys)
        run_agents(store, 3)
        assert store.match_prefix(keys).blocks == len(keys)
        assert store.unpin(keys) == len(keys)
        assert store.settle()
        store.audit()


@pytest.mark.parametrize("with_ssd", [False, True])
def test_threads_with_tangled_chains_leave_it_consistent(with_ssd, tmp_path):
    def work(seed):
        rng = random.Random(seed)
        for _ in range(300):
            first = rng.randrange(40) * 50
            ids = [*range(first, first + rng.randrange(1, 40))]
            if rng.random() < 0.2:
                ids = rng.choices(ids, k=len(ids))  # Keys repeat, and come in another order.
            keys = keys_of(ids)
            rng.choice([store.remove, store.touch, lambda _: None])(keys[rng.randrange(40) :][:2])
            serve(prefill if rng.random() < 0.1 else store, keys)

    ssd = {"ssd": tmp_path, "ssd_capacity": "16MiB"} if with_ssd else {}
    with (
        open_store(**ssd) as store,
        store.attach(SPEC) as prefill,
        ThreadPoolExecutor(3) as threads,
    ):
        prefill.begin_handovers()
        list(threads.map(work, range(3)))
        assert store.settle()
        assert store.usage().evictions > 0
        store.audit()


def test_it_is_the_default_of_a_node_and_not_of_an_embedded_store():
    assert NodeOptions().memory.policy == "adaptive"
    with kvstore.open(SPEC, dram="2MiB") as store:
        assert store.options.policy == "lru"


def test_traffic_without_any_reuse_keeps_the_newest_prompts():
    cache = make_cache("adaptive", 4000, [])
    for number in range(20000):
        evicted = cache.use(range(number * 32, number * 32 + 32), number)[1]
        assert all(block < (number - 100) * 32 for block in evicted)


def test_a_new_chain_replaces_older_objects_before_anything_is_learned():
    with kvstore.open(SPEC, dram=2 << 20, policy="adaptive") as store:
        for number in range(700):
            keys = keys_of([number])
            assert store.put(keys, blocks_of(keys)).ok
        time.sleep(0.01)
        chain = keys_of(range(1000, 1100))
        serve(store, chain)
        assert store.settle()
        assert serve(store, chain) == len(chain)


@pytest.mark.parametrize("head", [0, 30], ids=["new", "behind a held head"])
def test_what_was_just_put_can_be_read(head):
    with open_store() as store:
        run_agents(store)  # The policy learns that the newest prompt is the last to be reused.
        for number in range(10):
            keys = prompt(number, 60)
            serve(store, keys[:head])
            assert store.put(keys, blocks_of(keys[head:]), skip_blocks=head).ok
            assert store.settle()
            assert store.get(keys, blocks_of(keys)).ok
        store.audit()


def test_a_put_gives_its_grace_to_a_head_on_the_ssd(tmp_path):
    def is_written():  # A region has 1 MiB, and one may be open.
        usage = store.usage()
        return usage.ssd_admitted_bytes - usage.ssd_written_bytes < 1 << 20

    with open_store(ssd=tmp_path, ssd_capacity="16MiB") as store:
        chains = [prompt(number, 200) for number in range(40)]
        for keys in chains:
            assert store.put(keys[:100], blocks_of(keys[:100])).ok
            until(is_written)  # The SSD tier evicts nothing from a region that it still writes.
        for number in range(40, 60):
            serve(store, prompt(number, 100), step=100)
        assert store.settle()

        def is_extended(keys):  # The SSD tier may evict the prefix just before the put.
            return (
                store.exists(keys[:100]).all()
                and store.put(keys, blocks_of(keys[100:]), skip_blocks=100).ok
                and store.exists(keys).all()
            )

        oldest = next(number for number, keys in enumerate(chains) if is_extended(keys))
        keys, younger = chains[oldest], chains[oldest + 1][:100]
        for number in range(100, 110):
            serve(store, prompt(number, 100), step=100)
        until(lambda: not store.exists(younger).all())
        assert store.exists(keys).all()
