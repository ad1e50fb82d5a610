"""Estimates the hit ratio, saved prefill and cost of different store sizes, for `kvstore plan`.

The hit ratio curve comes from a running store's statistics, or from replaying a trace. This module
does no I/O.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, fields, replace
from typing import Final

from kvstore.config import NODE_POLICY
from kvstore.demand import Demand, lasting_shares, traffic_s
from kvstore.demand_text import NO_MATCHES, why_no_forecast
from kvstore.errors import InvalidArgument
from kvstore.replay.trace import times
from kvstore.replay.workload import Request, summarize
from kvstore.sim.cache import token_share
from kvstore.sim.model import ModelBytes
from kvstore.sim.sample import Sample

GIB: Final = 1 << 30
# This much of an SSD file is reserved for its header (cpp/disk/disk_file.cc).
SSD_HEADER_BYTES: Final = 1 << 20
# A full disk has about three regions free or half written (kFreeAhead in cpp/disk/regions.h).
_FREE_REGIONS: Final = 3
MONTH_HOURS: Final = 730
# The capacity planner simulates the store's current size and up to nine other sizes.
SIZES: Final = 9


@dataclass(frozen=True, slots=True)
class Size:
    """Holds the estimates for one store size.

    The `filled` flag is False if there has been too little traffic to fill a cache of this size. In
    that case the hit ratio may still rise.
    """

    dram_bytes: int
    ssd_bytes: int
    hit_ratio: float
    today: bool = False
    filled: bool = True
    # `other_hit_ratio` is the hit ratio with a second eviction policy, simulated for comparison.
    other_hit_ratio: float | None = None
    # `engine_share` is the fraction of prompt tokens that hit the engines' own caches, if known.
    engine_share: float | None = None
    # `store_share` is the fraction of prompt tokens that the store supplies, if known.
    store_share: float | None = None
    other_store_share: float | None = None

    @property
    def added_share(self) -> float:
        """Returns the fraction of prompt tokens that miss the engines' caches but hit the store.

        If that is unknown, returns the store's hit ratio, which may be higher.
        """
        return self.hit_ratio if self.store_share is None else self.store_share

    @property
    def computed_share(self) -> float:
        """Returns the share of prompt tokens that must still be prefilled."""
        return max(0, 1 - (self.engine_share or 0) - self.added_share)

    @property
    def total_bytes(self) -> int:
        """Returns the combined size of the DRAM and SSD tiers."""
        return self.dram_bytes + self.ssd_bytes


@dataclass(frozen=True, slots=True)
class Plan:
    """Holds a capacity plan, with estimates for several store sizes.

    `hourly_tokens` is the number of prompt tokens that arrive per hour. It is None if there was too
    little traffic to tell.
    """

    sizes: tuple[Size, ...]
    policy: str
    token_bytes: float
    hourly_tokens: float | None
    period_s: float  # The estimates are based on `period_s` seconds of traffic.
    # This warning is set if the predicted hit ratio disagrees with the measured one.
    doubt: str = ""
    # `other_policy` is a second eviction policy that is simulated for comparison.
    other_policy: str | None = None
    trace_sample: int = 1  # One in every `trace_sample` blocks of the trace was replayed.
    # If True, the estimates include hits that the engines' own caches could have served.
    includes_engine_hits: bool = True
    no_forecast: str = ""  # This text explains why `hourly_tokens` is None.


@dataclass(frozen=True, slots=True)
class Prices:
    """Holds the prices for a cost estimate.

    DRAM and SSD are priced per GiB-month, and GPUs per hour. `prefill_speed` is in tokens per
    second for one GPU.
    """

    dram_price: float
    gpu_price: float
    prefill_speed: float
    ssd_price: float | None = None

    def __post_init__(self) -> None:
        for name in (each.name for each in fields(self)):
            value = getattr(self, name)
            if value is not None and not 0 < value < math.inf:
                raise InvalidArgument(f"--{name.replace('_', '-')} is {value}; it must be above 0")

    def monthly_cost(self, size: Size, hourly_tokens: float) -> float:
        """Returns the monthly cost of storage and prefill, ignoring the engines' own caches."""
        return self._cost(size, hourly_tokens * (1 - size.hit_ratio))

    def net_monthly_cost(self, size: Size, hourly_tokens: float) -> float:
        """Returns the monthly cost of storage and prefill.

        Unlike `monthly_cost`, this counts the prefill that the engines' own caches save.
        """
        return self._cost(size, hourly_tokens * size.computed_share)

    def _cost(self, size: Size, hourly_prefill: float) -> float:
        if size.ssd_bytes and self.ssd_price is None:
            raise InvalidArgument("these sizes have an SSD tier; give --ssd-price too")
        gpus = hourly_prefill / self.prefill_speed / 3600
        memory = size.dram_bytes * self.dram_price + size.ssd_bytes * (self.ssd_price or 0)
        return memory / GIB + gpus * self.gpu_price * MONTH_HOURS


def _tiers(total_bytes: int, dram_bytes: int, on_ssd: bool) -> tuple[int, int]:
    """Splits `total_bytes` into (DRAM bytes, SSD bytes).

    If `on_ssd` is true, DRAM is capped at `dram_bytes` and the SSD gets the rest. Otherwise
    everything goes to DRAM.
    """
    dram = min(total_bytes, dram_bytes) if on_ssd else total_bytes
    return dram, total_bytes - dram


def plan_of_store(demand: Demand, *, on_ssd: bool) -> Plan:
    """Builds a capacity plan from a running store's hit ratio curve.

    Raises InvalidArgument if the store has no curve yet, or if a tenant's token was used.
    """
    curve = demand.curve
    if not curve.policy:
        raise InvalidArgument("a plan needs the cluster's token, not a tenant's")
    if not demand.tokens:
        raise InvalidArgument(f"there is no curve yet: {NO_MATCHES}")
    if not curve.points or not any(space.tokens for space in demand.namespaces):
        raise InvalidArgument("there is no curve yet: it begins once matched blocks are stored")
    blocks = sum(space.tokens / space.block_tokens for space in demand.namespaces)
    block_tokens = sum(space.tokens for space in demand.namespaces) / blocks
    sizes = tuple(
        Size(
            *_tiers(point.size_bytes, curve.dram_bytes, on_ssd or curve.ssd_bytes > 0),
            point.hit_ratio,
            point.factor == 1,
            point.filled,
        )
        for point in curve.points
    )
    token_bytes = (curve.dram_bytes + curve.ssd_bytes) / max(1, curve.held_blocks) / block_tokens
    why = why_no_forecast(traffic_s(demand))
    hourly = None if why else curve.blocks * block_tokens / curve.window_s * 3600
    plan = Plan(
        sizes, curve.policy, token_bytes, hourly, curve.window_s, curve.doubt, no_forecast=why
    )
    return _with_live_shares(plan, demand)


def _with_live_shares(plan: Plan, demand: Demand) -> Plan:
    """Fills in `engine_share` and `store_share` for each store size, using live statistics.

    We assume that resizing the store does not affect the hits in the engines' own caches.
    """
    today, shares = demand.curve.at(1), lasting_shares(demand)
    if today is None or shares is None:
        return plan
    engine, store, is_mixed = shares

    def share(size: Size) -> float:
        gain = max(size.hit_ratio, engine) - max(today.hit_ratio, engine)
        return max(0, min(store + gain, 1 - engine))

    sizes = tuple(replace(of, engine_share=engine, store_share=share(of)) for of in plan.sizes)
    return replace(plan, sizes=sizes, includes_engine_hits=is_mixed)


def sizes_for(trace: Sequence[Request], token_bytes: int, today_bytes: int) -> list[int]:
    """Returns the store sizes to simulate, in bytes. The current size is included."""
    block_bytes = token_bytes * trace[0].block_tokens
    most = 1 << (summarize(trace).distinct_blocks * block_bytes - 1).bit_length()
    halves = [most >> shift for shift in range(SIZES) if most >> shift >= block_bytes]
    return sorted({*halves, today_bytes} - {0})


def ssd_payload_bytes(capacity_bytes: int) -> int:
    """Returns how many bytes of blocks one full disk of this capacity holds."""
    # This is the rule of region_bytes_of() in cpp/disk/disk_file.cc.
    region_bytes = 1 << min(max((capacity_bytes // 64).bit_length() - 1, 20), 26)
    regions = (capacity_bytes - SSD_HEADER_BYTES) // region_bytes
    return max(0, regions - _FREE_REGIONS) * region_bytes


def _hits(
    sample: Sample, policy: str, token_bytes: int, dram_bytes: int, ssd_bytes: int
) -> list[int]:
    """Simulates a store of the given size, and returns each request's hit length in blocks."""
    # The SSD tier evicts only by "lru" or "adaptive", so a mostly-SSD store is simulated that way.
    name = policy if ssd_bytes <= dram_bytes or policy == "adaptive" else "lru"
    ssd_bytes = ssd_payload_bytes(ssd_bytes)
    ssd_share = ssd_bytes / max(1, dram_bytes + ssd_bytes)

    def replay(size: float) -> list[int]:
        blocks = max(1, int(size) // (token_bytes * sample.trace[0].block_tokens))
        return sample.hit_blocks(name, blocks, ssd_share)

    at_most = replay(dram_bytes + ssd_bytes)
    # Some blocks are in both DRAM and SSD, which reduces the effective capacity.
    in_both = token_share(sample.trace, at_most) * min(dram_bytes, ssd_bytes)
    return replay(dram_bytes + ssd_bytes - in_both) if in_both else at_most


def plan_of_trace(
    trace: Sequence[Request],
    policy: str,
    token_bytes: int,
    today: tuple[int, int],
    *,
    on_ssd: bool,
    engine_bytes: int | None = None,
    busy_s: float | None = None,
    advance: Callable[[], None] = lambda: None,
) -> Plan:
    """Builds a capacity plan by replaying a trace at several store sizes.

    today: the store's current (DRAM, SSD) size in bytes, or zeros.
    engine_bytes: the total size of the engines' own caches.
    busy_s: the trace's duration, with long idle periods shortened.
    """
    sample = Sample(trace)
    # Assume perfect cache-aware routing, so that the engines' caches act as one LRU cache.
    own = None if engine_bytes is None else _hits(sample, "lru", token_bytes, engine_bytes, 0)
    other = NODE_POLICY if policy == "lru" else "lru"
    sizes = []
    for total in sizes_for(trace, token_bytes, sum(today)):
        dram, ssd = _tiers(total, today[0], on_ssd or today[1] > 0)
        both = [_hits(sample, name, token_bytes, dram, ssd) for name in (policy, other)]
        ratio, beside = (token_share(trace, hits) for hits in both)
        size = Size(dram, ssd, ratio, total == sum(today), other_hit_ratio=beside)
        if own is not None:
            engine = token_share(trace, own)
            store, beside = (token_share(trace, map(max, own, hits)) - engine for hits in both)
            size = replace(size, engine_share=engine, store_share=store, other_store_share=beside)
        sizes.append(size)
        advance()
    summary = summarize(trace)
    period_s = summary.duration_ms / 1000
    if busy_s is None:
        busy_s = times.busy_s(request.timestamp_ms for request in trace)
    why = why_no_forecast(busy_s)
    hourly = None if why else summary.input_tokens / period_s * 3600
    return Plan(
        tuple(sizes),
        policy,
        token_bytes,
        hourly,
        period_s,
        other_policy=other,
        trace_sample=sample.step,
        includes_engine_hits=own is None,
        no_forecast=why,
    )


def token_bytes_in(trace: Sequence[Request], model: ModelBytes) -> int:
    """Returns the average number of bytes stored per token.

    A hybrid model also stores one snapshot of its recurrent state per prompt. The size of these
    snapshots is spread over all tokens.
    """
    if not model.state_bytes:
        return model.token_bytes
    block_tokens, snapshots = trace[0].block_tokens, set()
    for request in trace:
        if end := (request.input_length - 1) // model.state_tokens * model.state_tokens:
            snapshots.add((end, request.hash_ids[(end - 1) // block_tokens]))
    tokens = summarize(trace).distinct_blocks * block_tokens
    return model.token_bytes + round(len(snapshots) * model.state_bytes / tokens)
