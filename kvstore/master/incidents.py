"""Remembers the health problems that lie in the past: lost nodes, and crashes.

No node can report these again, so the leader keeps them in a note in the stored membership. They
thus outlast a restart of all masters. Only the event loop may call this module.
"""

from __future__ import annotations

import json
import time
from typing import Any, Final

from kvstore import _core
from kvstore.daemon.health import Problem, problem
from kvstore.daemon.log import Log

# The health report warns about a lost node for this many seconds after the node is dropped.
LOST_S: Final = 3600.0
CRASHED_S: Final = 60.0  # It warns about a crash for this long after the node's return.
# Each master times a silent node with its own timer, so allow a 10% margin on the timeout.
_TIMEOUT_FRACTION: Final = 0.9
# A silence is stored only after this part of the timeout, so that restarts cause no writes.
_STORED_FRACTION: Final = 0.1

# This type maps a node's address to (monotonic time of the incident, cluster size at that time).
_ByNode = dict[str, tuple[float, int]]


class Incidents:
    """Tracks the nodes that have crashed, and the lost nodes that have not been replaced. A node is
    lost if the master dropped it for being silent too long. Nodes that were removed on purpose do
    not count.
    """

    def __init__(self, master: _core.Master, strike_off_s: float, log: Log) -> None:
        self._master, self._strike_off_s, self._log = master, strike_off_s, log
        # Masters share no monotonic clock, so the note has wall-clock times.
        self._wall_offset_s = time.time() - time.monotonic()
        self._note = b""
        self._joined_s: dict[str, float] = {}
        self._silent: _ByNode = {}
        self._lost: _ByNode = {}
        self._crashed: _ByNode = {}

    def problems(self, nodes: list[dict[str, Any]], now: float) -> list[Problem]:
        """Returns the problems that still stand. `nodes` lists the cluster's current members."""
        self._read_note(now)
        self._note_crashes(nodes, now)
        found = [problem("node_crashed", address) for address in self._crashed]
        if lost := self._count_lost(nodes, now):
            found.append(problem("nodes_lost", detail=f"{lost:,} of {lost + len(nodes):,}"))
        if self._master.leadership()[1]:
            self._write_note(now)
        return found

    def _note_crashes(self, nodes: list[dict[str, Any]], now: float) -> None:
        for node in nodes:
            if (seen_s := node["crash_seen_s"]) is not None:
                self._crashed[node["address"]] = seen_s, 0
        self._crashed = {at: of for at, of in self._crashed.items() if now - of[0] < CRASHED_S}

    def _count_lost(self, nodes: list[dict[str, Any]], now: float) -> int:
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

    def _read_note(self, now: float) -> None:
        if (note := self._master.health_note()) == self._note:
            return
        self._note = note
        try:
            stored = json.loads(note or b"{}")
            own = {"silent": self._silent, "lost": self._lost, "crashed": self._crashed}
            for kind, by_node in own.items():
                for address, (wall_s, size) in stored.get(kind, {}).items():
                    by_node[address] = min(now, wall_s - self._wall_offset_s), int(size)
        except (ValueError, TypeError, AttributeError):
            self._log.write("warning", "damaged entry of the roster ignored", {"key": "health"})

    def _write_note(self, now: float) -> None:
        since_s = now - _STORED_FRACTION * self._strike_off_s
        silent = {at: of for at, of in self._silent.items() if of[0] <= since_s}
        stored = {
            kind: {at: (round(s + self._wall_offset_s), size) for at, (s, size) in by_node.items()}
            for kind, by_node in (
                ("silent", silent),
                ("lost", self._lost),
                ("crashed", self._crashed),
            )
            if by_node
        }
        self._note = json.dumps(stored, sort_keys=True).encode() if stored else b""
        self._master.set_health_note(self._note)
