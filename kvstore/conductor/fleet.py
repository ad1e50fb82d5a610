"""The engines behind the proxy: who is there, who is well, what each serves, and how busy it is.

Life of an engine: named by `Discovery` → watched → no longer named: it gets no more requests, and
its running answers end as they would have. The routing memory keeps an engine's prefixes until it
restarts, or has been down or unnamed for FORGET_S. Threads: the event loop's.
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
from kvstore.conductor.endpoint import TOKENIZE_S, Endpoint, EngineFailed, Failure, Headers, Page
from kvstore.conductor.health import Event, Health, State
from kvstore.conductor.queues import Queue
from kvstore.conductor.scrape import (
    SLEEP_PAGES,
    EngineMetrics,
    Identity,
    read_metrics,
    read_models,
    read_sleep_page,
)
from kvstore.daemon.log import Log

WATCH_S: Final = 2.0  # between two probes of an engine, and two readings of the list of them
REPROBE_S: Final = 0.05  # A suspect engine is probed again after so long.
FORGET_S: Final = 300.0  # An engine that was away for longer is taken to have an empty cache.
GREET_S: Final = 1.0  # The start, or a request, waits no longer for the engines' pages.
ASK_AGAIN_S: Final = 1.0  # between two questions for models on behalf of clients
LOCKED_S: Final = 10.0  # a list of models that needs a client's key is kept so long
# What the log says when an engine enters a state in which it does not compute.
LOGGED: Final = {
    State.STALLED: ("warning", "engine gives no first tokens, others are asked"),
    State.ASLEEP: ("info", "engine sleeps, others are asked"),
    State.DOWN: ("warning", "engine is away"),
}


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
    metrics: EngineMetrics = field(default_factory=EngineMetrics)  # the latest that it has given
    sleep_pages: Sequence[str] = SLEEP_PAGES  # those that it may have
    says_asleep: bool = False
    scrapes_begun: int = 0
    scrape_applied: int = 0  # One that began before it is out of date.
    sent_while_awake: int = 0  # The requests before this number went there while it was awake.
    suspected: asyncio.Event = field(default_factory=asyncio.Event)  # hastens its next probe
    removed_s: float | None = None  # when it was taken off the list
    passed_s: float = math.inf  # when it last passed a probe
    sent_s: float = -math.inf  # when it last got a request
    generating_s: float = -math.inf  # when its count of tokens was last seen to have risen
    # When its last prefill was in vain, by the request's path and the decode engine's namespaces.
    failed_handover_s: dict[tuple[str, tuple[bytes, ...]], float] = field(default_factory=dict)
    warned_s: float = -math.inf  # when the log last said that its prefills are of no use
    done: int = 0  # requests
    failed: int = 0

    @property
    def listed(self) -> bool:
        """Whether it is on the list of engines."""
        return self.removed_s is None

    @property
    def identity(self) -> Identity | None:
        """Where its blocks are, if it has said."""
        return self.metrics.identity

    @property
    def readable(self) -> tuple[bytes, ...]:
        """The namespaces that it loads from, as `Identity` has them; none if it has not said."""
        return self.identity.readable if self.identity else ()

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
        self._known: dict[str, Engine] = {}  # by URL; the removed too, for FORGET_S
        self._watched: dict[Engine, asyncio.Future[None]] = {}  # the removed too, while they work
        self._following: asyncio.Future[None] | None = None
        self._asking: asyncio.Future[Any] | None = None
        self._asked_s = -math.inf

    async def start(self, session: ClientSession) -> None:
        """Returns when the engines that are quick to answer have been scraped."""
        self._update(await self._discovery.engines(), session, quiet=True)
        self._following = asyncio.ensure_future(self._follow(session))
        if scrapes := [asyncio.ensure_future(self.scrape(each)) for each in self.engines]:
            for late in (await asyncio.wait(scrapes, timeout=GREET_S))[1]:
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
        locked = any(now - each.listed_s > LOCKED_S for each in self._reachable())
        if model and (not known or (locked and credentials)):
            if now - self._asked_s > ASK_AGAIN_S:
                self._asked_s = now
                self._asking = asyncio.ensure_future(self.list_models(credentials))
            if not known and self._asking is not None:
                await asyncio.wait([self._asking], timeout=GREET_S)
        return self._known_to_serve(model)

    def _known_to_serve(self, model: str) -> list[Engine]:
        listing = [each for each in self.engines if model in (each.models or ())]
        unknown = [each for each in self._reachable() if each.models is None]
        return (listing or unknown or self.engines) if model else self.engines

    def _reachable(self) -> list[Engine]:
        return [each for each in self.engines if self.state(each) is not State.DOWN]

    def state(self, engine: Engine) -> State:
        """Its health now."""
        return engine.health.state(self._clock())

    def computes(self, engine: Engine) -> bool:
        """Whether a request there is expected to be computed, or to show that it would be."""
        return self.state(engine).rank.up

    def untried(self, engines: Sequence[Engine], tried: Collection[Engine]) -> list[Engine]:
        """Those that a request can still go to. It waits at a sleeping engine only if none is
        awake, as when a trainer has paused them all; else the client gets the others' answer."""
        listed = [each for each in engines if each.listed]
        if any(map(self.computes, listed)):
            listed = [each for each in listed if self.state(each) is not State.ASLEEP]
        return [each for each in listed if each not in tried]

    def choose(
        self,
        engines: Sequence[Engine],
        *,
        avoid: str = "",
        retried: bool = False,
        trial: bool = True,
    ) -> list[Engine]:
        """The engines in the best state. The one with the fewest requests is first, and of idle
        ones the one that was used longest ago. Those with the role `avoid` count only if no other
        computes. A request that was `retried` after an error goes where the fewest have failed.
        A request whose first token is not observed is no `trial` of a stalled engine."""

        def preference(engine: Engine) -> tuple[bool, bool, State, int]:
            errors = engine.health.errors if retried else 0
            state = self.state(engine)
            rank = State.STALLED if state is State.ON_TRIAL and not trial else state.rank
            return not rank.up, engine.role == avoid, rank, errors

        preferences = {each: preference(each) for each in engines if each.listed}
        best = min(preferences.values(), default=None)
        chosen = [each for each, found in preferences.items() if found == best]
        return sorted(chosen, key=lambda each: (each.endpoint.running, each.sent_s))

    async def list_models(self, headers: Headers) -> list[Page]:
        """Asks all that are not down, also slow ones, which may be a model's only engine."""
        asked = self._reachable() or self.engines
        return await asyncio.gather(*(self._list(each, headers) for each in asked))

    # ---- what becomes of them

    def observe(self, engine: Engine, event: Event, reason: str = "") -> None:
        """Gives an event to the engine's health, and logs a change that operators should know."""
        now = self._clock()
        before = engine.health.state(now)
        engine.health.observe(event, now)
        after, fields = engine.health.state(now), {"engine": engine.url}
        if event is Event.SENT:
            engine.sent_s = now
        elif after is not before and after in LOGGED:
            self._log.write(*LOGGED[after], fields | ({"reason": reason} if reason else {}))
        elif after.up and not before.up:
            self._log.write("info", "engine is back", fields)
        elif after is State.SUSPECT:
            engine.suspected.set()

    def forget_cache(self, engine: Engine) -> None:
        """Drops the engine's prefixes from the routing memory."""
        self._conductor.prefixes.forget(engine.number)

    async def _follow(self, session: ClientSession) -> None:
        while True:
            await asyncio.sleep(WATCH_S)
            self._update(await self._discovery.engines(), session)

    def _update(self, roles: dict[str, str], session: ClientSession, quiet: bool = False) -> None:
        now = self._clock()
        for engine in self.engines:
            if engine.url not in roles:
                engine.removed_s = now
                self._log.write("info", "engine removed", {"engine": engine.url})
        for engine in list(self._known.values()):
            if engine.removed_s is None or engine.endpoint.running or engine.queue.flights:
                continue
            if engine in self._watched:
                self._watched.pop(engine).cancel()
            if now - engine.removed_s > FORGET_S:
                del self._known[engine.url]
        for url, role in roles.items():
            added = url not in self._known or not self._known[url].listed
            engine = self._known.get(url) or self._create(url, role, session)
            if added and not quiet:
                self._log.write("info", "engine added", {"engine": url, "role": role})
            elif engine.role != role:
                self._log.write("info", "engine has another role", {"engine": url, "role": role})
            engine.role, engine.removed_s = role, None
            if engine not in self._watched:
                self._watched[engine] = asyncio.ensure_future(self._watch(engine))
        self.engines = [self._known[url] for url in roles]

    def _create(self, url: str, role: str, session: ClientSession) -> Engine:
        taken = {each.number for each in self._known.values()}
        number = next(i for i in itertools.count() if i not in taken)
        self._conductor.make_room(number)
        engine = self._known[url] = Engine(number, url, role, Endpoint(url, session))
        self.forget_cache(engine)  # An earlier engine may have had its number.
        return engine

    async def _watch(self, engine: Engine) -> None:
        """Probes and scrapes it every WATCH_S, and sooner when it becomes suspect."""
        usual_s = 0.0  # SGLang's health check computes, and always takes a second.
        while True:
            engine.suspected.clear()
            began_s = self._clock()
            try:
                await engine.endpoint.probe(
                    TOKENIZE_S + usual_s, lambda: self.observe(engine, Event.NO_ANSWER)
                )
                usual_s = min(self._clock() - began_s, TOKENIZE_S)
                await self.scrape(engine)
            except EngineFailed as error:
                # An address of a family that this host lacks fails as a lack of ports does.
                if error.kind is not Failure.SHORTAGE or engine.passed_s == math.inf:
                    engine.sleep_pages = SLEEP_PAGES  # It may come back with other flags.
                    self.observe(engine, Event.FAILED, str(error))
            except Exception as error:  # Nobody else would hear of it.
                self.observe(engine, Event.FAILED, f"its health cannot be asked for: {error!r}")
            else:
                self._passed(engine)
            await asyncio.sleep(min(REPROBE_S, WATCH_S))
            woken = asyncio.ensure_future(engine.suspected.wait())
            try:
                await asyncio.wait([woken], timeout=max(0.0, WATCH_S - REPROBE_S))
            finally:
                woken.cancel()

    def _passed(self, engine: Engine) -> None:
        now = self._clock()
        if self.state(engine) is State.DOWN and now - engine.passed_s > FORGET_S:
            self.forget_cache(engine)
        engine.passed_s = now
        self.observe(engine, Event.PROBE_PASSED)
        if engine.says_asleep:  # It may have been down until now.
            self.observe(engine, Event.SLEEPS)
        if engine.queue.overdue(now):
            self.observe(engine, Event.NO_TOKENS)

    async def scrape(self, engine: Engine, credentials: Headers = ()) -> None:
        """Reads its metrics, its models, and whether it sleeps."""
        running, sent = engine.endpoint.running, engine.endpoint.sent
        number = engine.scrapes_begun = engine.scrapes_begun + 1
        page, paused, _ = await asyncio.gather(
            engine.endpoint.get("/metrics"), self._paused(engine), self._list(engine, credentials)
        )
        if number < engine.scrape_applied:
            return
        engine.scrape_applied = number
        metrics = read_metrics(page.body if page.status == 200 else b"")
        ours = max(running, engine.endpoint.running) + (engine.endpoint.sent > sent)
        engine.queue.report(metrics.running, metrics.waiting, ours)
        if 0 < page.status < 500:
            if metrics.restarted_since(engine.metrics):
                engine.sleep_pages = SLEEP_PAGES
                self.forget_cache(engine)
            elif metrics.generated_since(engine.metrics):
                engine.generating_s = self._clock()
            engine.metrics = metrics
        if paused or engine.metrics.asleep:
            self._sleeps(engine)
        elif paused is not None:
            if engine.says_asleep:
                engine.queue.resumed(self._clock())
            engine.says_asleep, engine.sent_while_awake = False, sent
            self.observe(engine, Event.AWAKE)

    async def _paused(self, engine: Engine) -> bool | None:
        """What its SLEEP_PAGES say, or None if one has not answered. A page that it lacks is not
        asked for again, since that would fill its log."""
        paths = engine.sleep_pages
        pages = dict(
            zip(paths, await asyncio.gather(*map(engine.endpoint.get, paths)), strict=True)
        )
        silent = [path for path, page in pages.items() if not 0 < page.status < 500]
        said = {path: read_sleep_page(path, page.body) for path, page in pages.items()}
        engine.sleep_pages = [path for path in paths if path in silent or said[path] is not None]
        return True if any(said.values()) else None if silent else False

    def _sleeps(self, engine: Engine) -> None:
        """Requests that may have come after it fell asleep fail over, if an engine that is awake
        can serve them. Any other would only be sent to it again."""

        def served_elsewhere(model: str) -> bool:
            return any(self.state(each) is State.HEALTHY for each in self._known_to_serve(model))

        engine.says_asleep = True
        self.observe(engine, Event.SLEEPS)
        engine.endpoint.recall(engine.sent_while_awake, served_elsewhere)

    async def _list(self, engine: Engine, headers: Headers) -> Page:
        page = await engine.endpoint.get("/v1/models", headers)
        if page.status == 200:
            engine.models, engine.listed_s = read_models(page.body), self._clock()
            owners = [card.get("owned_by") for card in (engine.models or {}).values()]
            engine.endpoint.computes_health = "sglang" in owners
        return page
