"""Provides a proxy that understands the wire's frames, for tests that count requests."""

import contextlib
import socket
import threading
import time
from collections import Counter

import raw

PULL = next(int(number) for number, name, _ in raw.listings() if name == "Pull")  # Wire 1 lacks it.


class Gate(contextlib.ExitStack):
    """Forwards connections to a server, and counts their messages. A Get passes only once `width`
    of them are in flight, so a transfer ends only if it keeps as many connections busy to its end.
    Each Get, Read or Pull is held for `delay_s`, and for as long as `is_open` is clear. `arrivals`
    counts the requests before they are held.
    """

    def __init__(self, target, width=1, delay_s=0):
        super().__init__()
        self.delay_s = delay_s
        self.requests, self.replies, self.connections = Counter(), Counter(), 0
        self.arrivals, self.is_open = Counter(), threading.Event()
        self.is_open.set()
        self.callback(self.is_open.set)
        self._target, self._all_in_flight = target.split(":"), threading.Barrier(width)
        self._door = self.enter_context(socket.create_server(("127.0.0.1", 0)))
        self.address = f"127.0.0.1:{self._door.getsockname()[1]}"
        self.callback(self._door.shutdown, socket.SHUT_RDWR)
        self.callback(self._all_in_flight.abort)
        self._start(self._accept)

    def _start(self, work, *sockets):
        def run():
            with contextlib.suppress(OSError, threading.BrokenBarrierError):
                work(*sockets)

        threading.Thread(target=run, daemon=True).start()

    def _accept(self):
        while True:
            near = self.enter_context(self._door.accept()[0])
            far = self.enter_context(socket.create_connection(self._target))
            self.connections += 1
            self._start(self._up, near, far)
            self._start(self._down, far, near)

    def _up(self, near, far):
        for kind, frame in _frames(near):
            self.arrivals[kind] += 1
            if kind == raw.type_of("Get"):
                self._all_in_flight.wait(60)
            if kind in (raw.type_of("Get"), raw.type_of("Read"), PULL):
                self.is_open.wait(60)
                time.sleep(self.delay_s)
            self.requests[kind] += 1
            far.sendall(frame)
        far.shutdown(socket.SHUT_WR)

    def _down(self, far, near):
        for kind, frame in _frames(far):
            self.replies[kind] += 1
            near.sendall(frame)


def _frames(source):
    while len(head := source.recv(raw.HEADER.size, socket.MSG_WAITALL)) == raw.HEADER.size:
        _, kind, _, body, _, payload, *_ = raw.HEADER.unpack(head)
        rest = source.recv(body + payload, socket.MSG_WAITALL) if body + payload else b""
        yield kind, head + rest
