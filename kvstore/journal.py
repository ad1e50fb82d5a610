"""Records the SSD tier's contents in LMDB, so that a restarted node can serve its blocks at once.

A change becomes durable in three steps (docs/ssd.md):

  1. The core hands over a numbered batch of keys and values. A value of None deletes every entry
     that begins with the key.
  2. The writer thread has the disk's journal process commit the batch in one transaction.
  3. The core writes the batch's number to the header of the disk's block file.

Only `remove`, `clear` and the reuse of a disk's last regions wait for these steps. Each disk has
its own journal, a process that alone maps it (kvstore/journal_process), and two threads: one
writes, and the other logs failures even while the first hangs.

At startup only a journal's *head*, the entries that belong to no region, is copied into memory.
Several threads pass the regions from the journal processes to the core, a few at a time.
"""

from __future__ import annotations

import contextlib
import itertools
import mmap
import threading
import time
from collections.abc import Callable, Mapping
from concurrent.futures import Future
from pathlib import Path
from typing import Final, TypeVar

from kvstore import _core
from kvstore.errors import DiskUnavailable
from kvstore.journal_process.handle import Change, Entries, JournalFailed, JournalProcess

PAUSE_S: Final = 1.0  # The threads retry failed writes and check for shutdown at this interval.
# The pause doubles up to this limit while new processes fail, because each may scan the journal.
_PAUSE_MAX_S: Final = 8.0
ROOM_BYTES: Final = 16 << 20
# At shutdown, a node gets this long to write its DRAM blocks to the SSD. Callers may allow longer.
CLOSE_S: Final = 5.0
# At startup, the journal is passed to the C++ core in batches of about this many bytes.
_PIECE_BYTES: Final = 1 << 20
# Each restoring thread receives its batches in one mapping of this size, and touches only what they
# need. Buffers from malloc left 10 MiB of holes between the index entries of 200,000 blocks.
_RECEIVE_BYTES: Final = 16 << 20
# This caps the threads that restore the SSD tier, because more would only contend for locks.
_RESTORERS_MAX: Final = 16
_WHY_EMPTY: Final = {
    "damaged": "the journal is damaged",
    "refused": "the journal is older than the file of blocks, or another file's",
    "stale": "the disk was away while the others served, and may hold what was removed since",
}

_A = TypeVar("_A")
_R = TypeVar("_R")


class Journal:
    """Persists the index of a node's SSD tier, in one journal per disk."""

    def __init__(
        self,
        node: _core.Node,
        say: Callable[[str], None],
        *,
        needed: bool = True,
        left_out: Mapping[Path, str] | None = None,
    ) -> None:
        """Restores the SSD tier from its journals. The `say` callback receives warnings for the
        operator. `left_out` maps the folders whose journals must not be opened to the reasons.

        If `needed` is true and no journal can be opened, raises DiskUnavailable. If a journal opens
        but fails later in the restore, raises JournalFailed, and the node must be discarded.
        """
        self._node = node
        self._warn = say
        self._users: set[object] = set()
        # The lock guards _users. It is reentrant because a GC finalizer may also take it.
        self._lock = threading.RLock()
        self._over = False
        self._folders = [Path(folder).absolute() for folder in node.ssd_folders()]
        self._processes = [JournalProcess(folder) for folder in self._folders]
        self._threads: set[threading.Thread] = set()  # Each thread removes itself when it ends.
        try:
            disks = self._restore(needed, left_out or {})
            for disk in disks:
                self._start_thread(self._keep, disk)
            for disk in disks or range(len(self._folders)):
                self._start_thread(self._log_failures, disk)
        except BaseException:
            self._stop()
            raise

    def join(self, user: object) -> Journal:
        """Registers one more user of the journal, who must later call `leave`."""
        with self._lock:
            self._users.add(user)
        return self

    def leave(self, user: object) -> None:
        """Unregisters a user, and closes the journal if it was the last. This can be repeated."""
        with self._lock:
            # The last user stays registered meanwhile, so that no other user closes it too.
            if self._users - {user}:
                self._users.discard(user)
                return
        # A journal thread cannot call `close` directly, because it would have to wait for itself.
        if threading.current_thread() in self._threads:
            threading.Thread(target=self.leave, args=(user,), name="kvstore-close").start()
        else:
            self.close()
            self._users.discard(user)

    def close(self, timeout_s: float = CLOSE_S) -> None:
        """Writes the DRAM blocks to the SSD, and then closes the journals.

        The time limit for writing is `max(timeout_s, CLOSE_S)`. If the call raises, as on Ctrl-C,
        another call finishes its work.
        """
        if not self._over and (lost := self._node.ssd_save(int(max(CLOSE_S, timeout_s) * 1e9))):
            self._warn(
                f"{lost} pinned blocks are lost: the SSD tier had no time, room or write budget, "
                "or a disk was off"
            )
        self._stop()

    def _stop(self) -> None:
        """Ends the threads and the processes, and unlocks the folders. This can be repeated."""
        self._over = True
        if not hasattr(self, "_node"):
            return
        self._node.ssd_wake()
        if not self._threads_end(CLOSE_S - PAUSE_S):
            for process in self._processes:
                process.interrupt()
            # A thread that hangs in the core may still write to a disk, so the folders stay locked.
            if not self._threads_end(PAUSE_S):
                return
        for process in self._processes:
            process.close()
        self._node.ssd_close()
        del self._node  # Drop the reference, so that the node's memory can be freed.

    def _threads_end(self, timeout_s: float) -> bool:
        # After Ctrl-C in `Thread.join`, some Pythons report a running thread as ended.
        deadline = time.monotonic() + timeout_s
        while self._threads and time.monotonic() < deadline:
            time.sleep(0.001)
        return not self._threads

    def _start_thread(self, work: Callable[[int], None], disk: int) -> None:
        def run() -> None:
            try:
                work(disk)
            finally:
                self._threads.discard(thread)

        thread = threading.Thread(target=run, name="kvstore-journal", daemon=True)
        self._threads.add(thread)
        try:
            thread.start()
        except RuntimeError:  # The process can have no more threads.
            self._threads.discard(thread)
            raise

    def _restore(self, needed: bool, left_out: Mapping[Path, str]) -> list[int]:
        """Returns the disks that have a journal."""
        missing = [*self._node.ssd_missing(), *left_out.values()]
        heads: dict[int, Entries | None] = {}
        with contextlib.ExitStack() as stack:
            opening = {
                disk: _start(stack, process.open, ROOM_BYTES)
                for disk, process in enumerate(self._processes)
                if self._folders[disk] not in left_out
            }
        for disk, opened in opening.items():
            try:
                heads[disk] = opened.result()
            except JournalFailed as error:  # noqa: PERF203 - each disk fails alone
                missing.append(error.with_path())
        if not heads and needed:
            raise DiskUnavailable(". ".join(missing))
        for why in missing:
            self._warn(f"ssd: a disk is left out until the next start: {why}")
        plans = self._node.ssd_begin_restore(
            [heads[disk] or {} if disk in heads else None for disk in range(len(self._folders))]
        )
        self._restore_regions(plans)
        self._node.ssd_end_restore()
        outcomes = [outcome for outcome, _, _ in plans]
        for disk, head in heads.items():
            if outcomes[disk] == "refused" and head == {} and "kept" in outcomes:
                self._say(disk, "ssd: this disk is new; if none was added, it may not be mounted")
            if outcomes[disk] == "kept" or (head == {} and outcomes[disk] != "stale"):
                continue
            if outcomes[disk] != "moved":
                why = _WHY_EMPTY["damaged" if head is None else outcomes[disk]]
                self._say(disk, f"ssd: begins empty: {why}")
            self._processes[disk].wipe(ROOM_BYTES)
        return list(heads)

    def _restore_regions(self, plans: list[tuple[str, int | None, int]]) -> None:
        """Rebuilds the index of the blocks on SSD from the journals, using several threads.

        Each thread starts on one disk, and then helps with the other disks.
        """
        failed = threading.Event()
        locks = [threading.Lock() for _ in self._processes]
        sources = [
            (disk, journal, step)
            for disk, (_, journal, step) in enumerate(plans)
            if journal is not None
        ]

        def work(first: int) -> None:
            room = memoryview(mmap.mmap(-1, _RECEIVE_BYTES, mmap.MAP_PRIVATE))
            for disk, journal, step in sources[first:] + sources[:first]:
                process = self._processes[journal]
                while not failed.is_set():
                    with locks[journal]:
                        piece = process.next_piece(disk, step, _PIECE_BYTES, room)
                    if not piece:
                        break
                    self._node.ssd_restore(disk, piece)

        if not sources:
            return
        # Every disk gets at least one thread, even if that exceeds `_RESTORERS_MAX`.
        count = max(len(sources), min(_core.usable_cpus(""), _RESTORERS_MAX))
        with contextlib.ExitStack() as stack:
            try:
                for done in [_start(stack, work, n % len(sources)) for n in range(count)]:
                    done.result()
            finally:
                failed.set()

    def _say(self, disk: int, line: str) -> None:
        self._warn(f"{line} ({self._folders[disk]})")

    def _log_failures(self, disk: int) -> None:
        while not self._over:
            for line in self._node.ssd_words(disk, int(PAUSE_S * 1e9)):
                self._say(disk, line)

    def _keep(self, disk: int) -> None:
        with contextlib.closing(self._processes[disk]):
            while not self._over:
                number, changes = self._node.ssd_journal_batch(disk, int(PAUSE_S * 1e9))
                if changes and self._write_in_the_end(disk, changes):
                    self._node.ssd_journaled(disk, number)

    def _write_in_the_end(self, disk: int, changes: list[Change]) -> bool:
        """Retries the write until it succeeds. Returns False if the journal is closed first.

        From the first failure until then, the disk is offline.
        """
        process, pause_s = self._processes[disk], PAUSE_S
        logged: set[str] = set()
        for attempt in itertools.count():
            reopens, step = not process.running, "reopened"
            try:
                if reopens:
                    process.reopen(ROOM_BYTES)
                step = "written"
                process.write(changes)
            except JournalFailed as error:
                if (line := f"ssd: the journal cannot be {step}: {error}") not in logged:
                    self._say(disk, line)
                    logged.add(line)
                # The process may have died while it was idle, which says nothing about the disk.
                if attempt == 0 and not process.running:
                    continue
                self._node.ssd_journal_failed(disk)
            else:
                return True
            pause_s = min(2 * pause_s, _PAUSE_MAX_S) if reopens else PAUSE_S
            resume = time.monotonic() + pause_s
            while not self._over and time.monotonic() < resume:
                time.sleep(PAUSE_S / 10)
            if self._over:
                break
        return False


def _start(stack: contextlib.ExitStack, work: Callable[[_A], _R], argument: _A) -> Future[_R]:
    """Runs `work(argument)` on a new thread. Closing `stack` joins the thread.

    Unlike ThreadPoolExecutor, this function works even after the main thread has exited.
    """
    result = Future[_R]()

    def run() -> None:
        try:
            result.set_result(work(argument))
        except BaseException as error:
            result.set_exception(error)

    thread = threading.Thread(target=run, name="kvstore-restore")
    thread.start()
    stack.callback(thread.join)
    return result


def read_journal(folder: Path) -> dict[bytes, bytes]:
    """Returns all entries of a journal, even while a node writes it. Raises DiskUnavailable."""
    with contextlib.closing(JournalProcess(folder.absolute())) as process:
        try:
            return process.read()
        except JournalFailed as error:
            raise DiskUnavailable(error.with_path()) from None
