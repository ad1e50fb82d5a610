"""Defines the values that a store's calls return."""

from __future__ import annotations

import enum
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final

import numpy as np
import numpy.typing as npt

from kvstore.errors import InvalidArgument

KEY_BYTES: Final = 32


class BlockKey(bytes):
    """A single 32-byte key, obtained by indexing or iterating over `Keys`. `Store` methods hash
    plain bytes to make a key, but use a BlockKey unchanged.
    """

    __slots__ = ()

    def __new__(cls, key: bytes) -> BlockKey:  # noqa: PYI034 - Self needs Python 3.11
        """Raises InvalidArgument unless `key` is 32 bytes."""
        if not isinstance(key, bytes) or len(key) != KEY_BYTES:
            raise InvalidArgument(f"a key is {KEY_BYTES} bytes, not {key!r}")
        return super().__new__(cls, key)

    def __repr__(self) -> str:
        return f"BlockKey({self.hex()})"


class Status(enum.IntEnum):
    """The outcome for one block of a batch. Only OK and EXISTS are truthy. `str()` gives the name
    in lower case, such as "miss".
    """

    OK = 0  # The operation succeeded, and the byte count is the block's length.
    EXISTS = 1  # A put found the block already cached; the first writer wins.
    MISS = 2  # The block is not cached.
    OUT_OF_SPACE = 3  # The store is full, and no block could be evicted in time.
    CORRUPT = 4  # A checksum did not match, and the block is dropped.
    UNAVAILABLE = 5  # The node could not be reached, or the lease was revoked.
    TIMED_OUT = 6  # The deadline passed before the block was transferred.
    CANCELLED = 7  # The caller cancelled the transfer.
    OUTCOME_UNKNOWN = 8  # The reply was lost, so the operation may or may not have happened.
    STALE = 9  # The namespace was cleared during the operation.

    def __bool__(self) -> bool:
        return self in (Status.OK, Status.EXISTS)

    def __str__(self) -> str:
        return self.name.lower()

    def __format__(self, format_spec: str) -> str:
        return format(str(self), format_spec)


class Statuses:
    """Holds one `Status` per block of a batch, in order. `bool()` raises TypeError; use `ok`."""

    __slots__ = ("codes",)

    def __init__(self, codes: bytes) -> None:
        self.codes: npt.NDArray[np.uint8] = np.frombuffer(codes, np.uint8)

    def __len__(self) -> int:
        return len(self.codes)

    def __getitem__(self, index: int) -> Status:
        return Status(int(self.codes[index]))

    def __iter__(self) -> Iterator[Status]:
        return (Status(int(code)) for code in self.codes)

    def __bool__(self) -> bool:
        raise TypeError(
            f"a {type(self).__name__} is not true or false: use .ok (all) or .blocks (leading run)"
        )

    @property
    def blocks(self) -> int:
        """Returns the length of the prefix whose blocks are all `OK` or `EXISTS`."""
        bad = np.flatnonzero(self.codes > Status.EXISTS)
        return int(bad[0]) if len(bad) else len(self)

    @property
    def ok(self) -> bool:
        """Returns whether every block is `OK` or `EXISTS`."""
        return self.blocks == len(self)

    def count(self, status: Status) -> int:
        """Returns how many blocks have this status."""
        return int(np.count_nonzero(self.codes == status))

    def __repr__(self) -> str:
        counts = ", ".join(f"{self.count(s)} {s}" for s in Status if self.count(s))
        return f"{type(self).__name__}({counts or 'empty'})"


class PutResult(Statuses):
    """The `Status` of each block of a `put`, by index or iteration.

    visible: whether all clients can now find the blocks. It is false while no master answers.
    replicas: how many nodes hold all the blocks after this call.
    parent_held: whether the last block skipped by `skip_blocks` is cached; true if none was
        skipped.
    message: why blocks found no space or timed out, if their status does not say it all.
    """

    __slots__ = ("message", "parent_held", "replicas", "visible")

    def __init__(
        self,
        codes: bytes,
        parent_held: bool,
        message: str,
        visible: bool = True,
        replicas: int = 1,
    ) -> None:
        super().__init__(codes)
        self.parent_held = parent_held
        self.message = message
        self.visible = visible
        self.replicas = replicas

    @property
    def stored(self) -> int:
        """Returns how many blocks this call stored, excluding those that were already cached."""
        return self.count(Status.OK)

    def __repr__(self) -> str:
        return super().__repr__() + (f" {self.message}" if self.message else "")


class GetResult(Statuses):
    """The `Status` of each block of a `get` or `read`, by index or iteration. `nbytes[i]` bytes of
    target i were filled.
    """

    __slots__ = ("nbytes",)

    def __init__(self, codes: bytes, nbytes: bytes) -> None:
        super().__init__(codes)
        self.nbytes: npt.NDArray[np.uint64] = np.frombuffer(nbytes, np.uint64)


@dataclass(frozen=True, slots=True)
class Listed:
    """Describes one block in the result of `store.list()`."""

    key: BlockKey  # This is the block's key.
    length: int  # The block has this many bytes.
    text: str | bytes | None  # This is the block's string key, or None if it has none.
    pinned: bool  # If true, at least one client has pinned the block.
    kept: bool  # If true, the block has a persistent pin (`keep=True`).


@dataclass(frozen=True, slots=True)
class NetworkPath:
    """Describes one path of `store.paths()`. Its counters reset when the store reconnects.

    state: "active", "standby" (a preferred path is up), "probing" (not used yet, or failed once) or
        "down" (the path or its node does not respond).
    near: why this NIC is preferred, if it is. "choice" means that the `nics` option names it.
        "switch", "bus" and "socket" mean that it shares the GPU's PCIe switch, root bus or CPU
        socket.
    """

    node: str  # This is the address that identifies the node in the cluster.
    address: str  # This is the remote address that the path connects to.
    nic: str  # This is the local NIC; it may be empty until the path's first successful use.
    state: str
    near: str
    sent_bytes: int  # This many bytes were sent over the path.
    received_bytes: int  # This many bytes were received over the path.
    failures: int  # The path has failed this many times.


@dataclass(frozen=True, slots=True)
class Usage:
    """A node's memory use and counters. Counters only grow."""

    blocks: int  # This store's namespace has this many committed blocks.
    bytes: int  # The namespace's committed blocks have this many payload bytes.
    version: int  # This is the namespace's version, which `clear()` increments.
    capacity_bytes: int  # This much of the DRAM pool has been allocated so far.
    pool_bytes: int  # This is the full size of the DRAM pool.
    free_bytes: int  # This much of the DRAM pool is free.
    taken_bytes: int  # The slots in use occupy this much DRAM, including padding.
    largest_free_bytes: int  # The largest contiguous free space has this size.
    slots: int  # This many slots are in use across all namespaces.
    granted_blocks: int  # This many blocks are reserved for puts in progress.
    stuck_bytes: int  # Puts that have timed out still occupy this many bytes.
    leased_blocks: int  # Readers hold leases on this many blocks.
    pinned_blocks: int  # This many blocks are pinned against eviction.
    view_bytes: int  # Zero-copy views hold this much DRAM.
    view_bytes_max: int  # Zero-copy views may hold at most this much DRAM.
    requested: int  # Lookups have asked for this many blocks.
    hits: int  # Lookups have found this many blocks.
    commits: int  # This many blocks were stored.
    evictions: int  # This many blocks were evicted.
    removals: int  # This many blocks were removed on request.
    corrupt: int  # This many blocks failed a checksum.
    scrubbed: int  # This many blocks were verified in the background.
    ssd_capacity_bytes: int  # The SSD tier has this size; 0 means that there is none.
    ssd_bytes: int  # The SSD tier holds this many payload bytes.
    ssd_blocks: int  # The SSD tier holds this many blocks.
    ssd_admitted_bytes: int  # This much payload was written to the SSD tier since the start.
    ssd_written_bytes: int  # This is `ssd_admitted_bytes` with each block rounded up to 4 KiB.
    ssd_read_bytes: int  # This many bytes were read from the SSD tier.
    ssd_passed_over: int  # This many evicted blocks were dropped because the SSD was too slow.
    ssd_refused: int  # This many evicted blocks were not admitted to the SSD (policy or size).
    ssd_errors: int  # The SSD tier has had this many I/O errors.
    ssd_on: bool  # If true, at least one disk of the SSD tier works.
    pages: str  # The pool's pages are "hugetlb", "transparent huge" or "4 KiB".
    populating: bool  # If true, the DRAM pool is still being allocated.
    ssd_disks: int = 0  # The SSD tier has this many disks.
    ssd_disks_off: int = 0  # This many disks have failed, or were missing at the start.
    pins_refused: int = 0  # This many pins were refused because their tenant was at its limit.
    compacted_bytes: int = 0  # This many bytes were moved to defragment the DRAM pool.
    ssd_daily_bytes: int = 0  # On average, the SSD tier has written this much per day.
    kept_blocks: int = 0  # This many blocks in DRAM survived a warm restart.
    held_bytes: int = 0  # After a warm restart, old clients may still be using this much DRAM.


def shown_text(text: bytes) -> str | bytes | None:
    """Returns a block's name as str, as bytes if it is not UTF-8, or None if there is no name."""
    if not text:
        return None
    try:
        return text.decode()
    except UnicodeDecodeError:
        return text
