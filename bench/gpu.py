"""Builds `gpu.cc`, runs it on this machine's GPU, and writes what came out to docs/gpu-rdma.md.

    python3 bench/gpu.py

Needs a C++ compiler, CMake and NVIDIA's driver, but no network and no installed package: it is for
a machine that is at hand for some minutes. It takes 1 GiB of the GPU's memory and 4 of the host's.
"""

from __future__ import annotations

import argparse
import ctypes
import os
import platform
import subprocess
import sys
import tempfile
from pathlib import Path

from native_build import compiled

ROOT = Path(__file__).resolve().parents[1]
REPORT = ROOT / "docs" / "gpu-rdma.md"
MARK = "<!-- what follows is written by bench/gpu.py -->\n"
RUN_TIMEOUT_S = 300
ROUNDS = 5


def build(folder: Path, optimize: str) -> Path:
    """The core and the program."""
    return Path(compiled(folder, "gpu", KVSTORE_OPTIMIZE=optimize))


def require(library: str, advice: str) -> None:
    """Ends the run before its build, which takes minutes, if the program would lack this."""
    try:
        ctypes.CDLL(library)
    except OSError as error:
        sys.exit(f"{error}; {advice}")


def written(lines: list[str]) -> str:
    """What a run printed, as a page has it."""
    kinds: dict[str, list[tuple[str, str]]] = {"note": [], "check": [], "figure": []}
    for line in lines:
        kind, _, rest = line.partition(" ")
        name, _, value = rest.partition(": ")
        kinds[kind].append((name, value))
    text = [f"Run on {platform.machine()}, {os.cpu_count()} CPUs.", ""]
    text += [f"- {name}: {value}" for name, value in kinds["note"] + kinds["check"]]
    text += ["", "| | measured |", "| --- | ---: |"]
    text += [f"| {name} | {value} |" for name, value in kinds["figure"]]
    return "\n".join(text) + "\n"


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--mib", type=int, default=1024, help="of blocks in each measurement")
    parser.add_argument(
        "--ucx", action="store_true", help="measure UCX too; KVSTORE_GPUDIRECT=1 makes it GPUDirect"
    )
    parser.add_argument("--optimize", default="", help="one level for all sources, such as -O3")
    parser.add_argument("--report", type=Path, default=REPORT, help="the page to write")
    options = parser.parse_args()
    if options.mib < 1:
        parser.error("--mib must be 1 or more")
    if not options.report.is_file():
        parser.error(f"--report names no file: {options.report}")
    require("libcuda.so.1", "this needs NVIDIA's driver")
    if options.ucx:
        require("libucp.so.0", "--ucx needs the system's UCX, or its folder in LD_LIBRARY_PATH")
    with tempfile.TemporaryDirectory(prefix="kvstore-gpu-") as folder:
        program = build(Path(folder), options.optimize)
        output = Path(folder) / "output"
        with output.open("w") as lines:
            command = [program, str(options.mib), str(ROUNDS), *(["ucx"] if options.ucx else [])]
            try:
                ended = subprocess.run(command, stdout=lines, timeout=RUN_TIMEOUT_S, check=False)
                failure = f"exit code {ended.returncode}" if ended.returncode != 0 else ""
            except subprocess.TimeoutExpired:
                failure = f"not done after {RUN_TIMEOUT_S} s"
        printed = output.read_text()
    print(printed, end="")
    if failure:
        print(f"{options.report} is as it was: {failure}", file=sys.stderr)
        return 1
    kept = options.report.read_text().partition(MARK)[0]
    options.report.write_text(kept + MARK + "\n" + written(printed.splitlines()))
    return 0


if __name__ == "__main__":
    sys.exit(main())
