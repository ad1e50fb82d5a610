"""Defines the status codes and value types of Mooncake's Python store API."""

from __future__ import annotations

import ctypes
import enum
import mmap
from dataclasses import dataclass, field
from typing import Final

OK: Final = 0
NO_SPACE: Final = -200
INVALID: Final = -600
NOT_FOUND: Final = -704
EXISTS: Final = -705
TRANSFER_FAILED: Final = -800
CORRUPT: Final = -801
UNAVAILABLE: Final = -900
TIMED_OUT: Final = -901
NOT_SUPPORTED: Final = -1012


class SoftPinAction(enum.IntEnum):
    """Selects whether a put protects its objects from eviction for a limited time."""

    PRESERVE = 0
    ENABLE = 1
    DISABLE = 2


class ObjectDataType(enum.IntEnum):
    """Labels an object's content. kvstore ignores the label."""

    UNKNOWN = 0
    KVCACHE = 1
    TENSOR = 2
    WEIGHT = 3
    SAMPLE = 4
    ACTIVATION = 5
    GRADIENT = 6
    OPTIMIZER_STATE = 7
    METADATA = 8
    GENERAL = 9


class ReplicaStatus(enum.IntEnum):
    """Mooncake's replica states. kvstore only ever reports COMPLETE."""

    UNDEFINED = 0
    INITIALIZED = 1
    PROCESSING = 2
    COMPLETE = 3
    REMOVED = 4
    FAILED = 5


@dataclass(slots=True, kw_only=True)
class ExistOptions:
    """Options of an existence check.

    With `prefetch_to_memory`, objects that are found on an SSD are promoted to DRAM.
    """

    prefetch_to_memory: bool = False


@dataclass(slots=True, kw_only=True)
class ReplicateConfig:
    """The options of a put. docs/mooncake.md describes each field's effect in kvstore."""

    replica_num: int = 1
    with_hard_pin: bool = False
    soft_pin_action: SoftPinAction = SoftPinAction.PRESERVE
    soft_pin_ttl_ms: int | None = None
    preferred_segment: str = ""
    preferred_segments: list[str] = field(default_factory=list)
    prefer_alloc_in_same_node: bool = False
    group_ids: list[str] | None = None
    data_type: ObjectDataType = ObjectDataType.UNKNOWN
    nof_replica_num: int = 0
    dfs_replica_num: int = 0
    preferred_nof_segments: list[str] = field(default_factory=list)
    session_ids: list[str] | None = None
    residency_affinity_ids: list[str] | None = None
    preferred_hca_names: list[str] | None = None
    per_key_preferred_hca_names: list[list[str]] | None = None

    @property
    def with_soft_pin(self) -> bool:
        """Exposes `soft_pin_action` as the boolean that earlier Mooncake releases use."""
        return self.soft_pin_action == SoftPinAction.ENABLE

    @with_soft_pin.setter
    def with_soft_pin(self, wanted: bool) -> None:
        self.soft_pin_action = SoftPinAction.ENABLE if wanted else SoftPinAction.PRESERVE

    def fault(self, num_keys: int) -> str:
        """Returns why this configuration is invalid for `num_keys` keys, or "" if it is valid."""
        if self.replica_num < 1:
            return "replica_num must be at least 1"
        if self.nof_replica_num or self.dfs_replica_num:
            return "kvstore has no NVMe-oF or DFS replicas; give its nodes an SSD tier"
        if self.group_ids is not None and len(self.group_ids) != num_keys:
            return f"group_ids has {len(self.group_ids)} items for {num_keys} keys"
        if self.soft_pin_ttl_ms is not None and not self.with_soft_pin:
            return "soft_pin_ttl_ms needs soft_pin_action ENABLE"
        return ""


class BufferHandle(bytearray):
    """A local copy of an object's bytes, which stays valid for as long as the handle exists."""

    __slots__ = ()

    def ptr(self) -> int:
        return ctypes.addressof(ctypes.c_char.from_buffer(self))

    def size(self) -> int:
        return len(self)


@dataclass(frozen=True, slots=True)
class Descriptor:
    """An object's size in bytes, and the address of the node that stores it."""

    size: int
    transport_endpoint: str


@dataclass(frozen=True, slots=True)
class MemoryDescriptor:
    """Wraps a `Descriptor`, to match the nesting in Mooncake's API."""

    buffer_descriptor: Descriptor


@dataclass(frozen=True, slots=True)
class ReplicaDescriptor:
    """One replica, in a node's DRAM or on its SSD."""

    place: Descriptor
    on_ssd: bool
    status: ReplicaStatus = ReplicaStatus.COMPLETE

    def is_memory_replica(self) -> bool:
        return not self.on_ssd

    def is_local_disk_replica(self) -> bool:
        return self.on_ssd

    def is_disk_replica(self) -> bool:
        # By "disk", Mooncake means a shared file system. kvstore never stores replicas there.
        return False

    def get_memory_descriptor(self) -> MemoryDescriptor:
        return MemoryDescriptor(self.place)


class MooncakeHostMemAllocator:
    """Allocates page-aligned memory, valid until it is freed or the allocator is destroyed."""

    def __init__(self) -> None:
        self._regions: dict[int, mmap.mmap] = {}

    def alloc(self, size: int) -> int:
        """Allocates `size` bytes and returns their address, or 0 if the allocation fails."""
        try:
            region = mmap.mmap(-1, size, flags=mmap.MAP_PRIVATE)
        except (OSError, OverflowError):
            return 0
        address = ctypes.addressof(ctypes.c_char.from_buffer(region))
        self._regions[address] = region
        return address

    def free(self, ptr: int) -> int:
        region = self._regions.pop(ptr, None)
        if region is None:
            return INVALID
        region.close()
        return OK
