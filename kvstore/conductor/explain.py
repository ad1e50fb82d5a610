"""What `--explain` prints of a decision, and adds to an answer. Pure values."""

from __future__ import annotations

from collections.abc import Mapping

from kvstore.conductor.conductor import Decision
from kvstore.conductor.router import Route


def decision_line(decision: Decision, urls: Mapping[int, str], tokens: int, block: int) -> str:
    """`urls` are by the engines' numbers, and `block` is the tokens of a block."""

    def cached(route: Route) -> int:
        return min(tokens, route.cached_blocks * block)

    chosen = decision.route
    verdict = f"refused: {decision.refused}" if decision.refused else "taken"
    engines = [chosen.instance, decision.decode] if decision.split else [chosen.instance]
    others = "".join(
        f"; {urls[each.instance]}: {cached(each)} cached, {each.ttft_s:.2f} s"
        for each in decision.routes
        if each.instance != chosen.instance
    )
    return (
        f"{tokens} tokens, {cached(chosen)} cached -> {' -> '.join(urls[i] for i in engines)}, "
        f"first token expected in {decision.ttft_s:.2f} s: {verdict}{others}"
    )


def decision_headers(decision: Decision, prefill: str, decode: str) -> list[tuple[str, str]]:
    """They name the engines of a request by their URLs."""
    return [
        ("X-Kvstore-Prefill", prefill),
        ("X-Kvstore-Decode", decode),
        ("X-Kvstore-Expected-Ttft", f"{decision.ttft_s:.4f}"),
    ]
