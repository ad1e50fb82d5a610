"""Benchmarks calls through a master, the master's index, node restarts and a large cluster."""

from __future__ import annotations

import multiprocessing
import os
import random
import time
from collections import Counter
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import numpy as np
from harness import (
    LARGE,
    MEDIUM,
    MIB,
    SMALL,
    TRANSPORTS,
    Array,
    Batch,
    Blocks,
    Ours,
    Run,
    connect,
    latency_us,
    resident_bytes,
    shape_name,
    spec_of,
    timed,
)
from nodes import NodeProcess, until
from pool import BLOCK_BYTES, SPEC, Pool, bytes_of, keys_of

import kvstore
from kvstore import _core
from kvstore.replay.bench import process_cpu_s
from kvstore.replay.processes import running_cluster
from workloads.embedded import prompts_in

TIMEOUT_S = 1.0
LATE_S = 0.25  # A call may exceed its timeout by this much, because many processes share the CPUs.
BLOCKS, CHAINS = 4, 1000
PROCESSES = 4
KILL_EVERY_S = 5


class Replicated(Ours):
    def __init__(self, replicas: int, *stores: kvstore.Store) -> None:
        super().__init__(*stores)
        self.replicas = replicas

    def put(self, batch: Batch) -> bool:
        result = self.writer.put(batch.keys, batch.blocks)
        return (result.stored, result.replicas) == (len(batch.keys), self.replicas)


def cluster(run: Run, replicas: int = 1) -> None:
    """Measures puts, gets and matches in a cluster of two nodes, or --replicas nodes if more.

    One client puts, and another gets and matches. It needs 1 GiB.
    """
    with running_cluster(run.folder, max(2, replicas), "--dram", "384MiB") as (place, _):
        # Wait for the master's index to be complete; until then, a match asks every node.
        time.sleep(3)
        for transport, way in TRANSPORTS.items():
            options = {"transport": transport, "replicas": replicas}
            for size, batch in (SMALL, MEDIUM, LARGE):
                blocks = Blocks(size, batch, passes=run.scaled(8 if size == MIB else 32))
                with (
                    connect(place, spec_of(size), **options) as writer,
                    connect(place, spec_of(size), **options) as reader,
                ):
                    for _ in run.rounds():
                        took = blocks.round([("", Replicated(replicas, writer, reader))])[""].wall
                        figures = {shape_name(size, batch): blocks.gb / took}
                        run.record("GB/s, put / get", way, figures)
        with (
            connect(place, spec_of(64), replicas=replicas) as writer,
            connect(place, spec_of(64), replicas=replicas) as reader,
        ):
            prompts = prompts_in(writer, run.scaled(100_000))

            def match() -> bool:
                return reader.match_prefix(next(prompts)).blocks == 256

            for _ in run.rounds():
                took = latency_us(match, run.scaled(1000))
                run.record("µs", "`match_prefix` of 256 keys", {"p50 / p99": took})


def index(run: Run, keys: int = 10_000_000) -> None:
    """Measures the master's index alone: memory per key, load time, locate and match latency."""
    nodes, stripes, batch = 16, 64, 4096
    batches, chooser = run.scaled(keys / batch, 2), np.random.default_rng(1)
    master = _core.Master(1)
    numbers = [master.join(1 + i, f"a:{1 + i}", "host", 1) for i in range(nodes)]
    for node in numbers:
        for stripe in range(stripes):
            master.on_stripe(node, stripe, True, b"", b"")
    known: list[bytes] = []
    before, peak, spent_s = resident_bytes("VmRSS"), 0.0, 0.0
    for number in range(batches):
        some = chooser.bytes(batch * 32)
        if number % 100 == 0:
            known += [some[32 * at : 32 * at + 32] for at in range(64)]
        place = (numbers[number % nodes], number // nodes % stripes)
        began = time.perf_counter()
        master.on_stripe(*place, False, some, b"\1" * batch)
        spent_s += time.perf_counter() - began
        if number > batches // 10 and (number % 64 == 0 or number == batches - 1):
            peak = max(peak, (resident_bytes("VmRSS") - before) / ((number + 1) * batch))
    row = f"{master.usage()[0]:,} keys"
    run.record("the index", row, {"loaded in s": spent_s, "resident bytes a key, at most": peak})
    for _ in run.rounds():
        for name, ask in run.in_turn({"locate": master.locate, "match": master.match}):
            asked = [
                b"".join(known[i] for i in chooser.integers(0, len(known), 256)) for _ in range(60)
            ]
            seconds = np.median([timed(ask, each) for each in asked])
            run.record("the index", row, {f"{name} of 256 random keys, µs": 1e6 * seconds})


def kept_pool(run: Run, gib: float = 8.0) -> None:
    """Measures how soon a node serves its 4 KiB blocks through the master after a warm restart.

    The restart is complete when a client has read the newest blocks and all blocks are reported.
    """
    chains, words = run.scaled(gib * 125), np.arange(2000 * 512, dtype=np.uint64)
    with Pool(run.folder) as pool:
        mib = run.scaled(gib * 1024, 32)
        node = pool.node("", mib, keep_pool=pool.holder(), by_command=True)
        store = pool.store(spec=spec_of(4096), transport="auto", timeout_s=30)
        for chain in range(chains):
            assert store.put(keys_of(store, chain, 2000), (words + chain).view(np.uint8)).ok

        def came(chain: int) -> bool:
            out = np.zeros_like(words)
            got = store.get(keys_of(store, chain, 2000), out.view(np.uint8))
            assert not got.ok or (out == words + chain).all()
            return got.ok

        def indexed() -> bool:
            return all(store.exists(keys_of(store, chain, 2000)).all() for chain in (0, chains - 1))

        def start() -> None:
            node.start()
            until(lambda: "kept pool serves" in node.log().rpartition("listening")[2], 60)
            until(lambda: came(chains - 1) and indexed(), 60)

        for _ in run.rounds(warm=0):
            figures = {"stop": timed(node.stop), "start": timed(start)}
            assert all(map(came, range(chains)))
            run.record("seconds", f"{chains * 2000:,} blocks", figures)


def client(address: str, seed: int, ends_at: float) -> tuple[Counter[str], float]:
    """Runs one client, and returns its counters and the duration of its slowest call. Clients with
    an odd seed write two replicas.
    """
    counts, longest, chooser = Counter[str](), 0.0, random.Random(seed)
    options = {"timeout_s": TIMEOUT_S, "transport": "tcp", "replicas": 1 + seed % 2, "wait": False}
    with kvstore.connect(address, SPEC, **options) as store:
        while time.monotonic() < ends_at:
            chain = chooser.randrange(CHAINS)
            keys, right = keys_of(store, chain, BLOCKS), bytes_of(chain, BLOCKS)
            out = np.zeros((BLOCKS, BLOCK_BYTES), np.uint8)
            marks = [time.monotonic()]
            store.match_prefix(keys)
            marks.append(time.monotonic())
            held = store.get(keys, out).blocks
            marks.append(time.monotonic())
            counts["not stored"] += held < BLOCKS and not store.put(keys, right).ok
            marks.append(time.monotonic())
            counts.update(requests=1, hits=held == BLOCKS)
            counts["wrong"] += not (out[:held] == right[:held]).all()
            counts["late"] += int((np.diff(marks) > TIMEOUT_S + LATE_S).sum())
            longest = max(longest, *np.diff(marks))
            time.sleep(chooser.uniform(0.2, 0.6))
    return counts, longest


def threads(address: str, seeds: range, ends_at: float) -> list[tuple[Counter[str], float]]:
    with ThreadPoolExecutor(len(seeds)) as pool:
        return list(pool.map(lambda seed: client(address, seed, ends_at), seeds))


def cost(pid: int) -> Array:
    """Returns a process's resident KiB and its number of open file descriptors."""
    descriptors = len(list(Path(f"/proc/{pid}/fd").iterdir()))
    return np.array([resident_bytes("VmRSS", pid=pid) / 1024, descriptors])


def costs(run: Run, pool: Pool, nodes: list[NodeProcess]) -> None:
    time.sleep(run.scaled(5))
    before, idle_s, count = process_cpu_s(pool.master.pid), run.scaled(10), run.scaled(200)
    time.sleep(idle_s)
    share = (process_cpu_s(pool.master.pid) - before) / idle_s / len(nodes)
    run.record("costs", "an idle node", {"% of a master's core": 100 * share})
    for name, server in (("master", pool.master), ("node", nodes[0])):
        with ExitStack() as stack:
            before, own = cost(server.pid), cost(os.getpid())
            for _ in range(count):
                store = kvstore.connect(server.address, SPEC, transport="tcp", timeout_s=10)
                stack.enter_context(store).match_prefix(keys_of(store, 0))
            figures = {"KiB / connections there": (cost(server.pid) - before) / count}
            figures["its own KiB"] = (cost(os.getpid()) - own)[0] / count
        run.record("costs", f"a client of a {name}", figures)


def scale(run: Run, nodes: int = 64, clients: int = 64, seconds: int = 120) -> None:
    """Runs a large cluster while killing processes, and measures the cost per node and client.

    Clients run as threads in four processes. The run fails if a byte is wrong or a call is late.
    """
    clients = run.scaled(clients)
    with Pool(run.folder) as pool:
        started = [pool.node("", 8, connections_max=4096) for _ in range(run.scaled(nodes, 2))]
        costs(run, pool, started)
        ends_at, chooser, kills = time.monotonic() + run.scaled(seconds, 11), random.Random(0), 0
        with ProcessPoolExecutor(PROCESSES, multiprocessing.get_context("spawn")) as processes:
            seeds = filter(None, (range(first, clients, PROCESSES) for first in range(PROCESSES)))
            running = [processes.submit(threads, pool.master.address, of, ends_at) for of in seeds]
            while time.monotonic() + 2 * KILL_EVERY_S < ends_at:
                time.sleep(KILL_EVERY_S)
                kills += 1
                victim = pool.master if kills % 8 == 0 else chooser.choice(started)
                victim.kill()
                victim.start()
            results = [result for each in running for result in each.result()]
        until(lambda: len(pool.states()) == len(started), 30)
    counts = sum((counts for counts, _ in results), Counter[str]())
    figures = {name: counts[name] for name in ("requests", "hits", "not stored", "wrong", "late")}
    figures["kills / of the master"] = (kills, kills // 8)
    figures["longest call, s"] = max(longest for _, longest in results)
    assert not counts["wrong"] + counts["late"], figures
    run.record("under kills", f"{len(started)} nodes, {clients} clients", figures)
