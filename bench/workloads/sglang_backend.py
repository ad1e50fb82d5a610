"""Compares the SGLang backend with native store calls, on the same pages of a real host pool."""

from __future__ import annotations

from contextlib import closing
from typing import Any

from harness import (
    MIB,
    TRANSPORTS,
    Array,
    Batch,
    Blocks,
    Ours,
    Run,
    Side,
    connect,
    spec_of,
    token_file,
)

from kvstore.replay.processes import running_node

LAYERS = 32


def as_pages(pool: Any) -> Array:
    """Returns a page-major view of the pool, with each page's bytes in the backend's order."""
    import torch

    memory = pool.kv_buffer.view(torch.uint8).numpy()
    if pool.layout == "layer_first":
        return memory.reshape(2, LAYERS, pool.page_num, -1).transpose(2, 1, 0, 3)
    return memory.reshape(2, pool.page_num, -1).transpose(1, 0, 2)


class Backend(Side):
    """Saves the first `pages` pages of SGLang's host pool, and loads into the following pages."""

    def __init__(self, pools: Any, backend: Any, pages: int) -> None:
        self.pools, self.backend, self.info = pools, backend, pools.HiCacheStorageExtraInfo([])
        self.slots = pools.slots(*range(pages)), pools.slots(*range(pages, 2 * pages))

    def prepare(self, batch: Batch) -> None:
        self.hashes = self.pools.hashes(len(batch.keys))

    def put(self, _: Batch) -> bool:
        return all(self.backend.batch_set_v1(self.hashes, self.slots[0], self.info))

    def get(self, _: Batch) -> bool:
        return all(self.backend.batch_get_v1(self.hashes, self.slots[1], self.info))

    def clear(self) -> None:
        self.backend.clear()


def sglang_backend(run: Run) -> None:
    """Moves batches of 128 pages of 2 MiB, as SGLang does for Llama 3 8B. Needs 3 GiB.

    With the FOLDER of examples/setup_engines_cpu.sh:
    PYTHONPATH=FOLDER/sglang FOLDER/vllm/bin/python bench/run.py sglang_backend
    """
    import sglang_pools as pools

    pools.serving()
    pages = run.scaled(128)
    blocks = Blocks(2 * MIB, pages)
    with running_node(run.folder, "--dram", "640MiB") as (place, _):
        extra = {"weights": "any", "token_file": token_file(run.folder, place)}
        for layout in ("page_first", "layer_first"):
            pool = pools.mha(layout, heads=8, layers=LAYERS, dim=128, pages=2 * pages)
            blocks.source, blocks.target = as_pages(pool)[:pages], as_pages(pool)[pages : 2 * pages]
            for transport, way in TRANSPORTS.items():
                options = {"address": place.address, "extra": extra | {"transport": transport}}
                with (
                    closing(pools.backend(pool, **options)) as backend,
                    connect(place, spec_of(2 * MIB), transport=transport) as store,
                ):
                    sides = {"backend": Backend(pools, backend, pages), "native": Ours(store)}
                    for _ in run.rounds():
                        spent = blocks.round(run.in_turn(sides))
                        ours, native = (spent[name].wall for name in sides)
                        figures = {"the backend, GB/s": blocks.gb / ours}
                        figures["native calls, GB/s"] = blocks.gb / native
                        figures["over native calls"] = native / ours
                        run.record("put / get", f"`{layout}`, {way}", figures)
