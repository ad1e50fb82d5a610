"""The `kvstore` command in a process of its own."""

import os
import subprocess
import sys

COMMAND = [sys.executable, "-m", "kvstore"]


def environment(**changes: str) -> dict[str, str]:
    kept = {name: value for name, value in os.environ.items() if name != "KVSTORE_TRACES"}
    return {**kept, "COLUMNS": "80", **changes}


def run_process(*arguments: object) -> subprocess.CompletedProcess[str]:
    """The command in a process of its own."""
    return subprocess.run(
        [*COMMAND, *map(str, arguments)],
        capture_output=True,
        text=True,
        env=environment(),
        timeout=60,
        check=False,
    )
