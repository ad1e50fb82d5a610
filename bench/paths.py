"""Gets and puts over four links between two network namespaces: `python bench/paths.py [MBIT]`.

`tc` limits each link to MBIT (400 by default), which the CPUs must be able to fill four times.
"""

import statistics
import sys
import tempfile
import time
from pathlib import Path

import numpy as np

sys.path.insert(0, str(Path(__file__).parents[1] / "tests" / "support"))
from links import Links, in_own_network
from nodes import MIB, until

import kvstore

SPEC = kvstore.BlockSpec("paths", block_bytes=MIB)
BLOCKS, ROUNDS = 64, 5


def seconds(store: kvstore.Store, payload: np.ndarray) -> np.ndarray:
    """Of a put and of a get."""
    keys, back = [str(n) for n in range(BLOCKS)], np.zeros_like(payload)
    began = time.perf_counter()
    assert store.put(keys, payload).ok
    between = time.perf_counter()
    assert store.get(keys, back).ok
    took = np.array([between - began, time.perf_counter() - between])
    assert (back == payload).all()
    assert store.remove(keys) == BLOCKS
    return took


def measure(links: Links, mbit: float) -> None:
    payload = np.random.default_rng(0).integers(0, 256, (BLOCKS, MIB), np.uint8)
    for n in range(4):
        links.limit(n, mbit)
    node = links.node(dram=4 * BLOCKS * MIB)
    one = links.connect(node.address, SPEC, timeout_s=60, nics="near0")
    four = links.connect(node.address, SPEC, timeout_s=60)
    until(lambda: all(path.state == "active" for path in four.paths()))
    for case, change in (
        ("four links", lambda: None),
        ("one at a tenth of the rate", lambda: links.limit(3, mbit / 10)),
        ("one drops all packets", lambda: links.drop(3)),
    ):
        change()
        ratios = [seconds(one, payload) / seconds(four, payload) for _ in range(ROUNDS)]
        put, get = (statistics.median(each) for each in zip(*ratios, strict=True))
        print(f"{case}: put {put:.2f}, get {get:.2f} times one link (first round {ratios[0]})")


if __name__ == "__main__":
    match sys.argv[1:]:
        case [] | [_]:
            rate = float(sys.argv[1]) if sys.argv[1:] else 400
            with tempfile.TemporaryDirectory() as made:
                print(in_own_network(__file__, rate, made, timeout_s=1200), end="")
        case [limit, folder]:
            with Links(Path(folder), 4) as network:
                measure(network, float(limit))
