"""Upserts beside puts, in kvstore's module for Mooncake's API: `python bench/mooncake_upserts.py`.

The calls take turns on one client, through a master with two nodes. Every payload is read back.
It needs 1 GiB of memory.
"""

from __future__ import annotations

import argparse
import os
import statistics
import tempfile
import time
from pathlib import Path

import numpy as np

from kvstore.integrations.mooncake import MooncakeDistributedStore, ReplicateConfig
from kvstore.replay.processes import running_cluster

SIZES = ((64 << 10, 1), (64 << 10, 64), (1 << 20, 32))
CALLS = ("put", "upsert", "replace")  # The last is an upsert of keys that exist.


def measure(
    store: MooncakeDistributedStore, size: int, count: int, rounds: int, config: ReplicateConfig
) -> dict[str, np.ndarray]:
    """The seconds of each call in each round."""
    source = np.random.default_rng(1).integers(0, 256, (count, size), np.uint8)
    target, sizes = np.empty_like(source), [size] * count
    sources, targets = ([row.ctypes.data for row in each] for each in (source, target))
    spent: dict[str, list[float]] = {name: [] for name in CALLS}
    for number in range(-2, rounds):  # The first two do not count, since pages are new.
        for name in (*CALLS[:2][:: 1 if number % 2 else -1], CALLS[2]):
            keys = [f"{name == 'put'}.{number}.{i}" for i in range(count)]
            call = store.batch_put_from if name == "put" else store.batch_upsert_from
            source[:, 0] += 1
            began = time.perf_counter()
            codes = call(keys, sources, sizes, config)
            spent[name].append(time.perf_counter() - began)
            assert not any(codes)
            assert store.batch_get_into(keys, targets, sizes) == sizes
            assert (source == target).all()
        assert store.remove_all() == 2 * count
    return {name: np.array(each[2:]) for name, each in spent.items()}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=40)
    parser.add_argument("--replicas", type=int, default=1)
    parser.add_argument("--hard-pin", action="store_true")
    given = parser.parse_args()
    config = ReplicateConfig(replica_num=given.replicas, with_hard_pin=given.hard_pin)
    with (
        tempfile.TemporaryDirectory(prefix="kvstore-upserts-") as folder,
        running_cluster(Path(folder), 2, "--dram", "256MiB") as (place, _),
    ):
        (token := Path(folder, "module.token")).touch(0o600)
        token.write_bytes(place.token)
        os.environ["KVSTORE_TOKEN_FILE"] = str(token)
        print("puts in GB/s; upserts of new keys and of existing keys, as the median share of that")
        for transport in ("tcp", "shm"):
            os.environ["KVSTORE_MOONCAKE_TRANSPORT"] = transport
            store = MooncakeDistributedStore()
            assert store.setup("127.0.0.1", master_server_addr=place.address) == 0
            for size, count in SIZES:
                spent = measure(store, size, count, given.rounds, config)
                figures = [size * count / 1e9 / statistics.median(spent["put"])]
                figures += [statistics.median(spent["put"] / spent[name]) for name in CALLS[1:]]
                print(
                    *(f"{each:6.2f}" for each in figures),
                    "",
                    f"{transport}, {size >> 10} KiB x {count}",
                )
            store.close()


if __name__ == "__main__":
    main()
