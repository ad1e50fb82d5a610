"""Authenticates gRPC calls to the master by bearer token or client certificate."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from contextvars import ContextVar
from typing import Any, Final
from urllib.parse import unquote

import grpc

from kvstore.config import is_loopback
from kvstore.daemon.log import Log
from kvstore.tokens import Token, tenant_in

HEALTH: Final = "/grpc.health.v1.Health/"
# Tenants may call these methods, which are read-only or change only the caller's own namespaces.
FOR_TENANTS: Final = tuple(
    f"/kvstore.v1.Master/{name}"
    for name in ("ListNodes", "MatchPrefix", "Locate", "Place", "ListNamespaces", "ClearNamespace")
)
# CALLER holds the tenant that made the current gRPC call, or "" for full access.
CALLER: Final = ContextVar("tenant", default="")
NAME_SHOWN: Final = 256
KINDS: Final = ("unary_unary", "unary_stream", "stream_unary", "stream_stream")
REFUSAL: Final = (
    "this master wants the cluster's token as metadata, authorization: Bearer TOKEN, or a client "
    "certificate; kvstore conductor serve takes --token-file"
)


class Access(grpc.aio.ServerInterceptor):  # type: ignore[misc]  # grpc has no types
    """Authenticates every gRPC call except health checks.

    Set `loopback` to authenticate callers on localhost as well as remote ones. The `generation_of`
    callback returns how often a tenant's token has been revoked, or None if that is unknown.
    """

    def __init__(
        self, token: Token, generation_of: Callable[[str], int | None], log: Log, *, loopback: bool
    ) -> None:
        self._generation_of = generation_of
        self._token, self._log, self._loopback = token, log, loopback
        self.refused = 0

    async def intercept_service(self, continuation: Callable[..., Any], details: Any) -> Any:
        """Wraps a gRPC handler in an access check.

        The check needs the caller's address, which gRPC gives only to handlers.
        """
        handler = await continuation(details)
        if handler is None or details.method.startswith(HEALTH):
            return handler
        kind = next(kind for kind in KINDS if getattr(handler, kind) is not None)
        serve = getattr(handler, kind)

        async def one(request: Any, context: Any) -> Any:
            await self._check(details.method, context)
            return await serve(request, context)

        async def many(request: Any, context: Any) -> AsyncIterator[Any]:
            secrets = self._token.secrets
            await self._check(details.method, context)
            async for reply in serve(request, context):
                # Check access again if the cluster's auth token has changed during the stream.
                if secrets is not self._token.secrets:
                    secrets = self._token.secrets
                    await self._check(details.method, context)
                yield reply

        make = getattr(grpc, f"{kind}_rpc_method_handler")
        checked = many if handler.response_streaming else one
        return make(checked, handler.request_deserializer, handler.response_serializer)

    async def _check(self, method: str, context: Any) -> None:
        family, _, peer = unquote(context.peer()).partition(":")
        near = family not in ("ipv4", "ipv6") or is_loopback(peer.replace("[::ffff:", "["))
        given = [value for name, value in context.invocation_metadata() if name == "authorization"]
        owners = (self._token.tenant_of(value, self._generation_of) for value in given)
        tenants = [each for each in owners if each is not None]
        # A caller that sends a tenant's token gets only that tenant's rights, even on localhost.
        is_open = (near and not self._loopback) or "x509_pem_cert" in context.auth_context()
        if is_open and not any("kvstore-tenant:" in value for value in given):
            tenants = [""]
        if tenants and (not tenants[0] or method in FOR_TENANTS):
            CALLER.set(tenants[0])
            return
        self.refused += 1
        why = "its token is another" if given else "it has no token"
        fields = {"peer": peer, "method": method}
        bearers = (value.removeprefix("Bearer ").encode(errors="replace") for value in given)
        if claimed := next(filter(None, map(tenant_in, bearers)), ""):
            fields["tenant"] = claimed[:NAME_SHOWN]
            why = "its token is another, or was revoked"
            if self._generation_of(claimed) is None:
                why = "no tenant's token is taken until etcd has said which are revoked"
        if tenants:
            why = f"this needs the cluster's token, not that of the tenant {tenants[0]}"
        self._log.write("warning", "call refused", {**fields, "why": why})
        if tenants:
            await context.abort(grpc.StatusCode.PERMISSION_DENIED, why)
        await context.abort(grpc.StatusCode.UNAUTHENTICATED, REFUSAL)
