"""Diagnoses a store's health, so that all tools and metrics agree (docs/health.md).

The verdict begins with what clients get: whether nodes serve and stay up, whether puts are kept,
and whether loads succeed. A bad outcome is a problem even if no known cause explains it.

The functions are pure and may be called from any thread. `master/health.py` collects their input on
a master, and tracks how long each problem has lasted.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import groupby
from typing import Any, Final, NamedTuple

from kvstore.text import duration_text, listed

# A node's puts are not kept if it has lately lost this share of their blocks. Its SSD tier may fall
# behind in a burst, so that has to lose nearly all. Fewer than LOST_MIN blocks prove nothing.
LOST_SHARE, SSD_LOST_SHARE, LOST_MIN = 0.5, 0.9, 8
# Pins and leases explain lost puts if they hold this share of the node's DRAM.
BUSY_SHARE: Final = 0.5
PINS_REMEDY: Final = (
    "kvstore namespaces list shows whose pins fill the pool, and kvstore namespaces unpin ends the "
    "timed ones. --pin-fraction and the tenants' quotas limit pins."
)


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
        "No node serves",
        "Nothing is stored, and every prompt misses.",
        "Start one with kvstore node --master ADDRESS. If it exits, its log says why.",
        "KvstoreNoNodes",
    ),
    "two_leaders": Cause(
        "Several masters lead, and share no state",
        "Removed blocks can come back, and restarted nodes hold back their blocks.",
        "Give all masters the same --etcd and --etcd-prefix, or run only one.",
        "KvstoreTwoLeaders",
        hold_s=5,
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
    "puts_failing": Cause(
        "Puts to a node keep failing",
        "They take longer, get fewer replicas, or store nothing.",
        "The clients' errors and the node's log may say why. Run kvstore doctor --connect on the "
        "engines' hosts, and check the network and the clients' timeouts.",
        "KvstorePutsFail",
    ),
    "loads_failing": Cause(
        "Loads from a node keep failing",
        "Engines compute again what only that node holds.",
        "The clients' errors and the node's log may say why. Run kvstore doctor --connect on the "
        "engines' hosts, and check the network, the node's disks and the clients' timeouts.",
        "KvstoreLoadsFail",
    ),
    "puts_not_kept": Cause(
        "A node refuses most puts, or evicts them at once",
        "New prompts miss, even if their puts have succeeded.",
        "Check the node's log, its disks' speed, and whether its --dram suits the traffic.",
        "KvstorePutsNotKept",
        hold_s=5,
    ),
    "node_silent": Cause(
        "A node does not report",
        "Blocks that only it holds miss, and its memory is out of use.",
        "Start it, or check its host. If it is gone for good, run kvstore forget.",
        "KvstoreNodeSilent",
    ),
    "restart_overdue": Cause(
        "A node has not finished its restart",
        "Blocks that only it holds miss.",
        "Stop the rollout, and read the node's log. If it is gone for good, run kvstore forget.",
        "KvstoreRestartOverdue",
        hold_s=60,
    ),
    "node_crashed": Cause(
        "A node has crashed and started again",
        "It has lost the blocks in its DRAM.",
        "Read the end of its earlier log, and look for the OOM killer in the kernel's log.",
        "KvstoreNodesCrash",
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
    "corrupt_blocks": Cause(
        "A node finds damaged blocks",
        "They are dropped and miss. A disk that keeps damaging blocks goes off.",
        "Check the host's disks and memory.",
        "KvstoreCorruptBlocks",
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
    "ssd_not_kept": Cause(
        "An SSD tier takes almost none of the evicted blocks",
        "The node keeps only what fits into its DRAM.",
        "The node's log says if the blocks are too large for its --ssd-capacity. Otherwise check "
        "the disks' speed.",
        "KvstoreSsdKeepsNothing",
        hold_s=5,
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
    if not any(map(_serves, nodes)):
        found.append(problem("no_nodes"))
    if torn := [node["address"] for node in nodes if _serves(node) and node.get("leaders", 0) > 1]:
        found.append(problem("two_leaders", detail=f"seen by {listed(torn)}"))
    if failed_removals:
        blamed = [node["address"] for node in nodes if node.get("blocks_removals")]
        detail = f"{failed_removals:,} in the cluster"
        found += (problem("removals_failing", each, detail) for each in blamed or [""])
    running = [(each.address, each.version) for each in masters if each.role != "silent"]
    running += ((of["address"], of.get("version", "")) for of in nodes if not of.get("suspect"))
    return ranked([*found, *_of_versions([each for each in running if each[1]])])


def _serves(node: Mapping[str, Any]) -> bool:
    return not (node.get("restarting") or node.get("suspect") or node.get("absent"))


def _of_node(node: Mapping[str, Any]) -> Iterator[Problem]:
    address = node["address"]
    # Every restart begins as this problem, which is reported only if it outlasts its `hold_s`.
    if node.get("restarting"):
        yield problem("restart_overdue", address)
        return
    # An unresponsive node's last report is stale, so the remaining checks are skipped.
    if not _serves(node):
        yield problem("node_silent", address)
        return
    if node.get("restoring"):
        yield problem("restart_overdue", address, "it does not serve its old blocks yet")
    yield from _of_outcomes(node)
    if node.get("unreachable"):
        yield problem("node_unreachable", address)
    elif node.get("slow"):
        yield problem("node_slow", address)
    if full := node.get("disks_full", 0):
        yield problem("disk_full", address)
    if node["disks_off"] > full:
        yield problem("disk_off", address)
    short = node.get("blocks_to_repair", node.get("short_blocks"))
    if short and not node["draining"]:
        yield problem("replicas_missing", address, f"{short:,} of its blocks")


def _of_outcomes(node: Mapping[str, Any]) -> Iterator[Problem]:
    """Judges a node by what has lately become of its clients' calls and of its blocks."""
    address, recent = node["address"], Counter(node.get("recent", {}))
    for cause in ("puts_failing", "loads_failing"):
        if node.get(cause):
            yield problem(cause, address)
    lost, offered = recent["refused"] + recent["dropped"], recent["refused"] + recent["stored"]
    if lost >= max(LOST_MIN, LOST_SHARE * offered):
        found = problem("puts_not_kept", address, f"{lost:,} of {max(lost, offered):,} blocks")
        if (busy := node["busy_bytes"] / max(1, node["capacity_bytes"])) >= BUSY_SHARE:
            detail = f"{found.detail}; pins and leases hold {busy:.0%} of its DRAM"
            found = replace(found, detail=detail, remedy=PINS_REMEDY)
        yield found
    lost, offered = recent["not_demoted"], recent["not_demoted"] + recent["demoted"]
    if lost >= max(LOST_MIN, SSD_LOST_SHARE * offered):
        yield problem("ssd_not_kept", address, f"it has lost {lost:,} of {offered:,}")
    if recent["corrupt"]:
        yield problem("corrupt_blocks", address, f"{recent['corrupt']:,} lately")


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
