"""Records the SSD tier's contents in LMDB, so that a restarted node can serve its blocks at once.

A change becomes durable in three steps (docs/ssd.md):

  1. The core hands over a numbered batch of keys and values. A value of None deletes every entry
     that begins with the key.
  2. The writer thread commits the batch in one transaction.
  3. The core writes the batch's number to the header of the disk's block file.

Only `remove`, `clear` and the reuse of a disk's last regions wait for these steps. Each disk has
its own journal and two threads: one writes, and the other logs failures even while the first hangs.

At startup only a journal's *head*, the entries that belong to no region, is copied into memory.
Several threads pass the regions from LMDB's mapping to the core, a few at a time.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from pathlib import Path
from typing import Final, TypeAlias, TypeVar

import lmdb
import xxhash

from kvstore import _core
from kvstore.errors import DiskUnavailable

PAUSE_S: Final = 1.0  # The threads retry failed writes and check for shutdown at this interval.
ROOM_BYTES: Final = 16 << 20
_STARTUP_ADVICE: Final = "; remove it to start with an empty disk"
# At shutdown, a node gets this long to write its DRAM blocks to the SSD. Callers may allow longer.
CLOSE_S: Final = 5.0
_MAP_BYTES: Final = 1 << 20  # LMDB's map starts at this size, and doubles when it is full.
# At startup, the journal is passed to the C++ core in batches of about this many bytes.
_PIECE_BYTES: Final = 1 << 20
# This caps the threads that restore the SSD tier, because more would only contend for locks.
_RESTORERS_MAX: Final = 16
_SUM: Final = b"sum"
# A journal key starts with "r" for a list of blocks, "u" for access times, or "x" for deletions.
_REGION_KEY_PREFIXES: Final = (b"r", b"u", b"x")
_WHY_EMPTY: Final = {
    "damaged": "the journal is damaged",
    "refused": "the journal is older than the file of blocks, or another file's",
    "stale": "the disk was away while the others served, and may hold what was removed since",
}

_META_END: Final = 152  # An LMDB file's first two pages each start with 152 bytes of metadata.
_LMDB_MAGIC: Final = b"\xde\xc0\xef\xbe"

Change: TypeAlias = tuple[bytes, bytes | None]
Head: TypeAlias = dict[bytes, bytes]
# A Piece is a batch of journal entries that the C++ core restores in one call.
Piece: TypeAlias = dict[bytes, memoryview]
_A = TypeVar("_A")
_R = TypeVar("_R")


class Journal:
    """Persists the index of a node's SSD tier, in one journal per disk."""

    def __init__(
        self, node: _core.Node, say: Callable[[str], None], *, needed: bool = True
    ) -> None:
        """Restores the SSD tier from its journals. The `say` callback receives warnings for the
        operator. If `needed` is true and no journal can be opened, raises DiskUnavailable.
        """
        self._node = node
        self._warn = say
        self._users = 0
        # The lock guards _users. It is reentrant because a GC finalizer may also take it.
        self._lock = threading.RLock()
        self._over = False
        self._folders = [Path(folder).absolute() for folder in node.ssd_folders()]
        self._tables: dict[int, lmdb.Environment] = {}
        self._restore(needed)
        self._threads = [
            threading.Thread(target=work, args=(disk,), name="kvstore-journal", daemon=True)
            for disk in range(len(self._folders))
            for work in (self._keep, self._log_failures)
            if disk in self._tables or (work == self._log_failures and not self._tables)
        ]
        for thread in self._threads:
            thread.start()

    def join(self) -> Journal:
        """Registers one more user of the journal, who must later call `leave`."""
        with self._lock:
            self._users += 1
        return self

    def leave(self) -> None:
        """Decrements the journal's user count, and closes the journal when the count reaches 0."""
        with self._lock:
            self._users -= 1
            if self._users > 0:
                return
        # A journal thread cannot call `close` directly, because it would have to join itself.
        if threading.current_thread() in self._threads:
            threading.Thread(target=self.close, name="kvstore-close").start()
        else:
            self.close()

    def close(self, timeout_s: float = CLOSE_S) -> None:
        """Writes the DRAM blocks to the SSD, and then closes the journals.

        The time limit for writing is `max(timeout_s, CLOSE_S)`.
        """
        if lost := self._node.ssd_save(int(max(CLOSE_S, timeout_s) * 1e9)):
            self._warn(
                f"{lost} pinned blocks are lost: the SSD tier had no time, room or write budget"
            )
        self._over = True
        self._node.ssd_wake()
        for thread in self._threads:
            thread.join(CLOSE_S)
        # Leave the files open if a thread is still running, for example because its disk hangs.
        if not any(thread.is_alive() for thread in self._threads):
            for table in self._tables.values():
                table.close()
            self._node.ssd_close()
            del self._node  # Drop the reference, so that the node's memory can be freed.

    def _restore(self, needed: bool) -> None:
        missing = self._node.ssd_missing()
        heads: dict[int, Head | None] = {}
        with contextlib.ExitStack() as stack:
            opening = [_start(stack, _open, folder / "journal") for folder in self._folders]
        for disk, opened in enumerate(opening):
            try:
                self._tables[disk], heads[disk] = opened.result()
            except DiskUnavailable as error:  # noqa: PERF203 - each disk fails alone
                missing.append(str(error))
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
            self._tables[disk].close()
            path = self._folders[disk] / "journal"
            try:
                shutil.rmtree(path)
            except OSError as error:
                raise DiskUnavailable(f"{path}: {error.strerror}; leave this folder out") from None
            self._tables[disk], _ = _open(path)

    def _restore_regions(self, plans: list[tuple[str, int | None, int]]) -> None:
        """Rebuilds the index of the blocks on SSD from the journals, using several threads.

        Each thread starts on one disk, and then helps with the other disks.
        """
        failed = threading.Event()

        def work(first: int) -> None:
            for disk, lock, pieces in sources[first:] + sources[:first]:
                while not failed.is_set():
                    with lock:
                        piece = next(pieces, None)
                    if piece is None:
                        break
                    self._node.ssd_restore(disk, piece)

        with contextlib.ExitStack() as stack:
            sources = []
            for disk, (_, journal, step) in enumerate(plans):
                if journal is not None:
                    reading = stack.enter_context(self._tables[journal].begin(buffers=True))
                    sources.append((disk, threading.Lock(), _pieces(reading, step)))
            if not sources:
                return
            # Every disk gets at least one thread, even if that exceeds `_RESTORERS_MAX`.
            count = max(len(sources), min(_core.usable_cpus(""), _RESTORERS_MAX))
            # The ExitStack joins these threads before it closes their LMDB transactions.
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
        while not self._over:
            number, changes = self._node.ssd_journal_batch(disk, int(PAUSE_S * 1e9))
            if changes and self._write_in_the_end(disk, changes):
                self._node.ssd_journaled(disk, number)

    def _write_in_the_end(self, disk: int, changes: list[Change]) -> bool:
        """Retries the write until it succeeds. Returns False if the journal is closed first."""
        why = _write(self._tables[disk], changes)
        if why:
            self._say(disk, f"ssd: the journal cannot be written: {why}")
        logged = ""
        while why and not self._over:
            time.sleep(PAUSE_S)
            if "MDB_PANIC" in why and (refusal := self._reopen(disk)):
                if refusal != logged:
                    self._say(disk, f"ssd: the journal cannot be reopened: {refusal}")
                logged = refusal
                continue
            why = _write(self._tables[disk], changes)
        return not why

    def _reopen(self, disk: int) -> str:
        """Reopens a journal. Returns "" if it is intact, or else the error message.

        After a failed write of its meta page, LMDB refuses every transaction until it is reopened.
        """
        self._tables[disk].close()
        try:
            self._tables[disk], head = _open(self._folders[disk] / "journal")
        except DiskUnavailable as error:
            return str(error).removesuffix(_STARTUP_ADVICE)
        return "" if head else "it is empty or corrupt; restart the node"


def _write(table: lmdb.Environment, changes: list[Change]) -> str:
    """Writes the changes atomically. Returns "" on success, or else the error message."""
    try:
        try:
            _lengthen(table)
            with table.begin(write=True) as writing:
                _apply(writing, changes)
        except lmdb.MapFullError:
            table.set_mapsize(2 * table.info()["map_size"])
            return _write(table, changes)
    except (lmdb.Error, OSError) as error:
        return str(error)
    return ""


def _open(path: Path) -> tuple[lmdb.Environment, Head | None]:
    """Opens a journal. Returns its LMDB environment and the disk's metadata (None if corrupt).

    Raises DiskUnavailable if the file is truncated or the disk is nearly full, because LMDB could
    then crash with SIGBUS.
    """
    try:
        path.mkdir(mode=0o700, exist_ok=True)
        disk = shutil.disk_usage(path)
        # Some file systems report a total size of 0, so their free space is unknown.
        if disk.total > 0 and disk.free < ROOM_BYTES:
            raise DiskUnavailable(
                f"{path}: less than {ROOM_BYTES >> 20} MiB are free beside the blocks; "
                "free some, or give a smaller capacity"
            )
        _refuse_if_truncated(path)
        table = lmdb.open(str(path), map_size=_MAP_BYTES, mode=0o600)
        with table.begin() as reading:
            return table, _checked_head(reading)
    except (lmdb.Error, OSError) as error:
        raise DiskUnavailable(f"{path}: {error}{_STARTUP_ADVICE}") from None


def _lengthen(table: lmdb.Environment) -> None:
    """Extends the journal file to the size of LMDB's memory map.

    Otherwise an intact file could look truncated, because LMDB does not always write its last
    pages.
    """
    file, size = Path(table.path(), "data.mdb"), table.info()["map_size"]
    if file.stat().st_size < size:
        os.truncate(file, size)


def _refuse_if_truncated(path: Path) -> None:
    if _is_truncated(path / "data.mdb"):
        raise DiskUnavailable(f"{path}: its end is missing{_STARTUP_ADVICE}")


def _is_truncated(file: Path) -> bool:
    """Returns whether the file is truncated, that is, shorter than LMDB's metadata says."""
    if not file.exists():
        return False
    with file.open("rb") as opened:
        first = opened.read(_META_END)
        if len(first) < _META_END:
            return len(first) > 0
        page_bytes = int.from_bytes(first[40:44], "little")
        opened.seek(page_bytes)
        metas = (first, opened.read(_META_END))
    if first[16:20] != _LMDB_MAGIC:
        return False  # This is not an LMDB file, and LMDB will report that when opening it.
    last = max(int.from_bytes(meta[136:144], "little") for meta in metas)
    return file.stat().st_size < (last + 1) * page_bytes


def _hash(key: bytes, value: bytes) -> int:
    """Hashes one entry for the journal's checksum."""
    # Each list of blocks has a separate checksum, so that a corrupt list can be dropped on its own.
    return xxhash.xxh3_64_intdigest(key if key[:1] == b"r" else key + b"=" + value)


def _checked_head(reading: lmdb.Transaction) -> Head | None:
    """Returns the disk's metadata from a journal, or None if the journal's checksum is wrong.

    LMDB itself does not detect corruption, which could make removed blocks reappear.
    """
    head, total, cursor = {}, 0, reading.cursor()
    for key in map(bytes, cursor.iternext(values=False)):
        value = b"" if key[:1] == b"r" else bytes(cursor.value())
        total ^= int.from_bytes(value, "big") if key == _SUM else _hash(key, value)
        if key[:1] not in _REGION_KEY_PREFIXES:
            head[key] = value
    return head if total == 0 else None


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


def _lines(reading: lmdb.Transaction, letter: bytes) -> Iterator[tuple[bytes, memoryview]]:
    """Yields the journal entries whose keys begin with `letter`."""
    # Scan all keys, because seeking in a corrupt B-tree could silently skip entries.
    cursor = reading.cursor()
    for key in map(bytes, cursor.iternext(values=False)):
        if key[:1] == letter:
            yield key, memoryview(cursor.value())


def _pieces(reading: lmdb.Transaction, step: int) -> Iterator[Piece]:
    """Yields the journal's block entries in batches of about `_PIECE_BYTES`.

    `step` is the number of consecutive disk regions that must be restored in the same batch.
    """
    others = [_lines(reading, letter) for letter in _REGION_KEY_PREFIXES[1:]]
    ahead = [next(lines, None) for lines in others]

    def whole(tables: Piece) -> Piece:
        last = max(tables)[1:]
        for kind, lines in enumerate(others):
            while (line := ahead[kind]) and line[0][1 : 1 + len(last)] <= last:
                tables[line[0]], ahead[kind] = line[1], next(lines, None)
        return tables

    tables: Piece = {}
    size = group = 0
    for key, value in _lines(reading, b"r"):
        before, group = group, int.from_bytes(key[1:], "big") // step
        if size >= _PIECE_BYTES and group != before:
            yield whole(tables)
            tables, size = {}, 0
        tables[key] = value
        size += len(value)
    if tables:
        yield whole(tables)


def _apply(writing: lmdb.Transaction, changes: list[Change]) -> None:
    total = int.from_bytes(writing.get(_SUM) or b"", "big")
    with writing.cursor() as cursor:
        for key, value in changes:
            found = cursor.set_range(key)
            # Delete every entry whose key starts with `key`. A complete key matches only itself.
            while found and bytes(cursor.key()).startswith(key):
                total ^= _hash(bytes(cursor.key()), bytes(cursor.value()))
                found = cursor.delete()
            if value is not None:
                cursor.put(key, value)
                total ^= _hash(key, value)
    writing.put(_SUM, total.to_bytes(8, "big"))


def read_journal(folder: Path) -> dict[bytes, bytes]:
    """Returns all entries of a journal, even while a node writes it. Raises DiskUnavailable."""
    path = folder / "journal"
    try:
        _refuse_if_truncated(path)
        table = lmdb.open(str(path), readonly=True, create=False)
        table.reader_check()  # This frees the reader slots of processes that were killed.
        with contextlib.closing(table), table.begin() as reading:
            return {bytes(key): bytes(value) for key, value in reading.cursor()}
    except (lmdb.Error, OSError) as error:
        raise DiskUnavailable(f"{path}: {error}") from None
