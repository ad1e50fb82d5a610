"""Measures a node's restart time with a full SSD tier, and the CPU cost of reading from SSD."""

from __future__ import annotations

import time
from contextlib import ExitStack
from functools import partial

import numpy as np
from footprint import CHAIN_BLOCKS, chain_of, fill, heap_bytes, peak_heap_bytes, tiny_spec
from harness import MIB, TRANSPORTS, Run
from nodes import MasterProcess, NodeProcess, until

import kvstore
from kvstore.replay.bench import process_cpu_s


def ssd_restart(run: Run, blocks: int = 1_000_000, disks: int = 4) -> None:
    """Times the restart of a node whose SSDs hold --blocks tiny blocks of 160 checksums each.

    The restart is complete when a match at the master finds the oldest chain. Heap use is relative
    to an empty node, and the journals are in the page cache. Each block needs 5 KiB of disk.
    """
    chains = run.scaled(blocks // CHAIN_BLOCKS, 20)
    folders = [str(run.folder / f"ssd-{number}") for number in range(disks)]
    capacity = chains * CHAIN_BLOCKS * 4608 // disks + 64 * MIB
    with ExitStack() as stack:
        master = MasterProcess(run.folder)
        stack.callback(master.kill)
        tiers = {"dram": 16 * MIB, "ssd": folders, "ssd_capacity": capacity}
        node = stack.enter_context(NodeProcess(run.folder, master=master.address, **tiers))
        # Wait for the master's index to be complete; until then, a match asks every node.
        time.sleep(3)
        empty = heap_bytes(node)
        store = stack.enter_context(kvstore.connect(master.address, tiny_spec(), timeout_s=60))
        fill(store, range(chains))
        oldest = chain_of(store, 0)

        def hits() -> bool:
            time.sleep(0.01)
            return store.match_prefix(oldest).blocks == CHAIN_BLOCKS

        def start(figures: dict[str, float]) -> None:
            began = time.perf_counter()
            node.start()
            figures["s until it listens"] = time.perf_counter() - began
            until(hits, 120)
            figures["s until hits"] = time.perf_counter() - began
            figures["CPU s"] = process_cpu_s(node.pid)

        for _ in run.rounds(warm=0):
            assert node.stop() == 0
            figures: dict[str, float] = {}
            peak = peak_heap_bytes(node, partial(start, figures)) - empty
            time.sleep(1)
            heap = heap_bytes(node) - empty
            figures["heap, bytes a block"] = heap / chains / CHAIN_BLOCKS
            figures["its peak ÷ afterwards"] = max(peak, heap) / heap
            run.record("a restart", f"{chains * CHAIN_BLOCKS:,} blocks", figures)


def ssd_reads(run: Run, gib: float = 1.0) -> None:
    """Measures the CPU time per GB read from a node's SSD, and from its DRAM.

    The blocks are those of Llama-70B at TP 8: 640 KiB with 160 checksums.
    """
    spec = kvstore.BlockSpec(
        "m", dtype="float16", layers=80, kv_heads=8, head_dim=128, world_size=8
    )
    blocks = np.ones((128, *spec.block_shape), np.float16)
    count = run.scaled(gib * 1024 * MIB / blocks.nbytes, 6)
    disk = {"ssd": [str(run.folder / "ssd")], "ssd_capacity": 2 * count * blocks.nbytes}
    node = NodeProcess(run.folder, dram=256 * MIB, **disk)
    connect = partial(kvstore.connect, node.address, spec, timeout_s=60)
    with connect(transport="shm") as near, connect(transport="tcp") as far:
        chains = [near.keys([number] * (16 * len(blocks))) for number in range(count)]
        assert all(near.put(chain, blocks).ok for chain in chains)
        for _ in run.rounds():
            for way, store in run.in_turn({"shm": near, "tcp": far}):
                for tier, some in (("SSD", chains), ("DRAM", chains[-2:] * (count // 2))):
                    before = np.array([process_cpu_s(node.pid), time.process_time()])
                    assert all(store.get(chain, blocks).ok for chain in some)
                    spent = (process_cpu_s(node.pid), time.process_time()) - before
                    of_node, of_reader = spent * 1e9 / blocks.nbytes / len(some)
                    figures = {"node": of_node, "reader": of_reader, "both": of_node + of_reader}
                    run.record("CPU seconds a GB", f"{tier}, {TRANSPORTS[way]}", figures)
    node.kill()
