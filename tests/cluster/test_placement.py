"""Measures the hit ratio lost by splitting one pool over 16 nodes.

A recorded trace is replayed in one process, independent of time. `python
tests/cluster/test_placement.py FOLDER_OF_TRACES` prints the results.
"""

from __future__ import annotations

import sys
from collections import Counter
from collections.abc import Iterable, Sequence
from contextlib import ExitStack
from pathlib import Path

import numpy as np
import pytest

import kvstore
from kvstore import _core
from kvstore.keys import keys_from_ids
from kvstore.replay.replay import ReplayOptions, pool_size
from kvstore.replay.workload import BLOCK_TOKENS, read_trace, summarize
from kvstore.types import Status

SPEC = kvstore.BlockSpec(model="placement", block_tokens=BLOCK_TOKENS, block_bytes=64)
CAPACITY_BLOCKS = 10_000  # This is the total capacity of all nodes.


class Copies:
    """Counts the evictions that remove a block's last replica while a child block is still
    stored.
    """

    def __init__(self) -> None:
        self.evicted_blocks = self.orphaned = 0
        self._copies: Counter[bytes] = Counter()
        self._parent: dict[bytes, bytes] = {}
        self._children: Counter[bytes] = Counter()  # Counts the stored children of each block.

    def stored(self, chain: Sequence[bytes], first: int, statuses: Iterable[Status]) -> None:
        for place, status in enumerate(statuses, first):
            if status is not Status.OK:
                continue
            key = chain[place]
            self._copies[key] += 1
            if self._copies[key] == 1:
                self._parent[key] = chain[place - 1] if place else b""
                self._children[self._parent[key]] += 1

    def evicted(self, keys: Iterable[bytes]) -> None:
        for key in keys:
            self.evicted_blocks += 1
            self._copies[key] -= 1
            if self._copies[key] == 0:
                self._children[self._parent[key]] -= 1
                self.orphaned += self._children[key] > 0


def hit_ratio_over(num_nodes: int, trace: Path) -> tuple[float, float]:
    """Returns a cluster's hit ratio and the fraction of evictions that leave orphaned blocks.

    Clients have no local node. As in the real client, the key of a chain's first new block selects
    the node for all its new blocks.
    """
    rows = list(read_trace(trace))
    summary = summarize(rows)
    options = ReplayOptions(block_bytes=64, capacity_blocks=CAPACITY_BLOCKS // num_nodes)
    size = pool_size(options, summary)
    memory = {"dram": size.dram_bytes, "reserve_blocks": size.reserve_blocks}
    blocks = np.zeros((summary.chain_blocks_max, 64), np.uint8)
    copies, hits = Copies(), 0
    with ExitStack() as stack:
        nodes = [
            stack.enter_context(kvstore.open(SPEC, log_evictions=True, **memory))
            for _ in range(num_nodes)
        ]
        for row in rows:
            keys = keys_from_ids(SPEC, np.array(row.hash_ids, np.uint64))
            held = np.array([node.exists(keys) for node in nodes])
            anywhere = held.any(axis=0)
            run = len(keys) if anywhere.all() else int(np.argmin(anywhere))
            hits += run
            for node, here in zip(nodes, held[:, :run], strict=True):
                if here.any():
                    node.touch(keys[:run])
            if run == len(keys):
                continue
            first = bytes(keys[run])
            described = [(epoch, 1 << 30, "", False) for epoch in range(1, num_nodes + 1)]
            node = nodes[_core.place(first, described, "")[0]]
            copies.stored(list(keys), run, node.put(keys, blocks[run : len(keys)], skip_blocks=run))
            node.settle()
            copies.evicted(node.evicted())
    return hits / summary.blocks, copies.orphaned / copies.evicted_blocks


@pytest.mark.long
@pytest.mark.trace
def test_sixteen_nodes_hit_nearly_as_one_pool_of_their_size(trace_dir: Path) -> None:
    ratio, orphaned = hit_ratio_over(16, trace_dir / "conversation_trace.jsonl.gz")
    assert ratio >= 0.195  # A single pool reaches 0.2116.
    assert orphaned <= 0.02


if __name__ == "__main__":
    for count in (1, 4, 16):
        ratio, orphaned = hit_ratio_over(count, Path(sys.argv[1]) / "conversation_trace.jsonl.gz")
        print(f"{count:>2} nodes: block hit ratio {ratio:.4f}, orphaned by {orphaned:.2%}")
