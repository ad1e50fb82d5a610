"""Measures how well a cluster acts as one cache: hit ratio, restarts, hot prefixes and repair.

These workloads run in a mount namespace, where a fake boot id makes each node a separate host.
"""

from __future__ import annotations

import subprocess
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

import numpy as np
from harness import Array, Run, repeating, spec_of, timed
from nodes import until
from pool import BLOCK_BYTES, CHAIN_BLOCKS, SPEC, Pool, bytes_of, keys_of, put, read
from warm import BOOT_ID

import kvstore
from kvstore import _core
from kvstore.keys import keys_from_ids
from kvstore.replay.workload import BLOCK_TOKENS, read_trace


def new_pool(run: Run) -> Pool:
    """Starts a new cluster. The first call gives this process the fake boot id "client"."""
    folder = Path(tempfile.mkdtemp(dir=run.folder))
    if not (boot_id := run.folder / "boot_id").exists():
        boot_id.write_text("client\n")
        subprocess.run(["mount", "--bind", boot_id, BOOT_ID], check=True)
    return Pool(folder)


def connect_from(
    pool: Pool, host: str, spec: kvstore.BlockSpec, **options: object
) -> kvstore.Store:
    # A client identifies its host by the boot id that it reads when it connects.
    (pool.folder.parent / "boot_id").write_text(f"{host}\n")
    return pool.store(spec=spec, **{"transport": "auto", **options})


def replay(
    run: Run, rows: list[Array], nodes: int, weights: list[int], placement: str
) -> tuple[float, float]:
    """Replays a trace on nodes that hold 20,000 blocks of 4 KiB in total. Returns the block hit
    ratio, and the fraction of new blocks that were stored on the writer's host.
    """
    spec = kvstore.BlockSpec("trace", block_tokens=BLOCK_TOKENS, block_bytes=4096)
    kept = 20_000 // nodes
    frames = _core.frames_for(kept + max(map(len, rows)), 4096)
    reserve = _core.slots_in(frames, 4096) - kept
    with new_pool(run) as pool:
        hosts = [f"host{number}" for number in range(nodes)]
        at = [pool.node(host, 2 * frames, reserve_blocks=reserve).address for host in hosts]
        clients = [connect_from(pool, host, spec, placement=placement) for host in hosts]
        own = [pool.store(address) for address in at]
        # Wait for the master's index to be complete; until then, a match asks every node.
        time.sleep(3)
        drawn = np.random.default_rng(1).choice(
            nodes, len(rows), p=np.divide(weights, sum(weights))
        )
        hits = new = local = 0
        for ids, host in zip(rows, drawn, strict=True):
            store, keys = clients[host], keys_from_ids(spec, ids)
            blocks = np.repeat(ids, 512).view(np.uint8).reshape(len(ids), 4096)
            out = np.zeros_like(blocks)
            with store.match_prefix(keys) as hit:
                held = hit.read(out).blocks
            assert (out[:held] == blocks[:held]).all(), "wrong bytes"
            hits += held
            if held < len(ids):
                before = own[host].usage().commits
                new += store.put(keys, blocks[held:], skip_blocks=held).count(kvstore.Status.OK)
                local += own[host].usage().commits - before
        return hits / sum(map(len, rows)), local / new


def pooling_trace(run: Run, trace: Path) -> None:
    """Compares a trace's hit ratio on 8 nodes and on one, with 20,000 blocks of total capacity."""
    rows = [np.array(row.hash_ids, np.uint64) for row in read_trace(trace)]
    del rows[run.scaled(len(rows)) :]
    one, _ = replay(run, rows, 1, [1], "age")
    run.record("one node", "20,000 blocks", {"block hit ratio": one})
    for weights in ([1] * 8, [8, 4, 2, 1, 1, 1, 1, 1], [1, 1, 0, 0, 0, 0, 0, 0]):
        for placement in ("age", "local"):
            ratio, local = replay(run, rows, 8, weights, placement)
            figures = {f'`placement="{placement}"`': ratio / one}
            figures[f"new blocks that stay local with `{placement}`, %"] = 100 * local
            run.record("requests by host", " : ".join(map(str, weights)), figures)


def pooling_restarts(run: Run) -> None:
    """Counts the blocks that survive when all nodes are replaced in turn, or most are killed."""
    for count, replicas in ((4, 1), (5, 2)):
        with new_pool(run) as pool:
            nodes = [pool.node(f"host{number}", 256) for number in range(count)]
            store, reader = pool.store(replicas=replicas), pool.store()
            chains = list(range(run.scaled(512 if replicas == 1 else 128)))
            for chain in chains:
                put(store, chain)

            def traffic(
                store: kvstore.Store = store,
                reader: kvstore.Store = reader,
                chains: list[int] = chains,
            ) -> None:
                for chain in np.random.default_rng(len(chains)).choice(chains, 10):
                    read(reader, int(chain))
                if store.put(keys_of(store, len(chains)), bytes_of(len(chains))).ok:
                    chains.append(len(chains))
                time.sleep(0.5)

            with repeating(traffic):
                for number, node in enumerate(nodes if replicas == 1 else nodes[:3]):
                    if replicas == 1:
                        node.stop()
                        pool.node(f"host{number}", 256)
                    else:
                        node.kill()
                        time.sleep(run.scaled(15))
            kept = sum(read(reader, chain) for chain in chains) / len(chains) / CHAIN_BLOCKS
            what = "4 nodes replaced by SIGTERM" if replicas == 1 else "3 of 5 nodes killed"
            figures = {"MiB": len(chains), "stay, %": 100 * kept}
            run.record("blocks", f"{what}, replicas={replicas}", figures)


def pooling_hot(run: Run) -> None:
    """Measures how the reads of one hot prefix by 8 clients spread over 8 nodes."""
    for prefix in ("host", "elsewhere"):
        with new_pool(run) as pool:
            nodes = [pool.store(pool.node(f"host{number}", 64).address) for number in range(8)]
            clients = [connect_from(pool, f"{prefix}{n}", SPEC, transport="tcp") for n in range(8)]
            put(clients[0], 1, 64)
            time.sleep(3)
            with repeating(lambda clients=clients: [read(each, 1, 64) for each in clients]):
                time.sleep(run.scaled(10))
                before = np.array([node.usage().hits for node in nodes])
                time.sleep(run.scaled(5))
                served = np.array([node.usage().hits for node in nodes]) - before
            where = "on the nodes' hosts" if prefix == "host" else "on hosts without a node"
            share = 100 * served.max() / served.sum()
            run.record("8 readers", where, {"the busiest node serves, %": share})


def get_rate(store: kvstore.Store, chains: range, until_done: Callable[[int], bool]) -> float:
    """Returns the GB/s of 16 MiB gets, counting only the time inside the calls."""
    out, spent_s, done = np.zeros((256, BLOCK_BYTES), np.uint8), 0.0, 0
    while not done or not until_done(done):
        chain = chains[done % len(chains)]
        keys = keys_of(store, chain, 256)
        began = time.perf_counter()
        assert store.get(keys, out).ok
        spent_s += time.perf_counter() - began
        assert (out[:, :8].view(np.uint64).ravel() == np.arange(256) * 8192 * 40503 + chain).all()
        done += 1
    return done * out.nbytes / spent_s / 1e9


def repair(run: Run, copy_rate: str) -> None:
    chains, mib = range(run.scaled(64, 4)), run.scaled(1200, 96)
    with new_pool(run) as pool:
        source, lost = (pool.node(host, mib, copy_rate=copy_rate) for host in "ab")
        store = pool.store(replicas=2)
        for chain in chains:
            put(store, chain, 256)
        spare = pool.store(pool.node("c", mib, copy_rate=copy_rate).address)
        assert spare.settle(60)
        client = pool.store(source.address)
        alone = get_rate(client, chains, lambda done: done == 2 * len(chains))
        lost.kill()
        until(lambda: spare.usage().blocks > 0, 30)
        began, first, figures = time.perf_counter(), spare.usage().bytes, {}

        def over(_: int = 0) -> bool:
            assert time.perf_counter() < began + 300, "the repair does not end"
            return spare.usage().blocks == len(chains) * 256

        if copy_rate != "0":
            figures["the share of its speed that it keeps"] = get_rate(client, chains, over) / alone
        while not over():
            time.sleep(0.01)
        rate = (len(chains) * 256 * BLOCK_BYTES - first) / (time.perf_counter() - began) / 1e9
        assert all(read(spare, chain, 256) == 256 for chain in chains)
    rates = {"GB/s": rate, "times a client's TCP get": rate / alone, "that client's GB/s": alone}
    run.record("repair", f"--copy-rate={copy_rate}", rates | figures)


def pooling_repair(run: Run) -> None:
    """Times the repair of 1 GiB during a client's gets, unthrottled and at the default rate."""
    for _ in run.rounds(warm=0):
        for _, copy_rate in run.in_turn({"no bound": "0", "default": "256MiB"}):
            repair(run, copy_rate)


def pooling_million(run: Run) -> None:
    """Times lookups before and while the master schedules the repair of a million blocks."""
    spec, count = spec_of(64), 4096 * run.scaled(256)
    with new_pool(run) as pool:
        lost, _ = (pool.node(host, 256) for host in "ab")
        store = connect_from(pool, "client", spec, replicas=2)
        for first in range(0, count, 4096):
            ids = np.arange(first, first + 4096, dtype=np.uint64)
            assert store.put(keys_from_ids(spec, ids), np.zeros((4096, 64), np.uint8)).replicas == 2
        spare, keys = pool.node("c", 256).address, keys_from_ids(spec, ids[:256])

        def look_ups(row: str, over: Callable[[], bool], pause_s: float) -> None:
            times, began = [], time.perf_counter()

            def look_up() -> None:
                times.append(timed(lambda: store.match_prefix(keys).blocks == 256))
                time.sleep(0.001)

            with repeating(look_up):
                until(lambda: time.sleep(pause_s) or over(), 600)
            figures = {"count": len(times), "seconds": time.perf_counter() - began}
            figures["ms at p50 / p99.9 / most"] = 1e3 * np.percentile(times, (50, 99.9, 100))
            run.record("look-ups", row, figures)

        time.sleep(run.scaled(5))
        look_ups("before", lambda: True, run.scaled(5))
        lost.kill()
        time.sleep(4.5)
        during = f"during the repair of {count:,} blocks"
        look_ups(during, lambda: pool.states()[spare]["blocks"] >= count, 0.5)
