"""Runs the native tests, cross-compiled for aarch64 (Grace hosts) and run under qemu-user."""

import os
import shutil
import subprocess
from pathlib import Path

import pytest

NATIVE = Path(__file__).resolve().parents[1] / "cpp"


@pytest.mark.long
def test_the_native_tests_pass_on_aarch64():
    for tool in ("aarch64-linux-gnu-g++", "qemu-aarch64"):
        assert shutil.which(tool), "apt-get install g++-aarch64-linux-gnu qemu-user doctest-dev"
    jobs = f"-j{len(os.sched_getaffinity(0))}"
    command = ["make", "-s", "-C", NATIVE, jobs, "check", "ARCH=aarch64", "WHOLE=1", "WERROR=1"]
    done = subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
    assert done.returncode == 0, done.stdout[-8000:]
    assert "Status: SUCCESS" in done.stdout
