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
    ranked,
    version_of_wire,
)
from kvstore.daemon.log import Log
from kvstore.master.incidents import Incidents
from kvstore.master.leadership import Leadership

# A healthy cluster is checked this often, since a check costs CPU time for every node.
HEALTHY_POLL_S: Final = 2.0


class HealthWatch:
    """Tracks the cluster's health problems on the master that listens at `address`."""

    def __init__(
        self,
        master: _core.Master,
        leadership: Leadership,
        address: str,
        strike_off_s: float,
        log: Log,
    ) -> None:
        self._master, self._leadership, self._address = master, leadership, address
        self._began_s: dict[tuple[str, str], float] = {}
        self._incidents = Incidents(master, strike_off_s, log)
        # A silent node must be noticed before it expires, even with a short `strike_off_s`.
        self._poll_s = min(HEALTHY_POLL_S, strike_off_s / 100)
        self._due_s = 0.0
        self.problems: list[Problem] = []
        self._pending: list[Problem] = []  # These have not lasted long enough to be reported.
        self.tick()

    def nodes(self) -> list[dict[str, Any]]:
        """Returns the cluster's nodes, with the failures that clients reported to any master."""
        unreachable, blocking, _, failing_puts, failing_loads = self._master.complaints()
        nodes = self._master.members()
        for node in nodes:
            node["version"] = node["release"] or version_of_wire(node["wire"])
            node["unreachable"] = node["epoch"] in unreachable
            node["blocks_removals"] = node["epoch"] in blocking
            node["puts_failing"] |= node["epoch"] in failing_puts
            node["loads_failing"] |= node["epoch"] in failing_loads
            # A node that has joined over gRPC may never report all of its blocks.
            node["restoring"] = node["restoring"] and node["wire"] > 0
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
        silent = {
            (cause, node["address"]): node["reported_s"]
            for node in nodes
            for cause in ("node_silent", "restart_overdue")
        }
        began_s: dict[tuple[str, str], float] = {}
        problems: list[Problem] = []
        self._pending = []
        present = diagnose(nodes, self.masters(), self._master.complaints()[2])
        present += self._incidents.problems(nodes, now)
        for found in ranked(present):
            key = found.cause, found.subject
            began_s[key] = self._began_s.get(key, min(now, silent.get(key, now)))
            for_s = now - began_s[key]
            has_lasted = for_s >= CAUSES[found.cause].hold_s
            (problems if has_lasted else self._pending).append(replace(found, for_s=for_s))
        self._began_s, self.problems = began_s, problems
        self._due_s = now if present else now + self._poll_s

    def answer(self) -> dict[str, Any]:
        """Returns a fresh health report for `kvstore stat` and `kvstore doctor`."""
        self.tick()
        fields = ("version", "unreachable", "disks_full")
        return {
            "problems": [asdict(each) for each in self.problems],
            "pending": [asdict(each) for each in self._pending],
            "settled": self._master.settled(),
            "masters": [asdict(each) for each in self.masters()],
            "address": self._address,
            "nodes": {of["address"]: {name: of[name] for name in fields} for of in self.nodes()},
        }
