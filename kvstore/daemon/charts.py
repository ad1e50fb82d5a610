"""Draws line and bar charts as SVG without scripts or external resources. All text is escaped."""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from html import escape
from typing import Final

SMALL, LARGE = (520, 190), (680, 300)
LEFT, RIGHT, TOP, BOTTOM = 72, 34, 14, 24
LEGEND = 24  # `LEGEND` is the height of the legend row, in pixels.
COLORS: Final = ("#1f6feb", "#c2570c", "#2ca02c", "#9467bd", "#d62728", "#8c564b")
Point = tuple[float, float]


@dataclass(frozen=True, slots=True)
class Axis:
    """A chart axis that spans from its first tick to its last."""

    ticks: Sequence[float]
    label: Callable[[float], str]
    logarithmic: bool = False
    bars: bool = False  # `bars` makes a bar chart, with one group of bars centered on each tick.

    def share(self, value: float) -> float:
        """Returns the position of `value` along the axis, from 0 to 1."""
        if self.bars:
            return (value + 0.5) / len(self.ticks)
        scale = math.log if self.logarithmic else float
        first, last = scale(self.ticks[0]), scale(self.ticks[-1])
        return (scale(value) - first) / (last - first) if last != first else 0.5


RATIO: Final = Axis((0, 0.25, 0.5, 0.75, 1), lambda ratio: f"{ratio:.0%}")


def from_zero(most: float, label: Callable[[float], str], base: int = 10) -> Axis:
    """Returns an axis from 0 to the given maximum, rounded up. The maximum must be positive."""
    unit = base ** math.floor(math.log(most, base))
    top = next(step * unit for step in (1, 2, 4, 10) if step * unit >= most * 0.999)
    return Axis((0, top / 2, top), label)


def categories(words: Sequence[str]) -> Axis:
    """Returns the x axis of a bar chart. A point's x is the index of its label in `words`."""
    return Axis(range(len(words)), lambda index: words[int(index)], bars=True)


def chart(
    x: Axis,
    y: Axis,
    *series: Sequence[Point],
    marks: Sequence[tuple[float, str]] = (),
    title: str = "",
    gap: float = math.inf,
    names: Sequence[str] = (),
    references: Sequence[Sequence[Point]] = (),
    size: tuple[int, int] = SMALL,
) -> str:
    """Returns an SVG chart of the series.

    marks: labelled vertical lines.
    names: the entries of the legend.
    references: one baseline for each series.
    """
    (width, height), top = size, TOP + (LEGEND if names else 0)
    span, floor = width - LEFT - RIGHT, height - BOTTOM

    def across(value: float) -> float:
        return round(LEFT + x.share(value) * span, 1)

    def down(value: float) -> float:
        return round(floor - y.share(value) * (floor - top), 1)

    def line(points: Sequence[Point], color: str, pale: bool) -> str:
        steps, last = list[str](), -math.inf
        for at, value in points:
            place = f"{across(at)},{down(value)}"
            # Two points are joined by a line only if their x values are at most `gap` apart.
            steps.append(f"L{place}" if steps and at - last <= gap else f"M{place}h0")
            last = at
        style = f'fill="none" stroke="{color}" stroke-width="2" stroke-linecap="round"'
        dashes = ' stroke-dasharray="5 5"' if pale else ""
        return f'<path d="{"".join(steps)}" {style}{dashes}/>'

    def bars(points: Sequence[Point], color: str, pale: bool, number: int) -> str:
        each = 2 if any(references) else 1
        wide = 0.8 * span / len(x.ticks) / len(series) / each
        shift = (each * (number - len(series) / 2) + (0 if pale else each - 1)) * wide
        return "".join(
            f'<rect x="{across(at) + shift:.1f}" y="{down(value)}" width="{wide:.1f}" '
            f'height="{floor - down(value):.1f}" fill="{color}" opacity="{0.35 if pale else 1}"/>'
            for at, value in points
        )

    def text(at_x: float, at_y: float, anchor: str, words: str) -> str:
        return f'<text x="{at_x}" y="{at_y}" text-anchor="{anchor}">{escape(words)}</text>'

    parts = [f'<rect width="{width}" height="{height}" fill="#fff"/>']
    if title:
        parts.append(text(LEFT, TOP - 4, "start", title))
    for tick in y.ticks:
        parts.append(f'<path d="M{LEFT} {down(tick)}H{width - RIGHT}" stroke="#e3e6eb"/>')
        parts.append(text(LEFT - 6, down(tick) + 4, "end", y.label(tick)))
    for tick in x.ticks:
        parts.append(f'<path d="M{across(tick)} {floor}v4" stroke="#5b6575"/>')
        parts.append(text(across(tick), height - 6, "middle", x.label(tick)))
    for row, (value, word) in enumerate(marks):
        upright = f"M{across(value)} {top}V{floor}"
        parts.append(f'<path d="{upright}" stroke="#5b6575" stroke-dasharray="3 3"/>')
        side, anchor = (-4, "end") if x.share(value) > 0.8 else (4, "start")
        parts.append(text(across(value) + side, floor - 4 - 12 * row, anchor, word))
    for number, (points, color) in enumerate(zip(series, itertools.cycle(COLORS))):
        if names:
            name = text(round(LEFT + number * span / len(names)), TOP + 14, "start", names[number])
            parts.append(f'<g fill="{color}">{name}</g>')
        # A baseline has the same color as its series, but is drawn pale or dashed.
        for pale, each in ((True, references[number] if references else ()), (False, points)):
            if each:
                parts.append(bars(each, color, pale, number) if x.bars else line(each, color, pale))
    return (
        f'<svg xmlns="http://www.w3.org/2000/svg" role="img" viewBox="0 0 {width} {height}" '
        f'font-family="system-ui, sans-serif" font-size="11" fill="#5b6575">{"".join(parts)}</svg>'
    )
