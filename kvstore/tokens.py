"""A cluster's token in the core, kept equal to its file, so that it can be rotated without a stop.

Threads: one a process, which looks at all token files each second and ends with the last of them.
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
ALSO: Final = ".also"  # A server accepts the token in FILE.also too.
# Whoever records one handshake can try guesses against its HMAC, without a limit on their rate.
SAFE_BYTES_MIN: Final = 16


def check_tenant(name: object) -> str:
    """Any name that `BlockSpec` takes for a tenant. Raises InvalidArgument."""
    if not isinstance(name, str) or not name:
        raise InvalidArgument(f"tenant {show(name)}; give its name, as in BlockSpec(tenant=...)")
    BlockSpec("any", block_bytes=None, tenant=name)
    return name


def tenant_token(token: bytes, tenant: str, generation: int = 0) -> bytes:
    """The token of this tenant in the cluster that has `token`, after `generation` revocations.
    Raises InvalidArgument.
    """
    return _core.tenant_token(_of_cluster(token), check_tenant(tenant), generation)


def tenant_in(token: bytes) -> str:
    """Whose token this says that it is; empty for a cluster's."""
    return _core.tenant_in(token).decode(errors="replace")


def _of_cluster(token: bytes) -> bytes:
    if _core.tenant_in(token):
        raise InvalidArgument("this is a tenant's token; give the cluster's")
    return token


class Token:
    """A secret, or the file of one; that is watched until this object is closed or dropped.

    `tell(level, words)` hears of each change, why a changed file cannot be used, and of a server's
    token that is too short. Raises InvalidArgument.
    """

    def __init__(
        self, source: str | bytes | Path | None, tell: Callable[[str, str], None], *, server: bool
    ) -> None:
        self._source = source.absolute() if isinstance(source, Path) else source
        self._tell, self._server = tell, server
        self._trouble = ""
        self.secrets = self._read(source)  # The current one comes first.
        self.native = _core.Token(*self.secrets)
        self._warn_if_short()
        if isinstance(source, Path):
            _watcher.add(self)

    def _read(self, source: str | bytes | Path | None) -> tuple[bytes, ...]:
        if self._server and isinstance(source, Path):
            also = source.with_name(source.name + ALSO)
            if os.path.exists(also):
                return _of_cluster(parse_token(source)), _of_cluster(parse_token(also))
            return (_of_cluster(parse_token(source)),)
        return (parse_token(source),)

    def _warn_if_short(self) -> None:
        if self._server and any(0 < len(secret) < SAFE_BYTES_MIN for secret in self.secrets):
            self._tell(
                "warning",
                f"a token of under {SAFE_BYTES_MIN} bytes can be guessed from one recorded "
                "handshake; rotate to one from `openssl rand -hex 32`",
            )

    def tenant_of(
        self, authorization: str, generation_of: Callable[[str], int | None] = lambda _: 0
    ) -> str | None:
        """Whose token the value of this header bears: "" for the cluster's, None for nobody's.
        `generation_of` says how often a tenant's token was revoked, or None if that is not known.
        """
        given = authorization.encode(errors="replace")
        borne = given.removeprefix(b"Bearer ")
        in_hex = re.fullmatch(rb"(?:[0-9a-f]{2})+", borne)  # as `bearer` writes other than ASCII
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
        """Its file may be removed now."""
        self._source = None

    def reload(self) -> None:
        """A file that cannot be used leaves the token as it was."""
        if (source := self._source) is None:
            return
        try:
            secrets = self._read(source)
        except InvalidArgument as error:
            if str(error) != self._trouble:
                self._tell("warning", f"the token stays as it was: {error}")
            self._trouble = str(error)
            return
        self._trouble = ""
        if secrets != self.secrets:
            self.secrets = secrets
            self.native.set(*secrets)
            accepted = f", and that in its {ALSO} file is accepted" if len(secrets) > 1 else ""
            self._tell("info", f"the token file was read again{accepted}")
            self._warn_if_short()


class _Watcher:
    def __init__(self) -> None:
        self.forget()

    def forget(self) -> None:
        """A forked child has neither the thread nor any use for its parent's tokens."""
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
