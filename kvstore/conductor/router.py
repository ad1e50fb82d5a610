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

# An instance copies a peer's cached prefix if that would more than double its cache hit.
# Balancing thresholds from 1 to 8 all perform within a few percent of each other.
BALANCING_THRESHOLD: Final = 2.0
ROUTERS: Final = ("random", "load_balancing", "cache_aware", "kvcache_centric")


@dataclass(frozen=True, slots=True)
class Candidate:
    """Describes the current state of a prefill instance."""

    queue_s: float  # `queue_s` is how long a new prompt would wait for its prefill to start.
    own_blocks: int  # `own_blocks` is the number of prefix blocks that the instance has cached.
    # `sending_s` is the time until the instance finishes its outgoing KV transfers.
    sending_s: float = 0.0


@dataclass(frozen=True, slots=True)
class Route:
    """Describes how one instance would prefill a prompt, and the predicted TTFT."""

    instance: int
    # `cached_blocks` is the length of the cache hit, including any blocks copied from a peer.
    cached_blocks: int
    # `source` is the instance to copy the cached prefix from, or None if no copy is needed.
    source: int | None
    ttft_s: float
    prefill_s: float  # `prefill_s` is the predicted compute time, without queueing or KV transfer.
    # `copied_blocks` is the number of blocks to copy from another instance before the prefill.
    copied_blocks: int = 0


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
    """Picks the instance that will prefill a prompt. `router` names the routing policy."""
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
    """Predicts the cache hits and TTFT of the prompt on each candidate instance.

    With the kvcache_centric policy, an instance may first copy a longer prefix from a peer. It does
    so if its hit would grow by a factor of more than `balancing_threshold`.
    """
    if router == "kvcache_centric":
        return _kvcache_centric(prompt, candidates, cost, balancing_threshold)
    return [_local(prompt, candidates, cost, i) for i in range(len(candidates))]


def _local(
    prompt: Prompt, candidates: Sequence[Candidate], cost: CostModel, instance: int
) -> Route:
    """Predicts the TTFT on `instance` if it uses only its own cached blocks."""
    candidate = candidates[instance]
    prefill_s = prompt.prefill(cost, candidate.own_blocks)
    return Route(instance, candidate.own_blocks, None, candidate.queue_s + prefill_s, prefill_s)


def _kvcache_centric(
    prompt: Prompt, candidates: Sequence[Candidate], cost: CostModel, threshold: float
) -> list[Route]:
    """Predicts the cache hits and TTFT on each instance, using Mooncake's Algorithm 1."""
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
