"""Tests that kvstore/sizing.py estimates between 1 and 1.5 times the daemons' real heap use.

Payloads are tiny, because the bookkeeping depends only on the numbers of shards and checksums.
"""

import os
from pathlib import Path
from unittest import mock

import pytest
from footprint import CHAIN_BLOCKS, fill, heap_bytes, peak_heap_bytes, tiny_spec
from nodes import MIB, Holder, NodeProcess, until
from pool import Pool

import kvstore
from kvstore import sizing

SLOT_HEADER_BYTES = 64  # Slot headers are in shared memory, not on the heap.


def shape_of(spec):
    return sizing.BlockShape(spec.block_bytes, 2 * spec.layers, spec.world_size)


def is_manifest(descriptor):
    return descriptor.readlink().name.startswith("memfd:kvstore-manifest")


def assert_covers(formula, measured, fixed=0):
    """Asserts that the estimate is close. `fixed` allows for overhead unrelated to block count."""
    assert measured - fixed <= formula <= 1.5 * measured


def test_the_reference_shape_is_that_of_its_model():
    form = {"layers": 80, "kv_heads": 8, "head_dim": 128, "world_size": 8}
    for tokens in (16, 64):
        spec = kvstore.BlockSpec("m", dtype="float16", block_tokens=tokens, **form)
        assert shape_of(spec) == sizing.reference_shape(tokens)


@pytest.mark.slow
@pytest.mark.parametrize("policy", ["adaptive", pytest.param("lru", marks=pytest.mark.long)])
def test_a_pool_and_its_manifest_cost_what_the_formula_says(tmp_path, policy):
    spec, chains = tiny_spec(), 60
    with (
        Holder(tmp_path) as holder,
        NodeProcess(tmp_path, dram=200 * MIB, policy=policy, keep_pool=holder.path) as node,
    ):
        with kvstore.connect(node.address, spec, timeout_s=30) as store:
            fill(store, range(10))
            # The hit-ratio curve allocates some MiB once, when it simulates the first lookups.
            until(lambda: store.demand().curve.blocks > 9 * CHAIN_BLOCKS)
            before = heap_bytes(node)
            fill(store, range(10, 10 + chains))
            table = heap_bytes(node) - before + SLOT_HEADER_BYTES * chains * CHAIN_BLOCKS
        node.stop()
        files = Path(f"/proc/{holder.pid}/fd").iterdir()
        [manifest] = [file.stat().st_size for file in files if is_manifest(file)]
    shape, held = shape_of(spec), chains * CHAIN_BLOCKS * spec.block_bytes
    plan = sizing.PLAN_BLOCK_BYTES * chains * CHAIN_BLOCKS if policy == "adaptive" else 0
    rounding = 4 * MIB  # The measured heap varies between runs, in steps of about 2 MiB.
    assert_covers(sizing.dram_bookkeeping_bytes(shape, held, kept=False) + plan, table, rounding)
    both = table + manifest * chains // (10 + chains)
    assert_covers(sizing.dram_bookkeeping_bytes(shape, held) + plan, both, rounding)


@pytest.mark.slow
def test_a_block_on_ssd_costs_no_memory_for_its_checksums(tmp_path):
    heaps, chains = [], 50
    tiers = {"dram": 8 * MIB, "ssd": tmp_path / "ssd", "ssd_capacity": "512MiB", "policy": "lru"}
    with NodeProcess(tmp_path, **tiers) as node:
        for filled in (range(10), range(10, 10 + chains)):
            with kvstore.connect(node.address, tiny_spec(), timeout_s=60) as store:
                fill(store, filled)
            node.stop()
            node.start()  # The new process has no write buffers.
            heaps.append(heap_bytes(node))
    assert 50 < (heaps[1] - heaps[0]) / (chains * CHAIN_BLOCKS) <= 300


@pytest.mark.long
@pytest.mark.parametrize("checksums", [160, 2])
def test_a_full_ssd_costs_what_the_formula_says_through_restarts(tmp_path, checksums):
    """After the restart, other threads replace every restored block."""
    spec, folders = tiny_spec(checksums), [str(tmp_path / name) for name in "abcdef"]
    # In a smaller tier, the fixed cost of the threads' malloc arenas would hide the cost per block.
    chains, capacity = 830, 500 * MIB
    formula = sizing.ssd_bookkeeping_bytes(shape_of(spec), len(folders) * capacity)
    buffers = len(folders) * 4 * 4 * MIB  # Each disk has up to four 4 MiB regions in memory.
    # This setting gives each thread its own malloc arena, as on a host with many CPUs.
    many_cpus = {"MALLOC_ARENA_MAX": "256"}
    with (
        mock.patch.dict(os.environ, many_cpus),
        NodeProcess(tmp_path, dram=4 * MIB, ssd=folders, ssd_capacity=capacity) as node,
    ):
        empty = heap_bytes(node)
        with kvstore.connect(node.address, spec, timeout_s=60) as store:
            fill(store, range(chains))
        node.stop()
        peak = peak_heap_bytes(node, node.start)
        with kvstore.connect(node.address, spec, timeout_s=60) as store:
            for chain in range(chains, 2 * chains):
                fill(store, range(chain, chain + 1))
                peak = max(peak, heap_bytes(node))
    assert_covers(formula, peak - empty, buffers + 8 * MIB)


@pytest.mark.long
@pytest.mark.parametrize(
    ("policy", "ranks"), [("lru", 1), ("lru", 8), ("adaptive", 1), ("adaptive", 4)]
)
def test_a_masters_index_costs_what_the_formula_says(tmp_path, policy, ranks):
    """The test puts twice the node's capacity, so the index also sees evictions."""
    spec, mib = tiny_spec(2, ranks), 16 * (1 + ranks)
    with Pool(tmp_path) as pool:
        pool.node("", mib, policy=policy)
        store = pool.store(spec=spec, transport="auto", timeout_s=60)
        # The pool's smallest allocation is 64 bytes.
        empty, shards = heap_bytes(pool.master), mib * MIB // 64
        fill(store, range(2 * shards // ranks // CHAIN_BLOCKS), ranks)
        held = store.usage().blocks * spec.block_bytes
        formula = sizing.index_bytes(shape_of(spec), held, adaptive=policy == "adaptive")
        assert_covers(formula, heap_bytes(pool.master) - empty, 16 * MIB)
        assert empty < sizing.MASTER_BYTES / 4
