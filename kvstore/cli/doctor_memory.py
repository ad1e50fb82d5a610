"""The memory checks of `kvstore doctor`: capacity, page size, lock limit and NUMA layout."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final, Literal

from kvstore import _core, sizing
from kvstore.config import size_text

NO_LIMIT: Final = 2**64 - 1
EXAMPLE_BYTES: Final = 100 << 30
TIB: Final = 1 << 40
# Besides its pool and page tables, a store needs this much free host memory at startup.
SPARE_BYTES: Final = 64 << 20


@dataclass(frozen=True, slots=True)
class Finding:
    """The result of one check of `kvstore doctor`.

    `state` is "ok", "note" or "broken". A note means that something could work better, or that an
    optional feature is missing.
    """

    about: str
    state: Literal["ok", "note", "broken"]
    found: str
    advice: str = ""  # The advice explains the finding and says what to do about it.


def examine_memory(dram_bytes: int | None, ranks: int, root: str = "") -> Iterator[Finding]:
    """Checks whether the host's memory suits a pool of `dram_bytes` (default: `EXAMPLE_BYTES`).

    Tests put a fake /proc and /sys under `root`.
    """
    host = _core.host_memory(root)
    in_huge_pages = host["huge_bytes"] >= (dram_bytes or EXAMPLE_BYTES)
    yield Finding("memory", "ok", host["words"])
    yield _pages(host, in_huge_pages)
    yield _sizing(host, dram_bytes, ranks, in_huge_pages)
    yield _locked_memory(host["lockable"])
    yield _numa(host["sockets"])


def _pages(host: _core.HostMemory, in_huge_pages: bool) -> Finding:
    huge = f"hugetlb for a pool up to {size_text(host['huge_bytes'])}"
    if in_huge_pages:
        return Finding("pages", "ok", huge)
    smaller = f"; {huge}" if host["huge_bytes"] else ""
    if host["transparent_huge"]:
        return Finding("pages", "ok", f"transparent huge{smaller}")
    return Finding(
        "pages",
        "note",
        f"4 KiB{smaller}",
        "Huge pages make copies faster and page tables smaller. As root: echo advise > "
        "/sys/kernel/mm/transparent_hugepage/shmem_enabled, or reserve the pool's size by "
        "vm.nr_hugepages.",
    )


def _sizing(
    host: _core.HostMemory, dram_bytes: int | None, ranks: int, in_huge_pages: bool
) -> Finding:
    pool = dram_bytes or EXAMPLE_BYTES
    # Ignore transparent huge pages, because the kernel might not grant them.
    tables = sizing.page_table_bytes(
        pool, sizing.HUGE_PAGE_BYTES if in_huge_pages else sizing.PAGE_BYTES
    )
    driver = pool // sizing.PAGE_BYTES * sizing.DRIVER_PAGE_BYTES
    beside = tables * (ranks + 1) + driver * ranks
    shape = sizing.reference_shape()
    bookkeeping = sizing.dram_bookkeeping_bytes(shape, pool)
    found = (
        f"a pool of {size_text(pool)} with {ranks} GPU rank{'s' * (ranks != 1)} costs "
        f"{size_text(beside)} of kernel memory: {size_text(tables)} of page tables in the node and "
        f"in each rank, and {size_text(driver)} in the driver for each rank. Each GPU gives up to "
        f"{size_text(sizing.page_table_bytes(pool))} for its own page tables. With shards of "
        f"{size_text(shape.shard_bytes)} (a 70B model at TP {shape.ranks}), the node keeps "
        f"{size_text(bookkeeping)} of bookkeeping, and "
        f"{size_text(sizing.ssd_bookkeeping_bytes(shape, TIB))} for each TiB of SSD. Each master "
        f"keeps up to {size_text(sizing.index_bytes(shape, pool))} for this pool, and "
        f"{size_text(sizing.index_bytes(shape, 0, TIB))} for each TiB of SSD"
    )
    needed = beside + bookkeeping + (0 if in_huge_pages else pool + SPARE_BYTES)
    if dram_bytes is None:
        return Finding(
            "sizing", "ok", f"for example, {found}", "To check your own pool: --dram SIZE"
        )
    if needed <= host["available"]:
        return Finding("sizing", "ok", found)
    advice = (
        f"That needs {size_text(needed)}, and {size_text(host['available'])} are available. "
        "Choose a smaller pool, or raise the limit."
    )
    return Finding("sizing", "broken", found, advice)


def _locked_memory(lockable: int) -> Finding:
    if lockable == NO_LIMIT:
        return Finding("locked memory", "ok", "no limit")
    return Finding(
        "locked memory",
        "note",
        f"{size_text(lockable)} at most",
        "A larger pool cannot be locked (lock_memory) or registered for RDMA. Raise the limit by "
        "ulimit -l or LimitMEMLOCK= in a systemd unit, or give a container --cap-add IPC_LOCK.",
    )


def _numa(sockets: list[int]) -> Finding:
    if len(sockets) < 2:
        return Finding("NUMA", "ok", "this process may use the memory of one socket")
    nodes = ",".join(map(str, sockets))
    return Finding(
        "NUMA",
        "ok",
        f"a pool is interleaved over the nodes {nodes}, unless numactl or --numa says otherwise",
        "Run one kvstore node on this host: placement knows hosts, not sockets.",
    )
