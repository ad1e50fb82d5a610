"""The scheduler: where a request is computed, where it decodes, and whether it is taken.

Life of a request: arrive() → refused, or it waits for its prefill → prefilled() → refused, or it
decodes → finished(). Before that it may be given_up(). Instances report evicted().

The simulator and the server both decide by this class. Simulated instances do as planned, so the
plan is their state. Of real engines the server gives what it has observed, as an `Outlook`.

Threads: one at a time.
"""

from __future__ import annotations

import math
import random
from collections.abc import Hashable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Final

from kvstore.conductor.admission import (
    ADMISSIONS,
    DecodeForecast,
    Objectives,
    refuse_after_prefill,
    refuse_on_arrival,
)
from kvstore.conductor.cost import A800_LLAMA_70B_SERVED, CostModel, pipelined
from kvstore.conductor.prefixes import Prefixes
from kvstore.conductor.router import ROUTERS, Candidate, Prompt, Route, expect, route
from kvstore.errors import InvalidArgument

CHUNK_TOKENS: Final = 8_192  # of a prompt that a group computes
DECODE_S: Final = 100.0  # that prediction takes each request to decode for, unless it ends
STORE: Final = -1  # as the source of a route: a node that is beside none of the candidates


@dataclass(frozen=True, slots=True, kw_only=True)
class ConductorOptions:
    """Checked when made: raises InvalidArgument."""

    prefill_instances: int  # or groups of them
    decode_instances: int
    router: str = "kvcache_centric"
    admission: str = "none"
    objectives: Objectives = field(default_factory=Objectives)
    cost: CostModel = A800_LLAMA_70B_SERVED
    block_tokens: int = 512
    group_size: int = 1  # instances that share the layers of one prefill
    seed: int = 0  # of the random router
    local_tokens: int = 0  # a decode instance computes a prompt itself if fewer are not cached
    remembered_blocks: int = 0  # the latest used, where nobody reports evictions; 0: all

    def __post_init__(self) -> None:
        if min(self.prefill_instances, self.decode_instances, self.group_size) < 1:
            raise InvalidArgument("a conductor needs instances for prefill and for decode")
        for name, known in (("router", ROUTERS), ("admission", ADMISSIONS)):
            if getattr(self, name) not in known:
                raise InvalidArgument(f"{name}={getattr(self, name)!r}; use {', '.join(known)}")

    def prefill_times(self, alone_s: float, tokens: int, cached_blocks: int) -> tuple[float, float]:
        """`pipelined`, for a prompt that takes one instance so long."""
        computed = max(0, tokens - cached_blocks * self.block_tokens)
        return pipelined(alone_s, max(1, -(-computed // CHUNK_TOKENS)), self.group_size)


@dataclass(frozen=True, slots=True, kw_only=True)
class Outlook:
    """The instances that may serve one request, as they are now. The first of equals is chosen."""

    prefill: Sequence[int]
    decode: Sequence[int]  # if there is none, who computes the prompt also decodes
    queues_s: Mapping[int, float]  # until each would begin with a prompt
    cost: CostModel
    others: Mapping[int, int] = field(default_factory=dict)  # requests of other clients there
    held: Mapping[int, int] = field(default_factory=dict)  # leading blocks, where a master knows
    stored: int = 0  # leading blocks on any node
    handover_s: float = 0.0  # from the end of a prefill to the decode instance's first token
    decode_s: float = DECODE_S
    judge_ttft: bool = True  # whether a request may be refused for that predicted time
    judge_tbt: bool = True
    compared: bool = False  # the decision says what each instance would do


@dataclass(frozen=True, slots=True)
class Decision:
    """On a request that arrived."""

    route: Route
    decode: int  # the instance that its KV is streamed to
    refused: str | None  # why it is not taken
    prefilled_s: float  # when its prompt should be computed
    split: bool  # else one instance does both
    ttft_s: float
    outlook: Outlook
    routes: Sequence[Route]  # of all candidates, if they are compared
    known_blocks: int  # leading ones that its instance was remembered to hold before


class Conductor:
    """One for all instances. A real engine has the same number for prefill and for decode."""

    def __init__(self, options: ConductorOptions) -> None:
        self.options = options
        self.prefixes = Prefixes(options.prefill_instances, options.remembered_blocks)
        self._rng = random.Random(options.seed)
        self._busy_until_s = [0.0] * options.prefill_instances
        self._sending_until_s = [0.0] * options.prefill_instances
        self._coming = [0] * options.decode_instances  # requests that prefill for it, or decode
        self._decoding = [0] * options.decode_instances
        self._contexts = [0] * options.decode_instances  # tokens of those that decode
        self._forecasts = [DecodeForecast(DECODE_S) for _ in range(options.decode_instances)]

    def make_room(self, instance: int) -> None:
        """An engine with this number has come."""
        while len(self._coming) <= instance:
            self.prefixes.grow()
            for times_s in (self._busy_until_s, self._sending_until_s):
                times_s.append(0.0)
            for counts in (self._coming, self._decoding, self._contexts):
                counts.append(0)
            self._forecasts.append(DecodeForecast(DECODE_S))

    def arrive(
        self, now: float, tokens: int, keys: Sequence[Hashable], outlook: Outlook | None = None
    ) -> Decision:
        """Decides on a request with this prompt. If it is taken, its instance will compute it, and
        hold its blocks."""
        options, view = self.options, outlook or self._as_planned(now)
        remembered = self.prefixes.match(keys)
        near = self._near(tokens, remembered, view)
        split = bool(view.decode) and not near
        places = list(near or view.prefill)
        if outlook is not None and options.router in ("cache_aware", "kvcache_centric"):
            places.sort(key=lambda i: -remembered[i])  # of engines that share a node, who had it
        own = {i: max(remembered[i], view.held.get(i, 0)) for i in places}
        chosen, routes = self._route(now, Prompt(tokens, options.block_tokens), own, view)
        latency_s, busy_s = options.prefill_times(chosen.prefill_s, tokens, chosen.cached_blocks)
        begin_s = now + chosen.ttft_s - chosen.prefill_s
        prefilled_s = begin_s + latency_s
        ttft_s = prefilled_s - now + (view.handover_s if split else 0.0)
        pool = view.decode if split else [chosen.instance]
        decode = min(pool, key=lambda i: self._coming[i] + view.others.get(i, 0))
        decoding = sum(self._decoding[i] for i in pool)
        forecast = sum(self._forecasts[i].at(prefilled_s, view.decode_s) for i in pool)
        refused = refuse_on_arrival(
            options.admission,
            options.objectives,
            ttft_s=ttft_s if view.judge_ttft else 0.0,
            tbt_now_s=self._pool_tbt(decoding, pool, view) if view.judge_tbt else 0.0,
            tbt_then_s=self._pool_tbt(forecast, pool, view) if view.judge_tbt else 0.0,
        )
        if refused is None:
            self._busy_until_s[chosen.instance] = begin_s + busy_s
            self._send(now, chosen, view.cost)
            self.prefixes.add(chosen.instance, keys)
            self._coming[decode] += 1
            self._forecasts[decode].start(prefilled_s)
        known = remembered[chosen.instance]
        return Decision(chosen, decode, refused, prefilled_s, split, ttft_s, view, routes, known)

    def prefilled(self, decision: Decision, tokens: int) -> str | None:
        """A prompt is computed. Why it must not decode after all, or None: it does now."""
        instance, view = decision.decode, decision.outlook
        requests = self._decoding[instance] + view.others.get(instance, 0) + 1
        after_s = view.cost.step(requests, self._contexts[instance] + tokens)
        refused = refuse_after_prefill(
            self.options.admission,
            self.options.objectives,
            tbt_s=after_s if view.judge_tbt and decision.split else 0.0,
        )
        if refused is None:
            self._decoding[instance] += 1
            self._contexts[instance] += tokens
        else:
            self.given_up(decision)
        return refused

    def finished(self, decision: Decision, tokens: int) -> None:
        """A request that decoded has all its tokens."""
        self._decoding[decision.decode] -= 1
        self._contexts[decision.decode] -= tokens
        self.given_up(decision)

    def evicted(self, instance: int, keys: Sequence[Hashable]) -> None:
        """A prefill instance has dropped these blocks."""
        self.prefixes.remove(instance, keys)

    def loads(self, now: float) -> tuple[float, float]:
        """Of prefill and of decode: a predicted time over its objective."""
        view, objectives = self._as_planned(now), self.options.objectives
        return (
            max(view.queues_s.values()) / objectives.ttft_s,
            self._pool_tbt(sum(self._decoding), view.decode, view) / objectives.tbt_s,
        )

    def given_up(self, decision: Decision) -> None:
        """A request that was taken ends before it decodes."""
        self._coming[decision.decode] -= 1
        self._forecasts[decision.decode].finish(decision.prefilled_s)

    def _as_planned(self, now: float) -> Outlook:
        return Outlook(
            prefill=range(len(self._busy_until_s)),
            decode=range(len(self._coming)),
            queues_s={i: max(0.0, busy - now) for i, busy in enumerate(self._busy_until_s)},
            cost=self.options.cost,
        )

    def _near(self, tokens: int, remembered: Sequence[int], view: Outlook) -> list[int]:
        """Decode instances that have so little of a prompt to compute that no other should."""
        if not self.options.local_tokens:
            return []
        size = self.options.block_tokens
        cached = {i: max(view.stored, view.held.get(i, remembered[i])) for i in view.decode}
        return [i for i in view.decode if tokens - cached[i] * size < self.options.local_tokens]

    def _route(
        self, now: float, prompt: Prompt, own: Mapping[int, int], view: Outlook
    ) -> tuple[Route, list[Route]]:
        """Among the instances of `own`, which has their leading blocks."""
        router, places = self.options.router, list(own)
        candidates = [
            Candidate(view.queues_s[i], blocks, max(0.0, self._sending_until_s[i] - now))
            for i, blocks in own.items()
        ]
        if router == "kvcache_centric" and view.stored > max(own.values()):
            places.append(STORE)
            candidates.append(Candidate(math.inf, view.stored))  # it sends, and computes nothing

        def named(found: Route) -> Route:
            source = None if found.source is None else places[found.source]
            return replace(found, instance=places[found.instance], source=source)

        chosen = route(router, prompt, candidates, view.cost, rng=self._rng)
        routes = expect(router, prompt, candidates, view.cost) if view.compared else []
        return named(chosen), [named(each) for each in routes[: len(own)]]

    def _send(self, now: float, chosen: Route, cost: CostModel) -> None:
        """Takes the link of the instance that sends the missing blocks."""
        if chosen.source is not None and chosen.source != STORE:
            sent_s = cost.transfer(chosen.copied_blocks * self.options.block_tokens)
            begin_s = max(now, self._sending_until_s[chosen.source])
            self._sending_until_s[chosen.source] = begin_s + sent_s

    def _pool_tbt(self, requests: int, pool: Sequence[int], view: Outlook) -> float:
        """Of a request that joins so many, spread evenly, with contexts as they are."""
        requests += sum(view.others.get(i, 0) for i in pool)
        beside = -(-(requests + 1) // len(pool))
        return view.cost.step(beside, sum(self._contexts[i] for i in pool) / len(pool))
