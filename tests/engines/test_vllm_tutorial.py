"""Runs the commands of docs/tutorial.md verbatim, except for port numbers and installation."""

import os
import re
import sys
import tempfile
from pathlib import Path

import pytest
from builders import same_package
from peers import Program, environment_with
from ports import free_port
from vllm_engine import NEEDS_VLLM, PYTHON

PAGE = (Path(__file__).parents[2] / "docs" / "tutorial.md").read_text()
END = "--- the end of a step"


def follow(folder: Path, sections: str, environment: dict[str, str], *pythons: str) -> None:
    """Runs the sections with these numbers in one shell, and compares what each step prints."""
    text = "".join(part for part in PAGE.split("\n## ") if part[0] in sections)
    ports: dict[str, str] = {}
    for port in set(re.findall(r"\b(?:7[45]0\d|800\d)\b", text)):
        ports[port] = next(str(x) for x in iter(free_port, 0) if str(x) not in ports.values())
    text = re.sub(rf"\b({'|'.join(ports)})\b", lambda found: ports[found[0]], text)
    steps: list[list[str]] = []
    for language, block in re.findall(r"```(sh|text)\n(.*?)```", text, re.DOTALL):
        if language == "sh":
            steps.append([block, ""])
        else:
            steps[-1][1] = block
    script = "".join(f"{commands}echo '{END}'\n" for commands, _ in steps)
    command = ["bash", "-c", f'cd "$0"\n{script}', folder]
    path = ":".join([*(str(Path(python).parent) for python in pythons), os.environ["PATH"]])
    with tempfile.TemporaryDirectory() as sockets:  # A socket's path must be short.
        ours = {"PATH": path, "XDG_RUNTIME_DIR": sockets, "COLUMNS": "120"}
        with Program(folder, command, environment | ours) as shell:
            shell.process.wait()
    *outputs, rest = shell.log().split(f"{END}\n")
    for (commands, expected), output in zip(steps, outputs, strict=True):
        pattern = re.escape(_words(expected)).replace(re.escape("..."), ".*")
        assert re.fullmatch(pattern, _words(output)), f"{commands}printed\n{output}"
    assert not rest


def _words(output: str) -> str:
    """Normalises the whitespace in `output`, and sorts its node rows by port."""
    lines = [" ".join(line.split()) for line in output.splitlines() if line.strip()]
    rows = [line for line in lines if " 127.0.0.1:" in line]
    by_port = iter(sorted(rows, key=lambda row: row.partition(":")[2]))
    return "\n".join(next(by_port) if line in rows else line for line in lines)


@pytest.mark.slow
def test_the_steps_without_an_engine_print_what_the_page_shows(tmp_path: Path) -> None:
    follow(tmp_path, "35", same_package(), sys.executable)


@pytest.mark.long
@NEEDS_VLLM[0]
@NEEDS_VLLM[1]
def test_a_second_engine_loads_what_the_first_has_computed(tmp_path: Path) -> None:
    follow(tmp_path, "2345", environment_with(tmp_path), PYTHON, sys.executable)
