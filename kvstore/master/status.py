"""The master's read-only status page: one HTML document, without scripts or outside resources."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from html import escape
from itertools import pairwise
from typing import Any, Final, NamedTuple

from kvstore import __version__
from kvstore.config import size_text

SAMPLE_S: Final = 2.0
SAMPLES: Final = 300
WIDTH, HEIGHT = 520, 120
STYLE: Final = """
body { font: 14px/1.4 system-ui, sans-serif; margin: 24px auto; max-width: 1100px; padding: 0 16px;
  color: #1d2430; background: #fff }
h1 { font-size: 20px; margin: 0 } h2 { font-size: 15px; margin: 22px 0 6px }
p, th, figcaption { color: #5b6575 } p { margin: 4px 0 } .bad { color: #b3261e }
table { border-collapse: collapse; width: 100% } th { text-align: left; font-weight: 500 }
td, th { padding: 4px 12px 4px 0; border-bottom: 1px solid #e3e6eb; overflow-wrap: anywhere }
meter { width: 90px; margin-right: 8px } section { display: flex; flex-wrap: wrap; gap: 24px }
figure { margin: 18px 0 0; flex: 1 1 400px } svg { width: 100%; background: #f5f6f8 }
polyline { fill: none; stroke-width: 2; stroke: currentColor }
.first { color: #1f6feb } .second { color: #c2570c }
"""


class Sample(NamedTuple):
    """Counters at one moment."""

    time_s: float
    requested: float
    hits: float
    read_bytes: float
    put_bytes: float


class History:
    """The last ten minutes. One thread adds, any reads."""

    def __init__(self) -> None:
        self.samples: deque[Sample] = deque(maxlen=SAMPLES)

    def tick(self, read: Callable[[], tuple[int, int, int, int]]) -> None:
        """Takes a sample if one is due."""
        now = time.monotonic()
        if not self.samples or now - self.samples[-1].time_s >= SAMPLE_S:
            self.samples.append(Sample(now, *read()))


class Html(str):
    """Markup that this module has made. Any other text is escaped."""

    __slots__ = ()


def status_page(
    nodes: Sequence[Mapping[str, Any]], summary: Mapping[str, Any], history: History, names: bool
) -> str:
    """`summary` is that of `Tenants`. Without `names`, tenants are numbered and models left out."""
    master = summary["master"]
    role = "is the only master" if not master["term"] and master["leads"] else "stands by"
    if master["term"] and master["leads"]:
        role = f"leads in term {master['term']}"
    trouble = "" if master["state_up"] else "<p class=bad>It cannot reach its stored state.</p>"
    hidden = "" if names else '<p>Names need <a href="/status?names">the cluster\'s token</a>.</p>'
    return f"""<!doctype html><html lang=en><meta charset=utf-8><meta http-equiv=refresh content=5>
<meta name=viewport content="width=device-width"><title>kvstore</title><style>{STYLE}</style>
<h1>kvstore</h1><p>This master (version {escape(__version__)}) {role}.</p>{trouble}
<section>{_charts(history.samples.copy())}</section>
<h2>Nodes</h2>{_nodes(nodes)}
<h2>Tenants</h2>{_tenants(summary, names)}{hidden}</html>"""


def _nodes(nodes: Sequence[Mapping[str, Any]]) -> str:
    def state(node: Mapping[str, Any]) -> str:
        if node["suspect"] or node["disks_off"]:
            return Html(
                f"<span class=bad>{'suspect' if node['suspect'] else 'a disk is off'}</span>"
            )
        return "draining" if node["draining"] else "up"

    rows = (
        (
            node["address"],
            state(node),
            _fill(node["used_bytes"], node["capacity_bytes"]),
            _fill(node["disk_bytes"], node["disk_capacity_bytes"] or None, none=""),
            f"{node['blocks']:,}",
            f"{node['short_blocks']:,}",
        )
        for node in nodes
    )
    heads = ("address", "state", "DRAM", "SSD", "blocks in DRAM", "short of replicas")
    return _table(heads, rows) if nodes else "<p>No node has joined.</p>"


def _tenants(summary: Mapping[str, Any], names: bool) -> str:
    def models(tenant: str) -> str:
        own = {space["model"] for space in summary["namespaces"] if space["tenant"] == tenant}
        return ", ".join(sorted(own)) if names else ""

    rows = (
        (
            (each["tenant"] if names else f"tenant {number}") if each["tenant"] else "(none)",
            models(each["tenant"]),
            *(_fill(each[f"{kind}_bytes"], most) for kind, most in each["quota"].items()),
            f"{each['hits'] / each['requested']:.1%}" if each["requested"] else "",
        )
        for number, each in enumerate(summary["tenants"], 1)
    )
    heads = ("tenant", "models", "DRAM", "SSD", "pinned", "hit ratio")
    return _table(heads, rows) if summary["tenants"] else "<p>No block has been put.</p>"


def _fill(used: int, most: int | None, none: str = "0 B") -> str:
    if most is None:
        return size_text(used) if used else none
    meter = f'<meter value="{used}" max="{max(most, 1)}"></meter>'
    return Html(f"{meter}{size_text(used)} of {size_text(most)}")


def _table(heads: Iterable[str], rows: Iterable[Iterable[str]]) -> str:
    def line(tag: str, cells: Iterable[str]) -> str:
        texts = (cell if isinstance(cell, Html) else escape(cell) for cell in cells)
        return "<tr>" + "".join(f"<{tag}>{text}</{tag}>" for text in texts) + "</tr>"

    return f"<table>{line('th', heads)}{''.join(line('td', row) for row in rows)}</table>"


def _charts(samples: deque[Sample]) -> str:
    steps = [
        (later.time_s, Sample(*(b - a for a, b in zip(earlier, later, strict=True))))
        for earlier, later in pairwise(samples)
    ]
    if not steps:
        return "<p>The charts begin in a few seconds.</p>"
    ratios = [(at, step.hits / step.requested) for at, step in steps if _counts(step)]
    reads = [(at, step.read_bytes / step.time_s) for at, step in steps]
    puts = [(at, step.put_bytes / step.time_s) for at, step in steps]
    top = max(1.0, *(rate for _, rate in reads + puts))
    span = (samples[0].time_s, samples[-1].time_s)
    last = f"the last {span[1] - span[0]:.0f} s"
    now = f"{ratios[-1][1]:.1%}" if ratios else "no match yet"
    return _chart(
        f"Hit ratio of matches, {last}: <b class=first>{now}</b>", span, 1, ratios
    ) + _chart(
        f"Throughput, up to {size_text(int(top))}/s: "
        f"<b class=first>get {size_text(int(reads[-1][1]))}/s</b>, "
        f"<b class=second>put {size_text(int(puts[-1][1]))}/s</b>",
        span,
        top,
        reads,
        puts,
    )


def _counts(step: Sample) -> bool:
    """Whether the step has a hit ratio. The sums fall when another master ends."""
    return step.requested > 0 and 0 <= step.hits <= step.requested


def _chart(
    caption: str, span: tuple[float, float], top: float, *series: list[tuple[float, float]]
) -> str:
    def point(at: float, value: float) -> str:
        x = (at - span[0]) / (span[1] - span[0]) * WIDTH
        return f"{x:.1f},{HEIGHT - 4 - value / top * (HEIGHT - 8):.1f}"

    lines = "".join(
        f'<polyline class={color} points="{" ".join(point(*each) for each in points)}"/>'
        for color, points in zip(("first", "second"), series, strict=False)
    )
    picture = f'<svg role=img viewBox="0 0 {WIDTH} {HEIGHT}">{lines}</svg>'
    return f"<figure><figcaption>{caption}</figcaption>{picture}</figure>"
