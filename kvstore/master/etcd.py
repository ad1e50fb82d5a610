"""Stores the masters' persistent state (state.py) in etcd, and elects their leader.

Only one thread may call at a time. These keys are kept under --etcd-prefix:

leader              the leader's address, under its lease; the create revision is the term
masters/LEASE       the number of nodes that report to that master
about/ADDRESS       JSON with a master's lease, its release, and the number of masters it sees;
                    a clean stop deletes the key, so a leftover key reveals a crash
versions/ID         a namespace's version, padded to ten digits so that etcd can compare it
quotas/TENANT       a tenant's quotas, as JSON
revocations/TENANT  the generation of a tenant's token, in ten digits
writes              rewritten with every version, quota and revocation, so that etcd's version of
                    this key counts those writes
roster/KEY          a member record, a removal that members missed, or the health check's note
                    (cpp/master/member_records.h)
roster-writes       counts the writes to roster/ in the same way as `writes`
restores            the number of etcd restores that the masters have detected, in ten digits

A failover works like this:

1. Master A creates `leader` under its lease, and renews the lease at every sync.
2. A loses its connection to etcd. It stops leading `etcd_leads` after its last successful sync
   began, which is before the lease can expire.
3. The lease expires, and etcd deletes `leader`.
4. B and C both try to create the key in a transaction. One succeeds and leads in a higher term.

A master that keeps hearing from fewer nodes than another does not run for leader, and steps down if
it leads.
"""

from __future__ import annotations

import json
import time
from base64 import b64decode, b64encode
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import asdict
from typing import Any, Final

from kvstore import __version__, _core
from kvstore.daemon.health import MasterStatus
from kvstore.master.etcd_client import EtcdClient
from kvstore.master.state import VERSION_MAX, Quota, StateFull, StateUnavailable, Synced

# etcd allows 128 operations per transaction, so a long list of writes is sent in batches.
WRITES_MAX: Final = 100
# A batch of writes is sent to etcd as soon as it reaches this size.
# One write can add 0.5 MiB to a batch, and etcd rejects batches over 1.5 MiB.
WRITE_BYTES: Final = 256 << 10


class EtcdState:
    """Implements `State` on etcd. `name` identifies this master in the leader key."""

    def __init__(self, client: EtcdClient, prefix: str, name: str) -> None:
        self._post = client.post
        self._prefix, self._name = prefix.rstrip("/") + "/", name
        self._lease = ""
        self._revision = 0
        # `_writes` helps to detect data loss. It is (create_revision, version) of an etcd key.
        self._writes = (0, 0)
        self._restores = 0
        self._membership: dict[str, bytes] = {}
        # This counter is also stored in etcd. A lower value there means that etcd has lost data.
        self._membership_writes = 0
        # These flags are set when etcd loses data. They are cleared after `sync` has returned them.
        self._rewound = self._older = False
        self._refusal = ""  # If etcd is full and rejects a write, `_refusal` has the error.
        # `_published` remembers the lease and node count sent to etcd, so they are not sent twice.
        self._published = ("", 0)
        # `_last_caught_up_ns` shows for how long this master has seen fewer nodes than another.
        self._last_caught_up_ns = time.monotonic_ns()
        self._address, self._strike_off_s = "", 0.0
        # `_published_about` is this master's own entry in etcd, which includes its release.
        self._published_about: dict[str, Any] = {}
        self._silent_since_s: dict[str, float] = {}

    def introduce(self, address: str, strike_off_s: float) -> None:
        """Sets the address under which this master is listed in etcd. `strike_off_s` is how long a
        dead master stays in that list.
        """
        self._address, self._strike_off_s = address, strike_off_s

    def sync(self, nodes: int) -> Synced:
        """Renews the etcd lease and reads the state. If there is no leader, this master tries to
        become the leader.
        """
        try:
            return self._sync(nodes)
        except (KeyError, TypeError, ValueError) as error:
            raise StateUnavailable(f"{self._prefix} in etcd has a foreign value: {error}") from None

    def _sync(self, nodes: int) -> Synced:
        began = time.monotonic_ns()
        self._refusal = ""
        with self._unless_full():
            self._keep_lease()
            self._publish(nodes)
        reads = [
            {"key": self._key("leader")},
            self._range("masters"),
            self._range("about"),
            {"key": self._key("writes")},
            {"key": self._key("restores")},
            self._range("quotas"),
            self._range("revocations"),
            {**self._range("versions"), "min_mod_revision": self._revision + 1},
            {**self._range("roster"), "keys_only": True},
            {**self._range("roster"), "min_mod_revision": self._revision + 1},
            {"key": self._key("roster-writes")},
        ]
        answer = self._post("kv/txn", {"success": [{"request_range": each} for each in reads]})
        revision = int(answer["header"]["revision"])
        leader, masters, about, writes, restores, quotas, generations, versions, *membership = (
            each["response_range"].get("kvs", []) for each in answer["responses"]
        )
        if self._detect_restore(revision, writes, _version_in(restores[0]) if restores else 0):
            return self._sync(nodes)
        if not self._update_membership(*membership):
            self._revision, self._rewound = 0, True
            return self._sync(nodes)
        # The masters need the "writes" key to detect data loss in etcd, so create it if missing.
        if not writes:
            with self._unless_full():
                self._post("kv/txn", {"success": [self._count_write()]})
        # A restore can bring back this master's earlier count. The next sync then replaces it.
        counts = {(self._name_in(kv, "masters"), int(_value_in(kv))) for kv in masters}
        if self._published not in counts:
            self._published = ("", 0)
        # Check whether another master sees more nodes than this one.
        # When etcd is full, the masters cannot update their node counts, so ignore those counts.
        if self._refusal or all(count <= nodes for _, count in counts):
            self._last_caught_up_ns = began
        behind = began - self._last_caught_up_ns > int(_core.timing_s("etcd_behind") * 1e9)
        if not leader and not behind and not self._refusal:
            with self._unless_full():
                leader = self._stand_for_leader()
        leads = bool(leader) and leader[0].get("lease") == self._lease
        others = self._list_masters(leader, masters, about) if self._address else ()
        if leads and behind:
            self.close()
        synced = Synced(
            {bytes.fromhex(self._name_in(kv, "versions")): _version_in(kv) for kv in versions},
            {self._name_in(kv, "quotas"): Quota(**json.loads(_value_in(kv))) for kv in quotas},
            {self._name_in(kv, "revocations"): _version_in(kv) for kv in generations},
            int(leader[0]["create_revision"]) if leader else 0,
            began + int(_core.timing_s("etcd_leads") * 1e9) if leads and not behind else 0,
            began + int(_core.timing_s("etcd_holds") * 1e9),
            whole=self._revision == 0,
            rewound=self._rewound,
            older=self._older,
            behind=behind,
            roster=self._membership,
            leader=_value_in(leader[0]).decode(errors="replace") if leader else "",
            refusal=self._refusal,
            other_masters=others,
        )
        self._revision, self._rewound, self._older = revision, False, False
        return synced

    @contextmanager
    def _unless_full(self) -> Iterator[None]:
        """Records an "etcd is full" error instead of raising it. A full etcd still serves reads and
        renews leases, so the leader can keep leading.
        """
        try:
            yield
        except StateFull as error:
            self._refusal = str(error)

    def _publish(self, nodes: int) -> None:
        if self._published != (self._lease, nodes):
            line = {"key": self._key(f"masters/{self._lease}"), "value": _encoded(str(nodes))}
            self._post("kv/put", {**line, "lease": self._lease})
            self._published = (self._lease, nodes)

    def _list_masters(self, leader: Any, masters: Any, about: Any) -> tuple[MasterStatus, ...]:
        """Returns the status of the other masters. Also updates etcd's list of masters, by writing
        this master's entry and deleting obsolete entries.
        """
        heard = {self._name_in(kv, "masters"): int(_value_in(kv)) for kv in masters}
        records = {self._name_in(kv, "about"): json.loads(_value_in(kv)) for kv in about}
        own = records.pop(self._address, {"lease": ""})["lease"]
        running = len({*heard, self._lease})
        facts = {"lease": self._lease, "version": __version__, "masters": running}
        if not self._refusal and (self._published_about != facts or own not in heard):
            value = _encoded(json.dumps(facts))
            with self._unless_full():
                self._post("kv/put", {"key": self._key(f"about/{self._address}"), "value": value})
                self._published_about = facts
        names = {of["lease"]: (address, of["version"]) for address, of in records.items()}
        others = []
        for lease in heard.keys() - {self._lease}:
            address, version = names.get(lease, (f"etcd lease {lease}", "before 0.5"))
            role = "leader" if leader and leader[0].get("lease") == lease else "standby"
            behind = not self._refusal and heard[lease] < max(heard.values())
            others.append(MasterStatus(address, version, role, behind))
        # Report each dead master as missing, unless a new master has taken its place.
        saw = {at: of.get("masters", 0) for at, of in records.items() if of["lease"] not in heard}
        silent = sorted(saw, key=lambda at: (-saw[at], at))
        missed = silent[: max([running, *saw.values()]) - running]
        self._delete_dead_masters(silent, missed)
        return (*others, *(MasterStatus(at, records[at]["version"]) for at in missed))

    def _delete_dead_masters(self, silent: list[str], missed: list[str]) -> None:
        now = time.monotonic()
        self._silent_since_s = {each: self._silent_since_s.get(each, now) for each in silent}
        for address, since_s in self._silent_since_s.items():
            if address not in missed or now - since_s > self._strike_off_s:
                self._post("kv/deleterange", {"key": self._key(f"about/{address}")})

    def _update_membership(self, listed: Any, changed: Any, writes: Any) -> bool:
        """Updates the local copy of the cluster's membership from etcd's reply.

        Returns False if etcd has lost data. The caller must then reread the whole membership.
        """
        # etcd counts the membership writes. If that count drops, etcd was rolled back.
        # Membership writes are counted separately, so that unrelated writes cannot hide a rollback.
        count = int(writes[0]["version"]) if writes else 0
        rewound, self._membership_writes = count < self._membership_writes, count
        known = self._membership | {self._name_in(kv, "roster"): _value_in(kv) for kv in changed}
        keys = [self._name_in(kv, "roster") for kv in listed]
        if rewound or not all(key in known for key in keys):
            return False
        self._membership = {key: known[key] for key in keys}
        return True

    def _detect_restore(self, revision: int, writes: Any, restores: int) -> bool:
        """Returns whether etcd was restored from a backup or recreated since the last sync.

        The masters detect a restore with two counters that they keep in etcd, `writes` and
        `restores`. They cannot rely on etcd's own revision number, because a restore does not
        always lower it. Here is an example:

        1. Masters A and B have both seen writes=9.
        2. etcd is restored from a backup with writes=5.
        3. A sees the drop. It increments `restores`, and writes its quotas back to etcd.
        4. B sees from `restores` that etcd has been repaired. It adds only what is still missing.
        """
        created, count = self._writes
        now = (int(writes[0]["create_revision"]), int(writes[0]["version"])) if writes else (0, 0)
        # The masters only increase these counters, so a drop means that etcd has lost data.
        older = (restores, now[1]) < (self._restores, count)
        if older:
            restores = self._restores + 1
            self._put_unless_lower("restores", restores)
        same = restores == self._restores and created in (0, now[0]) and now[1] >= count
        self._writes, self._restores = now, restores
        if (self._revision == 0 and not older) or (same and revision >= self._revision):
            return False
        self._revision, self._rewound, self._older = 0, True, self._older or older
        return True

    def _keep_lease(self) -> None:
        if self._lease:
            kept = self._post("lease/keepalive", {"ID": self._lease})
            if int(kept["result"].get("TTL", 0)) > 0:
                return
        self._lease = self._post("lease/grant", {"TTL": round(_core.timing_s("etcd_lease"))})["ID"]

    def _stand_for_leader(self) -> Any:
        key = self._key("leader")
        put = {"key": key, "value": _encoded(self._name), "lease": self._lease}
        read = {"request_range": {"key": key}}
        vacant = {"key": key, "target": "CREATE", "result": "EQUAL", "create_revision": 0}
        answer = self._post(
            "kv/txn",
            {"compare": [vacant], "success": [{"request_put": put}, read], "failure": [read]},
        )
        return answer["responses"][-1]["response_range"]["kvs"]

    def put_version(self, namespace: bytes, version: int) -> None:
        """Stores a namespace's version in etcd, unless a higher one is already stored."""
        self._put_unless_lower(f"versions/{namespace.hex()}", version)

    def put_generation(self, tenant: str, generation: int) -> None:
        """Stores how often a tenant's token has been revoked. The stored count never decreases."""
        self._put_unless_lower(f"revocations/{tenant}", generation)

    def _put_unless_lower(self, name: str, number: int) -> None:
        line = {"key": self._key(name), "value": _encoded(f"{number:010}")}
        # etcd's value comparisons fail on a missing key, so test "is higher" and write on failure.
        higher = {**line, "target": "VALUE", "result": "GREATER"}
        writes = [{"request_put": line}, self._count_write()]
        self._post("kv/txn", {"compare": [higher], "failure": writes})

    def put_quota(self, tenant: str, quota: Quota) -> None:
        """Stores a tenant's quota in etcd. An unlimited quota is deleted instead."""
        key = self._key(f"quotas/{tenant}")
        write = {"request_put": {"key": key, "value": _encoded(json.dumps(asdict(quota)))}}
        if quota == Quota():
            write = {"request_delete_range": {"key": key}}
        self._post("kv/txn", {"success": [write, self._count_write()]})

    def put_membership(self, writes: dict[str, bytes | None]) -> None:
        """Applies membership writes in order, in batches that fit into an etcd transaction."""
        batch: list[dict[str, Any]] = []
        size = 0
        for number, (name, value) in enumerate(writes.items(), 1):
            key = self._key(f"roster/{name}")
            if value is None:
                batch.append({"request_delete_range": {"key": key}})
            else:
                batch.append({"request_put": {"key": key, "value": b64encode(value).decode()}})
                size += len(value)
            if len(batch) == WRITES_MAX or size >= WRITE_BYTES or number == len(writes):
                batch.append({"request_put": {"key": self._key("roster-writes")}})
                self._post("kv/txn", {"success": batch})
                self._membership_writes += 1
                batch, size = [], 0

    def _count_write(self) -> dict[str, Any]:
        return {"request_put": {"key": self._key("writes")}}

    def close(self) -> None:
        """Revokes this master's etcd lease, so that another master can take over at once."""
        if self._lease:
            self._post("lease/revoke", {"ID": self._lease})
        if self._published_about:
            self._post("kv/deleterange", {"key": self._key(f"about/{self._address}")})

    def _key(self, name: str) -> str:
        return _encoded(self._prefix + name)

    def _range(self, folder: str) -> dict[str, str]:
        return {"key": self._key(f"{folder}/"), "range_end": self._key(f"{folder}0")}

    def _name_in(self, line: Any, folder: str) -> str:
        return b64decode(line["key"]).decode().removeprefix(f"{self._prefix}{folder}/")


def _encoded(text: str) -> str:
    return b64encode(text.encode()).decode()


def _value_in(line: Any) -> bytes:
    return b64decode(line.get("value", ""))


def _version_in(line: Any) -> int:
    version = int(_value_in(line))
    if not 0 < version <= VERSION_MAX:
        raise ValueError(f"version {version}")
    return version
