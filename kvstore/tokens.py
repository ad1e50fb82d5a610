"""Reloads authentication tokens from their files, so that they can be rotated without a restart.

One thread per process rereads all token files each second, and exits when no tokens are left.
"""

from __future__ import annotations

import hmac
import os
import re
import threading
import time
import weakref
from collections.abc import Callable
from pathlib import Path
from typing import Final

from kvstore import _core
from kvstore.config import bearer, parse_token, show
from kvstore.errors import InvalidArgument
from kvstore.spec import BlockSpec

LOOK_S: Final = 1.0
# During token rotation, a server reads a second valid token from a file with this suffix.
ALSO: Final = ".also"
# A token shorter than this could be brute-forced offline from a recorded handshake.
SAFE_BYTES_MIN: Final = 16


def check_tenant(name: object) -> str:
    """Returns `name` if it is a valid, non-empty tenant name. Raises InvalidArgument otherwise."""
    if not isinstance(name, str) or not name:
        raise InvalidArgument(f"tenant {show(name)}; give its name, as in BlockSpec(tenant=...)")
    BlockSpec("any", block_bytes=None, tenant=name)
    return name


def tenant_token(token: bytes, tenant: str, generation: int = 0) -> bytes:
    """Derives a tenant's token from the cluster's token.

    `generation` starts at 0, and goes up each time the tenant's token is revoked.
    Raises InvalidArgument.
    """
    return _core.tenant_token(_check_cluster_token(token), check_tenant(tenant), generation)


def tenant_in(token: bytes) -> str:
    """Reads the tenant name from a token, without verifying the token. A cluster token gives ""."""
    return _core.tenant_in(token).decode(errors="replace")


def _check_cluster_token(token: bytes) -> bytes:
    if _core.tenant_in(token):
        raise InvalidArgument("this is a tenant's token; give the cluster's")
    return token


class Token:
    """Holds an authentication token, given directly or in a file.

    The file is reread every second until the Token is closed or garbage-collected. Changes and
    problems are logged through `report(level, message)`. Raises InvalidArgument.
    """

    def __init__(
        self, source: str | bytes | Path | None, report: Callable[[str, str], None], *, server: bool
    ) -> None:
        self._source = source.absolute() if isinstance(source, Path) else source
        self._report, self._server = report, server
        self._last_error = ""
        # `secrets[0]` is the current token. During token rotation, a server accepts a second one.
        self.secrets = self._read(source)
        self.native = _core.Token(*self.secrets)
        self._warn_if_short()
        if isinstance(source, Path):
            _watcher.add(self)

    def _read(self, source: str | bytes | Path | None) -> tuple[bytes, ...]:
        if self._server and isinstance(source, Path):
            also = source.with_name(source.name + ALSO)
            if os.path.exists(also):
                return _check_cluster_token(parse_token(source)), _check_cluster_token(
                    parse_token(also)
                )
            return (_check_cluster_token(parse_token(source)),)
        return (parse_token(source),)

    def _warn_if_short(self) -> None:
        if self._server and any(0 < len(secret) < SAFE_BYTES_MIN for secret in self.secrets):
            self._report(
                "warning",
                f"a token of under {SAFE_BYTES_MIN} bytes can be guessed from one recorded "
                "handshake; rotate to one from `openssl rand -hex 32`",
            )

    def tenant_of(
        self, authorization: str, generation_of: Callable[[str], int | None] = lambda _: 0
    ) -> str | None:
        """Verifies the token in an `authorization` header, and returns the tenant's name.

        The result is "" for the cluster's own token, and None for an invalid token.

        The `generation_of` callback says how many times a tenant's token has been revoked. If the
        callback does not know, it returns None, and verification fails.
        """
        given = authorization.encode(errors="replace")
        borne = given.removeprefix(b"Bearer ")
        # A token that is not printable ASCII arrives hex-encoded.
        in_hex = re.fullmatch(rb"(?:[0-9a-f]{2})+", borne)
        tenant = tenant_in(bytes.fromhex(borne.decode()) if in_hex else borne)
        generation = generation_of(tenant) if tenant else 0
        if generation is None:
            return None
        for secret in filter(None, self.secrets):
            token = _core.tenant_token(secret, tenant, generation) if tenant else secret
            if hmac.compare_digest(given, bearer(token).encode()):
                return tenant
        return None

    def close(self) -> None:
        """Stops watching the token file, which may then be removed."""
        self._source = None

    def reload(self) -> None:
        """Rereads the token file. If the file is unusable, the previous token stays in effect."""
        if (source := self._source) is None:
            return
        try:
            secrets = self._read(source)
        except InvalidArgument as error:
            if str(error) != self._last_error:
                self._report("warning", f"the token stays as it was: {error}")
            self._last_error = str(error)
            return
        self._last_error = ""
        if secrets != self.secrets:
            self.secrets = secrets
            self.native.set(*secrets)
            accepted = f", and that in its {ALSO} file is accepted" if len(secrets) > 1 else ""
            self._report("info", f"the token file was read again{accepted}")
            self._warn_if_short()


class _Watcher:
    def __init__(self) -> None:
        self.forget()

    def forget(self) -> None:
        """Resets all state. This is needed after a fork, since the child has no watcher thread."""
        self._lock = threading.Lock()
        self._tokens: weakref.WeakSet[Token] = weakref.WeakSet()
        self._running = False

    def add(self, token: Token) -> None:
        with self._lock:
            self._tokens.add(token)
            if not self._running:
                threading.Thread(target=self._watch, name="kvstore-token", daemon=True).start()
                self._running = True

    def _watch(self) -> None:
        while self._reload_all():
            time.sleep(LOOK_S)

    def _reload_all(self) -> bool:
        with self._lock:
            tokens = list(self._tokens)
            self._running = bool(tokens)
        for token in tokens:
            token.reload()
        return bool(tokens)


_watcher = _Watcher()
os.register_at_fork(after_in_child=_watcher.forget)
