"""Tests the SSD tier with too little DRAM, a full disk, a failing disk, and an absent node."""

from __future__ import annotations

import json
import os
import random
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial
from pathlib import Path

import lmdb
import numpy as np
import pytest
from journals import limit_file_size, patch_journal_processes
from nodes import MasterProcess, NodeProcess, until
from ssd_blocks import BLOCK, MIB, SPEC, Open, block, held, names, put
from typer.testing import CliRunner

import kvstore
from kvstore import DiskUnavailable, NodeUnavailable, _core, journal
from kvstore.cli.main import app
from kvstore.journal_process.handle import JournalProcess


@pytest.fixture
def opened(tmp_path: Path) -> Open:
    tier = {"ssd": tmp_path / "ssd", "ssd_capacity": "32MiB"}
    return partial(kvstore.open, SPEC, dram="4MiB", timeout_s=30, **tier)


def works(call: Callable[[], object]) -> bool:
    try:
        call()
    except (DiskUnavailable, NodeUnavailable):
        return False
    return True


@pytest.mark.parametrize("step", [1, -1, 3])
def test_neighbours_on_the_disk_are_read_together_in_any_order(opened: Open, step: int) -> None:
    blocks = {name: block(name, 4100 + i) for i, name in enumerate(names(300))}
    with opened() as store:
        assert store.put(list(blocks), list(blocks.values())).ok
        wanted = list(blocks)[::step]
    with opened() as store:
        targets = [bytearray(len(blocks[name])) for name in wanted]
        assert store.get(wanted, targets).ok
        assert targets == [blocks[name] for name in wanted]


def test_a_block_is_read_once_for_many_readers(opened: Open) -> None:
    with opened() as store:
        put(store, names(40))
    with opened() as store, ThreadPoolExecutor(8) as pool:
        assert store.settle(60)
        assert list(pool.map(partial(held, store), [names(40)] * 8)) == [names(40)] * 8
        assert store.usage().ssd_read_bytes == 40 * BLOCK


def test_inspect_counts_what_a_restart_finds(opened: Open, tmp_path: Path) -> None:
    with opened() as store:
        put(store, names(40))
    with opened() as store:
        store.remove(names(3))
    found = json.loads(
        CliRunner().invoke(app, ["ssd", "inspect", f"{tmp_path}/ssd", "--json"]).stdout
    )
    assert (found["blocks"], found["bytes"]) == (37, 37 * BLOCK)


@pytest.mark.parametrize(("damage", "left"), [("torn", 31), ("header", 0), ("cut", 16)])
def test_a_damaged_file_costs_misses(opened: Open, tmp_path: Path, damage: str, left: int) -> None:
    """`torn` zeroes half a region plus half a block. `cut` truncates the file of a running
    store.
    """
    with opened() as store:
        put(store, names(40))
    path = tmp_path / "ssd" / "blocks"
    with path.open("r+b") as file:
        if damage == "torn":
            os.pwrite(file.fileno(), bytes(MIB // 2 + BLOCK // 2), MIB)
        elif damage == "header":
            os.pwrite(file.fileno(), b"\x80", 70)
    with opened() as store:
        if damage == "cut":
            os.truncate(path, 2 * MIB)
        assert len(held(store, names(40)[::-1])) == left
        store.audit()


def test_of_a_chain_larger_than_memory_the_head_comes_up(opened: Open) -> None:
    def hit_blocks() -> int:
        with store.match_prefix(chain) as hit:
            return hit.blocks

    chain = names(200)
    with opened() as store:
        put(store, chain)
    with opened() as store:
        assert held(store, chain) == chain  # This read leaves the chain's suffix in DRAM.
        # Retry, because a hit waits only briefly for promotions.
        until(lambda: hit_blocks() == 4 * MIB // BLOCK)
        assert held(store, chain) == chain
        assert store.get(chain, [bytearray(BLOCK) for _ in chain]).blocks == len(chain)
        store.audit()


def test_a_disk_that_was_cleared_has_room_for_everything_again(opened: Open) -> None:
    with opened() as store:
        put(store, names(700))
        store.clear()
        put(store, names(300))
    with opened() as store:
        assert held(store, names(300)) == names(300)
        store.audit()


def test_a_full_disk_admits_everything(opened: Open) -> None:
    with opened() as store:
        put(store, names(700))
        put(store, names(300, 1000))
        assert held(store, names(300, 1000)) == names(300, 1000)
        assert store.usage().ssd_refused == 0


def test_a_write_budget_is_a_bound_within_which_reused_blocks_go_first(opened: Open) -> None:
    bytes_a_second, began = 4 * MIB, time.monotonic()
    with opened(ssd_write_budget=bytes_a_second * 86_400 / (32 * MIB)) as store:
        time.sleep(1)
        for number in range(100):  # The loop puts ten times the write budget.
            put(store, names(10, 10 * number))
            if number % 4 == 0:
                store.touch(names(1, 10 * number))
            time.sleep(0.01)
        usage = store.usage()
        assert usage.ssd_admitted_bytes <= bytes_a_second * (time.monotonic() - began)
        assert usage.ssd_admitted_bytes > bytes_a_second
        assert usage.ssd_daily_bytes > 0
        assert store.exists(names(1000)[::40]).all()


def test_a_stop_warns_of_pins_beyond_the_write_budget(opened: Open, caplog) -> None:
    with opened(ssd_write_budget=1) as store:
        put(store, names(8))
        assert store.pin(names(3), keep=True) == 3
    assert "3 pinned blocks are lost" in caplog.text


@pytest.mark.parametrize("prompts", range(60, 64))
def test_a_stop_keeps_old_pins_in_a_full_tier(tmp_path, prompts) -> None:
    """The result depends on how full the last region is, so four prompt counts are tried."""
    spec, data = kvstore.BlockSpec("m", block_bytes=16384), np.ones((48, 16384), np.uint8)
    options = {"dram": "8MiB", "ssd": tmp_path, "ssd_capacity": "16MiB", "timeout_s": 30}
    with kvstore.open(spec, **options) as store:
        pinned = store.keys(range(320))
        assert store.put(pinned, data[:20]).ok
        assert store.pin(pinned, keep=True) == 20
        for number in range(prompts):
            assert store.put(store.keys([number + 1] * 768), data).ok
        assert store.settle()
    with kvstore.open(spec, **options) as store:
        assert store.exists(pinned).all()


def test_pins_outlive_a_restart_and_an_unpin_outlives_the_next(opened: Open) -> None:
    with opened() as store:
        put(store, names(200))
        assert store.pin([*names(5), *names(5, 195)], keep=True) == 10
    with opened() as store:
        put(store, names(900, 1000))
        assert sorted(each.text for each in store.list() if each.kept) == sorted(
            [*names(5), *names(5, 195)]
        )
        assert store.unpin(names(5)) == 5
    with opened() as store:
        assert sum(each.kept for each in store.list()) == 5
        store.audit()


@pytest.mark.parametrize("removes", [False, True])
def test_a_node_whose_journal_cannot_be_opened_serves_dram(tmp_path: Path, removes: bool) -> None:
    file = tmp_path / "ssd" / "journal" / "data.mdb"
    with NodeProcess(tmp_path, ssd=str(tmp_path / "ssd"), ssd_capacity="32MiB") as node:
        with kvstore.connect(node.address, SPEC, timeout_s=30) as store:
            put(store, names(3))
        node.stop()
        journal = file.read_bytes()
        file.write_bytes(journal[:100])
        node.start()
        assert "left out" in node.log()
        with kvstore.connect(node.address, SPEC, timeout_s=30) as store:
            put(store, names(1, 10))
            assert (held(store, names(11)), store.usage().ssd_disks_off) == (names(1, 10), 1)
            if removes:
                store.remove(names(1))
        node.stop()
        file.write_bytes(journal)
        node.start()
        with kvstore.connect(node.address, SPEC, timeout_s=30) as store:
            assert held(store, names(3)) == ([] if removes else names(3))


def test_a_full_disk_can_admit_only_what_is_put_a_second_time(opened: Open) -> None:
    with opened(ssd_admission="reused") as store:
        put(store, names(700))
        again = names(200, 1000)  # These blocks are three times the size of DRAM.
        put(store, again)
        assert not store.exists(again[:100]).any()
        assert store.usage().ssd_refused > 100
        put(store, again)
        # The admission filter forgets a few refused keys through collisions.
        assert store.exists(again[:100]).sum() > 85


def test_blocks_too_large_for_the_disk_are_told(
    opened: Open, caplog: pytest.LogCaptureFixture
) -> None:
    with opened(dram="24MiB", ssd_capacity="16MiB") as store:
        put(store, names(4), 12 * MIB)
        assert store.usage().ssd_refused >= 2
        until(lambda: "blocks over 11 MiB are not kept" in caplog.text)


def test_a_mistake_in_the_folders_destroys_nothing(opened: Open, tmp_path: Path) -> None:
    (tmp_path / "blocks").write_text("precious")
    with pytest.raises(DiskUnavailable, match="not a store's file"):
        opened(ssd=tmp_path)
    assert (tmp_path / "blocks").read_text() == "precious"
    folders = [tmp_path / "one", tmp_path / "two"]
    with opened(ssd=folders) as store:
        put(store, names(5))
    with pytest.raises(DiskUnavailable, match="not a store's file"):
        opened(ssd=[*folders, tmp_path])
    with opened(ssd=folders[::-1]) as store:
        assert held(store, names(5)) == names(5)


def test_a_stop_keeps_hot_blocks_whose_copies_are_the_oldest(opened: Open) -> None:
    hot = names(16, 9000)
    with opened() as store:
        put(store, hot)
    with opened() as store:
        for first in range(0, 464, 16):  # Fill the disk almost completely.
            put(store, names(16, first))
            assert len(held(store, [*names(16, first), *hot])) == 32
    with opened() as store:
        assert held(store, hot) == hot
        store.audit()


@pytest.mark.parametrize("letter", [b"v", b"x"])
@pytest.mark.parametrize("damage", ["flipped", "lost"])
def test_a_damaged_journal_brings_nothing_back(
    opened: Open, tmp_path: Path, caplog: pytest.LogCaptureFixture, letter: bytes, damage: str
) -> None:
    with opened() as store, store.attach(kvstore.BlockSpec("other", block_bytes=None)) as other:
        put(store, names(5))
        put(other, names(5))  # These blocks share the region, and so keep it in use.
    with opened() as store:
        assert store.clear() if letter == b"v" else store.remove(names(1))
    with lmdb.open(str(tmp_path / "ssd" / "journal")) as table, table.begin(write=True) as writing:
        key, value = next(line for line in writing.cursor() if line[0][:1] == letter)
        writing.delete(key)
        if damage == "flipped":
            writing.put(key, value[:-1] + bytes([value[-1] ^ 2]))
    with opened() as store:
        assert held(store, names(1)) == []
    assert "the journal is damaged" in caplog.text


@pytest.mark.slow
def test_a_journal_that_grows_and_shrinks_never_seems_cut(tmp_path: Path) -> None:
    """Journal records are added and deleted within a single transaction."""
    chooser, values = random.Random(0), [None, bytes(1500), bytes(5000)]
    for _ in range(30):
        count = chooser.randrange(1, 30)
        changes = [(b"r%02d" % chooser.randrange(20), chooser.choice(values)) for _ in range(count)]
        with closing(JournalProcess(tmp_path)) as process:
            assert process.open(journal.ROOM_BYTES) is not None
            process.write(changes)


@pytest.mark.slow
def test_a_journal_that_cannot_be_written_is_told_and_turns_the_tier_off(
    opened: Open, tmp_path: Path
) -> None:
    with opened() as store:
        put(store, names(100))
    with (
        NodeProcess(tmp_path, ssd=tmp_path / "ssd", ssd_capacity="32MiB") as node,
        kvstore.connect(node.address, SPEC, timeout_s=30) as store,
        store.attach(kvstore.BlockSpec("other", block_bytes=None)) as other,
    ):
        # This file size limit fails journal writes, but leaves room for the node's log.
        limit_file_size(node.pid, 8192)
        remove = partial(store.remove, names(10))
        for call in (remove, remove, other.clear):
            with pytest.raises(DiskUnavailable, match="a restart may bring them back"):
                call()
        until(lambda: "ssd off: the journal" in node.log())
        assert not store.usage().ssd_on
        assert _core.nodes_at(node.address, b"", 10**10)[0][0]["disk"] == "off"
        put(store, names(200, 1000))  # The DRAM tier keeps working.
        limit_file_size(node.pid)
        until(lambda: store.usage().ssd_on and works(remove), 30)
        node.kill()
    with opened() as store:
        assert held(store, names(100)) == names(90, 10)


FAILS_A_META_PAGE = """
import fcntl
real = database.Database.write
def write(self, changes, *others):
    if any(key[:1] == b"x" for key, _ in changes) and once():
        read_only = os.open(folder + "/journal/data.mdb", os.O_RDONLY)
        # LMDB writes its meta pages through a descriptor of their own, which has O_DSYNC.
        (meta,) = (n for n in range(3, read_only) if fcntl.fcntl(n, fcntl.F_GETFL) & os.O_DSYNC)
        os.dup2(read_only, meta)
    real(self, changes, *others)
database.Database.write = write
"""


@pytest.mark.slow
def test_a_journal_recovers_from_a_failed_write_of_its_meta_page(
    opened, tmp_path, monkeypatch, caplog
):
    with opened() as store:
        put(store, names(100))
    patch_journal_processes(monkeypatch, tmp_path, FAILS_A_META_PAGE)
    with opened() as store:
        with pytest.MonkeyPatch.context() as full_disk:
            full_disk.setattr("kvstore.journal.ROOM_BYTES", 1 << 62)
            assert not works(partial(store.remove, names(10)))
            until(lambda: "the journal cannot be reopened" in caplog.text, 30)
        until(lambda: works(partial(store.remove, names(10))), 30)
        assert "the journal cannot be written" in caplog.text
    with opened() as store:
        assert held(store, names(100)) == names(90, 10)


@pytest.mark.parametrize("end", ["stop", "kill"])
def test_nothing_is_called_removed_until_a_disk_is_back_wherever(tmp_path: Path, end: str) -> None:
    master = MasterProcess(tmp_path)
    tier = {"ssd": tmp_path / "ssd", "ssd_capacity": "32MiB"}
    start = partial(NodeProcess, tmp_path, master=master.address, dram=4 * MIB, **tier)
    with start() as node, kvstore.connect(master.address, SPEC, timeout_s=10) as store:
        until(lambda: store.put(["first"], [b"block"]).ok and store.usage().ssd_on)
        put(store, names(200))
        getattr(node, end)()
        remove = partial(store.remove, names(200))
        with pytest.raises(NodeUnavailable, match=f"{node.address}; blocks there were not"):
            remove()
        with start() as again, kvstore.connect(again.address, SPEC, timeout_s=10) as direct:
            # The restarted node has the same disk but a different port.
            until(lambda: direct.usage().ssd_on and works(remove), 30)
            assert not direct.exists(names(200)).any()
    master.kill()
