"""Tests that a journal's faults cost only its disk, and that its process follows its node."""

import os
import shutil
import signal
import socket
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from functools import partial
from pathlib import Path

import pytest
from journals import journal_processes, patch_journal_processes, state_of
from nodes import NodeProcess, assert_within, open_files, until
from ssd_blocks import SPEC, held, names, put

import kvstore
from kvstore import DiskUnavailable, journal
from kvstore.journal_process.handle import JournalFailed, JournalProcess

opened = partial(kvstore.open, SPEC, dram="4MiB", ssd_capacity="32MiB", timeout_s=30)
PREAMBLE = """
import os, signal, sys, kvstore
from ssd_blocks import SPEC, names, put
def opened():
    return kvstore.open(SPEC, dram="4MiB", ssd=sys.argv[1], ssd_capacity="32MiB", timeout_s=30)
"""
# This cuts the file of the disk "one" under the mapping, just before a method of Database runs.
CUTS_BEFORE = """
real = database.Database.{0}
def cut(self, *arguments):
    if folder.endswith("one"):
        os.truncate(folder + "/journal/data.mdb", 8192)
    return real(self, *arguments)
database.Database.{0} = cut
"""


@pytest.fixture
def disk(tmp_path):
    """Returns a disk that holds 100 blocks."""
    with opened(ssd=tmp_path / "one") as store:
        put(store, names(100))
    return tmp_path / "one"


@pytest.fixture
def disks(tmp_path):
    """Returns two disks that hold 400 blocks."""
    both = [tmp_path / "one", tmp_path / "two"]
    with opened(ssd=both) as store:
        put(store, names(400))
    return both


@contextmanager
def program(script, folder):
    """Runs a script in a process group of its own, and ends the group afterwards."""
    with subprocess.Popen(
        [sys.executable, "-c", PREAMBLE + script, folder],
        env={**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
        start_new_session=True,
    ) as process:
        try:
            yield process
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)


@contextmanager
def stopped(pid):
    os.kill(pid, signal.SIGSTOP)
    try:
        until(lambda: state_of(pid) == "T")
        yield
    finally:
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGCONT)


def removes(store, wanted):
    """The removal that first meets a hung journal may raise, just as the disk goes offline."""
    with suppress(DiskUnavailable):
        store.remove(wanted)
        return True
    return False


# ---- faults of the files


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["cut", "lock cut", "replaced", "overwritten"])
def test_a_journal_that_changes_under_a_node_costs_only_its_disk(disks, tmp_path, fault):
    file, older = disks[0] / "journal" / "data.mdb", tmp_path / "older"
    shutil.copy(file, older)
    options = {"ssd": [str(each) for each in disks], "ssd_capacity": "32MiB"}
    with (
        NodeProcess(tmp_path, **options) as node,
        kvstore.connect(node.address, SPEC, timeout_s=30) as store,
    ):
        store.remove(names(100))
        # The process is stopped, so that it meets the finished change.
        with stopped(journal_processes(node.pid)[disks[0]]):
            {
                "cut": lambda: os.truncate(file, 0),
                "lock cut": lambda: os.truncate(file.with_name("lock.mdb"), 0),
                "replaced": lambda: older.replace(file),
                "overwritten": lambda: file.write_bytes(older.read_bytes()),
            }[fault]()
        store.remove(names(100, 100))
        if fault == "lock cut":  # The journal itself is intact, so a new process can use it.
            assert "SIGBUS" in node.log()
            until(lambda: store.usage().ssd_disks_off == 0)
        else:
            until(lambda: store.usage().ssd_disks_off == 1)
            until(lambda: "the journal cannot be reopened" in node.log())
        put(store, names(100, 1000))
        assert held(store, names(100, 1000)) == names(100, 1000)
    with opened(ssd=disks) as store:
        assert held(store, names(200)) == []
        assert held(store, names(100, 1000)) == names(100, 1000)


@pytest.mark.parametrize("method", ["check", "pieces"])
def test_a_journal_that_fails_during_the_start_is_left_out(disks, tmp_path, caplog, method):
    file = disks[0] / "journal" / "data.mdb"
    intact = file.read_bytes()
    with pytest.MonkeyPatch.context() as patch:
        patch_journal_processes(patch, tmp_path, CUTS_BEFORE.format(method))
        with opened(ssd=disks) as store:
            assert "left out" in caplog.text
            assert "SIGBUS" in caplog.text
            assert [each in journal_processes() for each in disks] == [False, True]
            assert store.usage().ssd_disks_off == 1
            assert 150 < len(held(store, names(400))) < 250
            store.remove(names(400))
    file.write_bytes(intact)
    with opened(ssd=disks) as store:
        assert held(store, names(400)) == []


@pytest.mark.parametrize("method", ["check", "pieces"])
def test_the_only_journal_fails_the_start_with_an_error(disk, tmp_path, monkeypatch, method):
    patch_journal_processes(monkeypatch, tmp_path, CUTS_BEFORE.format(method))
    with pytest.raises(DiskUnavailable, match="SIGBUS"):
        opened(ssd=disk)
    assert disk not in journal_processes()


def test_each_restoring_thread_learns_why_the_process_has_ended(disk, tmp_path, monkeypatch):
    patch_journal_processes(monkeypatch, tmp_path, CUTS_BEFORE.format("pieces"))
    with closing(JournalProcess(disk)) as process:
        process.open(journal.ROOM_BYTES)
        for _ in range(2):
            with pytest.raises(JournalFailed, match="SIGBUS"):
                process.next_piece(0, 0, 4096, memoryview(bytearray(4096)))


def test_a_journal_that_hangs_at_the_start_fails_it(disk, monkeypatch):
    monkeypatch.setattr("kvstore.journal_process.handle._SILENT_S", 0.2)
    (disk / "journal" / "data.mdb").unlink()
    os.mkfifo(disk / "journal" / "data.mdb")
    with pytest.raises(DiskUnavailable, match="does not answer"):
        opened(ssd=disk)


def test_reading_a_journal_that_is_cut_meanwhile_raises(disk, tmp_path, monkeypatch):
    cuts = "database._refuse_if_truncated = lambda file: os.truncate(file, 8192)"
    patch_journal_processes(monkeypatch, tmp_path, cuts)
    with pytest.raises(DiskUnavailable, match="SIGBUS"):
        journal.read_journal(disk)


# ---- faults of the process


@pytest.mark.slow
@pytest.mark.parametrize("moment", ["idle", "before its commit", "after its commit"])
def test_a_new_process_takes_over_from_one_that_died(disk, tmp_path, monkeypatch, caplog, moment):
    dies = f"""
real = database.Database.write
def write(self, changes, checksums, announce):
    def die(moment):
        if moment == {moment!r} and any(key[:1] == b"x" for key, _ in changes) and once():
            os._exit(3)
    real(self, changes, checksums, lambda new: (announce(new), die("before its commit")))
    die("after its commit")
database.Database.write = write
"""
    patch_journal_processes(monkeypatch, tmp_path, dies)
    with opened(ssd=disk) as store:
        if moment == "idle":
            os.kill(journal_processes()[disk], signal.SIGKILL)
        assert store.remove(names(10)) == 10
        assert "the journal cannot be written: its process ended" in caplog.text
    with opened(ssd=disk) as store:
        assert held(store, names(100)) == names(90, 10)


@pytest.mark.slow
def test_a_new_process_refuses_an_older_journal_until_the_right_one_is_back(disk, caplog):
    file = disk / "journal" / "data.mdb"
    older = file.read_bytes()
    with opened(ssd=disk) as store:
        store.remove(names(10))
        with stopped(pid := journal_processes()[disk]):
            right = file.read_bytes()
            file.write_bytes(older)
            os.kill(pid, signal.SIGKILL)
        with pytest.raises(DiskUnavailable):
            store.remove(names(10, 10))
        until(lambda: "reopened: it is not the journal that was last written" in caplog.text)
        until(lambda: not store.usage().ssd_on)
        assert file.read_bytes() == older
        file.with_name("right").write_bytes(right)
        file.with_name("right").replace(file)
        until(lambda: store.usage().ssd_on)
        store.remove(names(10, 10))
    with opened(ssd=disk) as store:
        assert held(store, names(100)) == names(80, 20)


@pytest.mark.slow
@pytest.mark.deadline
def test_a_hung_journal_holds_up_neither_the_other_disk_nor_the_close(disks):
    store = opened(ssd=disks)
    with stopped(hung := journal_processes()[disks[0]]):
        until(lambda: removes(store, names(200)) and store.usage().ssd_disks_off == 1)
        put(store, names(20, 1000))
        began = time.monotonic()
        store.close()
        took_s = time.monotonic() - began
        until(lambda: not state_of(hung))
    with opened(ssd=disks) as store:
        assert held(store, [*names(200), *names(20, 1000)]) == names(20, 1000)
    assert_within(took_s, 2 * journal.CLOSE_S + 1)


# ---- the process and its parent


def test_only_a_small_process_maps_the_journal_and_it_inherits_nothing(disk, tmp_path):
    with (tmp_path / "inheritable").open("w") as file:
        os.set_inheritable(file.fileno(), True)
        with opened(ssd=disk):
            assert str(disk / "journal") not in Path("/proc/self/maps").read_text()
            pid = journal_processes()[disk]
            maps = Path(f"/proc/{pid}/maps").read_text()
            assert "data.mdb" in maps
            assert [name for name in ("numpy", "kvstore/_core") if name in maps] == []
            others = {link.name for link, to in open_files(pid).items() if str(disk) not in to}
            assert others == {"0", "1", "2"}
    assert not Path(f"/proc/{pid}").exists()


def test_a_python_without_memfd_create_starts_the_process(disk, monkeypatch):
    monkeypatch.delattr(os, "memfd_create", raising=False)  # conda's Python lacks it.
    with opened(ssd=disk) as store:
        assert held(store, names(100)) == names(100)


def test_a_process_that_has_died_while_idle_costs_a_close_nothing(disk):
    with opened(ssd=disk, dram="16MiB") as store:
        assert store.settle()
        os.kill(journal_processes()[disk], signal.SIGKILL)
        put(store, names(150, 1000))
        assert store.pin(names(10, 1000), keep=True) == 10
    with opened(ssd=disk) as store:
        assert held(store, names(150, 1000)) == names(150, 1000)
        assert sum(block.kept for block in store.list()) == 10


def test_the_programs_settings_do_not_reach_the_process(disk, monkeypatch):
    import lmdb
    import xxhash

    homes = {str(Path(module.__file__).parents[1]) for module in (lmdb, xxhash)}
    monkeypatch.setattr(sys, "path", [each for each in sys.path if each not in homes])
    monkeypatch.setattr(sys, "executable", "/usr/bin/a-server-that-embeds-python")
    monkeypatch.setenv("PYTHONINSPECT", "1")
    socket.setdefaulttimeout(1e-6)
    try:
        with opened(ssd=disk) as store:
            assert disk in journal_processes()
            assert store.remove(names(10)) == 10
    finally:
        socket.setdefaulttimeout(None)


def test_a_process_that_cannot_start_says_why(disk, tmp_path, monkeypatch):
    patch_journal_processes(monkeypatch, tmp_path, "import a_missing_package")
    with pytest.raises(DiskUnavailable, match="No module named 'a_missing_package'"):
        opened(ssd=disk)


def test_stop_signals_leave_the_process_to_its_parent(disk):
    with opened(ssd=disk) as store:
        pid = journal_processes()[disk]
        assert os.getpgid(pid) != os.getpgid(0)
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT):
            os.kill(pid, number)
        store.remove(names(10))
        assert journal_processes()[disk] == pid


def test_the_process_outlives_the_thread_that_opened_the_store(disk):
    with ThreadPoolExecutor(1) as pool:
        store = pool.submit(opened, ssd=disk).result()
        pid = journal_processes()[disk]
    with store:
        store.remove(names(10))
        assert journal_processes()[disk] == pid


STARTS = {
    "a daemonic worker": """
import multiprocessing
worker = multiprocessing.get_context("fork").Process(target=work, daemon=True)
worker.start()
worker.join()
""",
    "after the main thread": """
import threading
threading.Thread(target=lambda: (threading.main_thread().join(), work())).start()
""",
    "a new process at exit": """
from journals import journal_processes
store = opened()
put(store, names(10))
os.kill(*journal_processes().values(), signal.SIGKILL)
""",
}


@pytest.mark.slow
@pytest.mark.parametrize("place", STARTS)
def test_a_process_can_start_anywhere(tmp_path, place):
    work = "def work():\n    with opened() as store:\n        put(store, names(10))\n"
    with program(work + STARTS[place], tmp_path) as process:
        assert process.wait(60) == 0
    with opened(ssd=tmp_path) as store:
        assert held(store, names(10)) == names(10)


@pytest.mark.parametrize("end", ["killed", "replaced by exec"])
def test_the_process_ends_with_a_parent_whose_fork_lives_on(disk, end):
    script = """
store = opened()
if os.fork() == 0:
    signal.pause()
print(flush=True)
input()
os.execv("/bin/cat", ["cat"])
"""
    with program(script, disk) as parent:
        parent.stdout.readline()
        pid = journal_processes(parent.pid)[disk]
        parent.kill() if end == "killed" else print(file=parent.stdin, flush=True)
        until(lambda: not state_of(pid))


@pytest.mark.slow
def test_a_dead_nodes_process_keeps_the_next_node_out_and_commits_nothing(disk):
    script = """
import threading, time
store = opened()
store.remove(names(1))
print(flush=True)
input()
threading.Thread(target=store.remove, args=(names(10),)).start()
while store.usage().ssd_on:
    time.sleep(0.01)
print(flush=True)
signal.pause()
"""
    with program(script, disk) as parent:
        parent.stdout.readline()
        before = journal.read_journal(disk)
        with stopped(pid := journal_processes(parent.pid)[disk]):
            print(file=parent.stdin, flush=True)
            parent.stdout.readline()  # The disk is offline, so the write waits in the socket.
            parent.kill()
            parent.wait()
            with pytest.raises(DiskUnavailable, match="in use by an earlier journal process"):
                opened(ssd=disk)
        until(lambda: not state_of(pid))
    assert journal.read_journal(disk) == before
    with opened(ssd=disk) as store:
        assert held(store, names(90, 10)) == names(90, 10)


def test_entries_of_the_module_path_that_imports_ignore_do_no_harm(disk, tmp_path, monkeypatch):
    (gone := tmp_path / "gone").mkdir()
    with monkeypatch.context() as patch:
        patch.setattr(sys, "path", ["", *sys.path, None])
        patch.chdir(gone)
        gone.rmdir()
        with opened(ssd=disk) as store:
            assert store.remove(names(10)) == 10


@pytest.mark.parametrize("version", ["0", "1"])
def test_a_truncated_journal_is_recognised_in_each_format_of_lmdb(tmp_path, monkeypatch, version):
    monkeypatch.setenv("LMDB_DEFAULT_LIB_VERSION", version)
    with opened(ssd=tmp_path) as store:
        put(store, names(100))
    assert journal.read_journal(tmp_path)
    os.truncate(tmp_path / "journal/data.mdb", 8192)
    with pytest.raises(DiskUnavailable, match="its end is missing"):
        opened(ssd=tmp_path)


def test_a_stop_warns_of_pins_that_its_journal_cannot_record(disk, caplog):
    with opened(ssd=disk) as store:
        assert store.pin(names(3), keep=True) == 3
        (disk / "journal").rename(disk / "away")
    assert "3 pinned blocks are lost" in caplog.text
