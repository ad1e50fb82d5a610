"""64 nodes and 64 clients for two minutes, with kills; and what a node and a client cost.

    python bench/scale.py [--nodes 64] [--clients 64] [--seconds 120]

Nodes are real processes on loopback, and clients are threads of four processes. Every byte that is
read is checked, and every call is timed against its deadline.
"""

from __future__ import annotations

import argparse
import multiprocessing
import os
import random
import sys
import tempfile
import time
from collections import Counter
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import numpy as np

sys.path.insert(0, str(Path(__file__).parents[1] / "tests" / "support"))
from nodes import NodeProcess, until
from pool import BLOCK_BYTES, SPEC, Pool, bytes_of, keys_of

import kvstore

TIMEOUT_S = 1.0
LATE_S = 0.25  # for the scheduler of a machine that runs all these processes
BLOCKS, CHAINS = 4, 1000
PROCESSES = 4
KILL_EVERY_S = 5


def client(address: str, seed: int, ends_at: float) -> tuple[Counter[str], float]:
    """Counts, and the longest call. Half of the clients keep two replicas."""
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


def clients(address: str, seeds: range, ends_at: float) -> list[tuple[Counter[str], float]]:
    with ThreadPoolExecutor(len(seeds)) as threads:
        return list(threads.map(lambda seed: client(address, seed, ends_at), seeds))


def cost(pid: int) -> np.ndarray:
    """Seconds of CPU, resident bytes, and open descriptors."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    cpu_s = (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")
    descriptors = len(list(Path(f"/proc/{pid}/fd").iterdir()))
    return np.array([cpu_s, int(fields[21]) * os.sysconf("SC_PAGE_SIZE"), descriptors])


def show_costs(pool: Pool, nodes: list[NodeProcess]) -> None:
    time.sleep(5)
    before = cost(pool.master.pid)
    time.sleep(10)
    share = (cost(pool.master.pid) - before)[0] / 10 / len(nodes)
    print(f"an idle node takes {share:.3%} of one of the master's cores")
    count = 200
    for name, server in (("master", pool.master), ("node", nodes[0])):
        with ExitStack() as stack:
            before, own = cost(server.pid), cost(os.getpid())
            for _ in range(count):
                store = kvstore.connect(server.address, SPEC, transport="tcp", timeout_s=10)
                stack.enter_context(store).match_prefix(keys_of(store, 0))
            _, size, descriptors = (cost(server.pid) - before) / count
            own_size = (cost(os.getpid()) - own)[1] / count
        print(
            f"a client takes {size / 1024:.1f} KiB and {descriptors:.1f} connections at a {name}, "
            f"and {own_size / 1024:.0f} KiB itself"
        )


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    for name, default in (("nodes", 64), ("clients", 64), ("seconds", 120)):
        parser.add_argument(f"--{name}", type=int, default=default)
    given = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder, Pool(Path(folder)) as pool:
        nodes = [pool.node("", 8, connections_max=4096) for _ in range(given.nodes)]
        show_costs(pool, nodes)
        ends_at, chooser, kills = time.monotonic() + given.seconds, random.Random(0), 0
        with ProcessPoolExecutor(PROCESSES, multiprocessing.get_context("spawn")) as processes:
            seeds = [range(first, given.clients, PROCESSES) for first in range(PROCESSES)]
            running = [processes.submit(clients, pool.master.address, of, ends_at) for of in seeds]
            while time.monotonic() + 2 * KILL_EVERY_S < ends_at:
                time.sleep(KILL_EVERY_S)
                kills += 1
                victim = pool.master if kills % 8 == 0 else chooser.choice(nodes)
                victim.kill()
                victim.start()
            results = [result for each in running for result in each.result()]
        until(lambda: len(pool.states()) == len(nodes), 30)
    counts = sum((counts for counts, _ in results), Counter[str]())
    print(
        f"{counts['requests']:,} requests, {counts['hits']:,} hits, {counts['not stored']} not "
        f"stored; {kills} kills, {kills // 8} of the master; {counts['wrong']} with wrong bytes; "
        f"{counts['late']} calls late, the longest {max(longest for _, longest in results):.2f} s"
    )
    sys.exit(bool(counts["wrong"] or counts["late"]))


if __name__ == "__main__":
    main()
