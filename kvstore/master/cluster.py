"""Who is in the cluster, and which node a new chain goes to. Values and `now` in, values out.

Life of a node: register() → heard() again and again → silent: *suspect*, read last → struck off. A
node that comes back under its old epoch has lost nothing; another epoch at its address is another
node, and the old one is over at once.

No clock, socket or thread in here. Threads: one at a time.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any, Final

from kvstore import _core
from kvstore.config import is_loopback
from kvstore.errors import InvalidArgument

PORT: Final = 7500  # of the master, unless told otherwise
GRPC_PORT: Final = 7501  # of its gRPC face
ETCD_PREFIX: Final = "/kvstore"
SUSPECT_S: Final = 3.0
REPAIR_S: Final = 5.0  # of silence; then the replicas that it held are restored elsewhere
STRIKE_OFF_S: Final = 600.0  # it still has its blocks, and may come back with them


@dataclass(frozen=True, slots=True)
class Node:
    """One life of a node, as the master knows it."""

    number: int  # never used again for another life
    epoch: int
    address: str  # where clients reach it
    host: str  # its machine: replicas stand on different ones
    capacity_bytes: int
    used_bytes: int = 0
    blocks: int = 0
    heard_s: float = 0.0
    suspect: bool = False


class Cluster:
    """The node map. `version` grows with every change that clients should hear of."""

    def __init__(self, suspect_s: float = SUSPECT_S, strike_off_s: float = STRIKE_OFF_S) -> None:
        if not 0 < suspect_s <= strike_off_s:
            raise InvalidArgument(
                f"suspect_s={suspect_s}, strike_off_s={strike_off_s}; the first is above 0 and "
                "not above the second"
            )
        self.version = 0
        self._suspect_s, self._strike_off_s = suspect_s, strike_off_s
        self._nodes: dict[int, Node] = {}
        self._next = 1
        self._ticked_s: float | None = None

    def register(
        self, now: float, epoch: int, address: str, host: str, capacity_bytes: int
    ) -> tuple[Node, list[int]]:
        """The node, and the numbers of those that are over since it took their address."""
        over: list[int] = []
        for node in self.nodes():
            if node.epoch == epoch and node.host == host and node.address != address:
                over.append(node.number)  # Its host has another address now.
            if node.address != address or (node.host != host and _is_hosts_own(address)):
                continue
            if node.epoch == epoch:
                back = replace(node, heard_s=now, suspect=False, capacity_bytes=capacity_bytes)
                self._set(back, changed=node.suspect)
                return back, over
            over.append(node.number)
        for number in over:
            self.strike_off(number)
        node = Node(self._next, epoch, address, host, capacity_bytes, heard_s=now)
        self._next += 1
        self._set(node, changed=True)
        return node, over

    def heard(self, now: float, number: int, used_bytes: int, blocks: int) -> bool:
        """False: no such node any more; it registers anew."""
        node = self._nodes.get(number)
        if node is None:
            return False
        fresh = replace(node, heard_s=now, suspect=False, used_bytes=used_bytes, blocks=blocks)
        self._set(fresh, changed=node.suspect)
        return True

    def tick(self, now: float) -> list[int]:
        """Notices silence; the numbers of nodes that are struck off now."""
        asleep = 0.0 if self._ticked_s is None else now - self._ticked_s
        self._ticked_s = now
        if asleep > _core.timing_s("tick_gap"):  # This process has slept, and no node.
            for node in self.nodes():
                self._set(replace(node, heard_s=node.heard_s + asleep), changed=False)
        gone: list[int] = []
        for node in self.nodes():
            silent_s = now - node.heard_s
            if silent_s > self._strike_off_s:
                self.strike_off(node.number)
                gone.append(node.number)
            elif silent_s > self._suspect_s and not node.suspect:
                self._set(replace(node, suspect=True), changed=True)
        return gone

    def strike_off(self, number: int) -> None:
        """Ends a node's life here, known or not."""
        if self._nodes.pop(number, None) is not None:
            self.version += 1

    def node(self, number: int) -> Node | None:
        """By its number."""
        return self._nodes.get(number)

    def nodes(self) -> list[Node]:
        """All of them, the oldest first."""
        return list(self._nodes.values())

    def place(
        self,
        key: bytes,
        replicas: int = 1,
        host: str = "",
        states: Mapping[int, Mapping[str, Any]] | None = None,
    ) -> list[Node]:
        """Where a chain with this first new key goes, in order, as a client on `host` decides it.
        `states`: what the nodes say of themselves, by number; without them, capacity decides.
        """
        nodes = self.nodes()
        told = [(states or {}).get(node.number, {}) for node in nodes]
        shunned = [
            node.suspect or bool(state.get("draining"))
            for node, state in zip(nodes, told, strict=True)
        ]
        described = [
            (node.epoch, node.capacity_bytes, node.host, last)
            for node, last in zip(nodes, shunned, strict=True)
        ]
        loads = [
            None if (age_s := state.get("eviction_age_s")) is None else (age_s, state["free_bytes"])
            for state in told
        ]
        order = _core.place(key, described, host, loads)[:replicas]
        return [nodes[index] for index in order if not shunned[index]]

    def _set(self, node: Node, changed: bool) -> None:
        self._nodes[node.number] = node
        self.version += changed


def _is_hosts_own(address: str) -> bool:
    """Whether nodes on two hosts may both have this address."""
    try:
        return is_loopback(address)
    except InvalidArgument:  # the path of a unix socket
        return True
