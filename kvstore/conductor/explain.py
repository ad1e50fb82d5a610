"""Formats scheduling decisions as the output lines and response headers of `--explain`."""

from __future__ import annotations

from collections.abc import Mapping

from kvstore.conductor.conductor import Decision
from kvstore.conductor.router import Route


def decision_line(decision: Decision, urls: Mapping[int, str], tokens: int, block: int) -> str:
    """Returns one line that describes a decision and the alternatives to it.

    `urls` maps engine numbers to URLs, and `block` is the block size in tokens.
    """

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
    """Returns the response headers that show a request's engine URLs and its predicted TTFT."""
    return [
        ("X-Kvstore-Prefill", prefill),
        ("X-Kvstore-Decode", decode),
        ("X-Kvstore-Expected-Ttft", f"{decision.ttft_s:.4f}"),
    ]
