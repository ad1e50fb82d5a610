"""Compares kvstore's Mooncake-compatible module with the real Mooncake wheels."""

import pytest
from peers import NEEDS_PEERS, RECORDED, mooncake_calls

pytestmark = NEEDS_PEERS
KINDS = [
    ("mooncake", ""),
    ("mooncake", "tensors"),
    *(("mooncake-0.3.14", each) for each in RECORDED),
]


@pytest.mark.parametrize(("release", "more"), KINDS)
def test_the_recorded_results_are_mooncakes(release, more):
    recorded = RECORDED[more].read_text().splitlines()
    assert mooncake_calls("", 0, len(recorded), more, release=release) == recorded


@pytest.mark.parametrize(("release", "more"), KINDS)
def test_random_calls_give_the_same_results_and_bytes(cluster, release, more):
    seed = 1 + KINDS.index((release, more))
    theirs = mooncake_calls("", seed, 3000, more, release=release)
    assert len(theirs) == 3000
    assert mooncake_calls(cluster.master.address, seed, 3000, more) == theirs
