"""Sends a generation request to the engines that the scheduler picks. Runs on the event loop.

A rejected request gets status 429, and a colocated one runs on a single engine. A disaggregated
request takes these steps:

1. The prefill engine is asked for one token, and saves the KV to the decode engine's node.
2. The prefill engine's response describes the saved KV in `kv_transfer_params`.
3. The decode engine gets the client's request with these parameters, loads the KV and responds.

When an engine fails, the request is scheduled again without that engine, and a completed prefill is
reused. If one pool has no engine left, the other pool runs both prefill and decode.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

from aiohttp import web

from kvstore.conductor import bodies
from kvstore.conductor.conductor import Conductor, Decision
from kvstore.conductor.context import RequestContext
from kvstore.conductor.endpoint import EngineFailed, Headers
from kvstore.conductor.explain import decision_headers, decision_line
from kvstore.conductor.figures import Figures
from kvstore.conductor.fleet import Engine, Fleet
from kvstore.conductor.health import Event
from kvstore.conductor.holders import Holders
from kvstore.conductor.options import ServeOptions
from kvstore.conductor.planner import Planner
from kvstore.conductor.queues import Flight
from kvstore.conductor.relay import Relay, error_answer
from kvstore.conductor.usage import REMOTE_CACHED, UsageRewriter, counts_first_choice, usage_of
from kvstore.daemon.log import Log

WARN_S: Final = 600.0  # Warnings about the same prefill engine are at least WARN_S seconds apart.
# The conductor looks for the token usage in the last TAIL_BYTES bytes of a non-streamed response.
TAIL_BYTES: Final = 4096


class Dispatcher:
    """Sends each request to an engine, and retries on another engine after a failure.

    If a master is configured, the proxy sets `holders` at startup. That object asks the master
    where a prefix is cached.
    """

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
        self._planner = Planner(options, conductor.options.objectives, fleet)
        self.holders: Holders | None = None
        if why := self._planner.why_never_for("", 1):
            log.write("warning", f"each request will be refused: {why}", {})

    async def serve(self, context: RequestContext) -> web.StreamResponse:
        """Tries engines until one answers or the retries run out. Returns the client's response."""
        prompt = context.prompt
        try:
            while not context.failures.exhausted:
                now = self._clock()
                if (outlook := self._planner.outlook(context, now)) is None:
                    break
                decision = self._conductor.arrive(now, len(prompt.tokens), prompt.keys, outlook)
                engines = {each.number: each for each in context.engines if each.listed}
                self._explain(decision, engines, len(prompt.tokens))
                if decision.refused is not None:
                    return self._refuse(context, decision, decision.refused)
                self._figures.counts["retried"] += context.attempts > 0
                context.attempts += 1
                prefill, decode = engines[decision.route.instance], engines[decision.decode]
                if (answer := await self._attempt(context, decision, prefill, decode)) is not None:
                    return answer
                # Engines may have come or gone during the failed attempt, so list them again.
                context.engines = await context.find_engines()
            return self._relay.give_up(context.request, context.failures)
        finally:
            if not context.answered:
                self._figures.more["wasted_tokens"] += context.prefill_tokens

    def _refuse(self, context: RequestContext, decision: Decision, why: str) -> web.Response:
        self._figures.counts["refused"] += 1
        if never := self._planner.why_never(context.prompt, self._cached(context, decision)):
            return error_answer(400, never, {"x-should-retry": "false"})
        wait_s = decision.ttft_s - self._conductor.options.objectives.ttft_s
        return error_answer(429, f"overloaded ({why})", {"Retry-After": str(max(1, round(wait_s)))})

    def _cached(self, context: RequestContext, decision: Decision) -> int:
        """Returns the expected length of the cache hit on the chosen engine, in tokens."""
        blocks = decision.route.cached_blocks
        return min(len(context.prompt.tokens), blocks * self._options.block_tokens)

    async def _attempt(
        self, context: RequestContext, decision: Decision, prefill: Engine, decode: Engine
    ) -> web.StreamResponse | None:
        """Runs the request on the chosen engines. Returns None if one fails or is removed."""
        tokens, began_s, engine = len(context.prompt.tokens), self._clock(), prefill
        decodes = refused = False
        try:
            self._replicate(context, decision, prefill)
            if decision.split:
                await self._prefill(context, decision, prefill, decode)
                # The decode engine may have failed or been removed during the prefill.
                if not (decode.listed and self._fleet.computes(decode)):
                    return None
            if why := self._conductor.prefilled(decision, tokens):
                refused = True
                return self._refuse(context, decision, why)
            decodes, engine = True, decode
            return await self._decode(context, decision, decode, began_s)
        except EngineFailed as error:
            self._relay.record_failure(context.failures, engine, error)
            return None
        finally:
            if decodes:
                self._conductor.finished(decision, tokens)
            elif not refused:
                self._conductor.given_up(decision)

    def _replicate(self, context: RequestContext, decision: Decision, engine: Engine) -> None:
        """Asks the master to copy the prompt's cached prefix to the engine's local store node, if
        the scheduler has planned such a copy.
        """
        held = context.prompt.held
        if decision.route.source is None or self.holders is None or engine.identity is None:
            return
        if held.beside.get(engine.identity, held.anywhere) < held.anywhere:
            engines = [each.identity for each in context.engines]
            self.holders.replicate(engine.identity, engines, context.prompt.tokens[: held.anywhere])

    async def _prefill(
        self, context: RequestContext, decision: Decision, engine: Engine, decode: Engine
    ) -> None:
        """Runs a request on a prefill engine, and stores the result in `context`.

        The prefill engine gets a modified request that asks for only one token. A 4xx error may be
        due to this modification, so the decode engine still gets to try the original request.
        """
        node, path = "", context.request.path
        if decode.identity is not None:
            node = self.holders.node_of(decode.identity) if self.holders else decode.identity.node
        asked = json.loads(context.body)
        body = bodies.for_prefill(path, asked, node)
        with self._in_flight(context, decision, engine, timed=True) as flight:
            page = await self._relay.fetch(
                context.request, body, engine, recall_for=context.recall_for
            )
            context.prefill_engine = engine
            if page.status >= 400:
                context.prefill_refusal = page.status
                self._relay.explain(f"{engine.url} answers with status {page.status}")
                return
            engine.health.count_answer()
            answer = bodies.object_of(page.body)
            if isinstance(params := answer.get("kv_transfer_params"), dict):
                context.transfer_params, cached = params, params.get(REMOTE_CACHED)
                if counts_first_choice(asked):
                    context.prefill_usage = usage_of(answer)
                else:
                    params.pop(REMOTE_CACHED, None)
                if isinstance(cached, int) and 0 <= cached <= flight.tokens:
                    flight.cached, flight.copied = cached, min(flight.copied, cached)
            self._first_token(context, engine, flight)
        context.prefill_tokens = flight.tokens - flight.cached
        self._figures.more["disaggregated"] += 1
        if why := bodies.why_useless(context.transfer_params, decode.readable):
            engine.failed_handover_s[path, decode.readable] = self._clock()
            self._warn(engine, f"a prefill engine hands no KV over, and is seldom asked: {why}")

    def _warn(self, engine: Engine, message: str) -> None:
        """Logs a rate-limited warning that a prefill engine's KV does not reach the decode engines.

        The only other symptom of this problem is that the decode engines are slow.
        """
        if self._clock() - engine.warned_s >= WARN_S:
            engine.warned_s = self._clock()
            self._log.write("warning", message, {"engine": engine.url})

    async def _decode(
        self, context: RequestContext, decision: Decision, engine: Engine, began_s: float
    ) -> web.StreamResponse:
        body, streamed, tail, rewriter = context.body, context.prompt.streamed, b"", None
        if context.transfer_params is not None:
            body = bodies.for_decode(body, context.transfer_params)
        if context.prefill_usage is not None:
            rewriter = UsageRewriter(context.prefill_usage, streamed=streamed)

        def on_piece(piece: bytes) -> bytes:
            nonlocal tail
            if piece:
                self._observe(context, decision, engine, flight, piece, began_s)
                tail = b"" if streamed else (tail + piece)[-TAIL_BYTES:]
            return piece if rewriter is None else rewriter.feed(piece)

        with self._in_flight(context, decision, engine, timed=streamed) as flight:
            headers = self._headers(context, decision, engine)
            answer = await self._relay.forward(
                context.request,
                body,
                engine,
                context.failures,
                on_piece,
                headers,
                recall_for=context.recall_for,
            )
            flight.generated = bodies.generated_tokens(tail)
            return answer

    def _observe(
        self,
        context: RequestContext,
        decision: Decision,
        engine: Engine,
        flight: Flight,
        piece: bytes,
        began_s: float,
    ) -> None:
        """Updates the latency measurements and the engine's health as a response chunk arrives."""
        if not context.answered:
            context.answered = True
            context.on_first_bytes(engine, piece)
            if context.prefill_refusal and context.prefill_engine is not None:
                said = f"a prefill engine answers {context.prefill_refusal} to a request"
                self._warn(context.prefill_engine, f"{said} that a decode engine takes")
        if flight.first_s is not None:
            engine.queue.streamed(self._clock(), flight, piece.count(b"\n\n"))
        # A /v1/responses stream starts with status events, which do not count as the first token.
        elif bodies.past_greeting(piece):
            self._first_token(context, engine, flight)
            self._figures.tokens["prompt"] += flight.tokens
            self._figures.tokens["cached"] += self._cached(context, decision)
            if flight.timed:
                self._figures.first_token(self._clock() - began_s, decision.ttft_s)

    def _first_token(self, context: RequestContext, engine: Engine, flight: Flight) -> None:
        engine.queue.first_token(self._clock(), flight)
        self._conductor.prefixes.add(engine.number, context.prompt.keys)
        self._fleet.observe(engine, Event.FIRST_TOKEN)

    @contextmanager
    def _in_flight(
        self, context: RequestContext, decision: Decision, engine: Engine, *, timed: bool
    ) -> Iterator[Flight]:
        """Tracks the request in the engine's queue for the duration of the `with` block."""
        now, prompt, handed = self._clock(), context.prompt, context.transfer_params is not None
        flight = Flight(
            learner=self._planner.learners[prompt.base_model],
            tokens=len(prompt.tokens),
            cached=self._cached(context, decision),
            copied=decision.route.copied_blocks * self._options.block_tokens,
            sent_s=now,
            due_s=now + (decision.outlook.handover_s if handed else decision.route.ttft_s),
            timed=timed,
            handed=handed,
            has_media=prompt.media_tokens > 0,
        )
        self._fleet.observe(engine, Event.SENT)
        engine.queue.add(flight)
        try:
            yield flight
        except asyncio.CancelledError:  # The client has disconnected.
            in_vain = self._was_overdue(context, decision, engine, flight)
            if in_vain and engine.health.count_abandoned():
                self._fleet.observe(engine, Event.NO_TOKENS)
            raise
        finally:
            engine.queue.ended(self._clock(), flight)
            if flight.first_s is None and engine.number == decision.route.instance:
                # The scheduler expected this prefill to cache new blocks, but it never finished.
                self._conductor.evicted(engine.number, prompt.keys[decision.known_blocks :])

    def _was_overdue(
        self, context: RequestContext, decision: Decision, engine: Engine, flight: Flight
    ) -> bool:
        """Returns whether the engine was late with the first token when the client disconnected.

        A request with media never counts as late, because the media may be slow to download.
        """
        due_s, view = flight.due_s, decision.outlook
        if not flight.timed:
            if engine.generating_s > flight.sent_s:
                return False
            # A non-streamed response arrives only after its last token, so add the decode time.
            wanted = context.prompt.answer_tokens_max
            due_s += view.decode_s if wanted is None else wanted * view.cost.step(1, flight.tokens)
        return flight.first_s is None and not flight.has_media and self._clock() >= due_s

    def _headers(self, context: RequestContext, decision: Decision, engine: Engine) -> Headers:
        if self._options.explain is None:
            return ()
        prefill = context.prefill_engine if context.transfer_params is not None else None
        return decision_headers(decision, (prefill or engine).url, engine.url)

    def _explain(self, decision: Decision, engines: dict[int, Engine], tokens: int) -> None:
        if self._options.explain is not None:
            urls = {number: engine.url for number, engine in engines.items()}
            self._relay.explain(decision_line(decision, urls, tokens, self._options.block_tokens))
