"""Reads and writes one disk's journal with LMDB. docs/ssd.md describes the entries.

Any call here may raise SIGBUS, so only a journal process imports this module.

A journal's *checksum* covers its identity and its transaction number. It therefore also tells
whether a journal is still the one that was last written.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import time
from collections.abc import Callable, Iterator, Sequence

import lmdb
import xxhash

_MAP_BYTES = 1 << 20  # LMDB's map starts at this size, and doubles when it is full.
# The journal process of a node that was just killed gets this long to end.
_LOCK_S = 2.0
# A scan reports after this many entries, so that a long scan does not look like a hung disk.
_REPORT_ENTRIES = 256
_SUM = b"sum"
# A journal key starts with "r" for a list of blocks, "u" for access times, or "x" for deletions.
_REGION_KEY_PREFIXES = (b"r", b"u", b"x")
_NOT_THE_SAME = "it is not the journal that was last written; restart the node"
_ADVICE = "; remove it to start with an empty disk"

_META_END = 152  # An LMDB file's first two pages each start with 152 bytes of metadata.
_LMDB_MAGIC = b"\xde\xc0\xef\xbe"

Changes = Sequence[tuple[bytes, bytes | memoryview | None]]
Piece = dict[bytes, memoryview]
Report = Callable[[dict[bytes, bytes]], object]


class Failed(Exception):
    """A call failed, and may be retried."""


class Broken(Failed):
    """The journal must be opened and checked again before it is used."""


@contextlib.contextmanager
def translated_errors(advice: str = "") -> Iterator[None]:
    """Converts the errors of LMDB and of the system to Failed or Broken."""
    try:
        yield
    # After a failed write of its meta page, LMDB refuses every transaction until it is reopened.
    except (Broken, lmdb.PanicError) as error:
        raise Broken(f"{error}{advice}") from None
    except (lmdb.Error, OSError) as error:
        raise Failed(f"{error}{advice}") from None


class Database:
    """The journal in one disk's folder. Call `open`, `reopen` or `read` first, and only once."""

    _table: lmdb.Environment

    def __init__(self, folder: str) -> None:
        self._folder = folder
        self._path = os.path.join(folder, "journal")
        self._file = os.path.join(self._path, "data.mdb")

    def open(self, room_bytes: int) -> None:
        """Opens the journal, or creates it. The disk must have `room_bytes` of free space."""
        self._lock_folder()
        with translated_errors(_ADVICE):
            self._create(room_bytes)

    def reopen(self, room_bytes: int, checksums: Sequence[bytes]) -> None:
        """Opens a journal that must be intact, and have one of the given checksums."""
        self._lock_folder()
        if not os.path.exists(self._file):
            raise Broken(_NOT_THE_SAME)
        self._open(room_bytes)
        with self._table.begin() as reading:
            _expect(reading, checksums)
        if self.check(lambda _: None) is None:
            raise Broken("it is damaged; restart the node")

    def wipe(self, room_bytes: int) -> None:
        """Replaces the open journal with an empty one."""
        import shutil

        self._table.close()
        shutil.rmtree(self._path)
        self._create(room_bytes)

    def check(self, report: Report) -> bytes | None:
        """Reports the journal's head in parts. Returns its checksum, or None if that is wrong.

        LMDB itself does not detect corruption, which could make removed blocks reappear.
        """
        head: dict[bytes, bytes] = {}
        total = 0
        with translated_errors(_ADVICE), self._table.begin() as reading:
            cursor = reading.cursor()
            for count, key in enumerate(map(bytes, cursor.iternext(values=False)), 1):
                value = b"" if key[:1] == b"r" else bytes(cursor.value())
                total ^= int.from_bytes(value, "big") if key == _SUM else _hash(key, value)
                if key[:1] not in _REGION_KEY_PREFIXES:
                    head[key] = value
                if count % _REPORT_ENTRIES == 0:
                    report(head)
                    head = {}
            report(head)
            return _checksum(reading) if total == 0 else None

    def pieces(self, step: int, piece_bytes: int) -> Iterator[Piece]:
        """Yields the entries of the journal's regions, in batches of about `piece_bytes`.

        `step` is the number of consecutive regions that must be in the same batch. A batch's
        values are valid until the next batch is requested.
        """
        with self._table.begin(buffers=True) as reading:
            yield from _pieces(reading, step, piece_bytes)

    def write(
        self, changes: Changes, checksums: Sequence[bytes], announce: Callable[[bytes], object]
    ) -> None:
        """Writes the changes atomically, if the journal has one of the given checksums.

        `announce` receives the new checksum just before the commit.
        """
        # LMDB would go on writing to a deleted file, or on top of an older copy of the journal.
        if not os.path.exists(self._file) or not os.path.samestat(os.stat(self._file), self._stat):
            raise Broken(_NOT_THE_SAME)
        _refuse_if_truncated(self._file)
        while True:
            self._lengthen()
            try:
                with self._table.begin(write=True) as writing:
                    _expect(writing, checksums)
                    _apply(writing, changes)
                    announce(_checksum(writing))
            except lmdb.MapFullError:
                self._table.set_mapsize(2 * self._table.info()["map_size"])
            else:
                return

    def read(self, report: Report) -> None:
        """Reports all entries, a part at a time, even while another process writes the journal."""
        _refuse_if_truncated(self._file)
        table = lmdb.open(self._path, readonly=True, create=False)
        table.reader_check()  # This frees the reader slots of processes that were killed.
        with contextlib.closing(table), table.begin() as reading:
            entries = {}
            for key, value in reading.cursor():
                entries[bytes(key)] = bytes(value)
                if len(entries) == _REPORT_ENTRIES:
                    report(entries)
                    entries = {}
            report(entries)

    def _lock_folder(self) -> None:
        """Locks the disk's folder until this process ends.

        The lock on `blocks` ends with the node, but its journal process may be in the middle of a
        commit. This second lock keeps the next node from using the journal before that is over.
        """
        folder = os.open(self._folder, os.O_RDONLY | os.O_DIRECTORY)
        deadline = time.monotonic() + _LOCK_S
        while True:
            with contextlib.suppress(BlockingIOError):
                return fcntl.flock(folder, fcntl.LOCK_EX | fcntl.LOCK_NB)
            if time.monotonic() > deadline:
                raise Failed("it is in use by an earlier journal process, whose disk may hang")
            time.sleep(0.01)

    def _create(self, room_bytes: int) -> None:
        if not os.path.isdir(self._path):
            os.mkdir(self._path, 0o700)
        self._open(room_bytes)

    def _open(self, room_bytes: int) -> None:
        disk = os.statvfs(self._path)
        # Some file systems report a total size of 0, so their free space is unknown.
        if disk.f_blocks > 0 and disk.f_bavail * disk.f_frsize < room_bytes:
            raise Failed(
                f"less than {room_bytes >> 20} MiB are free beside the blocks; "
                "free some, or give a smaller capacity"
            )
        _refuse_if_truncated(self._file)
        self._table = lmdb.open(self._path, map_size=_MAP_BYTES, mode=0o600)
        self._stat = os.stat(self._file)

    def _lengthen(self) -> None:
        """Extends the journal file to the size of LMDB's memory map.

        Otherwise an intact file could look truncated, because LMDB does not always write its last
        pages.
        """
        size = self._table.info()["map_size"]
        if os.path.getsize(self._file) < size:
            os.truncate(self._file, size)


def _checksum(transaction: lmdb.Transaction) -> bytes:
    return bytes(transaction.get(_SUM) or b"")


def _expect(transaction: lmdb.Transaction, checksums: Sequence[bytes]) -> None:
    if _checksum(transaction) not in checksums:
        raise Broken(_NOT_THE_SAME)


def _refuse_if_truncated(file: str) -> None:
    if _is_truncated(file):
        raise Broken("its end is missing")


def _is_truncated(file: str) -> bool:
    """Returns whether the file is truncated, that is, shorter than LMDB's metadata says."""
    if not os.path.exists(file):
        return False
    with open(file, "rb") as opened:
        # LMDB 1.0 has a longer page header than 0.9, which moves the metadata by 8 bytes.
        shift = 8 if opened.read(28)[24:] == _LMDB_MAGIC else 0
        opened.seek(shift)
        first = opened.read(_META_END)
        if len(first) < _META_END:
            return len(first) > 0
        page_bytes = int.from_bytes(first[40:44], "little")
        opened.seek(page_bytes + shift)
        metas = (first, opened.read(_META_END))
    if first[16:20] != _LMDB_MAGIC:
        return False  # This is not an LMDB file, and LMDB will report that when opening it.
    last = max(int.from_bytes(meta[136:144], "little") for meta in metas)
    return os.path.getsize(file) < (last + 1) * page_bytes


def _hash(key: bytes, value: bytes | memoryview) -> int:
    """Hashes one entry for the journal's checksum."""
    # Each list of blocks has a separate checksum, so that a corrupt list can be dropped on its own.
    return xxhash.xxh3_64_intdigest(key if key[:1] == b"r" else key + b"=" + value)


def _lines(reading: lmdb.Transaction, letter: bytes) -> Iterator[tuple[bytes, memoryview]]:
    """Yields the journal entries whose keys begin with `letter`."""
    # Scan all keys, because seeking in a corrupt B-tree could silently skip entries.
    cursor = reading.cursor()
    for key in map(bytes, cursor.iternext(values=False)):
        if key[:1] == letter:
            yield key, memoryview(cursor.value())


def _pieces(reading: lmdb.Transaction, step: int, piece_bytes: int) -> Iterator[Piece]:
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
        if size >= piece_bytes and group != before:
            yield whole(tables)
            tables, size = {}, 0
        tables[key] = value
        size += len(value)
    if tables:
        yield whole(tables)


def _apply(writing: lmdb.Transaction, changes: Changes) -> None:
    total = int.from_bytes(_checksum(writing), "big")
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
