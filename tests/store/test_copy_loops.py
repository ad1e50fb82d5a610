"""Tests that all copy loops give the same bytes, can be forced, and are shown by `kvstore
doctor`.
"""

from pathlib import Path

import pytest
from builders import run_python

ROUND_TRIPS = """
import numpy as np
import kvstore
from kvstore.cli import doctor

random = np.random.default_rng(0)
with kvstore.open(kvstore.BlockSpec("any", block_bytes=None), dram="32MiB") as store:
    def round_trip(name, source, target):
        assert store.put([name], [source]).ok and store.get([name], [target]).ok
        assert (target == source).all(), name
        with store.match_prefix([name]) as hit:  # The node computes the checksums by itself.
            assert hit.verify() == [kvstore.Status.OK]

    for size in (1, 191, 2047, 2048, 4097, 65536, (3 << 20) + 5):
        for shift, offset in ((0, 7), (16, 7), (33, 7), (0, 8)):
            source = random.integers(0, 256, size + shift, np.uint8)[shift:]
            target = np.zeros(size + offset, np.uint8)[offset:]
            round_trip(f"{size} {shift} {offset}", source, target)
    memory = np.zeros((1 << 17) + 32, np.uint16)
    lines = memory[-memory.ctypes.data % 64 // 2 :][: 1 << 17].reshape(16, 64, 128)
    for axes in ((1, 0, 2), (0, 2, 1)):  # These are whole cache lines, and a transposition.
        target = lines.transpose(axes)
        round_trip(str(axes), random.integers(0, 1 << 16, target.shape, np.uint16), target)
print(doctor.versions().found)
"""


@pytest.mark.parametrize("loop", ["streaming", "cached"])
def test_a_forced_loop_is_exact_and_named(loop, monkeypatch):
    monkeypatch.setenv("KVSTORE_COPY_LOOP", loop)
    done = run_python(ROUND_TRIPS)
    assert done.returncode == 0, done.stderr
    assert f"copies by the {loop} loop" in done.stdout


def test_the_avx512_loop_is_exact_or_refused_on_a_cpu_without_it(monkeypatch):
    monkeypatch.setenv("KVSTORE_COPY_LOOP", "avx512")
    done = run_python(ROUND_TRIPS)
    if {"avx512f", "vpclmulqdq"} <= set(Path("/proc/cpuinfo").read_text().split()):
        assert "copies by the avx512 loop" in done.stdout, done.stderr
    else:
        assert "on a CPU with AVX-512" in done.stderr


def test_the_default_follows_the_cpu(monkeypatch):
    monkeypatch.delenv("KVSTORE_COPY_LOOP", raising=False)
    cpu = set(Path("/proc/cpuinfo").read_text().split())
    others = "avx512" if {"avx512_bf16", "vpclmulqdq"} <= cpu else "cached"
    done = run_python("from kvstore import _core; print(_core.copy_loop())")
    assert done.stdout.strip() == ("streaming" if "AuthenticAMD" in cpu else others)


def test_a_loop_that_does_not_exist_is_refused(monkeypatch):
    monkeypatch.setenv("KVSTORE_COPY_LOOP", "fast")
    done = run_python("import kvstore")
    assert done.returncode != 0
    assert "KVSTORE_COPY_LOOP must be streaming or cached" in done.stderr
