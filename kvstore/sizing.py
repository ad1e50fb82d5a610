"""Estimates the memory that nodes and masters need in addition to the blocks themselves.

docs/operations.md, `kvstore doctor` and the Helm chart all use these formulas; `python
docs/generate.py` writes the chart's files/sizing.json. tests/cluster/test_sizing.py compares them
with measurements. All sizes are in bytes.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

# NODE_BYTES is a node's fixed memory overhead, for Python, connections, buffers and so on.
NODE_BYTES: Final = 1 << 30
# DISK_BYTES is the DRAM for one disk's read and write buffers, and its journal process (5 MiB).
DISK_BYTES: Final = 512 << 20
# MASTER_BYTES is a master's fixed memory overhead, for Python, gRPC, connections and messages.
MASTER_BYTES: Final = 512 << 20
# A node or client needs RDMA_NIC_BYTES of memory per RDMA NIC, for the queues of two UCX workers.
RDMA_NIC_BYTES: Final = 64 << 20
RDMA_PEER_BYTES: Final = 1 << 20  # Each RDMA peer costs RDMA_PEER_BYTES of host memory per NIC.

# For each block in DRAM, a node keeps this much metadata per TP rank.
DRAM_SHARD_BYTES: Final = 300
# During a warm restart, a node needs an extra MANIFEST_SHARD_BYTES per block and TP rank.
MANIFEST_SHARD_BYTES: Final = 100
# Indexing a block on SSD takes 200 bytes of DRAM per TP rank. We add a margin for malloc.
SSD_SHARD_BYTES: Final = 270
CHECKSUM_BYTES: Final = 4

# INDEX_BLOCK_BYTES is the memory that one block takes in the master's index.
INDEX_BLOCK_BYTES: Final = 112
# The master needs a list for each block with 3 or more locations. This is the list's overhead.
LIST_BYTES: Final = 16
LISTED_SHARD_BYTES: Final = 8
# Adaptive eviction adds this many bytes of metadata per block on a master or a standalone node.
PLAN_BLOCK_BYTES: Final = 170

PAGE_BYTES: Final = 4096
HUGE_PAGE_BYTES: Final = 2 << 20
PAGE_ENTRY_BYTES: Final = 8  # Page table entries have the same size on the host and on a GPU.
# NVIDIA's driver uses at least DRIVER_PAGE_BYTES of memory for each page-locked 4 KiB page.
DRIVER_PAGE_BYTES: Final = 32


@dataclass(frozen=True, slots=True)
class BlockShape:
    """Describes a block for the memory estimates. A block has one shard per tensor-parallel rank.
    `checksums` is the number of checksums in each shard.
    """

    shard_bytes: int
    checksums: int
    ranks: int


def reference_shape(block_tokens: int = 16) -> BlockShape:
    """Returns the block shape of 16-bit Llama-70B at TP 8: 80 layers, and one KV head of dimension
    128 per rank.
    """
    return BlockShape(block_tokens * 160 * 128 * 2, checksums=160, ranks=8)


def page_table_bytes(pool_bytes: int, page_bytes: int = PAGE_BYTES) -> int:
    """Returns the size of the page tables in each process that maps the whole pool."""
    return pool_bytes // page_bytes * PAGE_ENTRY_BYTES


def dram_bookkeeping_bytes(shape: BlockShape, pool_bytes: int, *, kept: bool = True) -> int:
    """Returns the size of a node's block metadata when its pool is full. If `kept` is true, this
    includes the copy of the metadata that a warm restart needs.
    """
    checksums = CHECKSUM_BYTES * shape.checksums
    manifest = MANIFEST_SHARD_BYTES + checksums if kept else 0
    return pool_bytes // shape.shard_bytes * (DRAM_SHARD_BYTES + checksums + manifest)


def ssd_bookkeeping_bytes(shape: BlockShape, ssd_bytes: int) -> int:
    """Returns the DRAM that a node needs to index its blocks on SSD, including during startup."""
    return _on_ssd(shape, ssd_bytes) * SSD_SHARD_BYTES


def node_bytes(shape: BlockShape, pool_bytes: int, ssd_bytes: int = 0, disks: int = 0) -> int:
    """Returns the memory that a node needs in addition to its pool, assuming 4 KiB pages."""
    fixed = NODE_BYTES + disks * DISK_BYTES + page_table_bytes(pool_bytes)
    return (
        fixed + dram_bookkeeping_bytes(shape, pool_bytes) + ssd_bookkeeping_bytes(shape, ssd_bytes)
    )


def index_bytes(
    shape: BlockShape, pool_bytes: int, ssd_bytes: int = 0, *, adaptive: bool = True
) -> int:
    """Returns an upper bound on the memory that a master needs to index one full node."""
    each = INDEX_BLOCK_BYTES
    if adaptive:
        each += PLAN_BLOCK_BYTES
    if shape.ranks > 2:
        each += LIST_BYTES + LISTED_SHARD_BYTES * shape.ranks
    return (pool_bytes // shape.shard_bytes + _on_ssd(shape, ssd_bytes)) // shape.ranks * each


def _on_ssd(shape: BlockShape, ssd_bytes: int) -> int:
    """Returns how many per-rank blocks fit on the SSD, each padded to whole 4 KiB pages."""
    return ssd_bytes // (shape.shard_bytes + -shape.shard_bytes % PAGE_BYTES)
