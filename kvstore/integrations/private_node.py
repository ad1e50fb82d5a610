"""A node that belongs to one engine: it serves the engine's ranks and ends with it.

The node listens only on a unix socket and stops when its standard input closes, so it also ends
when the engine is killed. Its memory is taken as blocks need it.
"""

from __future__ import annotations

import json
import os
import select
import subprocess
import sys
import tempfile
import weakref
from typing import IO, Final

from kvstore.config import StoreOptions
from kvstore.errors import NodeUnavailable

_START_S: Final = 120.0  # a large SSD tier is read first
_STOP_S: Final = 30.0  # memory is written to the SSD tier


class PrivateNode:
    """Starts the node and waits until it listens at `address`. Raises NodeUnavailable."""

    def __init__(self, memory: StoreOptions) -> None:
        words = ["--listen=", "--stop-on-eof", "--grow", "--log-format=json"]
        words.append(f"--dram={memory.dram_bytes}")
        if memory.ssd_folders:
            words += [f"--ssd={folder.absolute()}" for folder in memory.ssd_folders]
            words.append(f"--ssd-capacity={memory.ssd_bytes}")
        # Variables such as KVSTORE_MASTER are meant for other nodes of this host.
        environment = {k: v for k, v in os.environ.items() if not k.startswith("KVSTORE_")}
        environment["PYTHONPATH"] = os.pathsep.join(map(os.path.abspath, sys.path))
        # The log is a file: writing to a killed engine's pipe would cut the node's stop short.
        self._log = tempfile.TemporaryFile()  # noqa: SIM115 - `_stop` closes it
        self._log_read = 0
        self._process = subprocess.Popen(
            [sys.executable, "-m", "kvstore", "node", *words],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=self._log,
            env=environment,
            cwd="/",
            start_new_session=True,  # Ctrl-C reaches the engine, whose last saves need the node
        )
        self.close = weakref.finalize(self, _stop, self._process, self._log, os.getpid())
        out = self._process.stdout
        assert out is not None
        poller = select.poll()
        poller.register(out, select.POLLIN)
        self.address = os.fsdecode(out.readline().strip()) if poller.poll(_START_S * 1000) else ""
        if not self.address:
            self._process.kill()
            said = "; ".join(self.warnings()) or f"it was silent for {_START_S:g} s"
            self.close()
            raise NodeUnavailable(f"the engine's private node did not start: {said}")

    @property
    def exit_code(self) -> int | None:
        """None while it runs."""
        return self._process.poll()

    def warnings(self) -> list[str]:
        """What it has logged since the last call, but for plain information."""
        text = os.pread(self._log.fileno(), 1 << 20, self._log_read)
        text = text[: text.rfind(b"\n") + 1]
        self._log_read += len(text)
        return [line for line in text.decode(errors="replace").splitlines() if _matters(line)]


def _matters(line: str) -> bool:
    try:
        return bool(json.loads(line)["level"] != "info")
    except (ValueError, KeyError, TypeError):  # an error before the log began
        return bool(line.strip())


def _stop(process: subprocess.Popen[bytes], log: IO[bytes], owner: int) -> None:
    if os.getpid() != owner:  # a forked child leaves its parent's node alone
        return
    process.terminate()  # a forked child may hold the pipe open
    try:
        process.communicate(timeout=_STOP_S)
    except subprocess.TimeoutExpired:
        process.kill()
        process.communicate()
    log.close()
