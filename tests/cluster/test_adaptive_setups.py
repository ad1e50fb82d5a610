"""Tests that the adaptive policy beats LRU in common deployments and that quotas waste no
memory.
"""

import json
import random
import time
from dataclasses import replace

import numpy as np
import pytest
from nodes import MIB, until
from prompts import BLOCK_BYTES, SPEC, agents, blocks_of, keys_of, serve
from test_tenants import SECRET, Shared
from typer.testing import CliRunner

import kvstore
from kvstore import GroupSpec, KVGroup, Span
from kvstore.cli.main import app

# The agents' working set is twice a 4 MiB pool, so LRU would get no hits.
AGENTS, PROMPT_BLOCKS = 32, 60

pytestmark = pytest.mark.slow


@pytest.fixture
def pool(tmp_path):
    with Shared(tmp_path) as running:
        yield running


def connect(pool, spec=SPEC):
    return pool.store(spec=spec, token=SECRET)


def later_hit_ratio(serve_ids, count=AGENTS, turns=10):
    """Returns the hit ratio of the trace's second half, at about one request per node report."""
    trace, hits = agents(count, PROMPT_BLOCKS, turns), []
    for request in trace:
        hits.append(serve_ids(request.hash_ids) / len(request.hash_ids))
        time.sleep(0.015)
    return np.mean(hits[len(trace) // 2 :])


def stat(pool, *flags):
    words = ["stat", pool.master.address, "--token-file", str(pool.token_file), *flags]
    result = CliRunner().invoke(app, words)
    assert result.exit_code == 0, result.output
    return result.stdout


def assert_in_force(pool):
    demand = json.loads(stat(pool, "--json"))["demand"]
    assert (demand["policy_in_force"], demand["gain_over_lru"] > 0.05) == ("adaptive", True)
    assert "eviction: adaptive (the prompts least likely to return go first), with +" in stat(pool)
    store = connect(pool)
    assert store.settle()
    store.audit()


def test_with_an_ssd_tier(pool, tmp_path):
    pool.node("", 2, ssd=str(tmp_path / "ssd"), ssd_capacity=16 * MIB)
    store = connect(pool)
    assert later_hit_ratio(lambda ids: serve(store, keys_of(ids), step=64), 110, 6) > 0.2
    assert_in_force(pool)


def test_for_a_tenant_at_its_quota_beside_an_idle_one(pool):
    for _ in range(2):
        pool.node("", 4)
    pool.set_quotas("agents --dram 3MiB", "idle --dram 5MiB")
    store, idle = (connect(pool, replace(SPEC, tenant=name)) for name in ("agents", "idle"))
    chains = [keys_of(range(first, first + 50)) for first in range(10**9, 10**9 + 1000, 50)]
    for keys in chains:
        serve(idle, keys, step=50)
    assert later_hit_ratio(lambda ids: serve(store, keys_of(ids), step=8)) > 0.15
    assert all(idle.exists(keys).all() for keys in chains)
    assert_in_force(pool)


@pytest.mark.parametrize("with_master", [False, True])
def test_for_a_model_with_a_window(pool, with_master):
    # This shape gives 4 KiB blocks.
    shape = {"layers": 1, "kv_heads": 1, "head_dim": 64, "dtype": "float16"}
    spec = GroupSpec(
        "m", groups=[KVGroup("full", **shape), KVGroup("window", window_tokens=64, **shape)]
    )
    if with_master:
        for _ in range(2):
            pool.node("", 4)
        store = connect(pool, spec)
    else:
        store = pool.enter_context(kvstore.open(spec, dram="8MiB", policy="adaptive"))
    pages = np.zeros((256, 2, 1, 16, 64), np.float16)
    cache = store.register_groups({0: [pages], 1: [pages]})

    def serve_ids(ids):
        keys, end = store.keys(np.repeat(ids, 16)), len(ids)
        match = store.match_groups(keys)
        hits = match.longest() // 16
        cache.load(keys, match.spans(16 * hits, [range(128), range(128, 256)]), tag="load")
        cache.fence()
        hits = 0 if cache.drain().failed_loads else hits
        # The sleep simulates a prefill, during which the master picks eviction victims.
        time.sleep(0.03 * (hits == 0))
        window = max(hits, end - 5)
        spans = [Span(0, hits, range(hits, end)), Span(1, window, range(128 + window, 128 + end))]
        cache.save(keys, spans, tag="save")
        cache.fence()
        cache.drain()
        return hits

    assert later_hit_ratio(serve_ids, 48, 8) > 0.15
    assert store.demand().policy_in_force == "adaptive"


def test_for_an_adapter_that_looks_up_in_batches_and_only_to_the_first_miss(pool):
    for _ in range(2):
        pool.node("", 2)
    store, batch = connect(pool), 16

    def serve_ids(ids):  # This function imitates the batched lookups of the SGLang backend.
        keys, hits = keys_of(ids), 0
        for first in range(0, len(keys), batch):
            store.feedback.name_prompt(keys[: first + batch], first)
            hits += int(np.cumprod(store.exists(keys[first : first + batch])).sum())
            if hits < first + batch:
                break
        hits = hits and store.get(keys[:hits], np.empty((hits, BLOCK_BYTES), np.uint8)).blocks
        for first in range(hits, len(keys), batch):
            chain = keys[: first + batch]
            store.feedback.name_prompt(chain, first, saved=True)
            store.put(chain, blocks_of(chain[first:]), skip_blocks=first)
        return hits

    assert later_hit_ratio(serve_ids) > 0.15
    assert_in_force(pool)


def test_without_chains_the_tools_say_lru(pool):
    pool.node("", 2)
    store = connect(pool)
    for number in range(20):
        keys = keys_of(range(100 * number, 100 * number + 60))
        assert store.put(keys, blocks_of(keys), chain=False).ok
    assert "eviction: lru (the least recently used blocks go first); it changes" in stat(pool)


def test_quotas_leave_no_memory_idle_beside_several_block_sizes(pool):
    pool.node("", 64)
    pool.set_quotas("alice --dram 24MiB", "bob --dram 24MiB")
    stores = [
        connect(pool, kvstore.BlockSpec(f"m{kib}", block_bytes=kib << 10, tenant=tenant))
        for tenant in ("alice", "bob")
        for kib in (160, 64, 18)
    ]
    rng = random.Random(1)
    for number in range(1200):
        store = rng.choice(stores)
        store.put(store.keys([number] * 64), np.ones((4, store.spec.block_bytes), np.uint8))
    assert sum(store.usage().bytes for store in stores) > 52 * MIB


def test_the_eviction_age_is_that_of_a_tenant_beyond_its_quota(pool):
    node = pool.node("", 4, policy="lru")
    pool.set_quotas("alice --dram 2MiB")
    alice, bob = (connect(pool, replace(SPEC, tenant=name)) for name in ("alice", "bob"))
    serve(bob, keys_of(range(10)))
    time.sleep(5)
    firsts = iter(range(100, 10**9, 100))

    def is_young():
        first = next(firsts)
        serve(alice, keys_of(range(first, first + 100)), step=100)
        return first > 3000 and pool.states()[node.address]["eviction_age_s"] < 4

    until(is_young, 30)
    assert bob.exists(keys_of(range(10))).all()
