"""A client's request on its way to an engine, and the answer on its way back.

Until the first byte of an answer has come, an engine that fails can be replaced, and nobody
notices. But a request may be what engines die of: LOST_MAX of them, and it is given up.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AsyncExitStack, suppress
from contextvars import ContextVar
from typing import Final

from aiohttp import ClientError, ClientResponse, web

from kvstore.conductor.endpoint import EngineFailed, Headers, Page, headers_of
from kvstore.conductor.figures import Figures
from kvstore.conductor.fleet import Engine, Fleet
from kvstore.log import Log

LOST_MAX: Final = 2  # engines that fail with one request
NUMBER: Final = ContextVar("NUMBER", default=0)  # of the request that is being answered


class Losses:
    """Engines that failed with one request. `text`: its body."""

    def __init__(self, text: bytes) -> None:
        self.request = hash(text)
        self.engines: dict[Engine, str] = {}  # and why
        self._reached = 0  # of them, those that had the request
        self._answer: web.Response | None = None  # what one of them said

    def add(self, engine: Engine, error: EngineFailed) -> None:
        """One more."""
        self.engines[engine] = str(error)
        self._reached += error.reached
        self._answer = error.answer or self._answer

    @property
    def final(self) -> bool:
        """Whether no other engine may be lost."""
        return self._reached >= LOST_MAX

    def answer(self) -> web.Response:
        """For the client."""
        answer = self._answer
        if answer is None and not self._reached:
            return error_answer(502, "no engine can be reached")
        if answer is None:
            who = (
                "1 engine"
                if self._reached == 1
                else f"{self._reached} engines, one after the other,"
            )
            message = f"{who} failed before this request's first token; it is given up"
            answer = error_answer(502, message)
        if self.final:
            answer.headers["x-should-retry"] = "false"  # else OpenAI's clients send it twice more
        return answer


class Relay:
    """`explain`: is given a line for each thing that happens to a request."""

    def __init__(
        self, fleet: Fleet, figures: Figures, log: Log, explain: Callable[[str], None] | None
    ) -> None:
        self._fleet, self._figures, self._log, self._explain = fleet, figures, log, explain

    async def fetch(self, request: web.Request, body: bytes, engine: Engine) -> Page:
        """An answer that the client does not get as it is. Raises EngineFailed."""
        async with AsyncExitStack() as stack:
            upstream, first = await engine.endpoint.begin(stack, request, body)
            whole = await engine.endpoint.rest(upstream, first)
        engine.done += 1
        if upstream.status < 400:
            engine.health.answered()
        return Page(upstream.status, whole, headers_of(upstream))

    async def ask(
        self,
        request: web.Request,
        body: bytes,
        engine: Engine,
        heard: Callable[[bytes], None] = lambda _: None,
        headers: Headers = (),
    ) -> web.StreamResponse:
        """Streams one engine's answer with further `headers`. `heard` is given each piece of one
        that is no error. Raises EngineFailed if nothing of it has come."""
        async with AsyncExitStack() as stack:
            upstream, first = await engine.endpoint.begin(stack, request, body)
            answer = web.StreamResponse(
                status=upstream.status, headers=[*headers_of(upstream), *headers]
            )
            if body and upstream.status < 400:  # else nothing was computed
                engine.health.answered()
            await self._stream(request, answer, engine, upstream, first, heard)
            return answer

    async def _stream(
        self,
        request: web.Request,
        answer: web.StreamResponse,
        engine: Engine,
        upstream: ClientResponse,
        piece: bytes,
        heard: Callable[[bytes], None],
    ) -> None:
        """To the client, who may leave: the engine's work ends with it."""
        try:
            with suppress(OSError, ClientError):  # of the client, who has left
                await answer.prepare(request)
                while piece:
                    if upstream.status < 400:
                        heard(piece)
                    await answer.write(piece)
                    piece = await engine.endpoint.more(upstream)
                engine.done += 1
                await answer.write_eof()
        except EngineFailed as error:
            # The client has a part of it, and sees that no more comes.
            self._figures.counts["failed"] += 1
            engine.failed += 1
            self.say(f"{engine.url} failed within an answer: {error}")
            if request.transport is not None:
                request.transport.abort()

    def lose(self, losses: Losses, engine: Engine, error: EngineFailed) -> None:
        """An engine has failed with a request. One that said so itself stays, as it may be the
        request's fault, unless it says so of each. Being busy is no fault."""
        losses.add(engine, error)
        engine.failed += 1
        self.say(f"{engine.url} failed: {error}")
        if error.answer is None or (error.reached and engine.health.refused(losses.request)):
            self._fleet.away(engine, str(error))

    def give_up(self, request: web.Request, losses: Losses) -> web.Response:
        """No engine is left for it."""
        self._figures.counts["failed"] += 1
        if losses.final:  # somebody should know what engines die of
            reasons = [f"{engine.url}: {why}" for engine, why in losses.engines.items()]
            fields = {"client": request.remote, "path": request.path, "failed": "; ".join(reasons)}
            self._log.write("warning", "request given up, as engines fail with it", fields)
        return losses.answer()

    def say(self, line: str) -> None:
        """Explains, if that is wanted."""
        if self._explain is not None:
            with suppress(BrokenPipeError):  # nobody reads it any more: requests go on
                self._explain(f"#{NUMBER.get()}: {line}")


def shared_headers(page: Page) -> Headers:
    """Of one engine, for an answer that is put together from all: those for browsers among them."""
    return [each for each in page.headers if each[0].lower() not in ("content-type", "etag")]


def error_answer(status: int, message: str, headers: dict[str, str] | None = None) -> web.Response:
    """As OpenAI's API has them."""
    kind = "invalid_request_error" if status in (400, 413) else "server_error"
    body = {"error": {"message": message, "type": kind, "param": None, "code": status}}
    return web.json_response(body, status=status, headers=headers)
