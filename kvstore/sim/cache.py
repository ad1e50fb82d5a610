"""Replays a trace through a simulated cache, to compare eviction policies.

A cache holds only block ids. Each request first counts its cached prefix as hits. All its blocks
are then inserted and the excess is evicted, as on a node whose background eviction keeps up.

The production policies run the node's own code (`_core.PolicyCache`). This module adds the offline
optimum and textbook policies for comparison.
"""

from __future__ import annotations

import heapq
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import takewhile
from typing import Final, Protocol

from kvstore import _core
from kvstore.errors import InvalidArgument
from kvstore.replay.workload import Request

NEVER: Final = 1 << 40  # A block that is never used again gets this value as its time of next use.
# DEPTHS is the maximum number of blocks in a prompt.
# `request * DEPTHS + depth` sorts blocks by request, and then by position in the prompt.
DEPTHS: Final = 1 << 20


class Cache(Protocol):
    """Defines the interface of a simulated cache, for every eviction policy."""

    def use(self, ids: Sequence[int], time_ms: int = 0, /) -> tuple[int, list[int]]:
        """Serves a request. Returns (length of its cached prefix in blocks, evicted block ids)."""


# A `Rank` function gives each block a score, and the block with the lowest score is evicted first.
# A block's eviction score is a function of (use count, last use, position in prompt, next use).
Rank = Callable[[int, int, int, int], int]


def rank_optimum(_count: int, _request: int, depth: int, next_request: int) -> int:
    """Evicts the block whose next use is furthest away, which is Belady's offline optimum."""
    return -next_request * DEPTHS - depth


def rank_lru_plain(_count: int, request: int, depth: int, _next: int) -> int:
    """Implements textbook LRU. Within one request, the first block is evicted first."""
    return request * DEPTHS + depth


def rank_lfu_plain(count: int, request: int, depth: int, _next: int) -> int:
    """Evicts the least frequently used block, and breaks ties by LRU."""
    return ((count << 40) + request) * DEPTHS + depth


def rank_length_aware_plain(count: int, request: int, depth: int, _next: int) -> int:
    """Evicts the least frequently used block. In a tie, it prefers to evict old blocks and blocks
    that are deep in a prompt.
    """
    # A block that is one position deeper in its prompt counts as 100 requests older.
    return (count << 40) + request - 100 * depth


class RankedCache:
    """Simulates a cache that scores a block on each use, and evicts the lowest score first."""

    def __init__(self, capacity_blocks: int, rank: Rank, next_requests: Iterator[list[int]]):
        self._capacity = capacity_blocks
        self._rank = rank
        self._next_requests = next_requests
        self._request = 0
        self._scores: dict[int, int] = {}  # `_scores` maps each cached block to its eviction score.
        self._counts: Counter[int] = Counter()
        # `_order` is a heap of (eviction score, block id). Eviction skips its outdated entries.
        self._order: list[tuple[int, int]] = []

    def use(self, ids: Sequence[int], _time_ms: int = 0, /) -> tuple[int, list[int]]:
        """Serves a request. Returns (length of its cached prefix in blocks, evicted block ids)."""
        held, counts, order, rank = self._scores, self._counts, self._order, self._rank
        hits = leading_run(held, ids)
        evicted: list[int] = []
        for depth, (key, following) in enumerate(zip(ids, next(self._next_requests), strict=True)):
            if depth == self._capacity and rank is rank_optimum:
                # The prompt is larger than the whole cache. Keep its first blocks, as a node does.
                break
            while key not in held and len(held) >= self._capacity:
                least, victim = heapq.heappop(order)
                if held.get(victim) == least:
                    del held[victim], counts[victim]
                    evicted.append(victim)
            counts[key] += 1
            held[key] = now = rank(counts[key], self._request, depth, following)
            heapq.heappush(order, (now, key))
        self._request += 1
        return hits, evicted


def leading_run(held: dict[int, int] | dict[int, None], ids: Sequence[int]) -> int:
    """Returns the length of the longest prefix of `ids` that is in `held`."""
    return sum(1 for _ in takewhile(held.__contains__, ids))


RANKS: Final[dict[str, Rank]] = {
    "optimum": rank_optimum,
    "lru_plain": rank_lru_plain,
    "lfu_plain": rank_lfu_plain,
    "length_aware_plain": rank_length_aware_plain,
}
POLICIES: Final = (*_core.POLICIES, "optimum")  # These policies are compared by default.
ALL_POLICIES: Final = (*_core.POLICIES, *RANKS)


def make_cache(
    policy: str, capacity_blocks: int, trace: Sequence[Sequence[int]], ssd_share: float = 0
) -> Cache:
    """Creates a simulated cache with the named eviction policy.

    `trace` must list the prompts that the cache will serve, in order. The "optimum" policy uses it
    to look ahead.
    """
    if policy in _core.POLICIES:
        return _core.PolicyCache(policy, capacity_blocks, ssd_share)
    if policy not in RANKS:
        raise InvalidArgument(f"no policy {policy!r}; use {', '.join(ALL_POLICIES)}")
    following = next_requests(trace) if policy == "optimum" else [[0] * len(ids) for ids in trace]
    return RankedCache(capacity_blocks, RANKS[policy], iter(following))


def next_requests(trace: Sequence[Sequence[int]]) -> list[list[int]]:
    """Finds when each block is used next. `result[i][j]` is the index of the next request that uses
    block j of request i.
    """
    seen: dict[int, int] = {}
    result: list[list[int]] = []
    for number in range(len(trace) - 1, -1, -1):
        result.append([seen.get(key, NEVER) for key in trace[number]])
        seen.update(dict.fromkeys(trace[number], number))
    return result[::-1]


@dataclass(frozen=True, slots=True)
class HitRatio:
    """Holds the hit ratios of a whole trace in a cache that starts empty."""

    policy: str
    capacity_blocks: int  # A capacity of 0 means unlimited.
    block_hit_ratio: float
    token_hit_ratio: float


def hit_blocks(
    trace: Sequence[Request], policy: str, capacity_blocks: int, *, ssd_share: float = 0
) -> list[int]:
    """Replays a trace through one cache, and returns the number of blocks that each request hits.

    A capacity of 0 means unlimited. `ssd_share` tells the adaptive policy what fraction of the
    cache is on SSD. Raises InvalidArgument.
    """
    if capacity_blocks < 0 or not trace:
        raise InvalidArgument("a simulation needs requests, and capacities of 0 blocks or more")
    chains = [request.hash_ids for request in trace]
    cache = make_cache(policy, capacity_blocks or NEVER, chains, ssd_share)
    start_ms = trace[0].timestamp_ms
    return [cache.use(tuple(each.hash_ids), each.timestamp_ms - start_ms)[0] for each in trace]


def token_share(trace: Sequence[Request], hits: Iterable[int]) -> float:
    """Returns the token hit ratio, given the number of prefix blocks that each request hit."""
    pairs = zip(trace, hits, strict=True)
    tokens = sum(min(blocks * each.block_tokens, each.input_length) for each, blocks in pairs)
    return tokens / sum(request.input_length for request in trace)


def replay_cache(
    trace: Sequence[Request], policy: str, capacity_blocks: int, *, ssd_share: float = 0
) -> HitRatio:
    """Replays a trace through one cache, and returns its block and token hit ratios."""
    hits = hit_blocks(trace, policy, capacity_blocks, ssd_share=ssd_share)
    blocks = sum(len(request.hash_ids) for request in trace)
    return HitRatio(policy, capacity_blocks, sum(hits) / blocks, token_share(trace, hits))
