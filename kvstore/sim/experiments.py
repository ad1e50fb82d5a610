"""Published results as data: what to run, what the paper has, and how near is near enough.

An experiment is a TOML file. `kind` says what its runs are, `common` holds settings of all of them.
Each run yields figures, named RUN/FIGURE; checks compare them, or the ratio of two, with the paper.
Where something is drawn at random it is run for several seeds, and figures are their means.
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

LAYERS: Final = 80  # of the papers' model
STAND_IN: Final = "standin_"  # how the names of such traces begin
NEAR: Final = 0.25  # a value further from the paper's is not reproduced, whatever its band
STORE_BYTES_PER_S: Final = 47e9  # FAST 2025, Figure 14: KV from prefill to decode


@dataclass(frozen=True, slots=True, kw_only=True)
class Check:
    """One value of the paper, and the band in which ours must be."""

    what: str
    figure: str
    over: str = ""  # a figure that it is divided by
    paper: float
    low: float = -math.inf
    high: float = math.inf
    stretch: bool = False  # nobody has reproduced it yet
    picked: bool = False  # a setting or a reading was chosen by this value: shown, not scored


@dataclass(frozen=True, slots=True, kw_only=True)
class Series:
    """What is drawn: the paper's values and the names of ours, one for each place on the axis."""

    name: str
    paper: Sequence[float]
    ours: Sequence[str]


@dataclass(frozen=True, slots=True, kw_only=True)
class Plot:
    """Bars where `x` are words, lines where they are numbers."""

    title: str
    x: Sequence[str | float]
    series: Sequence[Series]
    log: bool = False  # the upward axis


@dataclass(frozen=True, slots=True, kw_only=True)
class Experiment:
    """A file of them."""

    name: str
    title: str
    about: str  # settings that the paper leaves open, what was fitted, and on what
    kind: str
    runs: Mapping[str, Mapping[str, Any]]
    checks: Sequence[Check]
    trace: str = ""
    speed: float = 1.0
    seeds: int = 1
    plots: Sequence[Plot] = ()


@dataclass(frozen=True, slots=True)
class Outcome:
    """A check with our value; `spread`: half of the way from the least to the largest seed.
    `rests_on`: what is not as the paper had it, by the names of CAVEATS."""

    check: Check
    ours: float
    spread: float
    rests_on: tuple[str, ...] = ()

    @property
    def holds(self) -> bool:
        """Within the band, ends included."""
        return self.check.low <= self.ours <= self.check.high

    @property
    def reproduced(self) -> bool:
        """Whether the value itself agrees: its band bounds it on both sides, and it is near."""
        check = self.check
        two_sided = math.isfinite(check.low) and check.low != 0 and math.isfinite(check.high)
        return self.holds and two_sided and abs(self.ours - check.paper) <= NEAR * abs(check.paper)


CAVEATS: Final = {
    "stand-in trace": "recorded chats with generated tool calls, for the papers' trace of 23,608 "
    "requests, which could not be had",
    "made trace": "synthetic requests, drawn at random by the means that the paper gives",
    "cost model": "times are computed, by a model that was fitted on figures of the papers; "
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
    """Raises InvalidArgument, naming the file."""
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
    """Recorded traces by their names, each read once."""

    def __init__(self, folder: Path | None) -> None:
        self._folder = folder
        self._read: dict[str, list[Request]] = {}

    def rows(self, name: str) -> list[Request]:
        """Raises InvalidArgument."""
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
    """Runs it; `progress` is called after each seed. Raises InvalidArgument."""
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


# ---- kinds ---------------------------------------------------------------------------------------


def _serve(experiment: Experiment, traces: Traces, seed: int) -> Figures:
    """Clusters that serve a trace: settings as for `simulate`, and a run's own `trace`. Later seeds
    only run what draws."""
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
    """The highest rates of several systems. A run is a workload with its `rates` and `systems`."""
    figures: Figures = {}
    for name, settings in experiment.runs.items():
        rest = dict(settings)
        systems, rates = rest.pop("systems"), rest.pop("rates")
        found = highest_rates(systems, Prompts(**rest), rates, seed)
        figures |= {f"{name}/{figure}": value for figure, value in found.items()}
    return figures


def _cache(experiment: Experiment, traces: Traces, _seed: int) -> Figures:
    """Policies by capacity: a run is a `policy` with its `capacities`, and may name a `trace`."""
    figures: Figures = {}
    for name, settings in experiment.runs.items():
        rows = traces.rows(settings.get("trace", experiment.trace))
        for capacity in settings["capacities"]:
            ratio = replay_cache(rows, settings["policy"], capacity)
            figures[f"{name}/{capacity}"] = ratio.block_hit_ratio
            figures[f"{name}/{capacity}/tokens"] = ratio.token_hit_ratio
    return figures


def _counts(experiment: Experiment, traces: Traces, _seed: int) -> Figures:
    """What traces are: a run names a `trace`."""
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
    """What storing KV adds to a prefill of `tokens`: after it, or layer by layer beside it."""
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
