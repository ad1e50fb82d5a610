"""Tests a node with several NICs, on real links that slow down, lose packets and recover.

Each test runs as a program in its own network namespace: `python test_paths.py NAME FOLDER`.
"""

import re
import sys
import threading
import time
import urllib.request

import numpy as np
import pytest
import raw
from links import BLOCKS, TOKEN, Programs, carried, round_trip, run, states, traffic
from nodes import MIB, MasterProcess, until
from pool import SPEC, bytes_of, keys_of, put, read

import kvstore
from kvstore import _core
from kvstore.cli.doctor import reach
from kvstore.replay.processes import NodeAddress

LINKS = 3
PATIENT = {"timeout_s": 10, "match_timeout_s": 5}
over_links = Programs(__file__)
WARNINGS = over_links.warnings


def connected(links, node, **options):
    store = links.connect(node.address, SPEC, **PATIENT, **options)
    until(lambda: set(states(store)) <= {"active", "standby"})
    return store


def assert_nothing_is_held(store):
    until(lambda: (store.usage().granted_blocks, store.usage().leased_blocks) == (0, 0))
    store.audit()


@over_links
def test_slices_follow_the_links_speeds(links):
    for n, mbit in enumerate((100, 100, 10)):
        links.limit(n, mbit)
    store = connected(links, links.node(dram=32 * MIB))
    assert [path.nic for path in store.paths()] == ["near0", "near1", "near2"]
    for call in (lambda: put(store, 1, BLOCKS), lambda: read(store, 1, BLOCKS)):
        first, second, slow = carried(store, call)
        assert min(first, second) > 0.3
        assert 0 < slow < 0.2
    assert read(store, 1, BLOCKS) == BLOCKS


@pytest.mark.slow
@over_links
def test_no_call_fails_while_each_link_in_turn_loses_all_packets(links):
    node = links.node(dram=32 * MIB)
    store = connected(links, node)
    put(store, 0)
    assert store.pin(keys_of(store, 0)) == 16
    cuts = (
        lambda: links.drop(0),
        lambda: run("ip link set near1 down"),
        lambda: links.drop(2, ("far",)),
    )
    with traffic(store):
        for n, cut in enumerate(cuts):
            cut()
            until(lambda n=n: states(store)[n] == "down", 30)
            until(lambda n=n: any(f"by near{n} is down" in each for each in WARNINGS))
            links.restore(n)
            until(lambda: states(store) == ["active"] * LINKS, 30)
    # The pins survive, so the session was never replaced.
    assert store.unpin(keys_of(store, 0)) == 16
    assert node.log().count("session opened") == 1
    assert_nothing_is_held(store)


@pytest.mark.slow
@over_links
def test_a_request_takes_effect_once_whether_it_or_its_reply_is_lost(links):
    node = links.node()
    calls = (
        lambda store: list(put(store, 1, 1)) == [kvstore.Status.OK],
        lambda store: store.pin(keys_of(store, 1, 1), keep=True) == 1,
        lambda store: store.unpin(keys_of(store, 1, 1)) == 1,
        lambda store: store.remove(keys_of(store, 1, 1)) == 1,
    )
    for side in ("far", "near"):
        for call in calls:
            store = connected(links, node, nics="near1")
            links.drop(1, (side,))
            assert call(store)
            assert store.paths()[1].failures >= 1
            links.restore(1)
    # The restored links now deliver delayed packets, which must have no effect.
    time.sleep(2)
    assert store.list() == []
    assert_nothing_is_held(store)


@over_links
def test_a_lease_outlives_a_failover_unless_its_reply_was_lost(links):
    node = links.node()
    store = connected(links, node, nics="near1")
    put(store, 1)
    out = np.empty_like(bytes_of(1))
    with store.match_prefix(keys_of(store, 1)) as hit:
        assert len(hit.lengths) == 16
        links.drop(1)
        assert hit.read(out).ok
    assert (out == bytes_of(1)).all()
    links.restore(1)
    store = connected(links, node, nics="near1")
    with store.match_prefix(keys_of(store, 1)) as hit:
        links.drop(1, ("far",))
        assert hit.read(out).ok
    assert_nothing_is_held(store)


@pytest.mark.slow
@over_links
def test_bytes_that_come_after_the_commit_and_the_slots_reuse_change_nothing(links):
    node = links.node(dram=8 * MIB)
    store = connected(links, node, nics="near1")
    links.limit(1, 8)
    cut = threading.Timer(0.5, links.drop, (1,))  # The link drops in the middle of the payload.
    cut.start()
    put(store, 1, 64)
    assert store.paths()[1].failures >= 1
    assert store.remove(keys_of(store, 1, 64)) == 64
    put(store, 2, 112)
    links.limit(1, 1000)
    links.restore(1)
    until(lambda: states(store)[1] == "active", 30)
    time.sleep(3)
    assert read(store, 2, 112) == 112
    assert_nothing_is_held(store)


@pytest.mark.slow
@over_links
def test_a_frozen_node_is_no_failed_path(links):
    node = links.node(dram=32 * MIB)
    store = connected(links, node)
    put(store, 1, BLOCKS)
    for call in (lambda: read(store, 1, BLOCKS) == BLOCKS, lambda: put(store, 2, BLOCKS).ok):
        node.pause()
        threading.Timer(1.5, node.resume).start()
        assert call()
    assert states(store) == ["active"] * LINKS
    assert WARNINGS == []


def metrics():
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with opener.open("http://10.9.2.2:9400/metrics") as page:
        return page.read().decode()


@over_links
def test_a_path_that_fails_again_at_once_is_shown_as_down(links):
    node = links.node(metrics="10.9.2.2:9400")
    for failed in (True, False, True):
        with raw.line_of_wire_3(node.path, SPEC.canonical(), TOKEN.encode()) as line:
            raw.ping(line, path=0, failed=failed)
            line.ask("Usage", "UsageIs")
    until(lambda: 'kvstore_node_path_failures_total{path="10.9.0.2:7400"} 2.0' in metrics())
    assert 'kvstore_node_path_down{path="10.9.0.2:7400"} 1.0' in metrics()


@pytest.mark.slow
@over_links
def test_an_idle_session_leaves_a_dead_link_and_the_tools_name_it(links):
    node = links.node(metrics="10.9.2.2:9400")
    store = connected(links, node)
    round_trip(store, 1, 64)
    assert sum(map(float, re.findall(r"path_bytes_out_total{.*} (.*)", metrics()))) > 8 * MIB
    links.drop(0)
    until(lambda: 'kvstore_node_path_down{path="10.9.0.2:7400"} 1.0' in metrics(), 20)
    assert 'kvstore_node_path_failures_total{path="10.9.0.2:7400"} 1.0' in metrics()
    assert "path failed" in node.log()
    found = {each.about: each.state for each in reach(NodeAddress("10.9.1.2:7400", TOKEN.encode()))}
    assert [found[f"path {at}"] for at in links.addresses()] == ["broken", "ok", "ok"]
    links.restore(0)
    until(lambda: 'kvstore_node_path_down{path="10.9.0.2:7400"} 0.0' in metrics(), 20)


@pytest.mark.slow
@over_links
def test_all_links_fail_and_one_returns_and_then_the_node_restarts(links):
    node = links.node(dram=32 * MIB)
    store = connected(links, node)
    put(store, 1)
    for n in range(LINKS):
        links.drop(n)
    assert not store.put(keys_of(store, 2), bytes_of(2), timeout=1).ok
    back = states(store).index(next(each for each in states(store) if each != "active"))
    links.restore(back)

    def works():
        try:
            return store.put(keys_of(store, 3), bytes_of(3), timeout=1).ok and read(store, 3) == 16
        except kvstore.NodeUnavailable:
            return False

    until(works, 30)
    assert read(store, 1) == 16
    node.restart()
    until(works, 20)  # Recovery must be faster than TCP keepalive would allow.
    assert read(store, 1) == 0


@pytest.mark.slow
@over_links
def test_a_cluster_reaches_and_copies_from_a_node_whose_first_link_is_dead(links):
    flags = ("--token-file", str(links.folder / "token"))
    master = MasterProcess(links.folder, *flags, listen="10.9.2.1:7500")
    links.callback(master.kill)
    advertise = ",".join(links.addresses())
    links.node(listen=["0.0.0.0:7400"], advertise=advertise, master=master.address)
    near = links.node(listen=["10.9.2.1:7401"], host=(), master=master.address)
    until(lambda: len(_core.nodes_at(master.address, TOKEN.encode(), 10**10)[0]) == 2)
    links.drop(0)
    links.drop(1)
    store = links.connect(master.address, SPEC, **PATIENT)
    until(lambda: store.usage().pool_bytes == 16 * MIB and store.paths(), 30)
    put(store, 1, node="10.9.0.2:7400")
    assert links.connect(near.address, SPEC, **PATIENT).list() == []
    assert read(store, 1) == 16
    assert store.replicate(keys_of(store, 1), node=near.address, timeout=20) == 16
    found = {each.about: each.state for each in reach(NodeAddress(master.address, TOKEN.encode()))}
    assert [found[f"path {at}"] for at in links.addresses()] == ["broken", "broken", "ok"]
    assert found["node 10.9.0.2:7400"] == "ok"


@over_links
def test_a_tenant_keeps_to_its_chosen_nic_until_that_fails(links):
    node = links.node(dram=32 * MIB)
    token = _core.tenant_token(TOKEN, "alice").decode()
    spec = kvstore.BlockSpec("pool", block_bytes=SPEC.block_bytes, tenant="alice")
    store = links.connect(node.address, spec, token=token, nics="near2", **PATIENT)
    until(lambda: states(store) == ["standby", "standby", "active"])
    assert carried(store, lambda: round_trip(store, 1)) == [0, 0, 1]
    links.drop(2)
    assert carried(store, lambda: round_trip(store, 2))[2] == 0
    with pytest.raises(kvstore.InvalidArgument, match="this host has lo, near0"):
        links.connect(node.address, SPEC, nics="near9")


if __name__ == "__main__":
    over_links.main(sys.argv[1:], LINKS)
