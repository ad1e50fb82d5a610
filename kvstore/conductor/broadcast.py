"""Sends a call that changes an engine's state to all engines. Threads: the event loop's."""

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

REASON_BYTES_MAX: Final = 1000  # of what one engine has said


async def broadcast(fleet: Fleet, relay: Relay, request: web.Request) -> web.StreamResponse:
    """Returns the first engine's answer if the call has succeeded on all, whatever their health.
    Otherwise the answer has the status of the worst failure, and names the engines it missed."""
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
        await fleet.scrape(engine, credentials_of(request))  # It may sleep now, or have an adapter.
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
    """vLLM has status 200 also for a reset that it could not make."""
    return page.status < 400 and object_of(page.body).get("success") is not False


def _reason(page: Page) -> str:
    return page.body[:REASON_BYTES_MAX].decode(errors="replace")
