"""Where a prompt is computed. The paper's Algorithm 1 (arXiv:2407.00079), and what it is measured
against. Policies look and choose; whoever asks carries it out."""

from __future__ import annotations

import random
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from kvstore.conductor.cost import CostModel

BALANCING_THRESHOLD: Final = 2.0  # see `route`; from 1 to 8 results differ by some percent
ROUTERS: Final = ("random", "load_balancing", "cache_aware", "kvcache_centric")


@dataclass(frozen=True, slots=True)
class Candidate:
    """A prefill instance at this moment."""

    queue_s: float  # until it would begin
    own_blocks: int  # leading blocks of the prompt that it holds
    sending_s: float = 0.0  # until its link is free to send


@dataclass(frozen=True, slots=True)
class Route:
    """What was chosen, and why: the time to the first token that was expected of it."""

    instance: int
    cached_blocks: int  # once what is copied has come
    source: int | None  # who sends the blocks that are missing here
    ttft_s: float
    prefill_s: float  # of it
    copied_blocks: int = 0  # of the cached ones


@dataclass(frozen=True, slots=True)
class Prompt:
    """What a router must know of a request."""

    tokens: int
    block_tokens: int

    def prefill(self, cost: CostModel, cached_blocks: int) -> float:
        """Seconds, if so many of its blocks are cached."""
        return cost.prefill(self.tokens, min(cached_blocks * self.block_tokens, self.tokens))


def route(
    router: str,
    prompt: Prompt,
    candidates: Sequence[Candidate],
    cost: CostModel,
    *,
    balancing_threshold: float = BALANCING_THRESHOLD,
    rng: random.Random,
) -> Route:
    """Chooses an instance. `balancing_threshold`: see `expect`."""
    if router == "random":
        chosen = rng.randrange(len(candidates))
        return _local(prompt, candidates, cost, chosen)
    if router == "load_balancing":
        chosen = min(range(len(candidates)), key=lambda i: candidates[i].queue_s)
        return _local(prompt, candidates, cost, chosen)
    routes = expect(router, prompt, candidates, cost, balancing_threshold)
    return min(routes, key=lambda each: each.ttft_s)


def expect(
    router: str,
    prompt: Prompt,
    candidates: Sequence[Candidate],
    cost: CostModel,
    balancing_threshold: float = BALANCING_THRESHOLD,
) -> list[Route]:
    """What each instance would do with it. `balancing_threshold`: one that holds less than the best
    one by more than this factor gets the blocks copied; so hot blocks spread."""
    if router == "kvcache_centric":
        return _kvcache_centric(prompt, candidates, cost, balancing_threshold)
    return [_local(prompt, candidates, cost, i) for i in range(len(candidates))]


def _local(
    prompt: Prompt, candidates: Sequence[Candidate], cost: CostModel, instance: int
) -> Route:
    """With what the instance has itself."""
    candidate = candidates[instance]
    prefill_s = prompt.prefill(cost, candidate.own_blocks)
    return Route(instance, candidate.own_blocks, None, candidate.queue_s + prefill_s, prefill_s)


def _kvcache_centric(
    prompt: Prompt, candidates: Sequence[Candidate], cost: CostModel, threshold: float
) -> list[Route]:
    """Algorithm 1. None holds anything: nothing to copy. Some do, this one not: copied."""
    best = max(candidate.own_blocks for candidate in candidates)
    holder = next(i for i, each in enumerate(candidates) if each.own_blocks == best)
    best_prefill_s = prompt.prefill(cost, best)
    routes = []
    for i, candidate in enumerate(candidates):
        if best <= threshold * candidate.own_blocks or best == 0:
            routes.append(_local(prompt, candidates, cost, i))
            continue
        missing = (best - candidate.own_blocks) * prompt.block_tokens
        transfer_s = candidates[holder].sending_s + cost.transfer(missing)
        ttft_s = candidate.queue_s + transfer_s + best_prefill_s
        routes.append(Route(i, best, holder, ttft_s, best_prefill_s, best - candidate.own_blocks))
    return routes
