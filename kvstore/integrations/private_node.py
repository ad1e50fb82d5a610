"""A node that belongs to one engine: it serves the engine's ranks and ends with it.

The node listens only on a unix socket and stops when its standard input closes, so it also ends
when the engine is killed. It is no child of the engine: vLLM kills all its children when it stops,
and the node must first write its pool to the SSD tier. Its memory is taken as blocks need it.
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
from typing import Final

from kvstore.config import StoreOptions
from kvstore.errors import NodeUnavailable
from kvstore.finalize import Finalizer

_START_S: Final = 120.0  # a large SSD tier is read first
_SAVE_S: Final = 20.0  # for writing the pool to the SSD tier
_DETACH: Final = """
import os, runpy
if child := os.fork():
    os.write(1, b"%d\\n" % child)
    os._exit(0)
runpy.run_module("kvstore", run_name="__main__")
"""


class PrivateNode:
    """Starts the node and waits until it listens at `address`. Raises NodeUnavailable."""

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
        """Whether its process is gone."""
        return _has_ended(self._run.output, 0)

    def restart(self) -> None:
        """Starts an ended node again at the same address, and does not wait for it."""
        ended, self._run = self._run, _Run([*self._flags, f"--socket={self.address}"])
        ended.stop()

    def placement(self) -> str:
        """Which pages and NUMA nodes its pool has taken."""
        lines = [line for line in self._run.read_log(again=True) if '"listening"' in line]
        return (
            "pages: {pages}, NUMA: {numa}".format(**json.loads(lines[0])) if lines else "starting"
        )

    def warnings(self) -> list[str]:
        """What it has logged since the last call, but for plain information."""
        return [line for line in self._run.read_log() if _matters(line)]

    def close(self) -> None:
        """Stops it, and waits until it has written its pool."""
        self._run.stop()


class _Run:
    """One process of the node. It is stopped when this object goes, or the interpreter."""

    def __init__(self, flags: list[str]) -> None:
        # Variables such as KVSTORE_MASTER are meant for other nodes of this host.
        environment = {k: v for k, v in os.environ.items() if not k.startswith("KVSTORE_")}
        environment["PYTHONPATH"] = os.pathsep.join(map(os.path.abspath, sys.path))
        with contextlib.ExitStack() as stack:
            # The log is a file: writing to a killed engine's pipe would cut the node's stop short.
            self._log, self._log_read = stack.enter_context(tempfile.TemporaryFile()), 0
            starter = subprocess.Popen(
                [sys.executable, "-c", _DETACH, "node", *flags],
                bufsize=0,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=self._log,
                env=environment,
                cwd="/",
                start_new_session=True,  # Ctrl-C reaches the engine, whose last saves need the node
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
            self.stop = Finalizer(
                self, partial(_stop, pid, self.output, stack.pop_all(), os.getpid())
            )

    def read_line(self) -> str:
        """The next line of its output; empty if it has ended or is silent."""
        assert self._out is not None
        ready = _poll(self.output, select.POLLIN, _START_S)
        return os.fsdecode(self._out.readline().strip()) if ready else ""

    def read_log(self, *, again: bool = False) -> list[str]:
        """The lines since the last call; or `again`, all of them, which consumes none."""
        text = os.pread(self._log.fileno(), 1 << 20, 0 if again else self._log_read)
        text = text[: text.rfind(b"\n") + 1]
        self._log_read += 0 if again else len(text)
        return text.decode(errors="replace").splitlines()


def _has_ended(output: int, timeout_s: float) -> bool:
    """Only the node holds its output open. A pidfd would tell too, but some sandboxes have none."""
    return _poll(output, select.POLLHUP, timeout_s)


def _poll(descriptor: int, event: int, timeout_s: float) -> bool:
    poller = select.poll()
    poller.register(descriptor, event)
    return bool(poller.poll(timeout_s * 1000))


def _matters(line: str) -> bool:
    try:
        return bool(json.loads(line)["level"] != "info")
    except (ValueError, KeyError, TypeError):  # an error before the log began
        return bool(line.strip())


def _stop(pid: int, output: int, files: contextlib.ExitStack, owner: int) -> None:
    if os.getpid() != owner:  # a forked child leaves its parent's node alone
        return
    with files, contextlib.suppress(ProcessLookupError):  # it has ended by itself
        if _has_ended(output, 0):  # Its pid may be another process's by now.
            return
        os.kill(pid, signal.SIGTERM)  # A forked child may hold the node's input open.
        if not _has_ended(output, 2 * _SAVE_S):
            os.kill(pid, signal.SIGKILL)
