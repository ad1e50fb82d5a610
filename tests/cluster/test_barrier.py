"""Tests the barrier with which other tests wait for background work (tests/support/barrier.py)."""

import pytest
from pool import BLOCK_BYTES, Pool, put, read

from kvstore.cli.tenants import call


@pytest.mark.slow
def test_the_master_has_the_latest_usage_and_counters_after_a_barrier(tmp_path, set_timing):
    set_timing(orders_poll=0.3, maintenance_idle=3600)
    with Pool(tmp_path) as pool:
        pool.node("", 64)
        store, other = pool.store(), pool.store()
        for chain in range(1, 4):
            put(store, chain, 1)  # A put this small does not hasten the report of the usage.
            assert read(store, chain, 1) == 1
            pool.barrier(store)
            (space,) = call(pool.master.address, b"", {"do": "list"})["namespaces"]
            assert space["dram_bytes"] == chain * BLOCK_BYTES
            assert sum(other.demand().hit_tokens.values()) == chain * 16
