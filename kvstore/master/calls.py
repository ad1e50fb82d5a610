"""Answers the command line's admin calls: the wire messages Call and Called (docs/wire.md).

A `tenant` argument is the tenant of the caller's token. It is empty for the cluster's token, which
has full access. All methods run on the event loop.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable
from dataclasses import asdict
from typing import Any, Final

from kvstore import _core
from kvstore.config import show
from kvstore.daemon.log import Log
from kvstore.errors import InvalidArgument, KvstoreError
from kvstore.master.cluster import Node, members
from kvstore.master.health import HealthWatch
from kvstore.master.leadership import Leadership
from kvstore.master.state import StateUnavailable
from kvstore.master.tenants import POLL_S, Tenants
from kvstore.tokens import check_tenant

OF_OPERATORS: Final = {
    "set quota": "a quota is set",
    "revoke": "a token is revoked",
    "generation": "a token is made",
    "forget": "a node is forgotten",
    "heard": "the nodes' reports are listed",
}


class Calls:
    """Executes the admin calls that one master receives, such as setting a quota."""

    def __init__(
        self,
        master: _core.Master,
        leadership: Leadership,
        tenants: Tenants,
        health: HealthWatch,
        log: Log,
    ) -> None:
        self._master, self._leadership, self._tenants, self._log = master, leadership, tenants, log
        self._health = health

    async def answer(self, request: bytes, tenant: str) -> str:
        """Executes one JSON admin request and returns the JSON reply, which may carry an
        "error"."""
        try:
            return json.dumps(await self._do(json.loads(request), tenant))
        except StateUnavailable as error:
            self._log.write("warning", "call failed", {"why": error})
            return json.dumps({"error": str(error), "again": True})
        except KvstoreError as error:
            return json.dumps({"error": str(error)})
        except (ValueError, LookupError, TypeError, RecursionError, OverflowError):
            return json.dumps({"error": "this is no request that the master knows"})

    async def clear(self, namespace: bytes, *, least_version: int) -> int:
        """Clears a namespace by raising its version. Returns the new version, or 0 on failure."""
        try:
            return await self._leadership.clear(namespace, least_version)
        except KvstoreError as error:
            self._log.write("warning", "call failed", {"why": error})
            return 0

    async def _do(self, request: Any, tenant: str) -> Any:
        verb = request["do"]
        if tenant and verb in OF_OPERATORS:
            raise InvalidArgument(f"{OF_OPERATORS[verb]} with the cluster's token, not a tenant's")
        if verb == "list":
            return self._tenants.summary(tenant)
        if verb == "health":
            return self._health.answer()
        if verb == "heard":
            return self._heard()
        # "unheard" lists the nodes that have not reported their namespaces to this master yet.
        if verb == "unheard":
            return await self._unheard(empties=bool(request.get("empties")) and not tenant)
        if verb == "clear":
            name = bytes.fromhex(request["id"])
            version, behind = await self._tenants.clear(name, tenant, _core.timing_s("admin_clear"))
            unreached = {
                of.address: of.state["may_be_down"] for of in self._tenants.unreached(name)
            }
            return {"version": version, "behind": behind, "unreached": unreached}
        if verb == "end timed pins":
            name = bytes.fromhex(request["id"])
            return await self._tenants.end_timed_pins(name, tenant, _core.timing_s("admin_nodes"))
        if verb == "set quota":
            return await self._set_quota(check_tenant(request["tenant"]), request["quota"])
        if verb == "revoke":
            return await self._revoke(check_tenant(request["tenant"]))
        if verb == "generation":
            return await self._generation(check_tenant(request["tenant"]), int(request["least"]))
        if verb == "forget":
            return await self._forget(str(request["node"]))
        raise KeyError(verb)

    def _heard(self) -> dict[str, Any]:
        """Returns when this master has last heard each live node and each other master, on its
        monotonic clock, and whether it is counting or copying blocks.
        """
        live = [node for node in members(self._master) if not node.suspect]
        return {
            "nodes": {node.address: node.reported_s for node in live},
            "masters": {name: ns / 1e9 for name, ns in self._master.masters_heard_at().items()},
            "copies": any(node.state["has_copy_work"] for node in live),
        }

    async def _unheard(self, *, empties: bool) -> dict[str, list[str]]:
        """Returns the nodes whose namespaces this master does not know. If `empties` is true,
        those that have expired will begin empty, whoever's blocks they hold, and are listed apart.
        Raises StateUnavailable.
        """
        expired = self._master.unheard_expired(empties)
        emptied, left = (expired, []) if empties else ([], expired)
        if emptied:
            await self._leadership.store_membership()
            if self._leadership.trouble:
                raise StateUnavailable(self._leadership.trouble)
            self._log.write("warning", "nodes will begin empty", {"nodes": ",".join(emptied)})
        silent = (node for node in members(self._master) if node.suspect and node.state["keeps"])
        unheard = [node.address for node in silent if node.state["eviction_age_s"] is None]
        return {"nodes": unheard + left, "emptied": emptied}

    async def _set_quota(self, tenant: str, changes: dict[str, int | None]) -> dict[str, Any]:
        quota = asdict(await self._leadership.set_quota(tenant, changes))
        self._log.write("info", "quota set", {"tenant": tenant, **quota})
        return quota

    async def _revoke(self, tenant: str) -> dict[str, Any]:
        """Revokes a tenant's token and waits for the nodes to confirm. The reply's "behind" field
        says which nodes have not confirmed, and why.
        """
        generation = await self._leadership.revoke(tenant)
        self._log.write("info", "token revoked", {"tenant": tenant, "generation": generation})
        changes, _ = self._master.revocations()

        def behind() -> list[tuple[Node, bool]]:
            """Returns the nodes that have not confirmed the token revocation. Each node is paired
            with a flag, which is False if the node is too old to revoke tokens.
            """
            return [
                (node, node.revocations_seen is not None)
                for node in members(self._master)
                if (node.revocations_seen or 0) < changes
            ]

        await _until(
            lambda: (
                self._master.settled() and all(node.suspect or not able for node, able in behind())
            )
        )
        reasons = {
            node.address: "it does not answer" if able else "it is older than 0.3"
            for node, able in behind()
        }
        return {"generation": generation, "behind": reasons, "settled": self._master.settled()}

    async def _generation(self, tenant: str, least: int) -> dict[str, int]:
        """Returns how many times a tenant's token has been revoked. Another master may have just
        revoked it, so this method waits until the count reaches `least`.
        """

        def reached() -> bool:
            generation = self._master.generation(tenant)
            return generation is not None and generation >= least

        await _until(reached)
        if not reached():
            raise StateUnavailable("it has not read the revocations from etcd")
        return {"generation": self._master.generation(tenant) or 0}

    async def _forget(self, address: str) -> dict[str, int]:
        """Waits for a stopped node to time out, and then removes it from the cluster. Raises
        InvalidArgument if the node is still running.
        """

        def named() -> list[Node]:
            return [node for node in members(self._master) if node.address == address]

        later_s = asyncio.get_running_loop().time() + _core.timing_s("last_report")
        await _until(lambda: all(node.suspect or node.reported_s > later_s for node in named()))
        gone = [node for node in named() if node.suspect]
        if named() and not gone:
            raise InvalidArgument(f"the node {show(address)} is not suspect; stop it first")
        for node in gone:
            self._master.forget(node.number)
            self._log.write("info", "node forgotten", {"node": node.number, "address": address})
        await self._leadership.store_membership()
        return {"forgotten": len(gone), "stored": not self._leadership.trouble}


async def _until(condition: Callable[[], bool]) -> None:
    """Polls until `condition` is true, or returns silently after the `admin_nodes` timeout."""
    loop = asyncio.get_running_loop()
    deadline = loop.time() + _core.timing_s("admin_nodes")
    while not condition() and loop.time() < deadline:
        await asyncio.sleep(POLL_S)
