"""Tests that a UCX failure is reported as a status in time, and that the next call works."""

import gc
import os
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from builders import ANY, MIB, block, blocks, is_block, names, same_package
from nodes import CALL_TIMEOUT_S, GRACE_S, NodeProcess, assert_node_idle, in_time, until
from told import num_descriptors
from ways import missing_ucx

import kvstore
from kvstore import Status, _core

# Within a host, UCX uses shared memory only if its error handling is enabled, and otherwise TCP.
OVER_MEMORY = os.environ.get("UCX_POSIX_ERROR_HANDLING") == "y"
FAILED = (Status.UNAVAILABLE, Status.TIMED_OUT, Status.OUTCOME_UNKNOWN)
SIZE = 300_000
COUNT = 40  # This is more blocks than can be in flight at once.
READER = """
import sys, kvstore
address, count, size = sys.argv[1], int(sys.argv[2]), int(sys.argv[3])
spec = kvstore.BlockSpec("any", block_bytes=None)
store = kvstore.connect(address, spec, transport="ucx", timeout_s=20)
out = [bytearray(size) for _ in range(count)]
print("it reads", flush=True)
while True:
    store.get([f"b{number}" for number in range(count)], out)
"""


@pytest.fixture(autouse=True)
def _nodes_offer_ucx(monkeypatch: pytest.MonkeyPatch) -> None:
    if why := missing_ucx():
        pytest.skip(why)
    monkeypatch.setenv("KVSTORE_UCX", "1")


@pytest.fixture
def node(tmp_path: Path) -> Iterator[NodeProcess]:
    with NodeProcess(tmp_path, dram=64 * MIB) as running:
        yield running


def connected(node: NodeProcess, **options: Any) -> kvstore.Store:
    given = {"timeout_s": CALL_TIMEOUT_S, "match_timeout_s": CALL_TIMEOUT_S, **options}
    return kvstore.connect(node.address, ANY, transport="ucx", **given)


def older_ucx() -> bool:
    """Returns whether UCX predates 1.16, like Debian 12's 1.13. docs/gpu-rdma.md lists its
    limits.
    """
    return tuple(map(int, _core.ucx_version()[0].split("."))) < (1, 16)


def holds(store: kvstore.Store, count: int = COUNT) -> bool:
    got = np.zeros((count, SIZE), np.uint8)
    result = store.get(names(count), list(got))
    return result.ok and all(is_block(row, i) for i, row in enumerate(got))


def test_the_lanes_are_named_and_emulation_is_said(node: NodeProcess) -> None:
    with connected(node) as store:
        assert store.transport == "ucx"
        assert store.transport_reason.startswith("posix/" if OVER_MEMORY else "tcp/")
        assert "emulated" in store.transport_reason  # Test machines have no RDMA NIC.
        assert store.put(names(1), blocks([0], SIZE)).ok
        with (
            store.match_prefix(names(1)) as hit,
            pytest.raises(kvstore.ViewsRefused, match="over UCX"),
        ):
            hit.views()


def test_reads_that_a_card_would_do(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Forces the one-sided reads that an RDMA NIC would use, which UCX emulates here."""
    monkeypatch.setenv("KVSTORE_UCX_READS", "1")  # ucx.cc reads this variable.
    told = {"KVSTORE_UCX_READS": "1"}
    with NodeProcess(tmp_path, dram=64 * MIB, environment=told) as node, connected(node) as store:
        assert store.put(names(COUNT), blocks(range(COUNT), SIZE)).ok
        assert holds(store)


def test_a_long_block_passes_in_stretches(node: NodeProcess) -> None:
    size = 20 * MIB + 7
    with connected(node) as store:
        assert store.put(["long", "short"], [block(0, size), block(1, SIZE)]).ok
        back = [np.zeros(size, np.uint8), np.zeros(SIZE, np.uint8)]
        assert store.get(["long", "short"], back).ok
        assert is_block(back[0], 0)
        assert is_block(back[1], 1)
        with pytest.raises(kvstore.InvalidArgument, match=str(size)):
            store.get(["long"], [np.zeros(size - 1, np.uint8)])


def test_a_node_without_ucx_says_how_to_have_it(tmp_path: Path, node: NodeProcess) -> None:
    with (
        NodeProcess(tmp_path, environment={"KVSTORE_UCX": "0"}) as plain,
        pytest.raises(kvstore.NodeRefused, match="started without --ucx"),
    ):
        connected(plain)


@pytest.mark.deadline
def test_a_frozen_node_costs_a_call_its_time_and_no_more(node: NodeProcess) -> None:
    with connected(node, timeout_s=2.0) as store:
        assert store.put(names(COUNT), blocks(range(COUNT), SIZE), timeout=CALL_TIMEOUT_S).ok
        target = list(np.zeros((COUNT, SIZE), np.uint8))
        with store.match_prefix(names(COUNT)) as hit, node.paused():
            # The blocks are already leased, so this read uses only UCX.
            assert set(in_time(lambda: hit.read(target), 2.0 + GRACE_S)) <= set(FAILED)
            result = in_time(lambda: store.get(names(COUNT), target, timeout=0.3), 0.3 + GRACE_S)
            assert set(result) <= set(FAILED)
        until(lambda: holds(store))


def test_a_killed_node_is_unavailable_and_its_successor_serves(
    node: NodeProcess, tmp_path: Path
) -> None:
    with connected(node, timeout_s=2.0) as store:
        assert store.put(names(COUNT), blocks(range(COUNT), SIZE)).ok
        with ThreadPoolExecutor(2) as pool:
            getting = [pool.submit(holds, store) for _ in range(8)]
            node.kill()
            for each in getting:
                each.result()  # Each get returned correct bytes or an error status.
        assert set(store.get(names(1), [bytearray(SIZE)])) <= {*FAILED, Status.MISS}
        host_port = node.address
        with NodeProcess(tmp_path, dram=64 * MIB, listen=[host_port]):
            until(lambda: store.put(names(COUNT), blocks(range(COUNT), SIZE), timeout=10).ok, 30)
            assert holds(store)


def test_a_call_without_time_takes_nobody_else_with_it(node: NodeProcess) -> None:
    with connected(node) as store, ThreadPoolExecutor(1) as pool:
        assert store.put(names(COUNT), blocks(range(COUNT), SIZE)).ok
        out = [bytearray(SIZE) for _ in range(COUNT)]
        hurrying = pool.submit(
            lambda: [store.get(names(COUNT), out, timeout=0.002).ok for _ in range(30)]
        )
        while not hurrying.done():
            assert holds(store, 3)
        assert not all(hurrying.result())
        assert store.put(["after"], [block(1, SIZE)]).ok


@pytest.mark.slow
def test_gets_that_are_cut_short_do_not_hold_up_the_next(node: NodeProcess) -> None:
    size = 8 * MIB
    with connected(node) as store:
        assert store.put(names(3), blocks(range(3), size)).ok
        target = list(np.zeros((3, size), np.uint8))
        cut = [store.get(names(3), target, timeout=0.004).ok for _ in range(300)]
        assert not all(cut)
        assert store.get(names(3), target, timeout=5).ok
        assert all(is_block(got, number) for number, got in enumerate(target))


def test_a_client_that_tells_ucx_something_else_is_refused(node: NodeProcess) -> None:
    other = "n" if OVER_MEMORY else "y"
    environment = same_package({**os.environ, "UCX_POSIX_ERROR_HANDLING": other})
    result = subprocess.run(
        [sys.executable, "-c", READER, node.address, "1", "1"],
        env=environment,
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert "the same on both sides" in result.stderr
    with connected(node) as store:
        assert store.put(names(1), blocks([0], SIZE)).ok


def test_the_order_of_ucx_settings_in_the_environment_does_not_matter(tmp_path, monkeypatch):
    settings = ["UCX_POSIX_ERROR_HANDLING", "UCX_SYSV_ERROR_HANDLING"]
    for name in settings:
        monkeypatch.setenv(name, "n")
    with NodeProcess(tmp_path) as node:
        environment = dict(reversed(same_package().items()))
        command = [sys.executable, "-c", READER, node.address, "1", "1"]
        with subprocess.Popen(command, stdout=subprocess.PIPE, env=environment) as reader:
            connects = b"it reads\n" in reader.stdout
            reader.kill()
    assert connects


@pytest.mark.slow
def test_a_client_that_dies_while_it_reads_takes_nobody_with_it(node: NodeProcess) -> None:
    with connected(node) as store:
        assert store.put(names(COUNT), blocks(range(COUNT), SIZE)).ok
        for _ in range(3):
            command = [sys.executable, "-c", READER, node.address, str(COUNT), str(SIZE)]
            with subprocess.Popen(command, stdout=subprocess.PIPE, env=same_package()) as reader:
                assert reader.stdout is not None
                assert reader.stdout.readline()
                time.sleep(0.05)
                reader.send_signal(signal.SIGSTOP)
                time.sleep(0.2)  # Let the node block partway through a reply to the stopped reader.
                reader.kill()
            assert holds(store)


@pytest.mark.long
def test_a_hundred_clients_come_and_go_and_leave_nothing(node: NodeProcess) -> None:
    def descriptors() -> int:
        return num_descriptors(os.getpid()) + num_descriptors(node.pid)

    def come_and_go() -> None:
        stores = [connected(node) for _ in range(100)]
        with ThreadPoolExecutor(8) as pool:
            assert all(pool.map(lambda store: holds(store, 4), stores))
            targets = np.zeros((len(stores), COUNT, SIZE), np.uint8)
            going = [
                store.get_async(names(COUNT), list(target))
                for store, target in zip(stores, targets, strict=True)
            ]
            # Close the stores while their transfers are in flight.
            list(pool.map(kvstore.Store.close, stores))
        assert all(transfer.done() for transfer in going)

    with connected(node) as first:
        assert first.put(names(COUNT), blocks(range(COUNT), SIZE)).ok
        come_and_go()
        gc.collect()  # A closed store keeps descriptors for transfer waiters until it is collected.
        # Take the baseline after one round, because some connections are kept for reuse.
        before = descriptors()
        come_and_go()
        gc.collect()
        until(lambda: descriptors() < before + 50)
        assert holds(first)
        assert_node_idle(first)


# ---- two hosts -----------------------------------------------------------------------------------

CLIENT = """
import sys, kvstore
address, token = sys.argv[1:]
spec = kvstore.BlockSpec("any", block_bytes=None)
try:
    store = kvstore.connect(address, spec, transport="ucx", token=token, timeout_s=20)
except kvstore.KvstoreError as error:
    sys.exit(str(error))
back = bytearray(1 << 20)
assert store.put(["a"], [b"ab" * (1 << 19)]).ok
assert store.get(["a"], [back]).ok
assert back == b"ab" * (1 << 19)
print(store.transport_reason)
"""
TOKEN = "only for this test"


@pytest.fixture
def hosts() -> Iterator[list[list[str]]]:
    """Yields two command prefixes, each of which runs a program in its own network namespace.

    The "far" interfaces are connected to each other, while the "near" ones lead nowhere.
    """
    if os.geteuid() != 0 or shutil.which("ip") is None:
        pytest.skip("needs root and iproute2")
    names = [f"kvstore-{os.getpid()}-{number}" for number in range(2)]

    def ip(words: str) -> None:
        subprocess.run(["ip", *words.split()], check=True)

    try:
        for name in names:
            ip(f"netns add {name}")
        ip(f"link add far netns {names[0]} type veth peer name far netns {names[1]}")
        for number, name in enumerate(names):
            ip(f"link add near netns {name} type veth peer name wall netns {name}")
            ip(f"-n {name} address add 10.71.{number}.1/24 dev near")
            ip(f"-n {name} address add 10.71.9.{number + 1}/24 dev far")
            for device in ("lo", "near", "wall", "far"):
                ip(f"-n {name} link set {device} up")
        # A link can take a second to come up, and UCX ignores links that are down.
        for name in names:
            up = ["ip", "-n", name, "link", "show", "far", "up"]
            until(lambda up=up: b"state UP" in subprocess.run(up, capture_output=True).stdout)
        yield [["ip", "netns", "exec", name] for name in names]
    finally:
        for name in names:
            subprocess.run(["ip", "netns", "delete", name], check=False)


@pytest.mark.slow
def test_of_several_networks_the_one_that_leads_there(
    tmp_path: Path, hosts: list[list[str]]
) -> None:
    if older_ucx():
        pytest.skip("it looks at no routes")

    def connect(address: str, **ways: str) -> subprocess.CompletedProcess[str]:
        environment = same_package({**os.environ, "UCX_TLS": "tcp", **ways})
        command = [*hosts[1], sys.executable, "-c", CLIENT, address, TOKEN]
        return subprocess.run(
            command, env=environment, capture_output=True, text=True, timeout=60, check=False
        )

    token = tmp_path / "token"
    token.touch(0o600)
    token.write_text(TOKEN)
    with NodeProcess(
        tmp_path,
        dram=64 * MIB,
        listen=["10.71.9.1:0"],
        token_file=token,
        environment={"UCX_TLS": "tcp"},
        host=hosts[0],
    ) as node:
        assert "tcp/far" in connect(node.address).stdout
        wrong = connect(node.address, UCX_NET_DEVICES="near")
        assert f"{node.address}: UCX finds no route to its memory" in wrong.stderr
        assert "UCX_NET_DEVICES" in wrong.stderr
        port = node.address.partition(":")[2]
        assert f"10.71.0.1:{port}: Network is unreachable" in connect(f"10.71.0.1:{port}").stderr
