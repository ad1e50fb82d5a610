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
    """What happened to one item of a batch. Absent, empty and failed are three things.

    Its text is its name, "miss". True are OK and EXISTS, which leave nothing to do; the others are
    false.
    """

    OK = 0  # done; the byte count is the block's length
    EXISTS = 1  # put: committed before, by us or another (first writer wins)
    MISS = 2  # not held
    OUT_OF_SPACE = 3  # no room before the deadline, or all in the way is held
    CORRUPT = 4  # a checksum did not match; the block is dropped
    UNAVAILABLE = 5  # the holder could not be asked, or the lease was revoked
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
        """Length of the leading run that is `OK` or `EXISTS`: what a chain can use."""
        bad = np.flatnonzero(self.codes > Status.EXISTS)
        return int(bad[0]) if len(bad) else len(self)

    @property
    def ok(self) -> bool:
        """All of them: every block was read, or is held now, stored by this call or before."""
        return self.blocks == len(self)

    def count(self, status: Status) -> int:
        """How many items have this status."""
        return int(np.count_nonzero(self.codes == status))

    def __repr__(self) -> str:
        counts = ", ".join(f"{self.count(s)} {s}" for s in Status if self.count(s))
        return f"{type(self).__name__}({counts or 'empty'})"


class PutResult(Statuses):
    """What became of each block of a `put`.

    `visible`: a match anywhere finds the blocks now; false while the master does not answer.
    `replicas`: nodes that hold all of them by this call.
    `parent_held`: the block before the first one sent is held (true when nothing was skipped).
    `message`: why blocks found no room, or no time, where there is more to say than their status.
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
        """Blocks this call stored."""
        return self.count(Status.OK)

    def __repr__(self) -> str:
        return super().__repr__() + (f" {self.message}" if self.message else "")


class GetResult(Statuses):
    """What became of each block of a `get` or `read`; `nbytes[i]` bytes of item i were filled."""

    __slots__ = ("nbytes",)

    def __init__(self, codes: bytes, nbytes: bytes) -> None:
        super().__init__(codes)
        self.nbytes: npt.NDArray[np.uint64] = np.frombuffer(nbytes, np.uint64)


@dataclass(frozen=True, slots=True)
class Listed:
    """One block of `store.list()`: key, length in bytes, and text if it has a name."""

    key: BlockKey
    length: int
    text: str | bytes | None
    pinned: bool  # by anybody
    kept: bool  # by `pin(..., keep=True)`: any store may unpin it


@dataclass(frozen=True, slots=True)
class NetworkPath:
    """One of `store.paths()`. Its counts begin anew when the store connects to the node again.

    state: "active"; "standby" while a nearer path is up; "probing" before its first use and after
        one failure; or "down", as are all paths of a cluster's node that does not answer.
    near: why its NIC is preferred: "choice" for one of `nics`, "switch" for the GPU's PCIe switch,
        "socket", or empty.
    """

    node: str
    address: str
    nic: str  # of this host; it is empty until the path has worked
    state: str
    near: str
    sent_bytes: int
    received_bytes: int
    failures: int


@dataclass(frozen=True, slots=True)
class Usage:
    """Memory and counts of a node. Bytes unless said otherwise; counters only grow."""

    blocks: int  # committed blocks of this store's namespace
    bytes: int  # their payload
    version: int  # of the namespace; `clear` raises it
    capacity_bytes: int  # populated so far
    pool_bytes: int  # when fully populated
    free_bytes: int
    taken_bytes: int  # by slots in use, their rounding included
    largest_free_bytes: int  # longest run of free frames
    slots: int  # in use, all namespaces
    granted_blocks: int  # puts under way
    stuck_bytes: int  # of puts that are overdue
    leased_blocks: int
    pinned_blocks: int
    view_bytes: int
    view_bytes_max: int
    requested: int  # blocks asked for by lookups
    hits: int  # and found
    commits: int
    evictions: int
    removals: int
    corrupt: int
    scrubbed: int  # blocks whose bytes were checked in the background
    ssd_capacity_bytes: int  # of the SSD tier; 0: there is none
    ssd_bytes: int  # payload it holds
    ssd_blocks: int
    ssd_admitted_bytes: int  # payload written to it, as the next since the start
    ssd_written_bytes: int  # with what is written again, and rounding
    ssd_read_bytes: int
    ssd_passed_over: int  # blocks evicted unwritten, since the disk was behind
    ssd_refused: int  # blocks evicted unwritten: not admitted, or larger than a region
    ssd_errors: int
    ssd_on: bool  # any of its disks works
    pages: str  # "hugetlb", "transparent huge" or "4 KiB"
    populating: bool
    ssd_disks: int = 0
    ssd_disks_off: int = 0  # failed, or missing since the start
    pins_refused: int = 0  # since their tenant had pinned all that it may
    compacted_bytes: int = (
        0  # moved within DRAM, so that a quota's victims make room for other sizes
    )
    ssd_daily_bytes: int = 0  # written to the SSD tier a day, on average since the start
    kept_blocks: int = 0  # that the node has taken over in DRAM from the process before it
    held_bytes: int = 0  # out of use, since clients of an earlier process may still read or write


def shown_text(text: bytes) -> str | bytes | None:
    """Of a text key, as it was given; None for others."""
    if not text:
        return None
    try:
        return text.decode()
    except UnicodeDecodeError:
        return text
