"""Forwards a client's request to an engine, and streams the response back.

Until the first response byte arrives, a request can fail over without the client noticing. All code
runs on the event loop.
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

# `NUMBER` is the current request's sequence number, which starts each line of `--explain` output.
NUMBER: Final = ContextVar("NUMBER", default=0)
# These failures count against the engine at once. Other kinds might be caused by a bad request.
EVENTS: Final = {
    Failure.UNREACHABLE: Event.NO_ANSWER,
    Failure.DISCONNECTED: Event.NO_ANSWER,
    Failure.BUSY: Event.NO_ROOM,
}
OnPiece = Callable[[bytes], bytes]


class Relay:
    """Forwards requests to engines and records failures. `explain` prints `--explain` output."""

    def __init__(
        self, fleet: Fleet, figures: Figures, log: Log, explain: Callable[[str], None] | None
    ) -> None:
        self._fleet, self._figures, self._log, self._explain = fleet, figures, log, explain

    async def fetch(
        self, request: web.Request, body: bytes, engine: Engine, *, recall_for: str | None
    ) -> Page:
        """Sends a request to an engine, and returns the whole response. Raises EngineFailed.

        If `recall_for` names a model, the request can fail over when the engine goes to sleep.
        """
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
        """Sends a request to an engine, and streams the response to the client.

        Each chunk of a successful response passes through `on_piece`, followed by a final b"".
        Raises EngineFailed if the engine fails before streaming begins.
        """
        async with AsyncExitStack() as stack:
            upstream, first = await engine.endpoint.begin(stack, request, body, recall_for)
            answer = web.StreamResponse(
                status=upstream.status, headers=[*headers_of(upstream), *headers]
            )
            if upstream.status >= 400 or first_error(first) is not None:
                on_piece = bytes
            # Only requests with a body run the model, so only they show that the engine is healthy.
            elif body:
                engine.health.count_answer()
                self._blame(failures)
            await self._stream(request, answer, engine, upstream, first, on_piece)
            return answer

    def _blame(self, failures: FailedAttempts) -> None:
        """Penalises the engines on which a request failed.

        Call this after the request succeeds elsewhere, which proves that the request was valid.
        """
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
        """Copies the engine's response to the client until it ends or either side disconnects."""
        try:
            with suppress(OSError, ClientError):  # These errors mean that the client disconnected.
                await answer.prepare(request)
                while piece:
                    await answer.write(on_piece(piece))
                    piece = await engine.endpoint.more(upstream)
                engine.done += 1
                await answer.write_eof(on_piece(b""))
        except EngineFailed as error:
            # The connection is aborted, so that the client can tell that the response is truncated.
            self._figures.counts["failed"] += 1
            engine.failed += 1
            self._fleet.observe(engine, Event.NO_ANSWER)
            self.explain(f"{engine.url} failed within an answer: {error}")
            if request.transport is not None:
                request.transport.abort()

    def record_failure(self, failures: FailedAttempts, engine: Engine, error: EngineFailed) -> None:
        """Records a failed attempt in the request's history and in the engine's health."""
        failures.add(engine, error)
        engine.failed += error.kind is not Failure.SHORTAGE
        self.explain(f"{engine.url} failed: {error}")
        if error.reached:
            engine.health.count_error()
        if error.kind in EVENTS:
            self._fleet.observe(engine, EVENTS[error.kind])

    def give_up(self, request: web.Request, failures: FailedAttempts) -> web.Response:
        """Returns the error response for a request that has run out of engines or retries."""
        self._figures.counts["failed"] += 1
        answer = _final_error_response(failures)
        if failures.exhausted:
            # The conductor has already retried, so tell OpenAI's client libraries not to retry.
            answer.headers["x-should-retry"] = "false"
            reasons = [f"{engine.url}: {error}" for engine, error in failures.errors.items()]
            fields = {"client": request.remote, "path": request.path, "failed": "; ".join(reasons)}
            self._log.write("warning", "request given up, as engines fail with it", fields)
        return answer

    def explain(self, line: str) -> None:
        """Prints a line about the current request if `--explain` is on."""
        if self._explain is not None:
            with suppress(BrokenPipeError):  # A closed output pipe must not fail requests.
                self._explain(f"#{NUMBER.get()}: {line}")


def _final_error_response(failures: FailedAttempts) -> web.Response:
    """Picks an engine's error response to return to the client, or else builds a 502 or 503."""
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
    """Returns a response's headers, except Content-Type and ETag, for reuse with a new body."""
    return [each for each in page.headers if each[0].lower() not in ("content-type", "etag")]


def error_answer(
    status: int, message: str, headers: dict[str, str] | None = None, **fields: Any
) -> web.Response:
    """Returns an error response in OpenAI's format, with `fields` added at the top level."""
    kind = "invalid_request_error" if status in (400, 413) else "server_error"
    body = {"error": {"message": message, "type": kind, "param": None, "code": status}}
    return web.json_response(body | fields, status=status, headers=headers)
