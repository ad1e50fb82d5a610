"""Benchmarks put and get over each transport, against single-thread memcpy and loopback TCP.

The measurements are interleaved round by round, so that background load affects all of them
equally. Every round puts different bytes, and verifies every byte that it reads back.
"""

from __future__ import annotations

import os
import secrets
import socket
import tempfile
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any, Final

import numpy as np
import numpy.typing as npt

import kvstore
from kvstore import _core
from kvstore.errors import InvalidArgument, KvstoreError
from kvstore.keys import Keys, keys_from_ids
from kvstore.local import look_for_ucx
from kvstore.replay.checkers import Uint8Array, check_payload, make_payload
from kvstore.replay.processes import running_node
from kvstore.replay.replay import Percentiles, percentiles_of
from kvstore.spec import BlockSpec

TRANSPORTS: Final = ("local", "shm", "tcp", "ucx")
OPERATIONS: Final = ("put", "get")
TIMEOUT_S: Final = 10.0  # Each store call has this timeout.
# The TCP baseline sends large chunks, because small chunks lose half the speed to GIL contention.
STREAM_PIECE: Final = 4 << 20
# Buffers are filled with this byte before each read, so that an incomplete read is detected.
POISON: Final = 0xA5
REMOVE_KEYS: Final = 4096  # The benchmark removes its blocks in batches of this size.

Order = npt.NDArray[np.int64]


@dataclass(frozen=True, slots=True)
class BenchOptions:
    """Configures the benchmark. The constructor raises InvalidArgument for invalid options.

    - `transport` is one of `TRANSPORTS`, or "all" for every available one. With `connect`, "all"
      means the transport that the client chooses for that address.
    - `operation` selects what is reported: "put", "get" or "both". Both operations always run.
    - `batch` is the number of blocks per call.
    - `threads` is the number of concurrent callers, which divide the blocks among them.
    - `total_bytes` is the size of all blocks. The source buffer, the target buffer and each pool
      that the benchmark creates need this much memory.
    - `rounds` is the number of measured rounds, which follow one warm-up round.
    - `connect` is the address of a running node. With None, a node is started if one is needed.
    - `token_file` has the token of the node at `connect`.
    """

    transport: str = "all"
    operation: str = "both"
    block_bytes: int = 1 << 20
    batch: int = 32
    threads: int = 1
    total_bytes: int = 256 << 20
    rounds: int = 5
    connect: str | None = None
    token_file: Path | None = None

    def __post_init__(self) -> None:
        for name, known in (("transport", TRANSPORTS), ("operation", OPERATIONS)):
            allowed = (*known, "all" if name == "transport" else "both")
            if getattr(self, name) not in allowed:
                raise InvalidArgument(f"{name}={getattr(self, name)!r}; use {', '.join(allowed)}")
        for name, most in (("batch", _core.BATCH_BLOCKS_MAX), ("threads", 256), ("rounds", 10_000)):
            if not 1 <= getattr(self, name) <= most:
                raise InvalidArgument(f"{name}={getattr(self, name)}; use 1 to {most:,}")
        if self.block_bytes < 1 or self.blocks < self.threads:
            raise InvalidArgument(
                f"a total of {self.total_bytes:,} bytes has no block of {self.block_bytes:,} for "
                f"each of {self.threads} threads; use a larger total"
            )
        if self.connect is not None and self.transport == "local":
            raise InvalidArgument("transport local is a store in this process; drop connect")
        if self.connect is None and self.token_file is not None:
            raise InvalidArgument("token_file is used only with connect; give both")

    @property
    def blocks(self) -> int:
        """Returns the number of blocks that each repetition of the benchmark puts and gets."""
        return self.total_bytes // self.block_bytes

    @property
    def transports(self) -> tuple[str, ...]:
        """Returns the transports to measure. "auto" leaves the choice to the client."""
        if self.transport != "all":
            return (self.transport,)
        if self.connect is not None:
            return ("auto",)
        look_for_ucx()
        return TRANSPORTS if _core.ucx_version()[0] else TRANSPORTS[:-1]

    @property
    def memory_bytes(self) -> int:
        """Returns the approximate amount of memory that the benchmark needs."""
        starts_node = self.connect is None and self.transport != "local"
        return self.total_bytes * (2 + ("local" in self.transports) + starts_node)


@dataclass(frozen=True, slots=True)
class TransferFigures:
    """Holds the benchmark's results for either put or get over one transport.

    Throughput and CPU time are medians over the repetitions. `call` holds the latency percentiles
    of the individual store calls.
    """

    transport: str
    operation: str
    gb_per_s: float
    base: str  # The baseline for comparison is "memcpy" or "loopback".
    # `ratio` is the store's throughput relative to the memcpy or loopback baseline.
    ratio: float
    call: Percentiles
    client_cpu_s_per_gb: float
    # The node's CPU time is measured only if the benchmark itself started the node process.
    node_cpu_s_per_gb: float | None


@dataclass(frozen=True, slots=True)
class BenchReport:
    """Holds the settings and results of a benchmark run."""

    block_bytes: int
    batch: int
    threads: int
    blocks: int
    rounds: int
    cores: int | None
    checksum: str
    # The memcpy baseline copies the same blocks in random order, on one thread.
    memcpy_gb_per_s: float
    loopback_gb_per_s: float  # This is the speed of plain TCP between two local threads.
    figures: tuple[TransferFigures, ...]
    verified_bytes: int
    wrong_blocks: int

    @property
    def ok(self) -> bool:
        """Returns whether every block was read back exactly as it was put."""
        return self.wrong_blocks == 0

    def as_dict(self) -> dict[str, Any]:
        """Returns the report, including `ok`, as a JSON-serialisable dict."""
        return {"ok": self.ok, **asdict(self)}


def process_cpu_s(pid: int) -> float:
    """Returns the CPU seconds used by all threads of another process of the same user."""
    # The clock id is derived from the pid in the same way as in clock_getcpuclockid(3).
    return time.clock_gettime((~pid << 3) | 2)


@dataclass(slots=True)
class _Timings:
    """Collects the raw timings of one operation over one transport."""

    round_s: list[float] = field(default_factory=list)
    ratios: list[float] = field(default_factory=list)
    call_s: list[float] = field(default_factory=list)
    client_cpu_s: list[float] = field(default_factory=list)
    node_cpu_s: list[float] = field(default_factory=list)


@dataclass(slots=True)
class _Route:
    """Holds the store client and the measured timings for one transport."""

    transport: str
    store: kvstore.Store
    node_pid: int | None
    timings: dict[str, _Timings]

    @property
    def base(self) -> str:
        return "loopback" if self.transport in ("tcp", "ucx") else "memcpy"


def measure(
    options: BenchOptions,
    *,
    progress: Callable[[], None] | None = None,
) -> BenchReport:
    """Runs the benchmark and returns its report. Corrupt data makes `BenchReport.ok` false.

    Calls `progress` after each repetition on each transport, including the warm-up.

    Raises KvstoreError if a put or get fails. Setting up may raise InvalidArgument,
    NotEnoughMemory, NodeUnavailable or NodeRefused.
    """
    spec = spec_of(options.block_bytes)
    with ExitStack() as stack:
        routes = _open_routes(options, spec, stack)
        bench = _Bench(options, spec)
        stack.callback(bench.remove_all, routes)
        for number in range(options.rounds + 1):
            bench.fill(number)
            bases = {"memcpy": bench.memcpy_s(), "loopback": stream_s(bench.source, bench.target)}
            for route in routes:
                bench.round(route, bases, counted=number > 0)
                if progress is not None:
                    progress()
            if number:
                for name, seconds in bases.items():
                    bench.bases[name].append(seconds)
    return bench.report(routes)


def spec_of(block_bytes: int) -> BlockSpec:
    """Returns the benchmark's BlockSpec. Repeated runs reuse one namespace, so that they do not
    exhaust the node's limit on namespaces.
    """
    return BlockSpec(model="kvstore bench", block_bytes=block_bytes)


def _open_routes(options: BenchOptions, spec: BlockSpec, stack: ExitStack) -> list[_Route]:
    """Opens one store for each transport.

    Remote transports need a node. If the user gave no address, a temporary node is started.
    """
    dram = _pool_bytes(options.block_bytes, options.blocks)
    addresses = dict.fromkeys(options.transports, options.connect)
    token: Path | bytes | None = options.token_file
    pid: int | None = None
    if options.connect is None and options.transport != "local":
        name = stack.enter_context(tempfile.TemporaryDirectory(prefix="kvstore-bench-"))
        socket_path = str(Path(name, "node.sock"))
        memory = ("--dram", str(dram), "--reserve-blocks", "1", "--socket", socket_path)
        flags = ("--ucx",) if "ucx" in options.transports else ()
        node, child = stack.enter_context(running_node(Path(name), *memory, *flags))
        addresses |= dict.fromkeys(("tcp", "ucx"), node.address) | {"shm": socket_path}
        token, pid = node.token, child.process.pid
    routes = []
    for transport in options.transports:
        if transport == "local":
            store = kvstore.open(spec, dram=dram, timeout_s=TIMEOUT_S, reserve_blocks=1)
        else:
            address = addresses[transport]
            assert address is not None
            store = kvstore.connect(
                address, spec, token=token, transport=transport, timeout_s=TIMEOUT_S
            )
        stack.enter_context(store)
        if not store.settle(TIMEOUT_S):
            raise KvstoreError(f"the store's memory was not ready within {TIMEOUT_S:g} s")
        timings = {operation: _Timings() for operation in OPERATIONS}
        node_pid = None if transport == "local" else pid
        routes.append(_Route(store.transport, store, node_pid, timings))
    return routes


def _pool_bytes(block_bytes: int, blocks: int) -> int:
    """Returns a pool size that fits all blocks, with one extra block and 16 MiB of headroom."""
    return (_core.frames_for(blocks + 1, block_bytes) + 8) * _core.FRAME_BYTES


def stream_s(source: Uint8Array, target: Uint8Array) -> float:
    """Copies `source` to `target` over loopback TCP, and returns the elapsed seconds."""
    try:
        with closing(socket.create_server(("127.0.0.1", 0))) as listener:
            sender = socket.create_connection(listener.getsockname(), TIMEOUT_S)
            receiver, _ = listener.accept()
        with ThreadPoolExecutor(1) as threads, closing(sender), closing(receiver):
            sender.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            receiver.settimeout(TIMEOUT_S)
            began = time.perf_counter()
            sending = threads.submit(_send, sender, source.reshape(-1).data)
            room = target.reshape(-1).data
            done = 0
            while done < len(room):
                got = receiver.recv_into(room[done : done + STREAM_PIECE])
                if got == 0:
                    sending.result()  # If the sending thread has failed, raise its error.
                    raise ConnectionError("the other end closed")
                done += got
            seconds = time.perf_counter() - began
            sending.result()
            return seconds
    except OSError as error:
        raise KvstoreError(f"no TCP stream over loopback to compare with: {error}") from None


def _send(sender: socket.socket, data: memoryview) -> None:
    try:
        for first in range(0, len(data), STREAM_PIECE):
            sender.sendall(data[first : first + STREAM_PIECE])
    except OSError:
        sender.close()  # Closing the socket unblocks the receiver.
        raise


class _Bench:
    """Owns the benchmark's keys and buffers, and runs its rounds."""

    def __init__(self, options: BenchOptions, spec: BlockSpec) -> None:
        self.options = options
        self.rng = np.random.default_rng(1)
        shape = (options.blocks, options.block_bytes)
        self.source: Uint8Array = np.ones(shape, np.uint8)
        self.target: Uint8Array = np.ones(shape, np.uint8)
        # Random keys keep concurrent benchmarks on the same node from colliding.
        self.ids = np.arange(options.blocks, dtype=np.uint64) + np.uint64(secrets.randbits(62))
        self.keys = keys_from_ids(spec, self.ids)
        self.number = 0
        self.bases: dict[str, list[float]] = {"memcpy": [], "loopback": []}
        self.verified_blocks = 0
        self.wrong_blocks = 0

    def fill(self, number: int) -> None:
        """Fills the source buffer with test data that differs in each repetition."""
        self.number = number
        make_payload(self.ids, self.options.block_bytes, generation=number, out=self.source)

    def memcpy_s(self) -> float:
        """Returns the seconds that one thread takes to copy all blocks in random order."""
        order = self.rng.permutation(self.options.blocks).tolist()
        targets, sources = list(self.target), list(self.source)
        began = time.perf_counter()
        for i in order:
            np.copyto(targets[i], sources[i])
        return time.perf_counter() - began

    def remove(self, store: kvstore.Store) -> None:
        """Removes the benchmark's blocks, so that the next put does not skip them as duplicates."""
        for first in range(0, len(self.keys), REMOVE_KEYS):
            store.remove(self.keys[first : first + REMOVE_KEYS])

    def remove_all(self, routes: list[_Route]) -> None:
        """Removes the benchmark's blocks from an external node, which outlives the run."""
        if self.options.connect is not None:
            for route in routes:
                self.remove(route.store)

    def round(self, route: _Route, bases: dict[str, float], *, counted: bool) -> None:
        """Puts and gets all blocks over one transport, and verifies every byte."""
        store = route.store
        self.remove(store)
        self._time(route, "put", store.put, self.source, bases, counted)
        self.target.fill(POISON)
        self._time(route, "get", store.get, self.target, bases, counted)
        self.wrong_blocks += len(check_payload(self.target, self.ids, generation=self.number))
        self.verified_blocks += len(self.ids)

    def _time(
        self,
        route: _Route,
        operation: str,
        call: Callable[..., Any],
        blocks: Uint8Array,
        bases: dict[str, float],
        counted: bool,
    ) -> None:
        # `chain=False` tells the store that the blocks are independent, not parts of one prompt.
        options = {"chain": False} if operation == "put" else {}
        order = self.rng.permutation(self.options.blocks)
        threads = self.options.threads
        work = [self._batches(order[i::threads], blocks) for i in range(threads)]
        node_cpu = 0.0 if route.node_pid is None else process_cpu_s(route.node_pid)
        client_cpu = time.process_time()
        seconds, calls = self._run(work, lambda keys, out: call(keys, out, **options))
        client_cpu = time.process_time() - client_cpu
        if route.node_pid is not None:
            node_cpu = process_cpu_s(route.node_pid) - node_cpu
        if counted:
            timing = route.timings[operation]
            timing.round_s.append(seconds)
            timing.ratios.append(bases[route.base] / seconds)
            timing.call_s += calls
            timing.client_cpu_s.append(client_cpu)
            timing.node_cpu_s.append(node_cpu)

    def _batches(self, order: Order, blocks: Uint8Array) -> list[tuple[Keys, list[Uint8Array]]]:
        size = self.options.batch
        batches = [order[i : i + size] for i in range(0, len(order), size)]
        return [(self.keys[batch], [blocks[i] for i in batch]) for batch in batches]

    def _run(
        self, work: list[list[tuple[Keys, list[Uint8Array]]]], call: Callable[..., Any]
    ) -> tuple[float, list[float]]:
        """Runs each list of batches in its own thread. Returns the total elapsed time and the
        duration of every call, in seconds.
        """
        stop = threading.Event()

        def run(batches: list[tuple[Keys, list[Uint8Array]]]) -> list[float]:
            times = []
            for keys, blocks in batches:
                if stop.is_set():
                    break
                began = time.perf_counter()
                result = call(keys, blocks)
                times.append(time.perf_counter() - began)
                if result.count(kvstore.Status.OK) != len(keys):
                    raise KvstoreError(
                        f"blocks were not transferred: {result}; has the node room for "
                        f"{self.options.total_bytes:,} bytes beside what others put?"
                    )
            return times

        with ThreadPoolExecutor(len(work)) as threads:
            began = time.perf_counter()
            try:
                others = [threads.submit(run, each) for each in work[1:]]
                times = run(work[0]) + [each for other in others for each in other.result()]
                return time.perf_counter() - began, times
            finally:
                stop.set()  # Stop the other threads after an error or Ctrl-C.

    def report(self, routes: list[_Route]) -> BenchReport:
        options = self.options
        wanted = OPERATIONS if options.operation == "both" else (options.operation,)
        return BenchReport(
            block_bytes=options.block_bytes,
            batch=options.batch,
            threads=options.threads,
            blocks=options.blocks,
            rounds=options.rounds,
            cores=os.cpu_count(),
            checksum=_core.crc32c_path(),
            memcpy_gb_per_s=self._rate(self.bases["memcpy"]),
            loopback_gb_per_s=self._rate(self.bases["loopback"]),
            figures=tuple(self._figures(route, each) for route in routes for each in wanted),
            verified_bytes=self.verified_blocks * options.block_bytes,
            wrong_blocks=self.wrong_blocks,
        )

    def _gb(self) -> float:
        return self.options.blocks * self.options.block_bytes / 1e9

    def _rate(self, seconds: list[float]) -> float:
        return self._gb() / float(np.median(seconds))

    def _figures(self, route: _Route, operation: str) -> TransferFigures:
        timing = route.timings[operation]
        node_cpu = float(np.median(timing.node_cpu_s)) / self._gb()
        return TransferFigures(
            transport=route.transport,
            operation=operation,
            gb_per_s=self._rate(timing.round_s),
            base=route.base,
            ratio=float(np.median(timing.ratios)),
            call=percentiles_of(timing.call_s),
            client_cpu_s_per_gb=float(np.median(timing.client_cpu_s)) / self._gb(),
            node_cpu_s_per_gb=None if route.node_pid is None else node_cpu,
        )
