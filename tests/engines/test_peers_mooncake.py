"""The compatible module beside Mooncake's own wheel."""

from pathlib import Path

import pytest
from peers import NEEDS_PEERS, mooncake_calls

pytestmark = NEEDS_PEERS


def test_the_recorded_results_are_mooncakes():
    recorded = (Path(__file__).parents[1] / "golden" / "mooncake-0.3.13.txt").read_text()
    assert mooncake_calls("", 0, recorded.count("\n")) == recorded.splitlines()


@pytest.mark.parametrize("seed", range(1, 6))
def test_random_calls_give_the_same_results_and_bytes(cluster, seed):
    theirs = mooncake_calls("", seed, 3000)
    assert len(theirs) == 3000
    assert mooncake_calls(cluster.master.address, seed, 3000) == theirs
