"""The policy adaptive beside lru, in real stores and in a cluster."""

from __future__ import annotations

import itertools
import time
from concurrent.futures import ProcessPoolExecutor
from dataclasses import replace
from functools import partial
from pathlib import Path

import numpy as np
from harness import KIB, Run, resident_bytes, spec_of
from pool import Pool
from prompts import SHARD_BYTES, SPEC, STEP_BLOCKS, Ranks, hit_ratio

import kvstore
from kvstore.replay.workload import Request, read_trace
from workloads.embedded import in_new_process

POLICIES = ("lru", "adaptive")
SPEEDUP = 100
CAPACITIES = {  # in blocks; a pool grows by 512 of them
    "agent": (1024, 2048, 4096, 8192),
    "conversation": (2048, 5632, 18432),
    "synthetic": (512, 1024, 1536, 3072, 10240),
    "chats, then agents": (1536, 8192),
}


def eviction_hits(run: Run, folder: Path) -> None:
    """Hit ratios with the three recorded traces in that folder, which takes 13 minutes.

    Each prompt is matched, read, and put in steps of 2,048 tokens, at 100 times its trace's pace.
    The two policies run at the same time, each in a process of its own.
    """
    traces = {}
    for name in [*CAPACITIES][:3]:
        trace = list(read_trace(folder / f"{name}_trace.jsonl.gz"))
        traces[name] = trace[: run.scaled(len(trace))]
    chats, agents = traces["conversation"][:6000], traces["agent"][:3000]
    traces["chats, then agents"] = chats + [
        replace(
            request,
            timestamp_ms=request.timestamp_ms + chats[-1].timestamp_ms,
            hash_ids=tuple(number + (1 << 40) for number in request.hash_ids),
        )
        for request in agents
    ]
    with ProcessPoolExecutor(len(POLICIES)) as processes:
        for name, trace in traces.items():
            for blocks in CAPACITIES[name]:
                ratios = processes.map(partial(hit_ratio_in_store, trace, blocks), POLICIES)
                for policy, ratio in zip(POLICIES, ratios, strict=True):
                    run.record("trace", f"{name}, {blocks:,} blocks", {f"`{policy}`": ratio})


def hit_ratio_in_store(trace: list[Request], blocks: int, policy: str) -> float:
    with kvstore.open(SPEC, dram=blocks * SPEC.block_bytes, policy=policy) as store:
        ratio = hit_ratio(store, trace, SPEEDUP)
        store.audit()
    return ratio


def eviction_cluster(
    run: Run, trace: Path, blocks: int, policy: str = "adaptive", step: int = STEP_BLOCKS
) -> None:
    """A master and 8 nodes, beside one store of as many blocks, which are a multiple of 1,024.

    Two ranks match, read and put each prompt in steps of --step blocks, at 100 times its pace.
    """
    requests, dram = list(read_trace(trace)), blocks * 2 * SHARD_BYTES
    del requests[run.scaled(len(requests)) :]
    with (
        kvstore.open(Ranks.SPECS[0], dram=dram, policy=policy) as first,
        first.attach(Ranks.SPECS[1]) as second,
    ):
        alone = Ranks([first, second]).hit_ratio(requests, SPEEDUP, step)
    with Pool(run.folder) as pool:
        for _ in range(8):
            pool.node("", dram // 8 >> 20, policy=policy)
        time.sleep(3)  # The master settles.
        stores = [pool.store(spec=spec, transport="auto") for spec in Ranks.SPECS]
        together = Ranks(stores).hit_ratio(requests, SPEEDUP, step)
    run.record("hit ratio", f"{blocks:,} blocks", {"one store": alone, "the cluster": together})


class FullStore:
    """It holds chains of random keys, and evicts for each further one."""

    def __init__(self, policy: str, block_bytes: int, blocks: int, chain_blocks: int) -> None:
        spec = spec_of(block_bytes)
        self.store = kvstore.open(spec, dram=blocks * block_bytes, policy=policy, copy_threads=1)
        self.rng = np.random.default_rng(0)
        self.payload = self.rng.integers(0, 256, (chain_blocks, block_bytes), np.uint8)
        self.store.settle()
        self.chains = self.rng.integers(0, 256, (8, chain_blocks, 32), np.uint8)
        for keys in self.chains:  # They are pinned, since adaptive may evict any other.
            assert self.store.put(keys, self.payload).ok
            assert self.store.pin(keys) == chain_blocks
        self.puts(2 * blocks // chain_blocks)

    def puts(self, count: int) -> float:
        chains = self.rng.integers(0, 256, (count, len(self.payload), 32), np.uint8)
        began = time.perf_counter()
        for keys in chains:
            assert self.store.put(keys, self.payload).ok
        self.store.settle()
        return time.perf_counter() - began

    def gets(self, count: int) -> float:
        back = np.empty_like(self.payload)
        began = time.perf_counter()
        for keys in itertools.islice(itertools.cycle(self.chains), count):
            assert self.store.get(keys, back).ok
        took = time.perf_counter() - began
        assert (back == self.payload).all()
        return took

    def matches(self, count: int) -> float:
        began = time.perf_counter()
        for keys in itertools.islice(itertools.cycle(self.chains), count):
            assert self.store.match_prefix(keys).blocks == len(keys)
        return time.perf_counter() - began


def master_bytes_a_block(run: Run, policy: str) -> float:
    """Its node has been filled twice, by prompts that were matched first."""
    mib, rng = run.scaled(512, 8), np.random.default_rng(0)
    with Pool(run.folder) as pool:
        pool.node("", mib, policy=policy)
        store, payload = pool.store(spec=spec_of(KIB)), np.zeros((256, KIB), np.uint8)
        before = resident_bytes("RssAnon", pid=pool.master.pid)
        for _ in range(8 * mib):
            keys = rng.integers(0, 256, (256, 32), np.uint8)
            keys[:, 28:] = 0
            store.match_prefix(keys)
            assert store.put(keys, payload).ok
        return (resident_bytes("RssAnon", pid=pool.master.pid) - before) / store.usage().blocks


def store_bytes_a_block(policy: str, blocks: int) -> float:
    before = resident_bytes("RssAnon")
    with FullStore(policy, KIB, blocks, 32).store as store:
        return (resident_bytes("RssAnon") - before) / store.usage().blocks


def eviction_speed(run: Run) -> None:
    """Calls of a full store, an eviction among ten times the blocks, and the policy's memory."""

    def record(row: str, values: object) -> None:
        run.record("the policy's cost", row, {"`adaptive`": values})

    def ratios(row: str, stores: list[FullStore], count: int, *calls: str) -> None:
        """The first one's time over the second one's."""
        sides, count = dict(zip("ab", stores, strict=True)), run.scaled(count)
        with stores[0].store, stores[1].store:
            for _ in run.rounds(warm=0):
                took = {k: [getattr(v, c)(count) for c in calls] for k, v in run.in_turn(sides)}
                record(row, np.divide(took["a"], took["b"]))

    stores = [FullStore(policy, 64 * KIB, run.scaled(8192, 2048), 64) for policy in POLICIES]
    ratios("puts / gets of 64 KiB x 64, times the speed of `lru`", stores, 1000, "puts", "gets")
    stores = [FullStore(policy, KIB, run.scaled(1 << 17, 8192), 256) for policy in POLICIES]
    ratios("a match of 256 keys, times the speed of `lru`", stores, 20000, "matches")
    stores = [FullStore("adaptive", KIB, n * run.scaled(1 << 16, 4096), 32) for n in (10, 1)]
    ratios("the time of a put among ten times the blocks, as a ratio", stores, 5000, "puts")
    blocks, both = run.scaled(1 << 19, 4096), POLICIES[::-1]
    found = [in_new_process(store_bytes_a_block, policy, blocks) for policy in both]
    record("bytes for a block in the store / with `lru`", found)
    found = [master_bytes_a_block(run, policy) for policy in both]
    record("bytes for a block at a master / with `lru`", found)
