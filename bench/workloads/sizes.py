"""Real sizes with tiny payloads: a long prompt on eight ranks, a large fleet, and a full SSD."""

from __future__ import annotations

import subprocess
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

import numpy as np
from harness import Run, connect, repeating, resident_bytes, spec_of, talking, timed
from native_build import compiled
from nodes import until
from pool import Pool

import kvstore
from kvstore import _core
from kvstore.replay.bench import process_cpu_s
from kvstore.replay.processes import running_cluster

RANKS = 8
PREFILL_STEP, DECODE_STEP, TURN_INPUT, TURN_OUTPUT = 8192, 256, 4608, 512  # tokens
SHARDED = kvstore.BlockSpec(
    "m", dtype="uint8", layers=1, kv_heads=RANKS, head_dim=2, world_size=RANKS
)


def own_loopback() -> None:
    """These workloads have a network namespace of their own."""
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)


def loopback_bytes() -> int:
    return int(Path("/proc/net/dev").read_text().split("lo:")[1].split()[0])


def turn(run: Run, tokens: int = 100_000, policy: str = "adaptive") -> None:
    """One chat on eight ranks, by the calls of vLLM's connector, with a master and two nodes.

    A turn matches, saves 4,608 tokens at once, and then 512 in two batches. Clients reach the nodes
    by unix sockets, so all traffic on loopback is the master's.
    """
    own_loopback()
    size, held = SHARDED.block_tokens, run.scaled(tokens, 1024) // 16 * 16
    flags = ("--dram", "64MiB", "--policy", policy)
    with running_cluster(run.folder, 2, *flags) as (place, children), ExitStack() as stack:
        time.sleep(3)  # Until the master has settled, a match asks every node.
        pids = [child.process.pid for child in children]
        home = _core.nodes_at(place.address, place.token, 10**10)[0][0]["address"]
        scheduler = stack.enter_context(connect(place, SHARDED))
        chain = scheduler.keys(range(held + (run.count + 1) * (TURN_INPUT + TURN_OUTPUT)))
        pages = np.ones((len(chain), *SHARDED.block_shape[1:]), np.uint8)
        specs = [SHARDED.with_rank(rank, RANKS) for rank in range(RANKS)]
        stores = [stack.enter_context(connect(place, spec)) for spec in specs]
        workers = [store.register_groups({0: [pages.copy()]}) for store in stores]

        def save(count: int, step: int) -> None:
            nonlocal held
            for first in range(held, end := held + count, step):
                held = min(first + step, end)
                span = kvstore.Span(0, first // size, np.arange(first // size, held // size))
                for worker in workers:
                    worker.save(chain[: held // size], [span], tag=0, node=home)
                    worker.fence()
                    assert not worker.drain().failed_saves

        def match() -> bool:
            return scheduler.match_groups(chain[: (held + TURN_INPUT) // size]).longest() == held

        def next_turn() -> None:
            assert match()
            save(TURN_INPUT, PREFILL_STEP)
            save(TURN_OUTPUT, DECODE_STEP)

        def measure(name: str, work: Callable[[], object]) -> None:
            def meters() -> np.ndarray:
                master, *nodes = (1e3 * process_cpu_s(pid) for pid in pids)
                return np.array([loopback_bytes() / 1e6, master, sum(nodes)])

            before = meters()
            work()
            columns = ("the master's MB", "its CPU ms", "the nodes' CPU ms")
            run.record("a chat", name, dict(zip(columns, meters() - before, strict=True)))

        prompt, held = held, 0
        measure("the first save", lambda: save(prompt, PREFILL_STEP))
        for _ in run.rounds():
            took_s = np.median([timed(match) for _ in range(9)])
            run.record("a match", f"{RANKS} ranks", {"ms": 1e3 * took_s})
            time.sleep(0.2)  # The master's plan has then taken these matches.
            measure("a next turn", next_turn)


def fleet(run: Run, nodes: int = 128, keys: int = 100_000_000, rate: int = 256) -> None:
    """One master with so many synthetic nodes and shard keys, and so many turns a second.

    A turn is that of the workload `turn`, in blocks of 64 tokens, and evicts as much as it stores.
    Up to 16 turns overlap. The last rounds have a node's death, a join and a clear.
    The workload needs 3 GiB.
    """
    own_loopback()
    program = compiled(run.folder, "fleet")
    nodes, blocks = run.scaled(nodes, 2), max(2048, keys // nodes // RANKS)
    with Pool(run.folder) as pool:
        pid = pool.master.process.pid
        empty = resident_bytes("VmRSS", pid=pid)
        with talking(program, pool.master.address, nodes, blocks) as (_, ask):
            ask()
            indexed = _core.nodes_at(pool.master.address, b"", 10**10)[1]["keys"]
            each = (resident_bytes("VmRSS", pid=pid) - empty) / (indexed / RANKS)
            run.record("the master's memory", f"{indexed:,} shard keys", {"bytes a block": each})
            for row, events in (("steady", 0), ("a death, a join and a clear", 1)):
                for _ in run.rounds(warm=0):
                    spent, began = process_cpu_s(pid), time.monotonic()
                    turns, *match_ms = map(float, ask(rate, run.scaled(4), events).split())
                    cores = (process_cpu_s(pid) - spent) / (time.monotonic() - began)
                    figures = {"turns a second": turns, "the master's cores": cores}
                    run.record("a fleet", row, figures | {"match ms, p50 / longest": match_ms})


def pauses(run: Run, blocks: int = 5_000_000) -> None:
    """The longest get of 256 DRAM blocks at a node with so many tiny blocks on SSD.

    Meanwhile another node joins and dies, the master restarts, and the namespace on the SSD is
    cleared. Each happens once. It needs 4 KiB of disk a block.
    """
    own_loopback()
    blocks, data = run.scaled(blocks, 50_000), np.ones((50_000, 64), np.uint8)
    with Pool(run.folder) as pool:
        disk = {"ssd": [str(run.folder / "ssd")], "ssd_capacity": blocks * 4608 + (256 << 20)}
        node = pool.node("", 16, **disk)
        filler = pool.store(node.address, spec_of(64, "filler"), timeout_s=120, replicas=2)
        for number in range(blocks // len(data)):
            assert filler.put(filler.keys([number] * (16 * len(data))), data).ok
        reader, out, times = pool.store(node.address, spec_of(64)), data[:256].copy(), []
        keys = reader.keys(range(16 * len(out)))
        assert reader.put(keys, out).ok

        def get() -> None:
            times.append(timed(lambda: reader.get(keys, out).ok))
            time.sleep(0.002)

        def restart_master() -> None:
            pool.master.kill()
            pool.master.start()

        row = f"{filler.usage().ssd_blocks:,} blocks on SSD"
        for name, event in (
            ("nothing", lambda: None),
            ("a join and a death", lambda: pool.node("", 8).kill()),
            ("a resync", restart_master),
            ("a clear", filler.clear),
        ):
            times.clear()
            with repeating(get):
                took_s = timed(event)
                time.sleep(run.scaled(15, 2))
                # The node frees cleared blocks in the background, which can take longer.
                if name == "a clear":
                    until(lambda: time.sleep(1) or filler.usage().ssd_blocks <= len(keys), 600)
            run.record("the longest get, ms", row, {name: 1e3 * max(times)})
        run.record("the longest get, ms", row, {"the clear itself": 1e3 * took_s})
