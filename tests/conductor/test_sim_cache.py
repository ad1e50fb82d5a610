"""Compares simulated eviction policies with a real node, published results and brute force."""

import random
import time
from itertools import product
from pathlib import Path

import pytest

import kvstore
from kvstore import _core, config
from kvstore.errors import InvalidArgument
from kvstore.replay.replay import ReplayOptions, replay
from kvstore.replay.workload import Request, make_trace, read_trace, summarize
from kvstore.sim.cache import ALL_POLICIES, POLICIES, make_cache, replay_cache

# These are the reference block hit ratios at capacities of 10,000 and 1,000 blocks.
RECORDED = {
    ("conversation_trace", "lru_plain"): (0.211, 0.044),
    ("conversation_trace", "lfu_plain"): (0.132, 0.048),
    ("conversation_trace", "length_aware_plain"): (0.131, 0.051),
    ("synthetic_trace", "lru_plain"): (0.423, 0.083),
    ("synthetic_trace", "lfu_plain"): (0.358, 0.040),
    ("synthetic_trace", "length_aware_plain"): (0.251, 0.035),
}


@pytest.mark.parametrize(
    ("requests", "capacity_blocks"),
    [(300, 0), (300, 200), (300, 800), pytest.param(6500, 4000, marks=pytest.mark.long)],
)
def test_lru_hits_exactly_what_a_node_hits(requests: int, capacity_blocks: int) -> None:
    trace = make_trace(3, requests)
    report = replay(trace, ReplayOptions(block_bytes=64, capacity_blocks=capacity_blocks))
    ratio = replay_cache(trace, "lru", capacity_blocks)
    assert ratio.block_hit_ratio == report.block_hit_ratio
    assert ratio.token_hit_ratio == report.token_hit_ratio


@pytest.mark.parametrize("policy", ALL_POLICIES)
def test_a_cache_holds_what_it_did_not_evict_and_never_too_much(policy: str) -> None:
    chains = [request.hash_ids for request in make_trace(5, 400)]
    cache, held = make_cache(policy, 300, chains), set[int]()
    for ids in chains:
        expected = next((depth for depth, key in enumerate(ids) if key not in held), len(ids))
        hits, evicted = cache.use(ids)
        assert hits == expected
        held = (held | set(ids)) - set(evicted)
        assert len(held) <= 300


@pytest.mark.long
# The adaptive policy is timed by bench/eviction.py instead.
@pytest.mark.parametrize("policy", ["lru", "2q", "lfu"])
def test_a_victim_among_ten_million_takes_under_a_microsecond(policy: str) -> None:
    held, more, batch = 10_000_000, 1_000_000, 10_000
    cache = _core.PolicyCache(policy, held)
    chains = [range(first, first + batch) for first in range(0, held + more, batch)]
    for chain in chains[: held // batch]:
        assert cache.use(chain)[1] == []
    lists = [list(chain) for chain in chains[held // batch :]]
    began = time.process_time()
    evicted = sum(len(cache.use(chain)[1]) for chain in lists)
    took = time.process_time() - began
    assert evicted == more
    print(f"{policy}: {took / more * 1e6:.2f} us for a block that comes and one that goes")
    assert took / more < 1e-6


@pytest.mark.parametrize("policy", ALL_POLICIES)
def test_without_a_limit_each_distinct_block_misses_once(policy: str) -> None:
    trace = make_trace(5, 100)
    found = replay_cache(trace, policy, 0).block_hit_ratio
    assert found == pytest.approx(summarize(trace).hit_ratio_max)


def test_no_policy_beats_the_optimum_and_no_choice_of_victims_does() -> None:
    trace = make_trace(7, 500)
    ratios = {policy: replay_cache(trace, policy, 400).block_hit_ratio for policy in POLICIES}
    assert max(ratios, key=lambda name: ratios[name]) == "optimum"
    rng = random.Random(0)
    for _ in range(30):
        single = [(rng.randrange(4),) for _ in range(7)]
        cache = make_cache("optimum", 2, single)
        assert sum(cache.use(ids)[0] for ids in single) == best_hits([key for (key,) in single], 2)


def best_hits(keys: list[int], capacity: int) -> int:
    """Returns the optimal number of hits, found by trying every victim at every miss."""
    best = 0
    for choices in product(range(capacity), repeat=len(keys)):
        held, hits = list[int](), 0
        for key, victim in zip(keys, choices, strict=True):
            if key in held:
                hits += 1
            elif len(held) < capacity:
                held.append(key)
            else:
                held[victim] = key
        best = max(best, hits)
    return best


@pytest.mark.long
@pytest.mark.trace
@pytest.mark.parametrize(("trace_name", "policy"), RECORDED)
def test_recorded_traces_hit_as_in_the_paper_study(
    trace_dir: Path, trace_name: str, policy: str
) -> None:
    trace = list(read_trace(trace_dir / f"{trace_name}.jsonl.gz"))
    for capacity, expected in zip((10_000, 1_000), RECORDED[trace_name, policy], strict=True):
        found = replay_cache(trace, policy, capacity).block_hit_ratio
        assert found == pytest.approx(expected, abs=0.001)


def test_a_store_knows_the_policies_of_its_core() -> None:
    # Stores do not offer "length_aware", because it needs a large free-space reserve.
    assert {*config.POLICIES, "length_aware"} == {*_core.POLICIES}
    with pytest.raises(InvalidArgument, match="policy='fifo'; use one of lru, 2q"):
        kvstore.open(kvstore.BlockSpec("any", block_bytes=None), policy="fifo")


@pytest.mark.slow
def test_two_queues_hit_more_where_memory_is_short() -> None:
    trace = make_trace(3, 2000)
    ratios = [
        replay(trace, ReplayOptions(block_bytes=64, capacity_blocks=300, policy=policy))
        for policy in ("lru", "2q")
    ]
    assert ratios[1].hit_blocks > 1.05 * ratios[0].hit_blocks


def test_wrong_studies_are_refused() -> None:
    trace = [Request(0, 512, 1, (1,))]
    with pytest.raises(InvalidArgument, match="use lru, 2q"):
        replay_cache(trace, "fifo", 10)
    with pytest.raises(InvalidArgument, match="needs requests"):
        replay_cache([], "lru", 10)
