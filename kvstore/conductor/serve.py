"""Implements the OpenAI-compatible proxy, which routes each request according to its kind.

- A generation request goes through `PromptReader` and `Dispatcher`, and is routed by cache and
  load.
- A request that continues a stored response goes to the engine that holds the response.
- /v1/models goes to all engines, and their lists are merged.
- A call that changes an engine's state goes to all engines, through `broadcast`.
- Embedding and scoring requests go to the least busy engine, avoiding decode engines.
- Any other request goes to the least busy engine, avoiding prefill engines.

One event loop serves all clients, so no locks are needed.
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

STALLED_S: Final = 60.0  # A client that accepts no data for this long is disconnected.
# The connect timeout is generous, because a burst of long prompts can stall the event loop.
CONNECT_S: Final = 5.0
# Engines close idle connections after 5 s, so the proxy stops reusing them before that.
KEPT_S: Final = 2.0
# The proxy maps /v1/responses ids to engines. The map holds at most this many ids.
REMEMBERED_RESPONSES: Final = 1 << 16
Handler = Callable[[web.Request], Awaitable[web.StreamResponse]]


class Proxy:
    """Wires the conductor's parts into the aiohttp application `app`.

    `clock` returns monotonic seconds. The constructor raises InvalidArgument for invalid options.
    """

    def __init__(
        self, options: ServeOptions, log: Log, clock: Callable[[], float] = time.monotonic
    ) -> None:
        self._options, self._log, self._clock = options, log, clock
        conductor = Conductor(
            ConductorOptions(
                prefill_instances=1,  # This count grows as engines are discovered.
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
        # `_responses` maps a response id to the engine that stores the response.
        self._responses: OrderedDict[str, Engine] = OrderedDict()
        # The unique Via header lets the conductor detect requests that loop back to it.
        self._via = f"1.1 kvstore-{secrets.token_hex(4)}"
        self.answers = 0  # `answers` counts the responses in progress.
        self.closing = False  # While the proxy is closing, new requests get status 503.
        self._body_bytes = parse_bytes(options.body_max, "body_max")
        self.app = web.Application(client_max_size=self._body_bytes, middlewares=[self._let_in])
        self.app.cleanup_ctx.append(self._with_connections)
        for path in SCHEDULED:
            self.app.router.add_post(path, self._generate)
        for path in BROADCAST:
            # GET is included because some of SGLang's GET routes change the engine's state.
            for method in ("POST", "PUT", "DELETE", "GET"):
                self.app.router.add_route(method, path, self._broadcast)
        self.app.router.add_get("/v1/models", self._models)
        self.app.router.add_route("*", "/{path:.*}", self._pass_on)

    def figures(self) -> Iterator[Any]:
        """Returns the Prometheus metric families. The metrics thread calls this method."""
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
            # Connections are unlimited, so that requests queue at the engines and not in the proxy.
            connector=TCPConnector(limit=0, keepalive_timeout=KEPT_S),
            headers={"Via": self._via},
            cookie_jar=DummyCookieJar(),  # Cookies must not leak from one client to another.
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

    async def _generate(self, request: web.Request) -> web.StreamResponse:
        text, context = await request.read(), None

        def on_first_bytes(engine: Engine, first: bytes) -> None:
            if request.path == RESPONSES and (name := response_id(first)):
                self._remember(name, engine)

        try:
            try:
                context = await self._read(request, text, on_first_bytes)
            except (ValueError, RecursionError) as error:  # InvalidArgument is a ValueError.
                return error_answer(400, f"invalid request body: {error}")
            return await self._dispatcher.serve(context)
        except asyncio.CancelledError:  # The client disconnected, or the proxy is shutting down.
            answered = context is not None and context.answered
            self._figures.counts["abandoned"] += not (self.closing or answered)
            raise

    async def _read(
        self, request: web.Request, text: bytes, on_first_bytes: Callable[[Engine, bytes], None]
    ) -> RequestContext:
        """Builds a request's context. Raises ValueError or RecursionError for a malformed body."""
        body, failures = json.loads(text), FailedAttempts()
        if not isinstance(body, dict):
            raise InvalidArgument("it is not a JSON object")
        holding = await self._find_response_owner(request, body.get("previous_response_id"))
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

    def _remember(self, response: str, engine: Engine) -> None:
        self._responses[response] = engine
        if len(self._responses) > REMEMBERED_RESPONSES:
            self._responses.popitem(last=False)

    async def _find_response_owner(self, request: web.Request, response: object) -> list[Engine]:
        """Finds the engine that stores a response. Returns [engine], or [] if there is none."""
        if not response or not isinstance(response, str):
            return []
        if (known := self._responses.get(response)) is not None and known.listed:
            return [known]
        # The response may have been created through another conductor, so ask every engine.
        engines, path = self.fleet.engines, f"{RESPONSES}/{quote(response, safe='')}"
        asked = [each.endpoint.get(path, credentials_of(request)) for each in engines]
        answers = zip(engines, await asyncio.gather(*asked), strict=True)
        return [engine for engine, page in answers if page.status == 200][:1]

    async def _models(self, request: web.Request) -> web.StreamResponse:
        """Serves /v1/models by merging the lists of all engines.

        The lists are fetched for every request, so that the engines validate the client's API key.
        """
        pages = await self.fleet.list_models(forwarded(request))
        pages = [page for page in pages if page.status == 200]
        lists = [read_models(page.body) for page in pages]
        if not any(each is not None for each in lists):
            # No engine returned a model list. Let one engine answer, so the client sees its error.
            return await self._pass_on(request)
        cards = {name: card for each in lists for name, card in (each or {}).items()}
        joined = {"object": "list", "data": list(cards.values())}
        return web.json_response(joined, headers=shared_headers(pages[0]))

    async def _broadcast(self, request: web.Request) -> web.StreamResponse:
        return await broadcast(self.fleet, self._relay, request)

    async def _pass_on(self, request: web.Request) -> web.StreamResponse:
        """Forwards a request to the least busy eligible engine, without cache-aware routing."""
        body, failures = await request.read(), FailedAttempts()
        avoid = "decode" if request.path in PREFILL_ONLY else "prefill"
        while not failures.exhausted:
            able, recall_for = await self._eligible_engines(request, body)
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

    async def _eligible_engines(
        self, request: web.Request, body: bytes
    ) -> tuple[Sequence[Engine], str | None]:
        """Returns the engines that can serve a request, and the name of the requested model.

        A stored response can be served by only one engine. The result is then ([engine], None).
        """
        model = ""
        if request.path.startswith(f"{RESPONSES}/"):
            if holding := await self._find_response_owner(request, request.path.split("/")[3]):
                return holding, None
        elif request.path.startswith("/v1/models/"):
            model = request.path.removeprefix("/v1/models/")
        model = model_of(body) or model
        return await self.fleet.serving(model, credentials_of(request)), model
