"""Tests gets and chains that exceed the DRAM, and blocks that are promoted ahead of their loads."""

import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import replace

import numpy as np
import pytest
from nodes import MasterProcess, NodeProcess, until
from ssd_blocks import BLOCK, MIB, SPEC, block, held, names, put
from typer.testing import CliRunner

import kvstore
from kvstore import Status
from kvstore.cli.main import app

DRAM = 8 * MIB


@pytest.fixture(params=["embedded", "shm", "tcp", pytest.param("cluster", marks=pytest.mark.slow)])
def store(request, tmp_path, set_timing):
    set_timing(unread_prefetch=3600)
    # Skip the master's startup wait, during which matches go to the nodes and report no tier.
    set_timing(settling=0)
    tiers = {"dram": DRAM, "ssd": tmp_path / "ssd", "ssd_capacity": "128MiB"}
    with ExitStack() as stack:
        if request.param == "embedded":
            opened = kvstore.open(SPEC, timeout_s=60, **tiers)
        elif request.param == "cluster":
            master = MasterProcess(tmp_path)
            stack.callback(master.kill)
            stack.enter_context(NodeProcess(tmp_path, master=master.address, **tiers))
            opened = kvstore.connect(master.address, SPEC, timeout_s=60)
        else:
            node = stack.enter_context(NodeProcess(tmp_path, **tiers))
            opened = kvstore.connect(node.address, SPEC, transport=request.param, timeout_s=60)
        stack.enter_context(opened)
        until(lambda: opened.usage().ssd_on)
        yield opened
        opened.audit()


def get_whole(store, chain, length=BLOCK):
    targets = [bytearray(length) for _ in chain]
    result = store.get(chain, targets)
    assert result.ok, result
    assert all(target == block(name, length) for name, target in zip(chain, targets, strict=True))


def on_ssd(store, chain):
    return store.match_prefix(chain).on_disk


@pytest.mark.parametrize("length", [BLOCK, 640 << 10, 333_333])
def test_a_get_of_four_times_the_dram_is_whole(store, length):
    chain = names(4 * DRAM // length)
    put(store, chain, length)
    before = store.usage()
    get_whole(store, chain, length)
    after = store.usage()
    assert after.requested - before.requested == after.hits - before.hits == len(chain)


def test_readers_that_need_more_than_the_dram_together_all_get_their_blocks(store):
    chains = [names(100, 1000 * (reader // 2)) for reader in range(8)]
    for chain in chains:
        put(store, chain)
    with ThreadPoolExecutor(8) as readers:
        list(readers.map(lambda chain: get_whole(store, chain), chains * 2))


def test_a_large_get_tells_which_blocks_are_missing(store):
    chain = names(400)
    put(store, chain[:100] + chain[101:])
    result = store.get(chain, [bytearray(BLOCK) for _ in chain])
    assert list(result) == [Status.OK] * 100 + [Status.MISS] + [Status.OK] * 299


def test_a_chain_that_is_put_in_steps_outgrows_the_dram(store):
    keys = store.keys(np.arange(400 * SPEC.block_tokens))
    blocks = [block(name) for name in names(400)]
    for first in range(0, 400, 8):
        assert store.put(keys[: first + 8], blocks[first : first + 8], skip_blocks=first).ok
    targets = [bytearray(BLOCK) for _ in blocks]
    assert store.get(keys, targets).ok
    assert targets == blocks


def test_a_chain_does_not_lose_its_head_to_its_tail_without_a_write_budget_for_it(tmp_path):
    tier = {"ssd": tmp_path, "ssd_capacity": "32MiB", "ssd_write_budget": 0.001}
    with kvstore.open(SPEC, dram="4MiB", reserve_blocks=1, **tier) as store:
        chain = names(100)
        for first in range(0, 100, 10):
            result = store.put(chain[: first + 10], [bytes(BLOCK)] * 10, skip_blocks=first)
        assert result[-1] == Status.OUT_OF_SPACE
        assert store.match_prefix(chain).blocks >= 60


def test_the_oldest_blocks_of_a_full_tier_are_read_whole_and_then_lose_their_tail_first(tmp_path):
    with kvstore.open(SPEC, dram=DRAM, ssd=tmp_path, ssd_capacity="32MiB", timeout_s=60) as store:
        chain = names(250)
        put(store, chain + names(310, 1000))
        get_whole(store, chain)
        put(store, names(380, 2000))
        assert store.exists(chain[:50]).all()
        assert not store.exists(chain).all()


@pytest.mark.slow
def test_a_get_is_a_miss_while_pins_hold_all_the_dram(tmp_path):
    with kvstore.open(SPEC, dram="4MiB", ssd=tmp_path, ssd_capacity="32MiB") as store:
        put(store, names(200))
        until(lambda: store.pin(names(64, 100)) == 64)
        assert store.get(names(1), [bytearray(BLOCK)], timeout=3600)[0] == Status.MISS


def test_a_queue_of_prefetches_takes_a_quarter_of_the_dram_and_follows_the_loads(store):
    # Each request takes an eighth of the DRAM.
    queue = [names(16, 100 * request) for request in range(12)]
    recent = names(200, 5000)
    for chain in (*queue, recent):
        put(store, chain)
    for chain in queue:
        assert store.prefetch([*chain, "absent"], wait=False) == len(chain)
    until(lambda: on_ssd(store, queue[0] + queue[1]) == 0)
    time.sleep(0.2)
    assert [on_ssd(store, chain) for chain in queue[2:]] == [16] * 10
    assert on_ssd(store, recent[-80:]) == 0
    for chain in queue:
        until(lambda chain=chain: on_ssd(store, chain) == 0)
        assert held(store, chain) == chain


@pytest.mark.parametrize("is_aborted", [True, False])
def test_a_stalled_queue_of_prefetches_gives_way_only_if_it_is_aborted(
    tmp_path, set_timing, is_aborted
):
    set_timing(unread_prefetch=3600)
    with kvstore.open(SPEC, dram=DRAM, ssd=tmp_path, ssd_capacity="64MiB", timeout_s=60) as store:
        chains = [names(16, 100 * request) for request in range(16)]
        for chain in (*chains, names(200, 5000)):
            put(store, chain)
        queue, later = chains[:12], chains[12:]
        for chain in queue:
            store.prefetch(chain, wait=False)
        until(lambda: on_ssd(store, queue[0] + queue[1]) == 0)
        set_timing(unread_prefetch=0)
        until(lambda: on_ssd(store, queue[-2] + queue[-1]) == 0, 30)
        assert all(on_ssd(store, chain) == 16 for chain in queue[2:-2])
        if not is_aborted:
            set_timing(unread_prefetch=3600)
        for chain in later if is_aborted else queue[:-2]:
            if is_aborted:
                store.prefetch(chain, wait=False)
            until(lambda chain=chain: on_ssd(store, chain) == 0, 30)
            assert held(store, chain) == chain


@pytest.mark.slow
def test_the_first_chunks_of_a_paged_load_do_not_push_the_last_off_a_full_tier(tmp_path):
    group = kvstore.KVGroup("full", layers=1, kv_heads=8, head_dim=128, dtype="float16")
    tiers = {"dram": "32MiB", "ssd": tmp_path, "ssd_capacity": "64MiB"}
    with kvstore.open(kvstore.GroupSpec("m", groups=[group]), timeout_s=60, **tiers) as store:
        pages = np.ones((400, 2, 8, 16, 128), np.float16)  # Each page takes 64 KiB.
        cache = store.register_groups({0: [pages]})
        chains = [store.keys([n] * 16 * blocks) for n, blocks in enumerate((400, 330, 330, 330))]
        for keys in chains:
            cache.save(keys, [kvstore.Span(0, 0, range(len(keys)))], tag=0)
            cache.fence()
            assert not cache.drain().failed_saves
        pages[:] = 0
        cache.load(chains[0], [kvstore.Span(0, 0, range(400))], tag=1)
        cache.fence()
        assert pages.all()


def test_a_layer_wise_load_of_three_times_the_dram_is_whole(tmp_path):
    spec = kvstore.BlockSpec("m", layers=2, kv_heads=8, head_dim=128, dtype="float16")
    with kvstore.open(spec, dram=DRAM, ssd=tmp_path, ssd_capacity="64MiB", timeout_s=60) as store:
        saved = np.random.default_rng(0).random((2, 200, 2, 8, 16, 128)).astype(np.float16)
        pages, keys = np.zeros_like(saved), store.keys(np.arange(200 * 16))
        for end in range(10, 200, 10):
            blocks = np.ascontiguousarray(saved[:, end - 10 : end].swapaxes(0, 1))
            assert store.put(keys[:end], blocks, skip_blocks=end - 10).ok
        load = store.register_paged(list(pages)).load_layers(keys, range(200))
        assert load.wait_layer(0) == 190
        assert np.array_equal(pages[0, :190], saved[0, :190])
        assert list(load.wait()) == [Status.OK] * 190 + [Status.MISS] * 10
        assert np.array_equal(pages[:, :190], saved[:, :190])


@pytest.mark.slow
def test_a_tenant_beyond_its_quota_does_not_lose_the_blocks_of_its_own_get(tmp_path, set_timing):
    set_timing(settling=0)
    tiers = {"dram": DRAM, "ssd": tmp_path / "ssd", "ssd_capacity": "32MiB", "policy": "lru"}
    with ExitStack() as stack:
        stack.callback((master := MasterProcess(tmp_path, f"--state={tmp_path}/state")).kill)
        node = stack.enter_context(NodeProcess(tmp_path, master=master.address, **tiers))
        words = ["tenants", "quota", "small", "--ssd", "4MiB", "--connect", master.address]
        assert CliRunner().invoke(app, words).exit_code == 0
        small, other = (
            stack.enter_context(
                kvstore.connect(node.address, replace(SPEC, tenant=name), timeout_s=60)
            )
            for name in ("small", "other")
        )
        until(lambda: small.usage().ssd_on)
        put(other, names(190))
        put(small, names(250))
        put(other, names(125, 1000))
        get_whole(small, names(250))
