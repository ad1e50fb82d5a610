"""Implements the HTTP client for one engine. Runs on the event loop.

`begin` sends a request and returns the first response bytes, and `more` returns the following
chunks. Both raise EngineFailed. Generation has no timeout, so `probe` detects a hung engine and
fails its open requests.
"""

from __future__ import annotations

import asyncio
import errno
import io
import os
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import AsyncExitStack, suppress
from enum import Enum, auto
from http import HTTPStatus
from typing import Any, Final, NamedTuple

from aiohttp import (
    ClientConnectorError,
    ClientError,
    ClientResponse,
    ClientSession,
    ClientSSLError,
    ClientTimeout,
    ServerTimeoutError,
    web,
)

from kvstore.conductor.bodies import first_error, only_greets

# Support for vLLM's /render API is rechecked this often, as an engine may restart with new flags.
ROUTES_KNOWN_S: Final = 60.0
# The timeout for tokenising a prompt is TOKENIZE_S * (1 + the request's size in MiB).
TOKENIZE_S: Final = 1.0
PAGE_S: Final = 2.0  # `PAGE_S` is the timeout for small GET requests, such as /metrics.
# An engine counts as hung if it sends nothing for SILENCE_S seconds during a health check.
SILENCE_S: Final = 5.0
# SGLang's /health can take 20 s to report a failure, so the conductor waits longer than that.
COMPUTED_HEALTH_S: Final = 30.0
LOOP: Final = 508  # The conductor returns this HTTP status when it detects a forwarding loop.
# The conductor does not forward these headers.
# Most headers in this set are hop-by-hop. The others would be wrong for a decompressed body.
NOT_PASSED_ON: Final = frozenset(
    {
        *("connection", "keep-alive", "proxy-authenticate", "proxy-authorization", "te", "trailer"),
        *("proxy-connection", "transfer-encoding", "upgrade", "host", "expect"),
        *("content-length", "content-encoding", "accept-encoding"),
    }
)
CREDENTIALS: Final = ("Authorization", "X-Api-Key")
TROUBLE: Final = (ClientError, asyncio.TimeoutError, OSError)
# aiohttp raises these errors when it cannot connect, so the engine never saw the request.
# ServerTimeoutError can only occur while connecting, because the conductor sets no read timeout.
NEVER_REACHED: Final = (ClientConnectorError, ServerTimeoutError)
# These errors mean that the conductor itself is out of file descriptors, memory or ports.
SHORTAGES: Final = (errno.EMFILE, errno.ENFILE, errno.ENOMEM, errno.ENOBUFS, errno.EADDRNOTAVAIL)
BUSY_STATUSES: Final = (429, 503, 529)
WAIT_STEPS: Final = 10
# The conductor buffers up to 4 MiB of a stream while it waits for the first token.
# A /v1/responses stream can be long before its first token, as it echoes all tool definitions.
GREETING_BYTES_MAX: Final = 4 << 20
Headers = Sequence[tuple[str, str]]


class Page(NamedTuple):
    """Holds the result of an HTTP request to an engine. A `status` of 0 means no response."""

    status: int
    body: bytes = b""
    headers: Headers = ()


class Original(NamedTuple):
    """Holds a client's unconverted request, to be tokenised by vLLM's /render API."""

    path: str
    body: bytes


class Failure(Enum):
    """Classifies why a request to an engine has failed."""

    UNREACHABLE = auto()  # The request never reached the engine.
    DISCONNECTED = auto()  # The engine received the request, then hung or closed the connection.
    ERROR = auto()  # The engine returned a server error.
    BUSY = auto()  # The engine rejected the request because it is overloaded.
    RECALLED = auto()  # The conductor withdrew the request because the engine is asleep.
    SHORTAGE = auto()  # The conductor lacked the resources to open a connection.


class EngineFailed(Exception):
    """Signals a missing or broken response. `answer` is the engine's own error response, if any."""

    def __init__(self, kind: Failure, reason: str, answer: web.Response | None = None) -> None:
        super().__init__(reason)
        self.kind, self.answer = kind, answer

    @property
    def reached(self) -> bool:
        """Returns whether the request reached the engine and may have caused this failure."""
        return self.kind in (Failure.DISCONNECTED, Failure.ERROR)


class Endpoint:
    """Sends requests to the engine at the base URL `url`, and tracks the open ones."""

    def __init__(self, url: str, session: ClientSession) -> None:
        self._url, self._session = url.rstrip("/"), session
        # Each unanswered request has a future here. To abort the request, set the future's result.
        self._waiting: set[asyncio.Future[EngineFailed]] = set()
        # `_recallable` has the requests to retry elsewhere if this engine enters sleep mode.
        # `_recallable` maps a request's future to its sequence number and model name.
        self._recallable: dict[asyncio.Future[EngineFailed], tuple[int, str]] = {}
        self._answering: set[ClientResponse] = set()
        # Responses and chunks are counted, so that `probe` can tell a busy engine from a hung one.
        self._activity_count = 0
        self._renders, self._renders_known_until_s = False, 0.0
        self.sent = 0  # `sent` is the number of client requests sent to this engine so far.
        # `computes_health` is True for SGLang, whose /health is slow because it generates a token.
        self.computes_health = False

    @property
    def running(self) -> int:
        """Returns the number of requests that the conductor has open at this engine."""
        return len(self._waiting) + len(self._answering)

    async def begin(
        self, stack: AsyncExitStack, request: web.Request, body: bytes, recall_for: str | None
    ) -> tuple[ClientResponse, bytes]:
        """Sends a request, and returns the response and its first bytes. Raises EngineFailed.

        The response stays open until `stack` closes.

        If the request may be withdrawn when the engine sleeps, set `recall_for` to its model name.
        """
        begun = asyncio.ensure_future(self._first_bytes(stack, request, body))
        ended: asyncio.Future[EngineFailed] = asyncio.get_running_loop().create_future()
        self._waiting.add(ended)
        if recall_for is not None:
            self._recallable[ended] = self.sent, recall_for
        self.sent += 1
        try:
            either: list[asyncio.Future[Any]] = [begun, ended]
            await asyncio.wait(either, return_when=asyncio.FIRST_COMPLETED)
            if not begun.done():
                raise ended.result()
            upstream, first = begun.result()
        except TROUBLE as error:
            raise _failure(error) from None
        finally:
            self._waiting.remove(ended)
            self._recallable.pop(ended, None)
            begun.cancel()
        self._activity_count += 1
        self._answering.add(upstream)
        stack.callback(self._answering.remove, upstream)
        if kind := _failure_of_status(upstream.status):
            # If reading the engine's error message fails, report the part that has arrived.
            with suppress(*TROUBLE):
                first += await asyncio.wait_for(upstream.read(), SILENCE_S)
            answer = web.Response(status=upstream.status, body=first, headers=headers_of(upstream))
            raise EngineFailed(kind, f"status {upstream.status}", answer)
        _check_event(first)
        return upstream, first

    def recall(self, since: int, served_elsewhere: Callable[[str], bool]) -> None:
        """Aborts requests that were sent to a sleeping engine, if another engine can serve them.

        Requests are numbered as they are sent. `since` is the number of the first request that may
        have found the engine asleep. A request whose response has started cannot be retried, so it
        keeps waiting.
        """
        for ended, (number, model) in self._recallable.items():
            if number >= since and not ended.done() and served_elsewhere(model):
                ended.set_result(EngineFailed(Failure.RECALLED, "it sleeps"))

    async def _first_bytes(
        self, stack: AsyncExitStack, request: web.Request, body: bytes
    ) -> tuple[ClientResponse, bytes]:
        asked = self._session.request(
            request.method,
            self._url + request.raw_path,
            # BytesIO makes aiohttp send a large body in chunks.
            data=io.BytesIO(body) if body else None,
            headers=self._with_via_header(forwarded(request)),
            skip_auto_headers=("Accept", "Accept-Encoding", "Content-Type", "User-Agent"),
            allow_redirects=False,
        )
        upstream = await stack.enter_async_context(asked)
        first = piece = await upstream.content.readany()
        # Send the client nothing before the first token, so that failover stays possible.
        while piece and len(first) < GREETING_BYTES_MAX and only_greets(first):
            first += (piece := await upstream.content.readany())
        return upstream, first

    def _with_via_header(self, headers: Headers) -> Headers:
        """Adds the conductor's Via header, which is used to detect forwarding loops.

        aiohttp would add this header by itself, but only if the client sent no Via header.
        """
        return [*headers, *self._session.headers.items()]

    async def more(self, upstream: ClientResponse) -> bytes:
        """Returns the next chunk of a response, or b"" at its end. Raises EngineFailed."""
        try:
            return await upstream.content.readany()
        except TROUBLE as error:
            raise _failure(error) from None
        finally:
            self._activity_count += 1

    async def rest(self, upstream: ClientResponse, first: bytes) -> bytes:
        """Reads the rest of the body, and returns it appended to `first`. Raises EngineFailed."""
        pieces = [first]
        while pieces[-1]:
            pieces.append(await self.more(upstream))
        return b"".join(pieces)

    async def get(self, path: str, headers: Headers = ()) -> Page:
        """Sends a GET request. The result has status 0 after a timeout or a connection error."""
        try:
            async with self._session.get(
                self._url + path,
                headers=self._with_via_header(headers),
                timeout=ClientTimeout(PAGE_S),
            ) as answer:
                return Page(answer.status, await answer.read(), headers_of(answer))
        except TROUBLE:  # If the engine is down, the periodic health check will notice.
            return Page(0)

    async def tokenize(
        self, body: bytes, limit_s: float, credentials: Headers, original: Original | None = None
    ) -> list[int] | None:
        """Returns a prompt's token ids, or None if the engine cannot tokenise it.

        Raises EngineFailed, or asyncio.TimeoutError after `limit_s`.
        """
        asked = asyncio.ensure_future(self._tokenize(body, credentials, original))
        try:
            if not await finishes_within(asked, limit_s):
                raise asyncio.TimeoutError
            return asked.result()
        finally:
            asked.cancel()

    async def _tokenize(
        self, body: bytes, credentials: Headers, original: Original | None
    ) -> list[int] | None:
        if original and await self._can_render(credentials):
            route = f"{original.path}/render"
            if tokens := await self._tokens_by(route, "token_ids", original.body, credentials):
                return tokens
        return await self._tokens_by("/tokenize", "tokens", body, credentials)

    async def _can_render(self, credentials: Headers) -> bool:
        """Returns whether the engine has vLLM's /render routes."""
        if time.monotonic() >= self._renders_known_until_s:
            # One vLLM flag enables all /render routes, so it is enough to test one.
            # If this POST-only route exists, a GET returns status 405.
            status = (await self.get("/v1/messages/render", credentials)).status
            if status in (0, HTTPStatus.UNAUTHORIZED):
                return False
            self._renders = status == HTTPStatus.METHOD_NOT_ALLOWED
            self._renders_known_until_s = time.monotonic() + ROUTES_KNOWN_S
        return self._renders

    async def _tokens_by(
        self, route: str, field: str, body: bytes, credentials: Headers
    ) -> list[int] | None:
        headers = [*credentials, ("Content-Type", "application/json")]
        try:
            async with self._session.post(
                self._url + route, data=io.BytesIO(body), headers=headers
            ) as answer:
                if answer.status != 200:
                    return None
                found = await answer.json(content_type=None)
                self._activity_count += 1
                return [int(token) for token in found[field]]
        except TROUBLE as error:
            raise _failure(error) from None
        except (ValueError, KeyError, TypeError):  # The response has an unexpected format.
            return None

    async def probe(self, late_s: float, on_late: Callable[[], None]) -> None:
        """Requests the engine's /health, and raises EngineFailed if the engine is unhealthy.

        Calls `on_late` if the reply takes more than `late_s` seconds.

        If the engine hangs, this method aborts all requests that are open there. If it only refuses
        new connections, the open requests are kept, because they may still finish.
        """
        signs, asked = self._activity_count, asyncio.ensure_future(self._health())
        try:
            late_s = min(late_s, SILENCE_S)
            if not await finishes_within(asked, late_s):
                on_late()
            waited_s, limit_s = late_s, SILENCE_S
            while not await finishes_within(asked, limit_s - waited_s):
                # SGLang's /health is slow under load. Keep waiting as long as /v1/models responds.
                may_extend = self.computes_health and limit_s < COMPUTED_HEALTH_S
                if not may_extend or not (await self.get("/v1/models")).status:
                    raise asyncio.TimeoutError
                waited_s, limit_s = limit_s, limit_s + SILENCE_S
            asked.result()
        except asyncio.TimeoutError:
            if self._activity_count > signs:
                return  # /health timed out, but other responses kept coming, so the engine is busy.
            for ended in self._waiting:
                if not ended.done():
                    ended.set_result(EngineFailed(Failure.DISCONNECTED, "it hangs"))
            for upstream in self._answering:
                upstream.close()
            raise EngineFailed(Failure.DISCONNECTED, "it hangs") from None
        finally:
            asked.cancel()

    async def _health(self) -> None:
        """Requests /health once. Raises EngineFailed or asyncio.TimeoutError if that fails."""
        try:
            async with self._session.get(f"{self._url}/health", timeout=ClientTimeout()) as answer:
                if answer.status == LOOP:
                    raise EngineFailed(Failure.ERROR, "its address leads back to this conductor")
                if answer.status >= 500:
                    raise EngineFailed(Failure.ERROR, f"its health has status {answer.status}")
        # TimeoutError may be a subclass of OSError, so it must be handled first.
        except asyncio.TimeoutError:
            raise
        except (ClientError, OSError) as error:
            raise _failure(error) from None


async def finishes_within(task: asyncio.Future[Any], limit_s: float) -> bool:
    """Waits up to `limit_s` for `task`, and returns whether it is done.

    The wait consists of several short timeouts. With a single long timeout, a pause of the
    conductor's own event loop could make a healthy engine look late.
    """
    for _ in range(WAIT_STEPS):
        if task.done():
            break
        await asyncio.wait([task], timeout=limit_s / WAIT_STEPS)
    return task.done()


def headers_of(upstream: ClientResponse) -> Headers:
    """Returns the headers to forward from an engine's response to the client."""
    return _end_to_end(upstream.headers)


def credentials_of(request: web.Request) -> Headers:
    """Returns the authentication headers of a client request, for reuse in calls to engines."""
    return [(name, request.headers[name]) for name in CREDENTIALS if name in request.headers]


def _end_to_end(headers: Mapping[str, str]) -> list[tuple[str, str]]:
    """Drops the hop-by-hop headers (RFC 9110, 7.6.1), and preserves repeated headers."""
    named = {word.strip().lower() for word in headers.get("Connection", "").split(",")}
    dropped = NOT_PASSED_ON | named
    return [(name, value) for name, value in headers.items() if name.lower() not in dropped]


def forwarded(request: web.Request) -> Headers:
    """Returns the client's end-to-end headers, with X-Forwarded-For, -Host and -Proto added."""
    headers = [
        each for each in _end_to_end(request.headers) if each[0].lower() != "x-forwarded-for"
    ]
    hops = [*request.headers.getall("X-Forwarded-For", ()), request.remote or "unknown"]
    first = {"X-Forwarded-Host": request.headers.get("Host"), "X-Forwarded-Proto": request.scheme}
    headers += [(name, v) for name, v in first.items() if v and name not in request.headers]
    return [*headers, ("X-Forwarded-For", ", ".join(hops))]


def _check_event(first: bytes) -> None:
    """Raises EngineFailed if a stream's first event reports a server error or overload.

    vLLM sends status 200 before it starts computing, so it reports later errors as events.
    """
    status, said = first_error(first) or (0, {})
    if kind := _failure_of_status(status):
        raise EngineFailed(kind, f"status {status}", web.json_response(said, status=status))


def _failure_of_status(status: int) -> Failure | None:
    """Classifies an HTTP status. Returns None if a retry would not help, as with 400 or 501."""
    if status in BUSY_STATUSES:
        return Failure.BUSY
    return Failure.ERROR if 500 <= status <= 599 and status != 501 else None


def _failure(error: BaseException) -> EngineFailed:
    kind = Failure.UNREACHABLE if isinstance(error, NEVER_REACHED) else Failure.DISCONNECTED
    if getattr(error, "errno", None) in SHORTAGES and not isinstance(error, ClientSSLError):
        kind = Failure.SHORTAGE
    return EngineFailed(kind, _reason(error))


def _reason(error: BaseException) -> str:
    # Handle TLS errors first, because os.strerror would misread their `errno`.
    if isinstance(error, ClientSSLError):
        return f"TLS fails (for plain HTTP write http://): {error}"
    if isinstance(error, OSError) and error.errno is not None and error.errno > 0:
        return os.strerror(error.errno)
    return getattr(error, "strerror", None) or str(error) or type(error).__name__
