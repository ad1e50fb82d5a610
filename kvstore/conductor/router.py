"""Routing policies choose the instance that prefills a prompt.

kvcache_centric is Algorithm 1 of the Mooncake paper (arXiv:2407.00079), and the other policies are
its baselines. A policy only returns a route, which the caller carries out.
"""

from __future__ import annotations

import random
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from kvstore.conductor.cost import CostModel

# A prefix is copied if another instance's match is longer than the local one by over this factor.
# Balancing thresholds from 1 to 8 change the results by only a few percent.
BALANCING_THRESHOLD: Final = 2.0
ROUTERS: Final = ("random", "load_balancing", "cache_aware", "kvcache_centric")


@dataclass(frozen=True, slots=True)
class Candidate:
    """Describes the current state of a prefill instance."""

    queue_s: float  # A new prompt would wait this long for its prefill to start.
    own_blocks: int  # The instance caches this many blocks of the prompt's prefix.
    sending_s: float = 0.0  # The instance's outgoing link stays busy for this long.


@dataclass(frozen=True, slots=True)
class Route:
    """Describes how one instance would prefill a prompt, and the predicted TTFT."""

    instance: int
    cached_blocks: int  # The cached blocks include those that are copied from `source`.
    source: int | None  # This instance sends the missing blocks; None means that nothing is copied.
    ttft_s: float
    prefill_s: float  # The prefill takes this much of `ttft_s`.
    copied_blocks: int = 0  # This many of `cached_blocks` must first be copied from `source`.


@dataclass(frozen=True, slots=True)
class Prompt:
    """Holds a prompt's length and the block size, both in tokens."""

    tokens: int
    block_tokens: int

    def prefill(self, cost: CostModel, cached_blocks: int) -> float:
        """Returns the prefill time in seconds if the first `cached_blocks` blocks are cached."""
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
    """Returns the route that the policy `router` picks. `expect` explains `balancing_threshold`."""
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
    """Returns the predicted route for each candidate.

    Under kvcache_centric, a candidate copies the longest cached prefix if that is more than
    `balancing_threshold` times as long as its own. These copies spread hot blocks.
    """
    if router == "kvcache_centric":
        return _kvcache_centric(prompt, candidates, cost, balancing_threshold)
    return [_local(prompt, candidates, cost, i) for i in range(len(candidates))]


def _local(
    prompt: Prompt, candidates: Sequence[Candidate], cost: CostModel, instance: int
) -> Route:
    """Returns the route on which an instance uses only its own cached blocks."""
    candidate = candidates[instance]
    prefill_s = prompt.prefill(cost, candidate.own_blocks)
    return Route(instance, candidate.own_blocks, None, candidate.queue_s + prefill_s, prefill_s)


def _kvcache_centric(
    prompt: Prompt, candidates: Sequence[Candidate], cost: CostModel, threshold: float
) -> list[Route]:
    """Returns each candidate's route under Mooncake's Algorithm 1.

    A candidate without any cached blocks always copies the prefix if another candidate has one.
    """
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
