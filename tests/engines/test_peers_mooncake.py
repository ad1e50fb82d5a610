"""The compatible module beside Mooncake's own wheel."""

from pathlib import Path

import pytest
from peers import NEEDS_PEERS, mooncake_calls

pytestmark = NEEDS_PEERS


@pytest.mark.parametrize("more", [(), ("tensors",)], ids=["bytes", "tensors"])
def test_the_recorded_results_are_mooncakes(more):
    name = "-".join(["mooncake", "0.3.13", *more])
    recorded = (Path(__file__).parents[1] / "golden" / f"{name}.txt").read_text()
    assert mooncake_calls("", 0, recorded.count("\n"), *more) == recorded.splitlines()


@pytest.mark.parametrize("seed", range(1, 6))
def test_random_calls_give_the_same_results_and_bytes(cluster, seed):
    more = ["tensors"] * (seed % 2)
    theirs = mooncake_calls("", seed, 3000, *more)
    assert len(theirs) == 3000
    assert mooncake_calls(cluster.master.address, seed, 3000, *more) == theirs
