"""Tests the simulator's experiment files, and that the report includes every check's result."""

import json
from dataclasses import replace
from pathlib import Path
from xml.etree import ElementTree as ET

import pytest
from typer.testing import CliRunner

from kvstore.cli.main import app
from kvstore.errors import InvalidArgument
from kvstore.replay.workload import Workload, make_trace, write_trace
from kvstore.sim.experiments import (
    KINDS,
    Check,
    Outcome,
    Traces,
    read_experiment,
    run_experiment,
)
from kvstore.sim.paper import number_text, row_of, verdict, write_report

ROOT = Path(__file__).resolve().parents[2]
FILES = sorted((ROOT / "bench" / "experiments").glob("*.toml"))

SMALL = """
title = "Routers"
about = "A small one."
kind = "serve"
trace = "small"
seeds = 2
[common]
prefill_instances = 2
decode_instances = 2
[runs]
random = { router = "random" }
centric = {}
[[checks]]
what = "random ÷ centric"
figure = "random/ttft_mean_s"
over = "centric/ttft_mean_s"
paper = 3
low = 1
[[checks]]
what = "never"
figure = "centric/ttft_mean_s"
paper = 1
high = 0
[[plots]]
title = "seconds"
x = ["random", "centric"]
series = [{ name = "mean", paper = [3, 1], ours = ["random/ttft_mean_s", "centric/ttft_mean_s"] }]
"""


@pytest.fixture
def small(tmp_path: Path) -> Path:
    write_trace(tmp_path / "small.jsonl.gz", make_trace(1, 200, Workload(rate_per_s=2)))
    (tmp_path / "small.toml").write_text(SMALL)
    return tmp_path


def test_an_experiment_is_run_and_what_fails_is_reported(small: Path) -> None:
    experiment = read_experiment(small / "small.toml")
    seeds: list[None] = []
    outcomes, figures = run_experiment(experiment, Traces(small), lambda: seeds.append(None))
    assert len(seeds) == 2
    assert [outcome.holds for outcome in outcomes] == [True, False]
    assert outcomes[0].spread > 0  # Only the random router's result varies with the seed.
    assert outcomes[1].spread == 0
    report = write_report(small, [(experiment, outcomes, figures)]).read_text()
    assert "Of 2 checks: 0 reproduced, 1 with only the direction right, 1 failed" in report
    assert "| never | 1.00 |" in report
    assert "FAILED |" in report
    picture = ET.parse(small / "paper" / "small.svg")
    # The chart has a background and two pairs of bars.
    assert len(picture.findall("{http://www.w3.org/2000/svg}rect")) == 5


@pytest.mark.parametrize("path", FILES, ids=lambda path: path.stem)
def test_experiments_can_be_read_and_their_bands_hold_the_paper(path: Path) -> None:
    experiment = read_experiment(path)
    assert experiment.kind in KINDS
    for check in experiment.checks:
        assert Outcome(check, check.paper, 0).holds, check.what
        assert check.figure.split("/")[0] in experiment.runs


def test_the_command_says_what_its_rows_rest_on(small: Path) -> None:
    (small / "standin_trace.jsonl.gz").write_bytes((small / "small.jsonl.gz").read_bytes())
    text = SMALL.replace("centric = {}", 'centric = { trace = "standin_trace" }')
    (small / "small.toml").write_text(text)
    command = [
        "sim",
        "paper",
        "--only",
        "small",
        "--experiments",
        str(small),
        "--trace",
        str(small),
    ]
    told = CliRunner().invoke(app, command, env={"COLUMNS": "200"})
    assert told.exit_code == 0
    # Both table rows name their inputs.
    assert told.stdout.count("│ stand-in trace, cost model") == 2
    assert "A small one." in told.stdout
    assert "\nstand-in trace: recorded chats" in told.stdout
    assert "\ncost model: times are computed" in told.stdout
    assert "made trace" not in told.stdout
    (checks,) = json.loads(CliRunner().invoke(app, [*command, "--json"]).stdout).values()
    assert [each["rests_on"] for each in checks] == [["stand-in trace", "cost model"]] * 2


def test_experiments_without_recorded_traces_run() -> None:
    (path,) = (path for path in FILES if path.stem == "figure07")
    outcomes, _ = run_experiment(read_experiment(path), Traces(None))
    assert all(outcome.holds for outcome in outcomes)


def test_rates_are_the_highest_on_the_grid_within_the_limits(small: Path) -> None:
    text = """
title = "Rates"
about = ""
kind = "rates"
checks = []
[runs.made]
tokens = 16000
output_tokens = 100
requests = 100
rates = [0.1, 0.4, 6.0]
systems = { one = { prefill_instances = 1, decode_instances = 1 }, two = { instances = 2 } }
"""
    (small / "rates.toml").write_text(text)
    _, figures = run_experiment(read_experiment(small / "rates.toml"), Traces(None))
    assert (figures["made/one/rate"], figures["made/two/rate"]) == (0.4, 0.4)
    assert figures["made/one/ttft@6"] > 1


def test_broken_experiments_are_named(small: Path) -> None:
    broken = small / "broken.toml"
    broken.write_text("title = 1\n")
    with pytest.raises(InvalidArgument, match=r"broken\.toml"):
        read_experiment(broken)
    experiment = read_experiment(small / "small.toml")
    with pytest.raises(InvalidArgument, match="KVSTORE_TRACES"):
        run_experiment(experiment, Traces(None))
    with pytest.raises(InvalidArgument, match="use serve"):
        run_experiment(replace(experiment, kind="dance"), Traces(small))


@pytest.mark.parametrize(
    ("band", "ours", "word"),
    [
        ({"low": 0.9, "high": 1.1}, 1.05, "REPRODUCED"),
        ({"low": 0.5, "high": 3.0}, 2.48, "DIRECTION ONLY"),
        ({"low": 0, "high": 1.1}, 1.0, "DIRECTION ONLY"),
        ({"low": 0.9}, 1.0, "DIRECTION ONLY"),
        ({"low": 0.9, "high": 1.1}, 1.2, "FAILED"),
        ({"low": 0.9, "high": 1.1, "picked": True}, 1.0, "not scored"),
    ],
)
def test_only_a_near_value_in_a_two_sided_band_counts_as_reproduced(band, ours, word) -> None:
    assert verdict(Outcome(Check(what="", figure="", paper=1.0, **band), ours, 0)) == word


def test_numbers_have_three_digits_that_count() -> None:
    texts = [number_text(value) for value in (4183.2, 92.07, 1.749, 0.547, 0.0112, 0)]
    assert texts == ["4,183", "92.1", "1.75", "0.547", "0.0112", "0"]
    check = read_experiment(ROOT / "bench/experiments/figure07.toml").checks[0]
    assert row_of(Outcome(check, 0.9, 0.1))[2:4] == ("0.900 ± 0.100", "+4%")
