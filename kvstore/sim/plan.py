"""How much memory to buy: the hit ratio, the saved prefill and the cost of each size.

The curve comes from a running store, or from a trace and a model. Pure: no store or clock.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, fields
from typing import Final

from kvstore.config import NODE_POLICY
from kvstore.demand import NO_MATCHES, Demand
from kvstore.errors import InvalidArgument
from kvstore.replay.workload import Request, summarize
from kvstore.sim.cache import replay_cache
from kvstore.sim.model import ModelBytes

GIB: Final = 1 << 30
SSD_HEADER_BYTES: Final = 1 << 20  # The tier's file begins with a header (cpp/disk/disk_file.cc).
MONTH_HOURS: Final = 730
SIZES: Final = 9  # of a trace: a power of two that holds all its blocks, and each half of that


@dataclass(frozen=True, slots=True)
class Size:
    """One row of a plan. Until `filled`, its ratio may still rise."""

    dram_bytes: int
    ssd_bytes: int
    hit_ratio: float
    today: bool = False
    filled: bool = True
    other_hit_ratio: float | None = None  # with `Plan.other_policy`

    @property
    def total_bytes(self) -> int:
        """Of both tiers."""
        return self.dram_bytes + self.ssd_bytes


@dataclass(frozen=True, slots=True)
class Plan:
    """`hourly_tokens` are those of all prompts; None if the requests took no time."""

    sizes: tuple[Size, ...]
    policy: str
    token_bytes: float
    hourly_tokens: float | None
    period_s: float  # of the traffic
    doubt: str = ""  # as `LiveCurve.doubt`
    other_policy: str | None = None  # of a trace: shown beside `policy`


@dataclass(frozen=True, slots=True)
class Prices:
    """DRAM and SSD for a GiB and a month, a GPU for an hour, and its prefill in tokens a second."""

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
        """The memory, and the GPU time of the prefill that it does not save."""
        if size.ssd_bytes and self.ssd_price is None:
            raise InvalidArgument("these sizes have an SSD tier; give --ssd-price too")
        gpus = hourly_tokens * (1 - size.hit_ratio) / self.prefill_speed / 3600
        memory = size.dram_bytes * self.dram_price + size.ssd_bytes * (self.ssd_price or 0)
        return memory / GIB + gpus * self.gpu_price * MONTH_HOURS


def _tiers(total_bytes: int, dram_bytes: int, on_ssd: bool) -> tuple[int, int]:
    """With `on_ssd`, what is beyond today's DRAM is SSD."""
    dram = min(total_bytes, dram_bytes) if on_ssd else total_bytes
    return dram, total_bytes - dram


def plan_of_store(demand: Demand, *, on_ssd: bool) -> Plan:
    """From the live curve. Raises InvalidArgument if there is none yet."""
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
    hourly = curve.blocks * block_tokens / curve.window_s * 3600 if curve.window_s else None
    return Plan(sizes, curve.policy, token_bytes, hourly, curve.window_s, curve.doubt)


def sizes_for(trace: Sequence[Request], token_bytes: int, today_bytes: int) -> list[int]:
    """The sizes at which a trace is replayed."""
    block_bytes = token_bytes * trace[0].block_tokens
    most = 1 << (summarize(trace).distinct_blocks * block_bytes - 1).bit_length()
    halves = [most >> shift for shift in range(SIZES) if most >> shift >= block_bytes]
    return sorted({*halves, today_bytes} - {0})


def _hit_ratio(
    trace: Sequence[Request], policy: str, token_bytes: int, dram_bytes: int, ssd_bytes: int
) -> float:
    """An SSD tier counts at its size, and only adaptive steers it. A block that is hit keeps its
    copy there, so the DRAM adds only the blocks that are new."""
    name = policy if ssd_bytes <= dram_bytes or policy == "adaptive" else "lru"
    ssd_bytes = max(0, ssd_bytes - SSD_HEADER_BYTES)
    ssd_share = ssd_bytes / max(1, dram_bytes + ssd_bytes)

    def replay(size: float) -> float:
        blocks = max(1, int(size) // (token_bytes * trace[0].block_tokens))
        return replay_cache(trace, name, blocks, ssd_share=ssd_share).token_hit_ratio

    at_most = replay(dram_bytes + ssd_bytes)
    in_both = at_most * min(dram_bytes, ssd_bytes)
    return replay(dram_bytes + ssd_bytes - in_both) if in_both else at_most


def plan_of_trace(
    trace: Sequence[Request],
    policy: str,
    token_bytes: int,
    today: tuple[int, int],
    *,
    on_ssd: bool,
    advance: Callable[[], None] = lambda: None,
) -> Plan:
    """`today` are the bytes of DRAM and of SSD, or zeros."""
    other = NODE_POLICY if policy == "lru" else "lru"
    sizes = []
    for total in sizes_for(trace, token_bytes, sum(today)):
        dram, ssd = _tiers(total, today[0], on_ssd or today[1] > 0)
        ratio, beside = (
            _hit_ratio(trace, name, token_bytes, dram, ssd) for name in (policy, other)
        )
        sizes.append(Size(dram, ssd, ratio, total == sum(today), other_hit_ratio=beside))
        advance()
    summary = summarize(trace)
    hourly = summary.input_tokens / summary.duration_ms * 3.6e6 if summary.duration_ms else None
    period_s = summary.duration_ms / 1000
    return Plan(tuple(sizes), policy, token_bytes, hourly, period_s, other_policy=other)


def token_bytes_in(trace: Sequence[Request], model: ModelBytes) -> int:
    """One stored token's bytes, with its share of the snapshots of a recurrent state.

    Each prompt leaves one snapshot, at its last boundary of the engine's blocks.
    """
    if not model.state_bytes:
        return model.token_bytes
    block_tokens, snapshots = trace[0].block_tokens, set()
    for request in trace:
        if end := (request.input_length - 1) // model.state_tokens * model.state_tokens:
            snapshots.add((end, request.hash_ids[(end - 1) // block_tokens]))
    tokens = summarize(trace).distinct_blocks * block_tokens
    return model.token_bytes + round(len(snapshots) * model.state_bytes / tokens)
