"""The scheduler picks each request's prefill and decode instances, or rejects the request.

The caller reports the progress of a request:

1. `arrive` routes the request, and admits or rejects it.
2. `prefilled` moves an admitted request on to decoding, or rejects it late.
3. `finished` ends a request that was decoding.

A request that ends between steps 1 and 2 needs `given_up` instead. A rejected request needs no
further call. `evicted` reports blocks that an instance has dropped.

The simulator and the server share this scheduler. For simulated instances it relies on its own
predictions of their queues. For real engines the server passes the observed state as an `Outlook`.
The scheduler is not thread-safe.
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

# With pipeline parallelism, a prompt is assumed to be prefilled in chunks of `CHUNK_TOKENS` tokens.
CHUNK_TOKENS: Final = 8_192
DECODE_S: Final = 100.0  # By default, a request is assumed to decode for `DECODE_S` seconds.
# This fake instance number represents the store as a source of cached KV.
STORE: Final = -1


@dataclass(frozen=True, slots=True, kw_only=True)
class ConductorOptions:
    """Configures the scheduler. The constructor raises InvalidArgument for invalid values."""

    # With pipeline parallelism, all stages of a pipeline together count as one prefill instance.
    prefill_instances: int
    decode_instances: int
    router: str = "kvcache_centric"
    admission: str = "none"
    objectives: Objectives = field(default_factory=Objectives)
    cost: CostModel = A800_LLAMA_70B_SERVED
    block_tokens: int = 512
    # Each prefill instance is a pipeline with `group_size` stages.
    group_size: int = 1
    seed: int = 0  # The seed affects only the "random" routing policy.
    # A prompt with fewer than `local_tokens` uncached tokens is prefilled on its decode instance.
    local_tokens: int = 0
    # The scheduler remembers the locations of at most this many blocks. 0 means no limit.
    # Some engines never report evictions, so without a limit the scheduler's memory keeps growing.
    remembered_blocks: int = 0

    def __post_init__(self) -> None:
        if min(self.prefill_instances, self.decode_instances, self.group_size) < 1:
            raise InvalidArgument("a conductor needs instances for prefill and for decode")
        for name, known in (("router", ROUTERS), ("admission", ADMISSIONS)):
            if getattr(self, name) not in known:
                raise InvalidArgument(f"{name}={getattr(self, name)!r}; use {', '.join(known)}")

    def prefill_times(self, alone_s: float, tokens: int, cached_blocks: int) -> tuple[float, float]:
        """Returns two times for a pipeline-parallel prefill: its total latency, and how long it
        occupies the first pipeline stage.

        `alone_s` is the time that the prefill would take without pipeline parallelism.
        """
        computed = max(0, tokens - cached_blocks * self.block_tokens)
        return pipelined(alone_s, max(1, -(-computed // CHUNK_TOKENS)), self.group_size)


@dataclass(frozen=True, slots=True, kw_only=True)
class Outlook:
    """Describes the current load and cache state of the instances that may serve one request.

    When instances tie, the scheduler picks the one that is listed first.
    """

    prefill: Sequence[int]
    # `decode` lists the decode instances. If there are none, the prefill instance also decodes.
    decode: Sequence[int]
    # `queues_s` maps each instance to the queueing delay of a new prompt.
    queues_s: Mapping[int, float]
    cost: CostModel
    # `others[i]` is the number of running requests on instance i that bypassed this scheduler.
    others: Mapping[int, int] = field(default_factory=dict)
    # `held[i]` is the length in blocks of the prefix that the store holds on instance i's host.
    held: Mapping[int, int] = field(default_factory=dict)
    # `stored` is the number of prefix blocks that every instance could load from the store.
    stored: int = 0
    # `handover_s` is the predicted time from the end of prefill to the decode engine's first token.
    handover_s: float = 0.0
    decode_s: float = DECODE_S
    # If True, the request may be rejected when its predicted TTFT is too long.
    enforce_ttft: bool = True
    enforce_tbt: bool = True
    # If True, the routing decision also lists the predicted TTFT of every candidate instance.
    compared: bool = False


@dataclass(frozen=True, slots=True)
class Decision:
    """Records where the scheduler has routed a request, and whether it has admitted it."""

    route: Route
    decode: int  # `decode` identifies the instance that will decode the request.
    # `refused` is the reason for a rejection, or None if the request is admitted.
    refused: str | None
    prefilled_s: float  # `prefilled_s` is the time at which the prefill is predicted to end.
    split: bool  # A split request runs its prefill and decode on different instances.
    ttft_s: float
    outlook: Outlook
    # `routes` has the predicted TTFT of every candidate instance, if the caller asked for that.
    routes: Sequence[Route]
    # `known_blocks` is the number of prefix blocks that the chosen instance has served before.
    known_blocks: int


class Conductor:
    """Schedules requests across all instances.

    Instances are identified by number. An engine that can both prefill and decode uses one number
    for both roles.
    """

    def __init__(self, options: ConductorOptions) -> None:
        self.options = options
        self.prefixes = Prefixes(options.prefill_instances, options.remembered_blocks)
        self._rng = random.Random(options.seed)
        self._busy_until_s = [0.0] * options.prefill_instances
        self._sending_until_s = [0.0] * options.prefill_instances
        # `_assigned_requests[i]` counts the unfinished requests assigned to decode instance i.
        self._assigned_requests = [0] * options.decode_instances
        self._decoding = [0] * options.decode_instances
        # `_context_tokens[i]` is the total prompt length of the requests decoding on instance i.
        self._context_tokens = [0] * options.decode_instances
        self._forecasts = [DecodeForecast(DECODE_S) for _ in range(options.decode_instances)]

    def make_room(self, instance: int) -> None:
        """Extends the per-instance lists for a new engine, so that `instance` is a valid index."""
        while len(self._assigned_requests) <= instance:
            self.prefixes.grow()
            for times_s in (self._busy_until_s, self._sending_until_s):
                times_s.append(0.0)
            for counts in (self._assigned_requests, self._decoding, self._context_tokens):
                counts.append(0)
            self._forecasts.append(DecodeForecast(DECODE_S))

    def arrive(
        self, now: float, tokens: int, keys: Sequence[Hashable], outlook: Outlook | None = None
    ) -> Decision:
        """Routes a new request, and admits or rejects it.

        `tokens` is the prompt's length, and `keys` lists its block keys. If the request is
        admitted, the scheduler immediately updates the chosen instance's load and cached blocks.
        """
        options, view = self.options, outlook or self._predicted_outlook(now)
        remembered = self.prefixes.match(keys)
        near = self._local_prefill_instances(tokens, remembered, view)
        split = bool(view.decode) and not near
        places = list(near or view.prefill)
        if outlook is not None and options.router in ("cache_aware", "kvcache_centric"):
            # Break ties in favour of the engine that has served this prefix before.
            places.sort(key=lambda i: -remembered[i])
        own = {i: max(remembered[i], view.held.get(i, 0)) for i in places}
        chosen, routes = self._route(now, Prompt(tokens, options.block_tokens), own, view)
        latency_s, busy_s = options.prefill_times(chosen.prefill_s, tokens, chosen.cached_blocks)
        begin_s = now + chosen.ttft_s - chosen.prefill_s
        prefilled_s = begin_s + latency_s
        ttft_s = prefilled_s - now + (view.handover_s if split else 0.0)
        pool = view.decode if split else [chosen.instance]
        decode = min(pool, key=lambda i: self._assigned_requests[i] + view.others.get(i, 0))
        decoding = sum(self._decoding[i] for i in pool)
        forecast = sum(self._forecasts[i].at(prefilled_s, view.decode_s) for i in pool)
        refused = refuse_on_arrival(
            options.admission,
            options.objectives,
            ttft_s=ttft_s if view.enforce_ttft else 0.0,
            tbt_now_s=self._pool_tbt(decoding, pool, view) if view.enforce_tbt else 0.0,
            tbt_then_s=self._pool_tbt(forecast, pool, view) if view.enforce_tbt else 0.0,
        )
        if refused is None:
            self._busy_until_s[chosen.instance] = begin_s + busy_s
            self._occupy_source_link(now, chosen, view.cost)
            self.prefixes.add(chosen.instance, keys)
            self._assigned_requests[decode] += 1
            self._forecasts[decode].start(prefilled_s)
        known = remembered[chosen.instance]
        return Decision(chosen, decode, refused, prefilled_s, split, ttft_s, view, routes, known)

    def prefilled(self, decision: Decision, tokens: int) -> str | None:
        """Records the end of a prefill, and decides whether the request may decode.

        Returns None if it may, or else the reason for rejecting it.
        """
        instance, view = decision.decode, decision.outlook
        requests = self._decoding[instance] + view.others.get(instance, 0) + 1
        after_s = view.cost.step(requests, self._context_tokens[instance] + tokens)
        refused = refuse_after_prefill(
            self.options.admission,
            self.options.objectives,
            tbt_s=after_s if view.enforce_tbt and decision.split else 0.0,
        )
        if refused is None:
            self._decoding[instance] += 1
            self._context_tokens[instance] += tokens
        else:
            self.given_up(decision)
        return refused

    def finished(self, decision: Decision, tokens: int) -> None:
        """Records that a request has stopped decoding."""
        self._decoding[decision.decode] -= 1
        self._context_tokens[decision.decode] -= tokens
        self.given_up(decision)

    def evicted(self, instance: int, keys: Sequence[Hashable]) -> None:
        """Records that a prefill instance no longer caches these blocks."""
        self.prefixes.remove(instance, keys)

    def loads(self, now: float) -> tuple[float, float]:
        """Returns the prefill load and the decode load, where 1.0 means that the SLO is just met.

        The prefill load is the longest queueing delay divided by the TTFT limit. The decode load is
        the predicted time between tokens divided by its limit.
        """
        view, objectives = self._predicted_outlook(now), self.options.objectives
        return (
            max(view.queues_s.values()) / objectives.ttft_s,
            self._pool_tbt(sum(self._decoding), view.decode, view) / objectives.tbt_s,
        )

    def given_up(self, decision: Decision) -> None:
        """Stops counting an admitted request as load on its decode engine."""
        self._assigned_requests[decision.decode] -= 1
        self._forecasts[decision.decode].finish(decision.prefilled_s)

    def _predicted_outlook(self, now: float) -> Outlook:
        return Outlook(
            prefill=range(len(self._busy_until_s)),
            decode=range(len(self._assigned_requests)),
            queues_s={i: max(0.0, busy - now) for i, busy in enumerate(self._busy_until_s)},
            cost=self.options.cost,
        )

    def _local_prefill_instances(
        self, tokens: int, remembered: Sequence[int], view: Outlook
    ) -> list[int]:
        """Returns the decode instances that may prefill this prompt themselves.

        An instance qualifies if it would have to compute fewer than `local_tokens` prompt tokens.
        """
        if not self.options.local_tokens:
            return []
        size = self.options.block_tokens
        cached = {i: max(view.stored, view.held.get(i, remembered[i])) for i in view.decode}
        return [i for i in view.decode if tokens - cached[i] * size < self.options.local_tokens]

    def _route(
        self, now: float, prompt: Prompt, own: Mapping[int, int], view: Outlook
    ) -> tuple[Route, list[Route]]:
        """Chooses the prefill instance. Returns (chosen route, all candidate routes).

        `own[i]` is the number of prefix blocks cached on instance i. The candidates are listed only
        if `view.compared` is set.
        """
        router, places = self.options.router, list(own)
        candidates = [
            Candidate(view.queues_s[i], blocks, max(0.0, self._sending_until_s[i] - now))
            for i, blocks in own.items()
        ]
        if router == "kvcache_centric" and view.stored > max(own.values()):
            places.append(STORE)
            # The store is only a source of KV. An infinite queue keeps requests from going there.
            candidates.append(Candidate(math.inf, view.stored))

        def named(found: Route) -> Route:
            source = None if found.source is None else places[found.source]
            return replace(found, instance=places[found.instance], source=source)

        chosen = route(router, prompt, candidates, view.cost, rng=self._rng)
        routes = expect(router, prompt, candidates, view.cost) if view.compared else []
        return named(chosen), [named(each) for each in routes[: len(own)]]

    def _occupy_source_link(self, now: float, chosen: Route, cost: CostModel) -> None:
        """If the prefix is copied from another instance, marks that instance's network link as busy
        for the duration of the copy.
        """
        if chosen.source is not None and chosen.source != STORE:
            sent_s = cost.transfer(chosen.copied_blocks * self.options.block_tokens)
            begin_s = max(now, self._sending_until_s[chosen.source])
            self._sending_until_s[chosen.source] = begin_s + sent_s

    def _pool_tbt(self, requests: int, pool: Sequence[int], view: Outlook) -> float:
        """Predicts a new request's time between tokens.

        `requests` is the number of requests that will be decoding alongside the new one. They are
        assumed to be spread evenly over the decode instances in `pool`.
        """
        requests += sum(view.others.get(i, 0) for i in pool)
        beside = -(-(requests + 1) // len(pool))
        return view.cost.step(beside, sum(self._context_tokens[i] for i in pool) / len(pool))
