"""Sends a state-changing call, such as /sleep, to all engines. Runs on the event loop."""

from __future__ import annotations

import asyncio
from typing import Final

from aiohttp import web

from kvstore.conductor.bodies import object_of
from kvstore.conductor.context import FailedAttempts
from kvstore.conductor.endpoint import EngineFailed, Page, credentials_of
from kvstore.conductor.fleet import Engine, Fleet
from kvstore.conductor.relay import Relay, error_answer, shared_headers
from kvstore.conductor.routes import CACHE_RESETS

REASON_BYTES_MAX: Final = 1000  # Each engine's error message is cut to this length.


async def broadcast(fleet: Fleet, relay: Relay, request: web.Request) -> web.StreamResponse:
    """Sends the request to all engines, including unhealthy ones.

    If all succeed, returns the first engine's response. Otherwise, returns an error that lists the
    failed engines. The error's HTTP status is the highest one among those engines.
    """
    body, engines = await request.read(), fleet.engines
    if not engines:
        return relay.give_up(request, FailedAttempts())

    async def call(engine: Engine) -> Page:
        try:
            page = await relay.fetch(request, body, engine, recall_for=None)
        except EngineFailed as error:
            if error.answer is None:
                return Page(502, str(error).encode())
            said = error.answer.body
            return Page(error.answer.status, said if isinstance(said, bytes) else b"")
        if request.path in CACHE_RESETS and _succeeded(page):
            fleet.forget_cache(engine)
        # The request may have changed the engine's sleep state or LoRA adapters, so query them.
        await fleet.scrape(engine, credentials_of(request))
        return page

    pages = await asyncio.gather(*map(call, engines))
    missed = {e.url: page for e, page in zip(engines, pages, strict=True) if not _succeeded(page)}
    if not missed:
        return web.Response(status=pages[0].status, body=pages[0].body, headers=pages[0].headers)
    url, worst = max(missed.items(), key=lambda each: each[1].status)
    message = f"{len(missed)} of {len(engines)} engines failed, such as {url}: {_reason(worst)}"
    listed = [
        {"engine": url, "status": page.status, "message": _reason(page)}
        for url, page in missed.items()
    ]
    answer = error_answer(worst.status, message, success=False, missed=listed)
    answer.headers.extend(shared_headers(max(pages, key=lambda page: len(page.headers))))
    return answer


def _succeeded(page: Page) -> bool:
    """Checks the body as well as the status, because vLLM returns 200 for a failed cache reset."""
    return page.status < 400 and object_of(page.body).get("success") is not False


def _reason(page: Page) -> str:
    return page.body[:REASON_BYTES_MAX].decode(errors="replace")
