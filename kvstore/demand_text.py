"""Puts hit statistics into the words that the commands and the status page share."""

from __future__ import annotations

from typing import Final

from kvstore import _core
from kvstore.demand import CAUSES, UNREAD_CAUSES, Demand, NamespaceDemand, Recent, lasting_shares
from kvstore.text import duration_text

SENTENCES: Final = CAUSES | UNREAD_CAUSES
NO_MATCHES: Final = "no prefix has been matched here; in a cluster, only masters see matches"


def misses_of(of: Demand | NamespaceDemand) -> list[tuple[str, int]]:
    """Returns (cause, tokens) for misses and failed reads, largest first. Each cause is a key of
    `SENTENCES`.
    """
    counts = {**of.missed_tokens, **of.unread_tokens}
    return sorted((each for each in counts.items() if each[1]), key=lambda each: -each[1])


def period_text(period_s: float) -> str:
    """Formats a period, such as "in the last 12 min"."""
    return f"in the last {duration_text(period_s)}" if period_s else "since the start"


def unsplit_text(recent: Recent) -> str:
    """Returns a warning if some engines do not report their own cache hits, or else ""."""
    if not recent.unsplit_tokens:
        return ""
    return (
        f"{'Other' if recent.shares else 'The'} clients do not report their engines' own hits, so "
        f"the store added at most {recent.unsplit_hit_tokens / recent.unsplit_tokens:.1%} of the "
        f"{recent.unsplit_tokens:,} tokens that they looked up {period_text(recent.period_s)}."
    )


def why_no_forecast(period_s: float) -> str:
    """Checks whether `period_s` seconds of traffic are enough to forecast hit ratios. Returns "" if
    so, and otherwise a message for the user.
    """
    least_s = _core.timing_s("recent_period") / 5
    if period_s >= least_s:
        return ""
    return f"a forecast needs {least_s:g} s of traffic, and there are {duration_text(period_s)}"


def gain_text(demand: Demand) -> str:
    """Formats how much the hit ratio would rise at twice the capacity, such as "+4.2 points".
    Tokens that the engines already serve from their own caches do not count as a gain. Returns ""
    if there is no estimate.
    """
    today, twice = demand.curve.at(1), demand.curve.at(2)
    if today is None or twice is None:
        return ""
    own = shares[0] if (shares := lasting_shares(demand)) else 0
    return f"{100 * (max(own, twice.hit_ratio) - max(own, today.hit_ratio)):+.1f} points"


def policy_text(demand: Demand) -> str:
    """Describes the active eviction policy, or returns "" if the server does not report it."""
    policy, gain = demand.policy_in_force, demand.gain_over_lru
    victims = {
        "lru": "the least recently used blocks",
        "2q": "blocks that were never reused",
        "lfu": "the least often used blocks",
        "adaptive": "the prompts least likely to return",
    }
    text = f"{policy} ({victims[policy]} go first)" if policy in victims else policy
    if gain is None:
        return text
    if policy == "adaptive":
        return f"{text}, with {100 * gain:+.1f} points of hit ratio over lru"
    return f"{text}; it changes to adaptive by itself if that would hit more"
