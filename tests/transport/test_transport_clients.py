"""Tests node restarts, and several clients of one node across connections, processes and forks."""

import itertools
import random
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from builders import ANY, MIB, block, blocks, in_a_forked_child, is_block, names, run_python
from fake_node import FakeNode
from nodes import CALL_TIMEOUT_S, NodeProcess, assert_node_idle, connected, until
from small_node import TOKEN, small_node
from ways import REMOTE, Nodes, Way

import kvstore
from kvstore import Status

remote_ways = pytest.mark.parametrize("way", [*REMOTE, "ucx"], indirect=True)
transports = pytest.mark.parametrize("transport", REMOTE)

LOST = {Status.UNAVAILABLE, Status.TIMED_OUT, Status.OUTCOME_UNKNOWN}


# ---- a node that starts late ---------------------------------------------------------------------


@pytest.mark.parametrize("transport", ["auto", "shm", "tcp"])
def test_a_node_may_come_after_its_clients(transport: str, tmp_path: Path) -> None:
    size = 100_000
    with NodeProcess(tmp_path) as node:
        node.kill()
        with pytest.raises(kvstore.NodeUnavailable):
            kvstore.connect(node.address, ANY, transport=transport)
        patient: Any = {"timeout_s": CALL_TIMEOUT_S, "match_timeout_s": CALL_TIMEOUT_S}
        store = kvstore.connect(node.address, ANY, transport=transport, wait=False, **patient)
        assert store.transport == "none yet"
        keys = store.keys(range(64))
        for _ in range(3):
            with store.match_prefix(keys) as hit:
                assert (hit.blocks, hit.views()) == (0, [])
            result = store.put(keys, blocks(range(4), size))
            assert result.count(Status.UNAVAILABLE) == 4
            # The kernel refuses the connection, as no node is listening.
            assert "refused" in result.message
        node.start()
        until(lambda: store.put(keys, blocks(range(4), size)).ok)
        assert store.transport == ("tcp" if transport == "tcp" else "shm")
        with store.match_prefix(keys) as hit:
            got = np.zeros((4, size), np.uint8)
            assert hit.read(got).ok
            assert all(is_block(got[i], i) for i in range(4))
            assert transport == "tcp" or is_block(np.frombuffer(hit.views()[0][0], np.uint8), 0)
        assert_node_idle(store)
        store.close()
        assert store.transport == ("tcp" if transport == "tcp" else "shm")


def test_a_late_node_that_refuses_is_heard_of(tmp_path: Path) -> None:
    with small_node(tmp_path) as node:
        node.process.kill()
        node.process.wait(10)
        with kvstore.connect(node.tcp, ANY, token=b"wrong", wait=False) as store:
            assert store.match_prefix(["a"]).by_node == {}
            with node.reborn():

                def refused() -> bool:
                    try:
                        store.match_prefix(["a"])
                    except kvstore.NodeRefused as error:
                        return "token" in str(error)
                    return False

                until(refused)


# ---- no shared memory ----------------------------------------------------------------------------


def test_a_store_says_why_it_shares_no_memory(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    def reason(address: str, **options: Any) -> str:
        caplog.clear()
        with kvstore.connect(address, ANY, **options) as store:
            logged = [record.levelname for record in caplog.records if record.name == "kvstore"]
            assert logged == ([] if store.transport == "shm" else [level])
            assert store.transport_reason in caplog.text
            return store.transport_reason

    caplog.set_level("INFO", "kvstore")
    with NodeProcess(tmp_path) as node:
        level = "INFO"
        assert reason(node.address) == ""
        assert "asked for" in reason(node.address, transport="tcp")
        level = "WARNING"
        Path(node.path).rename(tmp_path / "elsewhere")
        assert f"{node.path}: No such file" in reason(node.address)
        (tmp_path / "elsewhere").rename(node.path)
    # The fake passes no memory, like a node that cannot identify the client's process.
    with FakeNode(tmp_path / "fake.sock") as fake:
        assert "container" in reason(fake.address, token=TOKEN)


def test_the_reason_for_tcp_is_found_anew_after_a_restart(tmp_path: Path) -> None:
    with NodeProcess(tmp_path) as node:
        Path(node.path).unlink()
        with connected(node, ANY, transport="auto") as store:
            assert "No such file" in store.transport_reason
            node.path = ""
            node.restart()
            until(lambda: store.put(["a"], [b"x"]).ok)
            assert "no unix socket" in store.transport_reason


# ---- node restarts -------------------------------------------------------------------------------


@transports
def test_a_node_reborn_at_its_address_is_empty_and_serves(transport: str, tmp_path: Path) -> None:
    size = 100_000
    with NodeProcess(tmp_path) as node:
        store = kvstore.connect(node.address, ANY, transport=transport)
        store.clear()
        old = store.keys(range(64))
        assert old.version == 2
        assert store.put(old, blocks(range(4), size)).ok
        hits = [store.match_prefix(old).__enter__() for _ in range(2)]
        match = store.match_prefix(old)
        ticket = hits[0].ticket()
        node.restart()
        got = np.full((4, size), 0xAB, np.uint8)
        first = store.get(old, list(got), timeout=1)
        assert set(first) <= {Status.MISS, *LOST}
        assert set(np.unique(got)) <= {0, 0xAB}
        until(lambda: store.match_prefix(old).by_node != {})
        with match as stale_hit:
            assert stale_hit.blocks == 0
        fresh = store.keys(range(64))
        assert fresh.version == 1
        with pytest.raises(kvstore.StaleKeys):
            store.put(old, blocks(range(4), size))
        assert store.redeem(ticket) is None
        assert store.put(fresh, blocks(range(4), size, 1)).stored == 4
        try:
            assert hits[0].read(list(got)).ok
            assert transport == "shm"  # The dead node's pool is still mapped.
            assert all(is_block(got[i], i) for i in range(4))
        except kvstore.LeaseRevoked:
            assert transport == "tcp"
        assert store.redeem(hits[1].ticket()) is None
        with pytest.raises(kvstore.ViewsRefused):
            hits[1].views()
        assert hits[0].close() is (transport == "shm")
        del hits
        assert store.get(fresh, list(got)).ok
        assert all(is_block(got[i], i, 1) for i in range(4))
        assert_node_idle(store)
        store.close()


@transports
def test_every_call_works_again_after_a_rebirth(transport: str, tmp_path: Path) -> None:
    with NodeProcess(tmp_path) as node:
        store = kvstore.connect(node.address, ANY, transport=transport)
        transfers = [store.put_async(["a"], [bytes(100_000)], timeout=5) for _ in range(3)]
        node.restart()
        for transfer in transfers:
            assert set(transfer.wait(20)) <= {Status.OK, Status.EXISTS, *LOST}
        until(lambda: store.match_prefix(["a"]).by_node != {})
        store.clear()
        given = blocks(range(3), 200_000, 1)
        assert store.put(names(3), given).ok
        got = np.zeros((3, 200_000), np.uint8)
        with store.match_prefix(names(3)) as hit:
            assert hit.read(list(got)).ok
            assert all(is_block(got[i], i, 1) for i in range(3))
            if transport == "shm":
                assert is_block(hit.views()[0][0], 0, 1)
            assert store.redeem(hit.ticket()).close()  # type: ignore[union-attr]
        assert store.list()[0].length == 200_000
        assert_node_idle(store)
        store.close()


def work(place: str, transport: str, worker: int, stop: threading.Event) -> int:
    """Puts, gets, reads and views until `stop` is set, despite node failures. Returns the hits."""
    size, hits = 150_000, 0
    got = np.zeros((2, size), np.uint8)
    store = kvstore.connect(place, ANY, transport=transport, timeout_s=0.5, wait=False)
    for number in itertools.count():
        if stop.is_set():
            store.close()
            return hits
        keys = [f"{worker} {number % 20}", f"{(worker + 1) % 4} {number % 20}"]
        ids = [worker << 32 | number % 20, (worker + 1) % 4 << 32 | number % 20]
        put = store.put(keys[:1], blocks(ids[:1], size))
        assert set(put) <= {Status.OK, Status.EXISTS, Status.OUT_OF_SPACE, *LOST}
        if put[0] in LOST:
            stop.wait(0.02)  # Leave the CPU to the restarting node.
        result = store.get(keys, list(got))
        for i, status in enumerate(result):
            assert status in (Status.OK, Status.MISS, *LOST)
            assert status is not Status.OK or is_block(got[i], ids[i])
            hits += status is Status.OK
        try:
            with store.match_prefix(keys) as hit:
                if transport == "shm" and number % 2:
                    for i, extents in enumerate(hit.views()):
                        assert is_block(b"".join(extents), ids[i])
                else:
                    result = hit.read(list(got))
                    for i in range(result.blocks):
                        assert is_block(got[i], ids[i])
        except (kvstore.LeaseRevoked, kvstore.ViewsRefused, kvstore.NodeUnavailable):
            continue
    raise AssertionError


@transports
def test_a_node_killed_under_load_never_gives_wrong_bytes(transport: str, tmp_path: Path) -> None:
    seed = random.randrange(1 << 32)
    print(f"seed {seed}")
    random_s = random.Random(seed)
    stop = threading.Event()
    with NodeProcess(tmp_path, view_fraction=1) as node, ThreadPoolExecutor(4) as pool:
        workers = [pool.submit(work, node.address, transport, i, stop) for i in range(4)]
        try:
            for _ in range(2):
                time.sleep(0.3 + random_s.random() * 0.1)  # Kill the node at a random moment.
                node.restart()
                with kvstore.connect(node.address, ANY, timeout_s=CALL_TIMEOUT_S) as store:
                    # Wait until the workers have reconnected.
                    until(lambda s=store: s.usage().hits > 0)
        finally:
            stop.set()
        assert all(worker.result(30) > 0 for worker in workers)
        with connected(node, ANY) as store:
            store.clear()


# ---- several clients -----------------------------------------------------------------------------


@transports
def test_a_ticket_leases_the_same_blocks_in_another_process(transport: str, nodes: Nodes) -> None:
    node = nodes.take(dram=8 * MIB)
    worker = """
import sys, kvstore
from builders import ANY
with kvstore.connect({address!r}, ANY, transport={transport!r}, timeout_s=10) as store:
    with store.redeem({ticket!r}) as hit:
        out = bytearray(5)
        print(hit.read([out]).ok, bytes(out))
"""
    with connected(node, ANY, transport=transport) as store:
        assert store.put(["a"], [b"bytes"]).ok
        with store.match_prefix(["a"]) as hit:
            said = {"address": node.address, "transport": transport, "ticket": hit.ticket()}
            done = run_python(worker.format(**said))
        assert done.stdout == "True b'bytes'\n", done.stderr
        store.clear()


@pytest.mark.parametrize("one", REMOTE)
@pytest.mark.parametrize("two", REMOTE)
def test_two_clients_at_once_see_each_others_blocks(one: str, two: str, nodes: Nodes) -> None:
    node = nodes.take(dram=8 * MIB)
    size = 100_000
    with (
        connected(node, ANY, transport=one) as first,
        connected(node, ANY, transport=two) as second,
        ThreadPoolExecutor(2) as pool,
    ):
        for putting, getting in ((first, second), (second, first)):
            keys = putting.keys(range(64))
            assert putting.put(keys, blocks(range(4), size)).ok
            assert getting.match_prefix(keys).blocks == 4
            got = np.zeros((4, size), np.uint8)
            with getting.match_prefix(keys) as hit:
                assert putting.remove(keys) == 4
                assert putting.put(keys, blocks(range(4), size, 1)).ok
                assert hit.read(list(got)).ok
                assert all(is_block(got[i], i) for i in range(4))
            assert getting.get(keys, list(got)).ok
            assert all(is_block(got[i], i, 1) for i in range(4))
            putting.clear()
            with pytest.raises(kvstore.StaleKeys):
                getting.put(keys, blocks(range(4), size))
            assert getting.put(getting.keys(range(64)), blocks(range(4), size)).ok
            getting.clear()
        racing = [pool.submit(s.put, names(50), blocks(range(50), 5000)) for s in (first, second)]
        assert sum(put.result(10).stored for put in racing) == 50
        first.clear()


@pytest.mark.parametrize("way", [*REMOTE, "tcp unix"], indirect=True)
def test_a_forked_child_is_refused_and_its_parent_goes_on(way: Way) -> None:
    size = 100_000
    with way.opened(view_fraction=1) as store:
        assert store.put(names(4), blocks(range(4), size)).ok
        hit = store.match_prefix(names(4)).__enter__()
        view = np.frombuffer(hit.views()[0][0], np.uint8) if way.shares_memory else None
        writing = store.writing(["w"], block_bytes=size)
        transfer = store.get_async(names(1), [bytearray(size)])
        room = np.zeros((4, size), np.uint8)
        calls: list[Callable[[], Any]] = [
            *(lambda: store.put(["new"], [b"x"]), lambda: store.get(names(4), room)),
            *(lambda: store.match_prefix(names(4)), lambda: store.exists(names(4))),
            *(store.usage, store.clear, store.list, store.audit, store.drain),
            *(lambda: hit.read(room), hit.verify, hit.ticket, writing.commit, hit.close),
            lambda: store.put_async(["new"], [b"x"]),
        ]

        def use_everything() -> None:
            for call in calls:
                with pytest.raises(kvstore.ForkedStore):
                    call()
            store.close()
            assert not room.any()
            if way.name == "tcp":  # The child can still open its own connection.
                with kvstore.connect(store._place, ANY, transport="tcp", timeout_s=10) as own:
                    assert own.match_prefix(names(4)).blocks == 4

        for _ in range(2):
            assert in_a_forked_child(use_everything) == 0
            got = np.zeros((4, size), np.uint8)
            assert store.get(names(4), list(got)).ok
            assert all(is_block(got[i], i) for i in range(4))
        assert transfer.wait(10).ok
        assert hit.read(list(got)).ok
        assert view is None or is_block(view, 0)
        del view
        assert hit.close()
        writing.part(0, [block(5, size)])
        assert writing.commit().stored == 1


def test_a_store_closes_beside_the_last_of_its_views(nodes: Nodes) -> None:
    node = nodes.take(dram=8 * MIB)
    for number in range(200):
        store = kvstore.connect(node.address, ANY, transport="shm", timeout_s=CALL_TIMEOUT_S)
        store.put(["a"], [bytes(100_000)])
        hit = store.match_prefix(["a"]).__enter__()
        kept = [np.frombuffer(hit.views()[0][0], np.uint8)]
        with pytest.raises(BufferError):
            hit.close()
        del hit

        def drop(kept: list[Any] = kept, pause_s: float = number % 50 * 1e-5) -> None:
            time.sleep(pause_s)
            kept.clear()

        dropping = threading.Thread(target=drop)
        dropping.start()
        store.close()
        dropping.join()


@remote_ways
def test_exit_with_everything_open_is_clean(way: Way, nodes: Nodes) -> None:
    node = nodes.take(dram=64 * MIB)
    code = f"""
import kvstore, numpy as np
from builders import ANY, MIB, blocks, names
store = kvstore.connect({node.address!r}, ANY, transport={way.name!r}, timeout_s=10)
assert store.put(names(4), blocks(range(4), MIB)).ok
hit = store.match_prefix(names(4)).__enter__()
views = hit.views() if store.transport == "shm" else None
writing = store.writing(["w"], block_bytes=MIB)
transfers = [store.put_async([f"{{i}}"], [bytes(8 * MIB)], timeout=30) for i in range(16)]
"""
    result = run_python(code)
    assert (result.returncode, result.stdout, result.stderr) == (0, "", "")
    with kvstore.connect(node.address, ANY, timeout_s=CALL_TIMEOUT_S) as store:
        assert_node_idle(store)
        store.clear()
        assert store.usage().slots == 0


def test_what_found_room_at_once_counts_as_stored(tmp_path: Path) -> None:
    length = 4096
    many = [f"held {number}" for number in range(5000)]
    with (
        NodeProcess(tmp_path, dram=8 * MIB, reserve_blocks=1) as node,
        connected(node, ANY) as store,
    ):
        room = store.put(many, np.zeros((len(many), length), np.uint8), timeout=0.3).stored
        # Settle first, or background eviction would take one of the two unpinned blocks.
        assert store.settle()
        held = many[2:room]
        store.pin(held)
        assert store.remove(many[:2]) == 2
        # The last blocks have to wait for room.
        result = store.put(list("abcd"), [bytes(length)] * 4, timeout=0.3)
        assert result.stored >= 2
        assert Status.EXISTS not in list(result)
        store.unpin(held)
