"""Runs a private node, which is a store process that serves one engine and exits with it.

The node listens only on a Unix socket, and allocates memory as blocks arrive. It stops when its
standard input closes, so it also exits if the engine is killed.

The node is not a child process of the engine, because vLLM kills its children on shutdown and the
node first needs time to write its pool to the SSD tier.
"""

from __future__ import annotations

import contextlib
import json
import os
import select
import signal
import subprocess
import sys
import tempfile
from functools import partial
from typing import IO, Final

from kvstore.config import StoreOptions
from kvstore.errors import NodeUnavailable
from kvstore.finalize import Finalizer

# The startup timeout is long because the node may have to scan a large SSD tier.
_START_S: Final = 120.0
_SAVE_S: Final = 20.0  # At shutdown, the node gets 20 s to save its blocks to SSD.
_DETACH: Final = """
import os, runpy
if child := os.fork():
    os.write(1, b"%d\\n" % child)
    os._exit(0)
runpy.run_module("kvstore", run_name="__main__")
"""


class PrivateNode:
    """Runs a store node for a single engine.

    The constructor starts the node and waits until it is listening, or raises NodeUnavailable.
    """

    def __init__(self, memory: StoreOptions) -> None:
        self._flags = ["--listen=", "--stop-on-eof", "--grow", "--log-format=json"]
        self._flags += [f"--dram={memory.dram_bytes}", f"--stop-s={_SAVE_S}"]
        self._flags += [f"--huge-pages={memory.huge_pages}", f"--numa={memory.numa}"]
        self._flags.append(f"--policy={memory.policy}")
        if memory.ssd_folders:
            self._flags += [f"--ssd={folder}" for folder in memory.ssd_folders]
            self._flags.append(f"--ssd-capacity={memory.ssd_bytes}")
            self._flags.append(f"--ssd-admission={memory.ssd_admission}")
            self._flags.append(f"--ssd-write-budget={memory.ssd_write_budget}")
        self._run = _Run(self._flags)
        self.address = self._run.read_line()
        if not self.address:
            said = "; ".join(self.warnings()) or f"it was silent for {_START_S:g} s"
            self.close()
            raise NodeUnavailable(f"the engine's private node did not start: {said}")

    @property
    def ended(self) -> bool:
        """Returns whether the node's process has exited."""
        return _has_ended(self._run.output, 0)

    def restart(self) -> None:
        """Restarts an exited node at the same address, without waiting until it listens."""
        ended, self._run = self._run, _Run([*self._flags, f"--socket={self.address}"])
        ended.stop()

    def placement(self) -> str:
        """Returns a description of the page type and the NUMA nodes that the node's pool uses."""
        lines = [line for line in self._run.read_log(again=True) if '"listening"' in line]
        return (
            "pages: {pages}, NUMA: {numa}".format(**json.loads(lines[0])) if lines else "starting"
        )

    def warnings(self) -> list[str]:
        """Returns the node's log lines since the last call, except those at the info level."""
        return [line for line in self._run.read_log() if _is_warning(line)]

    def close(self) -> None:
        """Stops the node and waits for it to exit. A node with an SSD first saves its blocks."""
        self._run.stop()


class _Run:
    """Owns one node process, and stops it on garbage collection or at interpreter exit."""

    def __init__(self, flags: list[str]) -> None:
        # The node must not inherit variables such as KVSTORE_MASTER, which configure other nodes.
        environment = {k: v for k, v in os.environ.items() if not k.startswith("KVSTORE_")}
        environment["PYTHONPATH"] = os.pathsep.join(map(os.path.abspath, sys.path))
        with contextlib.ExitStack() as stack:
            # The node logs to a file, because a pipe would break if the node outlived the engine.
            self._log, self._log_read = stack.enter_context(tempfile.TemporaryFile()), 0
            starter = subprocess.Popen(
                [sys.executable, "-c", _DETACH, "node", *flags],
                bufsize=0,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=self._log,
                env=environment,
                cwd="/",
                # Ctrl-C must not stop the node, because the engine's last saves still need it.
                start_new_session=True,
            )
            self._out = stack.enter_context(starter).stdout
            assert self._out is not None
            self.output = self._out.fileno()
            starter.wait()
            try:
                pid = int(self.read_line())
            except ValueError as error:
                said = "; ".join(self.read_log()) or error
                raise NodeUnavailable(f"the engine's private node did not start: {said}") from None
            self.stop = Finalizer(self, partial(_stop, pid, self._out, stack.pop_all()))

    def read_line(self) -> str:
        """Returns the next line of the node's output, or "" after its exit or a timeout."""
        assert self._out is not None
        ready = _poll(self.output, select.POLLIN, _START_S)
        return os.fsdecode(self._out.readline().strip()) if ready else ""

    def read_log(self, *, again: bool = False) -> list[str]:
        """Returns the lines that the node has logged since the last call.

        Pass `again=True` to read from the start of the log without affecting later calls.
        """
        text = os.pread(self._log.fileno(), 1 << 20, 0 if again else self._log_read)
        text = text[: text.rfind(b"\n") + 1]
        self._log_read += 0 if again else len(text)
        return text.decode(errors="replace").splitlines()


def _has_ended(output: int, timeout_s: float) -> bool:
    """Waits up to `timeout_s` for the node to exit, and returns whether it did."""
    # The node is the only writer of this pipe, so POLLHUP means that the node has exited.
    # We poll a pipe instead of a pidfd, because some sandboxes do not support pidfds.
    return _poll(output, select.POLLHUP, timeout_s)


def _poll(descriptor: int, event: int, timeout_s: float) -> bool:
    poller = select.poll()
    poller.register(descriptor, event)
    return bool(poller.poll(timeout_s * 1000))


def _is_warning(line: str) -> bool:
    try:
        return bool(json.loads(line)["level"] != "info")
    # A line that is not JSON is an error from before the node set up its logging.
    except (ValueError, KeyError, TypeError):
        return bool(line.strip())


def _stop(pid: int, out: IO[bytes], files: contextlib.ExitStack) -> None:
    # An interrupted call has already told the node to stop, and a second signal would end its save.
    if out.closed:
        return
    output = out.fileno()
    # The node may exit on its own just before it is signalled.
    with files, contextlib.suppress(ProcessLookupError):
        # An exited node must not be signalled, because its pid may have been reused.
        if _has_ended(output, 0):
            return
        # Stop the node with a signal. Closing its stdin is unreliable if this process has forked.
        os.kill(pid, signal.SIGTERM)
        if not _has_ended(output, 2 * _SAVE_S):
            os.kill(pid, signal.SIGKILL)
