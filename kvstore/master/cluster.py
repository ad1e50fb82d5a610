"""A cluster's defaults, and its members as the core's master (cpp/master/) lists them."""

from __future__ import annotations

from dataclasses import dataclass, fields
from typing import Any, Final

from kvstore import _core

PORT: Final = 7500  # of the master, unless told otherwise
GRPC_PORT: Final = 7501  # of its gRPC face
ETCD_PREFIX: Final = "/kvstore"
SUSPECT_S: Final = 3.0
REPAIR_S: Final = 5.0  # of silence; then the replicas that it held are restored elsewhere
STRIKE_OFF_S: Final = 600.0  # it still has its blocks, and may come back with them


@dataclass(frozen=True, slots=True)
class Node:
    """One process of a node."""

    number: int  # It is never used again for another process.
    epoch: int
    address: str  # where clients reach it
    host: str  # Replicas stand on different ones.
    capacity_bytes: int
    used_bytes: int
    blocks: int
    reported_s: float  # by the monotonic clock
    suspect: bool
    slow: bool  # Clients have lately avoided it.
    revocations_seen: int | None  # A node before wire 3 takes none.
    state: dict[str, Any]  # It has these fields, and those of `Server.pool_state`.


def members(master: _core.Master) -> list[Node]:
    """Returns them, the oldest first. Threads: any."""
    names = [field.name for field in fields(Node)][:-1]
    return [Node(**{name: row[name] for name in names}, state=row) for row in master.members()]
