"""Lists tenants and namespaces, and clears or unpins namespaces, for gRPC and the command line.

A `tenant` argument is the tenant of the caller's token. It is empty for the cluster's token, which
has full access.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from dataclasses import asdict
from typing import Any, Final

from kvstore import _core
from kvstore.config import show
from kvstore.daemon.log import Log
from kvstore.demand import NamespaceDemand, demand_of, hit_ratio_of
from kvstore.errors import InvalidArgument
from kvstore.facts import read_facts
from kvstore.master.cluster import Node, members
from kvstore.master.leadership import Leadership
from kvstore.master.state import Quota, StateUnavailable
from kvstore.spec import OWN_NAMESPACES, BlockSpec

POLL_S: Final = 0.02
COUNTS: Final = (
    *("blocks", "dram_bytes", "ssd_bytes", "pinned_bytes"),
    *("requested", "hits", "read_bytes", "put_bytes"),
)
# Add new counters to `SUMS`. A counter in `COUNTS` would need its own field in the gRPC API.
SUMS: Final = (*COUNTS, "dram_evictions", "ssd_evictions", "timed_pin_bytes")


class Tenants:
    """A master's view of tenants and namespaces. Any thread may call the read-only methods."""

    def __init__(self, master: _core.Master, leadership: Leadership, log: Log) -> None:
        self._master, self._leadership, self._log = master, leadership, log

    def namespaces(self, tenant: str = "", *, own: bool = False) -> list[dict[str, Any]]:
        """Returns the namespaces that have blocks or clients, with their usage. With `own`, the hit
        statistics cover only the lookups at this master, instead of those at all masters.
        """
        uses = {use[0]: use[1:] for use in self._master.uses(own)}
        found = []
        for name, record, version, nodes, _ in self._master.namespaces():
            if name not in uses and not nodes:
                continue
            owner, model, counts = uses.get(name, (b"", b"", dict.fromkeys(SUMS, 0)))
            spec = BlockSpec.describe(record)
            of_tools = name in OWN_NAMESPACES or record == b"look"
            only_describes = not counts["blocks"] and read_facts(record)
            if of_tools or only_describes or tenant not in ("", owner.decode(errors="replace")):
                continue
            labels = {
                "tenant": owner.decode(errors="replace"),
                "model": model.decode(errors="replace"),
            }
            known = {"spec": spec, "version": version, "nodes": nodes}
            found.append({"id": name.hex(), **labels, **known, **counts})
        return found

    def summary(self, tenant: str = "", *, own: bool = False) -> dict[str, Any]:
        """Returns the namespaces, each tenant's totals and quotas, and this master's status."""
        spaces, quotas = self.namespaces(tenant, own=own), self._leadership.quotas
        _, revoked = self._master.revocations()
        names = {space["tenant"] for space in spaces} | quotas.keys() | revoked.keys()
        tenants = {
            name: {"tenant": name, **dict.fromkeys(SUMS, 0)}
            | {"quota": asdict(quotas.get(name, Quota())), "revocations": revoked.get(name, 0)}
            for name in sorted(names)
            if tenant in ("", name)
        }
        for space in spaces:
            for count in SUMS:
                tenants[space["tenant"]][count] += space[count]
        self._add_hit_ratios(spaces, tenants, own)
        term, leads, _ = self._master.leadership()
        master = {
            "term": term,
            "leads": leads,
            "state_up": not self._leadership.trouble,
            "leader": self._leadership.leader,
            "behind": self._leadership.behind,
        }
        return {"namespaces": spaces, "tenants": list(tenants.values()), "master": master}

    def _add_hit_ratios(
        self, spaces: list[dict[str, Any]], tenants: dict[str, dict[str, Any]], own: bool
    ) -> None:
        by_id: defaultdict[str, list[NamespaceDemand]] = defaultdict(list)
        by_tenant: defaultdict[str, list[NamespaceDemand]] = defaultdict(list)
        for asked in demand_of(_core.cluster_demand(self._master, own)).namespaces:
            by_id[asked.id].append(asked)
            by_tenant[asked.tenant].append(asked)
        for space in spaces:
            space["hit_ratio"] = hit_ratio_of(by_id[space["id"]])
        for name, tenant in tenants.items():
            tenant["hit_ratio"] = hit_ratio_of(by_tenant[name])

    async def clear(self, name: bytes, tenant: str, within_s: float) -> tuple[int, list[int]]:
        """Clears a namespace, and waits up to `within_s` for the nodes to confirm. Returns the
        namespace's new version and the nodes that have not confirmed.

        Raises InvalidArgument for an unknown namespace, and StateUnavailable if the caller should
        retry later.
        """
        self._check_changeable(name, tenant)
        version = await self._leadership.clear(name)
        self._log.write("info", "namespace cleared", {"id": name.hex(), "version": version})
        loop = asyncio.get_running_loop()
        until = loop.time() + within_s
        while loop.time() < until and any(not node.suspect for node in self.unreached(name)):
            await asyncio.sleep(POLL_S)
        return version, self._behind(name)

    async def end_timed_pins(self, name: bytes, tenant: str, within_s: float) -> dict[str, Any]:
        """Ends a namespace's timed pins, and waits up to `within_s` for the nodes to confirm.
        Returns the bytes that such pins held before and hold now, and the nodes that cannot be
        told. Raises the same errors as `clear`.
        """
        self._check_changeable(name, tenant)

        def held() -> int:
            uses = self._master.uses()
            return sum(counts["timed_pin_bytes"] for known, *_, counts in uses if known == name)

        before = held()
        self._master.end_timed_pins(name)
        self._log.write("info", "timed pins ended", {"id": name.hex(), "bytes": before})
        loop = asyncio.get_running_loop()
        until = loop.time() + within_s
        while (left := held()) and loop.time() < until:
            await asyncio.sleep(POLL_S)
        holders = {
            at
            for known, _, _, nodes, _ in self._master.namespaces()
            if known == name
            for at in nodes
        }
        untold = [
            node.address
            for node in members(self._master)
            # A node that has never reported to this master may hold any namespace.
            if (node.number in holders or node.state["eviction_age_s"] is None)
            # Wire version 5 brought timed pins, and version 6 the order to end them.
            and (node.suspect or node.state["wire"] == 5)
        ]
        return {"before": before, "left": left, "untold": untold}

    def _check_changeable(self, name: bytes, tenant: str) -> None:
        if name.hex() not in [space["id"] for space in self.namespaces(tenant)]:
            raise InvalidArgument(f"id {show(name.hex())} is no namespace's; list them")
        if not self._master.settled():
            raise StateUnavailable(
                "the master has just started, or misses nodes; retry in a few seconds"
            )

    def unreached(self, name: bytes) -> list[Node]:
        """Returns the nodes that might still serve old blocks after the namespace was cleared."""
        behind = self._behind(name)
        present = (node for node in members(self._master) if not node.state["absent"])
        return [node for node in present if node.suspect or node.number in behind]

    def _behind(self, name: bytes) -> list[int]:
        return next(behind for known, *_, behind in self._master.namespaces() if known == name)
