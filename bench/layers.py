"""What saving KV adds to a prefill, afterwards and layer by layer: `python bench/layers.py`.

The Mooncake report's Figure 7 with real bytes. An engine sleeps for each of 32 layers, and saves to
a node in another process over TCP. Its sleep is set so that a whole save takes half as long as the
prefill. A load before the prefill is measured likewise. Medians over rounds in which the ways take
turns; every block is read back and compared.
"""

import argparse
import statistics
import tempfile
import time
from pathlib import Path

import numpy as np

import kvstore
from kvstore.replay.processes import running_node

SPEC = kvstore.BlockSpec("layers", dtype="float16", layers=32, kv_heads=8, head_dim=128)


class Engine:
    """Each way returns when its last byte has arrived and its last layer is computed."""

    def __init__(self, store: kvstore.Store, tokens: int) -> None:
        self.keys = store.keys(range(tokens))
        self.pages, self.layer_s = list(range(len(self.keys))), 0.0
        shape = (SPEC.layers, len(self.pages), *SPEC.block_shape[1:])
        self.wanted = np.random.default_rng(1).integers(0, 1 << 16, shape, np.uint16)
        self.memory = self.wanted.copy()
        self.cache = store.register_paged(list(self.memory.view(np.float16)))

    def compute(self) -> None:
        for _ in range(SPEC.layers):
            time.sleep(self.layer_s)

    def save_afterwards(self) -> None:
        self.compute()
        assert self.cache.save(self.keys, self.pages).stored == len(self.pages)

    def save_layer_wise(self) -> None:
        with self.cache.save_layers(self.keys, self.pages) as save:
            for layer in range(SPEC.layers):
                time.sleep(self.layer_s)
                save.layer(layer)
        assert save.wait().stored == len(self.pages)

    def load_before(self) -> None:
        assert self.cache.load(self.keys, self.pages).ok
        self.compute()

    def load_layer_wise(self) -> None:
        load = self.cache.load_layers(self.keys, self.pages)
        for layer in range(SPEC.layers):
            assert load.wait_layer(layer) == len(self.pages)
            time.sleep(self.layer_s)
        assert load.wait().ok


def measure(store: kvstore.Store, engine: Engine, rounds: int) -> dict[str, float]:
    """Median seconds of each way."""
    took: dict[str, list[float]] = {}

    def timed(way: str) -> None:
        began = time.perf_counter()
        getattr(engine, way)()
        took.setdefault(way, []).append(time.perf_counter() - began)

    for _ in range(rounds):
        timed("compute")
        for save, load in (
            ("save_afterwards", "load_layer_wise"),
            ("save_layer_wise", "load_before"),
        ):
            store.remove(engine.keys)
            timed(save)
            engine.memory.fill(0)
            timed(load)
            assert np.array_equal(engine.memory, engine.wanted)
    return {way: statistics.median(seconds) for way, seconds in took.items()}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--tokens", type=int, default=4096, help="of 128 KiB each")
    parser.add_argument("--rounds", type=int, default=7)
    options = parser.parse_args()
    size = options.tokens // SPEC.block_tokens * SPEC.block_bytes
    with (
        tempfile.TemporaryDirectory() as folder,
        running_node(Path(folder), "--dram", str(2 * size + (64 << 20))) as (node, _),
        kvstore.connect(
            node.address, SPEC, token=node.token, transport="tcp", timeout_s=60
        ) as store,
    ):
        assert store.settle(60)
        engine = Engine(store, options.tokens)
        engine.layer_s = 2 * measure(store, engine, 3)["save_afterwards"] / SPEC.layers
        seconds = measure(store, engine, options.rounds)
    compute_s = seconds.pop("compute")
    added = {way: each - compute_s for way, each in seconds.items()}
    print(f"{size >> 20} MiB over TCP; the prefill alone takes {1000 * compute_s:.0f} ms")
    for whole, by_layer in (
        ("save_afterwards", "save_layer_wise"),
        ("load_before", "load_layer_wise"),
    ):
        print(
            f"{whole.replace('_', ' ')} adds {1000 * added[whole]:.0f} ms, layer-wise "
            f"{1000 * added[by_layer]:.0f} ms: {added[by_layer] / added[whole]:.2f} of it "
            f"(one layer is {1 / SPEC.layers:.2f})"
        )


if __name__ == "__main__":
    main()
