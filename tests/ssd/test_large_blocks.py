"""Tests blocks that the SSD tier splits over several regions. A region has 1 MiB here, so a KiB of
these blocks stands for 64 KiB on a large disk.
"""

import json
import os
import random
import signal
import subprocess
import sys
from functools import partial

import pytest
from builders import same_package
from nodes import until
from pool import Pool
from ssd_blocks import MIB, SPEC, block, held, names, put
from typer.testing import CliRunner

import kvstore
from kvstore.cli.main import app
from kvstore.sim.plan import ssd_payload_bytes

KIB = 1 << 10
CAPACITY = 64 * MIB
OPTIONS = {"dram": "12MiB", "ssd_capacity": CAPACITY, "timeout_s": 60, "policy": "lru"}
LARGE = 2500 * KIB + 1


@pytest.fixture
def opened(tmp_path):
    return partial(kvstore.open, SPEC, ssd=tmp_path / "ssd", **OPTIONS)


def read_all(store):
    """Verifies every block that the store lists, and returns their names."""
    listed = {entry.text: entry.length for entry in store.list()}
    for name, length in listed.items():
        assert held(store, [name], length) == [name]
    assert store.usage().corrupt == 0
    store.audit()
    return set(listed)


def inspected(folder):
    return json.loads(CliRunner().invoke(app, ["ssd", "inspect", str(folder), "--json"]).stdout)


def damage(folder, found):
    with (folder / "blocks").open("r+b") as file:
        os.pwrite(file.fileno(), b"harm", file.read().index(found))
        os.fsync(file.fileno())


@pytest.mark.slow
@pytest.mark.parametrize(
    "sizes_kib", [[64], [96], [348], [576], [1280], [3900], [4096], [512, 320], [64, 200, 1500]]
)
def test_blocks_of_any_size_fill_the_tier(opened, sizes_kib):
    chooser, fills = random.Random(0), []
    fitting = CAPACITY * len(sizes_kib) // (sum(sizes_kib) * KIB)
    with opened() as store:
        for number in range(3 * fitting):
            put(store, names(1, number), chooser.choice(sizes_kib) * KIB)
            store.touch(names(1, number - chooser.randrange(fitting)))
            fills.append(store.usage().ssd_bytes / CAPACITY)
        fill = sum(fills[-fitting:]) / fitting
        assert fill >= 0.85
        assert fill == pytest.approx(ssd_payload_bytes(CAPACITY) / CAPACITY, abs=0.08)
        assert store.usage().ssd_written_bytes < 1.2 * store.usage().ssd_admitted_bytes
    with opened() as store:
        assert read_all(store) >= set(names(fitting // 4, 3 * fitting - fitting // 4))


def test_a_restart_restores_split_blocks_with_their_pins_and_without_the_removed(opened, tmp_path):
    with opened() as store:
        put(store, names(10), LARGE)
        assert store.pin(names(1), keep=True) == 1
        assert store.remove(names(2, 1)) == 2
    found = inspected(tmp_path / "ssd")
    assert (found["blocks"], found["bytes"]) == (8, 8 * LARGE)
    with opened() as store:
        assert (store.usage().ssd_blocks, store.usage().ssd_bytes) == (8, 8 * LARGE)
        assert [entry.text for entry in store.list() if entry.kept] == names(1)
        assert read_all(store) == {*names(1), *names(7, 3)}
        assert store.remove(names(10)) == 8
        assert store.usage().ssd_bytes == 0


def test_a_larger_disk_keeps_split_blocks_and_a_smaller_one_only_whole_ones(opened):
    with opened() as store:
        put(store, names(12), LARGE)
    with opened(ssd_capacity="20MiB") as store:
        kept = read_all(store)
        assert 0 < len(kept) < 8
        assert store.usage().ssd_bytes == len(kept) * LARGE
    for _ in range(2):  # The first start rewrites the journal for regions of another size.
        with opened(ssd_capacity="128MiB") as store:
            assert read_all(store) == kept


@pytest.mark.parametrize("length", [700_001, LARGE])
def test_smaller_regions_split_the_blocks_that_cross_their_ends(opened, length):
    with opened(ssd_capacity="128MiB") as store:
        put(store, names(8), length)
    for _ in range(2):
        with opened(ssd_capacity="120MiB") as store:
            assert read_all(store) == set(names(8))


@pytest.mark.slow
def test_only_one_disk_evicts_for_a_large_block(opened, tmp_path):
    with opened(ssd=[tmp_path / name for name in "abcd"], ssd_capacity="32MiB") as store:
        put(store, names(160), MIB)
        put(store, ["large"], 11 * MIB)
        put(store, names(12, 1000), MIB)
        assert store.match_prefix(["large"]).on_disk == 1
        assert store.usage().ssd_bytes > 100 * MIB


@pytest.mark.slow
def test_a_clean_stop_saves_no_more_large_blocks_than_each_disk_holds(opened, tmp_path):
    tiers = {"dram": "140MiB", "ssd": [tmp_path / name for name in "abcd"], "ssd_capacity": "32MiB"}
    with opened(**tiers) as store:
        put(store, names(10), 11 * MIB)
        assert store.pin(names(8), keep=True) == 8
    with opened(**tiers) as store:
        assert {entry.text for entry in store.list() if entry.kept} == set(names(8))


def test_a_block_of_most_of_the_disk_displaces_the_others(opened):
    with opened(ssd_capacity="16MiB") as store:
        put(store, names(400))
        put(store, names(3, 1000), 10 * MIB)
    with opened(ssd_capacity="16MiB") as store:
        assert names(1, 1002)[0] in read_all(store)


def test_a_used_block_keeps_all_its_fragments(opened):
    with opened(ssd_capacity="32MiB") as store:
        for name in names(30):
            put(store, [name], LARGE)
            if store.match_prefix(names(1)).on_disk:
                store.touch(names(1))
        assert held(store, names(3), LARGE) == names(1)


def test_damage_in_the_last_fragment_loses_the_whole_block(opened, tmp_path):
    with opened() as store:
        put(store, names(2), LARGE)
    damage(tmp_path / "ssd", block(names(1)[0], LARGE)[-100:-50])
    with opened() as store:
        assert held(store, names(2), LARGE) == names(1, 1)
        assert (store.usage().corrupt, store.usage().ssd_bytes) == (1, LARGE)


@pytest.mark.slow
def test_a_drain_copies_split_blocks_but_gives_no_damaged_one_new_checksums(tmp_path):
    with Pool(tmp_path) as pool:
        source = pool.node("a", 12, ssd=str(tmp_path / "ssd"), ssd_capacity=CAPACITY)
        store = pool.store(spec=SPEC)
        put(store, names(6), LARGE)
        assert source.stop() == 0
        damage(tmp_path / "ssd", block(names(1)[0], LARGE)[-100:-50])
        source.start()
        target = pool.store(pool.node("b", 64).address, SPEC)
        until(lambda: store.exists(names(6)).all())
        CliRunner().invoke(app, ["drain", source.address], catch_exceptions=False)
        assert read_all(target) == set(names(5, 1))
        assert pool.store(source.address, SPEC).usage().corrupt == 1


WRITES_AND_REMOVES = f"""
import itertools, random, sys, kvstore
from ssd_blocks import SPEC, names, put
store, first = kvstore.open(SPEC, ssd=sys.argv[1], **{OPTIONS}), int(sys.argv[2])
chooser = random.Random(first)
for number in itertools.count(first):
    put(store, names(1, number), chooser.choice([70_000, 600_000, 1_300_000, 3_500_000]))
    store.touch(names(1, number - chooser.randrange(40)))
    if number % 5 == 0:
        store.remove(names(1, number - 15))
        print(*names(1, number - 15), flush=True)
"""


@pytest.mark.parametrize(
    "kills", [pytest.param(5, marks=pytest.mark.slow), pytest.param(100, marks=pytest.mark.long)]
)
def test_a_kill_leaves_each_block_whole_or_missing(opened, tmp_path, kills):
    chooser, removed = random.Random(kills), set()
    for kill in range(kills):
        command = [sys.executable, "-c", WRITES_AND_REMOVES, tmp_path / "ssd", str(10_000 * kill)]
        with subprocess.Popen(
            command, stdout=subprocess.PIPE, text=True, env=same_package()
        ) as writer:
            removed |= {writer.stdout.readline().strip() for _ in range(chooser.randint(8, 16))}
            with pytest.raises(subprocess.TimeoutExpired):
                writer.wait(chooser.uniform(0, 0.05))
            writer.kill()
        assert writer.returncode == -signal.SIGKILL
        with opened() as store:
            found = read_all(store)
            assert len(found) == inspected(tmp_path / "ssd")["blocks"] > 0
            assert not found & removed


@pytest.mark.slow
@pytest.mark.parametrize("pinned", [True, False])
def test_a_pool_that_grows_on_demand_grows_for_a_large_block_on_ssd(tmp_path, pinned):
    """The block is larger than the 256 MiB that such a pool keeps free."""
    options = {"dram": "640MiB", "grow": True, "ssd": tmp_path, "ssd_capacity": "640MiB"}
    spec, value = kvstore.BlockSpec("m", block_bytes=None), random.randbytes(MIB) * 300
    with kvstore.open(spec, timeout_s=60, **options) as store:
        assert store.put(["large"], [value]).ok
        assert not pinned or store.pin(["large"], keep=True) == 1
    with kvstore.open(spec, timeout_s=60, **options) as store:
        assert store.usage().pinned_blocks == pinned
        loaded = bytearray(len(value))
        assert store.get(["large"], [loaded]).ok
        is_equal = loaded == value
        assert is_equal
