"""Runs the experiments that compare the simulator with the results of the Mooncake papers.

An experiment is a TOML file. `kind` selects the type of its runs, and `common` has their shared
settings. Each run yields metrics ("figures") named RUN/FIGURE. A check compares one metric, or the
ratio of two, with the paper. Randomised runs are averaged over several seeds.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from statistics import fmean
from typing import Any, Final

from kvstore.conductor.admission import Objectives
from kvstore.conductor.cost import A800_LLAMA_70B
from kvstore.errors import InvalidArgument
from kvstore.replay.workload import Request, read_trace, summarize
from kvstore.sim.cache import replay_cache
from kvstore.sim.cluster import requests_of
from kvstore.sim.figures import Figures, Prompts, figures_of, highest_rates, simulate
from kvstore.text import read_toml

LAYERS: Final = 80  # The 70B model in the Mooncake papers has 80 layers.
# A trace file named `standin_*` is our substitute for a Mooncake trace that is unavailable.
STAND_IN: Final = "standin_"
# To count as reproduced, a simulated result must be within 25% of the paper's value.
NEAR: Final = 0.25
# Figure 14 of Mooncake's FAST 2025 paper shows 47 GB/s for KV transfers from prefill to decode.
STORE_BYTES_PER_S: Final = 47e9


@dataclass(frozen=True, slots=True, kw_only=True)
class Check:
    """Defines one value from a paper, and the range that the simulated value must fall in."""

    what: str
    figure: str
    # If `over` is set, the checked value is the ratio of two metrics: `figure` / `over`.
    over: str = ""
    paper: float
    low: float = -math.inf
    high: float = math.inf
    # `stretch` marks a result from the paper that the simulator does not reproduce yet.
    stretch: bool = False
    # `picked` marks a check that the simulator was tuned to pass. The report's score excludes it.
    picked: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class Series:
    """Defines one data series of a chart.

    `paper` lists the published y values. `ours` names the simulated metrics to plot beside them.
    """

    name: str
    paper: Sequence[float]
    ours: Sequence[str]


@dataclass(frozen=True, slots=True, kw_only=True)
class Plot:
    """Defines a chart. Strings in `x` give a bar chart, and numbers give a line chart."""

    title: str
    x: Sequence[str | float]
    series: Sequence[Series]
    log: bool = False  # If True, the y axis is logarithmic.


@dataclass(frozen=True, slots=True, kw_only=True)
class Experiment:
    """Holds the runs, checks and plots of one experiment file."""

    name: str
    title: str
    about: str  # `about` describes the experiment and its assumptions for the report.
    kind: str
    runs: Mapping[str, Mapping[str, Any]]
    checks: Sequence[Check]
    trace: str = ""
    speed: float = 1.0
    seeds: int = 1
    plots: Sequence[Plot] = ()


@dataclass(frozen=True, slots=True)
class Outcome:
    """Holds the simulator's result for one value that a paper reports."""

    check: Check
    ours: float
    spread: float  # `spread` is (max - min) / 2 of the results from different seeds.
    # `rests_on` lists the result's caveats, for example that we used a substitute trace.
    rests_on: tuple[str, ...] = ()

    @property
    def holds(self) -> bool:
        """Returns whether the simulated value is within the accepted range."""
        return self.check.low <= self.ours <= self.check.high

    @property
    def reproduced(self) -> bool:
        """Returns whether the simulated value is in the accepted range and within 25% of the
        paper's value.
        """
        check = self.check
        # A one-sided check such as "at least 2" is too easy to pass, so it does not count.
        two_sided = math.isfinite(check.low) and check.low != 0 and math.isfinite(check.high)
        return self.holds and two_sided and abs(self.ours - check.paper) <= NEAR * abs(check.paper)


CAVEATS: Final = {
    "stand-in trace": "recorded chats with generated tool calls replace the papers' trace of "
    "23,608 requests, which was unavailable",
    "made trace": "requests are generated at random, with the mean lengths that the paper gives",
    "cost model": "times are computed by a model that was fitted to the papers' figures; "
    "nothing was measured on a GPU",
}


def _rests_on(experiment: Experiment, check: Check) -> tuple[str, ...]:
    runs = [experiment.runs[name.split("/")[0]] for name in (check.figure, check.over) if name]
    traces = [run.get("trace", experiment.trace) for run in runs]
    found = {
        "stand-in trace": any(trace.startswith(STAND_IN) for trace in traces),
        "made trace": experiment.kind == "rates",
        "cost model": experiment.kind in ("serve", "rates", "layers"),
    }
    return tuple(name for name, so in found.items() if so)


def read_experiment(path: Path) -> Experiment:
    """Loads an experiment from a TOML file. Raises InvalidArgument if the file is invalid."""
    table = read_toml(path)
    try:
        common = table.pop("common", {})
        runs = {name: {**common, **run} for name, run in table.pop("runs").items()}
        checks = [Check(**check) for check in table.pop("checks")]
        plots = [
            Plot(**{**plot, "series": [Series(**each) for each in plot["series"]]})
            for plot in table.pop("plots", [])
        ]
        return Experiment(name=path.stem, runs=runs, checks=checks, plots=plots, **table)
    except (ValueError, TypeError, KeyError) as error:
        raise InvalidArgument(f"{path}: {error}") from error


class Traces:
    """Loads recorded traces from a folder by name, and caches them."""

    def __init__(self, folder: Path | None) -> None:
        self._folder = folder
        self._read: dict[str, list[Request]] = {}

    def rows(self, name: str) -> list[Request]:
        """Returns the named trace's requests. Raises InvalidArgument if it cannot be read."""
        if self._folder is None:
            raise InvalidArgument(
                "this needs the recorded traces: name their folder by --trace or KVSTORE_TRACES"
            )
        if name not in self._read:
            self._read[name] = list(read_trace(self._folder / f"{name}.jsonl.gz"))
        return self._read[name]


def run_experiment(
    experiment: Experiment, traces: Traces, progress: Callable[[], None] = lambda: None
) -> tuple[list[Outcome], Figures]:
    """Runs an experiment once per seed, and averages the results.

    Returns one Outcome per check, and a dict of all metrics. Calls `progress` after each seed.
    Raises InvalidArgument for an invalid experiment.
    """
    if experiment.kind not in KINDS:
        raise InvalidArgument(
            f"{experiment.name}: kind {experiment.kind!r}; use {', '.join(KINDS)}"
        )
    by_seed: list[Figures] = []
    for seed in range(experiment.seeds):
        figures = KINDS[experiment.kind](experiment, traces, seed)
        by_seed.append({**by_seed[0], **figures} if by_seed else figures)
        progress()
    outcomes = []
    for check in experiment.checks:
        values = [_value(check, figures) for figures in by_seed]
        spread = (max(values) - min(values)) / 2
        outcomes.append(Outcome(check, fmean(values), spread, _rests_on(experiment, check)))
    return outcomes, {name: fmean(figures[name] for figures in by_seed) for name in by_seed[0]}


def _value(check: Check, figures: Figures) -> float:
    try:
        value = figures[check.figure]
        return value / figures[check.over] if check.over else value
    except KeyError as error:
        raise InvalidArgument(f"{check.what}: no figure {error}") from None
    except ZeroDivisionError:
        return math.inf


def _serve(experiment: Experiment, traces: Traces, seed: int) -> Figures:
    """Simulates a cluster for each configuration in the experiment, and returns the metrics.

    Only the random router depends on the seed. The other routers therefore run just once.
    """
    figures: Figures = {}
    for name, given in experiment.runs.items():
        settings = dict(given)
        rows = traces.rows(settings.pop("trace", experiment.trace))
        drawn = settings.get("router") == "random"
        if seed and not drawn:
            continue
        requests = requests_of(rows, experiment.speed)
        run = simulate(requests, {**settings, "seed": seed} if drawn else settings)
        found = figures_of(run, Objectives())
        figures |= {f"{name}/{figure}": value for figure, value in found.items()}
    return figures


def _rates(experiment: Experiment, _: Traces, seed: int) -> Figures:
    """Finds the highest request rate that each system sustains on the experiment's workloads."""
    figures: Figures = {}
    for name, settings in experiment.runs.items():
        rest = dict(settings)
        systems, rates = rest.pop("systems"), rest.pop("rates")
        found = highest_rates(systems, Prompts(**rest), rates, seed)
        figures |= {f"{name}/{figure}": value for figure, value in found.items()}
    return figures


def _cache(experiment: Experiment, traces: Traces, _seed: int) -> Figures:
    """Measures the hit ratios for each eviction policy and cache capacity in the experiment."""
    figures: Figures = {}
    for name, settings in experiment.runs.items():
        rows = traces.rows(settings.get("trace", experiment.trace))
        for capacity in settings["capacities"]:
            ratio = replay_cache(rows, settings["policy"], capacity)
            figures[f"{name}/{capacity}"] = ratio.block_hit_ratio
            figures[f"{name}/{capacity}/tokens"] = ratio.token_hit_ratio
    return figures


def _counts(experiment: Experiment, traces: Traces, _seed: int) -> Figures:
    """Computes the request count, mean lengths and maximum hit ratio of the experiment's traces."""
    figures: Figures = {}
    for name, settings in experiment.runs.items():
        rows = traces.rows(settings["trace"])
        counted = summarize(rows)
        figures[f"{name}/requests"] = counted.requests
        figures[f"{name}/input_mean"] = counted.input_tokens / counted.requests
        figures[f"{name}/output_mean"] = counted.output_tokens / counted.requests
        figures[f"{name}/cached_share"] = replay_cache(rows, "lru", 0).token_hit_ratio
    return figures


def _layers(experiment: Experiment, _: Traces, _seed: int) -> Figures:
    """Computes the extra time that a prefill needs to save its KV.

    Compares saving all KV at the end with saving each layer as soon as it is computed.
    """
    figures: Figures = {}
    for name, settings in experiment.runs.items():
        tokens = settings["tokens"]
        store_s = tokens * A800_LLAMA_70B.token_bytes / STORE_BYTES_PER_S
        prefill_s = A800_LLAMA_70B.prefill(tokens, 0)
        waits_s = (LAYERS - 1) * max(0.0, store_s - prefill_s) / LAYERS
        figures[f"{name}/serial"] = store_s
        figures[f"{name}/by_layer"] = store_s / LAYERS + waits_s
    return figures


KINDS: Final[dict[str, Callable[[Experiment, Traces, int], Figures]]] = {
    "serve": _serve,
    "rates": _rates,
    "cache": _cache,
    "counts": _counts,
    "layers": _layers,
}
