"""Runs `kvstore doctor --gpu`, and writes its findings to the end of docs/gpu-rdma.md."""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
from pathlib import Path

PAGE = Path(__file__).resolve().parents[1] / "docs" / "gpu-rdma.md"
MARK = "<!-- what follows is written by bench/gpu.py -->\n"
# In a clone, `python -m kvstore` would import the source folder instead of the installed package.
INSTALLED_KVSTORE = """
import runpy, sys
sys.path[:] = filter(None, sys.path)
runpy.run_module("kvstore", run_name="__main__")
"""


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, epilog="Other flags go to the doctor.")
    parser.add_argument("--page", type=Path, default=PAGE, help="the page to write")
    options, others = parser.parse_known_args()
    if not options.page.is_file():
        parser.error(f"--page names no file: {options.page}")
    command = [sys.executable, "-c", INSTALLED_KVSTORE, "doctor", "--gpu", "--json", *others]
    done = subprocess.run(command, stdout=subprocess.PIPE, check=False)
    if done.returncode != 0:
        print(f"the doctor has failed, so {options.page} is as it was", file=sys.stderr)
        return done.returncode
    rows = map("| {about} | {state} | {found} |\n".format_map, json.loads(done.stdout)["findings"])
    table = "| | state | found |\n| --- | --- | --- |\n" + "".join(rows)
    options.page.write_text(f"{options.page.read_text().partition(MARK)[0]}{MARK}\n{table}")
    print(table, end="")
    return 0


if __name__ == "__main__":
    sys.exit(main())
