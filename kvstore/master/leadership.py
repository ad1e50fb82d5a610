"""Syncs the C++ master with the persistent state in etcd or the state file: namespace versions,
quotas, token revocations, membership and leadership.

The coroutines run on the event loop, and the `_update_lock` lock serializes syncs and updates.
Blocking storage calls run in one worker thread, so that a slow etcd never stalls the loop.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import astuple, replace
from typing import Any, TypeVar

from kvstore import _core
from kvstore.daemon.health import MasterStatus
from kvstore.daemon.log import Log
from kvstore.errors import InvalidArgument
from kvstore.master.cluster import members
from kvstore.master.state import VERSION_MAX, Quota, State, StateUnavailable, Synced

T = TypeVar("T")


class Leadership:
    """Keeps a master in sync with etcd or its state file.

    If the master has neither, `state` is None. Such a master is always the leader, has no quotas,
    and learns namespace versions from the nodes.
    """

    def __init__(self, state: State | None, master: _core.Master, log: Log) -> None:
        self._state, self._master, self._log = state, master, log
        self._thread = ThreadPoolExecutor(1, "kvstore-state")
        self._update_lock = asyncio.Lock()
        self._stored_versions: dict[bytes, int] = {}
        # `_generations` says how often each tenant's token was revoked, as last read from storage.
        self._generations: dict[str, int] = {}
        # If etcd loses data, this dict holds the quotas that must be written to it again.
        self._lost_quotas: dict[str, Quota] = {}
        self._changes_seen = 0
        self._logged_role: tuple[int, bool] = (0, True)
        self.quotas: dict[str, Quota] = {}
        self.trouble = ""  # `trouble` has the last sync's error, or is empty after a success.
        self.synced = state is None  # `synced` stays true once the first sync has succeeded.
        self.leader = ""  # `leader` has the leader's host and address as of the last sync.
        self.behind = False  # `behind` means that another master sees more nodes than this one.
        # The list of other masters is empty while etcd is unreachable.
        self.other_masters: tuple[MasterStatus, ...] = ()
        if state is None:
            master.set_quotas({})
        else:
            master.set_leadership(0, 0, 0)
            master.await_revocations()
            master.await_membership()

    async def run(self, on_sync: Callable[[], None] = lambda: None) -> None:
        """Syncs with storage until cancelled, then gives up the leadership. `on_sync` is called
        after each attempt, to wake the requests that wait for a sync.
        """
        if (state := self._state) is None:
            await asyncio.Future()
            return
        try:
            while True:
                try:
                    async with self._update_lock:
                        await self._sync(state)
                        await self._store_versions_of_nodes(state)
                        await self._store_lost_generations(state)
                    self._record_sync_result("")
                except StateUnavailable as error:
                    self._record_sync_result(str(error))
                on_sync()
                await _readable(self._master.membership_fd(), _core.timing_s("etcd_sync"))
        finally:
            self._master.set_leadership(self._logged_role[0], 0, 0)
            try:
                if not self.trouble:
                    await self._wait_for(state.close)
            except StateUnavailable as error:
                self._log.write("warning", "lease not given back", {"why": error})

    async def store_membership(self) -> None:
        """Stores pending membership changes. If storage is known to be down, returns at once and
        leaves them to the next sync. Raises StateUnavailable.
        """
        if self._state is not None and not self.trouble:
            async with self._update_lock:
                await self._sync(self._state)

    async def clear(self, namespace: bytes, least: int = 0) -> int:
        """Invalidates a namespace's blocks by raising its version to `least` or higher. Returns the
        new version once it is stored. Raises StateUnavailable.
        """
        state = self._state
        self._check_available()
        async with self._update_lock:
            if state is not None:
                await self._sync(state)
            version = max(self._master.version(namespace) + 1, least)
            if version > VERSION_MAX:
                raise InvalidArgument("the namespace has no versions left")
            if state is not None:
                await self._wait_for(state.put_version, namespace, version)
                # Refresh the node list. A node may have just rejoined and missed this invalidation.
                await self._sync(state)
            self._master.raise_version(namespace, version)
        return version

    async def set_quota(self, tenant: str, changes: dict[str, int | None]) -> Quota:
        """Updates the limits named in `changes`, and returns the tenant's new quota. Raises
        StateUnavailable and InvalidArgument.
        """
        state = self._require_state("quotas")
        self._check_available()
        async with self._update_lock:
            await self._sync(state)
            if tenant not in self.quotas and len(self.quotas) >= _core.TENANTS_MAX:
                raise InvalidArgument(f"{_core.TENANTS_MAX} tenants have a quota; that is the most")
            quota = replace(self.quotas.get(tenant, Quota()), **changes)
            await self._wait_for(state.put_quota, tenant, quota)
            await self._sync(state)
        return quota

    async def revoke(self, tenant: str) -> int:
        """Revokes a tenant's token, and stores the revocation. Returns how many times the token has
        now been revoked. Raises StateUnavailable and InvalidArgument.
        """
        state = self._require_state("revocations")
        self._check_available()
        async with self._update_lock:
            await self._sync(state)
            _, generations = self._master.revocations()
            if tenant not in generations and len(generations) >= _core.TENANTS_MAX:
                raise InvalidArgument(f"{_core.TENANTS_MAX} tenants were revoked; that is the most")
            generation = generations.get(tenant, 0) + 1
            if generation > VERSION_MAX:
                raise InvalidArgument("the tenant has no tokens left")
            await self._wait_for(state.put_generation, tenant, generation)
            self._master.merge_revocations({tenant: generation})
        return generation

    def _require_state(self, what: str) -> State:
        if self._state is None:
            raise InvalidArgument(
                f"this master has nowhere to keep {what}; start it with --state FILE or --etcd URL"
            )
        return self._state

    def _check_available(self) -> None:
        """Raises StateUnavailable if the last sync with storage failed. The client can then try
        another master, instead of waiting for storage that may hang.
        """
        if self.trouble:
            raise StateUnavailable(self.trouble)

    async def _sync(self, state: State) -> None:
        """Syncs once with etcd or the state file."""
        # A sync fetches only what has changed, so cancelling it could lose those changes for good.
        await asyncio.shield(self._write_and_read(state))

    async def _write_and_read(self, state: State) -> None:
        """Writes pending membership changes to storage, and then reads the stored state.

        The read happens even if the write fails, because the read renews this master's leadership.
        """
        ticket, writes = self._master.take_membership_writes()
        try:
            try:
                if writes:
                    await self._wait_for(state.put_membership, writes)
            except StateUnavailable as error:
                self._master.on_membership_failure(str(error))
                await self._read(state, 0)
                raise
            await self._read(state, ticket)
        except StateUnavailable as error:
            self._master.on_membership_failure(str(error))
            raise

    async def _read(self, state: State, ticket: int) -> None:
        nodes = sum(not node.suspect for node in members(self._master))
        try:
            synced = await self._wait_for(state.sync, nodes)
        except StateUnavailable:
            self.other_masters = ()
            raise
        self.other_masters = synced.other_masters
        lost = self._lost_quotas
        if synced.rewound:
            lost.update(_lost_quotas(self.quotas, synced))
        self._generations = synced.generations
        self._master.merge_revocations(synced.generations)
        if synced.whole and synced.versions != self._stored_versions:
            self._stored_versions, self._changes_seen = {}, 0
        for namespace, version in synced.versions.items():
            if self._stored_versions.get(namespace) != version:
                self._master.raise_version(namespace, version)
        self._stored_versions.update(synced.versions)
        for key in self._master.on_membership_read(ticket, synced.roster, synced.rewound):
            self._log.write("warning", "damaged entry of the roster ignored", {"key": key})
        quotas = {**synced.quotas, **lost}
        self.quotas = {name: quota for name, quota in quotas.items() if quota != Quota()}
        self.synced = True
        self._master.set_quotas({name: astuple(quota) for name, quota in self.quotas.items()})
        self._master.set_leadership(synced.term, synced.leads_until, synced.holds_until)
        self._master.set_behind(synced.behind)
        if synced.behind and not self.behind:
            self._log.write("warning", "another master hears more nodes", {"here": nodes})
        self.behind, self.leader = synced.behind, synced.leader
        if synced.rewound:
            self._log.write("warning", "etcd has lost data", {"quotas_written_back": len(lost)})
        for tenant, quota in list(lost.items()):
            await self._wait_for(state.put_quota, tenant, quota)
            lost.pop(tenant, None)
        if synced.refusal:
            raise StateUnavailable(synced.refusal)

    def unready(self) -> str:
        """Returns why this master is not ready for clients, or "" if it is ready."""
        if not self.synced:
            return "it has not reached etcd yet"
        return "another master hears more of the nodes" if self.behind else ""

    async def _store_versions_of_nodes(self, state: State) -> None:
        """Stores any new namespace versions that nodes have reported. A node gets a new version
        when a client clears a namespace directly on that node.
        """
        seen, versions = self._master.changed_versions(self._changes_seen)
        for namespace, version in versions.items():
            if version > self._stored_versions.get(namespace, 0):
                await self._wait_for(state.put_version, namespace, version)
        self._changes_seen = seen

    async def _store_lost_generations(self, state: State) -> None:
        """Restores any token revocations that are missing from storage. This master and the nodes
        still have them in memory.
        """
        for tenant, generation in self._master.revocations()[1].items():
            if generation > self._generations.get(tenant, 0):
                await self._wait_for(state.put_generation, tenant, generation)

    async def _wait_for(self, work: Callable[..., T], *arguments: Any) -> T:
        return await asyncio.get_running_loop().run_in_executor(self._thread, work, *arguments)

    def _record_sync_result(self, trouble: str) -> None:
        if trouble and not self.trouble:
            self._log.write("warning", "state unavailable", {"why": trouble})
        if self.trouble and not trouble:
            self._log.write("info", "state available again", {})
        self.trouble = trouble
        term, leads, _ = self._master.leadership()
        if term and (term, leads) != self._logged_role:
            self._log.write("info", "leads" if leads else "stands by", {"term": term})
        self._logged_role = (term, leads)


async def _readable(descriptor: int, timeout_s: float) -> None:
    loop, readable = asyncio.get_running_loop(), asyncio.Event()
    loop.add_reader(descriptor, readable.set)
    timer = loop.call_later(timeout_s, readable.set)
    try:
        await readable.wait()
    finally:
        timer.cancel()
        loop.remove_reader(descriptor)


def _lost_quotas(known: dict[str, Quota], synced: Synced) -> dict[str, Quota]:
    """Returns the quotas to write back after etcd has lost data. `known` has the quotas that this
    master remembers.
    """
    # Another master may have restored the quotas in etcd already. Add only the missing ones.
    if not synced.older:
        return {name: quota for name, quota in known.items() if name not in synced.quotas}
    wanted = dict.fromkeys(synced.quotas, Quota()) | known
    return {name: quota for name, quota in wanted.items() if quota != synced.quotas.get(name)}
