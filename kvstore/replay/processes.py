"""Replays a trace with nodes and clients in separate processes, over real transports.

The parent starts all children, and stops them on every exit path. Each child also exits when its
stdin pipe closes, so none outlives a killed parent. The `client` module describes the protocol
between the parent and the clients.
"""

from __future__ import annotations

import itertools
import json
import os
import secrets
import selectors
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import asdict, astuple, dataclass, replace
from pathlib import Path
from typing import Any, Final

import kvstore
from kvstore import _core, errors
from kvstore.errors import InvalidArgument, KvstoreError
from kvstore.replay.client import CALL_TIMEOUT_S, ReplayCounters, Task, Work, settle
from kvstore.replay.replay import (
    ReplayOptions,
    ReplayReport,
    make_report,
    plan,
    pool_size,
    ssd_options,
)
from kvstore.replay.workload import Request, summarize

# Replays are short, so the master re-replicates a dead node's blocks sooner than by default.
REPAIR_S: Final = 1.5
START_TIMEOUT_S: Final = 30.0
STOP_TIMEOUT_S: Final = 10.0

# Each child first runs this code, so that it imports modules from the same paths as its parent.
_BOOT: Final = (
    "import json, runpy, sys; sys.path[:] = json.loads(sys.argv.pop(1)); "
    "runpy.run_module(sys.argv.pop(1), run_name='__main__', alter_sys=True)"
)


@dataclass(frozen=True, slots=True)
class NodeAddress:
    """Holds the address of a node or master, and the token that it requires."""

    address: str
    token: bytes


class Child:
    """Runs a kvstore module in a child process, and exchanges lines over its stdin and stdout."""

    def __init__(self, name: str, folder: Path, module: str, *arguments: str) -> None:
        self.name = name
        self._log = folder / f"{name}.log"
        self._rest = b""
        ours = [name for name in os.environ if name.startswith("KVSTORE_")]
        with self._log.open("wb") as log:
            self.process = subprocess.Popen(
                [sys.executable, "-c", _BOOT, json.dumps(sys.path), module, *arguments],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=log,
                env={name: value for name, value in os.environ.items() if name not in ours},
                start_new_session=True,  # Ctrl-C reaches only the parent, which stops the children.
            )

    def fileno(self) -> int:
        """Returns the descriptor of the child's stdout, so that a selector can watch the child."""
        assert self.process.stdout is not None
        return self.process.stdout.fileno()

    def write(self, lines: Sequence[Any]) -> None:
        """Writes each value to the child's stdin as one JSON line."""
        assert self.process.stdin is not None
        try:
            for line in lines:
                self.process.stdin.write(json.dumps(line).encode() + b"\n")
            self.process.stdin.flush()
        except BrokenPipeError:
            raise self.ended() from None

    def lines(self) -> list[bytes]:
        """Waits for output, and returns any complete lines. Raises KvstoreError at EOF."""
        got = os.read(self.fileno(), 1 << 20)
        if not got:
            raise self.ended()
        *lines, self._rest = (self._rest + got).split(b"\n")
        return lines

    def ended(self) -> KvstoreError:
        """Reaps a child that has exited unexpectedly, and returns the error to raise."""
        self.stop()
        code = self.process.returncode
        how = f"exit code {code}" if code >= 0 else signal.Signals(-code).name
        said = self._log.read_text(errors="replace").strip().splitlines()[-1:]
        return KvstoreError(": ".join([f"the {self.name} ended early ({how})", *said]))

    def stop(self) -> None:
        """Closes the child's stdin to make it exit. Kills the child if that takes too long."""
        assert self.process.stdin is not None
        with suppress(BrokenPipeError):  # The child may already be dead.
            self.process.stdin.close()
        try:
            self.process.wait(STOP_TIMEOUT_S)
        except subprocess.TimeoutExpired:
            self.process.kill()
            self.process.wait()


@contextmanager
def running(name: str, folder: Path, module: str, *arguments: str) -> Iterator[Child]:
    """Yields a new child process. On exit, stops the child and closes its pipes."""
    child = Child(name, folder, module, *arguments)
    with child.process:
        try:
            yield child
        finally:
            child.stop()


@contextmanager
def _secret(folder: Path) -> Iterator[tuple[bytes, tuple[str, ...]]]:
    """Writes a new access token to a temporary file. Yields the token, and the command-line flags
    that make a server use it.
    """
    token = secrets.token_hex(32)
    # Use a unique file name, to avoid overwriting the token of another running server.
    token_file = folder / f"token-{secrets.token_hex(4)}"
    token_file.touch(mode=0o600)
    token_file.write_text(token)
    yield token.encode(), ("--token-file", str(token_file), "--stop-on-eof")
    token_file.unlink()


def _address(child: Child) -> str:
    """Waits for a child server to print its listening address, and returns that address."""
    with selectors.DefaultSelector() as selector:
        selector.register(child, selectors.EVENT_READ)
        while True:
            if not selector.select(START_TIMEOUT_S):
                raise KvstoreError(f"the {child.name} did not start in {START_TIMEOUT_S:g} s")
            if lines := child.lines():
                return lines[0].decode()


@contextmanager
def running_node(folder: Path, *arguments: str) -> Iterator[tuple[NodeAddress, Child]]:
    """Runs `kvstore node` on a free loopback port, with a new token."""
    with ExitStack() as stack:
        with _secret(folder) as (token, flags):
            server_flags = ("--listen", "127.0.0.1:0", *flags, *arguments)
            child = stack.enter_context(running("node", folder, "kvstore", "node", *server_flags))
            address = _address(child)
        yield NodeAddress(address, token), child


@contextmanager
def running_cluster(
    folder: Path, nodes: int, *arguments: str
) -> Iterator[tuple[NodeAddress, list[Child]]]:
    """Starts a cluster, and waits until all nodes have joined. Yields the cluster's address and its
    processes, with the master first.

    `arguments` are passed to every node, with "{number}" replaced by the node's number.
    """
    with ExitStack() as stack:
        with _secret(folder) as (token, flags):
            server_flags = ("--listen", "127.0.0.1:0", *flags)
            face = ("--grpc", "", "--suspect-s", str(REPAIR_S), "--repair-s", str(REPAIR_S))
            master = running("master", folder, "kvstore", "master", *server_flags, *face)
            children = [stack.enter_context(master)]
            address = _address(children[0])
            for number in range(1, nodes + 1):
                own = [each.replace("{number}", str(number)) for each in arguments]
                joins = (*server_flags, "--master", address, *own)
                node = running(f"node {number}", folder, "kvstore", "node", *joins)
                children.append(stack.enter_context(node))
            for child in children[1:]:
                _address(child)
        deadline = time.monotonic() + START_TIMEOUT_S
        while len(_core.nodes_at(address, token, int(START_TIMEOUT_S * 1e9))[0]) < nodes:
            if time.monotonic() > deadline:
                raise KvstoreError(f"the nodes did not join in {START_TIMEOUT_S:g} s")
            time.sleep(0.01)
        yield NodeAddress(address, token), children


def replay_by_processes(
    requests: Sequence[Request],
    options: ReplayOptions,
    *,
    progress: Callable[[], None] | None = None,
    node: NodeAddress | None = None,
) -> ReplayReport:
    """Replays a trace with `options.clients` processes, against `node` or newly started nodes.

    Calls `progress` after each request. Corrupt data is reported by `ReplayReport.ok`, not by an
    exception. On an existing node, the eviction count includes other clients' blocks. Raises
    InvalidArgument, any error of a client's store, or KvstoreError if a process exits early.
    """
    if node is not None and (options.capacity_blocks or options.ssd or options.policy != "lru"):
        raise InvalidArgument("cannot set the capacity, policy or SSD of a node that is running")
    summary = summarize(requests)
    work, dealt = plan(requests, options, summary, salt=secrets.token_bytes(16))
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="kvstore-replay-")))
        children: list[Child] = []
        address = node
        if address is None:
            size = pool_size(options, summary)
            memory = ["--dram", str(size.dram_bytes), "--reserve-blocks", str(size.reserve_blocks)]
            memory += ["--policy", options.policy]
            ssd = stack.enter_context(ssd_options(options, summary))
            if ssd:
                folders = ssd["ssd"] if options.nodes == 1 else f"{ssd['ssd']}/{{number}}"
                memory += ["--ssd", folders, "--ssd-capacity", str(ssd["ssd_capacity"])]
            if options.nodes == 1:
                address, child = stack.enter_context(running_node(folder, *memory))
                children.append(child)
            else:
                cluster = running_cluster(folder, options.nodes, *memory)
                address, children = stack.enter_context(cluster)
        store = stack.enter_context(
            kvstore.connect(
                address.address, work.spec, token=address.token or None, timeout_s=CALL_TIMEOUT_S
            )
        )
        if node is not None:
            stack.callback(store.clear)  # The node outlives the replay, so remove the test blocks.
        evictions_before = store.usage().evictions
        clients = [
            stack.enter_context(running(f"client {number}", folder, "kvstore.replay.client"))
            for number in range(len(dealt))
        ]
        advance = progress or (lambda: None)
        if options.kill_node:
            advance = _killing(children.pop(), len(requests) // 2, advance)
        run = _Run(clients, [*children, *clients], advance)
        run.start(address, work, dealt)
        tallies, transports = run.collect()
        wall_s = time.perf_counter() - run.start_s
        repair = _await_repair(address) if options.kill_node and options.replicas > 1 else (0, 0)
        settle(store)
        if node is None:
            store.audit()
        usage = store.usage()
    report = make_report(
        options,
        summary,
        tallies,
        transport=", ".join(sorted(transports)),
        evictions=usage.evictions - evictions_before,
        orphaned=None,
        blocks_left=usage.blocks,
        wall_s=wall_s,
    )
    return replace(report, repaired_bytes=repair[0], short_blocks=repair[1])


def _await_repair(master: NodeAddress) -> tuple[int, int]:
    """Waits until the cluster has stopped re-replicating the killed node's blocks.

    Returns the number of bytes copied, and the number of blocks that are still under-replicated.
    """
    last, still_since = (0, 0), time.monotonic()
    deadline = still_since + CALL_TIMEOUT_S
    while (now := time.monotonic()) < min(still_since + REPAIR_S, deadline):
        nodes, _ = _core.nodes_at(master.address, master.token, int(CALL_TIMEOUT_S * 1e9))
        repaired = sum(node["copied_bytes"]["repair"] for node in nodes)
        figures = (repaired, sum(node["short_blocks"] for node in nodes))
        if figures != last or not any(node["suspect"] for node in nodes):
            last, still_since = figures, now
        time.sleep(0.05)
    return last


def _killing(victim: Child, after: int, advance: Callable[[], None]) -> Callable[[], None]:
    """Wraps the progress callback to kill the `victim` process after a given number of requests."""
    calls = itertools.count(1)

    def step() -> None:
        if next(calls) == after:
            victim.process.kill()
        advance()

    return step


class _Run:
    """Drives the client processes. The run fails if any process in `watched` exits early."""

    def __init__(
        self, clients: list[Child], watched: list[Child], progress: Callable[[], None]
    ) -> None:
        self.clients = clients
        self.watched = watched
        self.progress = progress
        self.start_s = 0.0

    def start(self, address: NodeAddress, work: Work, dealt: list[list[Task]]) -> None:
        """Sends each client its tasks. The pipes cannot deadlock, because a client reads all of its
        tasks before it writes any output.
        """
        setup = {"address": address.address, "token": address.token.hex(), "work": asdict(work)}
        for client, tasks in zip(self.clients, dealt, strict=True):
            client.write([setup, *map(astuple, tasks), None])

    def collect(self) -> tuple[list[ReplayCounters], set[str]]:
        """Starts the replay once all clients have connected, and waits for it to finish. Returns
        the clients' counters and transport names.
        """
        ready: dict[Child, str] = {}
        tallies: dict[Child, ReplayCounters] = {}
        for client, message in self._messages(tallies):
            if "done" in message:
                self.progress()
            elif "tally" in message:
                tallies[client] = ReplayCounters.from_dict(message["tally"])
            elif "ready" in message:
                ready[client] = message["ready"]
                if len(ready) == len(self.clients):
                    self.start_s = time.perf_counter()
                    for each in self.clients:
                        each.write([{"go": True}])
            else:
                raise _error_of(client, message["error"])
        return [tallies[client] for client in self.clients], set(ready.values())

    def _messages(
        self, finished: dict[Child, ReplayCounters]
    ) -> Iterator[tuple[Child, dict[str, Any]]]:
        with selectors.DefaultSelector() as selector:
            for child in self.watched:
                selector.register(child, selectors.EVENT_READ, child)
            while len(finished) < len(self.clients):
                for key, _ in selector.select():
                    child = key.data
                    for line in child.lines():
                        yield child, json.loads(line)
                    if child in finished:
                        selector.unregister(child)


def _error_of(client: Child, error: dict[str, str]) -> KvstoreError:
    """Rebuilds the exception that a client process has reported, with its original type."""
    kind = getattr(errors, error["kind"], KvstoreError)
    assert issubclass(kind, KvstoreError)
    return kind(f"{client.name}: {error['message']}")
