"""Benchmarks real vLLM engines on the CPU. Set KVSTORE_VLLM_PYTHON as docs/vllm.md describes."""

from __future__ import annotations

import logging
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing
from typing import Any

import numpy as np
from harness import KIB, MIB, TRANSPORTS, Run, spec_of, timed
from nodes import NodeProcess
from vllm_engine import RELEASE, Engine, offloading, prompts, tier

import kvstore
from kvstore.integrations.connection import Warnings
from kvstore.replay.bench import process_cpu_s

PROMPT_TOKENS, REQUESTS = 1900, 4  # These constants size the `vllm_events` workload.


def sized(model: str, tokens: int, kv_bytes: int) -> dict[str, Any]:
    options = {"model": f"{model}-large", "kv_cache_memory_bytes": kv_bytes, "one_thread": False}
    return options | {"max_model_len": tokens + 64, "max_num_batched_tokens": tokens + 64}


def answers(
    run: Run, engines: dict[str, Engine], prompt: list[int], cached: int, tiers: bool = False
) -> Iterator[dict[str, Any]]:
    """Yields all engines' responses for each round. The first warm-up round saves the KV, and the
    second maps the node's memory.
    """
    tokens = set()
    for number in run.rounds(warm=2):
        found = {}
        for name, engine in run.in_turn(engines):
            if tiers:
                assert engine.llm(call="reset_prefix_cache", reset_connector=True)
            time.sleep(0.1)  # Let the previous engine's threads go idle.
            more = {} if tiers else {"erase": False}
            found[name] = engine.generate([prompt], tokens=1, reset=name != "own cache", **more)
            engine.settle()
            tokens.add(found[name]["tokens"][0][0])
            assert len(tokens) == 1
            assert number < 0 or found[name]["cached"] == [cached], (name, found[name]["cached"])
        yield {name: found[name] for name in engines}


def vllm(
    run: Run, lengths: tuple[int, ...] = (1500, 8016), models: tuple[str, ...] = ("llama", "gemma3")
) -> None:
    """Measures the TTFT of a cached prompt, for models of 79M parameters.

    "Own cache" is a second vLLM without a store, and "CPU tier" is vLLM's own offloading. Avoid
    lengths that are a multiple of the block size, because vLLM would recompute the last block.
    """
    for model in models:
        with ExitStack() as stack:
            node = stack.enter_context(NodeProcess(run.folder, dram=1024 * MIB))
            holders: dict[str, dict[str, Any]] = {"own cache": {}}
            for transport, way in TRANSPORTS.items():
                holders[way] = {"extra": {"transport": transport}}
            if model == "llama":
                holders["CPU tier"] = offloading(cpu_bytes=512 * MIB)
            if model == "llama" and RELEASE <= 33:
                holders["shared memory, sync"] = {"extra": {"transport": "shm", "load": "sync"}}
            engines, options = {}, sized(model, max(lengths), 512 * MIB)
            for name, own in holders.items():
                address = [] if name in ("own cache", "CPU tier") else [node.address]
                engines[name] = stack.enter_context(Engine(run.folder, *address, **options, **own))
            for length in lengths:
                prompt = np.random.default_rng(length).integers(10, 2000, length).tolist()
                cold = engines["own cache"].generate([prompt], tokens=1, reset=True)
                assert cold["cached"] == [0]
                row, title = f"{model}, {length:,} tokens", "seconds / times the own cache's"
                run.record(title, row, {"computed": cold["seconds"]})
                for found in answers(run, engines, prompt, length // 32 * 32):
                    for name, answer in found.items():
                        assert answer["tokens"] == cold["tokens"]
                        seconds, steps = answer["seconds"], 1e3 * np.array(answer["matching_s"])
                        ratio = seconds / found["own cache"]["seconds"]
                        run.record(title, row, {name: (seconds, ratio)})
                        matching = {name: (max(steps), sum(steps))}
                        run.record("ms of matching, longest step / all steps", row, matching)


def vllm_misses(run: Run) -> None:
    """Measures the CPU time per engine step when nothing hits, with and without the connector.

    The worker and the scheduler share a process, so both count. Eight new prompts run at once.
    """
    with ExitStack() as stack:
        node = stack.enter_context(NodeProcess(run.folder, dram=64 * MIB))
        engines = {
            name: stack.enter_context(Engine(run.folder, *address, max_num_batched_tokens=512))
            for name, address in (("alone", []), ("with the connector", [node.address]))
        }
        for number in run.rounds(warm=2):
            asked, cpu_ms, tokens = prompts(*[256] * 8, seed=number + 2), {}, 64
            for name, engine in run.in_turn(engines):
                before = process_cpu_s(engine.pid)
                assert not any(engine.generate(asked, tokens=tokens)["cached"])
                cpu_ms[name] = 1e3 * (process_cpu_s(engine.pid) - before) / tokens
            ratio = cpu_ms["with the connector"] / cpu_ms["alone"]
            run.record("CPU ms for a decode step", "no hits", cpu_ms | {"ratio": ratio})


def vllm_opaque(run: Run, length: int = 8016) -> None:
    """Compares a hit's TTFT under kvstore's caching rules and with opaque pages (vLLM 0.36)."""
    with ExitStack() as stack:
        node = stack.enter_context(NodeProcess(run.folder, dram=1024 * MIB))
        options = sized("llama", length, 512 * MIB)
        engines = {
            name: stack.enter_context(Engine(run.folder, node.address, **options, **own))
            for name, own in (("by rules", {}), ("opaque", {"prepare": "make_up_a_kind"}))
        }
        prompt = np.random.default_rng(length).integers(10, 2000, length).tolist()
        for found in answers(run, engines, prompt, length // 32 * 32):
            seconds = {name: answer["seconds"] for name, answer in found.items()}
            ratio = seconds["opaque"] / seconds["by rules"]
            run.record("seconds", f"{length:,} tokens", seconds | {"ratio": ratio})


def steps_ms(engine: Engine, asked: list[list[int]], cached: int, tokens: int) -> list[float]:
    """Returns the scheduler's time per step. The engine's `steps_s` lists one timing per arriving
    request, followed by two timings per step.
    """
    answer = engine.generate(asked, tokens=tokens)
    engine.settle()
    assert answer["cached"] == [cached] * len(asked), answer["cached"]
    calls_s = np.array(answer["steps_s"][len(asked) :])
    return list(1e3 * calls_s.reshape(-1, 2).sum(axis=1))


def steps_by_work(engine: Engine, seed: int) -> dict[str, list[float]]:
    time.sleep(0.2)  # Let the previous engine's threads go idle.
    long, short = (prompts(*[length] * REQUESTS, seed=seed) for length in (PROMPT_TOKENS, 8))
    steps = {"prefill": steps_ms(engine, long, 0, 1), "decode": steps_ms(engine, short, 0, 64)}
    # Resetting the cache makes the engine publish events for all blocks again.
    engine.generate(short, tokens=1, reset=True, erase=False)
    engine.settle()
    steps["load"] = steps_ms(engine, long, PROMPT_TOKENS // 32 * 32, 1)
    return steps | {"all": [ms for each in steps.values() for ms in each]}


def vllm_events(run: Run) -> None:
    """Measures the time that KV events add to vLLM's `schedule` and `update_from_output`.

    Three engines use the connector, each with a node that is full and evicts.
    """
    none, own, both = "no events", "vLLM's", "and the store's"
    with ExitStack() as stack:
        engines = {}
        for number, name in enumerate((none, own, both)):
            node = stack.enter_context(NodeProcess(run.folder, dram=64 * MIB))
            options: dict[str, Any] = {"max_num_batched_tokens": 512}  # A step saves 16 blocks.
            if name != none:
                endpoint = f"ipc://{run.folder}/events{number}"
                options["kv_events_config"] = {"enable_kv_cache_events": True, "endpoint": endpoint}
            if name == own:
                options["prepare"] = "leave_out_store_events"
            engines[name] = stack.enter_context(Engine(run.folder, node.address, **options))
        for number in run.rounds(warm=2):  # The two warm-up rounds fill the nodes.
            steps = {name: steps_by_work(each, number + 2) for name, each in run.in_turn(engines)}
            for work in steps[none]:
                figures = {name: np.median(steps[name][work]) for name in engines}
                figures["the store adds"] = figures[both] - figures[own]
                run.record("ms a step", work, figures | {"steps": len(steps[both][work])})
        for name, wanted in ((own, set()), (both, {"BlockStored", "BlockRemoved"})):
            heard = engines[name].events()
            assert {each["type"] for each in heard if each.get("medium") == "CPU"} == wanted


def tier_loads(run: Run, address: str, transport: str, size: int) -> None:
    from kvstore.integrations.vllm.tier.chunks import Chain, Chunks, Lookups

    count, random = run.scaled(256 * MIB / size), np.random.default_rng(0)
    saved = np.frombuffer(random.bytes(count * size), np.uint8).reshape(count, size)
    rows, order = saved.copy(), random.permutation(count).tolist()
    names = [random.bytes(36) for _ in range(count)]
    store = kvstore.connect(address, spec_of(size, transport), transport=transport, timeout_s=60)
    keys = store.keys(range(count * 16))
    with closing(Chunks(store, rows, Warnings(logging.getLogger(), address))) as chunks:

        def through_the_tier() -> bool:
            chunks.load(1, Lookups(b""), names, order)
            while not (ended := chunks.poll()):
                time.sleep(0.001)  # vLLM's engine sleeps like this between empty steps.
            return bool(ended[0].ok)

        chunks.save(0, b"", [Chain(names, range(count))])
        assert chunks.wait()[0].ok
        assert store.put(keys, saved).ok
        sides = {"get": lambda: bool(store.get(keys, rows).ok), "tier": through_the_tier}
        for _ in run.rounds():
            speed, row, column = {}, TRANSPORTS[transport], f"chunks of {size // KIB:,} KiB"
            for name, call in run.in_turn(sides):
                rows.fill(0)
                speed[name] = saved.nbytes / 1e9 / timed(call)
                assert np.array_equal(rows[order] if name == "tier" else rows, saved)
            run.record("tier ÷ `get`", row, {column: speed["tier"] / speed["get"]})
            run.record("GB/s, tier / `get`", row, {column: (speed["tier"], speed["get"])})
        store.clear()


def vllm_tier(run: Run, length: int = 4010, models: tuple[str, ...] = ("llama",)) -> None:
    """Benchmarks the store as a secondary tier of vLLM's offloading.

    The first part, which needs no vLLM, compares the tier's load of scattered rows with a plain
    `get`. The second compares TTFT for each of --models with vLLM's `fs` tier, on disk and in RAM.
    """
    with NodeProcess(run.folder, dram=1024 * MIB) as node:
        for transport in TRANSPORTS:
            for size in (256 * KIB, 2 * MIB):
                tier_loads(run, node.address, transport, size)
        for model in models:
            with ExitStack() as stack:
                engines, tiers = {}, {"kvstore": tier(node.address, fixed_weights=True)}
                for name, place in (("fs, disk", run.folder), ("fs, tmpfs", "/dev/shm")):
                    folder = stack.enter_context(tempfile.TemporaryDirectory(dir=place))
                    tiers[name] = {"type": "fs", "root_dir": folder}
                for name, entry in tiers.items():
                    offloads = offloading(entry, cpu_bytes=256 * MIB)
                    engine = Engine(run.folder, **sized(model, length, 256 * MIB), **offloads)
                    engines[name] = stack.enter_context(engine)
                cached, row = (length - 1) // 32 * 32, f"{model}, {length:,} tokens"
                for found in answers(run, engines, prompts(length)[0], cached, tiers=True):
                    ours = found["kvstore"]["seconds"]
                    figures = {k: (v["seconds"], v["seconds"] / ours) for k, v in found.items()}
                    run.record("seconds / times kvstore's", row, figures)
