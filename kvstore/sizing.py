"""The memory that nodes and masters need beside the blocks themselves.

This is the one formula behind docs/operations.md, `kvstore doctor` and the Helm chart, whose
files/sizing.json `python docs/generate.py` writes. tests/cluster/test_sizing.py holds it against
measurements. All sizes are in bytes.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

# Python, named chains, the logs of changes, connections and the SSD's read buffers.
NODE_BYTES: Final = 1 << 30
DISK_BYTES: Final = 512 << 20  # for each disk: regions that are not written yet, and reads
MASTER_BYTES: Final = 512 << 20  # Python, gRPC, connections, and the reports under way
# A node or a client over UCX keeps these for each RDMA NIC.
RDMA_NIC_BYTES: Final = 64 << 20  # its two workers' queues
RDMA_PEER_BYTES: Final = 1 << 20  # for each process that it is connected to

# A node keeps these for each shard.
DRAM_SHARD_BYTES: Final = 300  # its entry, its slot's header and its place in the eviction order
MANIFEST_SHARD_BYTES: Final = 100  # while a kept pool changes hands
SSD_SHARD_BYTES: Final = 270  # 200 after a start, whose index nodes malloc does not give back
CHECKSUM_BYTES: Final = 4  # in each of those three

# A master keeps these for each block.
INDEX_BLOCK_BYTES: Final = 112  # with up to two replicas of shards, and why another block has gone
LIST_BYTES: Final = 16  # for more of them
LISTED_SHARD_BYTES: Final = 8
PLAN_BLOCK_BYTES: Final = 170  # under `adaptive`, also on a node without a master

PAGE_BYTES: Final = 4096
HUGE_PAGE_BYTES: Final = 2 << 20
PAGE_ENTRY_BYTES: Final = 8  # of a page table, on the host and on a GPU
DRIVER_PAGE_BYTES: Final = 32  # that NVIDIA's driver keeps for each pinned 4 KiB, at least


@dataclass(frozen=True, slots=True)
class BlockShape:
    """A block has a shard for each rank, and a shard has a checksum for each layer's K and V."""

    shard_bytes: int
    checksums: int
    ranks: int


def reference_shape(block_tokens: int = 16) -> BlockShape:
    """Llama-70B in 16 bits at TP 8: 80 layers, and one head of 128 on each rank."""
    return BlockShape(block_tokens * 160 * 128 * 2, checksums=160, ranks=8)


def page_table_bytes(pool_bytes: int, page_bytes: int = PAGE_BYTES) -> int:
    """For each process that maps all of a pool."""
    return pool_bytes // page_bytes * PAGE_ENTRY_BYTES


def dram_bookkeeping_bytes(shape: BlockShape, pool_bytes: int, *, kept: bool = True) -> int:
    """For a full pool. One that is `kept` over a restart has a manifest meanwhile."""
    checksums = CHECKSUM_BYTES * shape.checksums
    manifest = MANIFEST_SHARD_BYTES + checksums if kept else 0
    return pool_bytes // shape.shard_bytes * (DRAM_SHARD_BYTES + checksums + manifest)


def ssd_bookkeeping_bytes(shape: BlockShape, ssd_bytes: int) -> int:
    """For full disks of this size in all. It holds during a start too."""
    return _on_ssd(shape, ssd_bytes) * (SSD_SHARD_BYTES + CHECKSUM_BYTES * shape.checksums)


def node_bytes(shape: BlockShape, pool_bytes: int, ssd_bytes: int = 0, disks: int = 0) -> int:
    """What a node needs beside its pool, with page tables for small pages."""
    fixed = NODE_BYTES + disks * DISK_BYTES + page_table_bytes(pool_bytes)
    return (
        fixed + dram_bookkeeping_bytes(shape, pool_bytes) + ssd_bookkeeping_bytes(shape, ssd_bytes)
    )


def index_bytes(
    shape: BlockShape, pool_bytes: int, ssd_bytes: int = 0, *, adaptive: bool = True
) -> int:
    """What a full node adds to each master. Replicas cost less than other blocks."""
    each = INDEX_BLOCK_BYTES
    if adaptive:
        each += PLAN_BLOCK_BYTES
    if shape.ranks > 2:
        each += LIST_BYTES + LISTED_SHARD_BYTES * shape.ranks
    return (pool_bytes // shape.shard_bytes + _on_ssd(shape, ssd_bytes)) // shape.ranks * each


def _on_ssd(shape: BlockShape, ssd_bytes: int) -> int:
    """Shards begin at whole pages there."""
    return ssd_bytes // (shape.shard_bytes + -shape.shard_bytes % PAGE_BYTES)
