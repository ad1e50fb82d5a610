"""The engines behind the proxy: who is there, who is well, what each serves, and how busy it is.

Life of an engine: named by `Discovery` → watched → no longer named: it gets no more requests, and
its running answers end as they would have. Threads: the event loop's.
"""

from __future__ import annotations

import asyncio
import itertools
import math
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

from aiohttp import ClientSession

from kvstore.conductor.conductor import Conductor
from kvstore.conductor.discovery import Discovery
from kvstore.conductor.endpoint import TOKENIZE_S, Endpoint, Headers, Page
from kvstore.conductor.health import Health, fittest
from kvstore.conductor.queues import Queue
from kvstore.conductor.told import Identity, read_metrics, read_models
from kvstore.log import Log

WATCH_S: Final = 2.0  # between two looks at an engine, and at the list of them
GREET_S: Final = 1.0  # the start, or a request, waits no longer for what engines tell
ASK_AGAIN_S: Final = 1.0  # between two questions for models on behalf of clients
LOCKED_S: Final = 10.0  # a list of models that needs a client's key is kept so long


@dataclass(slots=True, eq=False)
class Engine:
    """`number`: the scheduler's. `models`: None until it has listed them."""

    number: int
    url: str
    role: str
    endpoint: Endpoint
    health: Health = field(default_factory=Health)
    queue: Queue = field(default_factory=Queue)
    models: dict[str, dict[str, Any]] | None = None
    listed_s: float = -math.inf
    identity: Identity | None = None
    listed: bool = True  # false once it is removed
    # When its last prefill was in vain, by the request's path and the decode engine's namespace.
    mute_s: dict[tuple[str, bytes | None], float] = field(default_factory=dict)
    warned_s: float = -math.inf  # when the log last said that its prefills are of no use
    generated: float = math.inf  # tokens, by its own count
    generating_s: float = -math.inf  # when that was last seen to have risen
    done: int = 0  # requests
    failed: int = 0

    @property
    def namespace(self) -> bytes | None:
        """None if it has not said; empty if it shares no blocks."""
        return self.identity.namespace if self.identity else None

    def adapter_of(self, model: str) -> str:
        """The model that this one adapts here; empty if it is none's adapter."""
        return str((self.models or {}).get(model, {}).get("parent") or "")

    def tokens_max(self, model: str) -> int | None:
        """Of a prompt and its answer together, if the model's card says."""
        most = (self.models or {}).get(self.adapter_of(model) or model, {}).get("max_model_len")
        return most if type(most) is int else None


class Fleet:
    """`engines` is replaced, never changed, so that the metrics' thread may read it."""

    def __init__(
        self, discovery: Discovery, conductor: Conductor, log: Log, clock: Callable[[], float]
    ) -> None:
        self._discovery, self._conductor, self._log, self._clock = discovery, conductor, log, clock
        self.engines: list[Engine] = []
        self._watched: dict[Engine, asyncio.Future[None]] = {}  # the removed too, while they work
        self._following: asyncio.Future[None] | None = None
        self._asking: asyncio.Future[Any] | None = None
        self._asked_s = -math.inf

    async def start(self, session: ClientSession) -> None:
        """Returns when the engines that are quick to answer have told of themselves."""
        self._update(await self._discovery.engines(), session, quiet=True)
        self._following = asyncio.ensure_future(self._follow(session))
        if surveys := [asyncio.ensure_future(self._survey(each)) for each in self.engines]:
            for late in (await asyncio.wait(surveys, timeout=GREET_S))[1]:
                late.cancel()

    def close(self) -> None:
        """Nobody is watched any more."""
        for task in (self._following, self._asking, *self._watched.values()):
            if task is not None:
                task.cancel()

    # ---- who may get a request

    async def serving(self, model: str, credentials: Headers) -> list[Engine]:
        """Those that list the model. If none does, those whose list is not known, or else all: an
        engine may load an adapter when it is asked for, and says best why it cannot."""
        now = self._clock()
        known = any(model in (each.models or ()) for each in self.engines)
        locked = any(
            now - each.listed_s > LOCKED_S and not each.health.away for each in self.engines
        )
        if model and (not known or (locked and credentials)):
            if now - self._asked_s > ASK_AGAIN_S:
                self._asked_s = now
                self._asking = asyncio.ensure_future(self.list_models(credentials))
            if not known and self._asking is not None:
                await asyncio.wait([self._asking], timeout=GREET_S)
        listing = [each for each in self.engines if model in (each.models or ())]
        unknown = [each for each in self.engines if each.models is None and not each.health.away]
        return (listing or unknown or self.engines) if model else self.engines

    def present(self, engines: Sequence[Engine], without: Collection[Engine] = ()) -> list[Engine]:
        """Of these the ones that are not away, or all if each is. The one with the fewest requests
        is first, and of idle ones the one that was used longest ago."""
        left = [each for each in engines if each.listed and each not in without]
        left.sort(key=lambda each: (each.endpoint.running, each.health.sent_s))
        healths = [each.health for each in left]
        return [left[i] for i in fittest(healths, self._clock(), bool(without))]

    async def list_models(self, headers: Headers) -> list[Page]:
        """Asks all that are not away, also slow ones, which may be a model's only engine."""
        there = [each for each in self.engines if not each.health.away] or self.engines
        return await asyncio.gather(*(self._list(each, headers) for each in there))

    # ---- what becomes of them

    def away(self, engine: Engine, reason: str) -> None:
        """It does not answer: the others are asked. After a restart it is empty."""
        if engine.health.failed(self._clock()):
            self._conductor.prefixes.forget(engine.number)
            self._log.write("warning", "engine is away", {"engine": engine.url, "reason": reason})

    def back(self, engine: Engine) -> None:
        """Tells the log."""
        self._log.write("info", "engine is back", {"engine": engine.url})

    def look_for_silence(self, engine: Engine) -> None:
        """Sets it aside if it gives no first tokens."""
        now = self._clock()
        if engine.health.silent(now, engine.queue.overdue(now)):
            fields = {"engine": engine.url}
            self._log.write("warning", "engine gives no first tokens, others are asked", fields)

    async def _follow(self, session: ClientSession) -> None:
        while True:
            await asyncio.sleep(WATCH_S)
            self._update(await self._discovery.engines(), session)

    def _update(self, roles: dict[str, str], session: ClientSession, quiet: bool = False) -> None:
        for engine in [each for each in self._watched if not each.listed]:
            if not engine.endpoint.running and not engine.queue.flights:
                self._watched.pop(engine).cancel()
        known = {engine.url: engine for engine in self.engines}
        for url in known.keys() - roles.keys():
            known[url].listed = False
            self._log.write("info", "engine removed", {"engine": url})
        for url, role in roles.items():
            if url not in known:
                taken = {each.number for each in self._watched}
                number = next(i for i in itertools.count() if i not in taken)
                self._conductor.make_room(number)
                self._conductor.prefixes.forget(number)
                known[url] = Engine(number, url, role, Endpoint(url, session))
                self._watched[known[url]] = asyncio.ensure_future(self._watch(known[url]))
                if not quiet:
                    self._log.write("info", "engine added", {"engine": url, "role": role})
            elif known[url].role != role:
                known[url].role = role
                self._log.write("info", "engine has another role", {"engine": url, "role": role})
        self.engines = [known[url] for url in roles]

    async def _watch(self, engine: Engine) -> None:
        """An engine that is away gets no requests until it says that it is well. While it takes its
        time to say so, others are preferred."""
        loop, slow_s = asyncio.get_running_loop(), 0.0
        while True:
            # SGLang's health check computes, and always takes a second.
            began_s, soon = loop.time(), loop.call_later(TOKENIZE_S + slow_s, engine.health.late)
            try:
                trouble = await engine.endpoint.look()
                soon.cancel()
                if not trouble:
                    slow_s = min(loop.time() - began_s, TOKENIZE_S)
                    await self._survey(engine)
            except Exception as error:  # nobody else would hear of it
                trouble = f"its health cannot be asked for: {error!r}"
            finally:
                soon.cancel()
            if trouble:
                self.away(engine, trouble)
            elif engine.health.recovered(self._clock()):
                self.back(engine)
            self.look_for_silence(engine)
            await asyncio.sleep(WATCH_S)

    async def _survey(self, engine: Engine) -> None:
        """Reads what it tells of itself."""
        ours, asked_s = engine.endpoint.running, self._clock()
        page, _ = await asyncio.gather(engine.endpoint.get("/metrics"), self._list(engine, ()))
        told = read_metrics(page.body if page.status == 200 else b"")
        ours = max(ours, engine.endpoint.running) + (engine.health.sent_s > asked_s)
        engine.queue.report(told.running, told.waiting, ours)
        if page.status:
            engine.identity = told.identity
            if told.generated > engine.generated:
                engine.generating_s = self._clock()
            engine.generated = told.generated

    async def _list(self, engine: Engine, headers: Headers) -> Page:
        page = await engine.endpoint.get("/v1/models", headers)
        if page.status == 200:
            engine.models, engine.listed_s = read_models(page.body), self._clock()
            owners = [card.get("owned_by") for card in (engine.models or {}).values()]
            engine.endpoint.computes_health = "sglang" in owners
        return page
