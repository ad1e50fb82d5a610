"""Locates SGLang, LMCache and Mooncake for the tests, and runs their programs."""

import os
import signal
import subprocess
import sys
import time
from contextlib import ExitStack, closing, suppress
from pathlib import Path

import pytest
from builders import same_package
from nodes import until
from vllm_engine import ONE_THREAD, packages_in, vllm_environment

from kvstore.integrations.mooncake import MooncakeDistributedStore

EXAMPLES = Path(__file__).resolve().parents[2] / "examples"
ENGINES = Path(os.environ.get("KVSTORE_ENGINES", ""))
NEEDS_PEERS = [
    pytest.mark.long,
    pytest.mark.peers,
    pytest.mark.skipif("KVSTORE_ENGINES" not in os.environ, reason="`bash .ci/long peers` runs it"),
    pytest.mark.timeout(900),
]
# Maps the last argument of mooncake_calls.py to the file of its recorded results.
RECORDED = {
    more: Path(__file__).parents[1] / "golden" / f"mooncake-{name}.txt"
    for more, name in (("", "0.3.13"), ("tensors", "0.3.13-tensors"), ("probes", "0.3.14-probes"))
}
AS_MOONCAKE = [sys.executable, "-m", "kvstore", "mooncake"]


def output_of(*command, environment=None, timeout=600):
    """Runs a command, asserts that it succeeds, and returns its output."""
    done = subprocess.run(
        list(map(str, command)),
        env=environment or same_package(),
        capture_output=True,
        text=True,
        timeout=timeout,
    )
    assert done.returncode == 0, f"{done.stdout[-3000:]}\n{done.stderr[-6000:]}"
    return done.stdout


def mooncake_client(address, **more):
    store = MooncakeDistributedStore()
    assert store.setup("localhost", "P2PHANDSHAKE", 0, 0, "tcp", "", address, **more) == 0
    return closing(store)


def mooncake_calls(address, *arguments, release="mooncake", program="mooncake_calls.py"):
    """Runs a program that uses `mooncake.store`, and returns its output lines.

    With an `address` it runs against kvstore, and otherwise against the Mooncake in `release`.
    """
    script = [sys.executable, Path(__file__).with_name(program)]
    if address:
        return output_of(*AS_MOONCAKE, *script, address, *arguments).splitlines()
    alone = ["unshare", "-rn", "sh", "-c", 'ip link set lo up && exec "$@"', "-"]
    environment = os.environ | {"PYTHONPATH": str(ENGINES / release)}
    environment["LD_LIBRARY_PATH"] = str(ENGINES / release / "cuda")
    return output_of(*alone, *script, "-", *arguments, environment=environment).splitlines()


def environment_with(folder, *engines):
    """Returns an environment in which vLLM's Python can import kvstore and the given `engines`."""
    paths = [packages_in(folder), *(ENGINES / name for name in engines)]
    quiet = {"LMCACHE_TRACK_USAGE": "false", "DO_NOT_TRACK": "1", "SGLANG_HOST_IP": "127.0.0.1"}
    return vllm_environment() | quiet | ONE_THREAD | {"PYTHONPATH": ":".join(map(str, paths))}


class Program(ExitStack):
    """A server in a process group of its own, which is killed at the end of the `with`."""

    def __init__(self, folder, command, environment):
        super().__init__()
        self._log = folder / f"program{len(list(folder.glob('program*.log')))}.log"
        with self._log.open("wb") as log:
            self.process = subprocess.Popen(
                list(map(str, command)),
                env=environment,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        self.callback(self._kill)

    def _kill(self):
        with suppress(ProcessLookupError):
            os.killpg(self.process.pid, signal.SIGKILL)
        self.process.wait()
        print(f"---- the end of {self._log}\n{self.log()[-5000:]}")

    def log(self):
        return self._log.read_text(errors="replace")

    def wait_for(self, words):
        until(
            lambda: time.sleep(0.2) or words in self.log() or self.process.poll() is not None, 400
        )
        assert self.process.poll() is None
