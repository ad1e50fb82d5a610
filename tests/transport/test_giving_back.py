"""Tests that a client promptly releases its resources when a node freezes or dies."""

import contextlib
import os
import threading
from pathlib import Path

import pytest
from builders import ANY, MIB, names
from nodes import CALL_TIMEOUT_S, SHORT_S, NodeProcess, assert_node_idle, connected, in_time, until
from ways import REMOTE

import kvstore


def connect(node: NodeProcess, transport: str) -> kvstore.Store:
    """Connects and puts the block "a". All calls except matches get a long timeout."""
    store = kvstore.connect(node.address, ANY, transport=transport, timeout_s=CALL_TIMEOUT_S)
    assert store.put(["a"], [b"x"]).ok
    return store


def lease(store: kvstore.Store) -> kvstore.Hit:
    matches = (store.match_prefix(["a"]) for _ in range(1_000_000))
    return next(match for match in matches if match.blocks).__enter__()


@pytest.mark.deadline
@pytest.mark.parametrize("transport", REMOTE)
@pytest.mark.parametrize("closes", [False, True])
def test_a_silent_node_gets_everything_back_and_is_not_waited_for(
    transport: str, closes: bool, tmp_path: Path
) -> None:
    with NodeProcess(tmp_path) as node, connect(node, transport) as store:
        hit, writing = lease(store), store.writing(["b"], block_bytes=MIB)
        if transport == "shm":
            hit.views()
        with node.paused():
            assert store.match_prefix(["a"]).blocks == 0
            assert in_time(hit.close) == (transport == "shm"), "over TCP nobody knows if it held"
            in_time(writing.abort)
            if closes:
                in_time(store.close)
        with connected(node, ANY) as other:
            assert_node_idle(other)


def test_a_view_that_outlives_its_store_goes_back_after_a_stall(tmp_path: Path) -> None:
    with NodeProcess(tmp_path) as node, connect(node, "shm") as store:
        hit = lease(store)
        hit.views()
        node.pause()
        assert store.match_prefix(["a"]).blocks == 0
        thaw = threading.Timer(0.3, node.resume)
        thaw.start()
        store.close()
        hit.close()
        thaw.join()
        with connected(node, ANY) as other:
            assert_node_idle(other)


@pytest.mark.deadline
@pytest.mark.parametrize("transport", REMOTE)
def test_a_match_does_not_wait_behind_puts_that_hang(transport: str, tmp_path: Path) -> None:
    with NodeProcess(tmp_path) as node, connect(node, transport) as store, node.paused():
        puts = [store.put_async([name], [bytes(MIB)]) for name in names(4)]
        assert in_time(store.match_async(["a"]).wait).blocks == 0
        assert not any(put.done() for put in puts)


def memory_files() -> set[int]:
    """Returns the inodes of the memfds that this process has open."""
    found = set()
    for link in Path("/proc/self/fd").iterdir():
        # The descriptor may have been closed meanwhile.
        with contextlib.suppress(FileNotFoundError):
            if "memfd:" in os.readlink(link):
                found.add(link.stat().st_ino)
    return found


def mapped_files() -> set[int]:
    lines = Path("/proc/self/maps").read_text().splitlines()
    return {int(line.split()[4]) for line in lines if "memfd:" in line}


def test_the_memory_of_a_dead_node_is_free_before_the_next_one_starts(tmp_path: Path) -> None:
    before = mapped_files()
    with NodeProcess(tmp_path, dram=256 * MIB) as node, connect(node, "shm") as store:
        assert store.settle(30)
        of_node = mapped_files() - before
        assert of_node
        assert not of_node & memory_files(), "a last close would hold up all sockets"
        node.kill()
        until(lambda: not of_node & mapped_files(), 30)
        node.start()
        until(lambda: store.put(["b"], [bytes(MIB)]).ok)


@pytest.mark.deadline
def test_a_put_ends_at_its_deadline_if_the_node_freezes_before_the_commit(tmp_path: Path) -> None:
    with (
        NodeProcess(tmp_path, dram=256 * MIB) as node,
        connected(node, ANY, transport="shm") as store,
    ):
        assert store.settle(30)
        for _ in range(50):  # Retry until the node freezes during the copy.
            put = store.put_async(names(200), [bytes(MIB)] * 200, timeout=SHORT_S)
            while not put.done() and store.usage().granted_blocks == 0:
                pass
            with node.paused():
                result = in_time(put.wait)
            assert_node_idle(store)
            store.clear()
            if kvstore.Status.OUTCOME_UNKNOWN in list(result):
                return
    pytest.fail("no commit met the frozen node")
