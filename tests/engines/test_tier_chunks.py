"""Tests the secondary tier's lookups, saves and loads, against a real node. No engine is needed."""

import logging
from contextlib import closing

import numpy as np
import pytest
from nodes import until

import kvstore
from kvstore.integrations.connection import Warnings
from kvstore.integrations.vllm.options import read_tier_options
from kvstore.integrations.vllm.tier.chunks import Chain, Chunks, Lookups, runs_of

ROW_BYTES = 8192
NAMES = [b"a", b"b", b"c"]


@pytest.fixture
def rows():
    return np.random.default_rng(0).integers(0, 256, (8, ROW_BYTES), np.uint8)


@pytest.fixture
def chunks(node, rows):
    spec = kvstore.BlockSpec("tier", block_bytes=ROW_BYTES)
    store = kvstore.connect(node.address, spec, timeout_s=60, match_timeout_s=60)
    with closing(Chunks(store, rows, Warnings(logging.getLogger("tier"), node.address))) as opened:
        yield opened


def held(chunks, lookups):
    assert [chunks.lookup(lookups, name) for name in NAMES] == [None] * 3
    chunks.flush()
    until(lambda: not (chunks.poll() or chunks.busy()), 60)
    return [chunks.lookup(lookups, name) for name in NAMES]


def test_saved_rows_come_back_under_the_same_salt_only(chunks, rows):
    chunks.save(1, b"v1", [Chain(NAMES[:1], [2]), Chain(NAMES[:2], [0])])
    assert [(each.job, each.ok, each.moved_bytes) for each in chunks.wait()] == [(1, True, 16384)]
    assert held(chunks, Lookups(b"v2")) == held(chunks, Lookups(b"")) == [False] * 3
    lookups = Lookups(b"v1")
    assert held(chunks, lookups) == [True, True, False]
    chunks.load(2, lookups, NAMES[:2], [7, 5])
    assert [(each.job, each.ok) for each in chunks.wait()] == [(2, True)]
    assert np.array_equal(rows[[7, 5]], rows[[2, 0]])
    assert (chunks.poll(), chunks.busy()) == ([], False)


def test_a_chunk_that_did_not_come_is_a_miss_from_then_on(chunks):
    chunks.save(1, b"", [Chain(NAMES[:1], [0])])
    chunks.wait()
    lookups = Lookups(b"", dict.fromkeys(NAMES, True))
    chunks.load(2, lookups, NAMES[:2], [4, 5])
    assert [(each.ok, each.loaded) for each in chunks.wait()] == [(False, [b"a"])]
    assert [chunks.lookup(lookups, name) for name in NAMES[:2]] == [True, False]


def test_a_request_loads_a_chunk_twice_at_most(chunks):
    chunks.save(1, b"", [Chain(NAMES[:1], [0])])
    chunks.wait()
    lookups = Lookups(b"")
    for job, again in ((2, True), (3, False)):
        chunks.load(job, lookups, NAMES[:1], [4])
        assert [each.ok for each in chunks.wait()] == [True]
        assert chunks.lookup(lookups, NAMES[0]) is again


def test_no_call_waits_for_a_frozen_node(chunks, node):
    lookups = Lookups(b"")
    with node.paused():
        chunks.lookup(lookups, b"c")
        chunks.flush()
        chunks.save(1, b"", [Chain([b"a"], [0])])
        chunks.load(2, lookups, [b"b"], [1])
        assert (chunks.poll(), chunks.busy(), chunks.lookup(lookups, b"c")) == ([], True, None)
    assert [(each.job, each.ok) for each in chunks.wait()] == [(1, True), (2, False)]


def test_a_store_that_is_away_gives_misses_and_failed_jobs(node, rows, caplog):
    node.kill()
    options = read_tier_options({"address": node.address, "timeout_s": 0.2})
    store = options.connection.connect(kvstore.BlockSpec("tier", block_bytes=ROW_BYTES))
    with closing(Chunks(store, rows, Warnings(logging.getLogger("tier"), node.address))) as chunks:
        lookups = Lookups(b"")
        assert held(chunks, lookups) == [False] * 3
        chunks.save(1, b"", [Chain(NAMES, [0, 1, 2])])
        chunks.load(2, lookups, NAMES, [3, 4, 5])
        assert [(each.ok, each.loaded) for each in chunks.wait()] == [(False, [])] * 2
    assert "no answer" in caplog.text
    assert "blocks were not saved" in caplog.text


def test_a_job_that_cannot_begin_ends_as_failed(chunks, caplog):
    chunks.load(1, Lookups(b""), NAMES[:2], [0, 0])
    assert [(each.job, each.ok) for each in chunks.wait()] == [(1, False)]
    assert "a load has failed" in caplog.text


def test_numbers_are_cut_at_their_gaps():
    assert runs_of([]) == []
    assert runs_of([0, 1, 2, 4, 7, 8]) == [range(3), range(4, 5), range(7, 9)]


def test_the_tier_needs_an_address(monkeypatch):
    monkeypatch.delenv("KVSTORE_ADDRESS", raising=False)
    with pytest.raises(kvstore.InvalidArgument, match='secondary_tiers has no "address"'):
        read_tier_options({})


def test_lookups_and_failed_loads_count_in_the_hit_ratio(chunks):
    store, lookups = chunks._store, Lookups(b"")
    chunks.save(1, b"", [Chain(NAMES[:2], [0, 1])])
    chunks.wait()
    assert held(chunks, lookups) == [True, True, False]
    assert store.demand().hit_ratio == 2 / 3
    store.clear()
    chunks.load(2, lookups, NAMES[:1], [4])
    chunks.wait()
    assert store.demand().hit_ratio == 1 / 3


def test_a_named_prompt_is_planned_under_the_keys_of_its_saves():
    """The agents' prompts exceed the pool, so LRU would get no hits."""
    spec = kvstore.BlockSpec("tier", block_bytes=4096)
    store = kvstore.open(spec, dram="2MiB", policy="adaptive")
    chunks = Chunks(
        store, np.zeros((60, 4096), np.uint8), Warnings(logging.getLogger("tier"), "here")
    )
    for turn in range(160):
        names = [b"%d of %d" % (number, turn % 16) for number in range(60)]
        chunks.name_prompt(b"salt", names)
        chunks.save(turn, b"salt", [Chain(names, range(60))])
        chunks.wait()
    assert store.demand().policy_in_force == "adaptive"
    chunks.close()
