"""Values a caller gets back."""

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
    """One key, 32 bytes, as indexing or iterating `Keys` gives it.

    A sequence of these is taken wherever keys are; plain bytes are names.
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
    """The outcome for one block of a batch.

    Its `str` is its name in lower case, such as "miss". OK and EXISTS are true, and the others
    false.
    """

    OK = 0  # done; the byte count is the block's length
    EXISTS = 1  # put: the block was cached already (the first writer wins)
    MISS = 2  # the block is not cached
    OUT_OF_SPACE = 3  # no space became free in time, or the rest is pinned or leased
    CORRUPT = 4  # a checksum did not match; the block is dropped
    UNAVAILABLE = 5  # the node could not be reached, or the lease was revoked
    TIMED_OUT = 6  # the deadline passed first
    CANCELLED = 7  # the caller cancelled
    OUTCOME_UNKNOWN = 8  # the reply was lost; it may have happened
    STALE = 9  # the namespace was cleared meanwhile

    def __bool__(self) -> bool:
        return self in (Status.OK, Status.EXISTS)

    def __str__(self) -> str:
        return self.name.lower()

    def __format__(self, format_spec: str) -> str:
        return format(str(self), format_spec)


class Statuses:
    """The statuses of a batch, one per item, in order. Not true or false: ask for `ok`."""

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
        """The length of the prefix whose blocks are all `OK` or `EXISTS`."""
        bad = np.flatnonzero(self.codes > Status.EXISTS)
        return int(bad[0]) if len(bad) else len(self)

    @property
    def ok(self) -> bool:
        """Whether every block is `OK` or `EXISTS`."""
        return self.blocks == len(self)

    def count(self, status: Status) -> int:
        """How many items have this status."""
        return int(np.count_nonzero(self.codes == status))

    def __repr__(self) -> str:
        counts = ", ".join(f"{self.count(s)} {s}" for s in Status if self.count(s))
        return f"{type(self).__name__}({counts or 'empty'})"


class PutResult(Statuses):
    """The `Status` of each block of a `put`, by index or iteration.

    visible: every client's match finds the blocks now. It is false while no master answers.
    replicas: how many nodes hold all the blocks after this call.
    parent_held: the block before the first one sent is cached, or nothing was skipped.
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
        """How many blocks this call has stored."""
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
    """One block of `store.list()`: key, length in bytes, and text if it has a name."""

    key: BlockKey  # its key
    length: int  # its size in bytes
    text: str | bytes | None  # its name, if it was put under one
    pinned: bool  # whether any client has pinned it
    kept: bool  # whether it has a `pin(..., keep=True)`, which any client may end


@dataclass(frozen=True, slots=True)
class NetworkPath:
    """One of `store.paths()`. Its counts begin anew when the store connects to the node again.

    state: "active"; "standby" while a nearer path is up; "probing" before its first use and after
        one failure; or "down", as are all paths of a cluster's node that does not answer.
    near: why its NIC is preferred: "choice" for one of `nics`, "switch" for the GPU's PCIe switch,
        "bus" for its root bus, "socket", or empty.
    """

    node: str  # the node's address in the cluster
    address: str  # the node's address on this path
    nic: str  # the local NIC; it may be empty until the path has worked
    state: str
    near: str
    sent_bytes: int  # the bytes sent over it
    received_bytes: int  # the bytes received over it
    failures: int  # how often it has failed


@dataclass(frozen=True, slots=True)
class Usage:
    """A node's memory use and counters. Counters only grow."""

    blocks: int  # committed blocks of this store's namespace
    bytes: int  # the payload of these blocks
    version: int  # the namespace's version, which `clear` raises
    capacity_bytes: int  # the DRAM that is populated so far
    pool_bytes: int  # the DRAM once it is fully populated
    free_bytes: int  # the DRAM that is free
    taken_bytes: int  # the DRAM of the slots in use, with their rounding
    largest_free_bytes: int  # the largest contiguous free space
    slots: int  # the slots in use, of all namespaces
    granted_blocks: int  # blocks that are reserved for puts under way
    stuck_bytes: int  # the space reserved for puts that are overdue
    leased_blocks: int  # blocks that readers have leased
    pinned_blocks: int  # blocks that are pinned
    view_bytes: int  # the DRAM that zero-copy views hold
    view_bytes_max: int  # the most that they may hold
    requested: int  # blocks that were looked up
    hits: int  # blocks that lookups have found
    commits: int  # blocks that were stored
    evictions: int  # blocks that were evicted
    removals: int  # blocks that were removed
    corrupt: int  # blocks that have failed a checksum
    scrubbed: int  # blocks whose bytes were checked in the background
    ssd_capacity_bytes: int  # the SSD tier's size, or 0 without one
    ssd_bytes: int  # the payload on the SSD tier
    ssd_blocks: int  # the blocks on the SSD tier
    ssd_admitted_bytes: int  # the payload written to it since the start
    ssd_written_bytes: int  # the same, rounded to 4 KiB a block
    ssd_read_bytes: int  # the bytes read from it
    ssd_passed_over: int  # blocks evicted unwritten, since the disk was behind
    ssd_refused: int  # blocks evicted unwritten: not admitted, or larger than a region
    ssd_errors: int  # its I/O errors
    ssd_on: bool  # whether any of its disks works
    pages: str  # "hugetlb", "transparent huge" or "4 KiB"
    populating: bool  # whether the pool is still being populated
    ssd_disks: int = 0  # the SSD tier's disks
    ssd_disks_off: int = 0  # disks that have failed, or are missing since the start
    pins_refused: int = 0  # pins refused because their tenant was at its limit
    compacted_bytes: int = 0  # bytes moved within DRAM to free space for other block sizes
    ssd_daily_bytes: int = 0  # the SSD tier's mean writes per day since the start
    kept_blocks: int = 0  # blocks in DRAM that were taken over at a restart
    held_bytes: int = 0  # DRAM out of use while clients from before a restart may access it


def shown_text(text: bytes) -> str | bytes | None:
    """Of a text key, as it was given; None for others."""
    if not text:
        return None
    try:
        return text.decode()
    except UnicodeDecodeError:
        return text
