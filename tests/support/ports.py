"""Allocates ports that stay free while a test's server is down or has not started yet.

The kernel may reassign an ephemeral port as soon as it is closed. These ports are below the
ephemeral range, and each pytest worker has its own thousand.
"""

import errno
import itertools
import os
import socket

_WORKER = int(os.environ.get("PYTEST_XDIST_WORKER", "").removeprefix("gw") or os.getpid()) % 16
_numbers = itertools.count(os.getpid() * 37)


def free_port():
    for _ in range(1000):
        port = 12_000 + 1000 * _WORKER + next(_numbers) % 1000
        with socket.socket() as probe:
            try:
                probe.bind(("127.0.0.1", port))
            except OSError as error:
                if error.errno != errno.EADDRINUSE:
                    raise
            else:
                return port
    raise AssertionError("all of this worker's ports are in use")


def restartable(address):
    """Replaces port 0 of a loopback address by one that a restarted server finds free."""
    return f"127.0.0.1:{free_port()}" if address == "127.0.0.1:0" else address
