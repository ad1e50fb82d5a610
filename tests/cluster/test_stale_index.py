"""Tests puts while the master's index still lists blocks that a node has dropped."""

from contextlib import contextmanager

import numpy as np
import pytest
from nodes import MIB, NodeProcess, until
from pool import Pool
from relay import Relay

import kvstore
from kvstore import Status

SPEC = kvstore.BlockSpec("stale", block_bytes=64)
# A put chooses among the listed nodes at random, so each test puts many blocks, one at a time.
NUM_MOVED = 32


def values(count, value):
    return np.full((count, 64), value, np.uint8)


@contextmanager
def moved_blocks(folder, num_prefix, replicas):
    """Moves a prompt's last blocks to another node, and delays the old node's report of that.

    Yields a client of the cluster, the prompt's keys, and the address of a third, empty node.
    """
    with (
        Pool(folder) as pool,
        Relay(pool.master.address) as link,
        NodeProcess(folder, master=link.address, dram=16 * MIB) as old,
    ):
        new, empty = pool.node(""), pool.node("")
        at_old, at_new = pool.store(old.address, SPEC), pool.store(new.address, SPEC)
        store = pool.store(spec=SPEC, replicas=replicas)
        keys = store.keys(range(16 * (num_prefix + NUM_MOVED)))
        for direct in (at_old, at_new):
            assert direct.put(keys, values(len(keys), 1)).ok
        until(lambda: list(store.match_prefix(keys).by_node.values()) == [len(keys)] * 2)
        link.freeze()
        assert at_old.remove(keys[num_prefix:]) == NUM_MOVED
        yield store, keys, empty.address
        link.thaw()


@pytest.mark.parametrize("num_prefix", [0, 256], ids=["short prefix", "long prefix"])
def test_a_put_finds_a_block_on_any_listed_node(tmp_path, num_prefix):
    with moved_blocks(tmp_path, num_prefix, replicas=1) as (store, keys, empty):
        for depth in range(num_prefix, len(keys)):
            result = store.put(keys[: depth + 1], values(1, 2), skip_blocks=depth, node=empty)
            assert list(result) == [Status.EXISTS]


def test_a_put_counts_only_the_replicas_that_exist(tmp_path):
    with moved_blocks(tmp_path, 0, replicas=2) as (store, keys, _):
        result = store.put(keys, values(len(keys), 2))
        assert (result.count(Status.EXISTS), result.replicas) == (len(keys), 1)
