"""Tests blocks of odd and of mixed sizes: a pool holds them without waste, and never fragments."""

from pathlib import Path

import numpy as np
import pytest
from builders import MIB, block, is_block, names, opened
from ways import Way

import kvstore
from kvstore import Status

KIB64 = 64 << 10


@pytest.mark.parametrize("kib", [4, 4.1, 18, 113, 129, 228, 700, 768, 1100, 1300, 1750, 3000, 8192])
def test_a_full_pool_holds_payload_at_every_block_size(kib: float) -> None:
    size = int(kib * 1024)
    spec = kvstore.BlockSpec("any", block_bytes=size)
    with kvstore.open(spec, dram="256MiB", timeout_s=30) as store:
        batch = np.zeros((max(1, 16 * MIB // size), size), np.uint8)
        for first in range(0, 280 * MIB // size, len(batch)):
            keys = [f"{first + i}" for i in range(len(batch))]
            assert store.put(keys, batch, chain=False).ok
        store.settle(30)
        usage = store.usage()
        assert usage.bytes >= 0.85 * usage.capacity_bytes, usage.bytes / usage.capacity_bytes


@pytest.mark.parametrize("way", ["local", "tcp", "shm"], indirect=True)
@pytest.mark.parametrize(("old", "new", "count"), [(3000, 100_001, 300), (1_000_000, 12_345, 2000)])
def test_a_fresh_chain_stays_whole_while_older_blocks_are_there(
    way: Way, old: int, new: int, count: int
) -> None:
    with way.opened(dram=64 * MIB) as store:
        # Slots freed by earlier tests are reused in any order, mixing old and new blocks.
        # Putting and removing one large block resets the pool's frames.
        assert store.put(["all"], [bytes(60 * MIB)]).ok
        assert store.remove(["all"]) == 1
        before = names(64 * MIB // old + 50, "old")
        for first in range(0, len(before), step := 16 * MIB // old):
            part = before[first : first + step]
            assert store.put(part, [bytes(old)] * len(part), chain=False).ok
        assert store.settle()
        assert store.put(names(count), [bytes(new)] * count).ok
        assert store.settle()
        assert store.match_prefix(names(count)).blocks == count
        assert store.exists(before[-20:]).sum() >= 15, "the youngest of the others"


def test_an_old_block_beside_a_pinned_one_costs_no_new_block() -> None:
    with opened(dram=64 * MIB, timeout_s=30) as store:
        assert store.settle()
        assert store.put(["pinned", "old"], [bytes(4096)] * 2).ok
        assert store.pin(["pinned"]) == 1
        for turn in range(40):
            small = names(8, f"small {turn}.")
            assert store.put(small, [bytes(KIB64)] * 8).ok
            assert store.put(names(8, f"large {turn}."), [bytes(MIB)] * 8).ok
            assert store.match_prefix(small).blocks == 8
        store.unpin(["pinned"])


def test_blocks_in_use_do_not_go_with_their_unused_neighbours() -> None:
    with opened(dram=64 * MIB, timeout_s=30) as store:
        assert store.settle()
        assert store.put(names(250), [bytes(KIB64)] * 250, chain=False).ok
        for turn in range(40):
            assert store.touch(names(250)[::2]) == 125
            assert store.put(names(8, f"large {turn}."), [bytes(MIB)] * 8).ok


def test_a_block_that_cannot_come_drives_nobody_out() -> None:
    with opened(dram=64 * MIB) as store:
        pinned, others = names(25, "pinned"), names(300)
        assert store.put(pinned, [bytes(1_000_000)] * 25).ok
        assert store.pin(pinned) == 25
        assert store.put(others, [bytes(100_000)] * 300).ok
        assert store.settle()
        held = store.usage().blocks
        assert store.put(["huge"], [bytes(44_000_000)], timeout=0.1)[0] is Status.OUT_OF_SPACE
        assert store.usage().blocks == held


def test_one_block_of_most_of_the_pool_fits() -> None:
    with opened(dram=64 * MIB) as store:
        got = np.zeros(50 * MIB, np.uint8)
        assert store.put(["large"], [block(1, 50 * MIB)], timeout=10).ok
        assert store.get(["large"], [got], timeout=10).ok
        assert is_block(got, 1)


def test_small_blocks_removed_make_room_for_a_huge_one() -> None:
    with opened(dram=16 * MIB) as store:
        keys = np.random.default_rng(1).integers(0, 256, (4000, 32), np.uint8)
        assert store.put(keys, np.zeros((4000, 4096), np.uint8), chain=False).ok
        assert store.settle()
        held = store.usage().blocks
        assert held > 3500
        assert store.remove(keys) == held
        huge = 16 * MIB * 9 // 10
        assert store.put(["huge"], [block(1, huge)]).ok
        got = np.zeros(huge, np.uint8)
        assert store.get(["huge"], [got]).ok
        assert is_block(got, 1)


def test_holes_between_small_blocks_serve_a_large_one() -> None:
    with opened() as store:
        keys = names(128)
        assert store.put(keys, np.zeros((128, KIB64), np.uint8), chain=False).ok
        assert store.settle()
        store.remove(keys[::2])
        usage = store.usage()
        assert usage.free_bytes >= 4 * MIB
        assert usage.largest_free_bytes < 2 * MIB  # No 2 MiB frame is completely free.
        assert store.put(["large"], [block(1, 4 * MIB)]).ok
        got = np.zeros(4 * MIB, np.uint8)
        assert store.get(["large"], [got]).ok
        assert is_block(got, 1)


def churn(puts: int, seed: int, audit_every: int) -> None:
    """Puts and verifies blocks with log-uniform sizes from 1 B to 8 MiB, in a 256 MiB pool."""
    random = np.random.default_rng(seed)
    largest = 8 * MIB
    words = block(seed, 3 * largest)
    sizes = np.exp(random.random(puts) * np.log(largest + 1)).astype(np.int64)
    places = random.integers(0, 2 * largest, puts)
    got = np.empty(largest, np.uint8)
    read = 0
    with opened(dram=256 * MIB) as store:
        for number, (size, place) in enumerate(zip(sizes.tolist(), places.tolist(), strict=True)):
            result = store.put([f"{number}"], [words[place : place + size]], timeout=30)
            assert result[0] is Status.OK, result
            if number % 16 == 0:
                other = int(random.integers(max(0, number - 1000), number + 1))
                target = got[: sizes[other]]
                if store.get([f"{other}"], [target], timeout=30).ok:
                    expected = words[places[other] : places[other] + sizes[other]]
                    assert np.array_equal(target, expected)
                    read += 1
            if number % audit_every == audit_every - 1:
                assert store.settle()
                store.audit()
        assert read > puts // 64
        assert store.usage().evictions > puts // 2


@pytest.mark.slow
def test_mixed_size_churn_never_fails_while_frames_suffice() -> None:
    churn(50_000, seed=1, audit_every=5_000)


@pytest.mark.long
def test_mixed_size_churn_for_long() -> None:
    churn(1_000_000, seed=2, audit_every=50_000)


@pytest.mark.slow
def test_a_growing_pool_takes_memory_as_blocks_need_it() -> None:
    def resident_mib() -> int:
        status = Path("/proc/self/status").read_text()
        return int(status.split("RssShmem:")[1].split()[0]) >> 10

    before = resident_mib()
    spec = kvstore.BlockSpec("any", block_bytes=1 << 20)
    with kvstore.open(spec, dram="1GiB", grow=True, timeout_s=10) as store:
        assert store.settle(10)
        assert resident_mib() - before < 400
        for first in range(0, 900, 100):
            kv = np.full((100, 1 << 20), first // 100, np.uint8)
            names = [f"{number}" for number in range(first, first + 100)]
            assert store.put(names, kv, chain=False).ok
        got = np.empty((100, 1 << 20), np.uint8)
        assert store.get([f"{number}" for number in range(100)], got).ok
        assert not got.any()
        assert store.usage().evictions == 0
        for number in range(1200):  # At its full size, a growing pool evicts like any other.
            assert store.put([f"more {number}"], kv[:1]).ok
        store.audit()
