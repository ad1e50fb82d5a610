"""How soon a restarted node serves its kept blocks: `python bench/kept_pool.py [GIB]`.

A node of a cluster is filled with blocks of 4 KiB and restarted five times. The time runs from the
start of the process until a client of the master has read the youngest blocks, with all reported.
"""

import statistics
import sys
import tempfile
import time
from pathlib import Path

import numpy as np

sys.path.insert(0, str(Path(__file__).parents[1] / "tests" / "support"))
from nodes import until
from pool import Pool

import kvstore
from kvstore import _core

SPEC = kvstore.BlockSpec("bench", block_bytes=4096)
CHAIN = 2000
WORDS = np.arange(CHAIN * 512, dtype=np.uint64)


def came(store: kvstore.Store, chain: int) -> bool:
    out = np.zeros_like(WORDS)
    got = store.get(store.keys([chain + 1] * 16 * CHAIN), out.view(np.uint8))
    assert not got.ok or (out == WORDS + chain).all()
    return got.ok


def main(gib: int) -> None:
    chains, stops, starts = gib * 125, [], []
    with tempfile.TemporaryDirectory() as folder, Pool(Path(folder)) as pool:
        node = pool.node("", gib << 10, keep_pool=pool.holder(), by_command=True)
        store = pool.enter_context(kvstore.connect(pool.master.address, SPEC, timeout_s=30))
        for chain in range(chains):
            data = (WORDS + chain).view(np.uint8)
            assert store.put(store.keys([chain + 1] * 16 * CHAIN), data).ok

        def indexed() -> int:
            return _core.nodes_at(pool.master.address, b"", 10**10)[1]["keys"]

        for _ in range(5):
            began = time.perf_counter()
            node.stop()
            stopped = time.perf_counter()
            node.start()
            until(lambda: "kept pool serves" in node.log().rpartition("listening")[2], 60)
            until(lambda: came(store, chains - 1) and indexed() >= chains * CHAIN, 60)
            stops.append(stopped - began)
            starts.append(time.perf_counter() - stopped)
            assert all(came(store, chain) for chain in range(chains))
            print(f"stop {stops[-1]:.2f} s, start {starts[-1]:.2f} s; all blocks are right")
    stop_s, start_s = statistics.median(stops), statistics.median(starts)
    print(f"{chains * CHAIN:,} blocks; medians: stop {stop_s:.2f} s, start {start_s:.2f} s")


if __name__ == "__main__":
    main(int(sys.argv[1]) if sys.argv[1:] else 8)
