"""`kvstore hold`: a small process that keeps a node's DRAM pool alive during a warm restart.

1. The stopping node sends "ping" to check that the holder is running.
2. The node sends "hold SECONDS" with the pool's two file descriptors, and exits after "done".
3. The new node process sends "claim", and receives the descriptors with "done".
4. The holder closes its copies after the claim, or when the time is up.

The holder is single-threaded and never reads the pool. The protocol is the same in every release,
so the holder can keep running while the node is upgraded.
"""

from __future__ import annotations

import os
import select
import socket
import time
from pathlib import Path
from typing import TextIO

from kvstore import _core
from kvstore.daemon.log import Log
from kvstore.errors import CannotListen
from kvstore.node.holders import CLAIM, DONE, HOLD, close_all, is_same_user, receive
from kvstore.node.options import KEEP_POOL_S_MAX
from kvstore.node.process import STDIN, make_free, stop_signals


class _Held:
    def __init__(self, log: Log) -> None:
        self._log = log
        self._pool: list[int] = []
        self._until = 0.0

    def wait_ms(self) -> float | None:
        return max(0.0, self._until - time.monotonic()) * 1000 if self._pool else None

    def free(self, level: str, event: str) -> None:
        if self._pool:
            close_all(self._pool)
            self._log.write(level, event, {})
        self._pool = []

    def serve(self, connection: socket.socket) -> None:
        connection.settimeout(_core.timing_s("pool_holder"))
        if not is_same_user(connection):
            raise PermissionError("it runs as another user")
        message, pool = receive(connection)
        word, _, seconds = message.partition(b" ")
        if word == HOLD and pool and seconds.replace(b".", b"", 1).isdigit():
            self.free("warning", "pool replaced; give each node a holder of its own")
            self._pool = pool
            self._until = time.monotonic() + min(float(seconds), KEEP_POOL_S_MAX)
            fields = {"bytes": os.fstat(pool[0]).st_size, "for_s": float(seconds)}
            self._log.write("info", "pool held", fields)
        else:
            close_all(pool)
        if message:
            socket.send_fds(connection, [DONE], self._pool if word == CLAIM else [])
        if word == CLAIM:
            self.free("info", "pool claimed")


def run_holder(path: Path, *, out: TextIO, log: Log, until_eof: bool = False) -> None:
    """Runs `kvstore hold`, which keeps a node's DRAM pool alive while the node restarts.

    Stops on SIGTERM or SIGINT. With `until_eof`, also stops when stdin closes. Raises CannotListen
    if the socket cannot be created.
    """
    held = _Held(log)
    make_free(path, "another holder; stop it, or name another path")
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as server, stop_signals() as signals:
        umask = os.umask(0o077)
        try:
            server.bind(str(path))
        except OSError as error:
            raise CannotListen(f"cannot listen on {path}: {error.strerror or error}") from None
        finally:
            os.umask(umask)
        server.listen()
        log.write("info", "listening", {"socket": path, "pid": os.getpid()})
        print(path, file=out, flush=True)
        poller = select.poll()
        for descriptor in (server.fileno(), signals, *([STDIN] if until_eof else [])):
            poller.register(descriptor, select.POLLIN)
        while True:
            ready = {descriptor for descriptor, _ in poller.poll(held.wait_ms())}
            if signals in ready or (STDIN in ready and not os.read(STDIN, 4096)):
                break
            if held.wait_ms() == 0:
                held.free("warning", "pool freed, since no node has claimed it in time")
            if server.fileno() in ready:
                with server.accept()[0] as connection:
                    try:
                        held.serve(connection)
                    except OSError as error:
                        log.write("warning", "peer failed", {"why": error.strerror or error})
    path.unlink(missing_ok=True)
    held.free("warning", "pool freed, since the holder stops")
