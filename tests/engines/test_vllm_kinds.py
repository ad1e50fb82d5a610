"""Tests current model architectures and every kind of KV cache.

The tests run vLLM's scheduler on synthetic pages (vllm_rig.py), and real engines for the kinds that
a CPU can compute.
"""

import json
from functools import partial

import pytest
from nodes import NodeProcess
from vllm_engine import (
    NEEDS_VLLM,
    Engine,
    assert_same,
    logits_differ_by,
    prompts,
    running_rig,
)
from vllm_shapes import CASES

from kvstore.replay.model_files import ModelFiles
from kvstore.sim.model import model_bytes

pytestmark = NEEDS_VLLM
IN_CI = ("DeepSeek-V4", "DeepSeek-V4.1", "Kimi K3 as deployed", "Qwen3, DFlash", "made up")
# For these models the store keeps every sliding-window block, while vLLM's cache keeps only some.
LONGER = ("Gemma 4", "gpt-oss", "Inkling", "Step5")


@pytest.fixture(scope="module")
def rig(tmp_path_factory):
    with running_rig(tmp_path_factory.mktemp("rig"), "vllm_rig.py") as run:
        yield run


@pytest.fixture
def large_node(tmp_path):
    with NodeProcess(tmp_path, dram=1 << 30) as running:
        yield running


@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=[pytest.mark.long] * (name not in IN_CI)) for name in CASES]
)
def test_a_second_engine_hits_as_vllms_own_cache_and_every_page_is_right(rig, large_node, name):
    found = rig("hits", name, large_node.address)
    own, stored = found["own"], found["stored"]
    assert found["groups"] == CASES[name].groups.split()
    assert stored["first"] == 0 < own["second fork"] < own["same"]
    assert all(stored[each] >= own[each] for each in own) if name in LONGER else stored == own
    assert found["after loss"] < stored["same"]


def test_a_context_parallel_writer_shares_only_with_its_like(rig, large_node):
    same = CASES["DeepSeek-V3, DCP 2"].options
    readers = [
        {"block_size": 128},  # This reader's blocks have as many tokens as the writer's.
        same | {"cp_kv_cache_interleave_size": 64},
        same,
    ]
    assert rig("shared_with", "DeepSeek-V3, DCP 2", large_node.address, readers) == [0, 0, 1024]


@pytest.mark.parametrize(
    ("name", "options", "shares"),
    [
        ("Qwen3", {}, True),
        ("Qwen3", {"kv_cache_dtype": "fp8"}, False),
        ("Qwen3, nvfp4", {}, False),
        *(pytest.param(x, {}, True, marks=pytest.mark.long) for x in ("DeepSeek-V3", "Qwen3.5")),
        *(
            pytest.param(name, {}, False, marks=pytest.mark.long)
            for name in ("MiniMax-M3", "DeepSeek-V3.2", "made up")
        ),
    ],
)
def test_only_coded_pages_are_kept_apart_between_gpus(rig, large_node, name, options, shares):
    """The rig stays on a B200, so the backends and layouts are equal, and only the GPU differs."""
    other, same = rig("shared_between_gpus", name, large_node.address, options)
    assert same > 0
    assert other == same * shares


def test_a_batch_invariant_engine_gets_no_hits_that_could_change_its_answers(rig, large_node):
    def hit(name, backend):
        variables, options = {"VLLM_BATCH_INVARIANT": "1"}, {"attention_backend": backend}
        return rig("own_hit", name, large_node.address, variables, options)

    assert [hit("DeepSeek-V3", "TRITON_MLA"), hit("Qwen3", "TRITON_ATTN")] == [0, 1024]


def test_plan_counts_the_bytes_that_eight_ranks_store_of_four_heads(rig, large_node, tmp_path):
    (tmp_path / "config.json").write_text(json.dumps(CASES["Qwen3"].shape))
    planned = model_bytes(ModelFiles(str(tmp_path))).token_bytes
    assert rig("saved_bytes", "Qwen3", large_node.address, 512) == 512 * planned


def test_a_made_up_kind_gives_a_cold_runs_logits(tmp_path, node):
    engine, asked = partial(Engine, tmp_path, node.address, prepare="make_up_a_kind"), prompts(300)
    with engine() as writer:
        cold = writer.generate(asked, logits=True)
        writer.settle()
    with engine() as reader:
        warm = reader.generate(asked, logits=True)
        assert (
            "opaque pages under vLLM's rule for AttentionSpec under MadeUpManager" in reader.log()
        )
    assert (cold["cached"], warm["cached"]) == ([0], [288])
    assert_same(warm, cold)


def test_a_hit_ends_inside_a_block_as_in_vllms_own_cache(tmp_path, node):
    options = {"model": "qwen3-next", "block_size": 128, "prefix_match_unit": 32}
    engine, (asked, more) = partial(Engine, tmp_path, node.address, **options), prompts(500, 50)
    with engine() as writer:
        params = writer.hand_over(asked, {"do_remote_decode": True})
        own = [writer.generate([each], logits=True) for each in (asked, asked + more)]
        writer.settle()
        salted = writer.generate([asked], logits=True, salt="another")
    with engine(disable_log_stats=False) as reader:
        handed = reader.generate([asked], logits=True, params=params)
        counts = reader.metrics(prefix="vllm:")
        longer = reader.generate([asked + more[:10]], tokens=1, reset=True)
        other = reader.generate([[*asked[:470], *more]], tokens=1, reset=True)
        limited = reader.generate([asked], tokens=1, reset=True, params={"max_load_tokens": 479})
    assert params["kvstore_tokens"] == counts["external_prefix_cache_hits"] == 480
    assert counts["kvstore_handovers_missed"] == 0
    assert [each["cached"] for each in (*own, longer)] == [[480]] * 3
    assert [each["cached"] for each in (salted, other, limited)] == [[0], [384], [384]]
    assert_same(handed, own[0])
    # The bound is loose because a cold run in bfloat16 rounds differently.
    assert logits_differ_by(handed, salted) < 1


def test_a_page_that_grows_is_saved_as_it_was_and_not_beyond_a_limit(tmp_path, node):
    options = {"model": "qwen3-next", "block_size": 128, "prefix_match_unit": 32}
    asked, secret = prompts(500, 500)
    with Engine(tmp_path, node.address, extra={"transport": "tcp"}, **options) as engine:
        engine.tamper(fault="change_growing_page", target=node.pid)
        cold = engine.generate([asked], logits=True)
        engine.generate([secret], params={"max_offload_tokens": 480})
        engine.settle()
        warm, limited = (engine.generate([x], logits=True, reset=True) for x in (asked, secret))
        assert "a growing page was changed" in engine.log()
    assert warm["cached"] == [480]
    assert limited["cached"][0] <= 384
    assert logits_differ_by(warm, cold) < 1
