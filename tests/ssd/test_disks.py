"""Tests that each disk of an SSD tier can be added, removed, resized or lost independently."""

import os
import shutil
import signal
import subprocess
import sys
import tarfile
from functools import partial
from pathlib import Path

import pytest
from journals import journal_processes, limit_file_size
from nodes import until
from ssd_blocks import SPEC, held, names, put

import kvstore

TESTS = Path(__file__).parents[1]
opened = partial(kvstore.open, SPEC, dram="4MiB", ssd_capacity="32MiB", timeout_s=30)


@pytest.fixture
def folders(tmp_path):
    """Returns two disks that hold 400 blocks."""
    both = [tmp_path / "one" / "ssd", tmp_path / "two" / "ssd"]
    for folder in both:
        folder.parent.mkdir()
    with opened(ssd=both) as store:
        put(store, names(400))
    return both


def in_own_mounts(script, *arguments):
    done = subprocess.run(
        ["unshare", "-rm", sys.executable, "-c", script, *arguments],
        env={**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)},
        capture_output=True,
        text=True,
        timeout=120,
    )
    assert done.returncode == 0, done.stderr


@pytest.mark.parametrize("capacities", [("40MiB", "64MiB"), ("300MiB", "32MiB")])
def test_another_capacity_keeps_what_is_stored(folders, capacities):
    """Growing to 300 MiB merges every four regions into one, and shrinking splits them again."""
    wanted = names(400)
    for capacity in capacities:
        with opened(ssd=folders, ssd_capacity=capacity) as store:
            assert held(store, names(400)) == wanted
            assert store.remove(wanted[::7]) == len(wanted[::7])
            del wanted[::7]
            store.audit()
    with opened(ssd=folders, ssd_capacity=capacities[-1]) as store:
        assert held(store, names(400)) == wanted


def test_a_smaller_capacity_loses_only_what_lay_beyond_it(tmp_path):
    with opened(ssd=tmp_path) as store:
        put(store, names(400))
    for capacity in ("16MiB", "32MiB"):
        with opened(ssd=tmp_path, ssd_capacity=capacity) as store:
            # 15 regions of 16 blocks are left, and a full disk keeps some of them free.
            assert 176 <= len(held(store, names(400)[::-1])) <= 240
            assert store.usage().corrupt == 0


def test_an_added_disk_fills_before_the_others_lose_blocks(folders, tmp_path):
    with opened(ssd=[tmp_path / "new", *folders[::-1]]) as store:
        put(store, names(900, 400))
    with opened(ssd=[*folders, tmp_path / "new"]) as store:
        assert store.exists(names(1300)).all()
        assert held(store, names(1300)[::10]) == names(1300)[::10]


@pytest.mark.parametrize("missing", [0, 1])
def test_a_store_starts_without_a_disk_which_then_returns_empty(folders, caplog, missing):
    mount = folders[missing].parent
    away = mount.rename(mount.with_name("away"))
    with opened(ssd=folders) as store:
        assert "a disk is left out" in caplog.text
        assert (store.usage().ssd_disks, store.usage().ssd_disks_off) == (2, 1)
        assert 150 < store.exists(names(400)).sum() < 250
        store.remove(names(200))
        kept = held(store, names(400))
    away.rename(mount)
    for _ in range(2):
        with opened(ssd=folders) as store:
            assert held(store, names(400)) == kept
            assert store.usage().ssd_disks_off == 0
    assert caplog.text.count("the disk was away while the others served") == 1


def test_a_disk_whose_journal_cannot_be_opened_is_left_out(folders, caplog):
    shutil.rmtree(folders[0] / "journal")
    (folders[0] / "journal").touch()
    with opened(ssd=folders) as store:
        assert 150 < len(held(store, names(400))) < 250
        assert store.usage().ssd_disks_off == 1
        store.clear()
        store.audit()
    assert "a disk is left out" in caplog.text


@pytest.mark.parametrize("failing", [0, 1])
def test_a_disk_fails_alone_and_brings_nothing_back(folders, failing):
    """The test fails one disk by making its block file read-only, and its journal unwritable."""
    with opened(ssd=folders) as store:
        unwritable = os.open(os.devnull, os.O_RDONLY)
        for link in Path("/proc/self/fd").iterdir():
            if str(link.resolve()) == f"{folders[failing]}/blocks":
                os.dup2(unwritable, int(link.name))
        os.close(unwritable)
        limit_file_size(journal_processes()[folders[failing]], 0)
        put(store, names(150, 1000))
        until(lambda: store.usage().ssd_disks_off == 1, 30)
        assert store.usage().ssd_on
        assert 150 < len(held(store, names(400))) < 250
        put(store, names(100, 2000))
        assert held(store, names(100, 2000)) == names(100, 2000)
        store.remove(names(400))
        store.audit()
    with opened(ssd=folders) as store:
        assert held(store, names(400)) == []
        assert held(store, names(100, 2000)) == names(100, 2000)


# The tar extraction warning is harmless, because the archive is a checked-in fixture.
@pytest.mark.filterwarnings("ignore:Python 3.14 will:DeprecationWarning")
@pytest.mark.parametrize("order", ["one two three", "three one two"])
def test_three_folders_of_the_release_open_whole(tmp_path, order):
    """Version 0.1.0 put 150 blocks, each filled with its own name, and removed every tenth."""
    with tarfile.open(TESTS / "golden" / "ssd-three-0.1.0.tar.xz") as archive:
        archive.extractall(tmp_path)
    tier = {"ssd": [tmp_path / name for name in order.split()], "ssd_capacity": "16MiB"}
    wanted = [name for number, name in enumerate(names(150)) if number % 10]
    for _ in range(2):
        with opened(**tier) as store:
            assert sorted(found.text for found in store.list()) == sorted(wanted)
            for name in wanted:
                out = bytearray(8000 * len(name))
                assert store.get([name], [out]).ok
                assert out == name.encode() * 8000
            store.audit()


def test_a_forked_child_does_not_keep_the_folder(tmp_path):
    script = f"""
import kvstore, os, sys, time
spec = kvstore.BlockSpec("any", block_bytes=None)
store = kvstore.open(spec, dram="4MiB", ssd={str(tmp_path)!r}, ssd_capacity="32MiB")
if os.fork() == 0:
    print(os.getpid(), flush=True)
time.sleep(60)
"""
    with subprocess.Popen([sys.executable, "-c", script], stdout=subprocess.PIPE) as parent:
        child = int(parent.stdout.readline())
        parent.kill()
    try:
        with opened(ssd=tmp_path) as store:
            assert store.usage().ssd_on
    finally:
        os.kill(child, signal.SIGKILL)


def test_a_file_system_without_size_or_direct_io_or_preallocation_works(tmp_path):
    in_own_mounts(
        """
import subprocess, sys, kvstore
from ssd_blocks import SPEC, held, names, put
subprocess.run(["mount", "-t", "ramfs", "ramfs", sys.argv[1]], check=True)
for new in (names(200), []):
    with kvstore.open(SPEC, dram="4MiB", ssd=sys.argv[1], ssd_capacity="32MiB", timeout_s=30) as s:
        put(s, new)
        assert held(s, names(200)) == names(200)
""",
        tmp_path,
    )
