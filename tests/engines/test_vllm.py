"""Tests that real vLLM on a real node generates the same tokens despite cache hits and faults."""

import mmap
import re
import subprocess
import threading
import time
from pathlib import Path

import numpy as np
import pytest
from nodes import MasterProcess, NodeProcess, open_files, until
from vllm_engine import (
    MIB,
    NEEDS_VLLM,
    OLD_VLLM,
    RELEASE,
    Engine,
    assert_same,
    connector,
    packages_in,
    prompts,
    usage,
)

pytestmark = NEEDS_VLLM
BLOCK = 32  # The block size is in tokens.
RELEASED = "8dadf6c"


def spoil(pid):
    """Changes a byte of one block in a node's memory, as failing memory would."""
    for entry, target in open_files(pid).items():
        if "kvstore-data" in target:
            with entry.open("r+b") as file, mmap.mmap(file.fileno(), 0) as memory:
                memory[int(np.frombuffer(memory, np.uint8).astype(bool).argmax())] ^= 1
                return
    raise AssertionError("the node has no memory for blocks")


@OLD_VLLM
def test_blocks_that_the_released_connector_wrote_to_an_ssd_still_hit(tmp_path):
    today = packages_in(tmp_path) / "kvstore"
    released = tmp_path / "released" / "kvstore"
    released.mkdir(parents=True)
    for entry in today.iterdir():
        if entry.name not in ("integrations", "__pycache__"):
            (released / entry.name).symlink_to(entry)
    archive = ["git", "archive", RELEASED, "kvstore/integrations"]
    files = subprocess.check_output(archive, cwd=Path(__file__).parents[2])
    subprocess.run(["tar", "-x", "-C", released.parent], input=files, check=True)
    asked = prompts(300)
    with NodeProcess(tmp_path, dram=64 * MIB, ssd=f"{tmp_path}/ssd", ssd_capacity="1GiB") as node:
        config = connector(node.address) | {"kv_connector_module_path": "kvstore.integrations.vllm"}
        with Engine(tmp_path, kv_transfer_config=config, packages=released.parent) as old:
            cold = old.generate(asked, logits=True)
            until(lambda: usage(node).commits == 9, 60)
            # Only the released connector logs this wording.
            assert "KV is kept in the store" in old.log()
        assert node.stop() == 0
        node.start()
        with Engine(tmp_path, kv_transfer_config=config) as new:
            warm = new.generate(asked, logits=True)
    assert warm["cached"] == [288]
    assert_same(warm, cold)


def test_engines_of_two_sizes_over_a_cluster(tmp_path):
    """The blocks are replicated over TCP to two nodes, one of which then dies."""
    master = MasterProcess(tmp_path)
    nodes = [NodeProcess(tmp_path, dram=64 * MIB, master=master.address) for _ in range(2)]
    asked, extra = prompts(300), {"transport": "tcp", "replicas": 2}
    try:
        with Engine(tmp_path, master.address, model="gemma3", extra=extra) as writer:
            cold = writer.generate(asked, logits=True)
        assert [usage(node).slots for node in nodes] == [27, 27]
        options = {"model": "gemma3", "extra": extra, "tensor_parallel_size": 2}
        with Engine(tmp_path, master.address, disable_log_stats=False, **options) as reader:
            for node in nodes:
                warm = reader.generate(asked, logits=True, reset=True)
                assert (warm["cached"], reader.metrics()["blocks_lost"]) == ([288], 0)
                assert_same(warm, cold)
                node.kill()
            assert_same(reader.generate(asked, logits=True, reset=True), cold)
            reader.settle()
            assert "a save has failed, since a node is away" in reader.log()
    finally:
        for process in (master, *nodes):
            process.kill()


@pytest.mark.parametrize("model", ["llama", "gemma3"])
def test_an_error_in_a_save_or_a_load_does_not_end_the_engine(tmp_path, node, model):
    asked = prompts(300)
    with Engine(tmp_path, node.address, model=model, disable_log_stats=False) as engine:
        engine.tamper(fault="save_raises")
        cold = engine.generate(asked, logits=True)
        engine.settle()
        assert engine.metrics()["saves_failed"] == 1
        assert_same(engine.generate(asked, logits=True, reset=True), cold)
        engine.tamper(fault="load_raises")
        assert_same(engine.generate(asked, logits=True, reset=True), cold)
        assert engine.metrics()["blocks_lost"] >= 9
        assert engine.generate(asked, reset=True)["cached"] == [288]
        assert "a fault in the middle of a save" in engine.log()
        assert "a fault in the middle of a load" in engine.log()


@pytest.mark.long
@pytest.mark.parametrize("ranks", [1, 2])
def test_fresh_engines_read_it_over_all_ranks(tmp_path, node, ranks):
    asked = prompts(1500, 256)
    options = {"model": "llama-large", "tensor_parallel_size": ranks}
    options["kv_cache_memory_bytes"] = 128 * MIB
    with Engine(tmp_path, node.address, **options) as first:
        cold = first.generate(asked, logits=True)
    for load, held in {"async": [1472, 256], "sync": [1472, 256 - BLOCK * (RELEASE <= 33)]}.items():
        with Engine(tmp_path, node.address, extra={"load": load}, **options) as second:
            fresh = second.generate(asked, logits=True)
        assert fresh["cached"] == held
        assert_same(fresh, cold, 1e-3)


def test_salts_adapters_and_embeddings_are_kept_apart(tmp_path, node):
    asked = prompts(200)
    kinds = [{}, {"salt": "a"}, {"salt": "b"}]
    kinds += [{"embeddings": seed} for seed in (1, 2)]
    answers = set()
    with Engine(tmp_path, node.address, enable_lora=True, enable_prompt_embeds=True) as engine:
        for seed in (1, 2):
            engine.train(folder=(folder := str(tmp_path / str(seed))), seed=seed)
            kinds.append({"adapter": {"lora_name": "a", "lora_int_id": seed, "lora_path": folder}})
        for kind in kinds:
            cold = engine.generate(asked, reset=True, **kind)
            warm = engine.generate(asked, reset=True, **kind)
            assert (cold["cached"], warm["cached"], warm["tokens"]) == ([0], [192], cold["tokens"])
            answers.add(tuple(cold["tokens"][0]))
    assert len(answers) == 5  # Every variant except the salt changes the answer.


@pytest.mark.parametrize(
    ("model", "groups"), [pytest.param("llama", 1, marks=pytest.mark.long), ("gemma3", 3)]
)
def test_events_and_metrics_tell_what_reached_the_store(tmp_path, node, model, groups):
    publisher = {"enable_kv_cache_events": True, "endpoint": f"ipc://{tmp_path}/events"}
    options = {"model": model, "tensor_parallel_size": 2, "disable_log_stats": False}
    # Make vLLM's own cache also retain and announce every block.
    options["prefix_cache_retention_interval"] = None
    options["extra"] = {"kv_events": "saves"}
    fields = ("group_idx", "kv_cache_spec_kind", "parent_block_hash", "block_hashes", "token_ids")
    with Engine(tmp_path, node.address, kv_events_config=publisher, **options) as engine:

        def announced(prompt):
            engine.generate([prompt], tokens=1)
            engine.settle()
            stored = {"GPU": [], "STORAGE": []}
            for event in engine.events():
                if event["type"] == "BlockStored":
                    stored[event["medium"]].append([event[name] for name in fields])
            return stored

        (long,) = prompts(300)
        for prompt in (long[:200], long):
            stored = announced(prompt)
            assert len(stored["STORAGE"]) == groups
            assert sorted(stored["STORAGE"]) == sorted(stored["GPU"])
        engine.generate([long], reset=True)
        # A sliding-window group loads only two blocks.
        counts, asked = engine.metrics(), 2 * (9 + 2 * (groups - 1))
        assert (counts["blocks_to_save"], counts["blocks_asked_for"]) == (2 * 9 * groups, asked)
        assert (counts["blocks_lost"], counts["saves_failed"]) == (0, 0)
        assert counts["saved_bytes"] == usage(node).taken_bytes
        assert counts["loaded_bytes"] == asked * counts["saved_bytes"] / counts["blocks_to_save"]
        # The counts are summed over two ranks.
        for name, count in (("load_seconds", 2), ("save_seconds", 4)):
            assert (counts[name][0], 0 < counts[name][1] < 20) == (count, True)
        engine.log_stats()
        assert re.search(r"kvstore_loads=2, loaded_MiB=\d\.\d+, load_mean_ms=\d", engine.log())
        node.kill()
        assert announced(prompts(200, seed=1)[0])["STORAGE"] == []
        assert engine.metrics()["saves_failed"] == 2


@pytest.mark.parametrize(
    ("model", "load"),
    [
        pytest.param("llama", "async", marks=pytest.mark.long),
        pytest.param("llama", "sync", marks=[pytest.mark.long, OLD_VLLM]),
        ("gemma3", "async"),
    ],
)
def test_whatever_breaks_the_tokens_are_the_same(tmp_path, node, model, load):
    node.kill()
    asked = prompts(900, 700, 200, seed=2)
    held = [length // BLOCK * BLOCK for length in (900, 700, 200)]
    with Engine(tmp_path, node.address, model=model, extra={"load": load}) as engine:
        cold = engine.generate(asked)  # The node is not running yet.
        assert "no answer from the store" in engine.log()
        node.start()

        def again():
            answer = engine.generate(asked, reset=True)
            assert answer["tokens"] == cold["tokens"]
            return answer

        until(lambda: again()["cached"] == held, 60)
        # The delays kill the node before, during and after the load.
        for delay_s in np.linspace(0, 0.05, 8):
            killer = threading.Timer(delay_s, node.kill)
            killer.start()
            again()
            killer.join()
            node.start()  # The node restarts empty.
            until(lambda: again()["cached"] == held, 60)
        with node.paused():
            answers, end = [], time.monotonic() + 3
            while time.monotonic() < end:
                answers.append(again())
        assert all(answer["cached"] == [0, 0, 0] for answer in answers)
        typical_s = np.median([max(answer["steps_s"]) for answer in answers])
        # A step that blocked on a match would take 0.1 s; the median ignores machine noise.
        assert typical_s < 0.1
        until(lambda: again()["cached"] == held, 60)


@pytest.mark.parametrize(
    ("load", "ranks"),
    [("async", 1), *(pytest.param("sync", ranks, marks=OLD_VLLM) for ranks in (1, 2))],
)
@pytest.mark.parametrize("layerwise", [False, True])
def test_what_was_computed_from_bad_blocks_is_not_kept(tmp_path, node, load, ranks, layerwise):
    """Two requests share a prefix, in which one rank's shard of one block is corrupted."""
    options = {"tensor_parallel_size": ranks, "disable_log_stats": False}
    common, *ends = prompts(460, 440, 440, seed=4)
    asked = [common + end for end in ends]
    extra = {"load": load, "layerwise": layerwise}
    with Engine(tmp_path, node.address, extra=extra, **options) as engine:
        for _ in range(10):
            until(lambda: engine.generate([common], reset=True)["cached"] == [448], 60)
            spoil(node.pid)
            # A filler request keeps the engine busy, so that the other two start in one step.
            first = engine.generate([*prompts(BLOCK - 1), *asked], reset=True)
            if engine.metrics()["blocks_lost"]:
                break
            # Try again, because the node found the corruption before the engine read the block.
            node.restart()
        else:
            pytest.fail("no load failed")
        until(lambda: engine.generate(asked, reset=True)["cached"] == [896, 896], 60)
        read = engine.generate(asked, reset=True, logits=True)
        wanted = engine.generate(asked, salt="computed again", logits=True)
    assert first["tokens"][1:] == wanted["tokens"]
    assert_same(read, wanted, 1e-3)


@pytest.mark.long
@pytest.mark.parametrize(("model", "prefill_ranks"), [("llama", 1), ("gemma3", 2)])
def test_disaggregated_prefill_and_decode(tmp_path, node, model, prefill_ranks):
    """The prefill engine dies partway through 50 requests, and the decode engine takes over."""
    asked = prompts(*range(101, 601, 10), seed=3)
    with Engine(tmp_path, model=model) as alone:
        wanted = alone.generate(asked)["tokens"]
    options = {"model": model, "role": "kv_producer", "tensor_parallel_size": prefill_ranks}
    with (
        Engine(tmp_path, node.address, **options) as prefill,
        Engine(tmp_path, node.address, model=model, role="kv_consumer") as decode,
    ):
        for number, prompt in enumerate(asked):
            if number < 25:
                prefill.generate([prompt], tokens=1)
                prefill.settle()
            else:
                prefill.close(kill=True)
            answer = decode.generate([prompt])
            assert answer["tokens"] == [wanted[number]]
            assert answer["cached"] == [len(prompt) // BLOCK * BLOCK if number < 25 else 0]
