"""Provides rounds, result tables and the put/get harness that all benchmark workloads share.

Compared systems ("sides") take turns within one run. Ratios are computed within a round, and each
reported figure is the median over the rounds. Every payload is verified outside the timed section,
and other stores run with their best settings. This module also runs against older commits, so it
uses little of kvstore's API.
"""

from __future__ import annotations

import ctypes
import itertools
import subprocess
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, TextIO, TypeVar

import numpy as np
import numpy.typing as npt
from tables import Tables

import kvstore
from kvstore.replay.bench import process_cpu_s
from kvstore.replay.processes import NodeAddress

T = TypeVar("T")
Array = npt.NDArray[Any]
KIB, MIB, GIB = 1 << 10, 1 << 20, 1 << 30
# Each shape is (bytes per block, blocks per call).
SMALL, MEDIUM, LARGE = (4 * KIB, 128), (64 * KIB, 64), (MIB, 32)
# Each compared system moves this many bytes before the next one takes its turn.
SLICE_BYTES = 64 * MIB
TRANSPORTS = {"shm": "shared memory", "tcp": "TCP"}


@dataclass
class Run:
    """Holds the settings and results of one workload run. `folder` is deleted afterwards."""

    folder: Path
    count: int
    scale: float
    # `pass_turn` blocks until the commit given by --against has had its turn.
    pass_turn: Callable[[], None]
    tables: Tables = field(default_factory=dict)
    number: int = 0  # This is the current round, which is negative during warm-up.

    def rounds(self, warm: int = 1) -> Iterator[int]:
        """Yields round numbers. The `warm` warm-up rounds are negative, and are not recorded."""
        for number in range(-warm, self.count):
            self.pass_turn()
            self.number = number
            yield number
        self.pass_turn()

    def in_turn(self, sides: Mapping[str, T]) -> list[tuple[str, T]]:
        """Returns the compared systems, in reverse order on odd rounds to cancel order bias."""
        return list(sides.items())[:: -1 if self.number % 2 else 1]

    def scaled(self, full: float, least: int = 1) -> int:
        return max(least, int(full * self.scale))

    def record(self, title: str, row: str, columns: Mapping[str, npt.ArrayLike]) -> None:
        """Adds this round's figures to a row of a table. A cell may have several values."""
        if self.number >= 0:
            cells = self.tables.setdefault(title, {}).setdefault(row, {})
            for column, values in columns.items():
                cells.setdefault(column, []).append(np.ravel(values).astype(float).tolist())


def timed(call: Callable[..., object], *arguments: object) -> float:
    """Returns the duration of a call in seconds. Fails if the call returns False."""
    began = time.perf_counter()
    result = call(*arguments)
    seconds = time.perf_counter() - began
    assert result is not False, f"{call} failed"
    return seconds


def latency_us(call: Callable[[], object], count: int) -> Array:
    """Returns the p50 and p99 latency of `count` calls."""
    return 1e6 * np.percentile([timed(call) for _ in range(count)], (50, 99))


def resident_bytes(*kinds: str, pid: object = "self") -> int:
    """Sums the fields of /proc/PID/status that `kinds` names, such as RssAnon."""
    status = Path(f"/proc/{pid}/status").read_text()
    return sum(int(status.split(f"{kind}:")[1].split()[0]) << 10 for kind in kinds)


def shape_name(size: int, batch: int) -> str:
    return f"{size / MIB:g} MiB x {batch}" if size >= MIB else f"{size // KIB} KiB x {batch}"


def spec_of(size: int, model: str = "bench") -> kvstore.BlockSpec:
    return kvstore.BlockSpec(model, block_bytes=size)


def connect(place: NodeAddress, spec: kvstore.BlockSpec, **options: Any) -> kvstore.Store:
    """Connects to a store, and waits until the nodes have populated their memory pools."""
    patient = {"timeout_s": 60, "match_timeout_s": 10}
    store = kvstore.connect(place.address, spec, token=place.token, **patient, **options)
    assert store.settle(120)
    return store


def token_file(folder: Path, place: NodeAddress) -> str:
    (file := folder / "client.token").touch(0o600)
    file.write_bytes(place.token)
    return str(file)


@contextmanager
def repeating(work: Callable[[], object]) -> Iterator[None]:
    """Calls `work` again and again on another thread."""
    stop, failures = threading.Event(), []

    def loop() -> None:
        try:
            while not stop.is_set():
                work()
        except BaseException as error:  # The calling thread re-raises the error.
            failures.append(error)

    thread = threading.Thread(target=loop)
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join()
    if failures:
        raise failures[0]


@contextmanager
def talking(
    *command: object, log: TextIO | None = None
) -> Iterator[tuple[int, Callable[..., str]]]:
    """Starts a program, and yields its pid and a function `ask`. `ask` writes its arguments, if
    any, to the program's stdin, and returns the next line of output.
    """
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": log}
    with subprocess.Popen(list(map(str, command)), text=True, **pipes) as child:

        def ask(*words: object) -> str:
            if words:
                print(*words, file=child.stdin, flush=True)
            answer = child.stdout.readline()
            assert answer, f"{command[0]} ended"
            return answer.strip()

        try:
            yield child.pid, ask
        finally:
            child.kill()


# ---- puts and gets -------------------------------------------------------------------------------


@dataclass
class Batch:
    """Holds one call's arguments in each store's format, so that conversion is not timed."""

    keys: Any
    blocks: Any  # The blocks are either one array or a list of scattered rows.
    numbers: list[int]
    addresses: list[int]
    sizes: list[int]


class Side:
    """A Side is one system in a comparison. `put` and `get` return whether all blocks moved."""

    pid: int | None = None  # If this is set, the CPU time of that server process is measured.

    def server_cpu_s(self) -> float:
        return process_cpu_s(self.pid) if self.pid else 0.0

    def prepare(self, batch: Batch) -> None:
        """Runs untimed before each put. The blocks' contents change between this and the put."""

    def put(self, batch: Batch) -> bool:
        raise NotImplementedError  # Subclasses implement the put.

    def get(self, batch: Batch) -> bool:
        raise NotImplementedError  # Subclasses implement the get.

    def clear(self) -> None:
        """Empties the store after each round, so that it never has to evict."""


class Ours(Side):
    """Benchmarks kvstore. Pass a second store for the gets to avoid cached block locations."""

    def __init__(self, *stores: kvstore.Store, pid: int | None = None) -> None:
        self.writer, self.reader, self.pid = stores[0], stores[-1], pid

    def put(self, batch: Batch) -> bool:
        chain = not isinstance(batch.blocks, list)
        return self.writer.put(batch.keys, batch.blocks, chain=chain).stored == len(batch.sizes)

    def get(self, batch: Batch) -> bool:
        return bool(self.reader.get(batch.keys, batch.blocks).ok)

    def clear(self) -> None:
        self.writer.clear()
        assert self.writer.settle(60)


class Memcpy(Side):
    """One thread copies into and out of a pool that is larger than the CPU's caches.

    Scattered rows take a call of the C library each, which costs about 0.3 us through ctypes.
    """

    def __init__(self, run: Run, blocks: Blocks) -> None:
        count, size = blocks.source.shape
        laps = max(1, run.scaled(512 * MIB) // blocks.source.nbytes)
        self.pool = np.ones((laps * count, size), np.uint8)
        self.order = np.random.default_rng(2).permutation(count)
        self.places = (self.pool.ctypes.data + size * self.order).tolist()
        self.laps, self.lap = itertools.cycle(np.split(self.pool, laps)), self.pool

    def prepare(self, batch: Batch) -> None:  # noqa: ARG002 - it overrides
        self.lap = next(self.laps)

    def put(self, batch: Batch) -> bool:
        if isinstance(batch.blocks, list):
            for number, address in zip(batch.numbers, batch.addresses, strict=True):
                ctypes.memmove(self.places[number], address, batch.sizes[0])
        else:
            np.copyto(self.lap[batch.numbers[0] : batch.numbers[-1] + 1], batch.blocks)
        return True

    def get(self, batch: Batch) -> bool:
        if isinstance(batch.blocks, list):
            for number, address in zip(batch.numbers, batch.addresses, strict=True):
                ctypes.memmove(address, self.places[number], batch.sizes[0])
        else:
            np.copyto(batch.blocks, self.lap[batch.numbers[0] : batch.numbers[-1] + 1])
        return True


@dataclass
class Spent:
    """Accumulates one round's wall-clock and CPU time, each as [put seconds, get seconds]."""

    wall: Array = field(default_factory=lambda: np.zeros(2))
    client: Array = field(default_factory=lambda: np.zeros(2))
    server: Array = field(default_factory=lambda: np.zeros(2))


def aligned(shape: tuple[int, ...], dtype: str = "u1", in_page: int = 64) -> Array:
    """Returns a pre-faulted array that starts at offset `in_page` of a memory page. PyTorch's large
    arrays start at offset 64, and NumPy's at 16.
    """
    size = int(np.prod(shape)) * np.dtype(dtype).itemsize
    memory = np.ones(size + 8192, np.uint8)
    return memory[-memory.ctypes.data % 4096 + in_page :][:size].view(dtype).reshape(shape)


class Blocks:
    """Owns source and target buffers of `total` bytes (at least one batch), and times transfers.

    A round moves all blocks `passes` times under new keys. With `scattered`, blocks move in random
    order as lists of rows with binary keys. Otherwise they move in order as arrays with string
    keys.
    """

    def __init__(
        self, size: int, batch: int, total: int = 0, passes: int = 1, *, scattered: bool = False
    ) -> None:
        self.batch, self.passes, self.scattered = batch, passes, scattered
        self.random, self.turns = np.random.default_rng(1), itertools.count()
        count = max(1, total // size // batch) * batch
        words = self.random.integers(0, 1 << 64, (count, size // 8), np.uint64)
        self.source, self.target = words.view(np.uint8), aligned((count, size), in_page=16)
        self.gb = passes * count * size / 1e9  # One round moves this many GB.

    def slices(self) -> Iterator[Array]:
        count, step = len(self.source), max(self.batch, SLICE_BYTES // self.source[0].nbytes)
        order = self.random.permutation(count) if self.scattered else np.arange(count)
        return (order[first : first + step] for first in range(0, count, step))

    def round(
        self,
        sides: Iterable[tuple[str, Side]],
        *,
        cold: bool = False,
        beside: Callable[[Array], None] = lambda _: None,
    ) -> dict[str, Spent]:
        """Times one round, in which the systems take turns on each slice of the blocks.

        `beside` is called with each slice's block numbers. With `cold`, every system reads into
        newly allocated pages.
        """
        sides, spent = dict(sides), defaultdict(Spent)
        targets = {name: np.empty_like(self.source) if cold else self.target for name in sides}
        for _ in range(self.passes):
            for numbers in self.slices():
                beside(numbers)
                for name, side in sides.items():
                    self.turn(side, numbers, targets[name], spent[name])
        for side in sides.values():
            side.clear()
        return dict(spent)

    def turn(self, side: Side, numbers: Array, target: Array, spent: Spent) -> None:
        turn, keys = next(self.turns), self.random.integers(0, 256, (len(numbers), 32), np.uint8)
        keys[:, 28:] = 0  # The last four bytes of a key identify the shard.

        def batches(memory: Array) -> Iterator[Batch]:
            order = np.arange(len(numbers))
            if self.scattered:
                self.random.shuffle(order)
            for places in order.reshape(-1, self.batch):
                some = numbers[places]
                if self.scattered:
                    given = kvstore.Keys(keys[places]), [memory[n] for n in some]
                else:
                    given = [f"{turn}.{n}" for n in some], memory[some[0] : some[-1] + 1]
                addresses = (memory.ctypes.data + memory.strides[0] * some).tolist()
                yield Batch(*given, some.tolist(), addresses, [memory[0].nbytes] * self.batch)

        def clocks() -> tuple[float, float, float]:
            server = side.server_cpu_s()
            return time.perf_counter(), time.process_time(), server

        puts, gets = list(batches(self.source)), list(batches(target))
        for batch in puts:
            side.prepare(batch)
        # Changing every block makes stale data from an earlier turn fail verification.
        self.source[numbers, ..., 0] += 1
        for at, (call, calls) in enumerate(((side.put, puts), (side.get, gets))):
            before = clocks()
            assert all(map(call, calls)), f"{call} failed"
            wall, client, server = np.subtract(clocks(), before)
            spent.wall[at] += wall
            spent.client[at] += client
            spent.server[at] += server
        for number in numbers:
            assert np.array_equal(self.source[number], target[number]), "wrong bytes"
            target[number] = 0
