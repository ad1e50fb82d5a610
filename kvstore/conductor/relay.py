"""A client's request on its way to an engine, and the answer on its way back.

Until the first byte of an answer has come, an engine that fails can be replaced, and the client
does not notice. Threads: the event loop's.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AsyncExitStack, suppress
from contextvars import ContextVar
from typing import Any, Final

from aiohttp import ClientError, ClientResponse, web

from kvstore.conductor.bodies import first_error
from kvstore.conductor.context import FailedAttempts
from kvstore.conductor.endpoint import EngineFailed, Failure, Headers, Page, headers_of
from kvstore.conductor.figures import Figures
from kvstore.conductor.fleet import Engine, Fleet
from kvstore.conductor.health import Event
from kvstore.daemon.log import Log

NUMBER: Final = ContextVar("NUMBER", default=0)  # of the request that is being answered
# What a failed attempt shows of the engine. The other kinds may not be its fault.
EVENTS: Final = {
    Failure.UNREACHABLE: Event.NO_ANSWER,
    Failure.DISCONNECTED: Event.NO_ANSWER,
    Failure.BUSY: Event.NO_ROOM,
}
OnPiece = Callable[[bytes], bytes]


class Relay:
    """`explain` is given a line for each thing that happens to a request."""

    def __init__(
        self, fleet: Fleet, figures: Figures, log: Log, explain: Callable[[str], None] | None
    ) -> None:
        self._fleet, self._figures, self._log, self._explain = fleet, figures, log, explain

    async def fetch(
        self, request: web.Request, body: bytes, engine: Engine, *, recall_for: str | None
    ) -> Page:
        """An answer that the client does not get as it is. `recall_for` is as in `Endpoint.begin`.
        Raises EngineFailed."""
        async with AsyncExitStack() as stack:
            upstream, first = await engine.endpoint.begin(stack, request, body, recall_for)
            whole = await engine.endpoint.rest(upstream, first)
        engine.done += 1
        return Page(upstream.status, whole, headers_of(upstream))

    async def forward(
        self,
        request: web.Request,
        body: bytes,
        engine: Engine,
        failures: FailedAttempts,
        on_piece: OnPiece = bytes,
        headers: Headers = (),
        *,
        recall_for: str | None,
    ) -> web.StreamResponse:
        """Streams one engine's answer with further `headers`. Unless it is an error, `on_piece` is
        given each piece and at last an empty one, and returns what the client gets. Raises
        EngineFailed if nothing of the answer has come."""
        async with AsyncExitStack() as stack:
            upstream, first = await engine.endpoint.begin(stack, request, body, recall_for)
            answer = web.StreamResponse(
                status=upstream.status, headers=[*headers_of(upstream), *headers]
            )
            if upstream.status >= 400 or first_error(first) is not None:
                on_piece = bytes
            elif body:  # Otherwise nothing was computed.
                engine.health.count_answer()
                self._blame(failures)
            await self._stream(request, answer, engine, upstream, first, on_piece)
            return answer

    def _blame(self, failures: FailedAttempts) -> None:
        """The request has been answered, so its earlier failures were the engines' fault."""
        for engine in failures.reached:
            if engine.health.count_strike():
                self._fleet.observe(engine, Event.FAILED, str(failures.errors[engine]))

    async def _stream(
        self,
        request: web.Request,
        answer: web.StreamResponse,
        engine: Engine,
        upstream: ClientResponse,
        piece: bytes,
        on_piece: OnPiece,
    ) -> None:
        """If the client leaves, the engine's work ends too."""
        try:
            with suppress(OSError, ClientError):  # The client has left.
                await answer.prepare(request)
                while piece:
                    await answer.write(on_piece(piece))
                    piece = await engine.endpoint.more(upstream)
                engine.done += 1
                await answer.write_eof(on_piece(b""))
        except EngineFailed as error:
            # The client has a part of the answer, and must see that it is not whole.
            self._figures.counts["failed"] += 1
            engine.failed += 1
            self._fleet.observe(engine, Event.NO_ANSWER)
            self.explain(f"{engine.url} failed within an answer: {error}")
            if request.transport is not None:
                request.transport.abort()

    def record_failure(self, failures: FailedAttempts, engine: Engine, error: EngineFailed) -> None:
        """An attempt has ended without an answer."""
        failures.add(engine, error)
        engine.failed += error.kind is not Failure.SHORTAGE
        self.explain(f"{engine.url} failed: {error}")
        if error.reached:
            engine.health.count_error()
        if error.kind in EVENTS:
            self._fleet.observe(engine, EVENTS[error.kind])

    def give_up(self, request: web.Request, failures: FailedAttempts) -> web.Response:
        """The client's answer when no engine is left."""
        self._figures.counts["failed"] += 1
        answer = _last_word(failures)
        if failures.exhausted:
            answer.headers["x-should-retry"] = "false"  # OpenAI's clients would send it twice more.
            reasons = [f"{engine.url}: {error}" for engine, error in failures.errors.items()]
            fields = {"client": request.remote, "path": request.path, "failed": "; ".join(reasons)}
            self._log.write("warning", "request given up, as engines fail with it", fields)
        return answer

    def explain(self, line: str) -> None:
        """Prints a line about the current request, if that is wanted."""
        if self._explain is not None:
            with suppress(BrokenPipeError):  # Nobody reads it any more, and requests go on.
                self._explain(f"#{NUMBER.get()}: {line}")


def _last_word(failures: FailedAttempts) -> web.Response:
    """What an engine said last, or else the conductor's own words."""
    errors, reached = list(failures.errors.values()), len(failures.reached)
    for error in reversed(errors):
        if error.answer is not None and (error.reached or not failures.exhausted):
            return error.answer
    if reached:
        who = "1 engine" if reached == 1 else f"{reached} engines, one after the other,"
        return error_answer(502, f"{who} failed before this request's first token; it is given up")
    for error in errors:
        if error.kind is Failure.SHORTAGE:
            return error_answer(503, f"the conductor is overloaded: {error}", {"Retry-After": "1"})
    return error_answer(502, "no engine can be reached")


def shared_headers(page: Page) -> Headers:
    """One engine's headers, such as those for browsers, for an answer that is made from all."""
    return [each for each in page.headers if each[0].lower() not in ("content-type", "etag")]


def error_answer(
    status: int, message: str, headers: dict[str, str] | None = None, **fields: Any
) -> web.Response:
    """An error as OpenAI's API has them, with further `fields` beside it."""
    kind = "invalid_request_error" if status in (400, 413) else "server_error"
    body = {"error": {"message": message, "type": kind, "param": None, "code": status}}
    return web.json_response(body | fields, status=status, headers=headers)
