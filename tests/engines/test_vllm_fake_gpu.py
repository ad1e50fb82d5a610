"""Tests the vLLM connector on the fake GPU.

The tests use either vLLM's CUDA startup code (vllm_gpu_rig.py) or a real CPU engine.
"""

import functools
from contextlib import ExitStack

import pytest
from gpu import built_driver
from nodes import NodeProcess
from vllm_engine import MIB, NEEDS_VLLM, Engine, assert_same, prompts, running_rig

pytestmark = NEEDS_VLLM
LONG = pytest.mark.long


@pytest.fixture(scope="module")
def fake(tmp_path_factory):
    return {"FAKE_CUDA": str(built_driver(tmp_path_factory.getbasetemp()))}


@pytest.fixture(scope="module")
def rig_of(tmp_path_factory, fake):
    with ExitStack() as stack:

        @functools.cache
        def start(gpu):
            folder = tmp_path_factory.mktemp("rig")
            return stack.enter_context(running_rig(folder, "vllm_gpu_rig.py", RIG_GPU=gpu, **fake))

        yield start


@pytest.mark.parametrize(
    ("gpu", "name", "backend", "by_kernel"),
    [
        ("H100", "Qwen3", "FLASH_ATTN", True),
        ("H100", "DeepSeek-V3", "FLASH_ATTN_MLA", False),
        ("B200", "Qwen3", "FLASHINFER", True),
        ("B200", "Qwen3.5", "FLASHINFER", True),
        pytest.param("B200", "DeepSeek-V3", "FLASHINFER_MLA", False, marks=LONG),
        pytest.param("B200", "gpt-oss", "FLASHINFER", True, marks=LONG),
        pytest.param("H100", "gpt-oss", "FLASH_ATTN", True, marks=LONG),
        pytest.param("H100", "Qwen3.5", "FLASH_ATTN", True, marks=LONG),
    ],
)
def test_vllms_own_pages_go_to_a_pinned_pool_and_back(rig_of, node, gpu, name, backend, by_kernel):
    found = rig_of(gpu)("round_trip", name, node.address)
    assert (found["faults"], found["blocks"], found["backend"]) == ("", 2, backend)
    assert found["tokens"] == 64 or name == "Qwen3.5"
    assert (found["launches"] > 0) == by_kernel
    assert found["direct bytes"] > 0
    assert (found["pinned"], found["access"]) == (256 * MIB, "IN_PROCESS")
    assert found["cache bytes"] == pytest.approx(8 << 30, rel=0.01)


def test_the_start_pins_a_clusters_nodes_on_its_host(rig_of, cluster):
    assert rig_of("H100")("round_trip", "Qwen3", cluster.master.address)["pinned"] == 256 * MIB


@pytest.mark.parametrize(
    ("polls", "passes", "steps"),
    [
        (True, True, [1]),
        # Without polling, the count depends on whether the copy ends before the next launch.
        (False, False, [4, 5]),
        pytest.param(True, False, [3], marks=LONG),
        pytest.param(False, True, [2, 3], marks=LONG),
    ],
)
def test_a_hit_waits_only_for_the_step_in_which_it_is_copied(rig_of, node, polls, passes, steps):
    assert rig_of("H100")("steps_of_a_hit", "Qwen3", node.address, polls, passes) in steps


def test_a_load_begins_while_the_batch_is_full(rig_of, node):
    assert rig_of("H100")("loads_beside_a_full_batch", "Qwen3", node.address)


def test_a_late_drafter_meets_a_load_only_if_vllm_breaks_its_promise(rig_of, node):
    faults = functools.partial(rig_of("H100"), "faults_with_a_late_drafter", "Qwen3", node.address)
    assert faults("0.36.0", True) == ""
    assert faults("0.32.0", False) == ""
    assert "while another may still be at it" in faults("0.36.0", False)


def test_an_engine_with_late_steps_on_a_nearly_full_gpu_gives_a_cold_runs_logits(tmp_path, fake):
    options = {"environment": fake, "prepare": "use_the_fake_gpu", "disable_log_stats": False}
    asked = prompts(300)
    with (
        NodeProcess(tmp_path, dram=256 * MIB) as node,
        Engine(tmp_path, node.address, block_size=64, **options) as engine,
    ):
        observed = functools.partial(engine.check, module="vllm_on_fake_gpu", function="observed")
        started = observed()
        cold = engine.generate(asked, logits=True)
        engine.settle()
        warm = engine.generate(asked, logits=True, reset=True)
        ended, metrics = observed(), engine.metrics()
        assert "of the pool's 256 MiB are pinned" in engine.log()
    assert (cold["cached"], warm["cached"]) == ([0], [256])
    assert_same(warm, cold)
    assert started["faults"] == ended["faults"] == ""
    assert ended["direct bytes"] == metrics["saved_bytes"] + metrics["loaded_bytes"] > 0
    # GPU memory use stays constant, because all host memory was page-locked at startup.
    assert started["free"] == ended["free"] == 254 * MIB
    assert 0 < metrics["pinned_bytes"] < metrics["mapped_bytes"] == 256 * MIB
    assert metrics["pin_gpu_bytes"] == 8 * MIB
