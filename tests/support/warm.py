"""Starts Python processes quickly by forking a "warm" parent that has already done the imports.

A `WarmPython` is a real child of the test's process, and ends as any interpreter does. Tests of a
program's start or of its imports use `subprocess` instead. This file is the warm parent's program.
"""

import ctypes
import gc
import importlib
import inspect
import json
import os
import runpy
import signal
import socket
import subprocess
import sys
import threading
from contextlib import contextmanager

from builders import same_package

BOOT_ID = "/proc/sys/kernel/random/boot_id"
IMPORTED = ("kvstore.cli.main", "kvstore.master.process", "kvstore.journal", "numpy.random")
READ_AT_START = ("PYTHON", "LD_", "MALLOC_", "GLIBC_", "GRPC_", "LANG", "LC_", "TZ")
PR_SET_CHILD_SUBREAPER, CLONE_NEWNS, CLONE_NEWUSER, MS_BIND = 36, 0x20000, 0x10000000, 4096

_libc = ctypes.CDLL(None, use_errno=True)


def _checked(result):
    if result != 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))


def _read_at_start(environment):
    return {name: value for name, value in environment.items() if name.startswith(READ_AT_START)}


class OtherHost(list):
    """Builds a command prefix that simulates another host by mounting a fake boot id file."""

    def __init__(self, boot_id):
        self.boot_id = str(boot_id)
        bind = f'mount --bind "$0" {BOOT_ID} && exec "$@"'
        super().__init__(["unshare", "-rm", "sh", "-c", bind, self.boot_id])


class Parent:
    """Controls the fork server (the "warm parent"), which starts when it is first needed."""

    current = None

    def __init__(self, timing):
        self.environment = same_package()
        self._timing, self._process, self._lock = timing, None, threading.Lock()
        self._ours, self._theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)

    def fork(self, request, descriptors):
        ignores = signal.getsignal(signal.SIGINT) == signal.SIG_IGN
        request |= {"timing": self._timing, "ignores_sigint": ignores}
        with self._lock:
            if self._process is None:
                with self._theirs:
                    self._process = subprocess.Popen(
                        [sys.executable, __file__], stdin=self._theirs, env=self.environment
                    )
            # As a subreaper, the test's process adopts the forked child once it is orphaned.
            _checked(_libc.prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0))
            try:
                socket.send_fds(self._ours, [json.dumps(request).encode()], descriptors)
                pid = self._ours.recv(32)
                assert self._ours.recv(32) == b"adopted", "the warm parent has ended"
            finally:
                _checked(_libc.prctl(PR_SET_CHILD_SUBREAPER, 0, 0, 0, 0))
        return int(pid)

    def close(self):
        self._ours.close()
        self._theirs.close()
        if self._process is not None:
            self._process.kill()
            self._process.wait()


@contextmanager
def warm_parent(timing):
    """Enables the fork server. Each child uses the timeouts that `timing` holds at its start."""
    Parent.current = parent = Parent(timing)
    try:
        yield
    finally:
        Parent.current = None
        parent.close()


class WarmPython(subprocess.Popen):
    """Runs `python FILE ...` or `python -m MODULE ...`, with the command prefix `host`.

    The process is normally forked. For another package or network, and outside pytest, a new
    interpreter starts instead, with the default timeouts.
    """

    def __init__(
        self, words, *, host=(), env=None, stdin=None, stdout=None, stderr=None, text=False
    ):
        environment, parent = same_package() if env is None else env, Parent.current
        self._forks = (
            parent is not None
            and (not host or isinstance(host, OtherHost))
            and _read_at_start(environment) == _read_at_start(parent.environment)
        )
        self._request = {
            "words": [str(word) for word in words],
            "environment": environment,
            "cwd": os.getcwd(),
            "boot_id": getattr(host, "boot_id", None),
        }
        command = [*host, sys.executable, *self._request["words"]]
        super().__init__(
            command, env=environment, stdin=stdin, stdout=stdout, stderr=stderr, text=text
        )

    def _execute_child(self, *arguments):
        if not self._forks:
            super()._execute_child(*arguments)
            return
        given = inspect.signature(super()._execute_child).bind(*arguments).arguments
        ends = [given[name] for name in ("p2cread", "c2pwrite", "errwrite")]
        streams = [ours if end == -1 else end for ours, end in enumerate(ends)]
        self.pid = Parent.current.fork(self._request, streams)
        self._child_created = True
        self._close_pipe_fds(
            *(given[name] for name in inspect.signature(self._close_pipe_fds).parameters)
        )


# ---- the warm parent -----------------------------------------------------------------------------


def _serve():
    """Forks a child for each request. Returns only in a child, with that child's request."""
    with socket.socket(fileno=os.dup(0)) as test:
        while True:
            request, streams, _, _ = socket.recv_fds(test, 1 << 18, 3)
            if not request:
                os._exit(0)
            if (between := os.fork()) == 0:
                if (child := os.fork()) == 0:
                    break
                test.send(b"%d" % child)
                os._exit(0)
            assert os.waitpid(between, 0)[1] == 0
            for stream in streams:
                os.close(stream)
            test.send(b"adopted")
    for number, stream in enumerate(streams):
        os.dup2(stream, number)
        os.close(stream)
    return json.loads(request)


def _take_boot_id(file):
    maps = {"setgroups": "deny", "uid_map": f"0 {os.getuid()} 1", "gid_map": f"0 {os.getgid()} 1"}
    _checked(_libc.unshare(CLONE_NEWUSER | CLONE_NEWNS))
    for name, text in maps.items():
        with open(f"/proc/self/{name}", "w") as setting:
            setting.write(text)
    _checked(_libc.mount(os.fsencode(file), BOOT_ID.encode(), None, ctypes.c_ulong(MS_BIND), None))


def _become(words, environment, cwd, boot_id, timing, ignores_sigint):
    signal.signal(signal.SIGINT, signal.SIG_IGN if ignores_sigint else signal.default_int_handler)
    os.chdir(cwd)
    os.environ.clear()
    os.environ.update(environment)
    if boot_id:
        _take_boot_id(boot_id)
    for name, seconds in timing.items():
        sys.modules["kvstore._core"].set_timing_s(name, seconds)
    sys.argv = words[1:] if words[0] == "-m" else words
    (runpy.run_module if words[0] == "-m" else runpy.run_path)(sys.argv[0], run_name="__main__")


if __name__ == "__main__":
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    for module in IMPORTED:
        importlib.import_module(module)
    gc.freeze()  # Otherwise garbage collection in each child would copy all shared pages.
    _become(**_serve())
