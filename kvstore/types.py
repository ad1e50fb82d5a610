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
    """The 32-byte key of one block. Each element of a `Keys` object is a BlockKey.

    The store uses a BlockKey as it is. If you pass ordinary bytes as a key, they are hashed first.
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

    OK = 0  # The operation succeeded. After a get, `nbytes` gives the block's length.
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
    """The result of a `put`. It acts as a sequence with one `Status` per block.

    visible: True if all clients can now find the blocks. It is False if no master is reachable.
    replicas: how many nodes have confirmed each block. It is 0 if any block failed.
    parent_held: normally True. It is False if you skipped a prefix with `skip_blocks`, but the last
        block of that prefix is not cached.
    message: any further details on why the put ran out of space or time.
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
        num_held = codes.count(Status.OK) + codes.count(Status.EXISTS)
        self.replicas = replicas if num_held == len(codes) else 0

    @property
    def stored(self) -> int:
        """Returns how many blocks this call stored, excluding those that were already cached."""
        return self.count(Status.OK)

    def __repr__(self) -> str:
        return super().__repr__() + (f" {self.message}" if self.message else "")


class GetResult(Statuses):
    """The result of a `get` or `read`. It acts as a sequence with one `Status` per block.
    `nbytes[i]` is the number of bytes that were read for block i.
    """

    __slots__ = ("nbytes",)

    def __init__(self, codes: bytes, nbytes: bytes) -> None:
        super().__init__(codes)
        self.nbytes: npt.NDArray[np.uint64] = np.frombuffer(nbytes, np.uint64)


@dataclass(frozen=True, slots=True)
class Listed:
    """Describes one block in the result of `store.list()`."""

    key: BlockKey  # `key` can be passed to calls such as `get` and `remove`.
    length: int  # `length` is the block's size in bytes.
    text: str | bytes | None  # `text` is the string that was used as the block's key, if any.
    pinned: bool  # If true, at least one client has pinned the block.
    kept: bool  # If true, the block has a pin that outlives its client (`pin(keep=True)`).


@dataclass(frozen=True, slots=True)
class NetworkPath:
    """Describes one network path, which leads from a local NIC to one of a node's addresses.
    `store.paths()` lists them. The counters reset when the store reconnects.

    state: "active", "standby" (a preferred path is up), "probing" (not used yet, or failed once) or
        "down" (the path or its node does not respond).
    near: why this NIC is preferred, if it is. "choice" means that the `nics` option names it.
        "switch", "bus" and "socket" mean that it shares the GPU's PCIe switch, root bus or CPU
        socket.
    """

    node: str  # `node` is the address that identifies the node in the cluster.
    address: str  # `address` is the remote end of the path. A node can have several addresses.
    nic: str  # `nic` names the local NIC. It may be empty until a transfer has succeeded.
    state: str
    near: str
    sent_bytes: int  # `sent_bytes` counts the bytes sent to the node over this network path.
    received_bytes: int  # `received_bytes` counts the bytes received over this network path.
    failures: int  # `failures` counts how many times this network path has failed.


@dataclass(frozen=True, slots=True)
class Usage:
    """Reports a node's memory use and event counters. The counters never decrease. A cluster
    reports the sum over the nodes that are currently reachable, but the maximum for `version` and
    `largest_free_bytes`.
    """

    blocks: int  # `blocks` is the number of blocks that the client's namespace has in DRAM.
    bytes: int  # `bytes` is the size of the namespace's blocks in DRAM, without padding.
    version: int  # `version` goes up each time `clear()` empties the namespace.
    capacity_bytes: int  # `capacity_bytes` is the part of the DRAM pool that is ready for use.
    pool_bytes: int  # `pool_bytes` is the full size of the DRAM pool.
    free_bytes: int  # `free_bytes` is the free DRAM: `capacity_bytes` minus `taken_bytes`.
    taken_bytes: int  # `taken_bytes` is the DRAM that all blocks occupy, including padding.
    largest_free_bytes: int  # `largest_free_bytes` is the largest contiguous free space in DRAM.
    slots: int  # Each block in DRAM occupies one slot. This count covers all namespaces.
    granted_blocks: int  # `granted_blocks` is the number of blocks that puts are still writing.
    stuck_bytes: int  # `stuck_bytes` is the DRAM that is still reserved for timed-out puts.
    leased_blocks: int  # `leased_blocks` is the number of blocks that readers hold leases on.
    pinned_blocks: int  # `pinned_blocks` is the number of blocks pinned against eviction.
    view_bytes: int  # `view_bytes` is the DRAM that clients hold for zero-copy reads.
    view_bytes_max: int  # `view_bytes_max` limits the DRAM that clients hold for zero-copy reads.
    requested: int  # `requested` counts the blocks that lookups have asked for.
    hits: int  # `hits` counts the blocks that lookups have found.
    commits: int  # `commits` counts the blocks that have been stored.
    evictions: int  # `evictions` counts the blocks evicted from DRAM, even if they moved to SSD.
    removals: int  # `removals` counts the blocks that were removed on request.
    corrupt: int  # `corrupt` counts the blocks that failed a checksum.
    scrubbed: int  # `scrubbed` counts the blocks whose checksums were verified in the background.
    ssd_capacity_bytes: int  # `ssd_capacity_bytes` is the SSD tier's size, or 0 without an SSD.
    ssd_bytes: int  # `ssd_bytes` is the size of the blocks now on SSD, without padding.
    ssd_blocks: int  # `ssd_blocks` is the number of blocks now on SSD.
    ssd_admitted_bytes: int  # `ssd_admitted_bytes` counts bytes written to SSD, without padding.
    ssd_written_bytes: int  # This field counts all writes to SSD, with padding and compaction.
    ssd_read_bytes: int  # `ssd_read_bytes` counts the bytes read from SSD.
    ssd_passed_over: int  # This field counts blocks that were dropped because the SSD was too busy.
    ssd_refused: int  # This field counts blocks rejected by the SSD's limits or admission policy.
    ssd_errors: int  # `ssd_errors` counts the SSD tier's I/O errors.
    ssd_on: bool  # If true, at least one disk of the SSD tier works.
    pages: str  # The DRAM pool's page type is "hugetlb", "transparent huge" or "4 KiB".
    populating: bool  # If true, the DRAM pool is still being allocated.
    ssd_disks: int = 0  # `ssd_disks` is the number of disks in the SSD tier.
    ssd_disks_off: int = 0  # `ssd_disks_off` counts disks that failed or were missing at startup.
    pins_refused: int = 0  # `pins_refused` counts attempts to pin more than a tenant is allowed.
    compacted_bytes: int = 0  # `compacted_bytes` counts the bytes moved to defragment DRAM.
    ssd_daily_bytes: int = 0  # `ssd_daily_bytes` is the average amount written to SSD per day.
    kept_blocks: int = 0  # `kept_blocks` counts the DRAM blocks that survived the node's restart.
    held_bytes: int = 0  # This DRAM is held for clients that were using it when the node restarted.


def shown_text(text: bytes) -> str | bytes | None:
    """Decodes a key's text. Returns None if it is empty, or the raw bytes if it is not UTF-8."""
    if not text:
        return None
    try:
        return text.decode()
    except UnicodeDecodeError:
        return text
