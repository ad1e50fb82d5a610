"""Mooncake's Python store API over a kvstore node or cluster (docs/mooncake.md).

    from kvstore.integrations.mooncake import MooncakeDistributedStore, ReplicateConfig

`kvstore mooncake COMMAND` makes this package a program's `mooncake.store`. Names, arguments and
codes are those of Mooncake 0.3.13 and 0.3.14.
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
