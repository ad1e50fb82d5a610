"""Fakes systemd's file descriptor store for one service, and counts readiness notifications.

The tests in tests/hosts use the real systemd.
"""

import os
import socket
import sys
import threading
from contextlib import suppress

# This script renumbers the stored descriptors from 3 on, and then execs the service.
_START = """import fcntl, os, sys
stored = [fcntl.fcntl(int(number), fcntl.F_DUPFD_CLOEXEC, 100) for number in sys.argv[1].split()]
os.closerange(3, 100)
for place, descriptor in enumerate(stored, 3): os.dup2(descriptor, place)
os.execve(sys.argv[2], sys.argv[2:], {**os.environ, "LISTEN_PID": str(os.getpid())})"""


class FakeFdStore:
    def __init__(self, path):
        self.path, self.stored, self.ready = str(path), {}, 0
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self._socket.bind(self.path)
        self._thread = threading.Thread(target=self._serve, daemon=True)
        self._thread.start()

    def _serve(self):
        while (received := socket.recv_fds(self._socket, 4096, 4))[0]:
            said = dict(line.split("=") for line in received[0].decode().splitlines())
            closing = received[1]
            self.ready += said.get("READY") == "1"
            if "FDSTORE" in said:
                self.stored[said["FDNAME"]] = closing.pop()
            if "FDSTOREREMOVE" in said:
                closing.append(self.stored.pop(said["FDNAME"]))
            for descriptor in closing:
                os.close(descriptor)

    def popen_arguments(self, command, environment):
        numbers = list(self.stored.values())
        variables = {"NOTIFY_SOCKET": self.path, "LISTEN_FDNAMES": ":".join(self.stored)}
        return {
            "args": [sys.executable, "-c", _START, " ".join(map(str, numbers)), *command],
            "env": {**environment, **variables, "LISTEN_FDS": str(len(numbers))},
            "pass_fds": numbers,
        }

    def close(self):
        with suppress(OSError):
            self._socket.shutdown(socket.SHUT_RD)
        self._thread.join()
        self._socket.close()
        for descriptor in self.stored.values():
            os.close(descriptor)
