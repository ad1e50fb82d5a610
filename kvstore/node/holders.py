"""Passes a node's DRAM pool to the next process through systemd's fd store or `kvstore hold`.

A pool is passed as two file descriptors: its memory, and a manifest that lists where each block is
stored (docs/restarts.md).
"""

from __future__ import annotations

import os
import re
import select
import socket
import struct
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Final, Protocol

from kvstore import _core
from kvstore.daemon.systemd import notify, notify_address
from kvstore.errors import InvalidArgument

SYSTEMD: Final = "systemd"
MESSAGE_BYTES: Final = 64
CLAIM, HOLD, DONE = b"claim", b"hold", b"done"  # Nodes exchange these messages with `kvstore hold`.
# The pool's two file descriptors have these names in systemd's fd store.
_NAMES: Final = ("kvstore-pool", "kvstore-manifest")
_FIRST_PASSED: Final = 3  # systemd numbers the file descriptors that it passes from 3 upwards.


def is_host_short_of_memory() -> bool:
    """Returns whether the host is nearly out of memory.

    On such a host, a stopping node should free its DRAM pool. Keeping the pool for a warm restart
    could make kubelet evict an inference engine.
    """
    said = dict(re.findall(r"(\w+): +(\d+) kB", Path("/proc/meminfo").read_text()))
    return int(said["MemAvailable"]) < min(512 << 10, int(said["MemTotal"]) // 50)


class Holder(Protocol):
    """Keeps a node's DRAM pool alive during a warm restart. Every method may raise OSError."""

    def claim(self) -> list[int]:
        """Takes back the DRAM pool after a restart. Returns its two file descriptors, or []."""

    def reach(self) -> None:
        """Checks that systemd or `kvstore hold` responds, and raises OSError if it does not."""

    def hold(self, pool: Sequence[int], seconds: float) -> None:
        """Sends the DRAM pool's file descriptors to the process that keeps them during the restart.
        The caller must still close its own copies.
        """


def holder_at(place: str, environment: Mapping[str, str]) -> Holder:
    """Returns a client for the holder, a process that keeps a restarting node's DRAM pool alive.

    `place` is either "systemd" or the socket path of `kvstore hold`. Raises InvalidArgument if
    `place` is "systemd" and the unit has no fd store.
    """
    return _Systemd(environment) if place == SYSTEMD else _Process(place)


def is_same_user(connection: socket.socket) -> bool:
    """Returns whether the peer runs as this user. A pool contains every tenant's blocks, so it must
    never be passed to another user.
    """
    peer = connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, struct.calcsize("3i"))
    return bool(struct.unpack("3i", peer)[1] == os.geteuid())


def receive(connection: socket.socket) -> tuple[bytes, list[int]]:
    """Receives a message together with the DRAM pool's two file descriptors.

    If either descriptor is missing, the message is returned with an empty list.
    """
    message, pool, _, _ = socket.recv_fds(connection, MESSAGE_BYTES, len(_NAMES))
    if len(pool) == len(_NAMES):
        return message, pool
    close_all(pool)
    return message, []


def close_all(descriptors: Sequence[int]) -> None:
    """Closes each file descriptor."""
    for descriptor in descriptors:
        os.close(descriptor)


class _Process:
    def __init__(self, path: str) -> None:
        self._path = path

    @contextmanager
    def _connected(self) -> Iterator[socket.socket]:
        with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as connection:
            connection.settimeout(_core.timing_s("pool_holder"))
            connection.connect(self._path)
            if not is_same_user(connection):
                raise PermissionError("its holder runs as another user")
            yield connection

    def claim(self) -> list[int]:
        with self._connected() as connection:
            connection.send(CLAIM)
            return receive(connection)[1]

    def reach(self) -> None:
        self._send(b"ping", [])

    def hold(self, pool: Sequence[int], seconds: float) -> None:
        self._send(b"%s %f" % (HOLD, seconds), pool)

    def _send(self, message: bytes, pool: Sequence[int]) -> None:
        with self._connected() as connection:
            socket.send_fds(connection, [message], pool)
            if connection.recv(MESSAGE_BYTES) != DONE:
                raise ConnectionError("its holder has not confirmed")


class _Systemd:
    def __init__(self, environment: Mapping[str, str]) -> None:
        self._address = notify_address(environment)
        if not self._address or environment.get("FDSTORE") in ("0", "1"):
            raise InvalidArgument(
                "keep_pool=systemd needs a unit with NotifyAccess=main and FileDescriptorStoreMax=2"
            )
        ours = environment.get("LISTEN_PID") == str(os.getpid())
        self._passed = environment.get("LISTEN_FDNAMES", "").split(":") if ours else []

    def claim(self) -> list[int]:
        found = {name: _FIRST_PASSED + i for i, name in enumerate(self._passed) if name in _NAMES}
        # Make systemd drop its reference to the DRAM pool, so that a node crash frees the memory.
        for name in found:
            notify(self._address, f"FDSTOREREMOVE=1\nFDNAME={name}")
        self._wait_until_read()
        if len(found) == len(_NAMES):
            return [found[name] for name in _NAMES]
        close_all(list(found.values()))
        return []

    def reach(self) -> None:
        self._wait_until_read()

    def hold(self, pool: Sequence[int], seconds: float) -> None:  # noqa: ARG002 - the unit's stop frees it
        for name, descriptor in zip(_NAMES, pool, strict=True):
            notify(self._address, f"FDSTORE=1\nFDNAME={name}\nFDPOLL=0", descriptor)
        # Wait before exiting, because systemd may drop messages from a process that has exited.
        self._wait_until_read()

    def _wait_until_read(self) -> None:
        ours, theirs = os.pipe()
        try:
            try:
                notify(self._address, "BARRIER=1", theirs)
            finally:
                os.close(theirs)
            poller = select.poll()
            poller.register(ours, select.POLLHUP)
            if not poller.poll(_core.timing_s("pool_holder") * 1000):
                raise TimeoutError("systemd does not answer")
        finally:
            os.close(ours)
