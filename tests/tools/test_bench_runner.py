"""Tests bench/run.py: its workloads, its harness, its comparisons, and the tables that it
writes.
"""

import json
import runpy
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest
from builders import same_package

import kvstore

ROOT = Path(__file__).resolve().parents[2]
BENCH = ROOT / "bench"
TRIAL = ("--rounds=2", "--scale=0.001", "--json")
TABLE = "| ms | a |\n| --- | ---: |\n| put | 7 |\n| get | 8 |"
PAGE = f"Before.\n\n<!-- workload loads: ms -->\n\n{TABLE}\n\n<!-- end -->\n\nAfter.\n"


@pytest.fixture
def bench(monkeypatch):
    """Loads bench/run.py. sys.path is restored afterwards, because links in bench/ would
    hide vLLM.
    """
    monkeypatch.setattr(sys, "path", [str(BENCH), *sys.path])
    return SimpleNamespace(**runpy.run_path(str(BENCH / "run.py")))


def command(program, *words, **environment):
    return subprocess.run(
        [sys.executable, BENCH / program, *map(str, words)],
        env=same_package() | environment,
        capture_output=True,
        text=True,
        timeout=600,
    )


def tables_of(done):
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)["tables"]


def test_the_marked_tables_are_those_of_the_committed_results(bench):
    """If the tables are out of date, run `python bench/run.py WORKLOAD --write`."""
    page = (ROOT / "docs/benchmarks.md").read_text()
    assert bench.tables.fresh(ROOT) == page
    marked = bench.tables.MARKED.findall(page)
    assert len(marked) == page.count("<!-- workload") > 10
    for _, workload, title, _ in marked:
        source = (BENCH / f"workloads/{bench.WORKLOADS[workload]}.py").read_text()
        assert f'"{title.partition(", this tree")[0]}"' in source
        if (file := BENCH / f"results/{workload}.json").exists():
            assert title in json.loads(file.read_text())["tables"]


def test_every_workload_loads_without_an_engine_and_every_link_names_one(bench):
    for name in bench.WORKLOADS:
        assert bench.parser_of(name).description
    links = [path.stem for path in BENCH.glob("*.py") if path.is_symlink()]
    for link in links:
        assert any(name == link or name.startswith(f"{link}_") for name in bench.WORKLOADS)


def test_results_replace_only_their_table_and_never_by_less(bench, tmp_path):
    for folder in ("docs", "bench"):
        (tmp_path / folder).mkdir()
    (page := tmp_path / "docs/benchmarks.md").write_text(PAGE)
    rows = {"K | V": {"a": [[1, 0.5], [9, 0.25], [2, 0.125]]}, "get": {"b": [[1234.5]]}}
    for less in ({"ms": {"get": rows["get"]}}, {"ms": rows, "not installed": {"Redis": {}}}):
        with pytest.raises(SystemExit, match="nothing is written"):
            bench.tables.write(tmp_path, "loads", {"tables": less})
    assert bench.tables.fresh(tmp_path) == PAGE
    bench.tables.write(tmp_path, "loads", {"tables": {"ms": rows}})
    new = "| ms | a | b |\n| --- | ---: | ---: |\n| K \\| V | 2 / 0.250 |  |\n| get |  | 1,234 |"
    assert page.read_text() == bench.tables.fresh(tmp_path) == PAGE.replace(TABLE, new)


def test_a_comparison_takes_its_ratios_within_a_round(bench):
    ours, other = ({"s": {"put": {"a": cell}}} for cell in ([[2], [9]], [[1], [3]]))
    ratios = bench.tables.compared(ours, other)["s, this tree ÷ the other commit"]
    assert ratios == {"put": {"a": [[2], [3]]}}


def test_sides_alternate_and_the_first_round_does_not_count(bench, tmp_path):
    run, orders = bench.Run(tmp_path, 2, 1.0, lambda: None), []
    for number in run.rounds():
        orders.append("".join(name for name, _ in run.in_turn({"a": 0, "b": 0})))
        run.record("title", "row", {"column": number})
    assert orders == ["ba", "ab", "ba"]
    assert run.tables == {"title": {"row": {"column": [[0], [1]]}}}


@pytest.mark.usefixtures("bench")
@pytest.mark.parametrize("scattered", [False, True])
@pytest.mark.parametrize("lost", ["put", "get"])
def test_the_harness_notices_a_call_that_moves_nothing(tmp_path, lost, scattered):
    from harness import Blocks, Memcpy, Run

    blocks = Blocks(4096, 2, 4 * 4096, scattered=scattered)
    side = Memcpy(Run(tmp_path, 1, 0.0, lambda: None), blocks)
    assert (blocks.round([("", side)])[""].wall > 0).all()
    setattr(side, lost, lambda _: True)
    with pytest.raises(AssertionError, match="wrong bytes"):
        blocks.round([("", side)])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("words", "said"),
    [
        (["nothing"], "mooncake_upserts"),
        (["index", "--rounds=0"], "must be above 0"),
        (["index", "--scale=0.5", "--write"], "needs the full scale"),
        (["index", "--against=no-such-commit"], "git rev-parse"),
    ],
)
def test_bad_commands_are_refused(words, said):
    done = command("run.py", *words)
    assert done.returncode != 0
    assert said in done.stdout + done.stderr
    assert "Traceback" not in done.stderr


@pytest.mark.slow
def test_a_link_runs_its_workload_beside_a_commit_that_was_built_before(bench, tmp_path):
    commit = bench.git("rev-parse", "HEAD").decode()[:12]
    package = tmp_path / f"{commit}-optimised-{sys.implementation.cache_tag}"
    package.mkdir()
    (package / "kvstore").symlink_to(Path(kvstore.__file__).parent)
    done = command("index.py", "--against=HEAD", *TRIAL, KVSTORE_RELEASES=str(tmp_path))
    [row] = tables_of(done)["the index, this tree ÷ the other commit"].values()
    assert len(row["locate of 256 random keys, µs"]) == 2


@pytest.mark.slow
def test_a_package_that_fails_is_named(tmp_path):
    (tmp_path / "kvstore").mkdir()
    (tmp_path / "kvstore/__init__.py").write_text("raise ImportError")
    done = command("run.py", "index", "--against", tmp_path, *TRIAL)
    assert done.returncode == 1
    assert f"index failed with {tmp_path}" in done.stderr


@pytest.mark.long
def test_servers_ignore_a_source_tree_in_the_working_folder(tmp_path, monkeypatch):
    (tmp_path / "kvstore").mkdir()
    (tmp_path / "kvstore/__init__.py").write_text("raise ImportError")
    monkeypatch.chdir(tmp_path)
    assert tables_of(command("run.py", "pooling_million", *TRIAL))


@pytest.mark.long
def test_the_benchmark_of_a_node_runs_and_names_every_target():
    tables = tables_of(command("wire.py", *TRIAL))
    rows = [row for table in tables.values() for row in table.values()]
    assert sum("target, at least" in row for row in rows) == 7
    assert sum("target, at most" in row for row in rows) == 3
