"""Tests that startup streams the SSD journals in chunks, on several threads, with no second
copy.
"""

import pytest
from footprint import CHAIN_BLOCKS, chain_of, fill, heap_bytes, peak_heap_bytes, tiny_spec
from nodes import NodeProcess
from ssd_blocks import MIB, SPEC, held, names, put

import kvstore
from kvstore import _core, journal


@pytest.mark.slow
def test_a_restart_needs_little_more_heap_than_it_keeps(tmp_path):
    folders, chains = [str(tmp_path / name) for name in "ab"], 60
    with NodeProcess(tmp_path, ssd=folders, ssd_capacity=160 * MIB) as node:
        empty = heap_bytes(node)
        with kvstore.connect(node.address, tiny_spec(), timeout_s=30) as store:
            fill(store, range(chains))
        assert node.stop() == 0
        peak = peak_heap_bytes(node, node.start)
        # The journals reach the restoring threads in six batches of 1 MiB.
        batches = min(max(len(folders), _core.usable_cpus("")), 6) * MIB
        assert peak - empty <= 1.2 * (heap_bytes(node) - empty) + batches
        # Check an absolute bound too, because a freed copy may stay resident and hide the peak.
        assert peak - empty <= 250 * chains * CHAIN_BLOCKS + batches
        with kvstore.connect(node.address, tiny_spec(), timeout_s=30) as store:
            assert store.usage().ssd_blocks == chains * CHAIN_BLOCKS
            assert store.prefetch(chain_of(store, 0)) == CHAIN_BLOCKS
            assert store.usage().corrupt == 0


@pytest.mark.parametrize("disks", [1, 2])
def test_the_smallest_pieces_on_many_threads_restore_the_same(tmp_path, monkeypatch, disks):
    """At 300 MiB every four regions merge into one, so they must be restored in the same chunk."""
    monkeypatch.setattr(journal, "_PIECE_BYTES", 1)
    monkeypatch.setattr(_core, "usable_cpus", lambda _: 5)
    folders, wanted = [tmp_path / str(disk) for disk in range(disks)], names(300)
    options = {"dram": "4MiB", "ssd": folders, "timeout_s": 30}
    with kvstore.open(SPEC, ssd_capacity="40MiB", **options) as store:
        put(store, wanted)
    for capacity in ("40MiB", "48MiB", "300MiB", "300MiB", "100MiB"):
        with kvstore.open(SPEC, ssd_capacity=capacity, **options) as store:
            store.audit()
            assert store.usage().ssd_blocks == len(wanted)
            assert held(store, names(300)) == wanted
            assert store.remove(wanted[::11]) == len(wanted[::11])
            del wanted[::11]


def test_an_error_on_a_restoring_thread_ends_the_start(tmp_path, monkeypatch):
    def fail(*_):
        raise MemoryError

    options = {"dram": "4MiB", "ssd": tmp_path, "ssd_capacity": "32MiB"}
    with kvstore.open(SPEC, **options) as store:
        put(store, names(100))
    monkeypatch.setattr(_core.Node, "ssd_restore", fail)
    with pytest.raises(MemoryError):
        kvstore.open(SPEC, **options)
