"""Benchmarks the embedded store against hardware limits, and loads that queue behind saves."""

from __future__ import annotations

import itertools
import multiprocessing
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor
from typing import Any

import numpy as np
from harness import (
    GIB,
    LARGE,
    MEDIUM,
    MIB,
    TRANSPORTS,
    Blocks,
    Memcpy,
    Ours,
    Run,
    connect,
    latency_us,
    repeating,
    resident_bytes,
    shape_name,
    spec_of,
    timed,
)

import kvstore
from kvstore.replay.processes import running_node


def opened(spec: kvstore.BlockSpec, dram: int, **options: Any) -> kvstore.Store:
    """Opens an embedded store, and waits until its memory pool is populated."""
    store = kvstore.open(spec, dram=dram, timeout_s=60, **options)
    assert store.settle(120)
    return store


def in_new_process(call: Callable[..., float], *arguments: object) -> float:
    """Runs `call` in a new process, so that reuse of freed memory cannot hide its allocations."""
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as process:
        return process.submit(call, *arguments).result()


def viewer(store: kvstore.Store) -> Callable[[], None]:
    """Puts one block, and returns a call that opens and closes a view of it."""
    keys, payload = store.keys(range(16)), Blocks(store.spec.block_bytes, 1).source
    assert store.put(keys, payload).ok
    match = store.match_prefix(keys)
    with match as hit:
        assert np.array_equal(np.frombuffer(hit.views()[0][0], np.uint8), payload[0])

    def view() -> None:
        with match as hit:
            hit.views()

    return view


def fill(store: kvstore.Store, count: int) -> Iterator[kvstore.Keys]:
    """Puts `count` blocks, and yields their keys in batches of 4,096."""
    payload = np.ones((4096, store.spec.block_bytes), np.uint8)
    for first in range(0, count, 4096):
        keys = store.keys(np.arange(first * 16, (first + 4096) * 16, dtype=np.uint32))
        assert store.put(keys, payload, chain=False).ok
        yield keys


def prompts_in(store: kvstore.Store, count: int) -> Iterator[kvstore.Keys]:
    """Fills the store, and returns an endless iterator over shuffled runs of 256 stored keys."""
    runs = [keys[at : at + 256] for keys in fill(store, count) for at in range(0, 4096, 256)]
    return itertools.cycle([runs[at] for at in np.random.default_rng(2).permutation(len(runs))])


def bookkeeping_bytes(count: int, size: int) -> float:
    with opened(spec_of(size), (count + 4096) * size + 8 * MIB) as store:
        filling = fill(store, count + 4096)
        next(filling)  # The first put's one-time allocations are not a per-block cost.
        before = resident_bytes("RssAnon", "RssShmem")
        # The generator is left unfinished, because freeing its payload would skew the measurement.
        blocks = sum(len(next(filling)) for _ in range(0, count, 4096))
        return (resident_bytes("RssAnon", "RssShmem") - before) / blocks


def copies(run: Run, size: int, batch: int, threads: int, total: int) -> None:
    blocks = Blocks(size, batch, total, scattered=True)
    memcpy, row = Memcpy(run, blocks), f"{shape_name(size, batch)}, {threads or 'default'} threads"
    for _ in run.rounds(warm=0):
        options = {"copy_threads": threads, "reserve_blocks": 1}
        with opened(spec_of(size), blocks.source.nbytes + 64 * MIB, **options) as store:
            sides = run.in_turn({"memcpy": memcpy, "store": Ours(store)})
            cold, warm = blocks.round(sides, cold=True), blocks.round(sides)
            store.audit()
        cold_by, warm_by = (each["memcpy"].wall / each["store"].wall for each in (cold, warm))
        run.record("times memcpy, put / get", row, {"warm": warm_by, "cold": cold_by})
        run.record("GB/s, put / get", row, {k: blocks.gb / warm[k].wall for k in sorted(warm)})


def limits(run: Run, gib: float = 1.0) -> None:
    """Compares the embedded store with single-threaded memcpy, and times small calls.

    "Cold" results use a new store and newly allocated target pages, for memcpy too. The run needs 6
    times --gib of memory.
    """
    for threads, shape in itertools.product((0, 1), (LARGE, MEDIUM)):
        copies(run, *shape, threads, run.scaled(gib * GIB))
    count, calls = run.scaled(1_000_000, 4096), run.scaled(4000, 20)
    with (
        opened(spec_of(16 * MIB), 128 * MIB) as large,
        opened(spec_of(64), count * 64 + 64 * MIB) as store,
    ):
        view, prompts = viewer(large), prompts_in(store, count)

        def match() -> bool:
            return store.match_prefix(next(prompts)).blocks == 256

        def in_background() -> None:
            transfer = store.match_async(next(prompts))
            while transfer not in store.drain():
                pass

        for _ in run.rounds():
            rows = {
                "opening and closing a view of 16 MiB": latency_us(view, calls),
                f"`match_prefix` of 256 among {count:,} keys": latency_us(match, calls),
            }
            with repeating(lambda: None):
                busy = "the same in the background, beside a busy Python thread"
                rows[busy] = latency_us(in_background, calls)
            for row, values in rows.items():
                run.record("small calls", f"{row}, µs at p50 / p99", {"measured": values})
    sizes = ((run.scaled(500_000), 64), (run.scaled(250_000), 4096))
    found = [in_new_process(bookkeeping_bytes, *each) for each in sizes]
    run.record("small calls", "bytes beside a block of 64 B / of 4 KiB", {"measured": found})
    stores: list[kvstore.Store] = []
    seconds = timed(lambda: stores.append(kvstore.open(spec_of(MIB), dram=4 * GIB)))
    stores[0].close()
    run.record("small calls", "opening a store of 4 GiB, ms", {"measured": 1e3 * seconds})


def loads(run: Run) -> None:
    """Times a 64 MiB background load, alone and behind 1 GiB of queued saves. Needs 2 GiB."""
    blocks, spec = Blocks(MIB, run.scaled(64)), spec_of(MIB)
    wanted, *others = [[f"{call}.{i}" for i in range(blocks.batch)] for call in range(17)]

    def load_s(store: kvstore.Store, queued: list[list[str]]) -> float:
        blocks.target.fill(0)
        saves = [store.put_async(keys, blocks.source) for keys in queued]
        seconds = timed(lambda: bool(store.get_async(wanted, blocks.target).wait().ok))
        assert all(save.wait().stored == blocks.batch for save in saves)
        assert np.array_equal(blocks.target, blocks.source)
        for keys in queued:
            store.remove(keys)
        return seconds

    def measure(way: str, store: kvstore.Store) -> None:
        with store:
            assert store.put(wanted, blocks.source).ok
            for _ in run.rounds():
                cases = run.in_turn({"alone": [], "behind the saves": others})
                took = {row: 1e3 * load_s(store, queued) for row, queued in cases}
                took["their ratio"] = took["behind the saves"] / took["alone"]
                for row, value in took.items():
                    run.record("ms", row, {way: value})
            store.clear()

    dram = 24 * blocks.source.nbytes + 16 * MIB
    measure("embedded", opened(spec, dram))
    with running_node(run.folder, "--dram", str(dram)) as (node, _):
        for transport, way in TRANSPORTS.items():
            measure(way, connect(node, spec, transport=transport))
