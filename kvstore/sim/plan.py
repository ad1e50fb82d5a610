"""How much memory to buy: the hit ratio, the saved prefill and the cost of each size.

The curve comes from a running store, or from a trace and a model. Pure: no store or clock.
"""

from __future__ import annotations

import json
import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, fields
from pathlib import Path
from typing import Any, Final

from kvstore.demand import NO_MATCHES, Demand
from kvstore.errors import InvalidArgument
from kvstore.replay.workload import BLOCK_TOKENS, Request, summarize
from kvstore.sim.cache import replay_cache
from kvstore.spec import DTYPE_BYTES
from kvstore.text import encoding_of

GIB: Final = 1 << 30
MONTH_HOURS: Final = 730
CONFIG_BYTES_MAX: Final = 16 << 20
SIZES: Final = 9  # of a trace: a power of two that holds all its blocks, and each half of that


@dataclass(frozen=True, slots=True)
class Size:
    """One row of a plan. Until `filled`, its ratio may still rise."""

    dram_bytes: int
    ssd_bytes: int
    hit_ratio: float
    today: bool = False
    filled: bool = True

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
    if not curve.points:
        raise InvalidArgument("there is no curve yet: it begins once matched blocks are stored")
    blocks = sum(space.tokens / space.block_tokens for space in demand.namespaces)
    block_tokens = demand.tokens / blocks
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
    block_bytes = token_bytes * BLOCK_TOKENS
    most = 1 << (summarize(trace).distinct_blocks * block_bytes - 1).bit_length()
    halves = [most >> shift for shift in range(SIZES) if most >> shift >= block_bytes]
    return sorted({*halves, today_bytes} - {0})


def plan_of_trace(
    trace: Sequence[Request],
    policy: str,
    token_bytes: int,
    today: tuple[int, int],
    *,
    on_ssd: bool,
    advance: Callable[[], None] = lambda: None,
) -> Plan:
    """`today` are the bytes of DRAM and of SSD, or zeros. An SSD tier evicts as lru does."""
    sizes = []
    for total in sizes_for(trace, token_bytes, sum(today)):
        dram, ssd = _tiers(total, today[0], on_ssd or today[1] > 0)
        blocks = max(1, total // (token_bytes * BLOCK_TOKENS))
        ratio = replay_cache(trace, "lru" if ssd > dram else policy, blocks).token_hit_ratio
        sizes.append(Size(dram, ssd, ratio, total == sum(today)))
        advance()
    summary = summarize(trace)
    hourly = summary.input_tokens / summary.duration_ms * 3.6e6 if summary.duration_ms else None
    return Plan(tuple(sizes), policy, token_bytes, hourly, summary.duration_ms / 1000)


def token_bytes_of(model: Path, dtype: str | None) -> int:
    """One token's KV bytes, by a model's config.json or its folder. Raises InvalidArgument."""
    path = model / "config.json" if model.is_dir() else model
    try:
        with path.open("rb") as file:
            text = file.read(CONFIG_BYTES_MAX)
        whole = json.loads(text.decode(encoding_of(text[:4])))
        config = {**whole, **whole.get("text_config", {})}
        return _elements_of(config) * _element_bytes(dtype, config)
    except InvalidArgument:
        raise
    except OSError as error:
        raise InvalidArgument(
            f"{path}: {error.strerror}; name a model's config.json, or give --token-bytes"
        ) from None
    except (ValueError, LookupError, TypeError, AttributeError, RecursionError) as error:
        raise InvalidArgument(
            f"{path} does not say how large the model's KV is ({error}); give --token-bytes"
        ) from None


def _element_bytes(dtype: str | None, config: dict[str, Any]) -> int:
    name = dtype or config.get("dtype") or config.get("torch_dtype")
    if name not in DTYPE_BYTES:
        raise InvalidArgument(f"the KV's dtype is {name!r}; give --dtype {'|'.join(DTYPE_BYTES)}")
    return DTYPE_BYTES[name]


def _elements_of(config: dict[str, Any]) -> int:
    """The connector saves every block of a window's layers too, so all layers count."""

    def number(name: str) -> int:
        if type(config[name]) is not int or config[name] < 1:
            raise ValueError(f"{name} is no number above 0")
        return int(config[name])

    kinds = config.get("layer_types") or ()
    if "state_size" in config or any("mamba" in kind or "linear" in kind for kind in kinds):
        raise ValueError("it has recurrent layers")
    if config.get("kv_lora_rank"):
        return number("num_hidden_layers") * (number("kv_lora_rank") + number("qk_rope_head_dim"))
    heads = number("num_attention_heads")
    head_dim = number("head_dim") if config.get("head_dim") else number("hidden_size") // heads
    kv_heads = number("num_key_value_heads") if config.get("num_key_value_heads") else heads
    return 2 * number("num_hidden_layers") * kv_heads * max(1, head_dim)
