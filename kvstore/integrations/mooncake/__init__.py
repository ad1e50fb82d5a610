"""Implements Mooncake's Python store API on a kvstore node or cluster (docs/mooncake.md).

    from kvstore.integrations.mooncake import MooncakeDistributedStore, ReplicateConfig

`kvstore mooncake COMMAND` runs a program with this package as `mooncake.store`. Names, arguments
and return codes match Mooncake 0.3.13 and 0.3.14.
"""

from kvstore.integrations.mooncake.store import MooncakeDistributedStore
from kvstore.integrations.mooncake.values import (
    BufferHandle,
    ExistOptions,
    MooncakeHostMemAllocator,
    ObjectDataType,
    ReplicaDescriptor,
    ReplicaStatus,
    ReplicateConfig,
    SoftPinAction,
)

__all__ = [
    "BufferHandle",
    "ExistOptions",
    "MooncakeDistributedStore",
    "MooncakeHostMemAllocator",
    "ObjectDataType",
    "ReplicaDescriptor",
    "ReplicaStatus",
    "ReplicateConfig",
    "SoftPinAction",
]
