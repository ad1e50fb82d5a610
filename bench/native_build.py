"""Builds the native programs of bench/CMakeLists.txt, without importing kvstore."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import sysconfig
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]


def compiled(folder: Path, target: str, **options: object) -> str:
    """Builds the target below `folder`, and returns its path. `options` are CMake's variables."""
    path = os.pathsep.join([sysconfig.get_path("scripts"), os.environ.get("PATH", "")])
    cmake, ninja = (shutil.which(name, path=path) for name in ("cmake", "ninja"))
    if cmake is None:
        sys.exit(f"{target} is built by CMake, which is missing: pip install cmake ninja")
    build = folder / "native"
    options = {"KVSTORE_WHOLE": True, **options}
    command = [cmake, "-S", ROOT, "-B", build]
    command += [f"-D{name}={value}" for name, value in options.items()]
    if ninja is not None:
        command += ["-G", "Ninja", f"-DCMAKE_MAKE_PROGRAM={ninja}"]
    jobs = str(len(os.sched_getaffinity(0)))
    for step in (command, [cmake, "--build", build, "--target", target, "--parallel", jobs]):
        done = subprocess.run(step, stdout=subprocess.PIPE, text=True, check=False)
        if done.returncode != 0:
            sys.exit(f"{done.stdout}\n{target} does not build")
    return str(build / target)
