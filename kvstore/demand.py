"""Hit statistics: why prefix matches miss, and the hit ratio at other capacities (docs/misses.md).

The classes are immutable values, and may be used from any thread.
"""

from __future__ import annotations

import hashlib
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Final

from kvstore import _core
from kvstore.facts import read_facts
from kvstore.spec import OWN_MODELS, OWN_NAMESPACES, BlockSpec
from kvstore.text import duration_text

# `CAUSES` describes each cause of a cache miss. Each text must fit after the words "The block".
CAUSES: Final = {
    "not_stored": "was not stored",
    "evicted_dram": "was evicted from DRAM",
    "evicted_ssd": "was evicted from the SSD",
    "refused_ssd": "left DRAM, and the SSD did not admit it",
    "refused_quota": "was refused, since its tenant was at its quota",
    "refused_full": "was refused, since pinned or leased blocks left no room",
    "removed": "was removed",
    "cleared": "was cleared with its namespace",
    "corrupt": "was dropped, since its bytes or its disk had failed",
    "node_away": "is on a node that is away, or was lost with it",
    "older_node": "left a node that is too old to say why",
}
UNREAD_CAUSES: Final = {
    "unreachable": "was found, but the client could not reach its node",
    "timed_out": "was found, but its read timed out",
    "vanished": "was found, but was evicted or removed before its read",
    "damaged": "was found, but its read failed the checksum",
    "load_failed": "was found, but an engine's worker could not load it",
    "incomplete": "was found, but another KV group of its tokens was not",
}
TIERS: Final = ("dram", "ssd")
# `SOURCES` has the display text for the three ways in which an engine can get a token's KV.
SOURCES: Final = {
    "store": "loaded from the store",
    "engine": "in the engines' own caches",
    "computed": "computed",
}
CURVE_ERROR_MAX: Final = 0.04
# Engines report their token counts late, so the store's own count may be ahead by this factor.
_MATCHED_PER_REPORTED_MAX: Final = 1.5
_NEARLY_ALL: Final = 0.9
ID_SHOWN: Final = 12
# The hit statistics of namespaces that no longer exist are summed under this id.
_ENDED: Final = b"ended"


@dataclass(frozen=True, slots=True)
class Explanation:
    """Explains where a cached prefix ends, and why. `str()` gives the explanation as a sentence.

    blocks: the length of the cached prefix, in blocks.
    on_disk: how many of those blocks are on an SSD.
    cause: why the next block is missing, as a key of `kvstore.demand.CAUSES`. It is empty if the
        whole prompt is cached.
    departed: about how many of the missing blocks the store has seen before. The others are new.
    ago_s: the time since the cause; None where that is not known.
    remembers_s: how far back the store's eviction records reach.
    node_away: a node is or recently was away. A tenant token cannot see which keys that node has.
    other_namespaces: if the store knows nothing of the first block, the other namespaces of this
        tenant and model by their ids, each with the fields that differ: {field: (ours, theirs)}.
    """

    blocks: int
    on_disk: int
    cause: str
    departed: int
    ago_s: float | None
    remembers_s: float
    node_away: bool = False
    other_namespaces: Mapping[str, Mapping[str, tuple[str, str]]] = field(default_factory=dict)

    def __str__(self) -> str:
        on_disk = f", {self.on_disk:,} of them on an SSD" if self.on_disk else ""
        if not self.cause:
            return f"All {self.blocks:,} blocks are held{on_disk}."
        why = CAUSES[self.cause]
        if self.ago_s is not None:
            why += f" ({duration_text(self.ago_s)} ago)"
        elif self.cause == "not_stored":
            why += f" in the last {duration_text(self.remembers_s)}, as far as the store remembers"
        text = f"The prefix ends after {self.blocks:,} blocks{on_disk}: the next one {why}."
        if self.node_away and self.cause == "not_stored":
            text += " A node is away or was lost, and may have had it."
        for name, fields in self.other_namespaces.items():
            text += f" The namespace {name[:ID_SHOWN]} of this model has {difference_text(fields)}."
        return text


@dataclass(frozen=True, slots=True)
class Recent:
    """Counts the prompt tokens of the last `period_s` seconds, at most five minutes.

    prompt_tokens: the tokens that engines have reported, keyed by the source of their KV: "store",
        "engine" or "computed".
    unsplit_tokens: the tokens that were looked up, but whose source was not reported.
    unsplit_hit_tokens: the cache hits among `unsplit_tokens`.
    """

    period_s: float = 0.0
    prompt_tokens: Mapping[str, int] = field(default_factory=dict)
    unsplit_tokens: int = 0
    unsplit_hit_tokens: int = 0

    @property
    def shares(self) -> dict[str, float]:
        """Returns `prompt_tokens` as fractions of their total, or {} if no engine has reported any
        tokens.
        """
        tokens = sum(self.prompt_tokens.values())
        return {name: self.prompt_tokens[name] / tokens for name in SOURCES if tokens}


@dataclass(frozen=True, slots=True)
class NamespaceDemand:
    """Holds the hit statistics of one namespace. See `Demand` for the meaning of the counters."""

    id: str
    tenant: str
    model: str
    spec: Mapping[str, str]  # `spec` has the fields of the namespace's `BlockSpec`, as text.
    block_tokens: int
    hit_tokens: Mapping[str, int]
    missed_tokens: Mapping[str, int]
    unread_tokens: Mapping[str, int] = field(default_factory=dict)
    # `facts` maps the name of each engine setting to a digest of its value.
    facts: Mapping[str, str] = field(default_factory=dict)
    prompt_tokens: Mapping[str, int] = field(default_factory=dict)
    recent: Recent = field(default_factory=Recent, compare=False)

    @property
    def tokens(self) -> int:
        """Returns the number of tokens looked up in this namespace."""
        return sum(self.hit_tokens.values()) + sum(self.missed_tokens.values())


@dataclass(frozen=True, slots=True)
class CurvePoint:
    """Holds the hit ratio of a simulated cache that is `factor` times as large as the store.
    `filled` is True once that cache has warmed up.
    """

    factor: float
    size_bytes: int
    hit_ratio: float
    filled: bool


@dataclass(frozen=True, slots=True)
class LiveCurve:
    """Holds the hit ratios that a larger or smaller store would have, estimated by simulation.

    points: one estimate per capacity. This is empty until the store has cached a requested block.
    held_blocks: the current capacity, in blocks.
    blocks: the number of blocks that clients requested.
    window_s: the length of the measurement period.
    sample: the sampling rate. For example, 8 means that one key in 8 is simulated.
    real_hit_ratio: the share of the requested blocks that the store had.
    idle_s: the part of `window_s` without traffic.
    """

    dram_bytes: int
    ssd_bytes: int
    policy: str
    points: tuple[CurvePoint, ...]
    held_blocks: int
    blocks: int
    window_s: float
    sample: int
    real_hit_ratio: float
    idle_s: float = 0.0

    @property
    def doubt(self) -> str:
        """Returns a warning if the simulated hit ratio is far from the real one, or else ""."""
        today = self.at(1)
        if today is None or abs(today.hit_ratio - self.real_hit_ratio) <= CURVE_ERROR_MAX:
            return ""
        error = 100 * (today.hit_ratio - self.real_hit_ratio)
        return (
            f"The curve is not to be trusted: at today's size it is {abs(error):.0f} points "
            f"{'above' if error > 0 else 'below'} what the store has found. "
            "It knows no quotas, pins or lost nodes."
        )

    def at(self, factor: float) -> CurvePoint | None:
        """Returns the hit ratio estimate for `factor` times the current capacity, or None."""
        return next((point for point in self.points if point.factor == factor), None)


@dataclass(frozen=True, slots=True)
class Demand:
    """Holds the hit statistics of a store, a node or a cluster's masters since they started.

    namespaces: the hits and misses of each namespace, as a `NamespaceDemand`.
    curve: the estimated hit ratios at other capacities, as a `LiveCurve`.
    period_s: the time that the counts cover. It is 0 for servers older than release 0.4.
    policy_in_force: the active eviction policy. `adaptive` falls back to "lru" while it gains
        nothing.
    gain_over_lru: the hit ratio of `adaptive` minus that of LRU. This field and the previous one
        are empty for servers before 0.4, and with a tenant token.
    ended: the summed counts of namespaces that no longer exist, or None. All totals include them.
    """

    namespaces: tuple[NamespaceDemand, ...]
    curve: LiveCurve
    period_s: float = 0.0
    policy_in_force: str = ""
    gain_over_lru: float | None = None
    ended: NamespaceDemand | None = None

    @property
    def counted(self) -> tuple[NamespaceDemand, ...]:
        """Returns the statistics of each live namespace, plus one total for former namespaces."""
        return self.namespaces if self.ended is None else (*self.namespaces, self.ended)

    @property
    def hit_ratio(self) -> float | None:
        """Returns the fraction of looked-up tokens that were hits, or None before the first lookup.
        Failed reads count as misses.
        """
        return hit_ratio_of(self.counted)

    @property
    def hit_tokens(self) -> dict[str, int]:
        """Returns the hit tokens of all namespaces, by tier."""
        return {tier: sum(each.hit_tokens[tier] for each in self.counted) for tier in TIERS}

    @property
    def missed_tokens(self) -> dict[str, int]:
        """Returns the missed tokens of all namespaces, by cause."""
        return {why: sum(each.missed_tokens[why] for each in self.counted) for why in CAUSES}

    @property
    def unread_tokens(self) -> dict[str, int]:
        """Returns how many cached tokens failed to load, for each cause of failure."""
        spaces = self.counted
        return {why: sum(of.unread_tokens.get(why, 0) for of in spaces) for why in UNREAD_CAUSES}

    @property
    def tokens(self) -> int:
        """Returns the number of tokens looked up in all namespaces."""
        return sum(each.tokens for each in self.counted)

    @property
    def prompt_tokens(self) -> dict[str, int]:
        """Returns the prompt tokens that engines have reported, keyed by the source of their KV:
        "store", "engine" or "computed".
        """
        return _by_source([each.prompt_tokens for each in self.counted])

    @property
    def recent(self) -> Recent:
        """Returns the token statistics of the last few minutes. They are empty for servers older
        than release 0.5.
        """
        return _sum_of([space.recent for space in self.counted])

    def split_models(self) -> Iterator[tuple[NamespaceDemand, NamespaceDemand]]:
        """Finds models for which a tenant uses several namespaces.

        Yields each such model's busiest namespace, paired with each of its other namespaces.
        """
        by_model = defaultdict(list)
        for space in sorted(self.namespaces, key=lambda each: -each.tokens):
            if space.tokens and space.spec and space.model not in OWN_MODELS:
                by_model[space.tenant, space.model].append(space)
        for first, *others in by_model.values():
            yield from ((first, other) for other in others)


def _sum_of(parts: Sequence[Recent]) -> Recent:
    return Recent(
        max((each.period_s for each in parts), default=0.0),
        _by_source([each.prompt_tokens for each in parts]),
        sum(each.unsplit_tokens for each in parts),
        sum(each.unsplit_hit_tokens for each in parts),
    )


def _split(period_s: float, prompts: Mapping[str, int], matched: int, found: int) -> Recent:
    """Builds the token statistics of a period from the engines' reports and the store's counts."""
    reported = sum(prompts.values())
    # If far more tokens were looked up than reported, assume that some clients send no reports.
    unsplit = matched - reported if matched > _MATCHED_PER_REPORTED_MAX * reported else 0
    return Recent(period_s, prompts, unsplit, max(0, min(unsplit, found - prompts.get("store", 0))))


def _tokens_in(split: Recent) -> int:
    return sum(split.prompt_tokens.values()) + split.unsplit_tokens


def lasting_shares(demand: Demand) -> tuple[float, float, bool] | None:
    """Returns the hit ratios of the engines' own caches and of the store, since startup.

    The tuple ends with a flag, which is True if some engines send no statistics. The store's ratio
    may then be too high. Returns None if no engine sends statistics.
    """
    spaces = demand.counted
    split = _sum_of([_split(0, of.prompt_tokens, of.tokens, saved_tokens([of])) for of in spaces])
    if not split.shares:
        return None
    tokens, total = split.prompt_tokens, _tokens_in(split)
    is_mixed = bool(split.unsplit_tokens or demand.recent.unsplit_tokens)
    return tokens["engine"] / total, (tokens["store"] + split.unsplit_hit_tokens) / total, is_mixed


def traffic_s(demand: Demand) -> float:
    """Returns how many seconds of traffic the hit ratio curve is based on, excluding idle time."""
    recent, window_s = demand.recent, demand.curve.window_s - demand.curve.idle_s
    # If nearly all traffic came in the last few minutes, count only those minutes.
    is_burst = _tokens_in(recent) > _NEARLY_ALL * demand.tokens
    return min(window_s, recent.period_s) if is_burst else window_s


def _by_source(counts: Sequence[Mapping[str, int]]) -> dict[str, int]:
    return {source: sum(each.get(source, 0) for each in counts) for source in SOURCES}


def saved_tokens(spaces: Iterable[NamespaceDemand]) -> int:
    """Returns the number of tokens that hit in the store, excluding failed reads.

    A token counts even if the engine had it in its own cache.
    """
    return sum(sum(of.hit_tokens.values()) - sum(of.unread_tokens.values()) for of in spaces)


def hit_ratio_of(spaces: Sequence[NamespaceDemand]) -> float | None:
    """Returns the hit ratio as all tools display it, or None if nothing was looked up."""
    tokens = sum(space.tokens for space in spaces)
    return saved_tokens(spaces) / tokens if tokens else None


def differences(ours: Mapping[str, str], theirs: Mapping[str, str]) -> dict[str, tuple[str, str]]:
    """Returns the fields in which two distinct namespaces differ."""
    pairs = {name: (ours.get(name, ""), theirs.get(name, "")) for name in {**ours, **theirs}}
    found = {name: pair for name, pair in pairs.items() if pair[0] != pair[1]}
    # If all visible fields are equal, the namespaces must differ in their secret salts.
    return found or {"salt": ("(secret)", "(another secret)")}


def difference_text(fields: Mapping[str, tuple[str, str]]) -> str:
    """Formats differing fields, such as "dtype 'float16' in place of 'bfloat16'"."""
    return ", ".join(
        f"{name} {theirs!r} in place of {ours!r}" for name, (ours, theirs) in fields.items()
    )


def demand_of(native: tuple[Iterable[Any], Any, float, str, float]) -> Demand:
    """Converts the hit statistics that the C++ core returns to a `Demand`."""
    spaces, curve, period_s, in_force, gain = native
    dram_bytes, ssd_bytes, policy, points, held, blocks, window_s, shift, real, idle_s = curve
    today = max(1, dram_bytes + ssd_bytes)
    points = tuple(CurvePoint(round(size / today, 2), size, *rest) for size, *rest in points)
    spaces = [of for of in spaces if of[0] not in OWN_NAMESPACES]
    spaces = [(space, read_facts(space[3])) for space in spaces]
    facts = {
        name: about[1]
        for space, about in spaces
        if about
        for name in (about[0], _id_under_token(about[0], space[1]))
    }
    return Demand(
        tuple(
            replace(_namespace_of(*space), facts=facts.get(space[0].hex(), {}))
            for space, about in spaces
            if not about and space[0] != _ENDED
        ),
        LiveCurve(
            dram_bytes, ssd_bytes, policy, points, held, blocks, window_s, 1 << shift, real, idle_s
        ),
        period_s,
        in_force,
        gain if in_force and policy == "adaptive" else None,
        next((_namespace_of(*space) for space, _ in spaces if space[0] == _ENDED), None),
    )


def _id_under_token(name: str, tenant: bytes) -> str:
    """Returns the id that servers give a salted namespace if a tenant's token opens it.

    This mirrors `digest_of` in cpp/wire/wire_tenants.cc.
    """
    return hashlib.sha256(b"kvstore-tenant:%b:%b" % (tenant, bytes.fromhex(name))).hexdigest()


def _namespace_of(
    name: bytes,
    tenant: bytes,
    model: bytes,
    record: bytes,
    block_tokens: int,
    dram_hits: int,
    ssd_hits: int,
    missed: list[int],
    unread: list[int],
    prompts: Sequence[int],
    recent: tuple[float, Sequence[int], int, int],
) -> NamespaceDemand:
    spec = BlockSpec.describe(record)
    # Clients before wire version 3 do not report block_tokens, so take it from their BlockSpec.
    described = spec.get("block_tokens", "")
    tokens = block_tokens or (int(described) if described.isdecimal() else 1)
    period_s, recent_prompts, matched, found = recent
    return NamespaceDemand(
        name.hex(),
        tenant.decode(errors="replace"),
        model.decode(errors="replace"),
        spec,
        tokens,
        {"dram": dram_hits * tokens, "ssd": ssd_hits * tokens},
        {cause: count * tokens for cause, count in zip(_core.CAUSES, missed, strict=True)},
        {cause: count * tokens for cause, count in zip(_core.UNREAD_CAUSES, unread, strict=True)},
        prompt_tokens=_sources_of(*prompts),
        recent=_split(period_s, _sources_of(*recent_prompts), matched * tokens, found * tokens),
    )


def _sources_of(engine: int, loaded: int, computed: int) -> dict[str, int]:
    return {"store": loaded, "engine": engine, "computed": computed}


def other_namespaces(spec: BlockSpec, demand: Demand) -> dict[str, dict[str, tuple[str, str]]]:
    """Returns how `spec` differs from the other namespaces of the same tenant and model."""
    ours = BlockSpec.describe(spec.canonical())
    others = [
        space
        for space in demand.namespaces
        if (space.tenant, space.spec.get("model")) == (spec.tenant, spec.model)
        and space.id != spec.namespace_id.hex()
    ]
    # If a client uses a salt and a tenant's token, the server lists its namespace under a new id.
    # The caller's own namespace may appear under a different id, so recognise it by its fields.
    alike = [space for space in others if space.spec == ours]
    listed = any(space.id == spec.namespace_id.hex() for space in demand.namespaces)
    if not listed and len(alike) == 1:
        others.remove(alike[0])
    return {space.id: differences(ours, space.spec) for space in others}
