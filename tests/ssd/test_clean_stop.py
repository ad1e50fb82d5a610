"""Tests what stops do to a full SSD tier whose regions are being packed for larger blocks."""

import random
import signal
import subprocess
import sys
from functools import partial

import pytest
from builders import same_package
from ssd_blocks import BLOCK, SPEC, held, names, put

import kvstore

LARGE = 8 * BLOCK
OPTIONS = {"dram": "8MiB", "ssd_capacity": "64MiB", "timeout_s": 60, "policy": "lru"}
MANY = pytest.param(200, marks=pytest.mark.long)

PUTS_LARGE_BLOCKS = f"""
import itertools, sys, kvstore
from ssd_blocks import SPEC, names, put
store, first = kvstore.open(SPEC, ssd=sys.argv[1], **{OPTIONS}), int(sys.argv[2])
used = names(1200)[1::2]
for number in itertools.count(first):
    store.touch(used)
    put(store, names(1, number), {LARGE})
    print(number, flush=True)
"""


@pytest.fixture
def opened(tmp_path):
    return partial(kvstore.open, SPEC, ssd=tmp_path / "ssd", **OPTIONS)


def fill(opened):
    """Fills the tier with small blocks, and returns every second one of those that it holds."""
    with opened() as store:
        put(store, names(1200))
    with opened() as store:
        return listed(store, names(1200)[1::2])


def listed(store, wanted):
    return [name for name, exists in zip(wanted, store.exists(wanted), strict=True) if exists]


@pytest.mark.parametrize("stops", [pytest.param(20, marks=pytest.mark.slow), MANY])
def test_clean_stops_lose_no_pin_and_no_block_in_use(opened, stops):
    used, chooser = fill(opened)[50:], random.Random(stops)
    with opened() as store:
        store.touch(used)
        pins = store.pin(used[4::16], keep=True)
    assert pins == len(used[4::16]) > 20
    for stop in range(stops):
        with opened() as store:
            store.touch(used)
            put(store, names(chooser.randint(1, 3), 10_000 + 3 * stop), LARGE)
    with opened() as store:
        assert sum(block.kept for block in store.list()) == pins
        assert held(store, used) == used
        assert store.usage().corrupt == 0


@pytest.mark.parametrize("kills", [pytest.param(6, marks=pytest.mark.slow), MANY])
def test_kills_leave_no_block_that_is_listed_and_damaged(opened, tmp_path, kills):
    used, chooser, removed = fill(opened), random.Random(kills), []
    for kill in range(kills):
        words = ["-c", PUTS_LARGE_BLOCKS, tmp_path / "ssd", str(10_000 + 100 * kill)]
        command = [sys.executable, *words]
        with subprocess.Popen(command, stdout=subprocess.PIPE, env=same_package()) as writer:
            for _ in range(chooser.randint(14, 24)):
                assert writer.stdout.readline()
            writer.kill()
        assert writer.returncode == -signal.SIGKILL
        with opened() as store:
            assert not listed(store, removed)
            present = listed(store, used)
            assert held(store, present) == present
            assert store.usage().corrupt == 0
            if present:
                store.remove(present[:1])
                removed += present[:1]
