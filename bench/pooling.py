"""Is a cluster one pool? Hit ratio, rolling restarts, hot prefixes, and the speed of repair.

    python bench/pooling.py trace FOLDER/conversation_trace.jsonl.gz
    python bench/pooling.py restarts | hot | repair | million

Nodes are real processes on loopback. Each is told apart as a host by a boot id of its own, so this
runs itself in a mount namespace. Every byte that is read is checked.
"""

from __future__ import annotations

import argparse
import os
import statistics
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from subprocess import run

import numpy as np

sys.path.insert(0, str(Path(__file__).parents[1] / "tests" / "support"))
from nodes import MIB, NodeProcess, until
from pool import BLOCK_BYTES, CHAIN_BLOCKS, Pool, bytes_of, keys_of, put, read
from warm import BOOT_ID

import kvstore
from kvstore import _core
from kvstore.keys import keys_from_ids
from kvstore.replay.workload import BLOCK_TOKENS, read_trace

ROUNDS = 5
FOLDER = Path(tempfile.mkdtemp(prefix="kvstore-pool-"))


@contextmanager
def new_pool() -> Iterator[Pool]:
    with tempfile.TemporaryDirectory(dir=FOLDER) as folder, Pool(Path(folder)) as pool:
        yield pool


def connect_from(
    pool: Pool, host: str, spec: kvstore.BlockSpec, **options: object
) -> kvstore.Store:
    (FOLDER / "boot_id").write_text(f"{host}\n")  # A client reads it when it connects.
    store = kvstore.connect(pool.master.address, spec, timeout_s=10, match_timeout_s=2, **options)
    return pool.enter_context(store)


@contextmanager
def repeating(work: Callable[[], object]) -> Iterator[None]:
    """Calls `work` again and again on another thread."""
    stop, failures = threading.Event(), []

    def loop() -> None:
        try:
            while not stop.is_set():
                work()
        except BaseException as error:  # It is raised again below.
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


# ---- hit ratio -----------------------------------------------------------------------------------


def replay(
    rows: list[np.ndarray], nodes: int, weights: list[int], placement: str
) -> tuple[float, float]:
    """The block hit ratio with 20,000 blocks of 4 KiB in all, and the share of local new blocks."""
    spec = kvstore.BlockSpec("trace", block_tokens=BLOCK_TOKENS, block_bytes=4096)
    kept = 20_000 // nodes
    frames = _core.frames_for(kept + max(map(len, rows)), 4096)
    reserve = _core.slots_in(frames, 4096) - kept
    with new_pool() as pool:
        hosts = [f"host{number}" for number in range(nodes)]
        at = [pool.node(host, 2 * frames, reserve_blocks=reserve).address for host in hosts]
        clients = [connect_from(pool, host, spec, placement=placement) for host in hosts]
        own = [pool.store(address) for address in at]
        time.sleep(3)  # Until the master has settled, a match asks every node.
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


def trace(path: Path) -> None:
    rows = [np.array(row.hash_ids, np.uint64) for row in read_trace(path)]
    one, _ = replay(rows, 1, [1], "age")
    print(f"one node: block hit ratio {one:.4f}", flush=True)
    for weights in ([1] * 8, [8, 4, 2, 1, 1, 1, 1, 1], [1, 1, 0, 0, 0, 0, 0, 0]):
        for placement in ("age", "local"):
            ratio, local = replay(rows, 8, weights, placement)
            load = ":".join(map(str, weights))
            print(f"{load}, {placement}: {ratio / one:.3f} of it, {local:.0%} local", flush=True)


# ---- restarts and kills --------------------------------------------------------------------------


def restarts() -> None:
    for count, replicas in ((4, 1), (5, 2)):
        with new_pool() as pool:
            nodes = [pool.node(f"host{number}", 256) for number in range(count)]
            store, reader = pool.store(replicas=replicas), pool.store()
            chains = list(range(512 if replicas == 1 else 128))
            for chain in chains:
                put(store, chain)

            def traffic(store=store, reader=reader, chains=chains) -> None:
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
                        time.sleep(15)
            kept = sum(read(reader, chain) for chain in chains) / len(chains) / CHAIN_BLOCKS
            what = "4 nodes replaced by SIGTERM" if replicas == 1 else "3 of 5 nodes killed"
            print(f"{what}, replicas={replicas}: {kept:.2%} of {len(chains)} MiB stay")


# ---- a hot prefix --------------------------------------------------------------------------------


def hot() -> None:
    spec = kvstore.BlockSpec("pool", block_bytes=BLOCK_BYTES)
    for prefix in ("host", "elsewhere"):
        with new_pool() as pool:
            nodes = [pool.store(pool.node(f"host{number}", 64).address) for number in range(8)]
            clients = [connect_from(pool, f"{prefix}{n}", spec, transport="tcp") for n in range(8)]
            put(clients[0], 1, 64)
            time.sleep(3)
            with repeating(lambda clients=clients: [read(each, 1, 64) for each in clients]):
                time.sleep(10)
                before = np.array([node.usage().hits for node in nodes])
                time.sleep(5)
                served = np.array([node.usage().hits for node in nodes]) - before
            where = "on the nodes' hosts" if prefix == "host" else "on hosts without a node"
            print(f"8 readers {where}: the busiest node serves {served.max() / served.sum():.0%}")


# ---- the speed of repair -------------------------------------------------------------------------


def get_rate(store: kvstore.Store, chains: range, until_done: Callable[[int], bool]) -> float:
    """GB/s inside gets of 16 MiB."""
    out, spent_s, done = np.zeros((256, BLOCK_BYTES), np.uint8), 0.0, 0
    while not until_done(done):
        chain = chains[done % len(chains)]
        keys = keys_of(store, chain, 256)
        began = time.perf_counter()
        assert store.get(keys, out).ok
        spent_s += time.perf_counter() - began
        assert (out[:, :8].view(np.uint64).ravel() == np.arange(256) * 8192 * 40503 + chain).all()
        done += 1
    return done * out.nbytes / spent_s / 1e9


def repair_round(copy_rate: str) -> tuple[float, float, float]:
    """GB/s of a client alone, of the repair of 1 GiB, and of the client during it."""
    chains = range(64)
    with new_pool() as pool:
        source, lost = (pool.node(host, 1200, copy_rate=copy_rate) for host in "ab")
        store = pool.store(replicas=2)
        for chain in chains:
            put(store, chain, 256)
        spare = pool.store(pool.node("c", 1200, copy_rate=copy_rate).address)
        assert spare.settle(60)
        client = pool.store(source.address)
        alone = get_rate(client, chains, lambda done: done == 128)
        lost.kill()
        until(lambda: spare.usage().blocks > 0, 30)
        began, first, during = time.perf_counter(), spare.usage().bytes, 0.0
        if copy_rate != "0":
            during = get_rate(client, chains, lambda _: spare.usage().blocks == 64 * 256)
        while spare.usage().blocks < 64 * 256:
            time.sleep(0.01)
        rate = (1024 * MIB - first) / (time.perf_counter() - began) / 1e9
        assert all(read(spare, chain, 256) == 256 for chain in chains)
    return alone, rate, during


def repair() -> None:
    rounds = [(repair_round("0"), repair_round("256MiB")) for _ in range(ROUNDS)]
    alone, rate = (statistics.median(each[0][at] for each in rounds) for at in (0, 1))
    share = statistics.median(each[0][1] / each[0][0] for each in rounds)
    print(f"no bound: repair {rate:.2f} GB/s, a client's TCP get {alone:.2f}; ratio {share:.2f}")
    rate = statistics.median(each[1][1] for each in rounds)
    share = statistics.median(each[1][2] / each[1][0] for each in rounds)
    print(f"default rate: repair {rate:.2f} GB/s; a client keeps {share:.2f} of its speed")


def million() -> None:
    spec, count = kvstore.BlockSpec("small", block_bytes=64), 1 << 20
    with new_pool() as pool:
        nodes: list[NodeProcess] = [pool.node(host, 256) for host in "ab"]
        store = connect_from(pool, "client", spec, replicas=2)
        for first in range(0, count, 4096):
            ids = np.arange(first, first + 4096, dtype=np.uint64)
            assert store.put(keys_from_ids(spec, ids), np.zeros((4096, 64), np.uint8)).replicas == 2
        spare = pool.node("c", 256).address
        keys, times = keys_from_ids(spec, ids[:256]), []

        def look_up() -> None:
            began = time.perf_counter()
            assert store.match_prefix(keys).blocks == 256
            times.append(time.perf_counter() - began)
            time.sleep(0.001)

        def show(when: str) -> None:
            p50, p999, most = np.percentile(times, (50, 99.9, 100)) * 1e3
            print(
                f"{len(times)} look-ups {when}: {p50:.2f} ms, p99.9 {p999:.1f}, at most {most:.1f}"
            )
            times.clear()

        time.sleep(5)
        with repeating(look_up):
            time.sleep(5)
        show("before")
        nodes[0].kill()
        time.sleep(4.5)
        began = time.perf_counter()
        with repeating(look_up):
            while pool.states()[spare]["blocks"] < count:
                time.sleep(0.5)
        show(f"during the repair of {count:,} blocks in {time.perf_counter() - began:.0f} s")


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("what", choices=["trace", "restarts", "hot", "repair", "million"])
    parser.add_argument("trace", type=Path, nargs="?")
    arguments = parser.parse_args()
    if (arguments.what == "trace") != (arguments.trace is not None):
        parser.error("trace, and only trace, takes a file")
    (FOLDER / "boot_id").write_text("client\n")
    run(["mount", "--bind", FOLDER / "boot_id", BOOT_ID], check=True)
    if arguments.trace:
        trace(arguments.trace)
    else:
        {"restarts": restarts, "hot": hot, "repair": repair, "million": million}[arguments.what]()


if __name__ == "__main__":
    try:
        if "KVSTORE_POOL_BENCH" in os.environ:
            main()
        else:
            inside = {**os.environ, "KVSTORE_POOL_BENCH": "1"}
            sys.exit(
                run(
                    ["unshare", "-rm", sys.executable, *sys.argv], env=inside, check=False
                ).returncode
            )
    finally:
        (FOLDER / "boot_id").unlink(missing_ok=True)
        FOLDER.rmdir()
