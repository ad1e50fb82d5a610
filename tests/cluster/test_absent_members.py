"""Tests that an absent node or disk does not block a removal, or undo it when it returns."""

import json
import shutil
import time
import urllib.error
from base64 import b64decode, b64encode
from concurrent.futures import ThreadPoolExecutor

import pytest
from builders import write_private
from journals import limit_file_size
from nodes import MIB, Holder, NodeProcess, until
from pool import CHAIN_BLOCKS, SPEC, keys_of, put, read
from releases import LATEST, package_of
from stored import ALICE, SECRET, TIMEOUT_S, Stored, members, on_etcd, succeeds

import kvstore
from kvstore.cli.tenants import call

pytestmark = pytest.mark.slow

READ_ONLY = ["unshare", "-rm", "sh", "-c", 'mount --bind -o ro "$0" "$0" && exec "$@"']


@pytest.fixture
def cluster(request, tmp_path, monkeypatch, set_timing):
    set_timing(join_again=0.1, settling=0.5, etcd_sync=0.1)
    monkeypatch.setenv("KVSTORE_TOKEN_FILE", str(write_private(tmp_path / "alice", ALICE.decode())))
    monkeypatch.setenv("KVSTORE_MOONCAKE_TIMEOUT_S", str(TIMEOUT_S))
    with Stored(tmp_path, getattr(request, "param", "state")) as made:
        yield made


def with_chains(cluster, **options):
    """Returns a node that would restore chains 1 and 2 after a restart, and a client."""
    node, store = cluster.node("a", **options), cluster.store()
    put(store, 1), put(store, 2)
    assert node.stop() == 0
    cluster.start(node)
    return node, store


def held(cluster, node):
    direct = cluster.store(node.address)
    return [chain for chain in (1, 2) if read(direct, chain)]


def owed(cluster):
    roster = json.loads((cluster.folder / "state.json").read_text())["roster"]
    return {key for key in roster if key.startswith("missed/")}


def clear_by_command(cluster, model):
    return cluster.run("namespaces", "clear", "--model", model, "--connect", cluster.address)


# ---- nodes


@pytest.mark.parametrize(
    ("cluster", "tier", "end"),
    [("state", "ssd", "kill"), ("etcd", "ssd", "stop"), ("etcd", "kept", "stop")],
    indirect=["cluster"],
)
def test_every_call_goes_on_beside_a_node_that_is_down(cluster, tier, end):
    node, store = with_chains(cluster, **{tier: True})
    objects, cleared = cluster.objects(), cluster.store(model="cleared")
    assert objects.put("key", b"old") == 0
    put(cleared, 3)
    assert node.stop() == 0
    cluster.start(node)
    cluster.node("b")
    getattr(node, end)()
    store.remove(keys_of(store, 1))
    store.unpin(keys_of(store, 2))
    cleared.clear()
    assert objects.upsert("key", b"new") == 0
    assert clear_by_command(cluster, "cleared").returncode == 0
    cluster.restart_masters()
    until(lambda: all(members(of).get(node.address, {}).get("suspect") for of in cluster.masters))
    unsure = clear_by_command(cluster, "unlisted")
    assert (unsure.returncode, f"not heard from {node.address}" in unsure.stderr) == (2, True)
    cluster.start(node)
    assert held(cluster, node) == [2]
    assert cluster.objects(node.address).get("key") == b""
    assert cluster.store(node.address, model="cleared").list() == []


def test_a_silent_node_fails_removals_by_name_until_it_is_absent(cluster, set_timing):
    set_timing(absence=3600)
    cluster.restart_masters()
    node, store = with_chains(cluster, kept=True)
    put(cluster.store(model="cleared"), 3)
    with node.paused():
        with pytest.raises(kvstore.NodeUnavailable, match=f"{node.address}.*call again"):
            cluster.store(timeout_s=2).remove(["another key"])
        refused = clear_by_command(cluster, "cleared")
        assert (refused.returncode, node.address in refused.stderr) == (2, True)
        set_timing(absence=1)
        cluster.restart_masters()
        until(lambda: "absent/" in (cluster.folder / "state.json").read_text())
        cluster.store().remove(keys_of(store, 1))
        assert members(cluster.masters[0])[node.address]["absent"]
    until(lambda: read(store, 2) == CHAIN_BLOCKS)
    assert held(cluster, node) == [2]


def test_a_pin_skips_a_frozen_replica(cluster):
    frozen, other = cluster.node("a"), cluster.node("b")
    store = cluster.store(replicas=2, timeout_s=5, match_timeout_s=2)
    assert put(store, 1).replicas == 2
    with frozen.paused():
        assert store.pin(keys_of(store, 1), keep=True) == CHAIN_BLOCKS
    assert cluster.store(other.address).usage().pinned_blocks == CHAIN_BLOCKS


def test_a_pool_that_a_crash_has_lost_costs_later_removals_neither_a_write_nor_a_master(cluster):
    node = cluster.node("a", kept=True)
    until(lambda: "members/" in (cluster.folder / "state.json").read_text())
    node.kill()
    cluster.start(node)
    until(lambda: owed(cluster))
    store = cluster.store()
    store.remove(["first"])
    put(store, 1)
    before = owed(cluster)
    store.remove(["second"])
    assert owed(cluster) == before
    cluster.masters[0].kill()
    assert store.remove(keys_of(store, 1)) == CHAIN_BLOCKS


@pytest.mark.parametrize("release", [None, pytest.param("0.4.0", marks=pytest.mark.long)])
def test_a_node_that_is_owed_too_many_namespaces_begins_empty(cluster, release):
    package = release and package_of(release)
    node, store = with_chains(cluster, ssd=True, kept=True, by_command=True, package=package)
    assert node.stop() == 0
    cluster.forget(node)
    too_many = kvstore.Keys(keys_of(store, 1, 16385).array)

    def remove_in(number):
        with cluster.store(model=f"job {number}") as job:
            job.remove(too_many)

    with ThreadPoolExecutor(8) as threads:
        list(threads.map(remove_in, range(260)))
    before = owed(cluster)
    store.remove(keys_of(store, 1))
    assert owed(cluster) == before
    cluster.start(node)
    assert held(cluster, node) == []
    until(lambda: not owed(cluster))


@pytest.mark.parametrize(("erased", "left"), [("members/", []), ("", [1, 2])])
def test_a_disk_without_a_record_begins_empty_unless_the_roster_is_new(cluster, erased, left):
    node, _ = with_chains(cluster, ssd=True)
    assert node.stop() == 0
    cluster.masters[0].kill()
    state = json.loads((path := cluster.folder / "state.json").read_text())
    state["roster"] = {key: of for key, of in state["roster"].items() if not key.startswith(erased)}
    path.write_text(json.dumps(state))
    cluster.masters[0].start()
    cluster.node("b")
    cluster.start(node)
    assert held(cluster, node) == left


@pytest.mark.long
@on_etcd
def test_a_restart_of_five_minutes_under_removals_keeps_all_other_blocks_and_pins(cluster):
    node = cluster.node("a", ssd=True, kept=True, keep_pool_s=600)
    store = cluster.store(block_bytes=None)
    removed, others = [f"removed {n}" for n in range(30_000)], [f"other {n}" for n in range(500)]
    assert store.put(removed[::60] + others, [b"value"] * 1000, chain=False).ok
    assert store.pin(others[:100], keep=True) == 100
    cluster.node("b")
    assert node.stop() == 0
    began = time.monotonic()

    def remove(number):
        time.sleep(max(0, began + number / 100 - time.monotonic()))
        store.remove([removed[number]])

    with ThreadPoolExecutor(16) as threads:
        list(threads.map(remove, range(len(removed))))
    print(f"{len(removed)} removals in {time.monotonic() - began:.0f} s")
    cluster.start(node)
    direct = cluster.store(node.address, block_bytes=None)
    assert (len(direct.list()), direct.usage().pinned_blocks) == (500, 100)
    assert direct.exists(others).all()


# ---- disks


@pytest.mark.parametrize("recovers", [False, True])
def test_removals_go_on_beside_a_disk_that_takes_no_writes(cluster, recovers):
    node, _ = with_chains(cluster, ssd=True)
    store, objects = cluster.store(timeout_s=5), cluster.objects()
    # This file size limit fails the SSD tier's writes, but leaves room for the node's log.
    limit_file_size(node.pid, 8192)
    assert store.remove(keys_of(store, 1)) == CHAIN_BLOCKS
    cluster.store(model="cleared").clear()
    assert [objects.upsert("key", value) for value in (b"old", b"new")] == [0, 0]
    assert (objects.get("key"), len(owed(cluster))) == (b"new", 1)
    if recovers:
        limit_file_size(node.pid)
        until(lambda: not owed(cluster))
    node.kill()
    cluster.start(node)
    assert held(cluster, node) == ([2] if recovers else [])


def test_a_node_whose_only_disk_is_dead_serves_from_dram(cluster):
    node, store = with_chains(cluster, ssd=True)
    assert node.stop() == 0
    disk = str(cluster.folder / "ssd-a")
    options = {"ssd": disk, "ssd_capacity": "32MiB", "host": [*READ_ONLY, disk]}
    with NodeProcess(cluster.folder, **options) as alone:
        direct = cluster.enter_context(kvstore.connect(alone.address, SPEC, timeout_s=TIMEOUT_S))
        assert (put(direct, 3).ok, direct.usage().ssd_disks_off) == (True, 1)
        # With no master and no working disk, the removal cannot be recorded anywhere.
        with pytest.raises(kvstore.DiskUnavailable):
            direct.remove(keys_of(direct, 1))
    options |= {"master": cluster.address, "token_file": cluster.token_file}
    with NodeProcess(cluster.folder, listen=node.addresses, **options) as member:
        until(lambda: members(cluster.masters[0])[node.address]["disks_off"])
        store.remove(keys_of(store, 1))
        assert (put(store, 3).ok, read(store, 3)) == (True, CHAIN_BLOCKS)
        assert "no disk works" in member.log()
    cluster.start(node)
    assert held(cluster, node) == [2]


@pytest.mark.parametrize(
    "release",
    [
        None,
        pytest.param("0.4.0", marks=pytest.mark.long),
        pytest.param(LATEST, marks=[pytest.mark.long, pytest.mark.ci]),
    ],
)
def test_a_disk_that_its_nodes_pool_has_run_without_brings_nothing_back(cluster, release):
    pool = cluster.enter_context(Holder(cluster.folder)).path
    package = release and package_of(release)
    node, store = with_chains(cluster, ssd=True, keep_pool=pool, by_command=True, package=package)
    store.pin(keys_of(store, 1), keep=True)  # A stop writes pinned blocks to the SSD.
    assert node.stop() == 0
    without = cluster.node("a", keep_pool=pool)
    assert store.remove(keys_of(store, 1)) == CHAIN_BLOCKS
    assert without.stop() == 0
    assert 1 not in held(cluster, cluster.node("a", ssd=True, keep_pool=pool))


# ---- etcd


@on_etcd
def test_a_restore_revives_no_forgotten_member(cluster):
    node, store = with_chains(cluster, ssd=True)
    etcd, data = cluster.etcd, cluster.folder / "etcd"

    def nodes_heard():
        entries = etcd.post("kv/range", key="AA==", range_end="AA==")["kvs"]
        return {b64decode(kv["value"]) for kv in entries if b"/masters/" in b64decode(kv["key"])}

    until(lambda: nodes_heard() == {b"1"})
    with etcd.paused():
        shutil.copytree(data, cluster.folder / "snapshot")
    node.kill()
    cluster.forget(node)
    store.remove(keys_of(store, 1))
    until(lambda: nodes_heard() == {b"0"})  # The restore brings the masters' old counts back.
    etcd.kill()
    shutil.rmtree(data)
    (cluster.folder / "snapshot").rename(data)
    etcd.start()
    until(lambda: any("etcd has lost data" in master.log() for master in cluster.masters))
    until(lambda: nodes_heard() == {b"0"})  # Otherwise each master would yield to the others.
    for master in cluster.masters:
        until(lambda at=master.address: succeeds(lambda: cluster.store(at).remove(["a key"])))
    assert [members(master) for master in cluster.masters] == [{}, {}]
    cluster.start(node)
    assert held(cluster, node) == [2]


def test_a_full_etcd_ends_neither_the_leadership_nor_repair(tmp_path):
    with Stored(tmp_path, "etcd", f"--quota-backend-bytes={4 * MIB}") as cluster:
        lost, *others = (cluster.node(host) for host in "abc")
        assert put(cluster.store(replicas=2), 1, node=lost.address).replicas == 2

        def is_full():
            try:
                cluster.etcd.post("kv/put", key="eA==", value=b64encode(bytes(MIB)).decode())
            except urllib.error.HTTPError as refused:
                with refused:
                    return b"space exceeded" in refused.read()
            return False

        until(is_full)
        lost.kill()
        for direct in [cluster.store(node.address) for node in others]:
            until(lambda direct=direct: len(direct.list()) == CHAIN_BLOCKS)
        time.sleep(4)  # A leader that had stopped renewing its term would have lost it by now.
        asked = [master.address for master in cluster.masters]
        until(lambda: any(call(at, SECRET, {"do": "list"})["master"]["leads"] for at in asked))
        assert all("etcdctl defrag" in master.log() for master in cluster.masters)
