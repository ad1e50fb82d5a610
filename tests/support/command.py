"""Lets tests run the `kvstore` command in a separate process."""

import os
import subprocess
import sys

from builders import same_package
from warm import WarmPython

COMMAND = [sys.executable, "-m", "kvstore"]


def environment(**changes: str) -> dict[str, str]:
    kept = {name: value for name, value in os.environ.items() if name != "KVSTORE_TRACES"}
    return {**kept, "COLUMNS": "80", **changes}


def run_process(
    *arguments: object, timeout_s: float = 60, **variables: str
) -> subprocess.CompletedProcess[str]:
    """Runs `kvstore` with extra environment `variables`, and captures its output."""
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}
    words = ["-m", "kvstore", *arguments]
    with WarmPython(words, env=same_package(environment(**variables)), **pipes) as process:
        try:
            said = process.communicate(timeout=timeout_s)
        finally:
            process.kill()
    return subprocess.CompletedProcess(process.args, process.returncode, *said)
