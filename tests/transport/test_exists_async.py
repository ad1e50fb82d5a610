"""Tests the core's `exists_async`, which schedulers use to look up keys that are not a chain."""

from pathlib import Path

import numpy as np
import pytest
from builders import ANY, blocks
from nodes import CALL_TIMEOUT_S, MasterProcess, NodeProcess, in_time, until

import kvstore
from kvstore import _core
from kvstore.transfer import Transfer

EVERY_OTHER = bytes([0, 1] * 3)
PATIENT = {"timeout_s": CALL_TIMEOUT_S, "match_timeout_s": CALL_TIMEOUT_S}


def start(store, keys):
    transfer = Transfer(store._transfers, None, lambda done: (done.held,))
    store._native.exists_async(store._resolve(keys)[0], transfer)
    return transfer


def held(store, keys):
    return start(store, keys).wait(CALL_TIMEOUT_S)[0]


def put_every_other(store):
    keys = list("abcdef")
    assert store.put(keys[1::2], blocks(range(3), 4096), chain=False).ok
    return keys


@pytest.mark.parametrize("way", ["local", "shm", "tcp", "ucx"], indirect=True)
def test_each_key_is_answered_also_behind_a_miss(way):
    with way.opened() as store:
        keys = put_every_other(store)
        transfer = start(store, keys)
        assert transfer.done() or not way.local
        assert transfer.wait(CALL_TIMEOUT_S) == (EVERY_OTHER,)
        assert held(store, []) == b""


def test_the_version_follows_a_clear_by_another_client(tmp_path: Path):
    with (
        NodeProcess(tmp_path) as node,
        kvstore.connect(node.address, ANY, **PATIENT) as store,
        kvstore.connect(node.address, ANY, **PATIENT) as other,
    ):
        version = other.clear()
        assert store._native.version() < version
        assert held(store, ["a"]) == b"\0"
        assert store._native.version() == version


@pytest.mark.deadline
def test_a_frozen_or_dead_node_gives_none_within_the_deadline_of_a_match(tmp_path: Path):
    with (
        NodeProcess(tmp_path) as node,
        kvstore.connect(node.address, ANY, timeout_s=30, match_timeout_s=0.1) as store,
    ):
        with node.paused():
            assert in_time(lambda: held(store, ["a"])) is None
        until(lambda: held(store, ["a"]) == b"\0")
        node.kill()
        assert held(store, ["a"]) is None


def test_a_cluster_answers_with_its_master_or_without(tmp_path: Path):
    master = MasterProcess(tmp_path)
    with (
        NodeProcess(tmp_path, master=master.address) as node,
        kvstore.connect(master.address, ANY, **PATIENT) as store,
    ):
        until(lambda: store.usage().pool_bytes > 0)
        keys = put_every_other(store)
        before = _core.nodes_at(master.address, b"", 10**10)[1]
        assert held(store, keys) == EVERY_OTHER
        after = _core.nodes_at(master.address, b"", 10**10)[1]
        # An existence check does not affect the hit ratio.
        assert after["requested"] == before["requested"]
        master.kill()
        assert held(store, keys) == EVERY_OTHER
        assert store.get(["b"], np.empty((1, 4096), np.uint8)).ok
        node.kill()
        until(lambda: held(store, keys) is None)
