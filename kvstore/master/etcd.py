"""The masters' state in etcd (state.py), and the lease by which one of them leads.

PREFIX/leader          the leader's address, under its lease; its create revision is the term
PREFIX/masters/LEASE   how many nodes that master hears
    PREFIX/versions/ID     a namespace's version, ten digits, so that etcd can compare it
PREFIX/quotas/TENANT   JSON
"""

from __future__ import annotations

import json
import re
import time
from base64 import b64decode, b64encode
from collections.abc import Sequence
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any, Final
from urllib.parse import urlsplit

from kvstore.config import show
from kvstore.errors import InvalidArgument
from kvstore.master.state import VERSION_MAX, Quota, StateUnavailable, Synced

LEASE_S: Final = 5
LEADS_NS: Final = 4 * 10**9  # from asking for the lease; the rest is for clocks that differ in rate
HOLDS_NS: Final = 2 * 10**9
BEHIND_NS: Final = 2_500_000_000  # Masters hear of a node, or miss it, at slightly different times.
REQUEST_S: Final = 1.5
PORT: Final = 2379


class EtcdState:
    """`tls`: the files of the CA, and of a certificate and its key. Raises InvalidArgument."""

    def __init__(
        self, urls: Sequence[str], prefix: str, name: str, tls: Sequence[Path | None]
    ) -> None:
        try:
            from etcd3gw import Etcd3Client
            from etcd3gw.exceptions import Etcd3Exception
        except ImportError:
            raise InvalidArgument("--etcd needs etcd3gw: pip install 'llm-kvstore[etcd]'") from None
        for file in tls:
            if file is not None and not file.is_file():
                raise InvalidArgument(f"{file} is no file")
        ca, cert, key = (None if file is None else str(file) for file in tls)
        self._clients = [
            Etcd3Client(*_split(url), ca, key, cert, REQUEST_S, api_path="/v3/") for url in urls
        ]
        for client in self._clients:
            client.session.trust_env = False  # A proxy is for the internet.
        self._failures = (Etcd3Exception, OSError, ValueError)
        self._prefix, self._name = prefix.rstrip("/") + "/", name
        self._lease = ""
        self._revision = 0
        self._published = ("", 0)  # the lease, and the number of nodes
        self._level_ns = time.monotonic_ns()  # when no other master last heard more nodes

    def sync(self, nodes: int) -> Synced:
        """See `State`."""
        try:
            return self._sync(nodes)
        except (KeyError, TypeError, ValueError) as error:
            raise StateUnavailable(f"{self._prefix} in etcd has a foreign value: {error}") from None

    def _sync(self, nodes: int) -> Synced:
        began = time.monotonic_ns()
        self._keep_lease()
        if self._published != (self._lease, nodes):
            line = {"key": self._key(f"masters/{self._lease}"), "value": _encoded(str(nodes))}
            self._post("kv/put", {**line, "lease": self._lease})
            self._published = (self._lease, nodes)
        reads = [
            {"key": self._key("leader")},
            self._range("masters"),
            self._range("quotas"),
            {**self._range("versions"), "min_mod_revision": self._revision + 1},
        ]
        answer = self._post("kv/txn", {"success": [{"request_range": each} for each in reads]})
        revision = int(answer["header"]["revision"])
        if revision < self._revision:  # This etcd was restored, or made anew.
            self._revision = 0
            return replace(self._sync(nodes), rewound=True)
        leader, masters, quotas, versions = (
            each["response_range"].get("kvs", []) for each in answer["responses"]
        )
        if all(int(_value_in(kv)) <= nodes for kv in masters):
            self._level_ns = began
        behind = began - self._level_ns > BEHIND_NS
        if not leader and not behind:
            leader = self._stand_for_leader()
        leads = bool(leader) and leader[0].get("lease") == self._lease
        if leads and behind:
            self.close()
        synced = Synced(
            {bytes.fromhex(self._name_in(kv, "versions")): _version_in(kv) for kv in versions},
            {self._name_in(kv, "quotas"): Quota(**json.loads(_value_in(kv))) for kv in quotas},
            int(leader[0]["create_revision"]) if leader else 0,
            began + LEADS_NS if leads and not behind else 0,
            began + HOLDS_NS,
            whole=self._revision == 0,
            behind=behind,
        )
        self._revision = revision
        return synced

    def _keep_lease(self) -> None:
        if self._lease:
            kept = self._post("lease/keepalive", {"ID": self._lease})
            if "error" in kept:
                raise StateUnavailable(f"etcd has not renewed the lease: {kept['error']}")
            if int(kept["result"].get("TTL", 0)) > 0:
                return
        self._lease = self._post("lease/grant", {"TTL": LEASE_S})["ID"]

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
        """See `State`."""
        line = {
            "key": self._key(f"versions/{namespace.hex()}"),
            "value": _encoded(f"{version:010}"),
        }
        higher = {**line, "target": "VALUE", "result": "GREATER"}  # It fails for a new key, too.
        self._post("kv/txn", {"compare": [higher], "failure": [{"request_put": line}]})

    def put_quota(self, tenant: str, quota: Quota) -> None:
        """See `State`."""
        key = self._key(f"quotas/{tenant}")
        if quota == Quota():
            self._post("kv/deleterange", {"key": key})
        else:
            self._post("kv/put", {"key": key, "value": _encoded(json.dumps(asdict(quota)))})

    def close(self) -> None:
        """See `State`."""
        if self._lease:
            self._post("lease/revoke", {"ID": self._lease})

    def _post(self, path: str, request: dict[str, Any]) -> Any:
        """Tries each endpoint, beginning with the one that answered last."""
        reasons = []
        for _ in self._clients:
            client = self._clients[0]
            try:
                return client.post(client.get_url(path), json=request)
            except self._failures as error:
                reasons.append(f"{client.base_url}: {_reason(error)}")
                self._clients = [*self._clients[1:], client]
        raise StateUnavailable("; ".join(sorted(reasons)))

    def _key(self, name: str) -> str:
        return _encoded(self._prefix + name)

    def _range(self, folder: str) -> dict[str, str]:
        return {"key": self._key(f"{folder}/"), "range_end": self._key(f"{folder}0")}

    def _name_in(self, line: Any, folder: str) -> str:
        return b64decode(line["key"]).decode().removeprefix(f"{self._prefix}{folder}/")


def _split(url: str) -> tuple[str, int, str]:
    parts = urlsplit(url if "://" in url else f"http://{url}")
    try:
        if parts.hostname and parts.scheme in ("http", "https") and parts.path in ("", "/"):
            if parts.username is None:
                return parts.hostname, parts.port or PORT, parts.scheme
            url = parts.hostname + " with a user"  # The error must not show a password.
    except ValueError:
        url = parts.netloc.rpartition("@")[2]
    raise InvalidArgument(f"--etcd {show(url)} is no endpoint; write http://HOST:2379 or https://…")


def _reason(error: Exception) -> str:
    """The library's text has the addresses of objects, and would be new each time."""
    text = str(getattr(error, "detail_text", None) or error)
    if "Timeout" in type(error).__name__:
        return "no answer in time"
    if found := re.search(r"\[SSL[^]]*\] ([^(']*)", text):
        return f"TLS: {found[1].strip()} (see --etcd-ca and --etcd-cert)"
    return text.rpartition(">: ")[2].rpartition("Caused by ")[2].rstrip("'\")")[:200]


def _encoded(text: str) -> str:
    return b64encode(text.encode()).decode()


def _value_in(line: Any) -> bytes:
    return b64decode(line.get("value", ""))


def _version_in(line: Any) -> int:
    version = int(_value_in(line))
    if not 0 < version <= VERSION_MAX:
        raise ValueError(f"version {version}")
    return version
