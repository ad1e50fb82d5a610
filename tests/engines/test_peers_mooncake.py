"""Compares kvstore's Mooncake-compatible module with the real Mooncake wheels."""

import json

import pytest
from peers import NEEDS_PEERS, RECORDED, mooncake_calls
from pool import Pool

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


def under_pressure(folder, mib, *arguments):
    """Runs mooncake_pressure.py on `mib` MiB, and returns kvstore's and Mooncake's results."""

    def run(address):
        options = {"release": "mooncake-0.3.14", "program": "mooncake_pressure.py"}
        return json.loads(mooncake_calls(address, mib, *arguments, **options)[-1])

    with Pool(folder) as pool:
        pool.node("", mib)
        ours = run(pool.master.address)
    theirs = run("")
    print(f"{arguments} on {mib} MiB: kvstore {ours}, Mooncake {theirs}")
    return ours, theirs


def test_the_same_calls_keep_objects_under_memory_pressure(tmp_path):
    ours, theirs = under_pressure(tmp_path, 64, "survivors")
    assert ours == theirs


@pytest.mark.parametrize(("connector", "seed"), [("vllm", 1), ("sglang", 2)])
def test_chats_lose_no_hits_under_memory_pressure(tmp_path, connector, seed):
    ours, theirs = under_pressure(tmp_path, 32, "chats", connector, seed)
    assert 0 < theirs["hits"] < theirs["unlimited"] - 0.05
    assert ours["hits"] >= theirs["hits"] - 0.01


@pytest.mark.trace
@pytest.mark.parametrize(("name", "mib"), [("agent", 16), ("conversation", 64)])
def test_recorded_traces_lose_no_hits(tmp_path, trace_dir, name, mib):
    ours, theirs = under_pressure(
        tmp_path, mib, "trace", "vllm", trace_dir / f"{name}_trace.jsonl.gz"
    )
    assert 0 < theirs["hits"] < theirs["unlimited"] - 0.01
    assert ours["hits"] >= theirs["hits"] - 0.01
