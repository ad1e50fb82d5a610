"""An OpenAI-compatible proxy before several engines. This file says which request goes which way.

    a prompt                       → `Prompts.read` → `Dispatcher`: by cache and queue
    one that continues a response  → the engine that holds the response
    /v1/models                     → all engines, joined
    an adapter is loaded, unloaded → all engines
    anything else                  → the least busy engine that has its model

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
from kvstore.conductor.bodies import GENERATING, RESPONSES, model_of, response_id
from kvstore.conductor.conductor import Conductor, ConductorOptions
from kvstore.conductor.discovery import Discovery
from kvstore.conductor.dispatch import Dispatcher, Trip
from kvstore.conductor.endpoint import LOOP, EngineFailed, Page, credentials_of, forwarded
from kvstore.conductor.figures import Figures
from kvstore.conductor.fleet import Engine, Fleet
from kvstore.conductor.holders import Holders
from kvstore.conductor.options import ServeOptions
from kvstore.conductor.prompts import Prompts
from kvstore.conductor.relay import NUMBER, Losses, Relay, error_answer, shared_headers
from kvstore.conductor.told import read_models
from kvstore.errors import InvalidArgument
from kvstore.log import Log

FOR_ALL: Final = ("/v1/load_lora_adapter", "/v1/unload_lora_adapter")
BODY_BYTES_MAX: Final = 64 << 20  # held in memory, and read at once: longer ones stop all others
STALLED_S: Final = 60.0  # a client that takes nothing for so long is gone
CONNECT_S: Final = 5.0  # more than a burst of long prompts keeps the event loop busy
KEPT_S: Final = 2.0  # idle connections; uvicorn ends them after 5 s, perhaps under a request
REMEMBERED_BLOCKS: Final = 1 << 20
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
                remembered_blocks=REMEMBERED_BLOCKS,
            )
        )
        self.fleet = Fleet(Discovery(options, log), conductor, log, clock)
        self._figures = Figures()
        self._relay = Relay(self.fleet, self._figures, log, options.explain)
        self._prompts = Prompts(self.fleet, self._relay, options.block_tokens)
        self._dispatcher = Dispatcher(
            options, conductor, self.fleet, self._relay, self._figures, log, clock
        )
        self._responses: OrderedDict[str, Engine] = OrderedDict()  # who holds each
        self._via = f"1.1 kvstore-{secrets.token_hex(4)}"  # by which it knows its own requests
        self.answers = 0  # that are on their way
        self.closing = False  # new requests are refused
        self.app = web.Application(client_max_size=BODY_BYTES_MAX, middlewares=[self._let_in])
        self.app.cleanup_ctx.append(self._with_connections)
        for path in GENERATING:
            self.app.router.add_post(path, self._generate)
        for path in FOR_ALL:
            self.app.router.add_post(path, self._tell_all)
        self.app.router.add_get("/v1/models", self._models)
        self.app.router.add_route("*", "/{path:.*}", self._pass_on)

    def figures(self) -> Iterator[Any]:
        """For Prometheus, from another thread."""
        engines = {
            engine.url: {
                "up": int(not engine.health.away),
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
                await holders.look()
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
            return error_answer(413, f"the body is larger than {BODY_BYTES_MAX >> 20} MiB")
        finally:
            self.answers -= 1

    # ---- prompts

    async def _generate(self, request: web.Request) -> web.StreamResponse:
        text, trip = await request.read(), None

        def began(engine: Engine, first: bytes) -> None:
            if request.path == RESPONSES and (name := response_id(first)):
                self._remember(name, engine)

        try:
            try:
                trip = await self._read(request, text, began)
            except (ValueError, RecursionError) as error:  # InvalidArgument is a ValueError
                return error_answer(400, f"the body is no request: {error}")
            return await self._dispatcher.serve(trip)
        except asyncio.CancelledError:  # a client has left, unless it is this server that ends
            answered = trip is not None and trip.answered
            self._figures.counts["abandoned"] += not (self.closing or answered)
            raise

    async def _read(
        self, request: web.Request, text: bytes, began: Callable[[Engine, bytes], None]
    ) -> Trip:
        """Raises ValueError and RecursionError."""
        body, losses = json.loads(text), Losses(text)
        if not isinstance(body, dict):
            raise InvalidArgument("it is no JSON object")
        holding = await self._holding(request, body.get("previous_response_id"))
        model = str(body.get("model") or "")

        async def able() -> Sequence[Engine]:
            return holding or await self.fleet.serving(model, credentials_of(request))

        asked = await self._prompts.read(request, body, await able(), losses)
        return Trip(request, text, asked, losses, began, able)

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

    async def _tell_all(self, request: web.Request) -> web.StreamResponse:
        """It has succeeded if it has on each engine; else the answer says where it has not."""
        body, engines = await request.read(), self.fleet.engines

        async def tell(engine: Engine) -> Page:
            try:
                return await self._relay.fetch(request, body, engine)
            except EngineFailed as error:
                return Page(502, str(error).encode())

        answers = await asyncio.gather(*map(tell, engines))
        await self.fleet.list_models(credentials_of(request))
        failed = [page for page in answers if page.status >= 400]
        if not answers:
            return self._relay.give_up(request, Losses(body))
        if not failed:
            return web.Response(
                status=answers[0].status, body=answers[0].body, headers=answers[0].headers
            )
        said = failed[0].body.decode(errors="replace")
        answer = error_answer(
            failed[0].status, f"{len(failed)} of {len(engines)} engines failed: {said}"
        )
        answer.headers.extend(shared_headers(failed[0]))
        return answer

    # ---- the rest

    async def _pass_on(self, request: web.Request) -> web.StreamResponse:
        """Whatever else engines answer: from the least busy that does."""
        body = await request.read()
        losses = Losses(body)
        while not losses.final and (
            there := self.fleet.present(await self._able(request, body), losses.engines)
        ):
            # Embeddings and scores are all prefill, and would hold up those who decode.
            engine = next((each for each in there if each.role != "decode"), there[0])
            self._figures.counts["retried"] += bool(losses.engines)
            if body:
                engine.health.sent(self._clock())
            try:
                return await self._relay.ask(request, body, engine)
            except EngineFailed as error:
                self._relay.lose(losses, engine, error)
        return self._relay.give_up(request, losses)

    async def _able(self, request: web.Request, body: bytes) -> Sequence[Engine]:
        """The engines that have the response or the model that a request names."""
        model = ""
        if request.path.startswith(f"{RESPONSES}/"):
            if holding := await self._holding(request, request.path.split("/")[3]):
                return holding
        elif request.path.startswith("/v1/models/"):
            model = request.path.removeprefix("/v1/models/")
        return await self.fleet.serving(model_of(body) or model, credentials_of(request))
