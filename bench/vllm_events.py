"""What KV events add to a step of vLLM's scheduler: `python bench/vllm_events.py`.

Three real engines on this machine's CPU use the connector, each with a node that is full and
evicts. They publish no KV events, only vLLM's own, and the store's too. A step is `schedule` and
`update_from_output`. The engines take turns, and another goes first in each round.
KVSTORE_VLLM_PYTHON names the Python that has vLLM (docs/vllm.md).
"""

from __future__ import annotations

import argparse
import os
import sys
import tempfile
import time
from collections import defaultdict
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import numpy as np

TESTS = Path(__file__).parents[1] / "tests"
sys.path[:0] = [str(TESTS / "support"), str(TESTS / "engines")]
from nodes import NodeProcess  # noqa: E402 - after the path
from vllm_engine import MIB, Engine, prompts  # noqa: E402 - after the path

PROMPT_TOKENS = 1900
STEP_TOKENS = 512  # so each step of a prefill saves 16 blocks
REQUESTS = 4
EVENTS = ("none", "vllm", "store")


def steps_ms(engine: Engine, asked: list[list[int]], cached: int, **more: Any) -> list[float]:
    """The engine times each request's arrival first, and then both calls of each step."""
    answer = engine.generate(asked, **more)
    engine.settle()
    assert answer["cached"] == [cached] * len(asked), answer["cached"]
    calls_s = np.array(answer["steps_s"][len(asked) :])
    return list(1e3 * calls_s.reshape(-1, 2).sum(axis=1))


def one_round(engine: Engine, seed: int) -> dict[str, list[float]]:
    long, short = (
        prompts(*[PROMPT_TOKENS] * REQUESTS, seed=seed),
        prompts(*[8] * REQUESTS, seed=seed),
    )
    steps = {"prefill": steps_ms(engine, long, 0, tokens=1)}
    steps["decode"] = steps_ms(engine, short, 0, tokens=64)
    engine.generate(short, tokens=1, reset=True, erase=False)  # All blocks are announced again.
    engine.settle()
    steps["load"] = steps_ms(engine, long, PROMPT_TOKENS // 32 * 32, tokens=1)
    return steps


def open_engine(stack: ExitStack, folder: Path, events: str) -> Engine:
    node = stack.enter_context(NodeProcess(folder, dram=64 * MIB))
    options: dict[str, Any] = {"max_num_batched_tokens": STEP_TOKENS}
    if events != "none":
        endpoint = f"ipc://{folder}/{events}"
        options["kv_events_config"] = {"enable_kv_cache_events": True, "endpoint": endpoint}
    if events == "vllm":
        options["prepare"] = "leave_out_store_events"
    return stack.enter_context(Engine(folder, node.address, **options))


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--rounds", type=int, default=9)
    rounds = parser.parse_args().rounds
    steps: dict[str, dict[str, list[float]]] = defaultdict(lambda: {name: [] for name in EVENTS})
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        engines = {name: open_engine(stack, folder, name) for name in EVENTS}
        for number in range(-2, rounds):  # Two rounds before fill the nodes.
            for name in np.roll(EVENTS, number):
                time.sleep(0.2)  # The threads of the engine before have gone to sleep.
                for kind, taken in one_round(engines[name], number + 2).items():
                    steps[kind][name] += taken if number >= 0 else []
        for name, wanted in (("vllm", set()), ("store", {"BlockStored", "BlockRemoved"})):
            heard = engines[name].events()
            assert {each["type"] for each in heard if each.get("medium") == "CPU"} == wanted
    steps["all"] = {name: [ms for kind in steps.values() for ms in kind[name]] for name in EVENTS}
    print(f"load average {os.getloadavg()[0]:.1f} on {os.cpu_count()} cores; medians in ms a step")
    print("work      steps  no events  vLLM's  and the store's  the store adds")
    for kind, taken in steps.items():
        none, own, both = (np.median(taken[name]) for name in EVENTS)
        figures = f"{none:10.3f} {own:7.3f} {both:16.3f} {both - own:15.3f}"
        print(f"{kind:8} {len(taken['store']):6} {figures}")


if __name__ == "__main__":
    main()
