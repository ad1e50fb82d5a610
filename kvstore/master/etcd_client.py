"""A client for etcd's HTTP gateway, with endpoint failover, TLS and authentication.

Only one thread may use a client at a time.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final
from urllib.parse import urlsplit

from kvstore import _core
from kvstore.config import parse_token, show
from kvstore.errors import InvalidArgument
from kvstore.master.state import StateFull, StateUnavailable

PORT: Final = 2379
# etcd returns these errors when a request's auth token is missing or has expired.
WANTS_LOGIN: Final = ("user name is empty", "invalid auth token", "revision of auth store is old")
FULL: Final = (
    "etcd is full; run etcdctl compact, etcdctl defrag and etcdctl alarm disarm, "
    "and give etcd --auto-compaction-retention=1h"
)
ADVICE: Final = {
    "database space exceeded": FULL,
    "user name is empty": "etcd wants a user; give --etcd-user and --etcd-password-file",
    "authentication failed": "etcd refuses the user or the password",
    "permission denied": "etcd's user needs a role that reads and writes below --etcd-prefix",
    "CommonName": "with authentication on, etcd's gateway refuses a client certificate that has a "
    "common name; use one without, and --etcd-user",
    "404 page not found": "etcd's HTTP gateway is off; set enable-grpc-gateway: true there",
}


@dataclass(frozen=True, slots=True)
class EtcdUser:
    """Credentials for etcd. If `password` is a path, that file is reread at each login."""

    name: str
    password: str | Path = field(repr=False)

    def read_password(self) -> str:
        """Returns the password. Raises InvalidArgument if the password file is unusable."""
        if isinstance(self.password, str):
            return self.password
        try:
            return parse_token(self.password).decode()
        except InvalidArgument as error:
            words = str(error).removeprefix("token file ")
            raise InvalidArgument(f"--etcd-password-file {words}") from None
        except UnicodeDecodeError:
            raise InvalidArgument(f"--etcd-password-file {self.password} is not text") from None


class EtcdClient:
    """Sends requests to one etcd cluster. `tls` has the paths of the CA file, the client
    certificate and its key. Raises InvalidArgument.
    """

    def __init__(
        self, urls: Sequence[str], tls: Sequence[Path | None], user: EtcdUser | None
    ) -> None:
        try:
            from etcd3gw import Etcd3Client
            from etcd3gw.exceptions import Etcd3Exception
        except ImportError:
            raise InvalidArgument("--etcd needs etcd3gw: pip install etcd3gw") from None
        for file in tls:
            if file is not None and not file.is_file():
                raise InvalidArgument(f"{file} is no file")
        ca, cert, key = (None if file is None else str(file) for file in tls)
        self._clients = [
            Etcd3Client(
                *_split(url), ca, key, cert, _core.timing_s("etcd_request"), api_path="/v3/"
            )
            for url in urls
        ]
        for client in self._clients:
            client.session.trust_env = False  # Requests to etcd must bypass any HTTP proxy.
        self._failures = (Etcd3Exception, OSError, ValueError)
        self._user = user
        if user is not None:
            user.read_password()

    def post(self, path: str, request: dict[str, Any]) -> Any:
        """Sends a request to etcd and returns the reply. The endpoint that last worked is tried
        first. Raises StateUnavailable if all endpoints fail, and StateFull if etcd is full.
        """
        reasons = []
        for _ in self._clients:
            client = self._clients[0]
            try:
                return self._post_as_user(client, path, request)
            except self._failures as error:
                if _reason(error) == FULL:
                    raise StateFull(FULL) from None
                # After a restore from backup, an old auth token can make etcd hang. Log in again.
                client.session.headers.pop("Authorization", None)
                reasons.append(f"{client.base_url}: {_reason(error)}")
                self._clients = [*self._clients[1:], client]
        raise StateUnavailable("; ".join(sorted(reasons)))

    def _post_as_user(self, client: Any, path: str, request: dict[str, Any]) -> Any:
        """Sends a request. If etcd asks for a login, logs in and sends the request again. Operators
        can therefore enable authentication while the master runs.
        """
        try:
            return _post(client, path, request)
        except self._failures as error:
            if self._user is None or not any(words in _text_of(error) for words in WANTS_LOGIN):
                raise
        client.session.headers.pop("Authorization", None)
        login = {"name": self._user.name, "password": self._user.read_password()}
        client.session.headers["Authorization"] = _post(client, "auth/authenticate", login)["token"]
        return _post(client, path, request)


def _post(client: Any, path: str, request: dict[str, Any]) -> Any:
    answer = client.post(client.get_url(path), json=request)
    if "error" in answer:  # Streaming calls such as lease renewal report errors in the body.
        raise ValueError(answer["error"])
    return answer


def _split(url: str) -> tuple[str, int, str]:
    parts = urlsplit(url if "://" in url else f"http://{url}")
    try:
        if parts.hostname and parts.scheme in ("http", "https") and parts.path in ("", "/"):
            if parts.username is None:
                return parts.hostname, parts.port or PORT, parts.scheme
            # The URL may contain a password, which must not appear in the error message.
            url = parts.hostname + " with a user (see --etcd-user)"
    except ValueError:
        url = parts.netloc.rpartition("@")[2]
    raise InvalidArgument(f"--etcd {show(url)} is no endpoint; write http://HOST:2379 or https://…")


def _text_of(error: Exception) -> str:
    return str(getattr(error, "detail_text", None) or error)


def _reason(error: Exception) -> str:
    """Returns a short, stable description of an etcd error. The library's own message contains
    object addresses, so it differs on every failure.
    """
    text = _text_of(error)
    if advice := next((advice for words, advice in ADVICE.items() if words in text), ""):
        return advice
    if "Timeout" in type(error).__name__:
        return "no answer in time"
    if found := re.search(r"\[Errno -?\d+\] ([^'\")]*)", text):
        return found[1]
    if found := re.search(r"\[SSL[^]]*\] ([^(']*)", text):
        return f"TLS: {found[1].strip()} (see --etcd-ca and --etcd-cert)"
    return text.rpartition(">: ")[2].rpartition("Caused by ")[2].rstrip("'\")")[:200]
