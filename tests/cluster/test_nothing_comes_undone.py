"""Tests that another client's unpin, a copied disk or a second master undoes no completed call."""

import shutil
import socket
import subprocess
import sys
import time
from contextlib import ExitStack, contextmanager

import pytest
from barrier import barrier
from builders import same_package, write_private
from nodes import Holder, MasterProcess, NodeProcess, until
from pool import BLOCK_BYTES, CHAIN_BLOCKS, SPEC, keys_of, on_host, put, read
from releases import package_of
from stored import ALICE, SECRET, TIMEOUT_S, Stored, members, readiness, succeeds

import kvstore
from kvstore.cli.tenants import call
from kvstore.integrations.mooncake import ReplicateConfig, SoftPinAction

pytestmark = pytest.mark.slow

OUTDATED = "another copy of this SSD folder has served"
on_both = pytest.mark.parametrize("cluster", ["state", "etcd"], indirect=True)


@pytest.fixture
def cluster(request, tmp_path, set_timing):
    set_timing(join_again=0.1, settling=0.5, etcd_sync=0.1)
    with Stored(tmp_path, getattr(request, "param", "state")) as made:
        yield made


# ---- pins


@pytest.mark.parametrize("way", ["ssd", "kept pool", "ssd and a stop"])
def test_a_put_keeps_the_old_pin_that_its_node_has_yet_to_restore(cluster, way):
    node = cluster.node("a", ssd=way != "kept pool", kept=way == "kept pool")
    store = cluster.store(node.address)
    put(store, 1)
    assert store.pin(keys_of(store, 1), keep=True) == CHAIN_BLOCKS
    assert node.stop() == 0
    cluster.masters[0].kill()
    node.start()
    put(cluster.store(node.address, token=SECRET.decode()), 1)
    if way == "ssd and a stop":
        assert "cannot save memory" not in node.log()
        assert node.stop() == 0
        assert "cannot save memory" in node.log()
        node.start()
    cluster.masters[0].start()
    cluster.wait_for(node)
    store = cluster.store(node.address, token=SECRET.decode())
    until(lambda: sum(block.kept for block in store.list()) == CHAIN_BLOCKS)
    assert read(store, 1) == CHAIN_BLOCKS
    store.audit()


@pytest.mark.parametrize("way", ["ssd", "kept"])
def test_an_unpin_at_a_node_fails_until_that_node_has_restored_its_pins(cluster, way):
    node = cluster.node("a", **{way: True})
    store = cluster.store(node.address)
    put(store, 1)
    assert store.pin(keys_of(store, 1), keep=True) == CHAIN_BLOCKS
    assert node.stop() == 0
    cluster.masters[0].kill()
    node.start()
    store = cluster.store(node.address, token=SECRET.decode())
    with pytest.raises(kvstore.NodeUnavailable, match="has yet to restore the pins"):
        store.unpin(keys_of(store, 1))
    cluster.masters[0].start()
    cluster.wait_for(node)
    until(lambda: succeeds(lambda: store.unpin(keys_of(store, 1))))
    assert pinned_at(cluster, node) == 0


def test_a_kept_pool_does_not_restore_a_name_whose_newer_value_was_evicted(cluster):
    node = cluster.node("a", kept=True)
    old, new = b"o" * BLOCK_BYTES, b"n" * BLOCK_BYTES
    names = ["replaced", "repeated"]
    assert cluster.store(node.address).put(names, [old, old], chain=False).ok
    assert node.stop() == 0
    cluster.masters[0].kill()
    node.start()
    store = cluster.store(node.address, token=SECRET.decode())
    assert store.put(names, [new, old], chain=False).ok
    for chain in range(32):  # These chains are twice as large as the pool.
        put(store, chain)
    assert not store.exists(names).any()
    cluster.masters[0].start()
    cluster.wait_for(node)
    assert store.exists(names).tolist() == [False, True]
    store.audit()


@pytest.mark.parametrize("cluster", ["etcd"], indirect=True)
def test_ending_timed_pins_reaches_the_soft_pins_of_a_waiting_pool(cluster, monkeypatch):
    monkeypatch.setenv(
        "KVSTORE_TOKEN_FILE", str(write_private(cluster.folder / "alice", ALICE.decode()))
    )
    node = cluster.node("a", kept=True)
    objects = cluster.objects(node.address)
    assert objects.put("soft", b"x", ReplicateConfig(soft_pin_action=SoftPinAction.ENABLE)) == 0
    objects.close()
    assert pinned_at(cluster, node) == 1
    assert node.stop() == 0
    cluster.etcd.kill()
    cluster.restart_masters()
    node.start()
    until(lambda: "kept pool waits" in node.log())
    master = cluster.masters[0].address
    unpin = ("namespaces", "unpin", "--tenant", "alice", "--connect", master)
    until(lambda: cluster.run(*unpin).returncode == 0)
    barrier(masters=[master], token=SECRET, copies=False)
    cluster.etcd.start()
    cluster.wait_for(node)
    assert cluster.objects().get("soft") == b"x"
    assert pinned_at(cluster, node) == 0


def pinned_at(cluster, node):
    return cluster.store(node.address).usage().pinned_blocks


def test_a_sessions_unpin_beside_a_frozen_node_leaves_the_kept_pins(cluster):
    node, owner, other = cluster.node("a"), cluster.store(), cluster.store(timeout_s=2)
    put(owner, 1)
    keys = keys_of(owner, 1)
    assert owner.pin(keys, keep=True) == other.pin(keys) == CHAIN_BLOCKS
    with node.paused():
        until(lambda: members(cluster.masters[0])[node.address]["suspect"])
        other.unpin(keys)
    assert "missed/" not in (cluster.folder / "state.json").read_text()
    cluster.wait_for(node)
    other.close()
    assert owner.unpin(keys) == CHAIN_BLOCKS


def test_a_sessions_unpin_needs_only_its_nodes_and_leaves_a_later_replicas_kept_pin(cluster):
    first, second = cluster.node("a"), cluster.node("b")
    store, at_second = cluster.store(), cluster.store(second.address)
    put(store, 1, node=first.address)
    keys = keys_of(store, 1)
    assert store.pin(keys) == CHAIN_BLOCKS
    put(at_second, 1)
    assert at_second.pin(keys, keep=True) == CHAIN_BLOCKS
    with cluster.masters[0].paused():
        assert store.unpin(keys) == CHAIN_BLOCKS
    assert [pinned_at(cluster, node) for node in (first, second)] == [0, CHAIN_BLOCKS]
    # The store has no session pin left, so this unpin releases the persistent pin.
    assert store.unpin(keys) == CHAIN_BLOCKS
    assert pinned_at(cluster, second) == 0


@pytest.mark.parametrize("through_master", [False, True])
@pytest.mark.parametrize("release", [None, pytest.param("0.4.0", marks=pytest.mark.long)])
def test_the_unpin_of_a_pin_that_has_ended_with_its_node_leaves_the_kept_pin(
    cluster, through_master, release
):
    node = cluster.node("a", by_command=True, package=release and package_of(release))
    other = cluster.store("" if through_master else node.address)
    put(other, 1)
    keys = keys_of(other, 1, CHAIN_BLOCKS + 1)
    assert other.pin(keys) == CHAIN_BLOCKS
    node.kill()
    cluster.start(node)
    owner = cluster.store(node.address)
    put(owner, 1, CHAIN_BLOCKS + 1)
    assert owner.pin(keys, keep=True) == CHAIN_BLOCKS + 1
    until(lambda: read(other, 1) == CHAIN_BLOCKS)
    assert other.unpin(keys) == 1  # `other` had not pinned the last block.
    assert owner.usage().pinned_blocks == CHAIN_BLOCKS


@pytest.mark.parametrize("way", ["local", "tcp"])
@pytest.mark.parametrize("removes_itself", [False, True])
def test_a_pin_takes_its_unpin_unless_its_own_store_has_removed_the_block(
    tmp_path, way, removes_itself
):
    with NodeProcess(tmp_path) as node:
        opened = (
            kvstore.open(SPEC, dram="8MiB")
            if way == "local"
            else kvstore.connect(node.address, SPEC, timeout_s=TIMEOUT_S)
        )
        with opened as owner, owner.attach(SPEC) as other:
            put(owner, 1)
            keys = keys_of(owner, 1)
            assert other.pin(keys) == CHAIN_BLOCKS
            assert (other if removes_itself else owner).remove(keys) == CHAIN_BLOCKS
            put(owner, 1)
            assert owner.pin(keys, keep=True) == CHAIN_BLOCKS
            ended = [other.unpin(keys), other.unpin(keys)]
    assert ended == ([CHAIN_BLOCKS, 0] if removes_itself else [0, CHAIN_BLOCKS])


@pytest.mark.long
def test_the_end_of_a_refused_soft_pin_at_an_older_node_sends_no_unpin(cluster, monkeypatch):
    monkeypatch.setenv(
        "KVSTORE_TOKEN_FILE", str(write_private(cluster.folder / "alice", ALICE.decode()))
    )
    node = cluster.node("a", by_command=True, package=package_of("0.4.0"))
    objects = cluster.objects()
    pin = kvstore.Store.pin  # Patch `pin` so that the object gets a hard pin instead of a soft one.
    monkeypatch.setattr(kvstore.Store, "pin", lambda store, keys: pin(store, keys, keep=True))
    monkeypatch.setattr("kvstore.integrations.mooncake.objects.SOFT_PIN_S", 0)
    assert objects.put("hard", b"x", ReplicateConfig(soft_pin_action=SoftPinAction.ENABLE)) == 0
    assert pinned_at(cluster, node) == 1


# ---- copied disks


def with_chains_on_ssd(cluster):
    """Returns a node with chains 1 and 2 on its SSD, and a client."""
    node, store = cluster.node("a", ssd=True), cluster.store()
    put(store, 1), put(store, 2)
    assert node.stop() == 0
    cluster.start(node)
    return node, store


def copy_disk(cluster, node):
    if node.running():
        assert cluster.store(node.address).settle(TIMEOUT_S)
        with node.paused():
            shutil.copytree(cluster.folder / "ssd-a", cluster.folder / "ssd-b")
    else:
        shutil.copytree(cluster.folder / "ssd-a", cluster.folder / "ssd-b")


def start_copy(cluster):
    options = {"master": cluster.address, "token_file": cluster.token_file, "dram": "16MiB"}
    options |= {"ssd": cluster.folder / "ssd-b", "ssd_capacity": "32MiB", "metrics": "127.0.0.1:0"}
    node = NodeProcess(
        cluster.folder, by_command=True, host=on_host(cluster.folder, "b"), **options
    )
    cluster.callback(node.kill)
    return node


def assert_refused(node, folder):
    until(lambda: not node.running())
    assert node.stop() == 2
    assert f"{folder}: {OUTDATED}" in " ".join(node.log().split())


@on_both
def test_a_copy_does_not_displace_the_running_node_and_joins_once_it_is_emptied(cluster):
    node, store = with_chains_on_ssd(cluster)
    assert node.stop() == 0
    copy_disk(cluster, node)
    cluster.start(node)
    joins = node.log().count("joined")
    assert_refused(start_copy(cluster), "ssd-b")
    assert (node.log().count("joined"), read(store, 1)) == (joins, CHAIN_BLOCKS)
    shutil.rmtree(cluster.folder / "ssd-b")
    second = cluster.node("b", ssd=True)
    assert set(members(cluster.masters[0])) == {node.address, second.address}


@on_both
def test_the_original_is_refused_once_its_copy_has_served_and_keeps_no_pool(cluster):
    node, store = cluster.node("a", ssd=True, kept=True, by_command=True), cluster.store()
    put(store, 1), put(store, 2)
    assert node.stop() == 0
    copy_disk(cluster, node)
    cluster.wait_for(copy := start_copy(cluster))
    store.remove(keys_of(store, 1))
    assert copy.stop() == 0
    cluster.restart_masters()
    node.start()
    assert_refused(node, "ssd-a")
    shutil.rmtree(cluster.folder / "ssd-a")
    cluster.start(node)
    assert cluster.store(node.address).list() == []


@pytest.mark.parametrize("end", ["stop", "kill", "leave"])
def test_a_copy_of_a_running_nodes_disk_is_refused_after_a_removal(cluster, end):
    node, store = with_chains_on_ssd(cluster)
    copy_disk(cluster, node)
    state = cluster.folder / "state.json"
    for chain in (1, 2) if end == "leave" else (1,):
        assert store.remove(keys_of(store, chain)) == CHAIN_BLOCKS
    # The put waits for a node report, which gives the master the journal's sequence number.
    put(store, 3)
    if end == "leave":
        store.remove(keys_of(store, 3))
    before = state.read_text()
    node.kill() if end == "kill" else node.stop()
    until(lambda: state.read_text() != before)
    cluster.restart_masters()
    assert_refused(start_copy(cluster), "ssd-b")


def test_a_copy_of_an_idle_nodes_disk_waits_and_names_that_node(cluster):
    node, store = with_chains_on_ssd(cluster)
    copy_disk(cluster, node)
    copy = start_copy(cluster)
    until(lambda: f"the running node {node.address}" in copy.log())
    assert readiness(copy) != "ok"
    assert store.remove(keys_of(store, 1)) == CHAIN_BLOCKS
    assert_refused(copy, "ssd-b")
    assert list(members(cluster.masters[0])) == [node.address]


@pytest.mark.parametrize("cluster", ["etcd"], indirect=True)
def test_a_copy_that_joins_masters_without_etcd_is_refused_when_etcd_returns(cluster):
    node, store = with_chains_on_ssd(cluster)
    assert node.stop() == 0
    copy_disk(cluster, node)
    cluster.start(node)
    assert store.remove(keys_of(store, 1)) == CHAIN_BLOCKS
    assert node.stop() == 0
    cluster.etcd.kill()
    cluster.restart_masters()
    copy = start_copy(cluster)
    until(lambda: "joined" in copy.log())
    cluster.etcd.start()
    assert_refused(copy, "ssd-b")
    cluster.start(node)
    assert [read(cluster.store(node.address), chain) for chain in (1, 2)] == [0, CHAIN_BLOCKS]


def test_a_copy_that_reaches_a_restarted_master_first_waits_for_the_running_node(
    cluster, set_timing
):
    node, _ = with_chains_on_ssd(cluster)
    copy_disk(cluster, node)
    set_timing(settling=3600)
    with node.paused():
        cluster.restart_masters()
        copy = start_copy(cluster)
        until(lambda: "did not let this node in" in copy.log())
    cluster.wait_for(node)
    assert "joined" not in copy.log()


def test_a_disk_is_no_copy_after_kills_a_restored_state_or_the_loss_of_its_journal(cluster):
    node, _ = with_chains_on_ssd(cluster)
    state = cluster.folder / "state.json"
    backup = state.read_text()
    for _ in range(3):
        node.kill()
        cluster.start(node)
    node.kill()
    cluster.masters[0].kill()
    state.write_text(backup)
    cluster.masters[0].start()
    cluster.start(node)
    assert read(cluster.store(node.address), 2) == CHAIN_BLOCKS
    for _ in range(2):
        node.kill()
        shutil.rmtree(cluster.folder / "ssd-a" / "journal")
        cluster.start(node)
    node.kill()
    shutil.rmtree(cluster.folder / "ssd-a" / "journal")
    host, port = node.address.split(":")
    with (
        socket.create_server((host, int(port))),
        pytest.raises(AssertionError, match="did not start"),
    ):
        node.start()
    cluster.start(node)
    assert OUTDATED not in node.log()


# ---- the state file


def test_a_second_master_is_refused_the_state_file_until_the_first_has_ended(tmp_path):
    (link := tmp_path / "link").symlink_to(state := tmp_path / "state.json")
    first = MasterProcess(tmp_path, f"--state={state}")
    try:
        for path in (state, link):
            words = ("--listen=127.0.0.1:0", "--grpc=", f"--state={path}", "--stop-on-eof")
            refused = subprocess.run(
                [sys.executable, "-m", "kvstore", "master", *words],
                env=same_package(),
                input="",
                capture_output=True,
                text=True,
                timeout=TIMEOUT_S,
            )
            assert (refused.returncode, "another master" in refused.stderr) == (2, True)
        first.kill()
        first.start()
    finally:
        first.kill()


def test_a_node_holds_back_its_old_blocks_while_its_masters_share_no_state(tmp_path, set_timing):
    set_timing(settling=0)
    with ExitStack() as stack:
        masters = []
        for name in "ab":
            (folder := tmp_path / name).mkdir()
            masters.append(MasterProcess(folder, "--state", str(folder / "state.json")))
            stack.callback(masters[-1].kill)
        options = {"ssd": str(tmp_path / "ssd"), "ssd_capacity": "32MiB", "metrics": "127.0.0.1:0"}
        node = NodeProcess(tmp_path, master=",".join(each.address for each in masters), **options)
        stack.callback(node.kill)
        store = stack.enter_context(kvstore.connect(node.address, SPEC, timeout_s=TIMEOUT_S))
        until(lambda: store.usage().ssd_on)
        put(store, 1)
        assert node.stop() == 0
        set_timing(join_again=20)  # The node waits this long for the second master's answer.
        node.start()
        until(lambda: "old blocks wait" in node.log())
        assert readiness(node) != "ok"
        assert read(store, 1) == 0
        masters[1].kill()
        until(lambda: read(store, 1) == CHAIN_BLOCKS)


# ---- what returns


@pytest.mark.parametrize("in_cluster", [False, True])
def test_a_pool_that_has_sat_out_a_run_of_its_disk_is_dropped(cluster, tmp_path, in_cluster):
    options = {"dram": "16MiB", "ssd": str(tmp_path / "disk"), "ssd_capacity": "32MiB"}
    options |= {"token_file": cluster.token_file, "metrics": "127.0.0.1:0"}
    options |= {"master": cluster.address} if in_cluster else {}
    kept = options | {"keep_pool": cluster.enter_context(Holder(tmp_path)).path}

    @contextmanager
    def run(flags):
        with NodeProcess(tmp_path, **flags) as node:
            until(lambda: readiness(node) == "ok")
            with cluster.store(node.address, token=SECRET) as store:
                yield store

    with run(kept) as store:
        put(store, 1)
    with run(kept) as store:
        assert read(store, 1) == CHAIN_BLOCKS
    with run(options) as store:
        store.remove(keys_of(store, 1))
        put(store, 2)
    with run(kept) as store:
        until(lambda: read(store, 2) == CHAIN_BLOCKS)
        assert read(store, 1) == 0


@pytest.mark.parametrize("master_restarts", [False, True])
def test_a_tenants_clear_reaches_a_node_that_has_expired(cluster, master_restarts):
    node, other = cluster.node("a", ssd=True), cluster.node("b")
    with cluster.store(node.address) as store:
        put(store, 1)
        barrier(masters=[cluster.address], token=SECRET)
    assert node.stop() == 0
    cluster.forget(node)
    if master_restarts:
        cluster.restart_masters()
        cluster.wait_for(other)
        # The master refuses a clear until its nodes have had time to join, which is `settling`.
        time.sleep(0.5)
        barrier(masters=[cluster.address], token=SECRET)
        # A tenant learns of that node, but cannot empty it of other tenants' blocks.
        told = call(cluster.address, ALICE, {"do": "unheard", "empties": True})
        assert told == {"nodes": [node.address], "emptied": []}
    done = cluster.run("namespaces", "clear", "--tenant", "alice", "--connect", cluster.address)
    assert done.returncode == 0, done.stderr
    assert ("begins empty" in done.stdout) == master_restarts
    cluster.restart_masters()
    cluster.start(node)
    assert read(cluster.store(node.address), 1) == 0
