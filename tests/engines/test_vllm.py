"""Real vLLM engines over a real node: the same tokens, whoever computed them, and whatever breaks.

`KVSTORE_VLLM_PYTHON` names the Python that has vLLM (docs/engines.md says how to make one).
"""

from __future__ import annotations

import json
import mmap
import os
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any
from urllib.request import Request, urlopen

import numpy as np
import pytest
from builders import same_package
from nodes import NodeProcess, until
from vllm_engine import Engine

import kvstore

PYTHON = os.environ.get("KVSTORE_VLLM_PYTHON", "")
pytestmark = [
    pytest.mark.skipif(not PYTHON, reason="KVSTORE_VLLM_PYTHON names no Python with vLLM"),
    pytest.mark.timeout(900),
]
MIB = 1 << 20
BLOCK = 32  # tokens
LOADS = ("async", "sync")
LENGTHS = (200, 256, 280)  # one of full blocks alone
HELD = [length // BLOCK * BLOCK for length in LENGTHS]


def prompts(*lengths: int, seed: int = 0) -> list[list[int]]:
    random = np.random.default_rng(seed)
    return [random.integers(10, 2000, length).tolist() for length in lengths]


def spoil(pid: int) -> None:
    """Changes a byte of one block in a node's memory, as failing memory would."""
    for entry in Path(f"/proc/{pid}/fd").iterdir():
        if "kvstore-data" in os.readlink(entry):
            with entry.open("r+b") as file, mmap.mmap(file.fileno(), 0) as memory:
                memory[int(np.frombuffer(memory, np.uint8).astype(bool).argmax())] ^= 1
                return
    raise AssertionError("the node has no memory for blocks")


@pytest.fixture
def node(tmp_path: Path) -> Iterator[NodeProcess]:
    running = NodeProcess(tmp_path, dram=256 * MIB)
    yield running
    running.kill()


def wait_for_blocks(node: NodeProcess, count: int) -> None:
    """They are saved in the background."""
    look = kvstore.BlockSpec("look", block_bytes=None)
    with kvstore.connect(node.address, look, timeout_s=10) as store:
        until(lambda: store.usage().commits >= count, 60)


def test_what_one_engine_computed_the_next_one_reads(tmp_path: Path, node: NodeProcess) -> None:
    asked = prompts(*LENGTHS)
    first = Engine(tmp_path, node.address)
    cold = first.generate(asked, logprobs=True)
    assert cold["cached"] == [0, 0, 0]
    wait_for_blocks(node, sum(HELD) // BLOCK)
    again = first.generate(
        asked, logprobs=True, reset=True
    )  # its own memory is gone, not the store's
    first.close()
    second = Engine(tmp_path, node.address)
    fresh = second.generate(asked, logprobs=True)
    for warm in (again, fresh):
        assert warm["tokens"] == cold["tokens"]
        assert np.allclose(warm["logprobs"], cold["logprobs"], atol=1e-4)
        assert warm["cached"] == HELD
    # Nothing of that is needed: a node that dies costs nobody a token.
    node.kill()
    more = prompts(300, seed=1)
    assert second.generate(asked, reset=True)["tokens"] == cold["tokens"]
    computed = second.generate(more)
    node.start()
    until(lambda: second.generate(more, reset=True)["cached"] == [288], 60)
    assert second.generate(more, reset=True)["tokens"] == computed["tokens"]
    second.close()


@pytest.mark.long
@pytest.mark.parametrize("ranks", [1, 2])
def test_fresh_engines_read_it_over_all_ranks(
    tmp_path: Path, node: NodeProcess, ranks: int
) -> None:
    asked = prompts(1500, 256)
    options = {"model": "large", "tensor_parallel_size": ranks}
    first = Engine(tmp_path, node.address, **options)
    cold = first.generate(asked, logprobs=True)
    wait_for_blocks(node, (1472 + 256) // BLOCK * ranks)
    first.close()
    for load, held in {"async": [1472, 256], "sync": [1472, 256 - BLOCK]}.items():
        second = Engine(tmp_path, node.address, extra={"load": load}, **options)
        fresh = second.generate(asked, logprobs=True)
        second.close()
        assert (fresh["tokens"], fresh["cached"]) == (cold["tokens"], held)
        assert np.allclose(fresh["logprobs"], cold["logprobs"], rtol=0, atol=1e-4)


@pytest.mark.long
def test_salts_adapters_and_embeddings_are_kept_apart(tmp_path: Path, node: NodeProcess) -> None:
    engine = Engine(tmp_path, node.address, enable_lora=True, enable_prompt_embeds=True)
    asked = prompts(200)
    kinds: list[dict[str, Any]] = [{}, {"salt": "a"}, {"salt": "b"}]
    kinds += [{kind: seed} for kind in ("adapter", "embeddings") for seed in (1, 2)]
    answers = set()
    for number, kind in enumerate(kinds, 1):
        cold = engine.generate(asked, reset=True, **kind)
        wait_for_blocks(node, number * 6)
        warm = engine.generate(asked, reset=True, **kind)
        assert (cold["cached"], warm["cached"], warm["tokens"]) == ([0], [192], cold["tokens"])
        answers.add(tuple(cold["tokens"][0]))
    assert len(answers) == 5  # only a salt changes nothing
    engine.close()


@pytest.mark.long
def test_events_and_metrics_tell_what_reached_the_store(tmp_path: Path, node: NodeProcess) -> None:
    publisher = {"enable_kv_cache_events": True, "endpoint": f"ipc://{tmp_path}/events"}
    options = {"tensor_parallel_size": 2, "disable_log_stats": False}
    engine = Engine(tmp_path, node.address, kv_events_config=publisher, **options)
    stored: dict[str, list[Any]] = {"GPU": [], "STORAGE": []}

    def ask(asked: list[list[int]], **more: Any) -> dict[str, int]:
        answer = engine.generate(asked, **more)
        for event in answer["events"]:
            if event["type"] == "BlockStored":
                told = [event[name] for name in ("parent_block_hash", "block_hashes", "token_ids")]
                stored[event["medium"]].append(told)
        return {name.removeprefix("vllm:kvstore_"): n for name, n in answer["metrics"].items()}

    (long,) = prompts(300)
    for count, prompt in enumerate((long[:200], long), 1):  # told though the engine is idle
        ask([prompt], tokens=1)
        until(lambda count=count: bool(ask([])) and len(stored["STORAGE"]) == count, 60)
    assert stored["STORAGE"] == stored["GPU"]  # as vLLM tells of its own
    counts = {"blocks_to_save": 18, "blocks_asked_for": 18, "blocks_lost": 0, "saves_failed": 0}
    assert ask([long], reset=True) == counts
    node.kill()
    ask(prompts(200, seed=1))
    until(lambda: ask(prompts(5))["saves_failed"] == 2, 60)
    assert len(stored["STORAGE"]) == 2
    engine.close()


@pytest.mark.long
@pytest.mark.parametrize("load", LOADS)
def test_whatever_breaks_the_tokens_are_the_same(tmp_path: Path, load: str) -> None:
    node = NodeProcess(tmp_path, dram=256 * MIB)
    address = node.address
    node.kill()
    asked = prompts(900, 700, 200, seed=2)
    held = [length // BLOCK * BLOCK for length in (900, 700, 200)]
    engine = Engine(tmp_path, address, extra={"load": load})
    cold = engine.generate(asked)  # nobody is there yet
    node.start()

    def again() -> dict[str, Any]:
        answer = engine.generate(asked, reset=True)
        assert answer["tokens"] == cold["tokens"]
        return answer

    until(lambda: again()["cached"] == held, 60)
    for delay_s in np.linspace(0, 0.05, 8):  # killed before, during and after the load
        killer = threading.Timer(delay_s, node.kill)
        killer.start()
        again()
        killer.join()
        node.start()  # with nothing
        until(lambda: again()["cached"] == held, 60)
    with node.paused():
        answers, end = [], time.monotonic() + 10
        while time.monotonic() < end:
            answers.append(again())
    assert all(answer["cached"] == [0, 0, 0] for answer in answers)
    step_s = max(answer["longest_step_s"] for answer in answers)
    seconds = [round(answer["seconds"], 2) for answer in (cold, *answers)]
    print(f"frozen: the scheduler's longest step {step_s * 1e3:.1f} ms; requests {seconds} s")
    assert step_s < 0.1  # what waiting for one match would take
    until(lambda: again()["cached"] == held, 60)
    engine.close()
    node.kill()


@pytest.mark.long
@pytest.mark.parametrize(("load", "ranks"), [("async", 1), ("sync", 1), ("sync", 2)])
def test_what_was_computed_from_bad_blocks_is_not_kept(
    tmp_path: Path, node: NodeProcess, load: str, ranks: int
) -> None:
    """Two requests begin alike; one block of that beginning is damaged, of one rank."""
    options = {"tensor_parallel_size": ranks, "disable_log_stats": False}
    engine = Engine(tmp_path, node.address, extra={"load": load}, **options)
    common, *ends = prompts(460, 440, 440, seed=4)
    asked = [common + end for end in ends]
    for _ in range(10):
        until(lambda: engine.generate([common], reset=True)["cached"] == [448], 60)
        spoil(node.pid)
        # The first request keeps the engine busy, so that the two begin in one step.
        first = engine.generate([*prompts(BLOCK - 1), *asked], reset=True)
        if first["metrics"]["vllm:kvstore_blocks_lost"]:
            break
        node.restart()  # it has found the damage before the engine asked
    else:
        pytest.fail("no load failed")
    until(lambda: engine.generate(asked, reset=True)["cached"] == [896, 896], 60)
    read = engine.generate(asked, reset=True, logprobs=True)
    wanted = engine.generate(asked, salt="computed anew", logprobs=True)
    assert first["tokens"][1:] == read["tokens"] == wanted["tokens"]
    assert np.allclose(read["logprobs"], wanted["logprobs"], atol=1e-3)
    engine.close()


@pytest.mark.long
def test_requests_that_lose_their_memory_keep_their_tokens(
    tmp_path: Path, node: NodeProcess
) -> None:
    """vLLM's memory holds two of four requests: it takes pages from some, and gives them others."""
    asked = prompts(700, 650, 600, 550, seed=5)
    alone = Engine(tmp_path)
    wanted = alone.generate(asked, tokens=300)["tokens"]
    alone.close()
    little = {"kv_cache_memory_bytes": 8 * MIB, "max_model_len": 1024}
    engine = Engine(tmp_path, node.address, max_num_batched_tokens=256, **little)
    for _ in range(3):  # the second and third read what the first has saved
        assert engine.generate(asked, tokens=300, reset=True)["tokens"] == wanted
    engine.close()


@pytest.mark.long
def test_prefill_and_decode_apart(tmp_path: Path, node: NodeProcess) -> None:
    """50 requests; the engine that computes prompts dies on the way, and another takes over."""
    asked = prompts(*range(100, 600, 10), seed=3)
    alone = Engine(tmp_path)
    wanted = alone.generate(asked)["tokens"]
    alone.close()
    prefill = Engine(tmp_path, node.address, role="kv_producer")
    decode = Engine(tmp_path, node.address, role="kv_consumer")
    found = []
    for number, prompt in enumerate(asked):
        if number == 25:
            prefill.close(kill=True)
        if number < 25:
            prefill.generate([prompt], tokens=1)
            wait_for_blocks(node, sum(len(each) // BLOCK for each in asked[: number + 1]))
        answer = decode.generate([prompt])
        assert answer["tokens"] == [wanted[number]]
        found.append(answer["cached"] == [len(prompt) // BLOCK * BLOCK])
    assert sum(found) == 25
    decode.close()


MODEL = "distilbert/distilgpt2"  # from a model hub: 350 MB


@contextmanager
def served(folder: Path, name: str, *command: str) -> Iterator[tuple[str, Callable[[], None]]]:
    """OpenAI's API by processes of its own: where, once it answers, and a call that
    kills them all.
    """
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        port = str(probe.getsockname()[1])
    words = [word.replace("PORT", port) for word in command]
    without = {word: value for word, value in os.environ.items() if word != "PYTHONPATH"}
    ours = without if words[0] == PYTHON else same_package()  # vLLM has packages of its own
    with (folder / f"{name}.log").open("wb") as log:
        process = subprocess.Popen(words, stdout=log, stderr=log, env=ours, start_new_session=True)

    def kill() -> None:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)

    try:
        url = f"http://127.0.0.1:{port}"

        def answers() -> bool:
            assert process.poll() is None, (folder / f"{name}.log").read_text()[-3000:]
            with suppress(OSError), urlopen(f"{url}/v1/models", timeout=5) as answer:
                return bool(answer.status == 200)
            return False

        until(answers, 300)
        yield url, kill
    finally:
        kill()
        process.wait()


@pytest.mark.long
def test_the_conductor_loses_no_request_when_an_engine_dies(tmp_path: Path) -> None:
    """Before two real ones; one is killed while requests come."""
    engine = [PYTHON, "-m", "vllm.entrypoints.openai.api_server", "--model", MODEL]
    engine += ["--port", "PORT", "--enforce-eager", "--max-model-len", "512"]
    engine += ["--kv-cache-memory-bytes", str(64 * MIB)]
    conductor = [
        sys.executable,
        "-m",
        "kvstore",
        "conductor",
        "serve",
        "--listen",
        "127.0.0.1:PORT",
    ]

    def ask(url: str, number: int) -> int:
        """Pieces of the answer."""
        body = {"model": MODEL, "prompt": f"{number} " * 100, "max_tokens": 4, "stream": True}
        told = Request(
            f"{url}/v1/completions", json.dumps(body).encode(), {"Content-Type": "application/json"}
        )
        with urlopen(told, timeout=120) as answer:
            return sum(line.startswith(b"data: {") for line in answer)

    with ExitStack() as stack:
        started = [stack.enter_context(served(tmp_path, f"engine{i}", *engine)) for i in range(2)]
        engines = [word for url, _ in started for word in ("--engine", url)]
        url, _ = stack.enter_context(
            served(tmp_path, "conductor", *conductor, *engines, "--explain")
        )
        with ThreadPoolExecutor(4) as pool:
            asked = [pool.submit(ask, url, number) for number in range(40)]
            until(lambda: sum(each.done() for each in asked) >= 10, 120)
            started[0][1]()
            assert all(each.result() > 0 for each in asked)
