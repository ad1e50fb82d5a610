"""Renders the master's read-only status page as HTML without scripts or external resources."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from html import escape
from itertools import accumulate, pairwise
from typing import Any, Final, NamedTuple

from kvstore import _core
from kvstore.config import size_text
from kvstore.daemon.charts import RATIO, Axis, Point, chart, from_zero
from kvstore.daemon.health import Problem, by_cause, headline, node_state
from kvstore.demand import (
    SOURCES,
    Demand,
    Recent,
    difference_text,
    differences,
    saved_tokens,
    traffic_s,
)
from kvstore.demand_text import (
    SENTENCES,
    gain_text,
    misses_of,
    period_text,
    unsplit_text,
    why_no_forecast,
)
from kvstore.master.health import HealthWatch
from kvstore.spec import OWN_MODELS
from kvstore.text import NAMES_SHOWN, ROWS_SHOWN, duration_text, listed

SAMPLE_S: Final = 2.0
SAMPLES: Final = 300
STYLE: Final = """
body { font: 14px/1.4 system-ui, sans-serif; margin: 24px auto; max-width: 1100px; padding: 0 16px;
  color: #1d2430; background: #fff }
h1 { font-size: 20px; margin: 0 } h2 { font-size: 15px; margin: 22px 0 6px }
p, th, figcaption { color: #5b6575 } p { margin: 4px 0 } .bad { color: #b3261e }
table { border-collapse: collapse; width: 100% } th { text-align: left; font-weight: 500 }
td, th { padding: 4px 12px 4px 0; border-bottom: 1px solid #e3e6eb }
.list { overflow-x: auto } p, .names { overflow-wrap: anywhere }
meter + span { white-space: nowrap }
.names { min-width: 9em; max-width: 18em }
header { padding: 12px 16px; border-left: 5px solid #1a7f37; background: #eaf7ee }
header.sick { border-color: #b3261e; background: #fdf0ef } header span { display: inline-block }
ol { margin: 0; padding-left: 20px } li { margin-top: 8px } li p { margin: 0; color: inherit }
i { display: inline-block; width: 10px; height: 10px } .bar { display: flex; margin: 6px 0 }
.store { background: #1f6feb } .engine { background: #c2570c } .computed { background: #c4cad4 }
meter { width: 90px; margin-right: 8px } section { display: flex; flex-wrap: wrap; gap: 0 24px }
figure { margin: 12px 0 0; flex: 1 1 420px; max-width: 538px } svg { width: 100% }
article { flex: 1 1 300px } article > b { font-size: 26px }
article td { border: 0; padding: 1px 8px 1px 0 }
article td:first-child { white-space: nowrap; text-align: right; vertical-align: top; width: 1% }
@media (max-width: 600px) { meter { display: none } }
.first { color: #1f6feb } .second { color: #c2570c }
"""


class Sample(NamedTuple):
    """A snapshot of the cluster's counters for the status page's charts."""

    time_s: float
    tokens: float
    saved_tokens: float
    # Prompt tokens are counted by where their KV came from: "engine", "store" or "computed".
    prompt_tokens: Mapping[str, int]
    read_bytes: float
    put_bytes: float
    # `age_s` is how long an unused block stays cached on the node that evicts soonest.
    age_s: float | None
    matches: Sequence[int]  # `matches` is a histogram of the latency of prefix lookups.


class History:
    """Keeps the last ten minutes of chart samples. One thread adds them, and any thread may
    read."""

    def __init__(self) -> None:
        self.samples: deque[Sample] = deque(maxlen=SAMPLES)

    def tick(self, read: Callable[[float], Sample]) -> None:
        """Calls `read` to take a new sample, at most once every SAMPLE_S seconds."""
        now = time.monotonic()
        if not self.samples or now - self.samples[-1].time_s >= SAMPLE_S:
            self.samples.append(read(now))


class Html(str):
    """A string of trusted HTML. Table cells of any other string type are escaped."""

    __slots__ = ()


def status_page(
    watch: HealthWatch, summary: Mapping[str, Any], demand: Demand, history: History, names: bool
) -> str:
    """Renders the status page. `summary` comes from `Tenants.summary()`. If `names` is false,
    tenants appear as numbers and model names are hidden.
    """
    hidden = "" if names else '<p>Names need <a href="/status?names">the cluster\'s token</a>.</p>'
    masters = ((each.address, each.role, each.version) for each in watch.masters())
    return f"""<!doctype html><html lang=en><meta charset=utf-8><meta http-equiv=refresh content=5>
<meta name=viewport content="width=device-width"><title>kvstore</title><style>{STYLE}</style>
{_health_header(watch.problems)}
<section>{_added(demand.recent)}{_hits(demand)}{_twice(demand)}</section>{_splits(demand, names)}
<h2>Nodes</h2>{_nodes(watch.nodes())}
<h2>Masters</h2>{_table(("address", "role", "version"), masters)}
<section>{_charts(history.samples.copy())}</section>
<h2>Tenants</h2>{_tenants(summary, names)}{hidden}</html>"""


def _health_header(problems: Sequence[Problem]) -> str:
    items = "".join(
        f"<li><b>{_unbroken(sentence)}</b><p>{_unbroken(f'{first.cost} {first.remedy}')}</p></li>"
        for sentence, first in by_cause(problems)
    )
    title = f"<h1>kvstore is {headline(problems)}</h1>"
    if not problems:
        return f"<header>{title}</header>"
    return f"<header class=sick>{title}<ol>{items}</ol></header>"


def _unbroken(text: str) -> str:
    """Escapes text for HTML, and prevents line breaks inside hyphenated words."""
    words = escape(text).split(" ")
    return " ".join(f"<span>{word}</span>" if "-" in word else word for word in words)


def _added(recent: Recent) -> str:
    body = f"<p>{unsplit_text(recent)}</p>" if recent.unsplit_tokens else ""
    if shares := recent.shares:
        bar = "".join(f'<i class={name} style="width:{of:.1%}"></i>' for name, of in shares.items())
        rows = "".join(
            f"<tr><td><b>{share:.1%}</b></td><td><i class={name}></i> "
            f"{recent.prompt_tokens[name]:,} {SOURCES[name]}</td></tr>"
            for name, share in shares.items()
        )
        body = (
            f"<b>{shares['store']:.1%}</b> of prompt tokens {period_text(recent.period_s)}"
            f"<div class=bar>{bar}</div><table>{rows}</table>{body}"
        )
    body = body or "<p>No prompt has come lately.</p>"
    return f"<article><h2>What the store adds</h2>{body}</article>"


def _hits(demand: Demand) -> str:
    if not demand.tokens:
        return "<article><h2>Hit ratio</h2><p>No prefix has been matched yet.</p></article>"
    rows = "".join(
        f"<tr><td><b>{count / demand.tokens:.1%}</b></td><td>{SENTENCES[cause]}</td></tr>"
        for cause, count in misses_of(demand)
    )
    found = demand.hit_tokens
    share = found["ssd"] / max(1, sum(found.values()))
    on_ssd = f" Of them, {share:.0%} were on an SSD." if share else ""
    rest = f"<p>Why the rest missed:</p><table>{rows}</table>" if rows else ""
    return (
        f"<article><h2>Hit ratio</h2><b>{demand.hit_ratio:.1%}</b> {period_text(demand.period_s)}"
        f"<p>The store had {saved_tokens(demand.counted):,} of {demand.tokens:,} tokens, including "
        f"any that the engines had too.{on_ssd}</p>{rest}</article>"
    )


def _twice(demand: Demand) -> str:
    curve = demand.curve
    today, twice = curve.at(1), curve.at(2)
    body = "<p>The curve begins once matched blocks are stored.</p>"
    if today and (why := why_no_forecast(traffic_s(demand))):
        body = f"<p>It is too early: {why}.</p>"
    elif curve.doubt:
        body = f"<p>{curve.doubt}</p>"
    elif today and twice:
        sizes = Axis([point.size_bytes for point in curve.points], _size, logarithmic=True)
        ratios = [(point.size_bytes, point.hit_ratio) for point in curve.points]
        early = "" if twice.filled else "<p>The traffic has not filled that size yet.</p>"
        body = (
            f"<b>{gain_text(demand)}</b> by the traffic of {duration_text(curve.window_s)}{early}"
            f"{chart(sizes, RATIO, ratios, marks=[(today.size_bytes, 'today')])}"
        )
    return f"<article><h2>What twice the memory would give</h2>{body}</article>"


def _splits(demand: Demand, names: bool) -> str:
    lines, splits = [], list(demand.split_models())
    for first, other in splits[:NAMES_SHOWN]:
        fields = differences(first.spec, other.spec)
        model = first.model if names else "one model"
        how = (
            f"some have {difference_text(fields)}"
            if names
            else f"they differ in {', '.join(fields)}"
        )
        lines.append(f"<p class=bad>{escape(f'Engines of {model} share nothing: {how}.')}</p>")
    return "".join(lines) + _more(len(splits) - NAMES_SHOWN)


def _more(count: int) -> str:
    return f"<p>And {count:,} more.</p>" if count > 0 else ""


def _nodes(nodes: Sequence[Mapping[str, Any]]) -> str:
    def state(node: Mapping[str, Any]) -> str:
        word = node_state(node)
        is_planned = word in ("up", "draining", "restarting")
        return word if is_planned else Html(f"<span class=bad>{word}</span>")

    def tiers(node: Mapping[str, Any]) -> tuple[str, str]:
        if node["suspect"] or node["absent"]:  # A silent node's usage is stale, so it is hidden.
            return "", ""
        ssd = _fill(node["disk_bytes"], node["disk_capacity_bytes"] or None, none="")
        if node["disks_off"]:
            ssd = Html(f"<span class=bad>{node['disks_off']} off</span>")
        return _fill(node["used_bytes"], node["capacity_bytes"]), ssd

    rows = (
        (
            _wrapped([node["address"]]),
            state(node),
            node["version"],
            *tiers(node),
            f"{node['blocks']:,}",
            f"{node['short_blocks']:,}",
            _wrapped([f"{size_text(n)} ({why})" for why, n in node["copied_bytes"].items() if n]),
        )
        for node in sorted(nodes, key=lambda each: (node_state(each) == "up", each["address"]))
    )
    heads = (
        "address",
        "state",
        "version",
        "DRAM",
        "SSD",
        "blocks in DRAM",
        "under-replicated",
        "copied",
    )
    return _table(heads, rows) if nodes else "<p>No node has joined.</p>"


def _tenants(summary: Mapping[str, Any], names: bool) -> str:
    def models(tenant: str) -> str:
        own = {space["model"] for space in summary["namespaces"] if space["tenant"] == tenant}
        own.difference_update(OWN_MODELS)
        own.discard("")  # Skip namespaces whose model name is not known yet.
        return _wrapped(sorted(own)) if names else str(len(own))

    rows = (
        (
            _wrapped([each["tenant"] if names else f"tenant {number}"])
            if each["tenant"]
            else "(none)",
            models(each["tenant"]),
            *(_fill(each[f"{kind}_bytes"], most) for kind, most in each["quota"].items()),
            "" if each["hit_ratio"] is None else f"{each['hit_ratio']:.1%}",
        )
        for number, each in sorted(
            enumerate(summary["tenants"], 1), key=lambda of: -of[1]["dram_bytes"]
        )
    )
    heads = ("tenant", "models", "DRAM", "SSD", "pinned", "hit ratio")
    return _table(heads, rows) if summary["tenants"] else "<p>No block has been put.</p>"


def _wrapped(names: Sequence[str]) -> str:
    """Formats names as a table cell that may break inside a word, unlike the other cells."""
    return Html(f"<div class=names>{escape(listed(names))}</div>")


def _fill(used: int, most: int | None, none: str = "0 B") -> str:
    if most is None:
        return size_text(used) if used else none
    text = f"{size_text(used)} of {size_text(most)}"
    if used > most:  # These attribute values make the browser draw a full, red meter.
        meter = '<meter value="1" low="0.4" high="0.5" optimum="0"></meter>'
        return Html(f"{meter}<span class=bad>{text}</span>")
    return Html(f'<meter value="{used}" max="{max(most, 1)}"></meter><span>{text}</span>')


def _table(heads: Iterable[str], rows: Iterable[Iterable[str]]) -> str:
    def line(tag: str, cells: Iterable[str]) -> str:
        texts = (cell if isinstance(cell, Html) else escape(cell) for cell in cells)
        return "<tr>" + "".join(f"<{tag}>{text}</{tag}>" for text in texts) + "</tr>"

    every = list(rows)
    body = line("th", heads) + "".join(line("td", row) for row in every[:ROWS_SHOWN])
    return f"<div class=list><table>{body}</table></div>{_more(len(every) - ROWS_SHOWN)}"


def _size(num_bytes: float) -> str:
    return size_text(int(num_bytes))


def _charts(samples: deque[Sample]) -> str:
    if len(samples) < 2:
        return "<p>The charts begin in a few seconds.</p>"
    end = samples[-1].time_s
    steps = [(later.time_s - end, earlier, later) for earlier, later in pairwise(samples)]
    first = min(-1.0, steps[0][0])
    times = Axis((first, first / 2, 0), lambda at: f"{duration_text(-at)} ago" if at else "now")

    def rates(name: str) -> list[Point]:
        return [
            (at, max(0, getattr(b, name) - getattr(a, name)) / (b.time_s - a.time_s))
            for at, a, b in steps
        ]

    def figure(
        title: str, scale: Axis | int, label: Callable[[float], str], **series: list[Point]
    ) -> str:
        """Renders one chart, with the latest values in its caption.

        `scale` sets the y axis. Pass an Axis for a fixed range. For an automatic range, pass 10 to
        get decimal ticks or 2 to get binary ticks.
        """
        if not any(series.values()):
            return f"<figure><figcaption>{title}: none so far</figcaption></figure>"
        if isinstance(scale, int):
            most = max(value for points in series.values() for _, value in points)
            scale = from_zero(most or 2, label, scale)
        latest = ", ".join(
            f"<b class={color}>{name} {label(points[-1][1])}</b>"
            for color, (name, points) in zip(("first", "second"), series.items(), strict=False)
            if name
        )
        picture = chart(times, scale, *series.values(), gap=2 * SAMPLE_S)
        caption = f"{title}: {latest}" if latest else title
        return f"<figure><figcaption>{caption}</figcaption>{picture}</figure>"

    # The token counters can drop, for example when a master exits. Keep the hit ratio in [0, 1].
    ratios = [
        (at, min(1, max(0, b.saved_tokens - a.saved_tokens) / (b.tokens - a.tokens)))
        for at, a, b in steps
        if b.tokens > a.tokens
    ]
    ages = [(at, b.age_s) for at, _, b in steps if b.age_s is not None]
    p50, p99 = (
        [(at, _latency_s(a, b, share)) for at, a, b in steps if a.matches != b.matches]
        for share in (0.5, 0.99)
    )
    title, lines = f"Hit ratio of each {SAMPLE_S:g} s", {"": ratios}
    if shares := [(at, of) for at, a, b in steps if (of := _shares(a, b))]:
        title = "Prompt tokens by source"
        lines = {name: [(at, of[name]) for at, of in shares] for name in ("store", "engine")}
    return (
        figure(title, RATIO, "{:.1%}".format, **lines)
        + figure(
            "Throughput",
            2,
            lambda rate: f"{_size(rate)}/s",
            get=rates("read_bytes"),
            put=rates("put_bytes"),
        )
        + figure("Eviction age of the full nodes", 10, duration_text, lowest=ages)
        + figure("Latency of matches here", 10, lambda s: f"{s * 1000:g} ms", p50=p50, p99=p99)
    )


def _shares(earlier: Sample, later: Sample) -> dict[str, float]:
    added = {of: max(0, later.prompt_tokens[of] - earlier.prompt_tokens[of]) for of in SOURCES}
    return Recent(prompt_tokens=added).shares


def _latency_s(earlier: Sample, later: Sample, share: float) -> float:
    """Returns a quantile of the prefix lookup latency between two samples. For p99, pass
    `share=0.99`. The result is rounded up, because it comes from a histogram.
    """
    sums = list(accumulate(b - a for a, b in zip(earlier.matches, later.matches, strict=True)))
    bucket = next(at for at, count in enumerate(sums) if count >= share * sums[-1])
    return _core.LATENCY_BOUNDS_NS[min(bucket, len(_core.LATENCY_BOUNDS_NS) - 1)] / 1e9
