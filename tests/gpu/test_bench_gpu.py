"""The checks and the report of bench/gpu.py. The native tests run its C++ program."""

import ctypes
import runpy
import sys
from pathlib import Path

import pytest

SCRIPT = Path(__file__).parents[2] / "bench" / "gpu.py"
PRINTED = "note GPU: some GPU\ncheck pinned pool: right\nfigure pinned pool, load: 50.0 GB/s\n"


@pytest.fixture
def bench(tmp_path, monkeypatch):
    """Runs bench/gpu.py with a shell script in place of the C++ program."""
    monkeypatch.syspath_prepend(SCRIPT.parent)
    main = runpy.run_path(str(SCRIPT))["main"]
    page, program = tmp_path / "page.md", tmp_path / "program"
    page.write_text(f"The manual.\n{main.__globals__['MARK']}\nNot run yet.\n")

    def run(*arguments, libraries=("libcuda.so.1",), exit_code=0):
        def load(name):
            if name not in libraries:
                raise OSError(f"{name} is missing")

        def build(*_):
            program.write_text(f"#!/bin/sh\nprintf '{PRINTED}'\nexit {exit_code}\n")
            program.chmod(0o700)
            return program

        monkeypatch.setattr(ctypes, "CDLL", load)
        monkeypatch.setitem(main.__globals__, "build", build)
        monkeypatch.setattr(sys, "argv", ["gpu.py", "--report", str(page), *arguments])
        return main()

    run.page, run.program = page, program
    return run


def test_the_results_replace_only_the_end_of_the_page(bench):
    assert bench() == 0
    text = bench.page.read_text()
    assert text.startswith("The manual.\n")
    assert "Not run yet" not in text
    assert "- GPU: some GPU\n- pinned pool: right\n" in text
    assert text.endswith("| pinned pool, load | 50.0 GB/s |\n")


def test_a_failed_run_leaves_the_page_alone(bench):
    before = bench.page.read_text()
    assert bench(exit_code=2) == 1
    assert bench.page.read_text() == before


@pytest.mark.parametrize(
    ("arguments", "libraries", "words"),
    [
        ([], [], "NVIDIA's driver"),
        (["--ucx"], ["libcuda.so.1"], "the system's UCX"),
        (["--mib", "0"], ["libcuda.so.1"], "1 or more"),
        (["--report", "absent.md"], ["libcuda.so.1"], "names no file"),
    ],
)
def test_what_is_missing_is_said_before_the_build(bench, capsys, arguments, libraries, words):
    with pytest.raises(SystemExit) as ended:
        bench(*arguments, libraries=libraries)
    assert words in f"{ended.value} {capsys.readouterr().err}"
    assert not bench.program.exists()
