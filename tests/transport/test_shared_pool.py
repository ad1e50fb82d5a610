"""Tests a client's cost of mapping a node's pool, and what happens when the node or socket
is lost.
"""

import os
import re
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import pytest
import raw
from builders import write_private
from nodes import CALL_TIMEOUT_S, MIB, MasterProcess, NodeProcess, assert_within, until

import kvstore

SPEC = kvstore.BlockSpec("m", block_bytes=MIB)
BLOCK = os.urandom(MIB)


@pytest.fixture
def node(tmp_path):
    started = NodeProcess(tmp_path, dram=32 * MIB)
    yield started
    started.kill()


def connect(node, **options):
    return kvstore.connect(
        node.address, SPEC, timeout_s=CALL_TIMEOUT_S, match_timeout_s=CALL_TIMEOUT_S, **options
    )


def round_trip(store, name="a"):
    back = bytearray(MIB)
    return store.put([name], [BLOCK]).ok and store.get([name], [back]).ok and back == BLOCK


def pool_of(node):
    maps = Path(f"/proc/{node.pid}/maps").read_text()
    return re.search(r" \d+ +/memfd:kvstore-data", maps)[0].split()[0]


def mapped_mib(inode):
    """Returns the resident MiB of each mapping of the pool in this process."""
    found = re.findall(
        rf" {inode} +/memfd:kvstore-data.*?\nRss: +(\d+)",
        Path("/proc/self/smaps").read_text(),
        re.DOTALL,
    )
    return sorted(int(kib) >> 10 for kib in found)


def test_page_tables_are_those_of_one_mapping_and_none_for_matching(node):
    with connect(node) as store:
        assert store.settle()
        for _ in range(5):  # Keep going past the maintenance thread's first run, at 0.1 s.
            assert not store.exists(["a"])[0]
            time.sleep(0.1)
        assert mapped_mib(pool_of(node)) == [0, 0]
        assert round_trip(store)
        until(lambda: mapped_mib(pool_of(node)) == [0, 32])


@pytest.mark.deadline
def test_an_idle_client_unmaps_a_dead_nodes_pool_at_once(node):
    """The pool's liveness word wakes the client, whose maintenance thread polls only once a
    second.
    """
    took = []
    with connect(node) as store:
        while len(took) < 5 and min(took, default=1) > 0.3:
            until(lambda: round_trip(store))
            pool = pool_of(node)
            # Once the pool is mapped, the maintenance thread has just finished a run.
            until(lambda pool=pool: mapped_mib(pool) == [0, 32])
            node.kill()
            began = time.monotonic()
            until(lambda pool=pool: not mapped_mib(pool))
            took.append(time.monotonic() - began)
            node.start()
    assert_within(min(took), 0.3)


@pytest.mark.parametrize("viewed", [False, True])
def test_a_closed_hit_does_not_keep_a_dead_nodes_pool(node, viewed):
    with connect(node) as store:
        assert round_trip(store)
        with store.match_prefix(["a"]) as hit:
            assert hit.views()[0][0] == BLOCK if viewed else hit.read([bytearray(MIB)]).ok
        pool = pool_of(node)
        node.kill()
        until(lambda: not mapped_mib(pool))


@pytest.mark.parametrize("holder", ["nobody", "tcp", "shm", "wire 2"])
def test_a_dead_nodes_pages_are_freed_unless_somebody_may_read_them(node, holder):
    with connect(node) as store, ExitStack() as stack:
        assert round_trip(store)
        # Let the pool fill first, or the dying node could add a page after the client frees them.
        until(lambda: mapped_mib(pool_of(node)) == [0, 32])
        if holder == "wire 2":
            stack.enter_context(raw.Line(node.path)).greet(b"", version_max=2, wants_memory=True)
        elif holder != "nobody":
            other = stack.enter_context(connect(node, transport=holder))
            hit = stack.enter_context(other.match_prefix(["a"]))
        fds = Path(f"/proc/{node.pid}/fd").iterdir()
        [data, *_] = [fd for fd in fds if "kvstore-data" in os.path.realpath(fd)]
        # Keep the pool's file open, or the last munmap would free its pages anyway.
        file = stack.enter_context(data.open("rb"))
        node.kill()
        if holder in ("nobody", "tcp"):
            until(lambda: os.fstat(file.fileno()).st_blocks == 0)
            return
        time.sleep(0.5)
        assert BLOCK in file.read()
        if holder == "shm":
            assert hit.read([back := bytearray(MIB)]).ok
            assert back == BLOCK


def test_a_clusters_client_warns_of_tcp_to_its_own_host_and_tries_again(tmp_path, caplog):
    master = MasterProcess(tmp_path)
    try:
        with NodeProcess(tmp_path, master=master.address) as node:
            Path(node.path).unlink()
            with connect(master) as store, connect(node) as direct:
                until(lambda: round_trip(store))
                assert sum("not shared, and blocks go over TCP" in m for m in caplog.messages) == 1
                node.restart()
                until(lambda: round_trip(direct))
                assert direct.transport == "shm"
    finally:
        master.kill()


def test_a_client_whose_socket_is_gone_goes_on_over_tcp_and_comes_back(node, caplog):
    with connect(node) as store, connect(node, transport="shm") as strict:
        assert round_trip(store)
        node.kill()
        shared, node.path = node.path, ""
        node.start()
        until(lambda: round_trip(store))
        assert store.transport == "tcp"
        assert sum("not shared, and blocks go over TCP" in m for m in caplog.messages) == 1
        assert not strict.put(["b"], [BLOCK]).ok
        node.path = shared
        node.restart()
        until(lambda: round_trip(store))
        assert store.transport == "shm"


def test_a_client_goes_on_over_tcp_if_another_node_has_the_sockets_path(node, tmp_path):
    other = NodeProcess(tmp_path)
    try:
        with connect(node) as store:
            node.kill()
            # This path resolves differently in each process, as it would in separate containers.
            node.path = "/proc/self/cwd/node.sock"
            (tmp_path / "here").mkdir()
            (tmp_path / "here/node.sock").symlink_to(other.path)
            with pytest.MonkeyPatch.context() as patch:
                node._host = ["env", f"--chdir={tmp_path}"]
                patch.chdir(tmp_path / "here")
                node.start()
                until(lambda: round_trip(store))
            assert (store.transport, "another node" in store.transport_reason) == ("tcp", True)
    finally:
        other.kill()


def test_a_socket_that_is_removed_under_a_session_fails_no_call(node, caplog):
    with connect(node) as store:
        Path(node.path).unlink()
        with ThreadPoolExecutor(4) as threads:
            assert all(threads.map(lambda n: round_trip(store, str(n)), range(8)))
        assert store.transport == "shm"
    assert sum("is gone, and new connections go over TCP" in m for m in caplog.messages) == 1


def test_a_node_is_killed_first_and_its_group_may_connect(tmp_path):
    node = NodeProcess(tmp_path, token_file=write_private(tmp_path / "token", "secret"))
    try:
        assert Path(f"/proc/{node.pid}/oom_score_adj").read_text() == "1000\n"
        assert Path(node.path).stat().st_mode & 0o060 == 0o060
    finally:
        node.kill()
