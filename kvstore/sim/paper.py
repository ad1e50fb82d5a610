"""Renders the report that compares simulated results with the Mooncake papers."""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Final

from kvstore.daemon import charts
from kvstore.sim.experiments import CAVEATS, NEAR, Experiment, Outcome, Plot
from kvstore.sim.figures import Figures

LEAST_LOG: Final = 1e-3


def verdict(outcome: Outcome) -> str:
    """Returns how well a result matches the paper: REPRODUCED, DIRECTION ONLY or FAILED.

    Some of the paper's values were used to tune the simulator. Those get the verdict "not scored".
    """
    if outcome.check.picked:
        return "not scored"
    word = "REPRODUCED" if outcome.reproduced else "DIRECTION ONLY" if outcome.holds else "FAILED"
    return f"{word} (stretch)" if outcome.check.stretch else word


def number_text(value: float) -> str:
    """Formats a number to about three significant digits without an exponent: 0.547, 4,183."""
    if abs(value) >= 1000:
        return f"{value:,.0f}"
    digits = 2 - math.floor(math.log10(abs(value))) if value else 0
    return f"{value:.{max(0, min(4, digits))}f}"


def row_of(outcome: Outcome) -> tuple[str, ...]:
    """Returns a table row that compares one simulated value with the Mooncake paper's. The columns
    are name, paper's value, our value, relative error, accepted range, verdict and caveats.
    """
    check = outcome.check
    ours = number_text(outcome.ours)
    if outcome.spread:
        ours += f" ± {number_text(outcome.spread)}"
    error = f"{outcome.ours / check.paper - 1:+.0%}" if check.paper else ""
    bounded = check.low > -math.inf and (check.low != 0 or check.high == math.inf)
    low = number_text(check.low) if bounded else ""
    high = number_text(check.high) if check.high < math.inf else ""
    band = f"{low} to {high}" if low and high else f"at least {low}" if low else f"at most {high}"
    rests_on = ", ".join(outcome.rests_on)
    return check.what, number_text(check.paper), ours, error, band, verdict(outcome), rests_on


def section(experiment: Experiment, outcomes: Sequence[Outcome], pictures: Sequence[str]) -> str:
    """Returns one experiment's section of the report, in Markdown."""
    lines = [f"## {experiment.title}", "", experiment.about.strip(), ""]
    lines += ["| | paper | ours | error | band | verdict | rests on |"]
    lines += ["| --- | ---: | ---: | ---: | --- | --- | --- |"]
    lines += [f"| {' | '.join(row_of(outcome))} |" for outcome in outcomes]
    lines += [text for name in pictures for text in ("", f"![{experiment.title}]({name})")]
    return "\n".join(lines) + "\n"


def draw(plot: Plot, figures: Figures) -> str:
    """Returns an SVG chart. Simulated values are drawn in full colour, and the Mooncake paper's
    values are pale or dashed.
    """
    ours = [[figures.get(name, math.nan) for name in each.ours] for each in plot.series]
    values = [v for each in (*ours, *(s.paper for s in plot.series)) for v in each if v == v]
    top = max(values) * 1.05 or 1.0
    least = max(LEAST_LOG, min(values)) * 0.8
    if plot.log:
        ticks = [least * (top / least) ** (step / 4) for step in range(5)]
    else:
        ticks = [top * step / 4 for step in range(5)]
    if isinstance(plot.x[0], str):
        x = charts.categories([str(word) for word in plot.x])
    else:
        x = charts.Axis([float(place) for place in plot.x], "{:g}".format)

    def points(each: Sequence[float]) -> list[charts.Point]:
        placed = zip(x.ticks, each, strict=False)
        return [(at, max(value, ticks[0])) for at, value in placed if not math.isnan(value)]

    return charts.chart(
        x,
        charts.Axis(ticks, number_text, logarithmic=plot.log),
        *map(points, ours),
        title=plot.title,
        names=[each.name for each in plot.series],
        references=[points(each.paper) for each in plot.series],
        size=charts.LARGE,
    )


HEADING: Final = f"""# The papers' results, and ours

This page compares kvstore's simulator with two Mooncake papers: arXiv:2407.00079 ("the report")
and FAST 2025. The command `kvstore sim paper` generates this page. Nothing was measured on a GPU.
A cost model (`kvstore/conductor/cost.py`) replaces the papers' machines, which had eight A800 GPUs
each. TTFT is the time to first token, and TBT is the time between tokens. The charts show the
papers' values as pale bars or dashed lines.

Each result is checked against an accepted range (its *band*), and gets one of these verdicts:

- REPRODUCED: our value is in the accepted range, and within {NEAR:.0%} of the paper's.
- DIRECTION ONLY: our value is in the accepted range, but supports only the paper's trend.
  A result gets DIRECTION ONLY if its range is open-ended (such as "at least 1"), or if its
  error exceeds {NEAR:.0%}.
- FAILED: our value is outside the accepted range.
- not scored: we tuned the experiment to the paper's value, so a match proves nothing.

The last column ("rests on") lists the approximations behind each result:

"""


def caveats(outcomes: Iterable[Outcome]) -> list[str]:
    """Lists the differences between these simulations and the papers' setup."""
    named = {name for outcome in outcomes for name in outcome.rests_on}
    return [f"{name}: {words}" for name, words in CAVEATS.items() if name in named]


def tally(outcomes: Sequence[Outcome]) -> str:
    """Returns a summary of how many checks received each verdict."""
    scored = [outcome for outcome in outcomes if not outcome.check.picked]
    reproduced = sum(outcome.reproduced for outcome in scored)
    failed = sum(not outcome.holds for outcome in scored)
    unscored = [outcome for outcome in outcomes if outcome.check.picked]
    return (
        f"Of {len(scored)} checks: {reproduced} reproduced, {len(scored) - reproduced - failed} "
        f"with only the direction right, {failed} failed. {len(unscored)} more are not scored, "
        f"{sum(not outcome.holds for outcome in unscored)} of them outside their band."
    )


def write_report(
    folder: Path, found: Sequence[tuple[Experiment, Sequence[Outcome], Figures]]
) -> Path:
    """Writes `paper.md` and its charts into `folder`, and returns the path of `paper.md`."""
    outcomes = [outcome for _, each, _ in found for outcome in each]
    notes = [f"- {line}\n" for line in caveats(outcome for _, each, _ in found for outcome in each)]
    text = [HEADING + "".join(notes), f"**{tally(outcomes)}**\n"]
    pictures = folder / "paper"
    pictures.mkdir(parents=True, exist_ok=True)
    for experiment, checked, figures in found:
        names = []
        for number, plot in enumerate(experiment.plots, 1):
            name = f"{experiment.name}{f'-{number}' if len(experiment.plots) > 1 else ''}.svg"
            (pictures / name).write_text(draw(plot, figures))
            names.append(f"paper/{name}")
        text.append(section(experiment, checked, names))
    path = folder / "paper.md"
    path.write_text("\n".join(text))
    return path
