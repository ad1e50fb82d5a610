"""Holds the connector against vLLM alone on random traffic (vllm_seeded.py).

A failure names its seed. To repeat it: KVSTORE_SEED=N pytest tests/engines/test_vllm_seeded.py
"""

import itertools
import os
import random
import time
from collections import Counter

import pytest
from nodes import NodeProcess
from vllm_engine import MIB, NEEDS_VLLM, running_rig

pytestmark = NEEDS_VLLM
KINDS = ("full", "window", "state")
SEEDS = [int(os.environ["KVSTORE_SEED"])] if "KVSTORE_SEED" in os.environ else [1, 2]
FRESH_S = 20 * 60


@pytest.fixture(scope="module")
def rig(tmp_path_factory):
    with running_rig(tmp_path_factory.mktemp("rig"), "vllm_seeded.py") as run:
        yield run


@pytest.fixture
def trial(rig, tmp_path):
    def run(kind, seed):
        print(f"seed {seed} on {kind} layers")
        # The pool never fills, so no eviction in the background changes a seed's course.
        with NodeProcess(tmp_path, dram=256 * MIB) as node:
            return Counter(rig("trial", kind, node.address, seed))

    return run


@pytest.mark.parametrize("kind", KINDS)
def test_random_traffic_gets_right_pages_in_its_turn_and_leaves_nothing(trial, kind):
    seen = sum((trial(kind, seed) for seed in SEEDS), Counter())
    print(seen)
    assert all(seen[each] for each in ("loads", "preemptions", "tokens found again"))


def test_vllm_alone_keeps_the_same_rules(rig):
    assert rig("trial", "full", "", SEEDS[0])["preemptions"]


def test_a_whole_batch_starts_with_answers_that_are_true_by_then(rig, node):
    assert rig("outdated_answers", "full", node.address) == {
        "preempted by a reset": [[64], 40],
        "evicted in the queue": [[0], 0],
        "stored under new weights": [[64], 40],
    }


@pytest.mark.parametrize(
    ("kind", "way", "fewest_pages", "starts"),
    [
        ("state", "both end inside a block", 9, [368, 240]),
        ("state", "the first fails", 11, [112, 240]),
        ("window", "the first fails", 14, [64, 192]),
        ("full", "the second overtakes", 8, [320, 192]),
    ],
)
def test_a_load_gives_way_only_if_loads_have_filled_the_cache(
    rig, node, kind, way, fewest_pages, starts
):
    rounds = rig("crowded_loads", kind, node.address, way, fewest_pages)
    assert any(dropped for dropped, _ in rounds)
    assert rounds[-4:] == [[0, starts]] * 4


def test_the_pages_reserved_for_a_request_do_not_block_its_own_second_load(rig, node):
    assert rig("load_after_a_drop", "full", node.address) == [320]


def test_decoded_tokens_are_saved_in_batches_and_the_next_turn_hits_them_all(rig, node):
    assert rig("long_answers", "full", node.address, False) == {
        "at its limit": [3, 0, 512],
        "early": [3, 0, 512],
        "early, and its pages are reused": [3, 1, 512],
        "early, before a sleep": [3, 1, 320],
    }


def test_an_in_process_engine_leaves_no_decoded_block_for_a_later_step(rig, node):
    assert rig("long_answers", "full", node.address, True)["early"] == [8, 0, 512]


@pytest.mark.long
@pytest.mark.timeout(FRESH_S + 600)
def test_fresh_seeds(trial):
    seen, deadline = Counter(), time.monotonic() + FRESH_S
    for kind in itertools.takewhile(lambda _: time.monotonic() < deadline, itertools.cycle(KINDS)):
        seen += trial(kind, random.SystemRandom().randrange(1 << 30)) + Counter(seeds=1)
    print(seen)
    assert seen["failed loads"]
