"""Tests that the verdict follows what clients get, whatever the cause, and that ordinary events
leave it healthy. test_health.py has the problems that the daemons' own states show.
"""

import itertools
import json
import os
import signal
import socket

import pytest
from nodes import MIB, MasterProcess, NodeProcess, until
from pool import BLOCK_BYTES, CHAIN_BLOCKS, SPEC, Pool, bytes_of, keys_of, put, read
from relay import Relay
from test_health import expect, problems
from test_misses import run
from timing import timing

import kvstore
from kvstore.cli import doctor
from kvstore.cli.health import health_at
from kvstore.replay.processes import NodeAddress

pytestmark = pytest.mark.slow
NAMED = kvstore.BlockSpec("named", block_bytes=None)


@pytest.fixture
def pool(tmp_path):
    with Pool(tmp_path, "--state", str(tmp_path / "state")) as pool:
        yield pool


def restart_master(pool):
    pool.master.kill()
    pool.master.start()


def wait(at, seconds, code):
    return run("stat", at, "--check", "--wait", str(seconds), code=code)


@pytest.mark.parametrize(
    ("fault", "cause"),
    [
        ("resets long transfers", "puts_failing"),
        ("flips bits", "loads_failing"),
        ("trickles", "loads_failing"),
    ],
)
def test_a_fault_that_no_rule_knows_names_its_node(pool, fault, cause):
    """A device in front of one node passes handshakes and probes, and spoils the transfers."""
    port = pool.enter_context(socket.socket())
    port.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    port.bind(("127.0.0.1", 0))
    address = f"127.0.0.1:{port.getsockname()[1]}"
    relay = pool.enter_context(Relay(address))
    sound = pool.node("a", 64, hot_fraction=0)
    pool.node("b", 64, hot_fraction=0, listen=[address], advertise=relay.address)
    store, chains = pool.store(), itertools.count(1)
    put(store, 0, node=relay.address)
    expect(pool.master.address)

    def traffic():
        if fault == "resets long transfers":
            relay.cut_after(BLOCK_BYTES // 2)
            chain = next(chains)
            store.put(keys_of(store, chain, 2), bytes_of(chain, 2), node=relay.address)
            return
        if fault == "flips bits":
            relay.flip("down", BLOCK_BYTES // 2)
        else:
            relay.rate = 4 * BLOCK_BYTES
        store.get(keys_of(store, 0), bytes_of(1), timeout=1 if fault == "trickles" else 10)

    expect(pool.master.address, (cause, relay.address), traffic=traffic)
    assert sound.address not in {subject for _, subject in problems(pool.master.address)}


@pytest.mark.parametrize("has_ssd", [False, True])
def test_timed_pins_that_fill_a_pool_are_named_and_ended(pool, has_ssd):
    ssd = {"ssd": str(pool.folder / "ssd"), "ssd_capacity": "64MiB"} if has_ssd else {}
    at, node, value = pool.master.address, pool.node("", 8, **ssd), bytes(MIB // 4)
    with kvstore.connect(at, NAMED, timeout_s=10) as pinner:
        assert pinner.put(["kept"], [value]).ok
        assert pinner.pin(["kept"], keep=True) == 1
        names = [
            name
            for name in map(str, range(31))
            if pinner.put([name], [value]).ok and pinner.pin([name], ttl_s=3600)
        ]
    store, numbers = pool.store(spec=NAMED), itertools.count()

    def traffic():
        store.put([f"new {next(numbers)}"], [value], timeout=0.2)

    expect(at, ("puts_not_kept", node.address), traffic=traffic)
    (found,) = (each for each in health_at(at, b"").problems if each.cause == "puts_not_kept")
    assert "pins and leases hold" in found.detail
    assert "kvstore namespaces unpin" in found.remedy
    (space,) = json.loads(run("namespaces", "list", "--connect", at, "--json"))["namespaces"]
    assert space["timed_pin_bytes"] == len(names) * len(value) == space["pinned_bytes"] - len(value)
    restart_master(pool)
    expect(at, ("puts_not_kept", node.address), traffic=traffic)

    assert "have ended" in run("namespaces", "unpin", "--model", "named", "--connect", at)
    pinned = [block for block in pool.store(node.address, NAMED).list() if block.pinned]
    assert [block.kept for block in pinned] == [True]
    assert store.exists(names).sum() >= len(names) - 2  # The pool's reserve fills up again.
    expect(at, traffic=traffic)


def test_a_standalone_node_is_judged_by_its_puts_too(tmp_path):
    with (
        NodeProcess(tmp_path, dram=8 * MIB) as node,
        kvstore.connect(node.address, NAMED, timeout_s=10) as store,
    ):
        value, numbers = bytes(MIB // 4), itertools.count()
        for name in map(str, range(32)):
            if store.put([name], [value]).ok:
                store.pin([name], ttl_s=3600)

        def traffic():
            store.put([f"new {next(numbers)}"], [value], timeout=0.2)

        expect(node.address, ("puts_not_kept", node.address), traffic=traffic)
        assert "pins and leases hold" in run("stat", node.address, "--check", code=1)
        store.clear()
        expect(node.address, traffic=traffic)


@pytest.mark.parametrize("cause", ["puts_failing", "loads_failing"])
def test_a_standalone_node_hears_of_its_clients_failures(tmp_path, cause):
    with (
        NodeProcess(tmp_path, dram=64 * MIB) as node,
        Relay(node.address) as relay,
        kvstore.connect(relay.address, SPEC, transport="tcp", timeout_s=10) as store,
    ):
        chains = itertools.count(1)
        put(store, 0)
        expect(node.address)

        def traffic():
            if cause == "puts_failing":
                relay.cut_after(BLOCK_BYTES // 2)
                store.put(keys_of(store, chain := next(chains), 2), bytes_of(chain, 2))
            else:
                relay.flip("down", BLOCK_BYTES // 2)
                store.get(keys_of(store, 0), bytes_of(1))

        expect(node.address, (cause, node.address), traffic=traffic)


def test_loads_that_leave_their_blocks_on_ssd_fail_although_they_only_miss(pool):
    """Leases leave the node no room into which it could read the block."""
    node = pool.node("", 16, ssd=str(pool.folder / "ssd"), ssd_capacity="256MiB")
    store, out = pool.store(spec=NAMED), bytearray(4 * MIB)
    assert store.put(["cold"], [out]).ok
    names = [str(number) for number in range(56)]
    assert store.put(names, [bytes(MIB // 4)] * len(names)).ok
    pool.barrier(store)

    def traffic():
        with store.match_prefix(names):
            store.get(["cold"], [out], timeout=1)

    expect(pool.master.address, ("loads_failing", node.address), traffic=traffic)


def test_an_ssd_that_takes_no_block(pool):
    node = pool.node("", 64, ssd=str(pool.folder / "ssd"), ssd_capacity="16MiB")
    store, numbers = pool.store(spec=NAMED), itertools.count()

    def traffic():
        assert store.put([str(next(numbers))], [bytes(12 * MIB)]).ok

    expect(pool.master.address, ("ssd_not_kept", node.address), traffic=traffic)


def test_a_disk_that_keeps_failing_checksums_goes_off_and_stays_off(pool):
    node = pool.node("", 8, ssd=str(pool.folder / "ssd"), ssd_capacity="64MiB")
    at, store = pool.master.address, pool.store()
    for chain in range(32):
        put(store, chain)
    assert node.stop() == 0
    with (pool.folder / "ssd" / "blocks").open("r+b") as file:
        file.seek(MIB)
        file.write(os.urandom(62 * MIB))
        file.flush()
        os.fsync(file.fileno())
    node.start()
    wait(at, 60, code=0)
    for chain in range(1, 32):
        store.get(keys_of(store, chain), bytes_of(0))
    expect(at, ("corrupt_blocks", node.address), ("disk_off", node.address))
    assert "broken" in {each.state for each in doctor.store_health(NodeAddress(at, b""))}
    # The damage leaves the verdict after 20 s, and the disk would be probed every second.
    until(lambda: problems(at) == {("disk_off", node.address)}, 120)
    assert ("keep failing their checksums" in node.log(), "on again" in node.log()) == (True, False)


def test_a_disk_on_which_every_other_block_is_damaged_goes_off(pool):
    node = pool.node("", 8, ssd=str(pool.folder / "ssd"), ssd_capacity="128MiB")
    at, store = pool.master.address, pool.store()
    for chain in range(64):
        put(store, chain)
    assert node.stop() == 0
    with (pool.folder / "ssd" / "blocks").open("r+b") as file:
        for offset in range(MIB + 9999, 126 * MIB, 2 * BLOCK_BYTES):
            os.pwrite(file.fileno(), b"harm", offset)
        os.fsync(file.fileno())
    node.start()
    wait(at, 60, code=0)
    for chain in range(64):
        store.get(keys_of(store, chain), bytes_of(0))
    expect(at, ("disk_off", node.address))


def test_one_damaged_spot_leaves_its_disk_on(pool):
    node = pool.node("", 16, ssd=str(pool.folder / "ssd"), ssd_capacity="256MiB")
    store = pool.store()
    for chain in range(4):
        put(store, chain, 128)
    assert node.stop() == 0
    with (pool.folder / "ssd" / "blocks").open("r+b") as file:
        data = file.read()
        for block in bytes_of(1, 128):
            file.seek(data.index(block.tobytes()[:256]) + 100)
            file.write(b"harm")
        file.flush()
        os.fsync(file.fileno())
    node.start()
    wait(pool.master.address, 60, code=0)
    assert [read(store, chain, 128) for chain in (1, 0, 2, 3)] == [0, 128, 128, 128]


def test_a_repair_whose_copies_all_fail_is_a_problem(pool):
    port = pool.enter_context(socket.socket())
    port.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    port.bind(("127.0.0.1", 0))
    address = f"127.0.0.1:{port.getsockname()[1]}"
    with Relay(address) as relay:
        pool.node("a", 64, hot_fraction=0, listen=[address], advertise=relay.address)
        with kvstore.connect(pool.master.address, SPEC, transport="tcp", replicas=2) as store:
            put(store, 1)
    pool.node("b", 64)
    until(lambda: ("replicas_missing", relay.address) in problems(pool.master.address), 90)


def test_a_script_can_wait_for_a_node_that_has_left(pool):
    first, _ = pool.node(""), pool.node("")
    words = ("stat", pool.master.address, "--check", "--nodes", "2", "--wait")
    assert first.stop() == 0
    assert "has 1 of 2 nodes" in run(*words, "3", code=1)
    first.start()
    run(*words, "60", code=0)


def test_a_crash_is_a_problem_also_to_the_next_master_and_a_restart_is_none(pool):
    at, node = pool.master.address, pool.node("", keep_pool=pool.holder())
    pool.restart(node)
    wait(at, 60, code=0)
    node.restart()
    expect(at, ("node_crashed", node.address))
    until(lambda: "health" in (pool.folder / "state").read_text())
    restart_master(pool)
    expect(at, ("node_crashed", node.address))


def test_a_script_waits_for_a_restart_and_no_node_is_a_problem(pool):
    at = pool.master.address
    first, second = (pool.node("", keep_pool=pool.holder()) for _ in range(2))
    assert first.stop() == 0
    until(lambda: pool.states()[first.address]["restarting"])
    assert "has not finished its restart, for " in wait(at, 1, code=1)
    assert second.stop() == 0
    expect(at, ("no_nodes", ""))
    first.start(), second.start()
    assert wait(at, 60, code=0).startswith("healthy\n")
    assert not any(node["restarting"] for node in pool.states().values())
    assert "needs --check" in run("stat", at, "--wait", "1", code=2)


def test_two_leaders_are_seen_by_a_node_and_by_the_command(pool):
    (folder := pool.folder / "other").mkdir()
    other = MasterProcess(folder)
    pool.callback(other.kill)
    both = f"{pool.master.address},{other.address}"
    expect(both, ("two_leaders", ""))
    assert [each.role for each in health_at(both, b"").masters] == ["leader", "leader"]
    with NodeProcess(pool.folder, master=both):
        expect(pool.master.address, ("two_leaders", ""))


def test_blocks_that_are_too_old_to_copy_leave_a_full_cluster_healthy(pool):
    with timing(complaint_ttl=2):  # The pools fill within a moment, which the nodes soon forget.
        pool.node("a", 8), pool.node("b", 8), pool.node("c", 24)
    store = pool.store(replicas=2)
    for chain in range(60):
        put(store, chain)
    pool.barrier(store)
    restart_master(pool)
    until(lambda: any(node["short_blocks"] for node in pool.states().values()))
    wait(pool.master.address, 60, code=0)
    assert any(node["short_blocks"] for node in pool.states().values())


@pytest.mark.parametrize("way", ["drain", "SIGINT"])
def test_a_drained_node_is_forgotten_and_returns_with_its_ssd_but_no_removed_block(pool, way):
    at = pool.master.address
    pool.node("a")
    node = pool.node("b", ssd=str(pool.folder / "ssd"), ssd_capacity="64MiB")
    store = pool.store()
    for chain in range(2):
        put(store, chain, node=node.address)
        assert store.pin(keys_of(store, chain), keep=True) == CHAIN_BLOCKS
    if way == "drain":
        run("drain", node.address)
    node.process.send_signal(signal.SIGTERM if way == "drain" else signal.SIGINT)
    assert node._wait() == 0
    until(lambda: node.address not in pool.states())
    wait(at, 60, code=0)
    assert store.remove(keys_of(store, 0)) == CHAIN_BLOCKS
    node.start()
    until(lambda: node.address in pool.states())
    wait(at, 60, code=0)
    direct = pool.store(node.address)
    assert (read(direct, 0), read(direct, 1)) == (0, CHAIN_BLOCKS)
