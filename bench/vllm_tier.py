"""The store as a secondary tier of vLLM's offloading: `python bench/vllm_tier.py`.

"loads": the tier's load of scattered rows, polled as a scheduler does, beside a plain `get` of the
same blocks into one array. "hits": seconds to the first token of a real vLLM on this machine's CPU,
whose own caches are empty, through this tier and through vLLM's `fs` tier on a disk and in memory.
KVSTORE_VLLM_PYTHON names the Python that has vLLM. Medians of --rounds, in turn; bytes and tokens
are checked.
"""

from __future__ import annotations

import argparse
import logging
import os
import statistics
import sys
import tempfile
import time
from contextlib import ExitStack, closing
from pathlib import Path

import numpy as np

import kvstore
from kvstore.integrations.connection import Warnings
from kvstore.integrations.vllm.chunks import Chain, Chunks, Lookups

TESTS = Path(__file__).parents[1] / "tests"
sys.path[:0] = [str(TESTS / "support"), str(TESTS / "engines")]
from nodes import NodeProcess  # noqa: E402 - after the path
from vllm_engine import Engine, offloading, prompts, tier  # noqa: E402 - after the path

MIB = 1 << 20
LOAD_BYTES = 256 * MIB
KV_BYTES = 256 * MIB


def loads(address: str, transport: str, row_bytes: int, rounds: int) -> None:
    count, random = LOAD_BYTES // row_bytes, np.random.default_rng(0)
    saved = np.frombuffer(random.bytes(LOAD_BYTES), np.uint8).reshape(count, row_bytes)
    rows, order = saved.copy(), random.permutation(count).tolist()
    names = [random.bytes(36) for _ in range(count)]
    spec = kvstore.BlockSpec(f"rows over {transport}", block_bytes=row_bytes)
    store = kvstore.connect(address, spec, transport=transport, timeout_s=60)
    keys = store.keys(range(count * spec.block_tokens))
    seconds: dict[str, list[float]] = {"get": [], "tier": []}
    with closing(Chunks(store, rows, Warnings(logging.getLogger(), address))) as chunks:

        def through_the_tier() -> bool:
            chunks.load(1, Lookups(b""), names, order)
            while not (ended := chunks.poll()):
                time.sleep(0.001)  # as vLLM's engine does between empty steps
            return ended[0].ok

        chunks.save(0, b"", [Chain(names, range(count))])
        assert chunks.wait()[0].ok
        assert store.put(keys, saved).ok
        for _ in range(rounds + 1):  # The first round maps the node's memory.
            for name, taken in seconds.items():
                rows.fill(0)
                began = time.perf_counter()
                ok = through_the_tier() if name == "tier" else store.get(keys, rows).ok
                taken.append(time.perf_counter() - began)
                assert ok
                assert np.array_equal(rows[order] if name == "tier" else rows, saved)
        store.clear()
    get, ours = (LOAD_BYTES / 1e9 / statistics.median(each[1:]) for each in seconds.values())
    print(f"{transport:9} {row_bytes >> 10:9} {get:9.2f} {ours:10.2f} {ours / get:6.2f}")


def hits(folder: Path, address: str, model: str, length: int, rounds: int) -> None:
    asked, seconds = prompts(length), dict[str, list[float]]()
    options = {"model": f"{model}-large", "kv_cache_memory_bytes": KV_BYTES, "one_thread": False}
    options |= {"max_model_len": length + 64, "max_num_batched_tokens": length + 64}
    with ExitStack() as stack:
        on_disk = stack.enter_context(tempfile.TemporaryDirectory(dir=folder))
        in_memory = stack.enter_context(tempfile.TemporaryDirectory(dir="/dev/shm"))
        tiers = {
            "kvstore": tier(address, fixed_weights=True),
            "fs, disk": {"type": "fs", "root_dir": on_disk},
            "fs, tmpfs": {"type": "fs", "root_dir": in_memory},
        }
        engines = {
            name: stack.enter_context(
                Engine(folder, **options, **offloading(entry, cpu_bytes=KV_BYTES))
            )
            for name, entry in tiers.items()
        }
        tokens = set()
        for number in range(-2, rounds):  # Twice before: it is saved, then its memory is mapped.
            for name, engine in engines.items():
                assert engine.llm(call="reset_prefix_cache", reset_connector=True)
                time.sleep(0.1)  # The threads of the engine before have gone to sleep.
                answer = engine.generate(asked, tokens=1, reset=True)
                engine.settle()
                tokens.add(answer["tokens"][0][0])
                if number >= 0:
                    assert answer["cached"] == [(length - 1) // 32 * 32], (name, answer["cached"])
                    seconds.setdefault(name, []).append(answer["seconds"])
        assert len(tokens) == 1
    ours = statistics.median(seconds["kvstore"])
    for name, taken in seconds.items():
        median = statistics.median(taken)
        print(f"{model:7} {length:6}  {name:10} {median:8.3f} {median / ours:10.2f}", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--length", type=int, default=4010, help="of the prompt, in tokens")
    parser.add_argument("--models", nargs="*", choices=["llama", "gemma3"], default=["llama"])
    given = parser.parse_args()
    print(f"load average {os.getloadavg()[0]:.1f} on {os.cpu_count()} cores")
    with tempfile.TemporaryDirectory() as name, NodeProcess(Path(name), dram=1024 * MIB) as node:
        print("transport  row, KiB  get GB/s  tier GB/s  ratio")
        for transport in ("shm", "tcp"):
            for row_bytes in (256 << 10, 2 * MIB):
                loads(node.address, transport, row_bytes, given.rounds)
        print("model   tokens  tier        seconds  / kvstore")
        for model in given.models:
            hits(Path(name), node.address, model, given.length, given.rounds)


if __name__ == "__main__":
    main()
