"""A master's watch on its cluster: the facts for daemon/health.py, and since when each holds.

Threads: the event loop calls `tick`, and any thread reads.
"""

from __future__ import annotations

import time
from dataclasses import asdict, replace
from typing import Any

from kvstore import __version__, _core
from kvstore.daemon.health import CAUSES, MasterStanding, Problem, diagnose, version_of_wire
from kvstore.master.leadership import Leadership


class HealthWatch:
    """`address` is this master's."""

    def __init__(self, master: _core.Master, leadership: Leadership, address: str) -> None:
        self._master, self._leadership, self._address = master, leadership, address
        self._began_s: dict[tuple[str, str], float] = {}
        self.problems: list[Problem] = []
        self.tick()

    def nodes(self) -> list[dict[str, Any]]:
        """The members, with what the clients of all masters say about them."""
        unreachable, blocking, _ = self._master.complaints()
        nodes = self._master.members()
        for node in nodes:
            node["version"] = node["release"] or version_of_wire(node["wire"])
            node["unreachable"] = node["epoch"] in unreachable
            node["blocks_removals"] = node["epoch"] in blocking
        return nodes

    def masters(self) -> list[MasterStanding]:
        """This one, and the others while etcd tells of them."""
        state, role = self._leadership, "leader" if self._master.leadership()[1] else "standby"
        own = MasterStanding(self._address, __version__, role, state.behind, not state.trouble)
        return sorted([own, *state.other_masters], key=lambda each: each.address)

    def tick(self) -> None:
        """Judges the cluster again."""
        now, nodes = time.monotonic(), self.nodes()
        silent = {("node_silent", node["address"]): node["reported_s"] for node in nodes}
        began_s, problems = {}, []
        for found in diagnose(nodes, self.masters(), self._master.complaints()[2]):
            key = found.cause, found.subject
            began_s[key] = self._began_s.get(key, min(now, silent.get(key, now)))
            if now - began_s[key] >= CAUSES[found.cause].hold_s:
                problems.append(replace(found, for_s=now - began_s[key]))
        self._began_s, self.problems = began_s, problems

    def answer(self) -> dict[str, Any]:
        """For the command line."""
        self.tick()
        told = ("version", "unreachable", "disks_full")
        return {
            "problems": [asdict(each) for each in self.problems],
            "masters": [asdict(each) for each in self.masters()],
            "address": self._address,
            "nodes": {of["address"]: {name: of[name] for name in told} for of in self.nodes()},
        }
