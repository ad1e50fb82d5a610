"""Tests in simulation that the default policy soon matches LRU after any change of workload."""

import itertools
import random

import pytest

from kvstore.config import NODE_POLICY
from kvstore.replay.workload import read_trace
from kvstore.sim.cache import make_cache

TRACES = ("agent", "conversation", "synthetic")
FILLS = 16  # Each workload requests this many times the cache's capacity.


def documents(blocks, length, rng=None):
    """Yields requests that cycle over documents of `length` blocks, reshuffled each round
    if `rng`.
    """
    order = list(range(blocks // length))
    for turn in itertools.count():
        if rng and turn % len(order) == 0:
            rng.shuffle(order)
        first = order[turn % len(order)] * length
        yield 300 * turn, range(first, first + length)


def traffic(capacity, traces):
    kinds = {
        f"a loop of {size}": documents(int(size * capacity), 20) for size in (0.25, 0.9, 1.3, 3)
    }
    kinds["shuffled"] = documents(capacity * 3 // 2, 50, random.Random(capacity))
    kinds["single use"] = documents(2 * FILLS * capacity, 20)
    kinds |= {
        name: ((each.timestamp_ms, each.hash_ids) for each in trace)
        for name, trace in traces.items()
    }
    return {name: list(first_of(each, FILLS * capacity)) for name, each in kinds.items()}


def first_of(requests, blocks):
    for time_ms, ids in requests:
        if (blocks := blocks - len(ids)) < 0:
            return
        yield time_ms, list(ids)


def later_hit_ratio(policy, capacity, first, second):
    """Returns the second workload's hit ratio, after a warm-up of twice the capacity."""
    cache, asked, counted, hits = make_cache(policy, capacity, []), 0, 0, 0
    for time_ms, ids in first:
        cache.use(ids, time_ms)
    for time_ms, ids in second:
        found = cache.use([number + (1 << 40) for number in ids], first[-1][0] + 100 + time_ms)[0]
        if asked >= 2 * capacity:
            counted, hits = counted + len(ids), hits + found
        asked += len(ids)
    return hits / counted


@pytest.mark.long
@pytest.mark.trace
@pytest.mark.parametrize("capacity", [1000, 2500, 6000])
@pytest.mark.timeout(600)  # The largest capacity takes a minute, and longer on a busy machine.
def test_the_default_is_never_far_behind_lru(trace_dir, capacity):
    traces = {name: read_trace(trace_dir / f"{name}_trace.jsonl.gz") for name in TRACES}
    kinds = traffic(capacity, traces)
    # LRU's result does not depend on the first workload, which the warm-up evicts.
    by_lru = {name: later_hit_ratio("lru", capacity, [(0, [0])], kinds[name]) for name in kinds}
    gains = {
        (first, second): later_hit_ratio(NODE_POLICY, capacity, kinds[first], kinds[second])
        - by_lru[second]
        for first, second in itertools.product(kinds, repeat=2)
    }
    print(f"the gains are from {min(gains.values()):+.3f} to {max(gains.values()):+.3f}")
    assert {pair: gain for pair, gain in gains.items() if gain < -0.02} == {}
    assert gains["single use", "a loop of 1.3"] > 0.3
