"""One engine as HTTP shows it: requests go there, and answers come.

    begin() → the first bytes of an answer → more(), until there is none; or EngineFailed

An engine that gives no sign of life hangs. probe() finds that out, and fails its requests.
Threads: the event loop's.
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

ROUTES_KNOWN_S: Final = 60.0  # An engine may restart with other routes.
TOKENIZE_S: Final = 1.0  # for a prompt, and once more for each MiB of it
PAGE_S: Final = 2.0  # for a list of models, or metrics
SILENCE_S: Final = 5.0  # who gives no sign of life for so long hangs
COMPUTED_HEALTH_S: Final = 30.0  # SGLang says by itself after 20 s that its check has failed
LOOP: Final = 508  # the status for a request that has come back to its conductor
NOT_PASSED_ON: Final = frozenset(  # they are about one connection, and bodies are passed unpacked
    {
        *("connection", "keep-alive", "proxy-authenticate", "proxy-authorization", "te", "trailer"),
        *("proxy-connection", "transfer-encoding", "upgrade", "host", "expect"),
        *("content-length", "content-encoding", "accept-encoding"),
    }
)
CREDENTIALS: Final = ("Authorization", "X-Api-Key")
TROUBLE: Final = (ClientError, asyncio.TimeoutError, OSError)
NEVER_REACHED: Final = (ClientConnectorError, ServerTimeoutError)  # only connecting has a timeout
# The conductor itself lacks descriptors, memory or ports.
SHORTAGES: Final = (errno.EMFILE, errno.ENFILE, errno.ENOMEM, errno.ENOBUFS, errno.EADDRNOTAVAIL)
BUSY_STATUSES: Final = (429, 503, 529)
WAIT_STEPS: Final = 10  # see `finishes_within`
GREETING_BYTES_MAX: Final = 4 << 20  # held back; it repeats a request's instructions and tools
Headers = Sequence[tuple[str, str]]


class Page(NamedTuple):
    """A whole answer, with the headers that a client would get. Status 0: none has come."""

    status: int
    body: bytes = b""
    headers: Headers = ()


class Original(NamedTuple):
    """A client's request, which an engine may be able to render into its tokens."""

    path: str
    body: bytes


class Failure(Enum):
    """Why an engine gives no answer."""

    UNREACHABLE = auto()  # The request never got there.
    DISCONNECTED = auto()  # It had the request, and closed the connection or hangs.
    ERROR = auto()  # It has answered with an error of its own.
    BUSY = auto()  # It has answered that it has no room.
    RECALLED = auto()  # It sleeps, so the conductor has taken the request back.
    SHORTAGE = auto()  # The conductor could not open a connection.


class EngineFailed(Exception):
    """No answer comes, or no more of it. `answer` is what the engine said itself."""

    def __init__(self, kind: Failure, reason: str, answer: web.Response | None = None) -> None:
        super().__init__(reason)
        self.kind, self.answer = kind, answer

    @property
    def reached(self) -> bool:
        """Whether the engine worked on the request, which so may be the reason."""
        return self.kind in (Failure.DISCONNECTED, Failure.ERROR)


class Endpoint:
    """`url` has no path."""

    def __init__(self, url: str, session: ClientSession) -> None:
        self._url, self._session = url.rstrip("/"), session
        # Requests that wait for a first byte, each with the future that can end it with a failure.
        self._waiting: set[asyncio.Future[EngineFailed]] = set()
        # Those of them that another engine may take over, each with its number and its model.
        self._recallable: dict[asyncio.Future[EngineFailed], tuple[int, str]] = {}
        self._answering: set[ClientResponse] = set()
        self._signs = 0  # of life
        self._renders, self._renders_known_until_s = False, 0.0
        self.sent = 0  # requests so far, which numbers them
        self.computes_health = False  # Its health check waits for the GPU's next token.

    @property
    def running(self) -> int:
        """Requests there."""
        return len(self._waiting) + len(self._answering)

    async def begin(
        self, stack: AsyncExitStack, request: web.Request, body: bytes, recall_for: str | None
    ) -> tuple[ClientResponse, bytes]:
        """Sends a request. The answer is open as long as `stack`. `recall_for` is the model that
        another engine must serve to take it over, or None if none can. Raises EngineFailed.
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
        self._signs += 1
        self._answering.add(upstream)
        stack.callback(self._answering.remove, upstream)
        if kind := _failure_of_status(upstream.status):
            with suppress(*TROUBLE):  # a part of it will do
                first += await asyncio.wait_for(upstream.read(), SILENCE_S)
            answer = web.Response(status=upstream.status, body=first, headers=headers_of(upstream))
            raise EngineFailed(kind, f"status {upstream.status}", answer)
        _check_event(first)
        return upstream, first

    def recall(self, since: int, served_elsewhere: Callable[[str], bool]) -> None:
        """Takes back the requests from this number on that have no first byte yet, and whose model
        another engine can serve."""
        for ended, (number, model) in self._recallable.items():
            if number >= since and not ended.done() and served_elsewhere(model):
                ended.set_result(EngineFailed(Failure.RECALLED, "it sleeps"))

    async def _first_bytes(
        self, stack: AsyncExitStack, request: web.Request, body: bytes
    ) -> tuple[ClientResponse, bytes]:
        asked = self._session.request(
            request.method,
            self._url + request.raw_path,
            data=io.BytesIO(body) if body else None,  # A large one is sent in pieces.
            headers=self._marked(forwarded(request)),
            skip_auto_headers=("Accept", "Accept-Encoding", "Content-Type", "User-Agent"),
            allow_redirects=False,
        )
        upstream = await stack.enter_async_context(asked)
        first = piece = await upstream.content.readany()
        # A greeting waits for the first token: once the client has it, no other engine can go on.
        while piece and len(first) < GREETING_BYTES_MAX and only_greets(first):
            first += (piece := await upstream.content.readany())
        return upstream, first

    def _marked(self, headers: Headers) -> Headers:
        """With the session's Via, which a client's own would replace."""
        return [*headers, *self._session.headers.items()]

    async def more(self, upstream: ClientResponse) -> bytes:
        """The next bytes of an answer; empty: it is whole. Raises EngineFailed."""
        try:
            return await upstream.content.readany()
        except TROUBLE as error:
            raise _failure(error) from None
        finally:
            self._signs += 1

    async def rest(self, upstream: ClientResponse, first: bytes) -> bytes:
        """The whole body of an answer. Raises EngineFailed."""
        pieces = [first]
        while pieces[-1]:
            pieces.append(await self.more(upstream))
        return b"".join(pieces)

    async def get(self, path: str, headers: Headers = ()) -> Page:
        """A small page, if it comes in time."""
        try:
            async with self._session.get(
                self._url + path, headers=self._marked(headers), timeout=ClientTimeout(PAGE_S)
            ) as answer:
                return Page(answer.status, await answer.read(), headers_of(answer))
        except TROUBLE:  # `probe` finds out why
            return Page(0)

    async def tokenize(
        self, body: bytes, limit_s: float, credentials: Headers, original: Original | None = None
    ) -> list[int] | None:
        """A prompt's tokens, or None if the engine cannot say. Raises EngineFailed, and
        asyncio.TimeoutError."""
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
        """One flag of vLLM turns all such routes on, and this one then refuses a GET."""
        if time.monotonic() >= self._renders_known_until_s:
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
                self._signs += 1
                return [int(token) for token in found[field]]
        except TROUBLE as error:
            raise _failure(error) from None
        except (ValueError, KeyError, TypeError):  # Its answer has another form.
            return None

    async def probe(self, late_s: float, on_late: Callable[[], None]) -> None:
        """Checks its health, and calls `on_late` if that takes `late_s`. Raises EngineFailed. An
        engine that has stopped listening may yet finish its answers; one that hangs will not."""
        signs, asked = self._signs, asyncio.ensure_future(self._health())
        try:
            late_s = min(late_s, SILENCE_S)
            if not await finishes_within(asked, late_s):
                on_late()
            waited_s, limit_s = late_s, SILENCE_S
            while not await finishes_within(asked, limit_s - waited_s):
                # SGLang's check waits as long as a prefill takes, while its other pages answer.
                patient = self.computes_health and limit_s < COMPUTED_HEALTH_S
                if not patient or not (await self.get("/v1/models")).status:
                    raise asyncio.TimeoutError
                waited_s, limit_s = limit_s, limit_s + SILENCE_S
            asked.result()
        except asyncio.TimeoutError:
            if self._signs > signs:
                return  # It only has much to do.
            for ended in self._waiting:
                if not ended.done():
                    ended.set_result(EngineFailed(Failure.DISCONNECTED, "it hangs"))
            for upstream in self._answering:
                upstream.close()
            raise EngineFailed(Failure.DISCONNECTED, "it hangs") from None
        finally:
            asked.cancel()

    async def _health(self) -> None:
        """Raises EngineFailed, and asyncio.TimeoutError."""
        try:
            async with self._session.get(f"{self._url}/health", timeout=ClientTimeout()) as answer:
                if answer.status == LOOP:
                    raise EngineFailed(Failure.ERROR, "its address leads back to this conductor")
                if answer.status >= 500:
                    raise EngineFailed(Failure.ERROR, f"its health has status {answer.status}")
        except asyncio.TimeoutError:  # an OSError, too
            raise
        except (ClientError, OSError) as error:
            raise _failure(error) from None


async def finishes_within(task: asyncio.Future[Any], limit_s: float) -> bool:
    """Waits in steps. If the conductor itself stands still, that uses up only one of them, and the
    engine whose answer waits to be read is not taken for late."""
    for _ in range(WAIT_STEPS):
        if task.done():
            break
        await asyncio.wait([task], timeout=limit_s / WAIT_STEPS)
    return task.done()


def headers_of(upstream: ClientResponse) -> Headers:
    """Those that clients get."""
    return _end_to_end(upstream.headers)


def credentials_of(request: web.Request) -> Headers:
    """What an engine needs to answer a question on this client's behalf."""
    return [(name, request.headers[name]) for name in CREDENTIALS if name in request.headers]


def _end_to_end(headers: Mapping[str, str]) -> list[tuple[str, str]]:
    """All but those of one connection (RFC 9110, 7.6.1); a repeated header stays repeated."""
    named = {word.strip().lower() for word in headers.get("Connection", "").split(",")}
    dropped = NOT_PASSED_ON | named
    return [(name, value) for name, value in headers.items() if name.lower() not in dropped]


def forwarded(request: web.Request) -> Headers:
    """The client's headers, and who it is."""
    headers = [
        each for each in _end_to_end(request.headers) if each[0].lower() != "x-forwarded-for"
    ]
    way = [*request.headers.getall("X-Forwarded-For", ()), request.remote or "unknown"]
    first = {"X-Forwarded-Host": request.headers.get("Host"), "X-Forwarded-Proto": request.scheme}
    headers += [(name, v) for name, v in first.items() if v and name not in request.headers]
    return [*headers, ("X-Forwarded-For", ", ".join(way))]


def _check_event(first: bytes) -> None:
    """vLLM has sent status 200 when it finds out that it cannot compute: the first event says so.
    Raises EngineFailed where that is the engine's fault."""
    status, said = first_error(first) or (0, {})
    if kind := _failure_of_status(status):
        raise EngineFailed(kind, f"status {status}", web.json_response(said, status=status))


def _failure_of_status(status: int) -> Failure | None:
    """None for an answer that any engine would give, such as 501 for what none implements."""
    if status in BUSY_STATUSES:
        return Failure.BUSY
    return Failure.ERROR if 500 <= status <= 599 and status != 501 else None


def _failure(error: BaseException) -> EngineFailed:
    kind = Failure.UNREACHABLE if isinstance(error, NEVER_REACHED) else Failure.DISCONNECTED
    if getattr(error, "errno", None) in SHORTAGES and not isinstance(error, ClientSSLError):
        kind = Failure.SHORTAGE
    return EngineFailed(kind, _reason(error))


def _reason(error: BaseException) -> str:
    if isinstance(error, ClientSSLError):  # its number is none of the system's
        return f"TLS fails (for plain HTTP write http://): {error}"
    if isinstance(error, OSError) and error.errno is not None and error.errno > 0:
        return os.strerror(error.errno)
    return getattr(error, "strerror", None) or str(error) or type(error).__name__
