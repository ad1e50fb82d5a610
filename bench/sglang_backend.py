"""SGLang's backend beside the store's native calls, on the same pages of a real host pool:

    PYTHONPATH=FOLDER/sglang FOLDER/vllm/bin/python bench/sglang_backend.py

FOLDER is that of examples/setup_engines_cpu.sh. A page is Llama 3 8B's for 16 tokens, 2 MiB, and a
batch is 128 pages, as in SGLang. The native side passes the pool as one strided array. The sides
take turns, and every page is compared. It needs 3 GiB of memory.
"""

from __future__ import annotations

import argparse
import statistics
import sys
import tempfile
import time
from pathlib import Path

sys.path[0] = str(Path(__file__).parents[1] / "tests" / "engines")  # bench/vllm.py would hide vLLM

import numpy as np
import sglang_pools as pools
import torch

import kvstore
from kvstore.replay.processes import running_node

PAGES, LAYERS = 128, 32


def as_pages(pool: object) -> np.ndarray:
    """The pool's bytes with the page as the first axis, in the order of the backend's pieces."""
    memory = pool.kv_buffer.view(torch.uint8).numpy()
    if pool.layout == "layer_first":
        return memory.reshape(2, LAYERS, pool.page_num, -1).transpose(2, 1, 0, 3)
    return memory.reshape(2, pool.page_num, -1).transpose(1, 0, 2)


def measure(pool: object, backend: object, store: kvstore.Store, rounds: int) -> np.ndarray:
    """GB/s by round, side (backend, native) and direction (put, get)."""
    source, target = as_pages(pool)[:PAGES], as_pages(pool)[PAGES : 2 * PAGES]
    slots = pools.slots(*range(PAGES)), pools.slots(*range(PAGES, 2 * PAGES))
    info = pools.HiCacheStorageExtraInfo([])
    sides = [
        (
            lambda keys: all(backend.batch_set_v1(keys, slots[0], info)),
            lambda keys: all(backend.batch_get_v1(keys, slots[1], info)),
        ),
        (lambda keys: store.put(keys, source).ok, lambda keys: store.get(keys, target).ok),
    ]
    seconds = np.zeros((rounds + 1, 2, 2))
    for number in range(rounds + 1):
        for side in (number % 2, 1 - number % 2):
            keys = pools.hashes(PAGES)
            target.fill(0)
            for direction, call in enumerate(sides[side]):
                began = time.perf_counter()
                assert call(keys)
                seconds[number, side, direction] = time.perf_counter() - began
            assert (source == target).all()
            backend.clear()
            store.clear()
    return source.nbytes / 1e9 / seconds[1:]  # In the first round pages are new.


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=5)
    rounds = parser.parse_args().rounds
    with (
        tempfile.TemporaryDirectory(prefix="kvstore-sglang-") as folder,
        running_node(Path(folder), "--dram", "512MiB") as (place, _),
    ):
        token = Path(folder, "backend.token")
        token.touch(0o600)
        token.write_bytes(place.token)
        print("put / get: GB/s of the backend, of native calls, and the median of their ratios")
        for layout in ("page_first", "layer_first"):
            pool = pools.mha(layout, heads=8, layers=LAYERS, dim=128, pages=2 * PAGES)
            for transport in ("shm", "tcp"):
                extra = {"weights": "any", "transport": transport, "token_file": str(token)}
                backend = pools.backend(pool, address=place.address, extra=extra)
                spec = kvstore.BlockSpec("native", block_bytes=2 << 20)
                options = {"token": token, "transport": transport, "timeout_s": 30}
                with kvstore.connect(place.address, spec, **options) as store:
                    store.settle(60)
                    speeds = measure(pool, backend, store, rounds)
                backend.close()
                columns = speeds[:, 0], speeds[:, 1], speeds[:, 0] / speeds[:, 1]
                cells = [" / ".join(f"{statistics.median(x):5.2f}" for x in c.T) for c in columns]
                print(f"{layout:<12} {transport}", *cells, sep="    ")


if __name__ == "__main__":
    main()
