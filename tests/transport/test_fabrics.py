"""Tests that each path uses its own NIC under the routing setups of GPU clusters (fabric.py).

Each test runs as a program in its own network namespace: `python test_fabrics.py NAME FOLDER`.
"""

import ctypes
import itertools
import os
import sys
import time
from pathlib import Path

import pytest
from fabric import FAST, ROUTINGS, Fabric
from links import BLOCKS, TOKEN, Programs, in_own_network, round_trip, run, states
from nodes import MIB, MasterProcess, until
from pool import SPEC, bytes_of, keys_of, put, read
from timing import timing

import kvstore
from kvstore import _core
from kvstore.cli.doctor_paths import tried_paths
from kvstore.node.options import NodeOptions

PATIENT = {"timeout_s": 10, "match_timeout_s": 5}
programs = Programs(__file__)
WARNINGS = programs.warnings


def connected(fabric, address, **options):
    store = fabric.connect(address, SPEC, **PATIENT, **options)
    until(lambda: "probing" not in states(store), 30)
    return store


def nics_in_use(fabric, store):
    """Returns the NICs at each end that carry more than stray packets."""
    return fabric.busy_nics(lambda: [round_trip(store, chain) for chain in range(2)])


def drop_capabilities():
    """Drops root's capabilities for this thread and the threads that it starts."""
    header, none = (ctypes.c_uint32 * 2)(0x20080522, 0), (ctypes.c_uint32 * 6)()
    assert ctypes.CDLL(None).capset(header, none) == 0


def doctor(address):
    return {row.about: row for row in tried_paths(address, SPEC, TOKEN.encode())}


def fast_nics_carry_the_blocks(fabric):
    for n in FAST:
        fabric.limit(n, 800)
    fabric.node(listen=["0.0.0.0:7400"], advertise="far1,far2,far3", dram=32 * MIB)
    first = fabric.addresses()[1]
    drop_capabilities()
    # In one subnet nothing tells the client which of its NICs are the fast ones.
    options = {"nics": "near1,near2,near3"} if fabric.routing.startswith("flat") else {}
    near, far = nics_in_use(fabric, connected(fabric, first, **options))
    assert (near, far) == (FAST, FAST)
    assert nics_in_use(fabric, connected(fabric, first, nics="near2"))[0] == {2}
    assert WARNINGS == []
    assert {row.state for row in doctor(first).values()} == {"ok"}


def a_link_that_was_down_carries_blocks_again(fabric):
    fabric.node(listen=["0.0.0.0:7400"], advertise="far1,far2", dram=32 * MIB)
    for n in range(4):
        fabric.limit(n, 800)
    # In a flat subnet, fail NIC 0, because the kernel keeps routing through it.
    lost = 0 if fabric.routing == "flat" else 2
    first, options = fabric.addresses()[1], {"nics": f"near1,near{lost}"}
    with timing(nic_choice=0.5):
        before = connected(fabric, first, **options)
        run(f"ip link set near{lost} down")
        assert nics_in_use(fabric, before)[0] == {1}
        until(lambda: "down" in states(before), 30)
        meanwhile = connected(fabric, first, **options)
        fabric.bring_up(lost)
        for store in (before, meanwhile):
            until(lambda store=store: nics_in_use(fabric, store)[0] == {1, lost}, 30)


def an_address_that_moves_to_a_bridge_carries_blocks_again(fabric):
    fabric.node(listen=["0.0.0.0:7400"], advertise="far1,far2", dram=32 * MIB)
    for n in FAST:
        fabric.limit(n, 800)
    with timing(nic_choice=0.5):
        store = connected(fabric, fabric.addresses()[1])
        run("ip link add bridged up type bridge")
        run("ip address flush dev near2")
        run("ip link set near2 master bridged")
        run("ip address add 10.2.1.2/24 dev bridged")
        fabric.bring_up(2)
        until(lambda: nics_in_use(fabric, store)[0] == {1, 2}, 30)
    assert ("bridged", "active") in [(path.nic, path.state) for path in store.paths()]


def a_nic_with_a_new_address_carries_blocks_again(fabric):
    fabric.node(listen=["0.0.0.0:7400"], advertise="far1,far2", dram=32 * MIB)
    for n in FAST:
        fabric.limit(n, 800)
    with timing(nic_choice=0.5):
        store = connected(fabric, fabric.addresses()[1])
        run("ip address flush dev near2")
        run("ip address add 10.2.1.3/24 dev near2")
        fabric.bring_up(2)
        until(lambda: nics_in_use(fabric, store)[0] == {1, 2}, 30)


def calls_take_the_kernels_route_once_all_paths_fail(fabric):
    fabric.node(listen=["0.0.0.0:7400"], advertise="far1,far2", dram=32 * MIB)
    store = connected(fabric, fabric.addresses()[1])
    for n in (1, 2):
        run(f"ip link set near{n} down")
    until(lambda: store.put(keys_of(store, 9), bytes_of(9), timeout=1).ok, 20)
    assert nics_in_use(fabric, store)[0] == {0}


def the_kernels_route_leads_to_the_address_that_is_left(fabric):
    fabric.node(listen=["0.0.0.0:7400"], advertise="far1,far2", dram=32 * MIB)
    store = connected(fabric, fabric.addresses()[1])
    until(lambda: states(store) == ["active"] * 2)
    run("ip link set near2 down")
    until(lambda: round_trip(store, 1) or "down" in states(store), 30)
    run("ip address flush dev far1", far=True)
    until(lambda: store.put(keys_of(store, 9), bytes_of(9), timeout=1).ok, 20)


def a_dead_node_is_known_at_once_although_its_first_link_is_down(fabric):
    node = fabric.node(listen=["0.0.0.0:7400"], advertise="far1,far2,far3", dram=32 * MIB)
    store = connected(fabric, fabric.addresses()[1])
    run("ip link set far1 down", far=True)
    # Both the link's path and its spare path go down.
    until(lambda: round_trip(store, 1) or states(store).count("down") == 2, 30)
    node.kill()
    assert set(store.get(keys_of(store, 1), bytes_of(1).copy())) == {kvstore.Status.UNAVAILABLE}


def a_flat_subnet_that_announces_any_address_works_over_one_nic(fabric):
    a_flat_subnet_with_default_settings_works_over_one_nic(fabric, ["arp_announce"])


def a_flat_subnet_with_default_settings_works_over_one_nic(
    fabric, settings=("arp_ignore", "arp_announce")
):
    for far, name in itertools.product((False, True), settings):
        run(f"sysctl -qw net.ipv4.conf.all.{name}=0", far=far)
    fabric.node(listen=["0.0.0.0:7400"], advertise="far1,far2,far3", dram=32 * MIB)
    store = connected(fabric, fabric.addresses()[1])
    round_trip(store, 1)
    assert [(path.nic, path.state) for path in store.paths()] == [("near0", "active")] * 3
    until(lambda: any("arp_ignore=1" in each for each in WARNINGS))


def a_node_with_one_address_is_reached_by_the_chosen_nics(fabric):
    address = fabric.node(listen=fabric.addresses()[1:2], dram=32 * MIB).address
    for n in FAST:
        fabric.limit(n, 800)
    store = connected(fabric, address, nics="near2,near3")
    assert nics_in_use(fabric, store)[0] == {2, 3}
    for n in (2, 3):
        run(f"ip link set near{n} down")
    assert nics_in_use(fabric, store)[0] == {0}


def a_copy_between_nodes_takes_a_fast_nic(fabric):
    flags = ("--token-file", str(fabric.folder / "token"))
    own = fabric.addresses(7500, host=1)[0]
    fabric.callback((master := MasterProcess(fabric.folder, *flags, listen=own)).kill)
    options = {"master": master.address, "dram": 32 * MIB}
    fabric.node(listen=["0.0.0.0:7400"], advertise="far1,far2", **options)
    near = fabric.node(listen=fabric.addresses(host=1)[:1], host=(), **options)
    until(lambda: len(_core.nodes_at(master.address, TOKEN.encode(), 10**10)[0]) == 2)
    store = fabric.connect(master.address, SPEC, **PATIENT)
    put(store, 1, BLOCKS, node=fabric.addresses()[1])
    keys = keys_of(store, 1, BLOCKS)
    here, there = fabric.busy_nics(lambda: store.replicate(keys, node=near.address, timeout=20))
    assert there in ({1}, {2})
    assert here == there or fabric.routing == "flat"


def the_log_and_doctor_name_shared_and_unused_nics(fabric):
    run("ip address add 10.1.2.3/24 dev far1", far=True)
    run("ip link add lonely up type veth peer name unplugged")
    fabric.node(listen=["0.0.0.0:7400"], advertise="10.1.2.2:7400,10.1.2.3:7400")
    store = connected(fabric, "10.1.2.2:7400", nics="lonely")
    round_trip(store, 1, 1)
    until(lambda: len(WARNINGS) == 2)
    assert "share a NIC of this host (near1)" in WARNINGS[0]
    assert "no NIC of nics=" in WARNINGS[1]
    os.environ["KVSTORE_NICS"] = "lonely"
    rows = doctor("10.1.2.2:7400")
    assert "share near1" in rows["NICs to 10.1.2.2:7400"].found
    assert rows["KVSTORE_NICS to 10.1.2.2:7400"].state == "note"


def a_path_with_a_wrong_mtu_never_carries_a_call(fabric):
    node = fabric.node(listen=["0.0.0.0:7400"], advertise="far1,far2,far3", dram=32 * MIB)
    # Drop only large packets, towards the node on link 2 and from the node on link 3.
    for end, n in (("near", 2), ("far", 3)):
        run(f"tc qdisc add dev {end}{n} root tbf rate 1gbit burst 1000 limit 1m", far=end == "far")
    store = connected(fabric, fabric.addresses()[3])
    assert states(store) == ["active", "down", "down"]
    put(store, 1, BLOCKS)
    for _ in range(5):
        assert read(store, 1, BLOCKS) == BLOCKS
        time.sleep(0.2)
    assert [path.failures for path in store.paths()] == [0, 0, 1]
    until(lambda: node.log().count("path failed") == 2)
    assert "path is back" not in node.log()
    assert any("is an MTU wrong" in each for each in WARNINGS)


def advertise_takes_subnets_and_refuses_what_the_host_lacks(fabric):
    fabric.node(listen=["0.0.0.0:7400"], advertise="far3:7400,10.2.0.0/15")
    paths = connected(fabric, "10.3.2.2:7400").paths()
    assert [path.address for path in paths] == ["10.3.2.2:7400", "10.2.2.2:7400"]
    for listen, advertise, words in (
        ("0.0.0.0:7401", "near9", "it has lo (127.0.0.1), near0 (10.0.1.2)"),
        ("0.0.0.0:7401", "10.7.0.0/16", "no NIC or subnet in which"),
        ("0.0.0.0:7401", "10.0.0.0/99", "no address or subnet"),
        ("10.0.1.2:7401", "near1", "no fixed port"),
        ("0.0.0.0:0", "near1", "no fixed port"),
    ):
        with pytest.raises(kvstore.InvalidArgument) as raised:
            NodeOptions(listen=(listen,), advertise=advertise)
        assert words in str(raised.value)


DESTINATION, SOURCE, FLAT = ROUTINGS[:3]
SLOW = {
    a_link_that_was_down_carries_blocks_again: (DESTINATION, SOURCE, FLAT),
    an_address_that_moves_to_a_bridge_carries_blocks_again: (DESTINATION,),
    a_nic_with_a_new_address_carries_blocks_again: (DESTINATION,),
    calls_take_the_kernels_route_once_all_paths_fail: (DESTINATION,),
    the_kernels_route_leads_to_the_address_that_is_left: (DESTINATION,),
    a_flat_subnet_that_announces_any_address_works_over_one_nic: (FLAT,),
    a_dead_node_is_known_at_once_although_its_first_link_is_down: (SOURCE,),
    a_flat_subnet_with_default_settings_works_over_one_nic: (FLAT,),
    a_node_with_one_address_is_reached_by_the_chosen_nics: (SOURCE,),
    a_copy_between_nodes_takes_a_fast_nic: (SOURCE, FLAT),
    a_path_with_a_wrong_mtu_never_carries_a_call: (DESTINATION,),
}


@pytest.mark.parametrize(
    ("program", "routing"),
    [
        *((fast_nics_carry_the_blocks, routing) for routing in ROUTINGS),
        (the_log_and_doctor_name_shared_and_unused_nics, DESTINATION),
        (advertise_takes_subnets_and_refuses_what_the_host_lacks, DESTINATION),
        *(pytest.param(one, each, marks=pytest.mark.slow) for one in SLOW for each in SLOW[one]),
    ],
)
def test_in_a_fabric(tmp_path, program, routing):
    in_own_network(__file__, program.__name__, tmp_path, routing)


if __name__ == "__main__":
    name, folder, routing = sys.argv[1:]
    programs.keep_warnings()
    with Fabric(Path(folder), routing) as made:
        globals()[name](made)
