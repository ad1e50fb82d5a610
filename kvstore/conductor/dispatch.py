"""Takes a prompt to its engines, as the scheduler decides.

    Conductor.arrive → 429
                     → one engine computes and decodes ───────────────────────────→ the stream
                     → a prefill engine computes, and saves to the decode engine's node;
                       the decode engine is given what it has announced ──────────→ the stream

When an engine fails, the scheduler decides again without it. A prompt that is computed is not
computed again, and where one pool has no engine left the other does both.
"""

from __future__ import annotations

import asyncio
import json
import math
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from typing import Final

from aiohttp import web

from kvstore.conductor import bodies
from kvstore.conductor.admission import hopeless
from kvstore.conductor.conductor import Conductor, Decision, Outlook
from kvstore.conductor.endpoint import EngineFailed, Headers
from kvstore.conductor.figures import Figures
from kvstore.conductor.fleet import Engine, Fleet
from kvstore.conductor.holders import Holders
from kvstore.conductor.learn import Learner
from kvstore.conductor.options import ServeOptions
from kvstore.conductor.prompts import Asked
from kvstore.conductor.queues import Flight
from kvstore.conductor.relay import Losses, Relay, error_answer
from kvstore.log import Log

MUTE_S: Final = 10.0  # between two tries of a prefill engine that hands no KV over
WARN_S: Final = 600.0  # between two lines of the log about one prefill engine


@dataclass(slots=True)
class Trip:
    """One request. `began`: is told who answers, with the first bytes. `able`: the engines that
    may serve it now."""

    request: web.Request
    text: bytes
    asked: Asked
    losses: Losses
    began: Callable[[Engine, bytes], None]
    able: Callable[[], Awaitable[Sequence[Engine]]]
    tries: int = 0
    prefiller: Engine | None = None  # who was asked for the prompt alone, and has answered
    turned_down: int = 0  # the status of its answer, if that was an error
    params: bodies.Body | None = None  # what it has announced
    computed: int = 0  # tokens, by it
    answered: bool = False  # a first token has come


class Dispatcher:
    """`holders`: set once there is a master to ask."""

    def __init__(
        self,
        options: ServeOptions,
        conductor: Conductor,
        fleet: Fleet,
        relay: Relay,
        figures: Figures,
        log: Log,
        clock: Callable[[], float],
    ) -> None:
        self._options, self._conductor, self._fleet, self._relay = options, conductor, fleet, relay
        self._figures, self._log, self._clock = figures, log, clock
        self._learners = defaultdict[str, Learner](lambda: Learner(options.cost))  # by model
        self.holders: Holders | None = None
        if why := self._hopeless("", 1):
            log.write("warning", f"each request will be refused: {why}", {})

    async def serve(self, trip: Trip) -> web.StreamResponse:
        """The client's answer."""
        try:
            while not trip.losses.final and (outlook := self._outlook(trip)) is not None:
                asked = trip.asked
                decision = self._conductor.arrive(
                    self._clock(), len(asked.tokens), asked.keys, outlook
                )
                engines = {each.number: each for each in asked.engines if each.listed}
                self._explain(decision, engines, len(asked.tokens))
                if decision.refused is not None:
                    return self._refuse(trip, decision, decision.refused)
                self._figures.counts["retried"] += trip.tries > 0
                trip.tries += 1
                first, last = engines[decision.route.instance], engines[decision.decode]
                if (answer := await self._carry_out(trip, decision, first, last)) is not None:
                    return answer
                trip.asked = replace(asked, engines=await trip.able())  # new ones may have come
            return self._relay.give_up(trip.request, trip.losses)
        finally:
            if not trip.answered:
                self._figures.more["wasted_tokens"] += trip.computed

    # ---- deciding

    def _outlook(self, trip: Trip) -> Outlook | None:
        """None if no engine is left."""
        asked, now, size = trip.asked, self._clock(), self._options.block_tokens
        prefill, decode = self._pools(trip)
        if not prefill:
            return None
        learner, engines = self._learners[asked.base], [*prefill, *decode]
        cost, usual_s = learner.cost(), learner.usual_prefill_s
        held = {
            each.number: asked.held.beside[each.identity] // size
            for each in engines
            if each.identity in asked.held.beside
        }
        if trip.params is not None:  # whoever decodes will find it
            held = {each.number: len(asked.keys) for each in engines}
        # Idle engines take what they can: else a model that errs would never hear of it.
        busy = any(each.queue.flights or each.queue.others_running for each in engines)
        judged = not trip.tries and (busy or bool(self._hopeless(asked.base, len(asked.tokens))))
        return Outlook(
            prefill=[each.number for each in prefill],
            decode=[each.number for each in decode],
            queues_s={each.number: each.queue.wait_s(now, cost, usual_s) for each in engines},
            cost=cost,
            others={each.number: each.queue.others_running for each in engines},
            held=held,
            stored=asked.held.anywhere // size,
            handover_s=learner.handover_s(len(asked.tokens)) if decode else 0.0,
            decode_s=learner.decode_s(),
            judge_ttft=judged and learner.knows_ttft,
            judge_tbt=judged and learner.knows_tbt,
            compared=self._options.explain is not None,
        )

    def _pools(self, trip: Trip) -> tuple[list[Engine], list[Engine]]:
        """Who may compute the prompt, and who may decode for them."""
        engines, lost = trip.asked.engines, trip.losses.engines
        prefill = self._fleet.present([e for e in engines if e.role == "prefill"], lost)
        decode = self._fleet.present([e for e in engines if e.role != "prefill"], lost)
        if not prefill or not decode:
            return prefill or decode, []
        now = self._clock()
        no_prefill, no_decode = (any(p[0].health.doubts(now)[:2]) for p in (prefill, decode))
        if no_decode and not no_prefill:
            return prefill, []
        if no_prefill or trip.prefiller is not None or not trip.asked.splittable:
            return decode, []

        def feeding(taker: Engine) -> list[Engine]:
            way = trip.request.path, taker.namespace
            return [each for each in prefill if now - each.mute_s.get(way, -math.inf) >= MUTE_S]

        if all(feeding(each) == prefill for each in decode):
            return prefill, decode
        # A prompt is computed twice by a pair that hands no KV over, so that is seldom tried.
        alike = [each for each in decode if each.namespace == decode[0].namespace]
        return (feeders, alike) if (feeders := feeding(alike[0])) else (alike, [])

    def _hopeless(self, model: str, tokens: int, cached: int = 0) -> str:
        """Only by a cost model that the operator gave, and while experience agrees."""
        given, objectives = self._options.cost, self._conductor.options.objectives
        if given is None or self._options.admission == "none":
            return ""
        learned = self._learners[model].cost()
        return hopeless(objectives, given, tokens, cached) and hopeless(
            objectives, learned, tokens, cached
        )

    def _refuse(self, trip: Trip, decision: Decision, why: str) -> web.Response:
        self._figures.counts["refused"] += 1
        tokens = len(trip.asked.tokens)
        if never := self._hopeless(trip.asked.base, tokens, self._cached(decision, tokens)):
            return error_answer(400, never, {"x-should-retry": "false"})
        wait_s = decision.ttft_s - self._conductor.options.objectives.ttft_s
        return error_answer(429, f"overloaded ({why})", {"Retry-After": str(max(1, round(wait_s)))})

    def _cached(self, decision: Decision, tokens: int) -> int:
        return min(tokens, decision.route.cached_blocks * self._options.block_tokens)

    # ---- carrying out

    async def _carry_out(
        self, trip: Trip, decision: Decision, first: Engine, last: Engine
    ) -> web.StreamResponse | None:
        """None if an engine has failed or gone."""
        tokens, began_s, engine = len(trip.asked.tokens), self._clock(), first
        decodes = refused = False
        try:
            self._replicate(trip, decision, first)
            if decision.split:
                await self._prefill(trip, decision, first, last)
                if not last.listed or last.health.doubts(self._clock())[0]:  # since it was chosen
                    return None
            if why := self._conductor.prefilled(decision, tokens):
                refused = True
                return self._refuse(trip, decision, why)
            decodes, engine = True, last
            return await self._decode(trip, decision, last, began_s)
        except EngineFailed as error:
            self._relay.lose(trip.losses, engine, error)
            return None
        finally:
            if decodes:
                self._conductor.finished(decision, tokens)
            elif not refused:
                self._conductor.given_up(decision)

    def _replicate(self, trip: Trip, decision: Decision, engine: Engine) -> None:
        """Algorithm 1 wants the prefix at this engine; the master's nodes copy what they have."""
        held = trip.asked.held
        if decision.route.source is None or self.holders is None or engine.identity is None:
            return
        if held.beside.get(engine.identity, held.anywhere) < held.anywhere:
            self.holders.replicate(engine.identity, trip.asked.tokens[: held.anywhere])

    async def _prefill(self, trip: Trip, decision: Decision, engine: Engine, last: Engine) -> None:
        """If the engine turns the request down, the decode engine gets it as it came, and says
        itself what is wrong with it."""
        node = ""
        if last.identity is not None:
            node = self.holders.node_of(last.identity) if self.holders else last.identity.node
        body = bodies.for_prefill(trip.request.path, json.loads(trip.text), node)
        with self._flying(trip, decision, engine, timed=True) as flight:
            page = await self._relay.fetch(trip.request, body, engine)
            trip.prefiller = engine
            if page.status >= 400:
                trip.turned_down = page.status
                self._relay.say(f"{engine.url} answers with status {page.status}")
                return
            trip.params = bodies.announced(page.body)
            cached = (trip.params or {}).get("remote_prefill_cached_tokens")
            if isinstance(cached, int) and 0 <= cached <= flight.tokens:
                flight.cached, flight.copied = cached, min(flight.copied, cached)
            self._first_token(trip, engine, flight)
        trip.computed = flight.tokens - flight.cached
        self._figures.more["disaggregated"] += 1
        if why := bodies.why_useless(trip.params, last.namespace):
            engine.mute_s[trip.request.path, last.namespace] = self._clock()
            self._warn(engine, f"a prefill engine hands no KV over, and is seldom asked: {why}")

    def _warn(self, engine: Engine, message: str) -> None:
        """From outside it only looks as if the decode engines were slow."""
        if self._clock() - engine.warned_s >= WARN_S:
            engine.warned_s = self._clock()
            self._log.write("warning", message, {"engine": engine.url})

    async def _decode(
        self, trip: Trip, decision: Decision, engine: Engine, began_s: float
    ) -> web.StreamResponse:
        asked, end = trip.asked, b""
        body = trip.text if trip.params is None else bodies.for_decode(trip.text, trip.params)

        def heard(piece: bytes) -> None:
            nonlocal end
            if not trip.answered:
                trip.answered = True
                trip.began(engine, piece)
                if trip.turned_down and trip.prefiller is not None:
                    said = f"a prefill engine answers {trip.turned_down} to a request"
                    self._warn(trip.prefiller, f"{said} that a decode engine takes")
            if flight.first_s is None:
                if not bodies.past_greeting(piece):  # of a background response
                    return
                self._first_token(trip, engine, flight)
                self._figures.tokens["prompt"] += flight.tokens
                self._figures.tokens["cached"] += self._cached(decision, flight.tokens)
                if flight.timed:
                    self._figures.first_token(self._clock() - began_s, decision.ttft_s)
            else:
                engine.queue.streamed(self._clock(), flight, piece.count(b"\n\n"))
            if not flight.timed:
                end = (end + piece)[-4096:]

        with self._flying(trip, decision, engine, timed=asked.timed) as flight:
            headers = self._named(trip, decision, engine)
            answer = await self._relay.ask(trip.request, body, engine, heard, headers)
            flight.generated = bodies.generated_tokens(end)
            return answer

    @contextmanager
    def _flying(
        self, trip: Trip, decision: Decision, engine: Engine, *, timed: bool
    ) -> Iterator[Flight]:
        """While the request is at this engine."""
        now, tokens, handed = self._clock(), len(trip.asked.tokens), trip.params is not None
        flight = Flight(
            learner=self._learners[trip.asked.base],
            tokens=tokens,
            cached=self._cached(decision, tokens),
            copied=decision.route.copied_blocks * self._options.block_tokens,
            sent_s=now,
            due_s=now + (decision.outlook.handover_s if handed else decision.route.ttft_s),
            timed=timed,
            handed=handed,
        )
        engine.health.sent(now)
        engine.queue.add(flight)
        try:
            yield flight
        except asyncio.CancelledError:  # the client has left
            if self._waited_in_vain(trip, decision, engine, flight):
                engine.health.left()
                self._fleet.look_for_silence(engine)
            raise
        finally:
            engine.queue.ended(self._clock(), flight)
            if flight.first_s is None and engine.number == decision.route.instance:
                # The scheduler has counted on it to compute the prompt.
                self._conductor.evicted(engine.number, trip.asked.keys[decision.known_blocks :])

    def _waited_in_vain(
        self, trip: Trip, decision: Decision, engine: Engine, flight: Flight
    ) -> bool:
        """Whether a client that leaves now speaks against the engine. An answer that is not
        streamed is due only with its last token."""
        due_s, view = flight.due_s, decision.outlook
        if not flight.timed:
            if engine.generating_s > flight.sent_s:
                return False
            wanted = trip.asked.answer_tokens
            due_s += view.decode_s if wanted is None else wanted * view.cost.step(1, flight.tokens)
        return flight.first_s is None and self._clock() >= due_s

    def _first_token(self, trip: Trip, engine: Engine, flight: Flight) -> None:
        engine.queue.first_token(self._clock(), flight)
        self._conductor.prefixes.add(engine.number, trip.asked.keys)
        if engine.health.first_token():
            self._fleet.back(engine)

    # ---- explaining

    def _named(self, trip: Trip, decision: Decision, engine: Engine) -> Headers:
        """Clients learn the engines' addresses only where decisions are explained."""
        if self._options.explain is None:
            return ()
        prefiller = trip.prefiller if trip.params is not None and trip.prefiller else engine
        return [
            ("X-Kvstore-Prefill", prefiller.url),
            ("X-Kvstore-Decode", engine.url),
            ("X-Kvstore-Expected-Ttft", f"{decision.ttft_s:.4f}"),
        ]

    def _explain(self, decision: Decision, engines: dict[int, Engine], tokens: int) -> None:
        if self._options.explain is None:
            return
        size, chosen = self._options.block_tokens, decision.route
        verdict = f"refused: {decision.refused}" if decision.refused else "taken"
        way: Sequence[int] = [chosen.instance, *([decision.decode] if decision.split else [])]
        others = "".join(
            f"; {engines[each.instance].url}: {min(tokens, each.cached_blocks * size)} cached, "
            f"{each.ttft_s:.2f} s"
            for each in decision.routes
            if each.instance != chosen.instance
        )
        self._relay.say(
            f"{tokens} tokens, {self._cached(decision, tokens)} cached -> "
            f"{' -> '.join(engines[number].url for number in way)}, "
            f"first token expected in {decision.ttft_s:.2f} s: {verdict}{others}"
        )
