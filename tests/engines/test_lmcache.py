"""Tests the LMCache L2 connector on real nodes. test_peers_lmcache.py runs LMCache itself."""

import select
from contextlib import closing

import numpy as np
import pytest
from nodes import MIB, NodeProcess, in_time, until

from kvstore.errors import InvalidArgument
from kvstore.integrations.lmcache import KvstoreL2Connector

KEYS = [f"model@01000100@0@{number:064x}" for number in range(4)]


def chunks(count=4, size=MIB, seed=0):
    return list(map(memoryview, np.random.default_rng(seed).integers(0, 256, (count, size), "u1")))


def finish(connector, task):
    """Waits for a task, and returns whether it succeeded and its result flags."""
    assert select.select([connector.event_fd()], [], [], 30)[0]
    ((ended, ok, error, flags),) = connector.drain_completions()
    assert (ended, bool(error)) == (task, not ok)
    assert not select.select([connector.event_fd()], [], [], 0)[0]
    return ok, flags


def test_chunks_come_back_to_another_server_until_they_are_deleted(cluster):
    saved, loaded = chunks(), chunks(seed=1)
    with closing(KvstoreL2Connector(address=cluster.master.address, replicas=2)) as first:
        assert finish(first, first.submit_batch_set(KEYS[1:], saved[1:])) == (True, [True] * 3)
    with closing(KvstoreL2Connector(address=cluster.master.address, weights="tuned")) as other:
        assert finish(other, other.submit_batch_exists(KEYS)) == (True, [False] * 4)
    with closing(KvstoreL2Connector(address=cluster.master.address)) as second:
        held = (True, [False, True, True, True])
        assert finish(second, second.submit_batch_exists(KEYS)) == held
        assert finish(second, second.submit_batch_delete(KEYS[:2])) == (True, [False, True])
        cluster.nodes[0].kill()
        assert finish(second, second.submit_batch_get(KEYS, loaded))[1] == [False] * 2 + [True] * 2
    assert loaded[2:] == saved[2:]


def test_what_lmcaches_keys_lack_is_warned_of_and_a_salt_can_be_required(node, caplog):
    KvstoreL2Connector(address=node.address).close()
    assert "cover neither the weights nor a request's LoRA adapter" in caplog.text
    salted = [f"{key}@sql-v1" for key in KEYS]
    with closing(KvstoreL2Connector(address=node.address, require_salt=True)) as strict:
        assert finish(strict, strict.submit_batch_set(KEYS, chunks())) == (False, [False] * 4)
        assert "a request has no cache_salt" in caplog.text
        mixed, saved, loaded = [KEYS[0], *salted[1:]], chunks(), chunks(seed=1)
        assert finish(strict, strict.submit_batch_set(mixed, saved))[1] == [False, True, True, True]
        assert finish(strict, strict.submit_batch_get(salted, loaded))[1] == [False, *[True] * 3]
        assert loaded[1:] == saved[1:]
        with closing(KvstoreL2Connector(address=node.address)) as other:
            assert finish(other, other.submit_batch_exists(KEYS))[1] == [False] * 4
            assert finish(other, other.submit_batch_set(KEYS, chunks()))[0]
        assert finish(strict, strict.submit_batch_exists(KEYS))[1] == [False] * 4


@pytest.mark.parametrize("size", [99, 101])
def test_a_chunk_of_another_size_is_no_hit(node, size):
    with closing(KvstoreL2Connector(address=node.address)) as connector:
        assert finish(connector, connector.submit_batch_set(KEYS, chunks(size=100)))[0]
        assert finish(connector, connector.submit_batch_get(KEYS, chunks(size=size)))[1] == [0] * 4


def test_eviction_takes_the_tail_of_a_prompt_first(tmp_path):
    with (
        NodeProcess(tmp_path, dram=16 * MIB) as node,
        closing(KvstoreL2Connector(address=node.address)) as connector,
    ):
        assert finish(connector, connector.submit_batch_set(KEYS, chunks()))[0]
        seen = []
        for number in range(32):
            assert finish(connector, connector.submit_batch_set([str(number)], chunks(1)))[0]
            seen.append(finish(connector, connector.submit_batch_exists(KEYS))[1])
    assert all(held == sorted(held, reverse=True) for held in seen)
    assert any(0 < sum(held) < 4 for held in seen)


@pytest.mark.deadline
def test_every_task_ends_in_time_while_the_node_hangs_or_is_dead(node, caplog):
    def assert_misses():
        for submit in (
            lambda: connector.submit_batch_get(KEYS, chunks()),
            lambda: connector.submit_batch_exists(KEYS),
            lambda: connector.submit_batch_set(["other"], chunks(1)),
            lambda: connector.submit_batch_delete(["other"]),
        ):
            assert not any(in_time(lambda submit=submit: finish(connector, submit()), 1)[1])

    with closing(KvstoreL2Connector(address=node.address, timeout_s=1)) as connector:
        until(lambda: finish(connector, connector.submit_batch_set(KEYS, chunks()))[0])
        with node.paused():
            assert_misses()
        until(lambda: all(finish(connector, connector.submit_batch_exists(KEYS))[1]))
        node.kill()
        assert_misses()
    assert caplog.text.count("no answer, so") == 1


@pytest.mark.parametrize(
    ("params", "said"),
    [
        ({}, 'adapter_params has no "address"'),
        ({"adress": "127.0.0.1:1"}, "has adress; known: address,"),
        ({"address": 7400}, "pass text"),
        ({"address": "127.0.0.1:1", "timeout_s": "long"}, "timeout_s"),
        ({"address": "127.0.0.1:1", "replicas": 0}, "replicas"),
    ],
)
def test_a_wrong_option_is_named(params, said, monkeypatch):
    monkeypatch.delenv("KVSTORE_ADDRESS", raising=False)
    with pytest.raises(InvalidArgument, match=said):
        KvstoreL2Connector(**params)


def test_a_save_that_has_queued_too_long_does_not_read_its_buffers(node, monkeypatch, caplog):
    with closing(KvstoreL2Connector(address=node.address)) as connector:
        with monkeypatch.context() as patched:
            patched.setattr("kvstore.integrations.lmcache.QUEUED_S_MAX", -1)
            assert not finish(connector, connector.submit_batch_set(KEYS, chunks()))[0]
        assert finish(connector, connector.submit_batch_exists(KEYS)) == (True, [False] * 4)
    assert "in the queue" in caplog.text


def test_lookups_and_failed_loads_count_in_the_hit_ratio(node):
    with closing(KvstoreL2Connector(address=node.address)) as connector:
        assert finish(connector, connector.submit_batch_set(KEYS[:3], chunks(3, 100)))[0]
        assert finish(connector, connector.submit_batch_exists(KEYS))[1] == [1, 1, 1, 0]
        assert finish(connector, connector.submit_batch_delete(KEYS[2:]))[1] == [1, 0]
        assert finish(connector, connector.submit_batch_get(KEYS, chunks(4, 100)))[0]
        assert connector._store.demand().hit_ratio == 0.5
