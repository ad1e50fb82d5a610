"""Seconds to the first token where a prompt's KV is held: `python bench/vllm.py`.

A real vLLM on this machine's CPU, 79 M parameters, over a node in another process.
KVSTORE_VLLM_PYTHON names the Python that has vLLM (docs/vllm.md). "computed": nobody has the
prompt. "own cache": a second vLLM, without a store, has it itself. "CPU tier": vLLM's own, in its
process (bench/vllm_cpu_tiering.py). "match ms" is the time that the scheduler spends in the
connector to match a prompt and plan its load: in its longest step, and in all. Medians of
--rounds, in turn.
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

TESTS = Path(__file__).parents[1] / "tests"
sys.path[:0] = [str(TESTS / "support"), str(TESTS / "engines")]
from nodes import NodeProcess  # noqa: E402 - after the path
from vllm_engine import RELEASE, Engine, offloading  # noqa: E402 - after the path

# None is a prompt of whole blocks, of which vLLM's own cache computes a whole block again.
LENGTHS = (1500, 8016)
MODELS = {"llama": "llama-large", "gemma3": "gemma3-large"}  # the second has four KV groups
KV_BYTES = 512 << 20
OURS = {
    "shm": {"transport": "shm"},
    **({"shm, sync": {"transport": "shm", "load": "sync"}} if RELEASE <= 33 else {}),
    "tcp": {"transport": "tcp"},
}


def measure(engines: dict[str, Engine], length: int, rounds: int) -> dict[str, list[Any]]:
    """The engines' answers, by who held the prompt."""
    prompt = np.random.default_rng(length).integers(10, 2000, length).tolist()
    cold = engines["own cache"].generate([prompt], tokens=1, reset=True)
    assert cold["cached"] == [0]
    answers: dict[str, list[Any]] = {"computed": [cold], **{name: [] for name in engines}}
    for number in range(-2, rounds):  # twice before: it is saved, then its memory is mapped
        for name, engine in engines.items():
            time.sleep(0.1)  # the threads of the engine before have gone to sleep
            answer = engine.generate([prompt], tokens=1, reset=name != "own cache", erase=False)
            engine.settle()
            assert answer["tokens"] == cold["tokens"]
            if number >= 0:
                assert answer["cached"] == [length // 32 * 32], (name, answer["cached"])
                answers[name].append(answer)
    return answers


def open_engine(folder: Path, address: str, holder: str, model: str, longest: int) -> Engine:
    """`holder`: who keeps the KV."""
    options: dict[str, Any] = {
        "model": MODELS[model],
        "max_model_len": longest,
        "max_num_batched_tokens": longest,
        "kv_cache_memory_bytes": KV_BYTES,
        "one_thread": False,
    }
    if holder == "CPU tier":
        options |= offloading(cpu_bytes=KV_BYTES)
    if holder in OURS:
        return Engine(folder, address, extra=OURS[holder], **options)
    return Engine(folder, **options)


def run(model: str, lengths: list[int], rounds: int) -> None:
    holders = ["own cache", *OURS, "CPU tier"] if model == "llama" else ["own cache", "shm", "tcp"]
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        node = stack.enter_context(NodeProcess(folder, dram=2 * KV_BYTES))
        engines = {
            holder: stack.enter_context(
                open_engine(folder, node.address, holder, model, max(lengths) + 64)
            )
            for holder in holders
        }
        for length in lengths:
            answers = measure(engines, length, rounds)
            own = statistics.median(answer["seconds"] for answer in answers["own cache"])
            for name, all_of in answers.items():
                seconds = statistics.median(answer["seconds"] for answer in all_of)
                step_ms, all_ms = (
                    1e3 * statistics.median(of(answer["matching_s"]) for answer in all_of)
                    for of in (max, sum)
                )
                figures = f"{seconds:8.3f} {seconds / own:12.2f} {step_ms:15.2f} {all_ms:7.2f}"
                print(f"{model:7} {length:6}  {name:10} {figures}", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--rounds", type=int, default=11, help="hits of each length")
    parser.add_argument("--lengths", type=int, nargs="+", default=LENGTHS, help="of prompts")
    parser.add_argument("--models", nargs="+", choices=MODELS, default=list(MODELS))
    given = parser.parse_args()
    print("model   tokens  held by     seconds  / own cache  match ms: step  in all")
    for model in given.models:
        run(model, given.lengths, given.rounds)


if __name__ == "__main__":
    main()
