"""Tests that a full SSD tier evicts by last use, block by block."""

import random
import signal
import subprocess
import sys
import time
from contextlib import ExitStack
from functools import partial

import pytest
from barrier import barrier
from builders import same_package
from nodes import MasterProcess, NodeProcess, until
from ssd_blocks import BLOCK, MIB, SPEC, block, held, names, put

import kvstore


@pytest.fixture
def opened(tmp_path):
    tier = {"ssd": tmp_path / "ssd", "ssd_capacity": "32MiB"}
    return partial(kvstore.open, SPEC, dram="4MiB", timeout_s=60, **tier)


def churn(store, used, others, length=BLOCK):
    """Puts the blocks `others`, and touches the blocks `used` once per MiB."""
    step = max(1, MIB // length)
    for first in range(0, len(others), step):
        store.touch(used)
        put(store, others[first : first + step], length)


@pytest.mark.parametrize("disks", [1, 2])
def test_used_blocks_stay_in_place_while_their_neighbours_go(opened, tmp_path, disks):
    folders = [tmp_path / str(disk) for disk in range(disks)]
    first, later = names(400 * disks), names(700 * disks, 10_000)
    used = first[:-80:2]
    with opened(ssd=folders) as store:
        put(store, first)
        churn(store, used, later)
        assert store.exists(used).all()
        # Old blocks may linger in up to a sixteenth of the tier.
        assert store.exists(first[1:-80:2]).mean() < 0.25
        assert store.exists(later).sum() >= 250 * disks
        # While one disk is slow, the other takes all writes, and so evicts newer blocks.
        assert store.exists(later[-250:]).all()
        assert store.usage().ssd_written_bytes <= len(first + later) * BLOCK
        assert store.usage().ssd_read_bytes == 0
        store.audit()
    with opened(ssd=folders) as store:
        assert held(store, used) == used


def test_the_order_of_use_outlives_a_restart(opened):
    first = names(380)
    with opened() as store:
        put(store, first)
        store.touch(first[:200:2])
    with opened() as store:
        put(store, names(350, 1000))
        assert store.exists(first[:200:2]).all()
        assert store.exists(first[1:200:2]).mean() < 0.5


def test_small_and_large_blocks_share_a_disk_by_their_age(opened):
    """The sizes imitate a hybrid model, whose state is much larger than its attention blocks."""
    chooser, last_use = random.Random(1), {}
    sizes = [16 << 10] * 9 + [300 << 10]
    with opened(dram="8MiB", ssd_capacity="64MiB") as store:
        for chat in range(500):
            chain = tuple(names(len(sizes), chat * 100))
            assert store.put(chain, list(map(block, chain, sizes))).ok
            last_use[chain] = None
            again = chooser.choice(list(last_use)[-100:])
            assert store.touch(again) == len(sizes), f"after {chat} chats"
            last_use[again] = last_use.pop(again)
        assert store.usage().ssd_bytes > 48 * MIB
        store.audit()


@pytest.mark.parametrize(("step", "are_packed"), [(2, True), (4, False)])
def test_large_blocks_find_room_between_small_blocks_in_use(opened, step, are_packed):
    """Wide gaps take a large block's fragments, and narrow ones are closed by a compaction."""
    used, large, length = names(480)[::step], names(12 * step, 1000), 300 << 10
    with opened() as store:
        put(store, names(480))
        churn(store, used, large, length)
        assert (store.usage().ssd_read_bytes > 0) == are_packed
        assert held(store, used) == used
        store.audit()
    with opened() as store:
        assert held(store, used) == used
        assert held(store, large, length) == large


@pytest.mark.slow
def test_a_replica_on_ssd_stays_while_the_other_one_is_used(tmp_path, set_timing):
    set_timing(use_period_max=0)
    with ExitStack() as stack:
        stack.callback((master := MasterProcess(tmp_path)).kill)
        start = partial(NodeProcess, dram=4 * MIB, master=master.address, policy="lru")
        tiers = [{"ssd": tmp_path / name / "ssd", "ssd_capacity": "32MiB"} for name in "ab"]
        for name in "ab":
            (tmp_path / name).mkdir()
        with (
            start(tmp_path / "a", **tiers[0]) as one,
            start(tmp_path / "b", **tiers[1]) as two,
            kvstore.connect(master.address, SPEC, replicas=2, timeout_s=60) as store,
            kvstore.connect(one.address, SPEC, timeout_s=60) as read,
            kvstore.connect(two.address, SPEC, timeout_s=60) as unread,
        ):
            until(lambda: read.usage().ssd_on and unread.usage().ssd_on)
            until(lambda: store.put(["first"], [b"x"]).replicas == 2)
            put(store, names(200))
            used = names(200)[:80:2]
            for turn in range(1, 7):
                assert held(read, used) == used
                # The master forwards the access to the other replica.
                barrier(read, unread, masters=[master.address])
                put(store, names(80, 1000 * turn))
            assert unread.exists(used).all()
            assert unread.exists(names(120)[1::2]).mean() < 0.6
            assert unread.usage().ssd_read_bytes == 0


FILLS_GAPS = """
import itertools, sys, kvstore
from ssd_blocks import SPEC, names, put
used, removed = names(150), names(150, 500)
options = {"dram": "4MiB", "ssd": sys.argv[1], "ssd_capacity": "32MiB", "timeout_s": 60}
with kvstore.open(SPEC, **options) as store:  # The close waits until these blocks are on the disk.
    for three in zip(used, removed, names(150, 1000)):
        put(store, three)
with kvstore.open(SPEC, **options) as store:
    for turn in itertools.count():
        store.touch(used + removed)
        put(store, names(8, 2000 + 8 * turn))
        if turn >= 30 and removed:
            assert store.remove(removed[-1:]) == 1
            print(removed.pop(), flush=True)
"""


@pytest.mark.parametrize(
    "seed",
    [pytest.param(n, marks=pytest.mark.slow if n < 4 else pytest.mark.long) for n in range(60)],
)
def test_a_kill_while_gaps_are_filled_spares_what_stays_and_undoes_no_removal(
    opened, tmp_path, seed
):
    chooser, command = random.Random(seed), [sys.executable, "-c", FILLS_GAPS, tmp_path / "ssd"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, env=same_package()) as writer:
        said = [writer.stdout.readline() for _ in range(chooser.randrange(1, 120))]
        time.sleep(chooser.uniform(0, 0.01))
        writer.kill()
        removed = [line.strip() for line in said + writer.stdout.readlines()]
    assert writer.returncode == -signal.SIGKILL
    with opened() as store:
        assert not store.exists(removed).any()
        listed = [entry.text for entry in store.list()]
        assert held(store, listed) == listed  # The journal lists no block that was overwritten.
        assert store.exists(names(150)).all()
        assert len(listed) * BLOCK >= 23 * MIB
        store.audit()
