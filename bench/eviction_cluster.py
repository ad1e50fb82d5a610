"""The policy adaptive through a master and 8 nodes, beside one store of the same size.

    python bench/eviction_cluster.py TRACE BLOCKS [--requests N] [--policy lru] [--step BLOCKS]

Two ranks match, read and put each prompt, in steps of 2,048 tokens and at up to 100 times the
trace's pace. BLOCKS is a multiple of 1,024.
"""

import argparse
import sys
import tempfile
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1] / "tests" / "support"))
from pool import Pool
from prompts import SHARD_BYTES, STEP_BLOCKS, Ranks

import kvstore
from kvstore.replay.workload import read_trace

NODES = 8
SPEEDUP = 100


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("trace", type=Path)
    parser.add_argument("blocks", type=int)
    parser.add_argument("--requests", type=int)
    parser.add_argument("--policy", default="adaptive")
    parser.add_argument("--step", type=int, default=STEP_BLOCKS)
    given = parser.parse_args()
    trace, dram = list(read_trace(given.trace))[: given.requests], given.blocks * 2 * SHARD_BYTES
    with (
        kvstore.open(Ranks.SPECS[0], dram=dram, policy=given.policy) as first,
        first.attach(Ranks.SPECS[1]) as second,
    ):
        alone = Ranks([first, second]).hit_ratio(trace, SPEEDUP, given.step)
    with tempfile.TemporaryDirectory() as folder, Pool(Path(folder)) as pool:
        for _ in range(NODES):
            pool.node("", dram // NODES >> 20, policy=given.policy)
        time.sleep(3)  # The master settles.
        stores = [pool.store(spec=spec, transport="auto") for spec in Ranks.SPECS]
        together = Ranks(stores).hit_ratio(trace, SPEEDUP, given.step)
    print(f"one store {alone:.3f}, the cluster {together:.3f}: {together / alone:.2f}")


if __name__ == "__main__":
    main()
