"""The host's share of a load and a save on a GPU, measured without one.

    python bench/gpu_host.py

An 8,000-token prompt of an 80-layer model in vLLM's default layout moves between a node's pinned
pool and the fake driver of the tests, whose copies are switched off. "Preparing" is all the time in
which the GPU would have no work: messages, leases, tables, the commit. "Checking" is the rest, on
one thread, beside a memcpy of as many bytes. It needs a compiler, the `test` extra, and 9 GiB.
"""

from __future__ import annotations

import argparse
import os
import statistics
import sys
import tempfile
import time
from collections import defaultdict
from pathlib import Path
from typing import Any

import numpy as np

import kvstore

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "tests" / "support"))
import gpu
from nodes import NodeProcess

BLOCKS, LAYERS, HEADS, HEAD_DIM = 500, 80, 8, 128
ROUNDS = 5


def measure(driver: Any, node: NodeProcess, ranks: int) -> None:
    spec = kvstore.BlockSpec(
        "host's share", dtype="float16", layers=LAYERS, kv_heads=HEADS, head_dim=HEAD_DIM
    ).with_rank(0, ranks)
    layers = gpu.vllm_layers(driver, "LBNHC", (LAYERS, BLOCKS, HEADS // ranks, 16, HEAD_DIM), "f2")
    pages = np.random.default_rng(0).permutation(BLOCKS)
    source, target = np.ones((2, BLOCKS, spec.block_bytes), np.uint8)
    figures: dict[str, dict[str, list[float]]] = defaultdict(lambda: defaultdict(list))
    with kvstore.connect(node.address, spec, transport="shm", timeout_s=60) as store:
        cache, keys = store.register_paged(layers), store.keys(range(16 * BLOCKS))
        gpu.wait_until_pinned(store)
        driver.fake_plant(b"no copies")
        for _ in range(1 + ROUNDS):
            began = time.perf_counter()
            np.copyto(target, source)
            memcpy_s = time.perf_counter() - began
            for name, move in (("save", cache.save), ("load", cache.load)):
                gpu.counted(driver)
                began = time.perf_counter()
                assert move(keys, pages).ok
                total_s = time.perf_counter() - began
                counts = gpu.counted(driver)
                assert counts.registered_bytes == source.nbytes
                busy_s = counts.busy_ns / 1e9
                figures[name]["driver calls"].append(counts.calls)
                figures[name]["preparing, ms"].append(1e3 * (total_s - busy_s))
                figures[name]["checking, GB/s"].append(source.nbytes / busy_s / 1e9)
                figures[name]["times memcpy"].append(memcpy_s / busy_s)
            store.remove(keys)
    for name, rows in figures.items():
        text = "; ".join(f"{what} {statistics.median(row[1:]):.3g}" for what, row in rows.items())
        print(f"TP {ranks}, {source.nbytes / 1e9:.2f} GB, {name}: {text}")


def main() -> None:
    argparse.ArgumentParser(description=__doc__).parse_args()
    with tempfile.TemporaryDirectory() as folder, NodeProcess(Path(folder), dram=3 << 30) as node:
        driver = gpu.stand_in(Path(folder))
        os.environ["KVSTORE_GPU_CHECK_THREADS"] = "1"
        for ranks in (1, 8):
            measure(driver, node, ranks)


if __name__ == "__main__":
    main()
