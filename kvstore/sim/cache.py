"""Which blocks stay when memory is short: a trace through one cache, by several policies.

A cache holds ids of blocks. A request first counts its hits, the leading run that is held; then all
its blocks are used and held, and what is too much goes. So it is at a node whose background
eviction keeps up. A node's policies are the node's own code (`_core.PolicyCache`); here stand those
that only a study can have: the optimum, and policies as papers describe them.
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

NEVER: Final = 1 << 40  # the next use of a block that is not used again
DEPTHS: Final = 1 << 20  # more than blocks in a chain


class Cache(Protocol):
    """What every policy answers to."""

    def use(self, ids: Sequence[int], time_ms: int = 0, /) -> tuple[int, list[int]]:
        """A request with this chain: blocks that were hit, and ids that were evicted after it."""


# The lowest rank goes first.
# It is told how often the block was used since it came, by which request, how deep it stands in its
# chain, and which request will use it next; only the optimum looks at that.
Rank = Callable[[int, int, int, int], int]


def rank_optimum(_count: int, _request: int, depth: int, next_request: int) -> int:
    """Used again the latest: nobody can know, and nobody can do better."""
    return -next_request * DEPTHS - depth


def rank_lru_plain(_count: int, request: int, depth: int, _next: int) -> int:
    """As papers have it: of one request the head is the oldest."""
    return request * DEPTHS + depth


def rank_lfu_plain(count: int, request: int, depth: int, _next: int) -> int:
    """Fewest uses, then least recent."""
    return ((count << 40) + request) * DEPTHS + depth


def rank_length_aware_plain(count: int, request: int, depth: int, _next: int) -> int:
    """The same, but blocks late in a prompt count as older by 100 requests each."""
    return (count << 40) + request - 100 * depth


class RankedCache:
    """The lowest rank first. A rank is given at each use, and holds until the next."""

    def __init__(self, capacity_blocks: int, rank: Rank, next_requests: Iterator[list[int]]):
        self._capacity = capacity_blocks
        self._rank = rank
        self._next_requests = next_requests
        self._request = 0
        self._held: dict[int, int] = {}  # id → rank
        self._counts: Counter[int] = Counter()
        self._order: list[tuple[int, int]] = []  # a heap of (rank, id); outdated ones are skipped

    def use(self, ids: Sequence[int], _time_ms: int = 0, /) -> tuple[int, list[int]]:
        """See `Cache`."""
        held, counts, order, rank = self._held, self._counts, self._order, self._rank
        hits = leading_run(held, ids)
        evicted: list[int] = []
        for depth, (key, following) in enumerate(zip(ids, next(self._next_requests), strict=True)):
            if depth == self._capacity and rank is rank_optimum:
                break  # As at a node, a chain that is too long keeps its head.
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
    """How many blocks of a chain are held, from its head."""
    return sum(1 for _ in takewhile(held.__contains__, ids))


RANKS: Final[dict[str, Rank]] = {
    "optimum": rank_optimum,
    "lru_plain": rank_lru_plain,
    "lfu_plain": rank_lfu_plain,
    "length_aware_plain": rank_length_aware_plain,
}
POLICIES: Final = (*_core.POLICIES, "optimum")  # what a study shows
ALL_POLICIES: Final = (*_core.POLICIES, *RANKS)


def make_cache(
    policy: str, capacity_blocks: int, trace: Sequence[Sequence[int]], ssd_share: float = 0
) -> Cache:
    """A cache by the name of its policy; the ranked ones need the chains that will come."""
    if policy in _core.POLICIES:
        return _core.PolicyCache(policy, capacity_blocks, ssd_share)
    if policy not in RANKS:
        raise InvalidArgument(f"no policy {policy!r}; use {', '.join(ALL_POLICIES)}")
    following = next_requests(trace) if policy == "optimum" else [[0] * len(ids) for ids in trace]
    return RankedCache(capacity_blocks, RANKS[policy], iter(following))


def next_requests(trace: Sequence[Sequence[int]]) -> list[list[int]]:
    """For each block of each request the number of the next request that uses it."""
    seen: dict[int, int] = {}
    result: list[list[int]] = []
    for number in range(len(trace) - 1, -1, -1):
        result.append([seen.get(key, NEVER) for key in trace[number]])
        seen.update(dict.fromkeys(trace[number], number))
    return result[::-1]


@dataclass(frozen=True, slots=True)
class HitRatio:
    """Of a whole trace through one cache that starts empty."""

    policy: str
    capacity_blocks: int  # 0: unlimited
    block_hit_ratio: float
    token_hit_ratio: float


def hit_blocks(
    trace: Sequence[Request], policy: str, capacity_blocks: int, *, ssd_share: float = 0
) -> list[int]:
    """Replays a trace through one cache, and returns each request's hits. With 0 blocks nothing is
    ever evicted.

    `ssd_share` is the share of the cache that is on SSD, where `adaptive` evicts further ahead.
    Raises InvalidArgument.
    """
    if capacity_blocks < 0 or not trace:
        raise InvalidArgument("a study needs requests, and capacities of 0 blocks or more")
    chains = [request.hash_ids for request in trace]
    cache = make_cache(policy, capacity_blocks or NEVER, chains, ssd_share)
    start_ms = trace[0].timestamp_ms
    return [cache.use(tuple(each.hash_ids), each.timestamp_ms - start_ms)[0] for each in trace]


def token_share(trace: Sequence[Request], hits: Iterable[int]) -> float:
    """The share of all prompt tokens that is in so many leading blocks of each request."""
    pairs = zip(trace, hits, strict=True)
    tokens = sum(min(blocks * each.block_tokens, each.input_length) for each, blocks in pairs)
    return tokens / sum(request.input_length for request in trace)


def replay_cache(
    trace: Sequence[Request], policy: str, capacity_blocks: int, *, ssd_share: float = 0
) -> HitRatio:
    """The ratios of `hit_blocks`."""
    hits = hit_blocks(trace, policy, capacity_blocks, ssd_share=ssd_share)
    blocks = sum(len(request.hash_ids) for request in trace)
    return HitRatio(policy, capacity_blocks, sum(hits) / blocks, token_share(trace, hits))
