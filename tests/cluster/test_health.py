"""Tests that the health report names each problem and the affected daemon, and later clears."""

import base64
import itertools
import json
import random
import time
from contextlib import suppress
from pathlib import Path
from unittest import mock

import pytest
from journals import limit_file_size
from nodes import MIB, MasterProcess, NodeProcess, until
from pool import Pool, put, read
from releases import package_of
from test_misses import run
from test_slow_nodes import DELAY_S, three_nodes
from test_standby import Replicated
from test_status import fetch, page_of

import kvstore
from kvstore.cli import doctor
from kvstore.cli import health as asking
from kvstore.cli.health import health_at
from kvstore.daemon.health import MasterStatus, by_cause, diagnose, problem
from kvstore.master import health, incidents
from kvstore.master.etcd import EtcdState
from kvstore.replay.processes import NodeAddress


def problems(at):
    return {(each.cause, each.subject) for each in health_at(at, b"").problems}


def expect(at, *named, traffic=lambda: None):
    """Waits until the health report lists the `named` problems, or is healthy if none are given."""
    began = time.monotonic()
    while not ((found := problems(at)) >= set(named) and (named or not found)):
        assert time.monotonic() - began < (30 if named else 120), found
        traffic()
        time.sleep(0.05)
    print(f"{named or 'healthy'} after {time.monotonic() - began:.1f} s")


def new_chains(store, blocks=1):
    chains = itertools.count()
    return lambda: put(store, next(chains), blocks)


def test_problems_are_ranked_and_a_long_list_is_cut():
    nodes = [{"address": f"n{n}", "suspect": n > 1, "disks_off": 1} for n in range(9)]
    found = diagnose(nodes, [MasterStatus("m", role="standby")])
    assert [sentence for sentence, _ in by_cause(found)] == [
        "No master leads.",
        "A node does not report: n2, n3, n4, n5, n6 and 2 more.",
        "A disk is off: n0, n1.",
    ]


@pytest.fixture
def verdict(monkeypatch):
    """Provides a function that computes a mock master's health report at a given time.

    Each letter in `up` and `silent` is one node. Silent nodes last reported at time 0. `facts`
    apply to the first node. With `restarts`, a new master takes over, and has only the stored note.
    """
    clock, master = mock.Mock(), mock.Mock()
    state = mock.Mock(behind=False, trouble="", other_masters=())
    monkeypatch.setattr(health, "time", clock)
    monkeypatch.setattr(incidents, "time", clock)
    master.complaints.return_value = [], [], 0, [], []
    master.health_note.return_value = b""
    master.set_health_note = lambda note: setattr(master.health_note, "return_value", note)
    plain = {"release": kvstore.__version__, "epoch": 1, "absent": False, "disks_off": 0, "wire": 6}
    plain |= {"restoring": False, "crash_seen_s": None}
    plain |= {"puts_failing": False, "loads_failing": False}

    def arrange(now, up, silent="", trouble="", **facts):
        clock.monotonic.return_value, state.trouble = now, trouble
        clock.time.return_value = 1e9 + now
        master.leadership.return_value = 1, not trouble
        master.members.return_value = [
            plain | {"address": at, "suspect": at in silent, "reported_s": now * (at in up)}
            for at in up + silent
        ]
        master.members.return_value[0] |= facts

    def judge(*facts, restarts=False, **more):
        nonlocal watch
        arrange(*facts, **more)
        if restarts:
            watch = health.HealthWatch(master, state, "m", 600, mock.Mock())
        watch.poll()
        return {each.cause: each.detail for each in watch.problems}

    arrange(0, "abcde")
    watch = health.HealthWatch(master, state, "m", 600, mock.Mock())
    return judge


def test_nodes_without_a_successor_count_for_an_hour(verdict):
    assert verdict(9, "a", "bcde") == {"node_silent": ""}
    assert verdict(601, "a") == {"nodes_lost": "4 of 5"}
    assert verdict(700, "abx") == {"nodes_lost": "2 of 5"}
    assert verdict(4201, "abx") == {}


def test_a_new_master_knows_of_silent_lost_and_crashed_nodes(verdict):
    assert verdict(100, "abcd", "e") == {"node_silent": ""}
    assert verdict(200, "abcd", "e", restarts=True) == {"node_silent": ""}
    assert verdict(801, "abcd") == {"nodes_lost": "1 of 5"}
    assert verdict(900, "abcd", restarts=True) == {"nodes_lost": "1 of 5"}
    assert verdict(910, "abcdx", crash_seen_s=909) == {"node_crashed": ""}
    assert verdict(920, "abcdx", restarts=True) == {"node_crashed": ""}
    assert verdict(970, "abcdx", restarts=True) == {}


@pytest.mark.parametrize("state", ["restarting", "restoring"])
def test_a_restart_is_a_problem_once_it_is_overdue(verdict, state):
    assert verdict(10, "abcde", **{state: True}) == verdict(69, "abcde", **{state: True}) == {}
    assert verdict(70, "abcde", **{state: True}).keys() == {"restart_overdue"}
    assert verdict(71, "abcde") == {}


@pytest.mark.parametrize(
    ("recent", "causes"),
    [
        ({"stored": 1000, "dropped": 400, "demoted": 20, "not_demoted": 80}, []),
        ({"refused": 7}, []),
        ({"stored": 100, "refused": 100}, ["puts_not_kept"]),
        ({"stored": 100, "dropped": 50}, ["puts_not_kept"]),
        ({"stored": 100, "demoted": 10, "not_demoted": 90}, ["ssd_not_kept"]),
        ({"corrupt": 1}, ["corrupt_blocks"]),
    ],
)
def test_a_node_is_judged_by_what_becomes_of_its_blocks(recent, causes):
    node = {"address": "n", "disks_off": 0, "busy_bytes": 0, "capacity_bytes": 9, "recent": recent}
    assert [each.cause for each in diagnose([node], [])] == causes


@pytest.mark.parametrize(("up", "gone_s"), [("abcdx", 601), ("abcd", 60)])
def test_a_replaced_or_forgotten_node_is_not_lost(verdict, up, gone_s):
    verdict(9, up, "e")
    assert verdict(gone_s, up) == {}


def test_only_a_healthy_cluster_is_checked_rarely(verdict):
    assert verdict(1, "abcd", "e") == {}
    assert verdict(2, "abcd", "e") == {"node_silent": ""}
    assert verdict(2.25, "abcde") == {}


def test_one_stall_of_etcd_is_no_problem(verdict):
    assert verdict(2, "a", trouble="late") == verdict(4, "a", trouble="late") == {}
    assert verdict(9, "a", trouble="late").keys() == {"no_leader", "state_unavailable"}


def test_missing_replicas_name_the_drains():
    node = {"disks_off": 0, "short_blocks": 5}
    (found,) = diagnose([node | {"address": at, "draining": at != "a"} for at in "abc"], [])
    assert ("b, c" in found.remedy, "drain --cancel" in found.remedy) == (True, True)


@pytest.mark.parametrize("why", ["Connection refused", "timed out"])
def test_another_address_is_advised_only_if_nothing_listens(why):
    with mock.patch("kvstore.cli.stat.health_at", side_effect=kvstore.NodeUnavailable(why)):
        assert ("its own address" in run("stat", "127.0.0.1:1", code=2)) == ("refused" in why)


def test_doctor_names_a_dead_disk_and_not_its_own_removal():
    with mock.patch("kvstore.connect") as connect, mock.patch("os.urandom", bytes):
        store = connect.return_value.__enter__.return_value
        store.usage.return_value.ssd_on = False
        store.remove.side_effect = kvstore.NodeUnavailable("call again")
        found = doctor.member({"address": "n", "reached_at": "n"}, b"").found
    assert found == "its SSD tier is off"


def test_a_single_node_does_not_tell_its_patch_level(tmp_path):
    with NodeProcess(tmp_path) as node:
        assert health_at(node.address, b"").nodes[0]["version"].endswith(".x")


def test_a_dead_master_is_named_once():
    told = [problem("master_silent", "pod-1:7500")]
    for addresses in (["10.0.0.1:7500"], ["10.0.0.1:7500", "10.0.0.2:7500"]):
        errors = dict.fromkeys(addresses, kvstore.NodeUnavailable("refused"))
        assert len(asking._with_unanswered(told, errors)) == len(addresses)


@pytest.mark.parametrize(("others", "missed"), [("", 2), ("x", 1), ("xy", 0)])
def test_a_master_with_a_successor_is_not_missed(others, missed):
    state = EtcdState(mock.Mock(), "/kvstore", "own")
    state.introduce("own", 600)

    def row(key, value):
        return {"key": state._key(key), "value": base64.b64encode(json.dumps(value).encode())}

    about = [row(f"about/{at}", {"lease": at, "version": "1", "masters": 3}) for at in "ab"]
    listed = state._list_masters([], [row(f"masters/{at}", 1) for at in others], about)
    assert [each.role for each in listed].count("silent") == missed


@pytest.mark.slow
def test_every_tool_leads_with_a_silent_node(tmp_path):
    with Pool(tmp_path, "--metrics", "127.0.0.1:0") as pool:
        at = pool.master.address
        expect(at, ("no_nodes", ""))
        node = pool.node("")
        pool.node("")
        with node.paused():
            expect(at, ("node_silent", node.address))
            shown = run("stat", at, "--check", code=1)
            assert shown.startswith("not healthy: 1 problem\n1. A node does not report, for ")
            assert shown.count("has room") == 1
            told = json.loads(run("stat", at, "--json"))
            assert told["health"]["problems"][0]["for_s"] >= 3
            assert {of["version"] for of in told["nodes"] + told["masters"]} == {
                kvstore.__version__
            }
            assert "does not report" in next(doctor.examine(NodeAddress(at, b""), None)).found
            assert "<h1>kvstore is not healthy" in fetch(f"{page_of(pool)}/status")
            assert "kvstore_healthy 0" in fetch(f"{page_of(pool)}/metrics")
        expect(at)
        assert run("stat", at, "--check").startswith("healthy\n")


@pytest.mark.long
def test_the_leader_names_a_node_that_a_standbys_client_cannot_reach(tmp_path):
    with Replicated(tmp_path, 2) as cluster:
        relay, leader = three_nodes(cluster), cluster.leader()
        (standby,) = set(cluster.masters) - {leader}
        store = cluster.store(standby.address, timeout_s=2)

        def remove():
            with suppress(kvstore.NodeUnavailable):
                store.remove(["a"])

        expect(leader.address)
        relay.freeze()
        named = ((cause, relay.address) for cause in ("node_unreachable", "removals_failing"))
        expect(leader.address, *named, traffic=remove)
        relay.thaw()
        expect(leader.address, traffic=remove)


@pytest.mark.long
def test_a_slow_node(tmp_path):
    with Pool(tmp_path) as pool:
        relay, traffic = three_nodes(pool), new_chains(pool.store())
        relay.delay_s = DELAY_S
        expect(pool.master.address, ("node_slow", relay.address), traffic=traffic)
        relay.delay_s = 0
        expect(pool.master.address, traffic=traffic)


@pytest.mark.long
def test_masters_and_etcd(tmp_path):
    with Replicated(tmp_path, 2) as cluster:
        cluster.node("")
        first = cluster.leader()
        (second,) = set(cluster.masters) - {first}
        expect(second.address)
        until(lambda: len(health_at(first.address, b"").masters) == 2)
        first.kill()
        expect(second.address, ("master_silent", first.address))
        first.start()
        expect(cluster.address)
        with cluster.etcd.paused():
            away = (("state_unavailable", each.address) for each in cluster.masters)
            expect(cluster.address, ("no_leader", ""), *away)
        expect(cluster.address)
        with NodeProcess(tmp_path, master=second.address) as node:
            expect(cluster.address, ("master_behind", first.address))
            assert node.stop() == 0
        expect(cluster.address)
        first.process.terminate()  # A master that stops cleanly is not reported as missing.
        until(lambda: len(health_at(second.address, b"").masters) == 1)
        expect(second.address)


@pytest.mark.long
def test_a_full_file_system_and_a_disk_that_is_off(tmp_path):
    (disk := tmp_path / "disk").mkdir()
    mount = ["unshare", "-rm", "sh", "-c", 'mount -t tmpfs -o size=48m none "$0" && exec "$@"']
    ssd = {"host": [*mount, str(disk)], "ssd": str(disk / "ssd"), "ssd_capacity": "32MiB"}
    with Pool(tmp_path) as pool, NodeProcess(tmp_path, master=pool.master.address, **ssd) as node:
        at, filler = pool.master.address, Path(f"/proc/{node.pid}/root{disk}/filler")
        expect(at)
        with pytest.raises(OSError, match="No space"):
            filler.write_bytes(bytes(48 * MIB))
        expect(at, ("disk_full", node.address))
        filler.unlink()
        expect(at)
        # A file size limit of 0 makes every disk write of the node fail.
        limit_file_size(node.pid, 0)
        expect(at, ("disk_off", node.address), traffic=new_chains(pool.store(), 16))
        assert problems(node.address) == {("disk_off", node.address)}
        assert "firewall" not in str([*doctor.reach(NodeAddress(at, b""))])
        limit_file_size(node.pid)
        expect(at)


@pytest.mark.long
def test_missing_replicas(tmp_path):
    with Pool(tmp_path) as pool:
        stays, leaves = pool.node("a"), pool.node("b")
        assert put(pool.store(replicas=2), 1).replicas == 2
        assert leaves.stop() == 0
        expect(pool.master.address, ("replicas_missing", stays.address))
        pool.node("c")
        expect(pool.master.address)


@pytest.mark.long
def test_mixed_versions(tmp_path):
    older = package_of("0.4.0")
    with Pool(tmp_path) as pool:
        pool.node("a")
        old = pool.node("b", package=older, by_command=True)
        expect(pool.master.address, ("mixed_versions", old.address))
        assert old.stop() == 0
        expect(pool.master.address)
        master = MasterProcess(tmp_path, package=older)
        pool.callback(master.kill)
        expect(master.address, ("no_nodes", ""))


@pytest.mark.long
@pytest.mark.timeout(900)
def test_ten_minutes_of_traffic_through_full_tiers_give_no_complaint(tmp_path):
    with Replicated(tmp_path, 2) as cluster:
        for host in "abc":
            cluster.node(host, ssd=str(tmp_path / host), ssd_capacity="64MiB")
        stores = [cluster.store(each.address, replicas=2) for each in cluster.masters]
        expect(cluster.address)
        draw, end, complaints = random.Random(0), time.monotonic() + 600, []
        while time.monotonic() < end:
            for store in stores * 5:
                read(store, chain := draw.randrange(300))
                put(store, chain)
                time.sleep(0.02)
            stores[0].remove(["a"])
            complaints += problems(cluster.address)
        assert stores[0].demand().missed_tokens["evicted_ssd"] > 0
        assert set(complaints) == set(), len(complaints)
