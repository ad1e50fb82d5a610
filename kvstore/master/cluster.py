"""The master's default settings, and a typed view of the C++ master's member list."""

from __future__ import annotations

from dataclasses import dataclass, fields
from typing import Any, Final

from kvstore import _core

PORT: Final = 7500  # Clients and nodes connect to the master on this port by default.
GRPC_PORT: Final = 7501
ETCD_PREFIX: Final = "/kvstore"
SUSPECT_S: Final = 3.0
# After a node has been silent this long, its replicas are rebuilt on other nodes.
REPAIR_S: Final = 5.0
# A silent node stays a member this long, because it may come back with its blocks.
STRIKE_OFF_S: Final = 600.0


@dataclass(frozen=True, slots=True)
class Node:
    """One node process, as the master sees it."""

    number: int  # The master never reuses a node's number for another process.
    epoch: int
    address: str  # Clients connect to the node at this address.
    host: str  # A block's replicas are placed on different hosts if possible.
    capacity_bytes: int
    used_bytes: int
    blocks: int
    reported_s: float  # `reported_s` is the monotonic time of the node's last report.
    suspect: bool
    slow: bool  # A node is marked slow if clients have recently avoided it.
    # `revocations_seen` tells how up to date the node's list of revoked tokens is.
    # A node older than release 0.3 cannot revoke tokens, so its `revocations_seen` is None.
    revocations_seen: int | None
    # `state` holds everything that the master knows about the node, such as its memory usage.
    state: dict[str, Any]


def members(master: _core.Master) -> list[Node]:
    """Returns the cluster's nodes, oldest first. Any thread may call this."""
    names = [field.name for field in fields(Node)][:-1]
    return [Node(**{name: row[name] for name in names}, state=row) for row in master.members()]
