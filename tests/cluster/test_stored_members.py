"""Tests that with stored membership, returning nodes lose removed blocks and keep all others.

Every cluster here has a token, and its clients belong to a tenant with a quota.
"""

import json
import socket
from contextlib import ExitStack

import pytest
from builders import write_private
from nodes import MIB, until
from pool import BLOCK_BYTES, CHAIN_BLOCKS, bytes_of, keys_of, put, read
from stored import ALICE, SECRET, TIMEOUT_S, Stored, members, on_etcd, readiness, succeeds

import kvstore
from kvstore.integrations.mooncake import ReplicateConfig

pytestmark = pytest.mark.slow

MISSED_KEYS_MAX = 16384


@pytest.fixture
def cluster(request, tmp_path, monkeypatch, set_timing):
    set_timing(join_again=0.1, settling=0.5, etcd_sync=0.1)
    monkeypatch.setenv("KVSTORE_TOKEN_FILE", str(write_private(tmp_path / "alice", ALICE.decode())))
    monkeypatch.setenv("KVSTORE_MOONCAKE_TIMEOUT_S", str(TIMEOUT_S))
    with Stored(tmp_path, getattr(request, "param", "state")) as made:
        yield made


def at(node, **more):
    return ReplicateConfig(preferred_segment=node.address, **more)


def test_a_frozen_node_is_not_taken_for_dead(cluster):
    frozen, _ = cluster.node("a"), cluster.node("b", ssd=True)
    store, hasty = cluster.store(replicas=2), cluster.hasty()
    assert put(store, 1).replicas == 2
    keys = keys_of(store, 1)
    with frozen.paused():
        with pytest.raises(kvstore.NodeUnavailable):
            hasty.remove(keys)
        until(lambda: all(members(each)[frozen.address]["suspect"] for each in cluster.masters))
        with pytest.raises(kvstore.NodeUnavailable):
            hasty.remove(keys)
        cluster.restart_masters()
        with pytest.raises(kvstore.NodeUnavailable):
            cluster.hasty().remove(keys)
    until(lambda: succeeds(lambda: store.remove(keys)))
    assert [cluster.store(node.address).list() for node in cluster.nodes] == [[], []]


@pytest.mark.parametrize(
    ("cluster", "tier", "restart"),
    [("state", "kept", False), ("state", "ssd", True), ("etcd", "kept", True)],
    indirect=["cluster"],
)
def test_an_unpin_ends_the_pin_of_a_node_that_is_away(cluster, tier, restart):
    node, store = cluster.node("a", **{tier: True}), cluster.store()
    for chain in (1, 2):
        put(store, chain)
        assert store.pin(keys_of(store, chain), keep=True) == CHAIN_BLOCKS
    assert node.stop() == 0
    cluster.node("b")
    store.unpin(keys_of(store, 1))
    if restart:
        cluster.restart_masters()
    cluster.start(node)
    direct = cluster.store(node.address)
    assert [read(direct, chain) for chain in (1, 2)] == [CHAIN_BLOCKS] * 2
    assert [direct.unpin(keys_of(direct, chain)) for chain in (1, 2)] == [0, CHAIN_BLOCKS]


@pytest.mark.parametrize(
    ("cluster", "tiers", "moves"),
    [
        ("etcd", "ssd", True),
        ("etcd", "kept", False),
        ("state", "ssd", False),
        ("state", "ssd kept", True),
    ],
    indirect=["cluster"],
)
def test_a_forgotten_node_returns_with_all_but_what_was_removed(cluster, tiers, moves):
    node = cluster.node("a", **dict.fromkeys(tiers.split(), True))
    store, cleared, objects = cluster.store(), cluster.store(model="cleared"), cluster.objects()
    for each, chain in ((store, 1), (store, 2), (cleared, 3)):
        put(each, chain)
    assert objects.put("upserted", b"old") == objects.put("other", b"stays") == 0
    assert node.stop() == 0
    cluster.node("b")
    cluster.forget(node)
    store.remove(keys_of(store, 1))
    cluster.restart_masters()
    until(lambda: succeeds(cleared.clear))
    assert cluster.objects().upsert("upserted", b"new") == 0
    cluster.restart_masters()
    if moves:
        node.addresses = ["127.0.0.1:0"]
    cluster.start(node)
    direct = cluster.store(node.address)
    assert [read(direct, chain) for chain in (1, 2)] == [0, CHAIN_BLOCKS]
    assert read(cluster.store(node.address, model="cleared"), 3) == 0
    there = cluster.objects(node.address)
    assert (there.get("upserted"), there.get("other")) == (b"", b"stays")
    until(lambda: read(store, 2) == CHAIN_BLOCKS and objects.get("upserted") == b"new")
    # The node is a member again, so the removal reaches it.
    assert store.remove(keys_of(store, 2)) == CHAIN_BLOCKS
    assert direct.list() == []


@pytest.mark.parametrize(
    ("cluster", "tier", "overflows"),
    [("etcd", "ssd", True), ("state", "kept", False)],
    indirect=["cluster"],
)
def test_too_many_missed_keys_cost_only_their_namespace(cluster, tier, overflows):
    node = cluster.node("a", **{tier: True})
    busy, calm = cluster.store(), cluster.store(model="calm")
    for each, chain in ((busy, 1), (calm, 2), (calm, 3)):
        put(each, chain)
    assert node.stop() == 0
    other = cluster.node("b")
    put(busy, 4, node=other.address)
    cluster.forget(node)
    calm.remove(keys_of(calm, 2))
    busy.remove(keys_of(busy, 9, MISSED_KEYS_MAX + 1 if overflows else MISSED_KEYS_MAX // 2))
    cluster.restart_masters()
    cluster.start(node)
    direct = cluster.store(node.address, model="calm")
    assert [read(direct, chain) for chain in (2, 3)] == [0, CHAIN_BLOCKS]
    assert read(cluster.store(node.address), 1) == (0 if overflows else CHAIN_BLOCKS)
    assert read(cluster.store(other.address), 4) == CHAIN_BLOCKS


def test_a_tenants_writing_gets_its_two_replicas(cluster):
    nodes = [cluster.node(host, ssd=True, kept=True) for host in "ab"]
    store = cluster.store(replicas=2)
    with store.writing(keys_of(store, 1)) as writing:
        writing.part(0, bytes_of(1))
    assert writing.result.ok
    for direct in [cluster.store(node.address) for node in nodes]:
        until(lambda direct=direct: read(direct, 1) == CHAIN_BLOCKS)


def test_a_dry_run_counts_what_a_drain_saves_and_the_drained_node_leaves(cluster):
    node, other = cluster.node("a", ssd=True), cluster.node("b", ssd=True)
    store = cluster.store()
    assert put(cluster.store(replicas=2), 0, node=node.address).replicas == 2
    direct = cluster.store(node.address)
    for chain in range(1, 4):
        put(direct, chain)
    held = 4 * CHAIN_BLOCKS
    only_here = held - CHAIN_BLOCKS

    def dry_run():
        done = cluster.run("drain", node.address, "--dry-run", "--json")
        found = json.loads(done.stdout)
        return done.returncode, *map(found.get, ("blocks", "only_here", "only_here_bytes"))

    assert dry_run() == (1, held, only_here, only_here * BLOCK_BYTES)
    done = cluster.run("drain", node.address, "--json")
    assert done.returncode == 0, done.stderr
    assert json.loads(done.stdout) == {"moved": only_here, "left": CHAIN_BLOCKS, "only_here": 0}
    assert dry_run() == (0, held, 0, 0)
    assert node.stop() == 0
    until(lambda: all(list(members(each)) == [other.address] for each in cluster.masters))
    assert len(store.list()) == held
    cluster.restart_masters()
    assert cluster.store().remove(keys_of(store, 0)) == CHAIN_BLOCKS


@on_etcd
def test_kept_blocks_wait_for_etcd_and_their_node_is_not_ready(cluster):
    node = cluster.node("a", kept=True)
    put(cluster.store(), 1)
    assert node.stop() == 0
    cluster.etcd.kill()
    joined = node.log().count("joined")
    node.start()
    until(lambda: node.log().count("joined") >= joined + len(cluster.masters))
    until(lambda: readiness(node))
    assert readiness(node) != "ok"
    assert read(cluster.store(node.address, token=SECRET), 1) == 0
    # The node hands over its pool even though it has not served from it yet.
    assert node.stop() == 0
    node.start()
    until(lambda: readiness(node))
    assert readiness(node) != "ok"
    cluster.etcd.start()
    cluster.wait_for(node)
    assert read(cluster.store(), 1) == CHAIN_BLOCKS


@pytest.mark.parametrize("fault", ["taken port", "missing disk"])
def test_a_start_that_fails_leaves_the_pool(cluster, fault):
    node = cluster.node("a", ssd=True, kept=True)
    put(cluster.store(), 1)
    assert node.stop() == 0
    disk = cluster.folder / "ssd-a"
    with ExitStack() as broken:
        if fault == "taken port":
            host, _, port = node.address.partition(":")
            broken.enter_context(socket.create_server((host, int(port))))
        else:
            broken.callback(disk.rename(disk.with_name("unmounted")).rename, disk)
            disk.symlink_to(cluster.folder / "no" / "disk")
            broken.callback(disk.unlink)
        with pytest.raises(AssertionError, match="the node did not start"):
            node.start()
    cluster.start(node)
    direct = cluster.store(node.address)
    assert direct.usage().kept_blocks == read(direct, 1) == CHAIN_BLOCKS


def test_an_upsert_keeps_a_hard_pin_and_one_that_is_too_large_the_old_value(cluster):
    first, second = cluster.node("a", kept=True), cluster.node("b", kept=True)
    objects = cluster.objects()
    assert objects.put("key", b"old", at(first, with_hard_pin=True)) == 0
    assert first.stop() == 0
    cluster.start(first)
    until(lambda: objects.get("key") == b"old")
    assert objects.upsert("key", b"new", at(second, replica_num=2)) == 0
    assert objects.upsert("key", bytes(32 * MIB)) < 0
    for node in (first, second):
        direct = cluster.store(node.address)
        assert direct.usage().pinned_blocks == 1
        for chain in range(20):  # Put more than the node's DRAM holds.
            put(direct, chain)
        assert cluster.objects(node.address).get("key") == b"new"
