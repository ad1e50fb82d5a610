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
def trial(tmp_path_factory):
    folder = tmp_path_factory.mktemp("rig")
    with running_rig(folder, "vllm_seeded.py") as rig:

        def run(kind, seed, *, alone=False):
            print(f"seed {seed} on {kind} layers")
            if alone:
                return Counter(rig("trial", kind, "", seed))
            # The pool never fills, so no eviction in the background changes a seed's course.
            with NodeProcess(folder, dram=256 * MIB) as node:
                return Counter(rig("trial", kind, node.address, seed))

        yield run


@pytest.mark.parametrize("kind", KINDS)
def test_random_traffic_gets_right_pages_in_its_turn_and_leaves_nothing(trial, kind):
    seen = sum((trial(kind, seed) for seed in SEEDS), Counter())
    print(seen)
    assert all(seen[each] for each in ("loads", "preemptions", "tokens found again"))


def test_vllm_alone_keeps_the_same_rules(trial):
    assert trial("full", SEEDS[0], alone=True)["preemptions"]


@pytest.mark.long
@pytest.mark.timeout(FRESH_S + 600)
def test_fresh_seeds(trial):
    seen, deadline = Counter(), time.monotonic() + FRESH_S
    for kind in itertools.takewhile(lambda _: time.monotonic() < deadline, itertools.cycle(KINDS)):
        seen += trial(kind, random.SystemRandom().randrange(1 << 30)) + Counter(seeds=1)
    print(seen)
    assert seen["failed loads"]
