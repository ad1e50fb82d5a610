"""Diagnoses a store's health, so that all tools and metrics agree (docs/health.md).

The functions are pure and may be called from any thread. `master/health.py` collects their input on
a master, and tracks how long each problem has lasted.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import groupby
from typing import Any, Final, NamedTuple

from kvstore.demand import duration_text
from kvstore.text import listed


class Cause(NamedTuple):
    """Describes one kind of health problem: its impact, its remedy and its Prometheus alert.

    A problem must last `hold_s` seconds before it is reported, which filters out brief glitches.
    """

    what: str
    cost: str
    remedy: str
    alert: str
    hold_s: float = 0


CAUSES: Final = {  # The causes are ordered from most to least severe.
    "no_nodes": Cause(
        "No node has joined",
        "Nothing is stored, and every prompt misses.",
        "Start one with kvstore node --master ADDRESS.",
        "KvstoreNoNodes",
    ),
    "state_unavailable": Cause(
        "A master cannot reach etcd, or write its --state",
        "Clears, quotas, revocations and removals for absent nodes fail there.",
        "Check etcd's health and space, or the file's disk. The master's log has the error.",
        "KvstoreStateUnavailable",
        hold_s=5,
    ),
    "no_leader": Cause(
        "No master leads",
        "Nothing is repaired or drained. Puts and gets go on.",
        "Check etcd, and the masters' logs.",
        "KvstoreNoLeader",
        hold_s=5,
    ),
    "node_unreachable": Cause(
        "Some clients cannot reach a node that the master hears",
        "They miss its blocks, their puts may get fewer replicas, and their removals fail.",
        "A single client's network may be the cause: run kvstore doctor --connect on the engines' "
        "hosts. If it fails on all, check --advertise and the firewall.",
        "KvstoreNodeUnreachable",
    ),
    "node_silent": Cause(
        "A node does not report",
        "Blocks that only it holds miss, and its memory is out of use.",
        "Start it, or check its host. If it is gone for good, run kvstore forget.",
        "KvstoreNodeSilent",
    ),
    "nodes_lost": Cause(
        "Silent nodes have expired, and were not replaced",
        "The store is smaller by their memory.",
        "Start them, or others. If the cluster was meant to shrink, this ends after an hour.",
        "KvstoreNodesLost",
    ),
    "removals_failing": Cause(
        "Removals fail",
        "Removals, clears and upserts raise errors, and their blocks may still be read.",
        "Fix the named node, or else the masters, and call again. The error has the cause.",
        "KvstoreRemovalsFail",
    ),
    "disk_full": Cause(
        "The file system of an SSD folder is full",
        "The disk goes off when its journal cannot grow, and its blocks then miss.",
        "Free some space there, or restart the node with a smaller --ssd-capacity.",
        "KvstoreDiskFull",
    ),
    "disk_off": Cause(
        "A disk is off",
        "Its blocks miss. DRAM and the other disks serve on.",
        "The node's log names the disk. Replace it, or restart the node without that --ssd.",
        "KvstoreDiskOff",
    ),
    "node_slow": Cause(
        "Clients find a node slow",
        "They avoid it, and blocks that only it holds load late.",
        "Check its NIC, its cable and its disks. The clients' logs have the times.",
        "KvstoreNodeSlow",
    ),
    "replicas_missing": Cause(
        "Blocks stay under-replicated",
        "They are lost if one more node fails.",
        "Wait while their number falls. Otherwise add a node on another host.",
        "KvstoreShortOfReplicas",
        hold_s=15,
    ),
    "master_silent": Cause(
        "A master is silent",
        "There is one standby fewer to take over.",
        "Start it, or check its host and its link to etcd.",
        "KvstoreMasterSilent",
    ),
    "master_behind": Cause(
        "A master hears fewer nodes than another",
        "It cannot lead, and clients leave it.",
        "Name every master in each node's --master, and check the network between them.",
        "KvstoreNodeMissesAMaster",
        hold_s=10,
    ),
    "mixed_versions": Cause(
        "Some daemons run another version than the rest",
        "What only the newer version does may be off.",
        "Finish the upgrade, or the rollback.",
        "KvstoreMixedVersions",
        hold_s=10,
    ),
}


@dataclass(frozen=True, slots=True)
class Problem:
    """Describes one health problem.

    It includes the text to display, so that an old CLI can show new kinds of problems.
    """

    cause: str
    subject: str  # `subject` is the affected daemon's address, or "" for the whole cluster.
    detail: str
    what: str
    cost: str
    remedy: str
    for_s: float | None = None  # `for_s` is how long the problem has lasted. Only masters set it.


@dataclass(frozen=True, slots=True)
class MasterStatus:
    """The status of one master of a cluster."""

    address: str
    version: str = ""  # `version` is empty if the master's version is unknown.
    role: str = "silent"  # The role is "leader", "standby" or "silent".
    behind: bool = False  # `behind` is True if this master sees fewer nodes than another master.
    state_up: bool = True  # `state_up` is True if this master can access etcd or its state file.


def problem(cause: str, subject: str = "", detail: str = "") -> Problem:
    """Builds a Problem with the message texts that `CAUSES` has for `cause`."""
    words = CAUSES[cause]
    return Problem(cause, subject, detail, words.what, words.cost, words.remedy)


def ranked(problems: Iterable[Problem]) -> list[Problem]:
    """Removes duplicate health problems, and sorts the rest with the most severe first."""
    once = {(each.cause, each.subject): each for each in reversed(list(problems))}
    ranks = {cause: rank for rank, cause in enumerate(CAUSES)}
    return [once[key] for key in sorted(once, key=lambda key: (ranks.get(key[0], -1), key))]


def diagnose(
    nodes: Sequence[Mapping[str, Any]], masters: Sequence[MasterStatus], failed_removals: int = 0
) -> list[Problem]:
    """Returns all current health problems, the most severe first. A node's dict may lack fields
    that an older server does not report.
    """
    found = [*(each for node in nodes for each in _of_node(node)), *_of_masters(masters)]
    if draining := [node["address"] for node in nodes if node.get("draining")]:
        remedy = (
            f"Draining nodes take no replicas: {listed(draining)}. Unless the number falls, run "
            "kvstore drain --cancel for one, or add a node on another host."
        )
        found = [
            replace(of, remedy=remedy) if of.cause == "replicas_missing" else of for of in found
        ]
    if not nodes:
        found.append(problem("no_nodes"))
    if failed_removals:
        blamed = [node["address"] for node in nodes if node.get("blocks_removals")]
        detail = f"{failed_removals:,} in the cluster"
        found += (problem("removals_failing", each, detail) for each in blamed or [""])
    running = [(each.address, each.version) for each in masters if each.role != "silent"]
    running += ((of["address"], of.get("version", "")) for of in nodes if not of.get("suspect"))
    return ranked([*found, *_of_versions([each for each in running if each[1]])])


def _of_node(node: Mapping[str, Any]) -> Iterator[Problem]:
    address = node["address"]
    # A node that has announced a restart may be offline without counting as a health problem.
    if node.get("restarting"):
        return
    # An unresponsive node's last report is stale, so the remaining checks are skipped.
    if node.get("suspect") or node.get("absent"):
        yield problem("node_silent", address)
        return
    if node.get("unreachable"):
        yield problem("node_unreachable", address)
    elif node.get("slow"):
        yield problem("node_slow", address)
    if full := node.get("disks_full", 0):
        yield problem("disk_full", address)
    if node["disks_off"] > full:
        yield problem("disk_off", address)
    if node.get("short_blocks") and not node["draining"]:
        yield problem("replicas_missing", address, f"{node['short_blocks']:,} of its blocks")


def _of_masters(masters: Sequence[MasterStatus]) -> Iterator[Problem]:
    if masters and all(each.role != "leader" for each in masters):
        yield problem("no_leader")
    for each in masters:
        if each.role == "silent":
            yield problem("master_silent", each.address)
        elif not each.state_up:
            yield problem("state_unavailable", each.address)
        elif each.behind:
            yield problem("master_behind", each.address)


def _of_versions(daemons: Sequence[tuple[str, str]]) -> Iterator[Problem]:
    for usual, _ in Counter(version for _, version in daemons).most_common(1):
        for address, version in daemons:
            if version != usual:
                yield problem("mixed_versions", address, f"{version} beside {usual}")


def version_of_wire(wire: int) -> str:
    """Infers a daemon's release from its wire version: release 0.N introduced wire version N."""
    return f"0.{wire}" if wire else ""


def node_state(node: Mapping[str, Any]) -> str:
    """Returns the text for the "state" column of a node table, such as "up" or "draining"."""
    flags = ("restarting", "absent", "suspect", "unreachable", "draining", "slow")
    words = {flag: flag for flag in flags}
    words |= {"disks_full": "a disk is full", "disks_off": "a disk is off"}
    return next((word for flag, word in words.items() if node.get(flag)), "up")


def headline(problems: Sequence[Problem]) -> str:
    """Returns a health summary such as "healthy" or "not healthy: 2 problems"."""
    count = len({each.cause for each in problems})
    return f"not healthy: {count} problem{'s' * (count > 1)}" if count else "healthy"


def by_cause(problems: Sequence[Problem]) -> Iterator[tuple[str, Problem]]:
    """Groups health problems by cause, and yields (summary, first problem) for each group.

    `problems` must be sorted by cause.
    """
    for _, group in groupby(problems, lambda each: each.cause):
        same = list(group)
        names = [
            f"{of.subject} ({of.detail})" if of.subject and of.detail else of.subject or of.detail
            for of in same
        ]
        longest = max((each.for_s for each in same if each.for_s is not None), default=None)
        since = "" if longest is None else f", for {duration_text(longest)}"
        where = f": {listed(names)}" if any(names) else ""
        yield f"{same[0].what}{since}{where}.", same[0]
