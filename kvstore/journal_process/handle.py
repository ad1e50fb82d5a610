"""Lets the serving process start a disk's journal process, send it requests, and end it.

One thread at a time may use a `JournalProcess`, except that any thread may call `interrupt`.
"""

from __future__ import annotations

import contextlib
import ctypes
import fcntl
import importlib.util
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final, TypeAlias

from kvstore.journal_process import messages
from kvstore.journal_process.messages import Part, entries_of, flatten

# While a journal is opened or read, its disk counts as hung after this long without a message.
# Writes have no limit, because the core takes a slow disk offline until it has caught up.
_SILENT_S: Final = 60.0
_END_S: Final = 0.5  # A killed process takes longer to end only if its disk hangs.
_SOCKET_BYTES: Final = 1 << 20
_MFD_CLOEXEC: Final = 1
_PROGRAM: Final = str(Path(__file__).absolute().with_name("start.py"))
# The journal process gets only these of Python's variables, because others could make it load
# foreign code, or wait for input.
_PYTHON_VARIABLES: Final = (
    "PYTHONHOME",
    "PYTHONPLATLIBDIR",
    "PYTHONPYCACHEPREFIX",
    "PYTHONDONTWRITEBYTECODE",
)

Change: TypeAlias = tuple[bytes, bytes | None]
Entries: TypeAlias = dict[bytes, bytes]
_Parts: TypeAlias = list[memoryview | None]


class JournalFailed(Exception):
    """A request to the journal of the disk at `folder` failed. The message gives the reason."""

    def __init__(self, folder: Path, why: str) -> None:
        super().__init__(why)
        self.folder = folder

    def with_path(self) -> str:
        """Returns the message, prefixed with the journal's path."""
        return f"{self.folder / 'journal'}: {self}"


class JournalProcess:
    """Gives access to one disk's journal. The methods that send a request raise JournalFailed."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._command = [_interpreter(), "-S", _PROGRAM, str(folder), *_module_path()]
        self._child: _Child | None = None
        # This is why the process ended. Later requests raise it, so all threads see the cause.
        self._why_ended = "its process has ended"
        # These are the journal's checksums after the last confirmed and the last attempted commit.
        # A process that dies during a commit leaves either one.
        self._confirmed = self._attempted = b""

    @property
    def running(self) -> bool:
        """Returns False if the process is known to have ended, so that `reopen` is needed."""
        return self._child is not None

    def open(self, room_bytes: int) -> Entries | None:
        """Opens or creates the journal. Returns its head, or None if the journal is corrupt."""
        head: Entries = {}
        (checksum,) = self._start([messages.OPEN, b"%d" % room_bytes], _collect(head))
        self._confirmed = self._attempted = bytes(checksum or b"")
        return None if checksum is None else head

    def reopen(self, room_bytes: int) -> None:
        """Opens the journal in a new process, if it is still the one that was last written."""
        request = [messages.REOPEN, b"%d" % room_bytes, self._confirmed, self._attempted]
        self._start(request, patient=True)

    def wipe(self, room_bytes: int) -> None:
        """Replaces the journal with an empty one."""
        self._ask([messages.WIPE, b"%d" % room_bytes])
        self._confirmed = self._attempted = b""

    def next_piece(
        self, disk: int, step: int, piece_bytes: int, room: memoryview
    ) -> dict[bytes, memoryview]:
        """Returns the next entries that `disk` restores from this journal, or {} at their end.

        The values lie in `room`, if they fit.
        """
        request = [messages.PIECE, b"%d" % disk, b"%d" % step, b"%d" % piece_bytes]
        parts = self._ask(request, room=room)
        return {key: value for key, value in entries_of(parts) if value is not None}

    def write(self, changes: list[Change]) -> None:
        """Commits the changes atomically. After a failure, retry with the same changes."""

        def attempts(parts: _Parts) -> None:
            self._attempted = bytes(parts[0] or b"")

        request = [messages.WRITE, self._confirmed, self._attempted, *flatten(changes)]
        self._ask(request, attempts, patient=True)
        self._confirmed = self._attempted

    def read(self) -> Entries:
        """Returns all entries, without changing the journal. Call it instead of `open`."""
        entries: Entries = {}
        self._start([messages.READ], _collect(entries))
        return entries

    def interrupt(self) -> None:
        """Makes the current request fail at once, even if the disk hangs."""
        if (child := self._child) is not None:
            child.interrupt()

    def close(self) -> None:
        """Ends the process."""
        if self._child is not None:
            self._child.end()
            self._child = None

    def _start(
        self,
        request: Sequence[Part],
        more: Callable[[_Parts], object] = lambda _: None,
        *,
        patient: bool = False,
    ) -> _Parts:
        try:
            self._child = _Child(self._command)
        except OSError as error:
            raise JournalFailed(self._folder, f"its process cannot start: {error}") from None
        try:
            return self._ask(request, more, patient=patient)
        except BaseException:
            self.close()
            raise

    def _ask(
        self,
        request: Sequence[Part],
        more: Callable[[_Parts], object] = lambda _: None,
        *,
        patient: bool = False,
        room: memoryview | None = None,
    ) -> _Parts:
        """Sends a request, passes each MORE to `more`, and returns the parts of DONE.

        If `patient` is true, the reply may take any time.
        """
        if (child := self._child) is None:
            raise JournalFailed(self._folder, self._why_ended)
        try:
            child.send(request, None if patient else _SILENT_S)
            kind, parts = child.receive(room)
            while kind == messages.MORE:
                more(parts)
                kind, parts = child.receive(room)
        except (EOFError, OSError) as error:
            why = "it does not answer" if isinstance(error, TimeoutError) else child.why_ended()
            raise self._end_with(why) from None
        if kind == messages.DONE:
            return parts
        why = os.fsdecode(bytes(parts[0] or b""))
        raise self._end_with(why) if kind == messages.BROKEN else JournalFailed(self._folder, why)

    def _end_with(self, why: str) -> JournalFailed:
        self._why_ended = why
        self.close()
        return JournalFailed(self._folder, why)


class _Child:
    """Holds one running journal process, its socket and its lifeline.

    The lifeline is a file that this process locks, and whose lock the child waits for. The kernel
    releases such a lock when this process ends or calls exec, and a forked child does not inherit
    it. In contrast, a fork would keep the socket open, and PR_SET_PDEATHSIG fires as soon as the
    starting thread ends. The file also collects the child's standard error.
    """

    def __init__(self, command: list[str]) -> None:
        self._killed = False
        environment = {
            name: value
            for name, value in os.environ.items()
            if name in _PYTHON_VARIABLES or not name.startswith("PYTHON")
        }
        with contextlib.ExitStack() as always, contextlib.ExitStack() as on_failure:
            self._lifeline = on_failure.enter_context(
                open(_memory_file("kvstore-lifeline"), "r+b", buffering=0)
            )
            fcntl.lockf(self._lifeline, fcntl.LOCK_EX)
            self._socket, theirs = socket.socketpair()
            on_failure.enter_context(self._socket)
            always.enter_context(theirs)
            theirs.setblocking(True)  # The program may have set a default timeout for sockets.
            theirs.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, _SOCKET_BYTES)
            # The child inherits this mask, and so never sees the stop signals that go to a whole
            # cgroup. It must outlive them, because the serving process then saves its blocks.
            mask = signal.pthread_sigmask(signal.SIG_BLOCK, ())
            always.callback(signal.pthread_sigmask, signal.SIG_SETMASK, mask)
            signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
            self._process = subprocess.Popen(
                command,
                stdin=theirs.fileno(),
                stdout=subprocess.DEVNULL,
                stderr=self._lifeline,
                env=environment,
                cwd="/",
                start_new_session=True,
            )
            on_failure.pop_all()

    def send(self, request: Sequence[Part], timeout_s: float | None) -> None:
        """Sends a request. `timeout_s` also applies to each read of its reply."""
        if self._socket.gettimeout() != timeout_s:
            self._socket.settimeout(timeout_s)
        self._socket.sendall(b"".join(messages.encode(request)), socket.MSG_NOSIGNAL)

    def receive(self, room: memoryview | None) -> tuple[bytes, _Parts]:
        kind, *parts = messages.receive(self._socket.recv_into, room)
        return bytes(kind or b""), parts

    def interrupt(self) -> None:
        with contextlib.suppress(OSError):  # Another thread may have closed the socket.
            self._socket.shutdown(socket.SHUT_RDWR)

    def why_ended(self) -> str:
        """Describes the end of a process whose socket has closed."""
        self._kill()
        if self._process.returncode == -signal.SIGBUS:
            return "its file cannot be read, or was cut short (SIGBUS)"
        self._lifeline.seek(0)
        said = self._lifeline.readall().decode(errors="replace").strip().splitlines()
        return ": ".join([f"its process ended with {self._process.returncode}", *said[-1:]])

    def end(self) -> None:
        self._kill()
        self._socket.close()
        self._lifeline.close()

    def _kill(self) -> None:
        if not self._killed:
            self._process.kill()
            self._killed = True
            # If the process is stuck in the kernel, `subprocess` collects it later.
            with contextlib.suppress(subprocess.TimeoutExpired):
                self._process.wait(_END_S)


def _memory_file(name: str) -> int:
    """Calls memfd_create in the C library, because conda's Python is built without it."""
    create = ctypes.CDLL(None, use_errno=True).memfd_create
    if (descriptor := int(create(name.encode(), _MFD_CLOEXEC))) < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return descriptor


def _collect(entries: Entries) -> Callable[[_Parts], None]:
    return lambda parts: entries.update(
        (key, bytes(value or b"")) for key, value in entries_of(parts)
    )


def _interpreter() -> str:
    """Returns the path of Python. In a program that embeds Python, `sys.executable` is not it."""
    own = sys.executable or ""
    installed = Path(sys.base_exec_prefix, "bin", "python{}.{}".format(*sys.version_info))
    return own if Path(own).name.startswith("python") or not installed.exists() else str(installed)


def _module_path() -> list[str]:
    """Returns the folders in which the journal process looks for its packages.

    `sys.path` alone is not enough, because an import hook may find the packages, or the path may
    have changed since they were imported.
    """
    specs = [importlib.util.find_spec(name) for name in ("lmdb", "xxhash")]
    found = [str(Path(spec.origin).parents[1]) for spec in specs if spec and spec.origin]
    folders = []
    for folder in (*found, *sys.path):
        # Imports also skip an entry that is no path, or is relative to a deleted working folder.
        with contextlib.suppress(TypeError, FileNotFoundError):
            folders.append(os.path.abspath(folder))
    return list(dict.fromkeys(folders))
