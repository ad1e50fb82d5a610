"""Runs `kvstore doctor --gpu`, and writes its findings to the end of docs/gpu-rdma.md."""

from __future__ import annotations

import argparse
import json
import os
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


def is_page(path: Path) -> bool:
    """Returns whether `path` is Markdown, or any other text that a JSON report must not replace."""
    content = path.read_bytes().strip() if path.is_file() else b""
    try:
        return path.suffix == ".md" or not isinstance(json.loads(content or b"{}"), dict)
    except ValueError:
        return True


def read_flags() -> tuple[Path, list[str]]:
    """Returns the page to write, and the flags for the doctor."""
    parser = argparse.ArgumentParser(description=__doc__, epilog="Other flags go to the doctor.")
    parser.add_argument("--page", type=Path, help="the page to add to")
    parser.add_argument("--report", type=Path, help="a page to add to, or else the doctor's JSON")
    parser.add_argument("--mib", type=int, help="no effect: --dram sets the measurements' size")
    parser.add_argument("--ucx", action="store_true", help="no effect: set KVSTORE_GPUDIRECT=1")
    parser.add_argument("--optimize", help="no effect: nothing is compiled")
    options, others = parser.parse_known_args()
    if options.report and is_page(options.report):
        if options.page:
            parser.error(f"--page is given, and --report names a page too: {options.report}")
        options.page = options.report
    elif options.report:
        others.append(f"--report={options.report}")
    page = options.page or PAGE
    if not page.is_file():
        parser.error(f"the page is no file: {page}")
    if options.mib is not None:
        print("--mib has no effect; --dram sets the size of the measurements", file=sys.stderr)
    if options.ucx and os.environ.get("KVSTORE_GPUDIRECT") != "1":
        print("--ucx has no effect; set KVSTORE_GPUDIRECT=1 to check UCX", file=sys.stderr)
    if options.optimize is not None:
        print("--optimize has no effect; the installed package is measured", file=sys.stderr)
    return page, others


def main() -> int:
    page, others = read_flags()
    command = [sys.executable, "-c", INSTALLED_KVSTORE, "doctor", "--gpu", "--json", *others]
    done = subprocess.run(command, stdout=subprocess.PIPE, check=False)
    if done.returncode != 0:
        print(f"the doctor has failed, so {page} is as it was", file=sys.stderr)
        return done.returncode
    rows = map("| {about} | {state} | {found} |\n".format_map, json.loads(done.stdout)["findings"])
    table = "| | state | found |\n| --- | --- | --- |\n" + "".join(rows)
    page.write_text(f"{page.read_text().partition(MARK)[0]}{MARK}\n{table}")
    print(table, end="")
    return 0


if __name__ == "__main__":
    sys.exit(main())
