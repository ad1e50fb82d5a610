"""Measures the daemons' memory per block, using tiny payloads with realistic checksum counts.

bench/ runs this on the packages of older commits too.
"""

import threading
from collections.abc import Callable
from pathlib import Path

import numpy as np
from nodes import NodeProcess, Server

import kvstore

CHAIN_BLOCKS = 1000


def tiny_spec(checksums: int = 160, ranks: int = 8) -> kvstore.BlockSpec:
    """Returns a spec with 16 bytes per checksum. The default count is that of Llama-70B."""
    form = {"layers": checksums // 2, "kv_heads": ranks, "head_dim": 1, "world_size": ranks}
    return kvstore.BlockSpec("tiny", dtype="uint8", **form)


def heap_bytes(server: Server) -> int:
    status = Path(f"/proc/{server.pid}/status").read_text()
    return int(status.split("RssAnon:")[1].split()[0]) << 10


def chain_of(store: kvstore.Store, number: int) -> kvstore.Keys:
    return store.keys(np.full(16 * CHAIN_BLOCKS, number + 1, np.uint32))


def fill(store: kvstore.Store, chains: range, ranks: int = 1) -> None:
    """Matches each chain, as an engine does, and puts the shards of the first `ranks` ranks."""
    payload = np.ones((CHAIN_BLOCKS, *store.spec.block_shape), np.uint8)
    for number in chains:
        chain = chain_of(store, number)
        store.match_prefix(chain, ranks=store.spec.world_size)
        for rank in range(ranks):
            assert store.put(chain.with_rank(rank, store.spec.world_size).array, payload).ok


def peak_heap_bytes(node: NodeProcess, start: Callable[[], object]) -> int:
    """Calls `start` to restart a stopped node, and returns the node's peak heap size meanwhile."""
    stopped, done, peak = node.process, threading.Event(), 0

    def watch() -> None:
        nonlocal peak
        while not done.wait(0.003):
            if node.process is not stopped:
                peak = max(peak, heap_bytes(node))

    watcher = threading.Thread(target=watch)
    watcher.start()
    try:
        start()
    finally:
        done.set()
        watcher.join()
    return max(peak, heap_bytes(node))
