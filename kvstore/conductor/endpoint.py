"""One engine as HTTP shows it: requests go there, and answers come.

    begin() → the first bytes of an answer → more(), until there is none; or EngineFailed

An engine that gives no sign of life hangs: look() finds that out, and lets go who waits for it.
Threads: the event loop's.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Mapping, Sequence
from contextlib import AsyncExitStack, suppress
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
GREETING_BYTES_MAX: Final = 4 << 20  # held back; it repeats a request's instructions and tools
Headers = Sequence[tuple[str, str]]


class Page(NamedTuple):
    """A whole answer, with the headers that a client would get. Status 0: none has come."""

    status: int
    body: bytes = b""
    headers: Headers = ()


class EngineFailed(Exception):
    """No answer comes, or no more of it. `reached`: the engine had the request, which may be the
    reason. `answer`: what it said itself; then it is not the connection that failed."""

    def __init__(
        self, reason: str, *, reached: bool = True, answer: web.Response | None = None
    ) -> None:
        super().__init__(reason)
        self.reached, self.answer = reached, answer


class Endpoint:
    """`url`: without a path."""

    def __init__(self, url: str, session: ClientSession) -> None:
        self._url, self._session = url.rstrip("/"), session
        self._waiting: set[asyncio.Future[Any]] = set()  # for a first byte
        self._answering: set[ClientResponse] = set()
        self._signs = 0  # of life
        self.computes_health = False  # Its health check waits for the GPU's next token.

    @property
    def running(self) -> int:
        """Requests there."""
        return len(self._waiting) + len(self._answering)

    async def begin(
        self, stack: AsyncExitStack, request: web.Request, body: bytes
    ) -> tuple[ClientResponse, bytes]:
        """Sends a request. The answer is open as long as `stack`. Raises EngineFailed."""
        begun = asyncio.ensure_future(self._first_bytes(stack, request, body))
        self._waiting.add(begun)
        try:
            await asyncio.wait([begun])
            if begun.cancelled():
                raise EngineFailed("it hangs")
            upstream, first = begun.result()
        except TROUBLE as error:
            reached = not isinstance(error, NEVER_REACHED)
            raise EngineFailed(_reason(error), reached=reached) from None
        finally:
            self._waiting.remove(begun)
            begun.cancel()
        self._signs += 1
        self._answering.add(upstream)
        stack.callback(self._answering.remove, upstream)
        if upstream.status >= 500 and upstream.status != 501:  # that is for what no engine does
            with suppress(*TROUBLE):  # a part of it will do
                first += await asyncio.wait_for(upstream.read(), SILENCE_S)
            answer = web.Response(status=upstream.status, body=first, headers=headers_of(upstream))
            busy = upstream.status == 503
            raise EngineFailed(f"status {upstream.status}", reached=not busy, answer=answer)
        _check_event(first)
        return upstream, first

    async def _first_bytes(
        self, stack: AsyncExitStack, request: web.Request, body: bytes
    ) -> tuple[ClientResponse, bytes]:
        asked = self._session.request(
            request.method,
            self._url + request.raw_path,
            data=body or None,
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
            raise EngineFailed(_reason(error)) from None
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
        except TROUBLE:  # `look` finds out why
            return Page(0)

    async def tokenize(
        self, asked: dict[str, Any], limit_s: float, credentials: Headers = ()
    ) -> list[int] | None:
        """A prompt's tokens. None: the engine cannot say. Raises EngineFailed, and
        asyncio.TimeoutError."""
        limit = ClientTimeout(limit_s)
        try:
            async with self._session.post(
                f"{self._url}/tokenize", json=asked, headers=credentials, timeout=limit
            ) as answer:
                if answer.status != 200:
                    return None
                found = await answer.json(content_type=None)
                self._signs += 1
                return [int(token) for token in found["tokens"]]
        except asyncio.TimeoutError:  # an OSError, too
            raise
        except (ValueError, KeyError, TypeError):  # it speaks otherwise
            return None
        except (ClientError, OSError) as error:
            reached = not isinstance(error, NEVER_REACHED)
            raise EngineFailed(_reason(error), reached=reached) from None

    async def look(self) -> str:
        """Why it should get no requests now; empty: it is well. Who has stopped to listen may yet
        finish its answers; who hangs will not."""
        signs, asked = self._signs, asyncio.ensure_future(self._health())
        try:
            while not (await asyncio.wait([asked], timeout=SILENCE_S))[0]:
                # Such a check waits as long as a prefill takes, while the engine's pages answer.
                if not self.computes_health or not (await self.get("/v1/models")).status:
                    raise asyncio.TimeoutError
            return asked.result()
        except asyncio.TimeoutError:
            if self._signs > signs:
                return ""  # it only has much to do
            for begun in self._waiting:
                begun.cancel()
            for upstream in self._answering:
                upstream.close()
            return "it hangs"
        finally:
            asked.cancel()

    async def _health(self) -> str:
        """Raises asyncio.TimeoutError."""
        try:
            async with self._session.get(
                f"{self._url}/health", timeout=ClientTimeout(COMPUTED_HEALTH_S)
            ) as answer:
                if answer.status == LOOP:
                    return "its address leads back to this conductor"
                return f"its health has status {answer.status}" if answer.status >= 500 else ""
        except asyncio.TimeoutError:  # an OSError, too
            raise
        except (ClientError, OSError) as error:
            return _reason(error)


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
    if 500 <= status <= 599:
        answer = web.json_response(said, status=status)
        raise EngineFailed(f"status {status}", reached=status != 503, answer=answer)


def _reason(error: BaseException) -> str:
    if isinstance(error, ClientSSLError):  # its number is none of the system's
        return f"TLS fails (for plain HTTP write http://): {error}"
    if isinstance(error, OSError) and error.errno is not None and error.errno > 0:
        return os.strerror(error.errno)
    return getattr(error, "strerror", None) or str(error) or type(error).__name__
