"""Collects a master's input for daemon/health.py, and tracks how long each problem has lasted.

Only the event loop calls `poll`, `tick` and `answer`. Any thread may read the results.
"""

from __future__ import annotations

import time
from dataclasses import asdict, replace
from typing import Any, Final

from kvstore import __version__, _core
from kvstore.daemon.health import (
    CAUSES,
    MasterStatus,
    Problem,
    diagnose,
    problem,
    ranked,
    version_of_wire,
)
from kvstore.master.leadership import Leadership

# The health report warns about a lost node for this many seconds after the node is dropped.
LOST_S: Final = 3600.0
# A healthy cluster is checked this often, since a check costs CPU time for every node.
HEALTHY_POLL_S: Final = 2.0
# Each master times a silent node with its own timer, so allow a 10% margin on the timeout.
_TIMEOUT_FRACTION: Final = 0.9


class Losses:
    """Counts the lost nodes that have not been replaced. A node is lost if the master dropped it
    for being silent too long. Nodes that were removed on purpose do not count.
    """

    def __init__(self, strike_off_s: float) -> None:
        self._strike_off_s = strike_off_s
        self._joined_s: dict[str, float] = {}
        # These dicts map a node's address to (time of its last report, cluster size at that time).
        self._silent: dict[str, tuple[float, int]] = {}
        self._lost: dict[str, tuple[float, int]] = {}

    def count(self, nodes: list[dict[str, Any]], now: float) -> int:
        """Returns how many nodes were lost and have not been replaced. `nodes` lists the cluster's
        current members.
        """
        heard = {of["address"]: of["reported_s"] for of in nodes}
        up = {of["address"] for of in nodes if not (of["suspect"] or of["absent"])}
        joined = self._joined_s = {at: self._joined_s.get(at, heard[at]) for at in heard}

        def running(then: float) -> int:
            return sum(joined[at] <= then and (at in up or then <= heard[at]) for at in heard)

        for address, (last_s, size) in self._silent.items():
            if address not in heard and now - last_s >= _TIMEOUT_FRACTION * self._strike_off_s:
                self._lost[address] = last_s, size
        self._silent = {
            at: self._silent.get(at) or (heard[at], running(heard[at])) for at in heard.keys() - up
        }
        self._lost = {
            at: (last_s, size)
            for at, (last_s, size) in self._lost.items()
            if at not in up and now - last_s < self._strike_off_s + LOST_S
        }
        missing = max((size for _, size in self._lost.values()), default=0) - len(up)
        if missing <= 0:
            self._lost.clear()
        return max(0, min(missing, len(self._lost)))


class HealthWatch:
    """Tracks the cluster's health problems on the master that listens at `address`."""

    def __init__(
        self, master: _core.Master, leadership: Leadership, address: str, strike_off_s: float
    ) -> None:
        self._master, self._leadership, self._address = master, leadership, address
        self._began_s: dict[tuple[str, str], float] = {}
        self._losses = Losses(strike_off_s)
        # A silent node must be noticed before it expires, even with a short `strike_off_s`.
        self._poll_s = min(HEALTHY_POLL_S, strike_off_s / 100)
        self._due_s = 0.0
        self.problems: list[Problem] = []
        self.tick()

    def nodes(self) -> list[dict[str, Any]]:
        """Returns the cluster's nodes, with the failures that clients reported to any master."""
        unreachable, blocking, _ = self._master.complaints()
        nodes = self._master.members()
        for node in nodes:
            node["version"] = node["release"] or version_of_wire(node["wire"])
            node["unreachable"] = node["epoch"] in unreachable
            node["blocks_removals"] = node["epoch"] in blocking
        return nodes

    def masters(self) -> list[MasterStatus]:
        """Returns the status of all masters, or of just this one if etcd is unreachable."""
        state, role = self._leadership, "leader" if self._master.leadership()[1] else "standby"
        own = MasterStatus(self._address, __version__, role, state.behind, not state.trouble)
        return sorted([own, *state.other_masters], key=lambda each: each.address)

    def poll(self) -> None:
        """Calls `tick`, unless a recent check has found the cluster healthy."""
        if time.monotonic() >= self._due_s:
            self.tick()

    def tick(self) -> None:
        """Reevaluates the cluster's health and updates `problems`."""
        now, nodes = time.monotonic(), self.nodes()
        silent = {("node_silent", node["address"]): node["reported_s"] for node in nodes}
        began_s, problems = {}, []
        present = diagnose(nodes, self.masters(), self._master.complaints()[2])
        if lost := self._losses.count(nodes, now):
            present.append(problem("nodes_lost", detail=f"{lost:,} of {lost + len(nodes):,}"))
        for found in ranked(present):
            key = found.cause, found.subject
            began_s[key] = self._began_s.get(key, min(now, silent.get(key, now)))
            if now - began_s[key] >= CAUSES[found.cause].hold_s:
                problems.append(replace(found, for_s=now - began_s[key]))
        self._began_s, self.problems = began_s, problems
        self._due_s = now if present else now + self._poll_s

    def answer(self) -> dict[str, Any]:
        """Returns a fresh health report for `kvstore stat` and `kvstore doctor`."""
        self.tick()
        fields = ("version", "unreachable", "disks_full")
        return {
            "problems": [asdict(each) for each in self.problems],
            "masters": [asdict(each) for each in self.masters()],
            "address": self._address,
            "nodes": {of["address"]: {name: of[name] for name in fields} for of in self.nodes()},
        }
