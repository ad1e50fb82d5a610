"""How long a background load takes behind queued saves: `python bench/loads.py`.

A load of 64 MiB runs alone, and right after 1 GiB of saves of 64 MiB each were submitted; the two
take turns. Figures are medians over rounds, and every payload is compared.
"""

import argparse
import statistics
import tempfile
import time
from pathlib import Path

import numpy as np

import kvstore
from kvstore.replay.processes import running_node

BLOCK_BYTES = 1 << 20
BLOCKS = 64  # of one load or save
SAVES = 16
DRAM = "1536MiB"
SPEC = kvstore.BlockSpec("loads", block_bytes=BLOCK_BYTES)


def measure(store: kvstore.Store, rounds: int) -> tuple[float, float]:
    """Seconds of the load alone, and behind the saves."""
    source = np.random.default_rng(1).integers(0, 256, (BLOCKS, BLOCK_BYTES), np.uint8)
    target = np.empty_like(source)
    wanted, *others = [[f"{batch}.{i}" for i in range(BLOCKS)] for batch in range(1 + SAVES)]
    assert store.settle(60)
    assert store.put(wanted, source).ok
    took: dict[int, list[float]] = {0: [], SAVES: []}
    for _ in range(rounds + 1):  # The first round touches new pages, and does not count.
        for count, seconds in took.items():
            target.fill(0)
            saves = [store.put_async(keys, source) for keys in others[:count]]
            began = time.perf_counter()
            result = store.get_async(wanted, target).wait()
            seconds.append(time.perf_counter() - began)
            assert all(save.wait().stored == BLOCKS for save in saves)
            assert result.ok
            assert (target == source).all()
            for keys in others[:count]:
                store.remove(keys)
    store.clear()
    return statistics.median(took[0][1:]), statistics.median(took[SAVES][1:])


def show(store: kvstore.Store, rounds: int) -> None:
    with store:
        alone, behind = measure(store, rounds)
    print(f"{store.transport:<6} {alone * 1e3:8.1f} {behind * 1e3:8.1f} {behind / alone:8.2f}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=5)
    rounds = parser.parse_args().rounds
    print("ms        alone   behind    ratio")
    show(kvstore.open(SPEC, dram=DRAM, timeout_s=30), rounds)
    with (
        tempfile.TemporaryDirectory() as folder,
        running_node(Path(folder), "--dram", DRAM) as (node, _),
    ):
        for transport in ("shm", "tcp"):
            options = {"token": node.token, "transport": transport, "timeout_s": 30}
            show(kvstore.connect(node.address, SPEC, **options), rounds)


if __name__ == "__main__":
    main()
