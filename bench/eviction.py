"""The policy adaptive beside lru in real stores: `python bench/eviction.py hits TRACES | speed`.

hits   Each prompt is matched, read, and put in steps of 2,048 tokens, at 100 times its trace's
       pace, which takes 25 minutes. TRACES is the folder of the three recorded traces.
speed  Calls of a full store, the policy's memory at a store and a master, and an eviction among
       ten times the blocks.
"""

import itertools
import statistics
import subprocess
import sys
import tempfile
import time
from dataclasses import replace
from pathlib import Path

import numpy as np

sys.path.insert(0, str(Path(__file__).parents[1] / "tests" / "support"))
from pool import Pool
from prompts import SPEC, hit_ratio

import kvstore
from kvstore.replay.workload import read_trace

POLICIES = ("lru", "adaptive")
SPEEDUP = 100
CAPACITIES = {  # in blocks; a pool grows by 512 of them
    "agent": (1024, 2048, 4096, 8192),
    "conversation": (2048, 5632, 18432),
    "synthetic": (512, 1024, 1536, 3072, 10240),
    "chats, then agents": (1536, 8192),
}
ROUNDS = 5


def hits(folder: Path) -> None:
    traces = {
        name: list(read_trace(folder / f"{name}_trace.jsonl.gz")) for name in [*CAPACITIES][:3]
    }
    chats, agents = traces["conversation"][:6000], traces["agent"][:3000]
    traces["chats, then agents"] = chats + [
        replace(
            request,
            timestamp_ms=request.timestamp_ms + chats[-1].timestamp_ms,
            hash_ids=tuple(number + (1 << 40) for number in request.hash_ids),
        )
        for request in agents
    ]
    for name, trace in traces.items():
        for blocks in CAPACITIES[name]:
            ratios = []
            for policy in POLICIES:
                with kvstore.open(SPEC, dram=blocks * SPEC.block_bytes, policy=policy) as store:
                    ratios.append(hit_ratio(store, trace, SPEEDUP))
                    store.audit()
            print(f"{name}, {blocks} blocks: lru {ratios[0]:.3f}, adaptive {ratios[1]:.3f}")


class FullStore:
    """It holds chains of random keys, and evicts for each further one."""

    def __init__(self, policy: str, block_bytes: int, blocks: int, chain_blocks: int) -> None:
        spec = kvstore.BlockSpec("speed", block_bytes=block_bytes)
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


def ratio(first: FullStore, second: FullStore, call: str, count: int) -> float:
    """The first one's time over the second one's."""
    ratios = []
    for turn in range(ROUNDS):
        order = (first, second) if turn % 2 else (second, first)
        took = {store: getattr(store, call)(count) for store in order}
        ratios.append(took[first] / took[second])
    return statistics.median(ratios)


def private_bytes(pid: object = "self") -> int:
    status = Path(f"/proc/{pid}/status").read_text()
    return int(status.split("RssAnon:")[1].split()[0]) << 10


def master_bytes_a_block(policy: str) -> float:
    """Its node has been filled twice, by prompts that were matched first."""
    spec, rng = kvstore.BlockSpec("speed", block_bytes=1024), np.random.default_rng(0)
    with tempfile.TemporaryDirectory() as folder, Pool(Path(folder)) as pool:
        pool.node("", 512, policy=policy)
        store, payload = pool.store(spec=spec), np.zeros((256, 1024), np.uint8)
        before = private_bytes(pool.master.pid)
        for _ in range(4096):
            keys = rng.integers(0, 256, (256, 32), np.uint8)
            keys[:, 28:] = 0
            store.match_prefix(keys)
            assert store.put(keys, payload).ok
        return (private_bytes(pool.master.pid) - before) / store.usage().blocks


def resident_bytes_a_block(policy: str) -> None:
    before = private_bytes()
    full = FullStore(policy, 1024, 1 << 19, 32)
    print((private_bytes() - before) / full.store.usage().blocks)


def speed() -> None:
    stores = [FullStore(policy, 64 << 10, 8192, 64) for policy in POLICIES]
    for call in ("puts", "gets"):
        print(f"{call} of 64 blocks of 64 KiB: {ratio(*stores, call, 1000):.2f} of lru's speed")
    stores = [FullStore(policy, 1024, 1 << 17, 256) for policy in POLICIES]
    print(f"matches of 256 keys: {ratio(*stores, 'matches', 20000):.2f} of lru's speed")
    stores = [FullStore("adaptive", 1024, blocks, 32) for blocks in (10 << 16, 1 << 16)]
    print(f"puts among ten times the blocks: {ratio(*stores, 'puts', 5000):.2f} times as long")
    sizes = [float(subprocess.check_output([sys.executable, __file__, each])) for each in POLICIES]
    print(f"bytes beside a block: lru {sizes[0]:.0f}, adaptive {sizes[1]:.0f}")
    sizes = [master_bytes_a_block(policy) for policy in POLICIES]
    print(f"a master's bytes for a block: lru {sizes[0]:.0f}, adaptive {sizes[1]:.0f}")


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["hits", folder]:
            hits(Path(folder))
        case ["speed"]:
            speed()
        case ["lru" | "adaptive" as policy]:
            resident_bytes_a_block(policy)
        case _:
            sys.exit(__doc__)
