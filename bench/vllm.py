"""Seconds to the first token where a prompt's KV is held: `python bench/vllm.py`.

A real vLLM on this machine's processor, 79 M parameters, over a node in another process.
KVSTORE_VLLM_PYTHON names the Python that has vLLM (docs/engines.md). "computed": nobody has the
prompt. "own cache": a second vLLM, without a store, has it itself. "CPU tier": vLLM's own, in its
process (bench/vllm_cpu_tier.py). Medians of --rounds, in turn.
"""

from __future__ import annotations

import argparse
import statistics
import sys
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import numpy as np

sys.path.insert(0, str(Path(__file__).parents[1] / "tests"))
from nodes import NodeProcess
from vllm_engine import Engine

# Of a prompt of whole blocks vLLM's own cache computes the last block again: 4,000 and 8,000.
LENGTHS = (1500, 4000, 8000, 8016)
KV_BYTES = 512 << 20
COMPUTED_ROUNDS = 5
OURS = {
    "shm": {"transport": "shm"},
    "shm, sync": {"transport": "shm", "load": "sync"},
    "tcp": {"transport": "tcp"},
}


def first_token(engine: Engine, prompt: list[int], **more: Any) -> tuple[float, int, list[int]]:
    answer = engine.generate([prompt], tokens=1, **more)
    return answer["seconds"], answer["cached"][0], answer["tokens"][0]


def measure(engines: dict[str, Engine], length: int, rounds: int) -> dict[str, float]:
    random = np.random.default_rng(length)
    times: dict[str, list[float]] = {name: [] for name in ("computed", *engines)}
    for _ in range(COMPUTED_ROUNDS):
        prompt = random.integers(10, 2000, length).tolist()
        seconds, cached, token = first_token(engines["own cache"], prompt, reset=True)
        assert cached == 0
        times["computed"].append(seconds)
    for number in range(-2, rounds):  # twice before: it is saved, then its memory is mapped
        for name, engine in engines.items():
            time.sleep(0.1)  # the threads of the engine before have gone to sleep
            seconds, cached, again = first_token(engine, prompt, reset=name != "own cache")
            assert again == token
            if number >= 0:
                assert cached >= (length - 1) // 32 * 32, (name, cached)
                times[name].append(seconds)
    return {name: statistics.median(all_of) for name, all_of in times.items()}


def open_engine(stack: ExitStack, folder: Path, address: str, holder: str, longest: int) -> Engine:
    """`holder`: who keeps the KV."""
    options: dict[str, Any] = {
        "model": "large",
        "max_model_len": longest,
        "max_num_batched_tokens": longest,
        "kv_cache_memory_bytes": KV_BYTES,
    }
    if holder == "CPU tier":
        tier = Path(__file__).with_name("vllm_cpu_tier.py")
        (folder / "packages").mkdir(exist_ok=True)
        (folder / "packages" / tier.name).symlink_to(tier)
        options["kv_transfer_config"] = {
            "kv_connector": "OffloadingConnector",
            "kv_role": "kv_both",
            "kv_connector_extra_config": {
                "spec_name": "CpuTier",
                "spec_module_path": tier.stem,
                "cpu_bytes_to_use": 2 * KV_BYTES,
            },
        }
    if holder in OURS:
        engine = Engine(folder, address, extra=OURS[holder], **options)
    else:
        engine = Engine(folder, **options)
    stack.callback(engine.close)
    return engine


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--rounds", type=int, default=11, help="hits of each length")
    parser.add_argument("--lengths", type=int, nargs="+", default=LENGTHS, help="of prompts")
    given = parser.parse_args()
    longest = max(given.lengths) + 64
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        node = stack.enter_context(NodeProcess(folder, dram=2 * KV_BYTES))
        engines = {
            holder: open_engine(stack, folder, node.address, holder, longest)
            for holder in ("own cache", *OURS, "CPU tier")
        }
        print("tokens  held by     seconds  / own cache")
        for length in given.lengths:
            found = measure(engines, length, given.rounds)
            for name, seconds in found.items():
                ratio = seconds / found["own cache"]
                print(f"{length:6}  {name:10} {seconds:8.3f} {ratio:8.2f}", flush=True)


if __name__ == "__main__":
    main()
