"""Runs one store of `compare` or `streams`, with its servers and clients, in a separate process.

Two Mooncake releases cannot be imported into one process. This program reads one Load per line of
stdin, runs one round of it, and prints the seconds per GB.
"""

from __future__ import annotations

import json
import os
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from itertools import groupby
from pathlib import Path
from typing import NamedTuple

from harness import MIB, Batch, Blocks, Memcpy, Ours, Run, Side, shape_name, spec_of

import kvstore
from kvstore.replay.bench import process_cpu_s
from kvstore.replay.processes import running_cluster, running_node
from workloads import stores

# Mooncake's default lease lasts seconds. That would block all eviction in the small pool of
# `compare`, and end before a slow load of `streams`.
MOONCAKE_LEASE_MS = {"mooncake": 500, "mooncake-slow": 60_000}


class Load(NamedTuple):
    size: int
    batch: int  # Each client moves this many blocks per call.
    clients: int = 1
    full: bool = False

    @property
    def name(self) -> str:
        clients = f", {self.clients} clients" if self.clients > 1 else ""
        return shape_name(self.size, self.batch) + clients + (", full" if self.full else "")


def children() -> Iterator[int]:
    for status in Path("/proc").glob("[0-9]*/status"):
        with suppress(FileNotFoundError, ProcessLookupError):  # A process may exit during the scan.
            if f"PPid:\t{os.getpid()}\n" in status.read_text():
                yield int(status.parent.name)


class Clients(Side):
    """Splits each batch among concurrent clients. With `load.full`, the store is never cleared."""

    def __init__(self, stack: ExitStack, sides: list[Side], load: Load) -> None:
        self.sides, self.load = sides, load
        self.map = stack.enter_context(ThreadPoolExecutor(len(sides))).map
        self.servers = list(children())

    def server_cpu_s(self) -> float:
        return sum(map(process_cpu_s, self.servers))

    def call(self, method: str, batch: Batch) -> bool:
        if len(self.sides) == 1:
            return getattr(self.sides[0], method)(batch)

        def share(number: int) -> bool:
            own = slice(number * self.load.batch, (number + 1) * self.load.batch)
            return getattr(self.sides[number], method)(
                Batch(*(x[own] for x in vars(batch).values()))
            )

        return all(self.map(share, range(len(self.sides))))

    def prepare(self, batch: Batch) -> None:
        for side in self.sides:
            side.prepare(batch)

    def put(self, batch: Batch) -> bool:
        return self.call("put", batch)

    def get(self, batch: Batch) -> bool:
        return self.call("get", batch)

    def clear(self) -> None:
        if not self.load.full:
            self.sides[0].clear()


class RetryingApi(stores.Api):
    """Retries calls, because Mooncake fails puts until its master has evicted enough, and fails
    gets that outlast their lease.
    """

    retries = 0

    def retried(self, call: Callable[[Batch], bool], batch: Batch) -> bool:
        deadline = time.monotonic() + 30
        while not (moved := call(batch)) and time.monotonic() < deadline:
            RetryingApi.retries += 1
            time.sleep(0.001)
        return moved

    def put(self, batch: Batch) -> bool:
        return self.retried(super().put, batch)

    def get(self, batch: Batch) -> bool:
        return self.retried(super().get, batch)


class Pages(Ours):
    """Loads pages in the background, as an engine's adapter does."""

    def __init__(self, store: kvstore.Store, pages: object) -> None:
        super().__init__(store)
        self.cache = store.register_paged([pages])

    def get(self, batch: Batch) -> bool:
        self.cache.load(batch.keys, batch.numbers, tag="load")
        self.cache.fence()
        return not self.cache.drain().failed_loads


def start_node_for_pages(
    stack: ExitStack, run: Run, pool: int, target: str, connections: int
) -> Callable[[ExitStack, Blocks], Side]:
    """`target` is "host" or "gpu". The GPU is the tests' fake."""
    import gpu

    from kvstore.integrations.connection import TIMEOUT_S

    place, _ = stack.enter_context(running_node(run.folder, "--dram", str(pool)))
    # A single stream needs longer than the adapters' timeout.
    options = {"connections": connections, "timeout_s": 60 if connections else TIMEOUT_S}

    def connect(own: ExitStack, blocks: Blocks) -> Side:
        pages: object = blocks.target
        if target == "gpu":
            driver, start = gpu.stand_in(run.folder), blocks.target.ctypes.data
            shift = driver.fake_adopt(start, blocks.target.nbytes) - start
            pages = gpu.DeviceArray(driver, blocks.target, shift, driver.fake_stream())
        spec = spec_of(blocks.source.shape[1])
        store = kvstore.connect(place.address, spec, token=place.token, transport="tcp", **options)
        return Pages(own.enter_context(store), pages)

    return connect


def start_servers(
    stack: ExitStack, run: Run, kind: str, pool: int
) -> Callable[[ExitStack, Blocks], Side]:
    """Returns a function that connects one writer and one reader."""
    if kind == "memcpy":
        return lambda _, blocks: Memcpy(run, blocks)
    if kind == "redis":
        port = stores.redis_server(stack, run.folder)
        return lambda *_: stores.Redis(port)
    if kind in MOONCAKE_LEASE_MS:
        lease = f"--default_kv_lease_ttl={MOONCAKE_LEASE_MS[kind]}"
        where = stores.mooncake_servers(stack, run, pool, lease)
        return lambda own, blocks: RetryingApi(
            *(stores.mooncake_client(own, where, each) for each in (blocks.source, blocks.target))
        )
    if kind.startswith("pages-"):
        _, target, connections = kind.split("-")
        return start_node_for_pages(stack, run, pool, target, int(connections))
    servers, transport = kind.split("-")
    dram = ("--dram", str(pool))
    place, _ = stack.enter_context(
        running_node(run.folder, *dram)
        if servers == "node"
        else running_cluster(run.folder, 1, *dram)
    )
    return lambda own, blocks: stores.native(own, place, transport, blocks.source.shape[1])


def main(kind: str, folder: str, scale: str) -> None:
    run = Run(Path(folder), 0, float(scale), lambda: None)
    pool = run.scaled(1024 * MIB, 256 * MIB)
    with os.fdopen(os.dup(1), "w", buffering=1) as answers, ExitStack() as stack:
        os.dup2(2, 1)  # Mooncake logs to the standard output.
        os.environ.pop("SHOWN_CPUS", None)  # Servers would start threads for CPUs that are missing.
        connect = start_servers(stack, run, kind, pool)
        for load, rounds in groupby(Load(*json.loads(line)) for line in sys.stdin):
            count = load.batch * load.clients
            passes = run.scaled(min(64, 256 * MIB // (load.size * count)))
            blocks = Blocks(load.size, count, passes=passes)
            with ExitStack() as own:
                side = Clients(own, [connect(own, blocks) for _ in range(load.clients)], load)
                for _ in range(int(pool / 1e9 / blocks.gb) + 1 if load.full else 0):
                    blocks.round([("", side)])
                for _ in rounds:
                    RetryingApi.retries = 0
                    spent = blocks.round([("", side)])[""]
                    seconds = (spent.wall, spent.client + spent.server)
                    figures = [list(each / blocks.gb) for each in seconds]
                    print(json.dumps([*figures, RetryingApi.retries]), file=answers)
