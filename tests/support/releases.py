"""The released versions, built from git history: `python releases.py` builds the latest one.

Each is built once, and kept in the folder KVSTORE_RELEASES, by default a temporary one.
"""

import fcntl
import os
import subprocess
import sys
import tempfile
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
COMMITS = {
    "0.1.0": "8dadf6c",
    "0.2.0": "71d643a",
    "0.3.0": "1d9a157",
    "0.4.0": "b4fdcd0",
    "0.5.0": "2c0c973f",
}
LATEST = list(COMMITS)[-1]  # CI builds it; the others are left to .ci/long.


def package_of(version):
    """The folder that holds the release's package, for PYTHONPATH."""
    usual = Path(tempfile.gettempdir(), f"kvstore-releases-{os.getuid()}")
    folder = Path(os.environ.get("KVSTORE_RELEASES", usual))
    folder.mkdir(exist_ok=True)
    package = folder / f"{version}-{sys.implementation.cache_tag}"
    with (folder / f"{version}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not package.exists():
            with tempfile.TemporaryDirectory(dir=folder) as work:
                _build(COMMITS[version], Path(work)).rename(package)
    return package


def _build(commit, folder):
    source, target = folder / "source", folder / "package"
    source.mkdir()
    archive = subprocess.run(["git", "-C", ROOT, "archive", commit], capture_output=True)
    assert archive.returncode == 0, f"this needs a clone with its history: {archive.stderr}"
    subprocess.run(["tar", "-x", "-C", source], input=archive.stdout, check=True)
    install = [sys.executable, "-m", "pip", "install", "--no-deps", "--target", target, source]
    compiler = folder / "c++"  # It is quickest without optimisation and debug information.
    compiler.write_text(f'#!/bin/sh\nexec {os.environ.get("CXX", "c++")} "$@" -O0 -g0\n')
    compiler.chmod(0o755)
    subprocess.run(install, env={**os.environ, "CXX": str(compiler)}, check=True)
    return target


if __name__ == "__main__":
    print(package_of(LATEST))
