"""Runs nodes and masters as child processes, and connects stores to them.

A `NodeProcess` never outlives its test. It exits when its stdin pipe closes, and is killed if the
test ends without stopping it.
"""

import json
import os
import selectors
import signal
import subprocess
import time
import weakref
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from builders import same_package
from ports import restartable
from warm import WarmPython

import kvstore

START_TIMEOUT_S = 30.0
STOP_TIMEOUT_S = 30.0
CALL_TIMEOUT_S = 10.0  # This timeout is long enough for a call on a busy machine.
SHORT_S = 0.2  # Calls that are expected to time out use this timeout.
GRACE_S = 1.0  # A call may exceed its timeout by this much.
MIB = 1 << 20


def until(condition: Callable[[], bool], timeout_s: float = 30.0) -> None:
    """Polls until `condition` is true, and fails after `timeout_s`."""
    deadline = time.monotonic() + timeout_s
    while not condition():
        assert time.monotonic() < deadline, "waited in vain"
        time.sleep(0.002)


def open_files(pid: int | str) -> dict[Path, str]:
    """Returns the target of each of a process's descriptors, except those that close meanwhile."""
    targets = {}
    for link in Path(f"/proc/{pid}/fd").iterdir():
        with suppress(FileNotFoundError):
            targets[link] = os.readlink(link)
    return targets


class TookTooLong(AssertionError):
    """Signals a missed time limit, the only failure for which tests/conftest.py retries a test."""


def assert_within(took_s: float, most_s: float) -> None:
    assert os.environ.get("DEADLINE_TEST") != "no", "a test that bounds a time is marked `deadline`"
    if took_s >= most_s:
        raise TookTooLong(f"took {took_s:.3f} s, not less than {most_s} s")


def in_time(call: Callable[[], Any], timeout_s: float = SHORT_S) -> Any:
    """Returns the result of `call`, and checks that it took less than `timeout_s` plus GRACE_S."""
    began = time.monotonic()
    try:
        result = call()
    # Other errors skip the time check, so that a retry of the test cannot hide them.
    except kvstore.NodeUnavailable:
        assert_within(time.monotonic() - began, timeout_s + GRACE_S)
        raise
    assert_within(time.monotonic() - began, timeout_s + GRACE_S)
    return result


class Server:
    """Wraps a server process that a test can pause and resume."""

    process: subprocess.Popen[Any]

    @property
    def pid(self) -> int:
        return self.process.pid

    def running(self) -> bool:
        return self.process.poll() is None

    def pause(self) -> None:
        """Sends SIGSTOP, and waits until the process has stopped."""
        os.kill(self.pid, signal.SIGSTOP)
        stat = Path(f"/proc/{self.pid}/stat")
        until(lambda: stat.read_text().rpartition(")")[2].split()[0] == "T")

    def resume(self) -> None:
        if self.running():
            os.kill(self.pid, signal.SIGCONT)

    @contextmanager
    def paused(self) -> Iterator[None]:
        self.pause()
        try:
            yield
        finally:
            self.resume()


def offers_ucx() -> bool:
    """Returns whether this test's nodes are started with --ucx."""
    return "KVSTORE_UCX" in os.environ


class NodeProcess(Server):
    """Runs `kvstore node` on loopback, with its unix socket and log file in `folder`.

    `options` become command-line flags, as in lease_s=0.1, and `environment` adds variables. `host`
    is a command prefix that runs the node on a simulated host. Unless `environment` or `by_command`
    is given, the node starts through the faster run_node.py.
    """

    def __init__(
        self,
        folder: Path,
        *,
        dram: int | str = 8 * MIB,
        listen: Sequence[str] = ("127.0.0.1:0",),
        environment: dict[str, str] | None = None,
        host: Sequence[str] = (),
        by_command: bool = False,
        package: Path | None = None,
        **options: Any,
    ) -> None:
        self._host = host
        self._options = {"dram": dram, **options}
        self._by_command = by_command or environment is not None
        ours = {name: value for name, value in os.environ.items() if "KVSTORE_" not in name}
        ucx = {"KVSTORE_UCX": "1"} if offers_ucx() else {}
        self._environment = same_package({**ours, **ucx, **(environment or {})}, package)
        number = len(list(folder.glob("node-*.log")))
        self.path = str(folder / f"node-{number}.sock")
        self._log = folder / f"node-{number}.log"
        self.addresses = [restartable(address) for address in listen]
        self.process: subprocess.Popen[bytes]
        self.start()

    def start(self) -> None:
        """Starts the node, at its previous address if it has run before."""
        with self._log.open("ab") as log:
            self.process = WarmPython(
                self._words(),
                host=self._host,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=log,
                env=self._environment,
            )
        # Killing through Popen is safe even if the pid has been reused.
        self._end = weakref.finalize(self, self.process.kill)
        try:
            self.addresses = self._read_addresses(len(self.addresses))
        except BaseException:
            self.kill()
            raise

    def _words(self) -> list[str]:
        options = {**self._options, "socket": self.path}
        if not self._by_command:
            options |= {"listen": self.addresses, "ucx": "KVSTORE_UCX" in self._environment}
            return [str(Path(__file__).with_name("run_node.py")), json.dumps(options, default=str)]
        flags = [*options.items(), *(("listen", address) for address in self.addresses)]
        words = [f"--{name.replace('_', '-')}={value}" for name, value in flags]
        return ["-m", "kvstore", "node", "--stop-on-eof", *words]

    def _read_addresses(self, count: int) -> list[str]:
        assert self.process.stdout is not None
        said = b""
        deadline = time.monotonic() + START_TIMEOUT_S
        with selectors.DefaultSelector() as selector:
            selector.register(self.process.stdout, selectors.EVENT_READ)
            while said.count(b"\n") < count:
                ready = selector.select(deadline - time.monotonic())
                got = os.read(self.process.stdout.fileno(), 4096) if ready else b""
                assert got, f"the node did not start: {self.log()}"
                said += got
        return said.decode().split()[:count]  # The slice drops the unix socket, which is last.

    @property
    def address(self) -> str:
        """Returns the node's first address."""
        return self.addresses[0]

    def log(self) -> str:
        """Returns everything that the node has written to stderr."""
        return self._log.read_text(errors="replace")

    def stop(self) -> int:
        """Stops the node with SIGTERM, and returns its exit code."""
        self.resume()
        self.process.terminate()
        return self._wait()

    def kill(self) -> None:
        """Kills the node with SIGKILL."""
        self.process.kill()
        self._wait()

    def _wait(self) -> int:
        code = self.process.wait(STOP_TIMEOUT_S)
        self._end.detach()
        for pipe in (self.process.stdin, self.process.stdout):
            assert pipe is not None
            pipe.close()
        return code

    def restart(self) -> None:
        """Kills the node if it is running, and starts it again at the same address."""
        if self.running():
            self.kill()
        self.start()

    def __enter__(self) -> "NodeProcess":  # noqa: PYI034 - Self needs Python 3.11
        return self

    def __exit__(self, kind: object, *_: object) -> None:
        if self.running():
            self.resume()
            if kind is None:
                code = self.stop()
                assert code == 0, f"the node ended with {code}: {self.log()}"
            else:
                self.kill()
        if kind is not None:
            print(f"---- log of the node at {self.address}\n{self.log()}")


class Holder(WarmPython):
    """Runs `kvstore hold` with its socket and its log in `folder`."""

    def __init__(self, folder: Path, package: Path | None = None) -> None:
        self.path = str(folder / f"hold-{len(list(folder.glob('hold-*.log')))}.sock")
        self.log = Path(self.path).with_suffix(".log")
        with self.log.open("w") as log:
            words = ["-m", "kvstore", "hold", self.path, "--stop-on-eof"]
            pipe, environment = subprocess.PIPE, same_package(package=package)
            super().__init__(words, stdin=pipe, stdout=pipe, stderr=log, env=environment)
        assert self.stdout.readline(), self.log.read_text()


class MasterProcess(Server):
    """Runs `kvstore master` on loopback, with its log in `folder`. A restart keeps both its client
    address and its gRPC address.
    """

    def __init__(
        self, folder: Path, *flags: str, package: Path | None = None, listen: str = "127.0.0.1:0"
    ) -> None:
        self._package = package
        self._log = folder / "master.log"
        self._flags = flags
        self.addresses = [restartable(listen), restartable("127.0.0.1:0")]
        self.start()

    def start(self) -> None:
        listen, face = self.addresses
        command = ["-m", "kvstore", "master", "--listen", listen, "--grpc", face, *self._flags]
        with self._log.open("ab") as log:
            self.process = WarmPython(
                command,
                stdout=subprocess.PIPE,
                stderr=log,
                env=same_package(package=self._package),
                text=True,
            )
        self._end = weakref.finalize(self, self.process.kill)
        assert self.process.stdout is not None
        self.addresses = [self.process.stdout.readline().strip() for _ in self.addresses]
        assert all(self.addresses), self.log()

    @property
    def address(self) -> str:
        """Returns the address to which clients and nodes connect."""
        return self.addresses[0]

    def log(self) -> str:
        """Returns everything that the master has written to stderr."""
        return self._log.read_text(errors="replace")

    def kill(self) -> None:
        """Kills the master with SIGKILL."""
        if not self.running():
            print(f"---- the master had ended with {self.process.returncode}\n{self.log()}")
        self.process.kill()
        self.process.wait()
        self._end.detach()
        assert self.process.stdout is not None
        self.process.stdout.close()


def held(usage: kvstore.Usage) -> dict[str, int]:
    """Returns the nonzero counters of leases, grants, views and stuck bytes."""
    kept = ("leased_blocks", "granted_blocks", "view_bytes", "stuck_bytes")
    return {name: getattr(usage, name) for name in kept if getattr(usage, name)}


def assert_node_idle(store: kvstore.Store, timeout_s: float = 30.0) -> None:
    """Waits until the node has no leases or grants, and then audits it. The wait is needed because
    a client's last release may still be in flight.
    """
    deadline = time.monotonic() + timeout_s
    while left := held(store.usage()):
        assert time.monotonic() < deadline, f"the node still holds {left}"
        time.sleep(0.002)
    store.audit()


@contextmanager
def connected(
    node: NodeProcess,
    spec: kvstore.BlockSpec,
    *,
    transport: str = "tcp",
    address: str | None = None,
    timeout_s: float = CALL_TIMEOUT_S,
    **options: Any,
) -> Iterator[kvstore.Store]:
    """Yields a store that is connected to `node`. On exit, checks the node for leaked leases and
    grants, both before and after the store is closed.
    """
    place = address or node.address
    options.setdefault("match_timeout_s", timeout_s)
    with kvstore.connect(place, spec, transport=transport, timeout_s=timeout_s, **options) as store:
        yield store
        assert_node_idle(store)
    with kvstore.connect(node.address, spec, transport="tcp", timeout_s=CALL_TIMEOUT_S) as other:
        assert_node_idle(other)
