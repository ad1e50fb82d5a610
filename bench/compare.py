"""This store beside others on one machine: `python bench/compare.py [--plot FILE.svg] [--json]`.

Each side has a server process, and two clients in this process: one writes, the other reads, so no
reader knows beforehand where a block is. Over loopback TCP: a `kvstore node`, the same through a
`kvstore master`, Redis, and Mooncake Store with its connection pool. Over shared memory: kvstore
alone, beside one thread's memcpy of the same arrays.

Whoever is not installed is named and left out: redis-server with the packages redis and hiredis;
mooncake-transfer-engine-non-cuda, which needs libibverbs1, librdmacm1 and libnuma1.
The sides take turns in each round, the first of them changing; figures are medians over rounds, and
every payload is compared. Keys are new in each turn.
"""

from __future__ import annotations

import argparse
import json
import os
import shutil
import socket
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import numpy as np

import kvstore
from kvstore.replay.processes import NodeAddress, running_cluster, running_node

SIZES = ((4 << 10, 128), (64 << 10, 64), (1 << 20, 32))  # bytes of a block, blocks in a batch
BATCHES = 8  # in a turn
POOL = 2 << 30
MEMCPY_POOL = 512 << 20
MOONCAKE = "Mooncake, tcp, by master"
_WHEEL = find_spec("mooncake")
MOONCAKE_MASTER = Path(_WHEEL.origin if _WHEEL else sys.executable).with_name("mooncake_master")
# Without it Mooncake opens a connection for each transfer. Its server inherits the variable.
os.environ.setdefault("MC_TCP_ENABLE_CONNECTION_POOL", "1")
MOONCAKE_SERVER = """
import sys
from mooncake.store import MooncakeDistributedStore
store = MooncakeDistributedStore()
name, metadata, master, size = sys.argv[1:]
assert store.setup(name, metadata, int(size), 64 << 20, "tcp", "", master) == 0
print("ready", flush=True)
sys.stdin.read()
store.close()
"""


class Side:
    """One store: blocks are rows of arrays."""

    def put(self, keys: list[str], blocks: np.ndarray) -> None: ...
    def get(self, keys: list[str], out: np.ndarray) -> None: ...


class Memcpy(Side):
    """Copies into and out of a pool that is larger than the CPU's caches, as a store must."""

    def __init__(self, shape: tuple[int, ...]) -> None:
        self.pool = np.ones((MEMCPY_POOL // int(np.prod(shape)), *shape), np.uint8)
        self.puts = 0

    def put(self, keys: list[str], blocks: np.ndarray) -> None:  # noqa: ARG002 - a copy needs no keys
        self.puts += 1
        np.copyto(self.pool[self.puts % len(self.pool)], blocks)

    def get(self, keys: list[str], out: np.ndarray) -> None:  # noqa: ARG002 - a copy needs no keys
        np.copyto(out, self.pool[self.puts % len(self.pool)])


class Ours(Side):
    def __init__(self, place: NodeAddress, transport: str, block_bytes: int) -> None:
        spec = kvstore.BlockSpec(f"compare {transport}", block_bytes=block_bytes)
        self.store = kvstore.connect(
            place.address, spec, token=place.token, transport=transport, timeout_s=30
        )
        self.store.settle(60)

    def put(self, keys: list[str], blocks: np.ndarray) -> None:
        assert self.store.put(keys, blocks).ok

    def get(self, keys: list[str], out: np.ndarray) -> None:
        assert self.store.get(keys, out).ok


class Redis(Side):
    def __init__(self, port: int) -> None:
        import redis.backoff
        import redis.retry

        retries = redis.retry.Retry(redis.backoff.ConstantBackoff(0.1), 50)  # while it starts
        self.client = redis.Redis(port=port, retry=retries)
        self.client.ping()

    def put(self, keys: list[str], blocks: np.ndarray) -> None:
        assert self.client.mset(dict(zip(keys, map(memoryview, blocks), strict=True)))

    def get(self, keys: list[str], out: np.ndarray) -> None:
        for row, block in zip(out, self.client.mget(keys), strict=True):
            row[:] = np.frombuffer(block, np.uint8)


class Mooncake(Side):
    def __init__(
        self, where: tuple[str, str], memories: list[np.ndarray], pool: int = 0, ssd: str = ""
    ) -> None:
        """`where`: its metadata server and its master. `pool`, `ssd`: what it gives the store."""
        from mooncake.store import MooncakeDistributedStore

        self.store = MooncakeDistributedStore()
        told = (f"127.0.0.1:{free_port()}", where[0], pool, 64 << 20, "tcp", "", where[1])
        assert self.store.setup(*told, None, bool(ssd), ssd) == 0
        for memory in memories:
            assert self.store.register_buffer(memory.ctypes.data, memory.nbytes) == 0

    def put(self, keys: list[str], blocks: np.ndarray) -> None:
        assert not any(self.store.batch_put_from(keys, rows(blocks), [blocks.shape[1]] * len(keys)))

    def get(self, keys: list[str], out: np.ndarray) -> None:
        got = self.store.batch_get_into(keys, rows(out), [out.shape[1]] * len(keys))
        assert got == [out.shape[1]] * len(keys)

    def populate(self, filler: np.ndarray) -> None:
        """Touches the server's pool once, as a kvstore node does at its start, and empties it."""
        for batch in range(int(0.85 * POOL) // filler.nbytes):  # It evicts when it is fuller.
            self.put([f"filler.{batch}.{i}" for i in range(len(filler))], filler)
        assert self.store.remove_all(True) > 0


def rows(blocks: np.ndarray) -> list[int]:
    """Their addresses."""
    start = blocks.ctypes.data
    return list(range(start, start + len(blocks) * blocks.strides[0], blocks.strides[0]))


def free_port() -> int:
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return int(probe.getsockname()[1])


@contextmanager
def process(folder: Path, *command: str, ready: str = "") -> Iterator[None]:
    """`ready`: a word that it prints once it serves."""
    with (folder / "peers.log").open("ab") as log:
        child = subprocess.Popen(
            command, stdin=subprocess.PIPE, stdout=subprocess.PIPE if ready else log, stderr=log
        )
    try:
        while ready and child.stdout is not None:
            line = child.stdout.readline().decode()
            assert line, f"{command[0]} ended"
            if ready in line:
                break
        yield
    finally:
        child.kill()
        child.wait()


@contextmanager
def mooncake_master(folder: Path, *flags: str) -> Iterator[tuple[str, str]]:
    """Yields where its metadata and the master itself are."""
    ports = [str(free_port()) for _ in range(3)]
    told = (f"--port={ports[0]}", "--enable_http_metadata_server=true")
    told += (f"--http_metadata_server_port={ports[1]}", f"--metrics_port={ports[2]}")
    with process(folder, str(MOONCAKE_MASTER), *told, *flags):
        time.sleep(2)
        yield f"http://127.0.0.1:{ports[1]}/metadata", f"127.0.0.1:{ports[0]}"


def open_sides(
    stack: ExitStack, folder: Path, memories: list[np.ndarray]
) -> dict[str, tuple[Side, Side]]:
    """A writer and a reader by name. `memories`: all that blocks are put from and read into."""
    block_bytes = memories[0].shape[1]
    dram = ("--dram", str(POOL), "--reserve-blocks", "1")
    node, _ = stack.enter_context(running_node(folder, *dram))
    cluster, _ = stack.enter_context(running_cluster(folder, 1, *dram))
    sides: dict[str, tuple[Side, Side]] = {"memcpy": (Memcpy(memories[0].shape),) * 2}
    for transport in ("shm", "tcp"):
        for suffix, place in (("", node), (", by master", cluster)):
            writer, reader = (Ours(place, transport, block_bytes) for _ in range(2))
            stack.enter_context(writer.store)
            stack.enter_context(reader.store)
            sides[f"kvstore, {transport}{suffix}"] = writer, reader
    if shutil.which("redis-server"):
        port = free_port()
        told = ("--port", str(port), "--save", "", "--dir", str(folder))
        stack.enter_context(process(folder, "redis-server", *told))
        sides["Redis, tcp"] = Redis(port), Redis(port)
    if MOONCAKE_MASTER.exists():
        where = stack.enter_context(mooncake_master(folder))
        server = (sys.executable, "-c", MOONCAKE_SERVER, f"127.0.0.1:{free_port()}", *where)
        stack.enter_context(process(folder, *server, str(POOL), ready="ready"))
        filler = np.ones((32, 1 << 20), np.uint8)
        peer = Mooncake(where, [memories[0], filler])
        peer.populate(filler)
        sides[MOONCAKE] = peer, Mooncake(where, memories[1:])
    return sides


def turn(
    side: tuple[Side, Side], name: str, source: np.ndarray, target: np.ndarray
) -> tuple[float, float]:
    """Seconds of put and get of BATCHES batches; what comes back is compared."""
    spent = [0.0, 0.0]
    for batch in range(BATCHES):
        keys = [f"{name}.{batch}.{i}" for i in range(len(source))]
        target.fill(0)
        calls: tuple[Callable[[], Any], ...] = (
            lambda keys=keys: side[0].put(keys, source),
            lambda keys=keys: side[1].get(keys, target),
        )
        for place, call in enumerate(calls):
            began = time.perf_counter()
            call()
            spent[place] += time.perf_counter() - began
        assert (source == target).all(), f"wrong bytes: {name}"
    return spent[0], spent[1]


def measure(block_bytes: int, count: int, rounds: int) -> dict[str, list[float]]:
    """GB/s of put and of get, by side."""
    source = np.random.default_rng(1).integers(0, 256, (count, block_bytes), np.uint8)
    target = np.empty_like(source)
    spent: dict[str, list[tuple[float, float]]] = {}
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="kvstore-compare-")))
        sides = open_sides(stack, folder, [source, target])
        for number in range(-1, rounds):  # the first does not count: pages are new
            names = list(sides)
            for name in names[number % len(names) :] + names[: number % len(names)]:
                seconds = turn(sides[name], f"{name}.{number}", source, target)
                if number >= 0:
                    spent.setdefault(name, []).append(seconds)
    amount = source.nbytes * BATCHES / 1e9
    return {
        name: [amount / statistics.median(each[place] for each in times) for place in (0, 1)]
        for name, times in spent.items()
    }


def plot(path: Path, results: dict[str, dict[str, list[float]]]) -> None:
    """Bars: GB/s of each side over TCP, a picture for put and one for get."""
    import matplotlib as mpl

    mpl.use("svg")
    import matplotlib.pyplot as plt

    figure, axes = plt.subplots(1, 2, figsize=(11, 4), sharey=True, layout="constrained")
    sides = [side for side in next(iter(results.values())) if "tcp" in side]
    for place, axis in enumerate(axes):
        for number, side in enumerate(sides):
            at = np.arange(len(results)) + (number - len(sides) / 2 + 0.5) * 0.8 / len(sides)
            speeds = [speeds_of[side][place] for speeds_of in results.values()]
            axis.bar(at, speeds, 0.8 / len(sides), label=side)
        axis.set_title(("put", "get")[place])
        axis.set_xticks(range(len(results)), results)
        axis.set_ylabel("GB/s")
        axis.spines[["top", "right"]].set_visible(False)
    axes[0].legend(frameon=False, fontsize=8)
    figure.savefig(path)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--plot", type=Path)
    parser.add_argument("--json", action="store_true")
    asked = parser.parse_args()
    results = {
        f"{size >> 10} KiB x {count}": measure(size, count, asked.rounds) for size, count in SIZES
    }
    if asked.plot:
        plot(asked.plot, results)
    if asked.json:
        print(json.dumps(results))
        return
    for title, speeds in results.items():
        print(f"\n{title:<26}   put   get   GB/s, and as a multiple of")
        for name, (put, get) in speeds.items():
            # Only like is set beside like: TCP through a master, and memory beside memcpy.
            base = MOONCAKE if name == "kvstore, tcp, by master" else "memcpy" * ("shm" in name)
            line = f"  {name:<24} {put:5.2f} {get:5.2f}"
            if base in speeds:
                line += f"   {put / speeds[base][0]:5.2f} {get / speeds[base][1]:5.2f}  {base}"
            print(line)
    for peer in sorted({"Redis, tcp", MOONCAKE} - set(speeds)):
        print(f"not installed: {peer}")


if __name__ == "__main__":
    os.environ.setdefault("MC_LOG_LEVEL", "ERROR")
    main()
