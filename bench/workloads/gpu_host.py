"""Measures the CPU-side cost of GPU loads and saves, using the fake CUDA driver."""

from __future__ import annotations

import os
from typing import Any

import gpu
import numpy as np
from harness import GIB, MIB, Run, timed
from nodes import NodeProcess

import kvstore

LAYERS, HEADS, HEAD_DIM, TOKENS = 80, 8, 128, 64


def measure(run: Run, driver: Any, node: NodeProcess, ranks: int) -> None:
    shape, blocks = {"layers": LAYERS, "kv_heads": HEADS, "head_dim": HEAD_DIM}, run.scaled(125, 4)
    spec = kvstore.BlockSpec(
        "host's share", dtype="float16", block_tokens=TOKENS, **shape
    ).with_rank(0, ranks)
    layers = gpu.vllm_layers(
        driver, "LBNHC", (LAYERS, blocks, HEADS // ranks, TOKENS, HEAD_DIM), "f2"
    )
    pages = np.random.default_rng(0).permutation(blocks)
    source, target = np.ones((2, blocks, spec.block_bytes), np.uint8)
    with kvstore.connect(node.address, spec, transport="shm", timeout_s=60) as store:
        cache, keys = store.register_paged(layers), store.keys(range(TOKENS * blocks))
        gpu.wait_until_pinned(store)
        driver.fake_plant(b"no copies")
        for _ in run.rounds():
            memcpy_s = timed(np.copyto, target, source)
            for name, move in (("save", cache.save), ("load", cache.load)):
                gpu.counted(driver)
                total_s = timed(lambda call: bool(call(keys, pages).ok), move)
                counts = gpu.counted(driver)
                assert counts.registered_bytes == source.nbytes
                busy_s = counts.busy_ns / 1e9
                figures = {"driver calls": counts.calls, "preparing, ms": 1e3 * (total_s - busy_s)}
                figures["checking, GB/s"] = source.nbytes / busy_s / 1e9
                figures["checking, times memcpy"] = memcpy_s / busy_s
                row = f"{name}, TP {ranks} ({source.nbytes / 1e9:.2f} GB a rank)"
                run.record("the host's share", row, figures)
            store.remove(keys)


def gpu_host(run: Run) -> None:
    """Moves 8,000 tokens of an 80-layer model between a pinned pool and the tests' fake GPU.

    The fake skips the actual copies. "Preparing" is the time in which the GPU would be idle, and
    "checking" is the rest, on one thread. The run needs a compiler, the extra [test], and 9 GiB.
    """
    with NodeProcess(run.folder, dram=run.scaled(3 * GIB, 256 * MIB)) as node:
        driver = gpu.stand_in(run.folder)
        os.environ["KVSTORE_GPU_CHECK_THREADS"] = "1"
        for ranks in (1, 8):
            measure(run, driver, node, ranks)
