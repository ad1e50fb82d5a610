"""Benchmarks paged KV caches: page layouts against memcpy, and layer-wise transfers."""

from __future__ import annotations

import ctypes
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from typing import Any

import numpy as np
from harness import MIB, Array, Run, aligned, connect, timed

import kvstore
from kvstore.replay.processes import running_node
from workloads.embedded import opened
from workloads.wire import node_for

LAYERS = 32


def spec(dtype: str, heads: int, tokens: int = 16) -> kvstore.BlockSpec:
    shape = {"layers": LAYERS, "kv_heads": heads, "head_dim": 128, "block_tokens": tokens}
    return kvstore.BlockSpec("bench", dtype=dtype, **shape)


def together(shape: tuple[int, ...], order: tuple[int, ...]) -> Callable[[int], Array]:
    """Returns an allocator for layers that keep K and V in one tensor. `order` permutes the axes to
    (page, K/V, head, token, element).
    """
    return lambda pages: aligned((pages, *shape), "f2").transpose(order)


def transposed(heads: int, tokens: int, dtype: str) -> Callable[[int], tuple[Array, Array]]:
    """Returns an allocator for vLLM's CPU layout, which stores K as (head, element, token) and V as
    (head, token, element).
    """

    def layer(pages: int) -> tuple[Array, Array]:
        memory = aligned((pages, 2, heads, tokens * 128), dtype)
        keys = memory[:, 0].reshape(pages, heads, 128, tokens).transpose(0, 1, 3, 2)
        return keys, memory[:, 1].reshape(pages, heads, tokens, 128)

    return layer


HALF = spec("float16", 4)
LAYOUTS = {
    "as stored": (HALF, together((2, 4, 16, 128), (0, 1, 2, 3, 4))),
    "K | V, token, head": (HALF, together((2, 16, 4, 128), (0, 1, 3, 2, 4))),
    "token, head, K | V (vLLM on a GPU)": (HALF, together((16, 4, 2, 128), (0, 3, 2, 1, 4))),
    "K transposed, 2 bytes an element": (HALF, transposed(4, 16, "f2")),
    "K transposed, 4 bytes (vLLM on a CPU)": (spec("float32", 1, 32), transposed(1, 32, "f4")),
    "K transposed, 1 byte": (spec("int8", 8), transposed(8, 16, "i1")),
}


def bits(memory: list[Any]) -> Iterator[Array]:
    for layer in memory:
        for array in layer if isinstance(layer, tuple) else (layer,):
            yield array.view(f"u{array.itemsize}")


def memcpy_s(target: Array, source: Array, order: Array) -> float:
    """Returns the seconds that one thread takes to copy all pages."""
    size = source.shape[1]
    places = [
        (target.ctypes.data + i * size, source.ctypes.data + int(j) * size)
        for i, j in enumerate(order)
    ]
    began = time.perf_counter()
    for to, start in places:
        ctypes.memmove(to, start, size)
    return time.perf_counter() - began


class Timed:
    """Wraps the native store, and records the time spent in its put and get."""

    def __init__(self, native: Any) -> None:
        self._native = native
        self.seconds = 0.0

    def __getattr__(self, name: str) -> Any:
        return getattr(self._native, name)

    def _call(self, name: str, *arguments: Any) -> Any:
        began = time.perf_counter()
        try:
            return getattr(self._native, name)(*arguments)
        finally:
            self.seconds += time.perf_counter() - began

    def put(self, *arguments: Any) -> Any:
        return self._call("put", *arguments)

    def get(self, *arguments: Any) -> Any:
        return self._call("get", *arguments)


def measure(run: Run, store: kvstore.Store, row: str, layer: Callable[[int], Any]) -> None:
    pages, random = run.scaled(256), np.random.default_rng(1)
    source, target = ([layer(pages) for _ in range(LAYERS)] for _ in range(2))
    for array in bits(source):
        array[...] = random.integers(0, 1 << (8 * array.itemsize), array.shape, array.dtype)
    saving, loading = store.register_paged(source), store.register_paged(target)
    saving._native = loading._native = core = Timed(store._native)
    plain = np.ones((2, pages, store.spec.block_bytes), np.uint8)
    keys = store.keys(range(pages * store.spec.block_tokens))
    for _ in run.rounds():
        store.remove(keys)
        origins, places, core.seconds = random.permutation(pages), random.permutation(pages), 0.0
        base = memcpy_s(*plain, origins)
        save = timed(lambda at: bool(saving.save(keys, at).ok), origins)
        load = timed(lambda at: bool(loading.load(keys, at).ok), places)
        base = (base + memcpy_s(*plain, origins)) / 2
        for saved, loaded in zip(bits(source), bits(target), strict=True):
            assert np.array_equal(saved[origins], loaded[places]), "wrong bytes"
            loaded[...] = 0
        figures = {"save": base / save, "load": base / load}
        figures["Python's share, %"] = 100 * (1 - core.seconds / (save + load))
        figures["memcpy, GB/s"] = plain[0].nbytes / base / 1e9
        run.record("times one thread's memcpy", row, figures)


def paged(run: Run, transport: str = "shm") -> None:
    """Saves and loads 256 pages of 32 layers of 32 KiB, in random order and in several layouts.

    --transport is shm, tcp or local.
    """
    total = run.scaled(256) * MIB
    for row, (of, layer) in LAYOUTS.items():
        with ExitStack() as stack:
            if transport == "local":
                store = opened(of, total + 64 * MIB, reserve_blocks=1)
            else:
                place = stack.enter_context(node_for(run, total)).places[transport]
                store = connect(place, of, transport=transport)
            measure(run, stack.enter_context(store), row, layer)


class Engine:
    """Simulates a prefill. Saves and loads return once both transfer and computation are done."""

    def __init__(self, store: kvstore.Store, tokens: int) -> None:
        self.store, self.keys = store, store.keys(range(tokens))
        self.pages, self.layer_s = list(range(len(self.keys))), 0.0
        shape = (LAYERS, len(self.pages), *store.spec.block_shape[1:])
        self.wanted = np.random.default_rng(1).integers(0, 1 << 16, shape, np.uint16)
        self.memory = self.wanted.copy()
        self.cache = store.register_paged(list(self.memory.view(np.float16)))

    def compute(self) -> None:
        for _ in range(LAYERS):
            time.sleep(self.layer_s)

    def save(self, by_layer: bool) -> bool:
        if not by_layer:
            self.compute()
            return self.cache.save(self.keys, self.pages).stored == len(self.pages)
        with self.cache.save_layers(self.keys, self.pages) as save:
            for layer in range(LAYERS):
                time.sleep(self.layer_s)
                save.layer(layer)
        return save.wait().stored == len(self.pages)

    def load(self, by_layer: bool) -> None:
        if not by_layer:
            assert self.cache.load(self.keys, self.pages).ok
            self.compute()
            return
        load = self.cache.load_layers(self.keys, self.pages)
        for layer in range(LAYERS):
            assert load.wait_layer(layer) == len(self.pages)
            time.sleep(self.layer_s)
        assert load.wait().ok

    def seconds(self, by_layer: bool) -> Array:
        """Returns the duration of one save and of one load."""
        self.store.remove(self.keys)
        save = timed(self.save, by_layer)
        self.memory.fill(0)
        load = timed(self.load, by_layer)
        assert np.array_equal(self.memory, self.wanted), "wrong bytes"
        return np.array([save, load])


def layers(run: Run, tokens: int = 4096) -> None:
    """Measures the latency that a TCP save or load adds to a prefill, in bulk and layer-wise.

    This reproduces Figure 7 of the Mooncake report with real transfers of 128 KiB per token. The
    simulated engine sleeps in each of 32 layers, in total twice as long as a bulk save takes.
    """
    tokens = run.scaled(tokens, 16)
    with (
        running_node(run.folder, "--dram", str(tokens * MIB // 4 + 64 * MIB)) as (node, _),
        connect(node, spec("float16", 8), transport="tcp") as store,
    ):
        engine = Engine(store, tokens)
        engine.layer_s = 2 * np.median([engine.seconds(False)[0] for _ in range(3)]) / LAYERS
        for _ in run.rounds():
            alone, ways = timed(engine.compute), {"whole": False, "layer by layer": True}
            added = {name: 1e3 * (engine.seconds(way) - alone) for name, way in run.in_turn(ways)}
            added["ratio"] = added["layer by layer"] / added["whole"]
            added["the prefill alone"] = [1e3 * alone] * 2
            for at, row in enumerate(("save", "load")):
                run.record("ms added", row, {name: each[at] for name, each in added.items()})
