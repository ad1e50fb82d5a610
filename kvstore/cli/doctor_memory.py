"""The lines of `kvstore doctor` about memory: how much there is, of which kind, and where."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final, Literal

from kvstore import _core
from kvstore.config import size_text

NO_LIMIT: Final = 2**64 - 1
EXAMPLE_BYTES: Final = 100 << 30
SPARE_BYTES: Final = 64 << 20  # that a store leaves free at its start
PAGE_BYTES: Final = 4096
HUGE_PAGE_BYTES: Final = 2 << 20
ENTRY_BYTES: Final = 8  # of a page table, on the host and on a GPU
DRIVER_BYTES: Final = 32  # that NVIDIA's driver keeps for each pinned 4 KiB, at least


@dataclass(frozen=True, slots=True)
class Finding:
    """One line. note: it works, and could be better, or is not there and need not be."""

    about: str
    state: Literal["ok", "note", "broken"]
    found: str
    advice: str = ""  # what it means and what to do


def examine_memory(dram_bytes: int | None, ranks: int, root: str = "") -> Iterator[Finding]:
    """For a pool of this size, if one is planned. Tests make up /proc and /sys below `root`."""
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
    # Transparent huge pages count as small ones: the kernel may have none to give.
    tables = pool // (HUGE_PAGE_BYTES if in_huge_pages else PAGE_BYTES) * ENTRY_BYTES
    driver = pool // PAGE_BYTES * DRIVER_BYTES
    beside = tables * (ranks + 1) + driver * ranks
    found = (
        f"a pool of {size_text(pool)} with {ranks} GPU rank{'s' * (ranks != 1)} costs "
        f"{size_text(beside)} of kernel memory: {size_text(tables)} of page tables in the node and "
        f"in each rank, and {size_text(driver)} in the driver for each rank. Each GPU gives up to "
        f"{size_text(pool // PAGE_BYTES * ENTRY_BYTES)} for its own page tables"
    )
    needed = beside + (0 if in_huge_pages else pool + SPARE_BYTES)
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
