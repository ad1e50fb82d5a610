"""Answers the requests of the serving process, in the journal process.

Standard input is a socket to the serving process. Standard error is the *lifeline*, a file that the
serving process keeps locked for as long as it needs this one (`handle.py`).
"""

from __future__ import annotations

import _thread
import fcntl
import os
import resource
from collections.abc import Iterator

from kvstore.journal_process import database, messages
from kvstore.journal_process.messages import Part, entries_of, flatten

_SOCKET, _LIFELINE = 0, 2
_BUFFER_BYTES = 64 << 10


class Server:
    """Translates requests into calls on one journal."""

    def __init__(self, folder: str) -> None:
        self._journal = database.Database(folder)
        self._out = open(_SOCKET, "wb", _BUFFER_BYTES, closefd=False)  # noqa: SIM115
        # Several disks may restore from one journal, because they shared it in kvstore 0.1.
        self._pieces: dict[int, Iterator[database.Piece]] = {}

    def answer(self, request: list[memoryview | None]) -> None:
        """Carries out one request, and sends its reply."""
        try:
            self._send(messages.DONE, *self._carry_out(bytes(request[0] or b""), request[1:]))
        except database.Failed as error:
            kind = messages.BROKEN if isinstance(error, database.Broken) else messages.FAILED
            self._send(kind, os.fsencode(str(error)))

    def _carry_out(self, verb: bytes, parts: list[memoryview | None]) -> list[Part]:
        journal, words = self._journal, [bytes(part or b"") for part in parts[:3]]
        with database.translated_errors():
            match verb:
                case messages.OPEN:
                    journal.open(int(words[0]))
                    return [journal.check(self._send_entries)]
                case messages.REOPEN:
                    journal.reopen(int(words[0]), words[1:])
                case messages.WIPE:
                    journal.wipe(int(words[0]))
                case messages.PIECE:
                    disk, step, piece_bytes = map(int, words)
                    if disk not in self._pieces:
                        self._pieces[disk] = journal.pieces(step, piece_bytes)
                    return flatten(next(self._pieces[disk], {}).items())
                case messages.WRITE:
                    journal.write(entries_of(parts[2:]), words[:2], self._announce_commit)
                case messages.READ:
                    journal.read(self._send_entries)
        return []

    def _announce_commit(self, checksum: bytes) -> None:
        self._send(messages.MORE, checksum)
        # The serving process may have ended without the watching thread having run since.
        if _lifeline_is_cut():
            os._exit(0)

    def _send_entries(self, entries: dict[bytes, bytes]) -> None:
        self._send(messages.MORE, *flatten(entries.items()))

    def _send(self, *parts: Part) -> None:
        self._out.writelines(messages.encode(parts))
        self._out.flush()


def serve(folder: str) -> None:
    """Serves the journal of the disk at `folder`, until the serving process no longer needs it."""
    # SIGBUS is an expected end, and a failing disk would cause a core dump at each retry.
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    _thread.start_new_thread(_watch_lifeline, ())
    server = Server(folder)
    try:
        while True:
            server.answer(messages.receive(lambda into: os.readv(_SOCKET, [into])))
    except (EOFError, ConnectionError):
        os._exit(0)  # Every commit is already durable, so there is nothing to clean up.
    except OSError as error:
        # The kernel reports EFAULT in place of SIGBUS when it sends from LMDB's mapping.
        raise SystemExit(f"its file cannot be read, or was cut short: {error}") from None


def _watch_lifeline() -> None:
    fcntl.lockf(_LIFELINE, fcntl.LOCK_EX)
    os._exit(0)


def _lifeline_is_cut() -> bool:
    try:
        fcntl.lockf(_LIFELINE, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except (BlockingIOError, PermissionError):
        return False
    return True
