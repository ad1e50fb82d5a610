"""Tracks the engines behind the proxy: their health, models and load. Runs on the event loop.

1. When `Discovery` lists an engine, a task starts to probe and scrape it.
2. When the engine leaves the list, it gets no new requests, but its open ones run to completion.
3. FORGET_S after its removal, an idle engine is forgotten, and its number can be reused.

The scheduler remembers an engine's cached prefixes until the engine restarts, or has been down or
unlisted for FORGET_S.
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

WATCH_S: Final = 2.0  # `WATCH_S` is the interval for health checks and for discovering engines.
# An engine's health checks are at least this far apart, even if many requests fail at once.
REPROBE_S: Final = 0.05
# An engine that has been down or removed for this long is assumed to have lost its prefix cache.
FORGET_S: Final = 300.0
# The conductor waits up to GREET_S seconds for the engines to say which models they serve.
GREET_S: Final = 1.0
# If clients ask for an unknown model, the conductor refetches /v1/models at most this often.
ASK_AGAIN_S: Final = 1.0
# If /v1/models needs an API key, the conductor borrows a client's key to fetch it this often.
LOCKED_S: Final = 10.0
# `LOGGED` has the level and message to log when an engine stalls, sleeps or goes down.
LOGGED: Final = {
    State.STALLED: ("warning", "engine gives no first tokens, others are asked"),
    State.ASLEEP: ("info", "engine sleeps, others are asked"),
    State.DOWN: ("warning", "engine is away"),
}


@dataclass(slots=True, eq=False)
class Engine:
    """Holds everything that the conductor knows about one engine.

    `number` identifies it to the scheduler. `models` is None until /v1/models has answered.
    """

    number: int
    url: str
    role: str
    endpoint: Endpoint
    health: Health = field(default_factory=Health)
    queue: Queue = field(default_factory=Queue)
    models: dict[str, dict[str, Any]] | None = None
    listed_s: float = -math.inf
    metrics: EngineMetrics = field(default_factory=EngineMetrics)
    # `sleep_pages` lists the HTTP routes that report whether the engine is asleep.
    sleep_pages: Sequence[str] = SLEEP_PAGES
    says_asleep: bool = False
    scrapes_begun: int = 0
    # `scrape_applied` is the sequence number of the newest metrics scrape that has finished.
    scrape_applied: int = 0
    # `sent_while_awake` counts the requests that were sent before the engine was last seen awake.
    sent_while_awake: int = 0
    # Setting `suspected` makes the conductor check the engine's health at once.
    suspected: asyncio.Event = field(default_factory=asyncio.Event)
    removed_s: float | None = None  # `removed_s` is when the engine left the configured list.
    passed_s: float = math.inf  # `passed_s` is when the engine last passed a health check.
    sent_s: float = -math.inf  # `sent_s` is when the conductor last sent the engine a request.
    # `generating_s` is when the engine's metrics last showed newly generated tokens.
    generating_s: float = -math.inf
    # `failed_handover_s` says when this engine's prefill last gave a decode engine no usable KV.
    # KV transfer failures are tracked per API route and per set of decode engine namespaces.
    failed_handover_s: dict[tuple[str, tuple[bytes, ...]], float] = field(default_factory=dict)
    # `warned_s` is when the conductor last logged a warning about this prefill engine.
    warned_s: float = -math.inf
    done: int = 0  # `done` is the number of requests that the engine has completed.
    failed: int = 0

    @property
    def listed(self) -> bool:
        """Returns whether the engine is still on the configured engine list."""
        return self.removed_s is None

    @property
    def identity(self) -> Identity | None:
        """Returns the engine's store namespace and node, or None if its metrics lack them."""
        return self.metrics.identity

    @property
    def readable(self) -> tuple[bytes, ...]:
        """Returns the ids of the namespaces that the engine loads KV from, or () if unknown."""
        return self.identity.readable if self.identity else ()

    def adapter_of(self, model: str) -> str:
        """Returns the base model if `model` is a LoRA adapter on this engine, or else ""."""
        return str((self.models or {}).get(model, {}).get("parent") or "")

    def tokens_max(self, model: str) -> int | None:
        """Returns the model's context length (prompt plus output), or None if it is not listed."""
        most = (self.models or {}).get(self.adapter_of(model) or model, {}).get("max_model_len")
        return most if type(most) is int else None


class Fleet:
    """Monitors the engines, and selects those that may receive a request.

    The metrics thread reads the `engines` list without a lock, so never modify that list in place.
    """

    def __init__(
        self, discovery: Discovery, conductor: Conductor, log: Log, clock: Callable[[], float]
    ) -> None:
        self._discovery, self._conductor, self._log, self._clock = discovery, conductor, log, clock
        self.engines: list[Engine] = []
        # A removed engine is remembered by URL for FORGET_S seconds, in case it is added again.
        self._known: dict[str, Engine] = {}
        # A removed engine keeps its monitoring task until its last request has ended.
        self._watched: dict[Engine, asyncio.Future[None]] = {}
        self._following: asyncio.Future[None] | None = None
        self._asking: asyncio.Future[Any] | None = None
        self._asked_s = -math.inf

    async def start(self, session: ClientSession) -> None:
        """Starts monitoring, and waits up to GREET_S for the first scrape of each engine."""
        self._update(await self._discovery.engines(), session, quiet=True)
        self._following = asyncio.ensure_future(self._follow(session))
        if scrapes := [asyncio.ensure_future(self.scrape(each)) for each in self.engines]:
            for late in (await asyncio.wait(scrapes, timeout=GREET_S))[1]:
                late.cancel()

    def close(self) -> None:
        """Cancels all monitoring tasks."""
        for task in (self._following, self._asking, *self._watched.values()):
            if task is not None:
                task.cancel()

    async def serving(self, model: str, credentials: Headers) -> list[Engine]:
        """Returns the engines that list `model` in /v1/models.

        If there are none, returns the engines whose models are unknown. As a last resort it returns
        all engines, because `model` may be a LoRA adapter that loads on demand.
        """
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
        """Returns the engine's current health state."""
        return engine.health.state(self._clock())

    def computes(self, engine: Engine) -> bool:
        """Returns whether the engine can be given a request.

        A stalled engine qualifies now and then, so that a request can test its recovery.
        """
        return self.state(engine).rank.up

    def untried(self, engines: Sequence[Engine], tried: Collection[Engine]) -> list[Engine]:
        """Returns the engines that have not been tried yet for this request.

        Sleeping engines are normally left out, because the request would hang there.
        """
        listed = [each for each in engines if each.listed]
        # During RL training all engines may be asleep. The request then waits at one of them.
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
        """Returns the healthiest engines, with the least busy first. Ties go to the engine that was
        used least recently.

        `avoid` is an engine role, such as "prefill". Engines with that role are a last resort.
        """

        def preference(engine: Engine) -> tuple[bool, bool, State, int]:
            # For a retry, prefer engines with few recent errors.
            errors = engine.health.errors if retried else 0
            state = self.state(engine)
            # A stalled engine gets an occasional request, to test whether it produces tokens again.
            # `trial=False` means that this request cannot show whether the engine produces tokens.
            rank = State.STALLED if state is State.ON_TRIAL and not trial else state.rank
            return not rank.up, engine.role == avoid, rank, errors

        preferences = {each: preference(each) for each in engines if each.listed}
        best = min(preferences.values(), default=None)
        chosen = [each for each, found in preferences.items() if found == best]
        return sorted(chosen, key=lambda each: (each.endpoint.running, each.sent_s))

    async def list_models(self, headers: Headers) -> list[Page]:
        """Fetches /v1/models from the engines.

        Engines that are down are normally skipped. Slow engines are asked, because they may have a
        model that no other engine has.
        """
        asked = self._reachable() or self.engines
        return await asyncio.gather(*(self._list(each, headers) for each in asked))

    def observe(self, engine: Engine, event: Event, reason: str = "") -> None:
        """Updates an engine's health after `event`. Logs if the engine stops or resumes serving."""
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
        """Makes the scheduler forget which prefixes the engine has cached."""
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
        # A removed engine may have had this number. Do not inherit its cached prefixes.
        self.forget_cache(engine)
        return engine

    async def _watch(self, engine: Engine) -> None:
        """Checks an engine's health and reads its metrics every WATCH_S seconds.

        A late response or a broken connection triggers the next check early.
        """
        # `usual_s` is how long this engine's /health normally takes, for example 1 s on SGLang.
        usual_s = 0.0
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
                # If the conductor itself is out of sockets or memory, the engine is not to blame.
                # An engine with an unusable IPv6 address makes the conductor seem out of ports.
                # If the engine has never passed a health check, blame it for every kind of error.
                if error.kind is not Failure.SHORTAGE or engine.passed_s == math.inf:
                    # The engine may restart with sleep mode enabled, so resume polling for sleep.
                    engine.sleep_pages = SLEEP_PAGES
                    self.observe(engine, Event.FAILED, str(error))
            except Exception as error:  # An uncaught error would end this monitoring task silently.
                self.observe(engine, Event.FAILED, f"its health cannot be asked for: {error!r}")
            else:
                self._on_probe_passed(engine)
            await asyncio.sleep(min(REPROBE_S, WATCH_S))
            woken = asyncio.ensure_future(engine.suspected.wait())
            try:
                await asyncio.wait([woken], timeout=max(0.0, WATCH_S - REPROBE_S))
            finally:
                woken.cancel()

    def _on_probe_passed(self, engine: Engine) -> None:
        now = self._clock()
        if self.state(engine) is State.DOWN and now - engine.passed_s > FORGET_S:
            self.forget_cache(engine)
        engine.passed_s = now
        self.observe(engine, Event.PROBE_PASSED)
        # Sleep reports are ignored while an engine is down, so apply the latest one now.
        if engine.says_asleep:
            self.observe(engine, Event.SLEEPS)
        if engine.queue.overdue(now):
            self.observe(engine, Event.NO_TOKENS)

    async def scrape(self, engine: Engine, credentials: Headers = ()) -> None:
        """Refreshes the engine's metrics, model list and sleep state.

        Calls can overlap. If a newer call finishes first, the older call discards its stale metrics
        and sleep state.
        """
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
            self._mark_asleep(engine)
        elif paused is not None:
            if engine.says_asleep:
                engine.queue.resumed(self._clock())
            engine.says_asleep, engine.sent_while_awake = False, sent
            self.observe(engine, Event.AWAKE)

    async def _paused(self, engine: Engine) -> bool | None:
        """Returns whether the engine reports being asleep or paused, or None if that is unknown."""
        paths = engine.sleep_pages
        pages = dict(
            zip(paths, await asyncio.gather(*map(engine.endpoint.get, paths)), strict=True)
        )
        silent = [path for path, page in pages.items() if not 0 < page.status < 500]
        said = {path: read_sleep_page(path, page.body) for path, page in pages.items()}
        # Stop polling unsupported routes, to keep 404 errors out of the engine's log.
        engine.sleep_pages = [path for path in paths if path in silent or said[path] is not None]
        return True if any(said.values()) else None if silent else False

    def _mark_asleep(self, engine: Engine) -> None:
        """Marks an engine as asleep, and moves its stuck requests to other engines if possible."""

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
