"""Line charts with axes, as SVG without scripts or outside resources. All text is escaped."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from html import escape
from typing import Final

WIDTH, HEIGHT = 520, 190
LEFT, RIGHT, TOP, BOTTOM = 72, 34, 14, 24
COLORS: Final = ("#1f6feb", "#c2570c")
Point = tuple[float, float]


@dataclass(frozen=True, slots=True)
class Axis:
    """It spans from its first tick to its last."""

    ticks: Sequence[float]
    label: Callable[[float], str]
    logarithmic: bool = False

    def share(self, value: float) -> float:
        """Where the value lies on it, from 0 to 1."""
        scale = math.log if self.logarithmic else float
        first, last = scale(self.ticks[0]), scale(self.ticks[-1])
        return (scale(value) - first) / (last - first) if last != first else 0.5


RATIO: Final = Axis((0, 0.25, 0.5, 0.75, 1), lambda ratio: f"{ratio:.0%}")


def from_zero(most: float, label: Callable[[float], str], base: int = 10) -> Axis:
    """An axis up to a round number that is at least `most`, which is above zero."""
    unit = base ** math.floor(math.log(most, base))
    top = next(step * unit for step in (1, 2, 4, 10) if step * unit >= most * 0.999)
    return Axis((0, top / 2, top), label)


def chart(
    x: Axis,
    y: Axis,
    *series: Sequence[Point],
    marks: Sequence[tuple[float, str]] = (),
    title: str = "",
    gap: float = math.inf,
) -> str:
    """`marks` are upright lines with a word each. A line breaks where x jumps by over `gap`."""

    def across(value: float) -> float:
        return round(LEFT + x.share(value) * (WIDTH - LEFT - RIGHT), 1)

    def down(value: float) -> float:
        return round(HEIGHT - BOTTOM - y.share(value) * (HEIGHT - TOP - BOTTOM), 1)

    def text(at_x: float, at_y: float, anchor: str, words: str) -> str:
        return f'<text x="{at_x}" y="{at_y}" text-anchor="{anchor}">{escape(words)}</text>'

    parts = [f'<rect width="{WIDTH}" height="{HEIGHT}" fill="#fff"/>']
    if title:
        parts.append(text(LEFT, TOP - 4, "start", title))
    for tick in y.ticks:
        parts.append(f'<path d="M{LEFT} {down(tick)}H{WIDTH - RIGHT}" stroke="#e3e6eb"/>')
        parts.append(text(LEFT - 6, down(tick) + 4, "end", y.label(tick)))
    for tick in x.ticks:
        parts.append(f'<path d="M{across(tick)} {HEIGHT - BOTTOM}v4" stroke="#5b6575"/>')
        parts.append(text(across(tick), HEIGHT - 6, "middle", x.label(tick)))
    for row, (value, word) in enumerate(marks):
        line = f"M{across(value)} {TOP}V{HEIGHT - BOTTOM}"
        parts.append(f'<path d="{line}" stroke="#5b6575" stroke-dasharray="3 3"/>')
        side, anchor = (-4, "end") if x.share(value) > 0.8 else (4, "start")
        parts.append(text(across(value) + side, HEIGHT - BOTTOM - 4 - 12 * row, anchor, word))
    for color, points in zip(COLORS, series, strict=False):
        steps, last = list[str](), -math.inf
        for at, value in points:
            place = f"{across(at)},{down(value)}"
            steps.append(f"L{place}" if steps and at - last <= gap else f"M{place}h0")
            last = at
        line = f'fill="none" stroke="{color}" stroke-width="2" stroke-linecap="round"'
        parts.append(f'<path d="{"".join(steps)}" {line}/>')
    return (
        f'<svg xmlns="http://www.w3.org/2000/svg" role="img" viewBox="0 0 {WIDTH} {HEIGHT}" '
        f'font-family="system-ui, sans-serif" font-size="11" fill="#5b6575">{"".join(parts)}</svg>'
    )
