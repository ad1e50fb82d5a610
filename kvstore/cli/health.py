"""Fetches a store's health report for `kvstore stat` and `kvstore doctor`."""

from __future__ import annotations

import time
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict, dataclass, fields, replace
from typing import Any, Final

from kvstore import _core
from kvstore.cli.tenants import ASK_S, call, each_master
from kvstore.daemon.health import (
    MasterStatus,
    Problem,
    diagnose,
    problem,
    ranked,
    version_of_wire,
)
from kvstore.errors import InvalidArgument, KvstoreError, NodeUnavailable
from kvstore.text import listed

WAIT_POLL_S: Final = 0.5
_UNREPORTED_DEFAULTS: Final = {"version": "", "unreachable": False, "disks_full": 0}


@dataclass(frozen=True, slots=True)
class Health:
    """The health report of a store.

    The `sums` field holds the cluster-wide counters. The `servers` field lists the servers that
    replied, separated by commas. The `pending` problems have not lasted long enough to count, such
    as a restart that is not overdue yet.
    """

    problems: list[Problem]
    masters: list[MasterStatus]
    nodes: list[dict[str, Any]]
    sums: dict[str, int]
    servers: str
    pending: list[Problem]

    @property
    def lets_rollout_go_on(self) -> bool:
        """Whether the next daemon may restart. An upgrade mixes versions, so those do not count."""
        return all(each.cause == "mixed_versions" for each in (*self.problems, *self.pending))

    def fields(self) -> dict[str, Any]:
        """Returns the health status and the problems as a dict for --json output."""
        return {"healthy": not self.problems, "problems": [asdict(each) for each in self.problems]}


@dataclass(frozen=True, slots=True)
class _Answer:
    """One server's reply to a health query."""

    server: str
    version: str
    status: MasterStatus | None = None  # Only a master has a status.
    # `report` describes the health of the whole cluster. Masters have sent it since release 0.5.
    report: Mapping[str, Any] | None = None
    # `leader` is the name of the elected master. Only releases before 0.5 report it.
    leader: str = ""

    @property
    def authority(self) -> tuple[bool, ...]:
        own = self.status
        if own is None:
            return ()
        return self.report is not None, own.role == "leader", own.state_up, not own.behind


def health_at(servers: str, token: bytes) -> Health:
    """Queries all servers and returns the store's health, preferring the leader's report. Masters
    that do not reply are added as problems. Raises KvstoreError if no server replies.
    """
    named = [servers] if "/" in servers else each_master(servers)
    # If there is only one server, skip the thread pool so that Ctrl-C can interrupt the query.
    if len(named) == 1:
        results = [_ask(named[0], token)]
    else:
        with ThreadPoolExecutor(len(named)) as threads:
            results = list(threads.map(lambda server: _ask(server, token), named))
    errors = {at: of for at, of in zip(named, results, strict=True) if isinstance(of, KvstoreError)}
    answers = [each for each in results if isinstance(each, _Answer)]
    if not answers:
        raise type(errors[named[0]])("; ".join(map(str, errors.values())))
    answers.sort(key=lambda each: each.authority, reverse=True)
    best, answering = answers[0], ",".join(each.server for each in answers)
    nodes, sums = _core.nodes_at(answering, token, ASK_S * 10**9)
    nodes = [node | _UNREPORTED_DEFAULTS for node in nodes]
    masters = [each.status for each in answers if each.status]
    if best.report is not None:
        nodes = [node | best.report["nodes"].get(node["address"], {}) for node in nodes]
        problems = _problems_in(best.report)
        problems += (found for each in answers for found in _own_problems(each))
        problems += (problem("master_behind", of.address) for of in masters if of.behind)
        masters = _masters_in(best.report)
        leaders = {
            of.status.address: of.status
            for of in answers
            if of.report and of.status and of.status.role == "leader"
        }
        if len(leaders) > 1:
            problems.insert(0, problem("two_leaders", detail=listed(sorted(leaders))))
            masters = list(({of.address: of for of in masters} | leaders).values())
    else:
        if not masters and not sums["index_bytes"]:
            nodes = [node | {"version": f"{best.version}.x"} for node in nodes]
        if best.leader and all(each.role != "leader" for each in masters):
            masters.append(MasterStatus(best.leader, role="leader"))
        # These servers do not say how long a restart has taken.
        problems = [of for of in diagnose(nodes, masters) if of.cause != "restart_overdue"]
    if masters:
        problems = _with_unanswered(problems, errors)
    return Health(ranked(problems), masters, nodes, sums, answering, _pending(answers, nodes))


def health_after_restarts(servers: str, token: bytes, timeout_s: float, nodes: int = 0) -> Health:
    """Waits until a rollout may go on with at least this many `nodes`, and returns the store's
    health. After `timeout_s`, whatever is still pending counts as a problem. Raises KvstoreError if
    no server replies by then.
    """
    deadline = time.monotonic() + timeout_s
    while True:
        is_last = time.monotonic() >= deadline
        try:
            health = health_at(servers, token)
        except NodeUnavailable:  # The only master may be restarting.
            if is_last:
                raise
        else:
            if len(health.nodes) < nodes:
                detail = f"the cluster has {len(health.nodes):,} of {nodes:,} nodes"
                health.pending.append(problem("restart_overdue", detail=detail))
            if health.lets_rollout_go_on:
                return health
            if is_last:
                return replace(health, problems=ranked([*health.problems, *health.pending]))
        time.sleep(max(0, min(WAIT_POLL_S, deadline - time.monotonic())))


def _pending(answers: list[_Answer], nodes: list[dict[str, Any]]) -> list[Problem]:
    """Returns what may yet become a problem. Masters have listed that since release 0.6."""
    found = _problems_in(answers[0].report or {}, "pending")
    found += (problem("restart_overdue", of["address"]) for of in nodes if of["restarting"])
    for answer in answers:
        if answer.report and not answer.report.get("settled", True):
            detail = "it has not heard of all blocks yet"
            found.append(problem("master_behind", answer.report["address"], detail))
    return ranked(found)


def _own_problems(answer: _Answer) -> list[Problem]:
    """Returns the health problems of the master that sent `answer`.

    Since release 0.5, a master lists its own problems and filters out brief stalls. For an older
    master, the problems are derived from its current status.
    """
    if (own := answer.status) is None:
        return []
    found = diagnose([], [own]) if answer.report is None else _problems_in(answer.report)
    return [of for of in found if of.subject == own.address and of.cause != "mixed_versions"]


def _with_unanswered(problems: list[Problem], errors: Mapping[str, KvstoreError]) -> list[Problem]:
    """Adds a health problem for each master that this command could not reach."""
    silent = [each for each in problems if each.cause == "master_silent"]
    # Do not list a master twice if the cluster already reports it as unreachable.
    # Compare the lists by length, because a master's name in etcd may differ from its address.
    if len(errors) <= len(silent):
        return problems
    kept = [each for each in problems if each not in silent or each.subject in errors]
    return kept + [problem("master_silent", at, str(error)) for at, error in errors.items()]


def _problems_in(report: Mapping[str, Any], kind: str = "problems") -> list[Problem]:
    return [Problem(**_known(Problem, each)) for each in report.get(kind, ())]


def _ask(server: str, token: bytes) -> _Answer | KvstoreError:
    try:
        wire = _core.DemandLink(server, token, ASK_S * 10**9).wire_version()
        version = version_of_wire(wire)
        try:
            reply = call(server, token, {"do": "health" if wire >= 5 else "list"})
        except InvalidArgument:
            # This server takes no admin calls. It is either a node or a master of release 0.1.
            return _Answer(server, version)
    except KvstoreError as error:
        return error
    if wire >= 5:
        own = next(each for each in _masters_in(reply) if each.address == reply["address"])
        return _Answer(server, version, own, reply)
    older = reply["master"]
    role = "leader" if older["leads"] else "standby"
    own = MasterStatus(server, version, role, older["behind"], older["state_up"])
    knows_leader = older["term"] > 0 and older["state_up"]
    return _Answer(server, version, own, leader=older.get("leader", "another") * knows_leader)


def _masters_in(report: Mapping[str, Any]) -> list[MasterStatus]:
    return [MasterStatus(**_known(MasterStatus, each)) for each in report["masters"]]


def _known(kind: type[Problem | MasterStatus], reply: Mapping[str, Any]) -> dict[str, Any]:
    """Keeps only the fields that the dataclass `kind` has, since a newer master may send more."""
    return {field.name: reply[field.name] for field in fields(kind)}
