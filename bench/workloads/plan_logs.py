"""Measures how the cost of `kvstore plan` grows with the size of a trace."""

from __future__ import annotations

import json
import subprocess
import sys
import time
from pathlib import Path

from harness import Run

from kvstore.replay.workload import read_trace

# The command reports its own peak memory, since a child's resource usage includes its parent's.
PLAN = """
import atexit, runpy
atexit.register(lambda: print(open("/proc/self/status").read()))
runpy.run_module("kvstore", run_name="__main__")
"""


def plan_logs(run: Run, trace: Path) -> None:
    """Runs `kvstore plan` once on a trace, and once on ten copies of it that share no block."""
    requests = list(read_trace(trace))
    del requests[run.scaled(len(requests)) :]
    log = run.folder / "log.jsonl"
    for copies in (1, 10):
        with log.open("w") as file:
            for copy in range(copies):
                for request in requests:
                    row = {
                        "timestamp": request.timestamp_ms + copy * requests[-1].timestamp_ms,
                        "input_length": request.input_length,
                        "output_length": request.output_length,
                        "hash_ids": [int(number) + (copy << 40) for number in request.hash_ids],
                    }
                    print(json.dumps(row), file=file)
        began = time.monotonic()
        command = [sys.executable, "-c", PLAN, "plan", log, "--token-bytes", "128KiB"]
        output = subprocess.check_output(command, text=True, cwd=run.folder)
        peak_kib = int(output.split("VmHWM:")[1].split()[0])
        ids = copies * sum(len(request.hash_ids) for request in requests)
        figures = {"seconds": time.monotonic() - began, "peak MiB": peak_kib / 1024}
        run.record("`kvstore plan`", f"{ids:,} block ids", figures)
