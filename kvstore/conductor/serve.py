"""An OpenAI-compatible proxy before several engines. This file says which request goes which way.

    a prompt                       → `PromptReader` → `Dispatcher`: by cache and queue
    one that continues a response  → the engine that holds the response
    /v1/models                     → all engines, joined
    a change of an engine's state  → all engines, by `broadcast`
    embeddings and scores          → the least busy engine, if possible none that only decodes
    anything else                  → the least busy engine, if possible none that only prefills

One event loop serves everybody: nothing here needs a lock.
"""

from __future__ import annotations

import asyncio
import json
import secrets
import socket
import time
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import AsyncExitStack
from typing import Any, Final
from urllib.parse import quote

from aiohttp import ClientSession, ClientTimeout, DummyCookieJar, TCPConnector, web

from kvstore.conductor.admission import Objectives
from kvstore.conductor.bodies import model_of, response_id
from kvstore.conductor.broadcast import broadcast
from kvstore.conductor.conductor import Conductor, ConductorOptions
from kvstore.conductor.context import FailedAttempts, RequestContext
from kvstore.conductor.discovery import Discovery
from kvstore.conductor.dispatch import Dispatcher
from kvstore.conductor.endpoint import LOOP, EngineFailed, credentials_of, forwarded
from kvstore.conductor.figures import Figures
from kvstore.conductor.fleet import Engine, Fleet
from kvstore.conductor.holders import Holders
from kvstore.conductor.options import ServeOptions
from kvstore.conductor.prompts import PromptReader
from kvstore.conductor.relay import NUMBER, Relay, error_answer, shared_headers
from kvstore.conductor.routes import BROADCAST, PREFILL_ONLY, RESPONSES, SCHEDULED
from kvstore.conductor.scrape import read_models
from kvstore.config import parse_bytes, size_text
from kvstore.daemon.log import Log
from kvstore.errors import InvalidArgument

STALLED_S: Final = 60.0  # a client that takes nothing for so long is gone
CONNECT_S: Final = 5.0  # more than a burst of long prompts keeps the event loop busy
KEPT_S: Final = 2.0  # idle connections; uvicorn ends them after 5 s, perhaps under a request
REMEMBERED_RESPONSES: Final = 1 << 16  # for an older one the engines are asked
Handler = Callable[[web.Request], Awaitable[web.StreamResponse]]


class Proxy:
    """Its `app` is served by aiohttp. `clock`: seconds of a monotonic clock. Raises
    InvalidArgument."""

    def __init__(
        self, options: ServeOptions, log: Log, clock: Callable[[], float] = time.monotonic
    ) -> None:
        self._options, self._log, self._clock = options, log, clock
        conductor = Conductor(
            ConductorOptions(
                prefill_instances=1,  # it makes room as engines come
                decode_instances=1,
                router=options.router,
                admission=options.admission,
                objectives=options.objectives or Objectives(),
                block_tokens=options.block_tokens,
                local_tokens=options.local_tokens,
                remembered_blocks=options.remembered_blocks,
            )
        )
        self.fleet = Fleet(Discovery(options, log), conductor, log, clock)
        self._figures = Figures()
        self._relay = Relay(self.fleet, self._figures, log, options.explain)
        self._prompts = PromptReader(self.fleet, self._relay, options)
        self._dispatcher = Dispatcher(
            options, conductor, self.fleet, self._relay, self._figures, log, clock
        )
        self._responses: OrderedDict[str, Engine] = OrderedDict()  # who holds each
        self._via = f"1.1 kvstore-{secrets.token_hex(4)}"  # by which it knows its own requests
        self.answers = 0  # that are on their way
        self.closing = False  # new requests are refused
        self._body_bytes = parse_bytes(options.body_max, "body_max")
        self.app = web.Application(client_max_size=self._body_bytes, middlewares=[self._let_in])
        self.app.cleanup_ctx.append(self._with_connections)
        for path in SCHEDULED:
            self.app.router.add_post(path, self._generate)
        for path in BROADCAST:
            for method in ("POST", "PUT", "DELETE", "GET"):  # SGLang takes many of them as a GET.
                self.app.router.add_route(method, path, self._broadcast)
        self.app.router.add_get("/v1/models", self._models)
        self.app.router.add_route("*", "/{path:.*}", self._pass_on)

    def figures(self) -> Iterator[Any]:
        """For Prometheus, from another thread."""
        engines = {
            engine.url: {
                "up": int(self.fleet.state(engine).up),
                "running": engine.endpoint.running,
                "done": engine.done,
                "failed": engine.failed,
            }
            for engine in self.fleet.engines
        }
        if self._prompts.holders is not None:
            self._figures.more["replicated"] = self._prompts.holders.replicated
        return self._figures.families(engines)

    async def _with_connections(self, _: web.Application) -> Any:
        options = self._options
        session = ClientSession(
            connector=TCPConnector(limit=0, keepalive_timeout=KEPT_S),  # engines queue, not we
            headers={"Via": self._via},
            cookie_jar=DummyCookieJar(),  # clients have nothing in common
            timeout=ClientTimeout(None, sock_connect=CONNECT_S),
        )
        async with AsyncExitStack() as stack:
            await stack.enter_async_context(session)
            stack.callback(self.fleet.close)
            if options.master is not None:
                holders = Holders(
                    options.master,
                    ca=options.master_ca,
                    token_file=options.token_file,
                    world_size=options.world_size,
                    log=self._log,
                )
                stack.push_async_callback(holders.close)
                self._prompts.holders = self._dispatcher.holders = holders
                await holders.start()
            await self.fleet.start(session)
            yield

    @web.middleware
    async def _let_in(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        if self.closing:
            answer = error_answer(503, "this server is being stopped", {"Retry-After": "1"})
            answer.force_close()
            return answer
        if any(self._via in each for each in request.headers.getall("Via", ())):
            return error_answer(LOOP, "an engine's address leads back to this conductor")
        self._figures.counts["requests"] += 1
        NUMBER.set(self._figures.counts["requests"])
        self.answers += 1
        if request.transport is not None:
            client = request.transport.get_extra_info("socket")
            client.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, int(STALLED_S * 1000))
        try:
            return await handler(request)
        except web.RequestPayloadError as error:
            return error_answer(400, f"the body cannot be read: {error}")
        except web.HTTPRequestEntityTooLarge:
            limit = size_text(self._body_bytes)
            return error_answer(413, f"the body is larger than {limit}, the conductor's --body-max")
        finally:
            self.answers -= 1

    # ---- prompts

    async def _generate(self, request: web.Request) -> web.StreamResponse:
        text, context = await request.read(), None

        def on_first_bytes(engine: Engine, first: bytes) -> None:
            if request.path == RESPONSES and (name := response_id(first)):
                self._remember(name, engine)

        try:
            try:
                context = await self._read(request, text, on_first_bytes)
            except (ValueError, RecursionError) as error:  # InvalidArgument is a ValueError
                return error_answer(400, f"the body is no request: {error}")
            return await self._dispatcher.serve(context)
        except asyncio.CancelledError:  # a client has left, unless it is this server that ends
            answered = context is not None and context.answered
            self._figures.counts["abandoned"] += not (self.closing or answered)
            raise

    async def _read(
        self, request: web.Request, text: bytes, on_first_bytes: Callable[[Engine, bytes], None]
    ) -> RequestContext:
        """Raises ValueError and RecursionError."""
        body, failures = json.loads(text), FailedAttempts()
        if not isinstance(body, dict):
            raise InvalidArgument("it is no JSON object")
        holding = await self._holding(request, body.get("previous_response_id"))
        model = str(body.get("model") or "")

        async def find_engines() -> Sequence[Engine]:
            return holding or await self.fleet.serving(model, credentials_of(request))

        engines = await find_engines()
        return RequestContext(
            request=request,
            body=text,
            prompt=await self._prompts.read(request, body, engines, failures),
            failures=failures,
            engines=engines,
            find_engines=find_engines,
            recall_for=None if holding else model,
            on_first_bytes=on_first_bytes,
        )

    # ---- state that one engine holds

    def _remember(self, response: str, engine: Engine) -> None:
        self._responses[response] = engine
        if len(self._responses) > REMEMBERED_RESPONSES:
            self._responses.popitem(last=False)

    async def _holding(self, request: web.Request, response: object) -> list[Engine]:
        """The engine that has this response, if any. It may have come by another conductor."""
        if not response or not isinstance(response, str):
            return []
        if (known := self._responses.get(response)) is not None and known.listed:
            return [known]
        engines, path = self.fleet.engines, f"{RESPONSES}/{quote(response, safe='')}"
        asked = [each.endpoint.get(path, credentials_of(request)) for each in engines]
        answers = zip(engines, await asyncio.gather(*asked), strict=True)
        return [engine for engine, page in answers if page.status == 200][:1]

    # ---- all engines

    async def _models(self, request: web.Request) -> web.StreamResponse:
        """Asked anew with the client's key, which the engines judge."""
        pages = await self.fleet.list_models(forwarded(request))
        pages = [page for page in pages if page.status == 200]
        lists = [read_models(page.body) for page in pages]
        if not any(each is not None for each in lists):
            return await self._pass_on(request)  # one of them says why
        cards = {name: card for each in lists for name, card in (each or {}).items()}
        joined = {"object": "list", "data": list(cards.values())}
        return web.json_response(joined, headers=shared_headers(pages[0]))

    async def _broadcast(self, request: web.Request) -> web.StreamResponse:
        return await broadcast(self.fleet, self._relay, request)

    # ---- the rest

    async def _pass_on(self, request: web.Request) -> web.StreamResponse:
        """Sends any other request to the least busy engine that suits it."""
        body, failures = await request.read(), FailedAttempts()
        avoid = "decode" if request.path in PREFILL_ONLY else "prefill"
        while not failures.exhausted:
            able, recall_for = await self._able(request, body)
            left, retried = self.fleet.untried(able, failures.errors), bool(failures.reached)
            if not (chosen := self.fleet.choose(left, avoid=avoid, retried=retried, trial=False)):
                break
            self._figures.counts["retried"] += bool(failures.errors)
            if body:
                chosen[0].sent_s = self._clock()
            try:
                return await self._relay.forward(
                    request, body, chosen[0], failures, recall_for=recall_for if body else None
                )
            except EngineFailed as error:
                self._relay.record_failure(failures, chosen[0], error)
        return self._relay.give_up(request, failures)

    async def _able(self, request: web.Request, body: bytes) -> tuple[Sequence[Engine], str | None]:
        """The engines that have the response or the model that a request names, and that model, or
        None for a response."""
        model = ""
        if request.path.startswith(f"{RESPONSES}/"):
            if holding := await self._holding(request, request.path.split("/")[3]):
                return holding, None
        elif request.path.startswith("/v1/models/"):
            model = request.path.removeprefix("/v1/models/")
        model = model_of(body) or model
        return await self.fleet.serving(model, credentials_of(request)), model
