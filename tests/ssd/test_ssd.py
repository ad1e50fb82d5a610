"""Tests that blocks demoted to the SSD tier read back correctly or miss, even after restarts."""

from __future__ import annotations

import itertools
import os
import random
import signal
import subprocess
import sys
import textwrap
import time
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import numpy as np
import pytest
from builders import same_package
from nodes import CALL_TIMEOUT_S, NodeProcess, assert_within
from ssd_blocks import BLOCK, MIB, SPEC, Open, block, held, names, put

import kvstore
from kvstore import BlockSpec, DiskUnavailable, InvalidArgument, Status
from kvstore.replay.replay import ReplayOptions, replay
from kvstore.replay.workload import read_trace


@pytest.fixture
def reopen(tmp_path: Path) -> Iterator[Open]:
    """Provides a function that closes the store, if it is open, and opens it again."""
    opened: list[kvstore.Store] = []

    def again(**changed: object) -> kvstore.Store:
        for store in opened:
            store.close()
        options = {
            "dram": "16MiB",
            "ssd": tmp_path / "ssd",
            "ssd_capacity": "128MiB",
            "timeout_s": 30,
            **changed,
        }
        opened.append(kvstore.open(SPEC, **options))  # type: ignore[arg-type]
        return opened[-1]

    yield again
    for store in opened:
        store.close()


# ---- demotion and promotion ----------------------------------------------------------------------


def test_what_memory_has_no_room_for_is_read_from_the_disk(reopen: Open) -> None:
    store = reopen()
    wanted = names(1000)  # These blocks are four times the size of the pool.
    put(store, wanted)
    assert store.exists(wanted).all()
    match = store.match_prefix(wanted)
    assert match.blocks == 1000
    assert match.on_disk >= 744
    assert held(store, wanted) == wanted
    usage = store.usage()
    assert usage.ssd_blocks >= 744
    assert usage.ssd_read_bytes > 0
    assert usage.ssd_on
    store.audit()


@pytest.mark.parametrize("policy", ["lru", "adaptive"])
def test_a_get_does_not_push_its_own_blocks_off_a_full_disk(reopen, policy):
    """The get's promotions demote other blocks, which evicts the SSD's oldest regions."""
    store = reopen(ssd_capacity="32MiB", policy=policy)
    put(store, wanted := names(1500))
    assert store.settle()
    # Skip the oldest 3 MiB, whose regions may already be marked for eviction.
    leaving = 3 * MIB // BLOCK
    oldest = list(itertools.compress(wanted, store.exists(wanted)))[leaving:][:200]
    back = np.zeros((len(oldest), BLOCK), np.uint8)
    assert store.get(oldest, back).ok
    assert back.tobytes() == b"".join(map(block, oldest))
    store.audit()


def test_a_block_below_is_one_block(reopen: Open) -> None:
    """The first writer wins in either tier, and each block is listed only once."""
    store = reopen()
    wanted = names(600)
    put(store, wanted)
    for name in wanted:
        assert store.put([name], [b"other bytes"])[0] is Status.EXISTS
    assert held(store, wanted) == wanted
    assert sorted(str(each.text) for each in store.list()) == sorted(wanted)


def test_a_get_from_the_disk_fills_targets_of_any_shape(reopen: Open) -> None:
    """Strided, oversized and undersized targets must behave as they do in a get from DRAM."""
    store = reopen()
    wanted = names(600)
    put(store, wanted)
    some = [*wanted[:4], wanted[-1]]  # Only the last of these blocks is in DRAM.
    assert store.match_prefix(some).on_disk == 4
    pieces = np.zeros((BLOCK // 16, 2, 16), np.uint8)[:, 0]
    longer = np.full(BLOCK + 100, 7, np.uint8)
    whole = [np.zeros(BLOCK, np.uint8) for _ in some[2:]]
    result = store.get(some, [pieces, longer, *whole])
    assert result.ok
    got = [pieces.tobytes(), longer[:BLOCK].tobytes(), *(each.tobytes() for each in whole)]
    assert got == [block(name) for name in some]
    assert (longer[BLOCK:] == 7).all()
    with pytest.raises(InvalidArgument, match="target 1 has 10 bytes, its block has 65536"):
        store.get(wanted[10:12], [bytearray(BLOCK), bytearray(10)])


def test_a_hit_of_a_chain_comes_up_whole(reopen: Open) -> None:
    store = reopen(view_fraction=1.0)
    chain = names(100, 5000)
    assert store.put(chain, [block(name) for name in chain]).ok
    put(store, names(600))
    with store.match_prefix(chain) as hit:
        assert hit.blocks == 100
        out = np.zeros((100, BLOCK), np.uint8)
        assert hit.read(list(out)).ok
        assert [bytes(each) for each in out] == [block(name) for name in chain]
        assert bytes(hit.views()[7][0]) == block(chain[7])


def test_prefetch_and_pin_bring_blocks_up(reopen: Open) -> None:
    store = reopen()
    wanted = names(600)
    put(store, wanted)
    assert store.prefetch([*wanted[:20], "never put"]) == 20
    before = store.usage().ssd_read_bytes
    assert held(store, wanted[:20]) == wanted[:20]
    assert store.usage().ssd_read_bytes == before  # The blocks were already in DRAM.
    assert store.pin(wanted[100:110]) == 10
    assert store.usage().pinned_blocks == 10


@pytest.mark.slow
def test_a_full_disk_forgets_its_oldest_and_keeps_what_is_used(reopen: Open) -> None:
    store = reopen(ssd_capacity="32MiB")
    put(store, names(2000))
    favourites = names(30, 9000)
    put(store, favourites)
    # A second access makes these blocks eligible for a full disk.
    assert len(held(store, favourites)) == 30
    for first in range(2000, 6000, 500):
        put(store, names(500, first))
        assert len(held(store, favourites)) == 30
    found = held(store, names(6000))
    assert 200 < len(found) < 800
    store.audit()


def test_sizes_mix(reopen: Open) -> None:
    store = reopen()
    lengths = [1, 100, 4096, 5000, 70_000, 300_001, MIB]
    for number in range(300):
        length = lengths[number % len(lengths)]
        assert store.put([f"{number}"], [block(f"{number}", length)]).ok
    for number in range(300):
        assert held(store, [f"{number}"], lengths[number % len(lengths)])
    store.audit()


@pytest.mark.deadline
def test_a_block_that_finds_no_room_is_a_miss_at_once(reopen: Open) -> None:
    store = reopen()
    put(store, names(600))
    pinned = names(300, 1000)
    put(store, pinned)
    assert sum(store.pin([name]) for name in pinned) == 256  # DRAM has room for exactly 256 blocks.
    began = time.monotonic()
    assert held(store, names(3)) == []
    assert_within(time.monotonic() - began, 5)
    assert store.unpin(pinned) == 256
    assert held(store, names(3)) == names(3)


# ---- removal -------------------------------------------------------------------------------------


def test_what_is_removed_or_cleared_stays_gone(reopen: Open) -> None:
    store = reopen()
    wanted = names(800)
    put(store, wanted)
    other = store.attach(BlockSpec(model="other", block_bytes=None))
    put(other, wanted[:50])
    assert store.remove(wanted[:100]) == 100
    assert not store.exists(wanted[:100]).any()
    other.close()  # Closing the last handle saves the blocks to the SSD.
    store = reopen()
    assert not store.exists(wanted[:100]).any()
    assert store.exists(wanted[100:]).all()
    version = store.clear()
    assert not store.exists(wanted).any()
    assert store.usage().ssd_blocks == 50
    put(store, wanted[:5], 100)
    store = reopen()
    assert held(store, wanted[:5], 100) == wanted[:5]
    assert not store.exists(wanted[5:]).any()
    assert store.usage().version == version
    other = store.attach(BlockSpec(model="other", block_bytes=None))
    assert held(other, wanted[:50]) == wanted[:50]
    other.close()


# ---- restarts ------------------------------------------------------------------------------------


def test_a_restart_keeps_what_was_cached(reopen: Open) -> None:
    store = reopen()
    wanted = names(1000)
    put(store, wanted)
    store = reopen()
    assert store.exists(wanted).all()
    assert held(store, wanted) == wanted
    store.audit()


def test_a_lost_journal_begins_anew(reopen: Open, tmp_path: Path) -> None:
    wanted = names(600)
    put(reopen(ssd_capacity="64MiB"), wanted)
    reopen(ssd=(), ssd_capacity=None)
    for path in (tmp_path / "ssd" / "journal").iterdir():
        path.unlink()
    store = reopen(ssd_capacity="64MiB")
    assert store.exists(wanted).sum() == 0
    put(store, wanted)
    assert held(store, wanted) == wanted


def test_an_older_journal_is_refused(reopen: Open, tmp_path: Path) -> None:
    """An old journal would restore blocks that were removed after it was written."""
    journal = tmp_path / "ssd" / "journal" / "data.mdb"
    wanted = names(600)
    put(reopen(), wanted)
    reopen(ssd=(), ssd_capacity=None)
    older = journal.read_bytes()
    assert reopen().remove(wanted[:10]) == 10
    reopen(ssd=(), ssd_capacity=None)
    journal.write_bytes(older)
    assert not reopen().exists(wanted).any()


def test_damaged_blocks_are_misses(reopen: Open, tmp_path: Path) -> None:
    store = reopen()
    wanted = names(1000)
    put(store, wanted)
    reopen(ssd=(), ssd_capacity=None)
    chooser = random.Random(5)
    with (tmp_path / "ssd" / "blocks").open("r+b") as file:
        for _ in range(200):
            file.seek(MIB + chooser.randrange(60 * MIB))
            file.write(b"\xa5")
    store = reopen()
    found = held(store, wanted)
    assert 700 < len(found) < 1000
    assert store.usage().corrupt == 1000 - len(found)
    assert not store.exists([name for name in wanted if name not in found]).any()
    store.audit()


def test_a_file_cut_short_is_a_store_that_misses(reopen: Open, tmp_path: Path) -> None:
    wanted = names(1000)
    put(reopen(), wanted)
    reopen(ssd=(), ssd_capacity=None)
    os.truncate(tmp_path / "ssd" / "blocks", 20 * MIB)
    store = reopen()
    found = held(store, wanted)
    assert 200 < len(found) < 600
    store.audit()


KILLED = """
    import random, sys, kvstore
    from ssd_blocks import SPEC, block
    chooser = random.Random(int(sys.argv[2]))
    with kvstore.open(SPEC, dram="16MiB", ssd=sys.argv[1], ssd_capacity="32MiB",
                      timeout_s=30) as store:
        gone, cleared = set(), False
        print("ready", flush=True)
        while True:
            name = f"{chooser.randrange(1500)}"
            what = chooser.random()
            if what < 0.02:
                store.remove([name])
                print("removed", name, flush=True)
            elif what < 0.0205:
                store.clear()
                print("cleared -", flush=True)
            elif what < 0.3:
                out = bytearray(65536)
                assert not store.get([name], [out]).ok or out == block(name)
            else:
                print("put", name, flush=True)
                assert store.put([name], [block(name)])[0].name in ("OK", "EXISTS")
"""


def killed_and_opened(folder: Path, seed: int) -> int:
    """Kills a writer and reopens its store. No block may be wrong, and no removed one may
    return.
    """
    script = textwrap.dedent(KILLED)
    with subprocess.Popen(
        [sys.executable, "-c", script, str(folder), str(seed)],
        stdout=subprocess.PIPE,
        text=True,
        env=same_package(),
    ) as process:
        assert process.stdout is not None
        assert process.stdout.readline() == "ready\n"
        chooser = random.Random(seed)
        first = [process.stdout.readline() for _ in range(chooser.randrange(50, 1500))]
        time.sleep(chooser.uniform(0, 0.05))
        process.send_signal(signal.SIGKILL)
        said = ("".join(first) + process.stdout.read()).splitlines()
    assert process.returncode == -signal.SIGKILL, "it had found a wrong byte"
    gone: set[str] = set()
    for line in said[:-1] if said and len(said[-1].split()) != 2 else said:
        what, name = line.split()
        if what == "removed":
            gone.add(name)
        elif what == "put":
            gone.discard(name)
        else:
            gone = {str(number) for number in range(1500)}
    with kvstore.open(SPEC, dram="16MiB", ssd=folder, ssd_capacity="32MiB") as store:
        found = held(store, [str(number) for number in range(1500)])
        assert not gone & set(found), f"seed {seed}: came back"
        store.audit()
    return len(found)


@pytest.mark.long
@pytest.mark.ci
@pytest.mark.timeout(240)
def test_killed_at_any_moment(tmp_path: Path) -> None:
    assert sum(killed_and_opened(tmp_path / "ssd", seed) for seed in range(20)) > 0


@pytest.mark.long
def test_killed_at_two_hundred_moments(tmp_path: Path) -> None:
    assert sum(killed_and_opened(tmp_path / "ssd", seed) for seed in range(100, 300)) > 0


def test_a_restart_keeps_the_youngest_of_a_memory_larger_than_the_disk(reopen: Open) -> None:
    sizes = {"dram": "64MiB", "ssd_capacity": "32MiB"}
    wanted = names(900)
    store = reopen(**sizes)
    put(store, wanted)
    store.touch(wanted[::-1])
    found = held(reopen(**sizes), wanted)
    assert len(found) > 200
    assert sum(name in wanted[:300] for name in found) < len(found) / 5


def test_a_closed_store_leaves_its_folder_to_others(reopen: Open) -> None:
    """The folder is released even if a view or a forked child still holds the store's resources."""
    store = reopen()
    put(store, names(10))
    view = store.match_prefix(names(1)).__enter__().views()[0][0]
    child = os.fork()
    if child == 0:
        time.sleep(30)
        os._exit(0)
    try:
        assert reopen().exists(names(10)).all()
        assert view == block("block 0")
        del view
    finally:
        os.kill(child, signal.SIGKILL)
        os.waitpid(child, 0)


def test_a_journal_that_was_cut_short_is_refused(reopen: Open, tmp_path: Path) -> None:
    """The journal is memory-mapped, so reading a truncated one would crash the process."""
    put(reopen(), names(1500), 4096)
    reopen(ssd=(), ssd_capacity=None)
    journal = tmp_path / "ssd" / "journal" / "data.mdb"
    for size in (20_480, 5000, 100):
        os.truncate(journal, size)
        with pytest.raises(DiskUnavailable, match="journal"):
            reopen()


# ---- a node --------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("transport", ["shm", "tcp"])
def test_clients_of_a_node_read_its_disk(tmp_path: Path, transport: str) -> None:
    """A node serves the blocks on its SSD even after it was killed and restarted."""
    wanted = names(1000)
    with NodeProcess(
        tmp_path, by_command=True, dram=16 * MIB, ssd=tmp_path / "ssd", ssd_capacity="128MiB"
    ) as node:
        address = node.address if transport == "tcp" else node.path
        with kvstore.connect(address, SPEC, transport=transport, timeout_s=CALL_TIMEOUT_S) as store:
            put(store, wanted)
            assert store.exists(wanted).all()
            assert held(store, wanted) == wanted
            with store.match_prefix(wanted[:100]) as hit:
                assert hit.blocks == 100
            assert store.remove(wanted[:3]) == 3
            assert store.prefetch(wanted[:10]) == 7
        node.kill()
        node.start()
        address = node.address if transport == "tcp" else node.path
        with kvstore.connect(address, SPEC, transport=transport, timeout_s=CALL_TIMEOUT_S) as store:
            assert len(held(store, wanted)) > 600
            assert not store.exists(wanted[:3]).any()
            store.audit()


def test_pin_and_prefetch_wait_for_a_nodes_disk_as_their_timeout_allows(tmp_path, set_timing):
    set_timing(ssd_promote=0)
    wanted, disk = names(600), {"ssd": tmp_path / "ssd", "ssd_capacity": "128MiB"}
    with (
        # With timeout_s=0, only the client's timeout makes the node wait for its disk.
        NodeProcess(tmp_path, dram=16 * MIB, timeout_s=0, **disk) as node,
        kvstore.connect(node.address, SPEC, timeout_s=CALL_TIMEOUT_S) as store,
    ):
        put(store, wanted)
        assert store.match_prefix(wanted[:20]).on_disk == 20
        assert store.pin(wanted[:10]) == 10
        store.prefetch(wanted[10:20])
        assert store.match_prefix(wanted[:20]).on_disk == 0


# ---- invalid configurations ----------------------------------------------------------------------


def test_one_owner_a_folder(reopen: Open, tmp_path: Path) -> None:
    reopen()
    with pytest.raises(DiskUnavailable, match="in use by another store"):
        kvstore.open(SPEC, dram="16MiB", ssd=tmp_path / "ssd", ssd_capacity="128MiB")


def test_folders_that_cannot_be(tmp_path: Path) -> None:
    with pytest.raises(DiskUnavailable, match="no room for"):
        kvstore.open(SPEC, dram="16MiB", ssd=tmp_path / "ssd", ssd_capacity="100TiB")
    with pytest.raises(DiskUnavailable, match="cannot be made"):
        kvstore.open(SPEC, dram="16MiB", ssd="/proc/none", ssd_capacity="16MiB")
    (tmp_path / "file").touch()
    with pytest.raises(DiskUnavailable, match="cannot be opened"):
        kvstore.open(SPEC, dram="16MiB", ssd=tmp_path / "file", ssd_capacity="16MiB")


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ({"ssd": "/tmp/x"}, "belong together"),
        ({"ssd_capacity": "1GiB"}, "belong together"),
        ({"ssd": "/tmp/x", "ssd_capacity": "1MiB"}, "at least 16MiB"),
        ({"ssd": ["/tmp/x", "/tmp/x"], "ssd_capacity": "1GiB"}, "twice"),
    ],
)
def test_options_that_mean_nothing(options: dict[str, object], words: str) -> None:
    with pytest.raises(InvalidArgument, match=words):
        kvstore.open(SPEC, **options)  # type: ignore[arg-type]


@pytest.mark.slow
def test_several_devices(tmp_path: Path) -> None:
    folders = [tmp_path / "one", tmp_path / "two"]
    wanted = names(1500)
    for new in (wanted, []):
        with kvstore.open(
            SPEC, dram="16MiB", ssd=folders, ssd_capacity="64MiB", timeout_s=30
        ) as store:
            put(store, new)
            assert held(store, wanted) == wanted
    assert all((folder / "blocks").stat().st_size == 64 * MIB for folder in folders)


# ---- a real workload -----------------------------------------------------------------------------


@pytest.mark.long
@pytest.mark.trace
def test_a_trace_with_a_restart_in_the_middle(trace_dir: Path, tmp_path: Path) -> None:
    """DRAM for 3,000 blocks and an SSD for the rest must hit as often as an unlimited pool."""
    requests = list(read_trace(trace_dir / "conversation_trace.jsonl.gz"))
    options = ReplayOptions(block_bytes=16 << 10, capacity_blocks=3000)
    opened = partial(kvstore.open, ssd=tmp_path / "ssd", ssd_capacity="4GiB")
    middle = len(requests) // 2
    reports = [
        replay(half, options, open_store=opened) for half in (requests[:middle], requests[middle:])
    ]
    assert all(report.ok for report in reports)
    ratio = sum(report.hit_blocks for report in reports) / sum(report.blocks for report in reports)
    print(f"block hit ratio {ratio:.4f}")
    assert abs(ratio - 0.366) <= 0.01
