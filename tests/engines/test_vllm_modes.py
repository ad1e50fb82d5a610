"""Tests that the store does not change vLLM's output in the modes that vLLM uses on a GPU.

The tests run on the CPU build, which has the same call order and scheduling.
"""

import shutil
from dataclasses import dataclass, field

import pytest
from nodes import until
from ports import free_port
from vllm_engine import (
    NEEDS_VLLM,
    OLD_VLLM,
    RELEASE,
    Engine,
    assert_same,
    logits_differ_by,
    needs_v2,
    prompts,
    usage,
)
from vllm_servers import Server, complete, metric

pytestmark = NEEDS_VLLM
ASYNC = {"prepare": "allow_async_scheduling", "async_scheduling": True}
V2 = {"v2": True, **ASYNC}  # These options are vLLM's default on a GPU.
NGRAM = {"method": "ngram", "prompt_lookup_min": 1, "prompt_lookup_max": 3}
EAGLE = {"method": "eagle", "model": "eagle"}
MTP = {"method": "mtp"}
# With EAGLE, a 200-token prompt hits this many tokens, as it does in vLLM's own cache.
EAGLE_HIT = 160 if RELEASE < 35 else 192
# With MTP, a 200-token prompt hits up to the token where vLLM takes its state snapshot.
MTP_HIT = 128 if RELEASE < 35 else 192
FP8 = {"dtype": "bfloat16", "kv_cache_dtype": "fp8", "kv_cache_memory_bytes": 1 << 20}
FP8 |= {"prepare": "fake_fp8_attention_without_avx512"}
BFLOAT16_ATOL = 1.0  # test_vllm_models.py explains this tolerance.


def drafting(method, tokens=1):
    return {"speculative_config": method | {"num_speculative_tokens": tokens}}


@dataclass
class Mode:
    """An engine configuration to test.

    `hit` is the expected number of cached tokens for a 200-token prompt. `pages` is a cache size
    that fits two requests, for the preemption test; 0 skips that test.
    """

    model: str
    options: dict = field(default_factory=dict)
    hit: int = 192
    pages: int = 0
    bfloat16: bool = False


MODES = {
    "llama-async": Mode("llama", ASYNC, pages=10),
    "gemma3-async": Mode("gemma3", ASYNC, pages=28),
    "llama-v2": Mode("llama", V2, pages=10),
    "gemma3-v2": Mode("gemma3", V2, pages=28),
    "eagle-async": Mode("llama", drafting(EAGLE) | ASYNC, hit=EAGLE_HIT, pages=10),
}
# Triton's interpreter cannot run the ngram kernel of later releases.
OLD_MODES = {"ngram": Mode("llama", drafting(NGRAM, 3), pages=10)}
LONG_MODES = {
    "eagle-v2": Mode("llama", drafting(EAGLE) | V2, hit=EAGLE_HIT, pages=10),
    "granite-async": Mode("granite", ASYNC, pages=14),
    "qwen3-next-async": Mode("qwen3-next", ASYNC, pages=18, bfloat16=True),
    "qwen3-next-v2": Mode("qwen3-next", V2, bfloat16=True),
    "qwen3-next-mtp": Mode(
        "qwen3-next-mtp", {"triton": True, **drafting(MTP)}, MTP_HIT, bfloat16=True
    ),
    "fp8": Mode("llama", FP8, pages=10, bfloat16=True),
}


@pytest.mark.parametrize(
    "name",
    [
        *MODES,
        *(pytest.param(name, marks=OLD_VLLM) for name in OLD_MODES),
        *(pytest.param(name, marks=pytest.mark.long) for name in LONG_MODES),
    ],
)
def test_an_engine_with_the_store_computes_as_one_without(tmp_path, node, name):
    mode = (MODES | OLD_MODES | LONG_MODES)[name]
    options = {"model": mode.model, "max_model_len": 256, "max_num_batched_tokens": 128}
    options |= {"max_num_batched_tokens": 64} if mode.model == "granite" else {}
    options |= mode.options
    base, other = prompts(200, 30)
    fork, crowd = base[:200] + other, prompts(124, 125, 126, 127, seed=1)
    # With a draft, vLLM gives either all logits or none.
    how = {"tokens": 3, "logits": "speculative_config" in options or 16, "reset": True}
    with Engine(tmp_path, **options) as plain:
        wanted = [plain.generate([prompt], **how) for prompt in (base, fork)]
        wanted_crowd = plain.generate(crowd, **how | {"tokens": 8}) if mode.pages else None

    def check(answer, plain_answer):
        if mode.bfloat16:
            assert logits_differ_by(answer, plain_answer) < BFLOAT16_ATOL
        else:
            assert_same(answer, plain_answer)
        return answer["cached"]

    options |= {"num_gpu_blocks_override": mode.pages} if mode.pages else {}
    with Engine(tmp_path, node.address, disable_log_stats=False, **options) as engine:
        assert engine.mode() == {
            "async": options.get("async_scheduling", False),
            "v2": options.get("v2", needs_v2(options)),
        }
        assert check(engine.generate([base], **how), wanted[0]) == [0]
        engine.settle()
        assert check(engine.generate([base], **how), wanted[0]) == [mode.hit]
        assert check(engine.generate([fork], **how), wanted[1]) == [mode.hit]

        # Four requests share a cache that fits two, so pages are reassigned during saves and loads.
        def preemptions(least_cached):
            engine.settle()
            answer = engine.generate(crowd, **how | {"tokens": 8})
            assert min(check(answer, wanted_crowd)) >= least_cached
            return answer["preemptions"]

        if mode.pages:
            cold = preemptions(least_cached=0)
            # Some models preempt only if the loads end close together, which may take a few rounds.
            assert any(preemptions(least_cached=64) or cold for _ in range(20))
        assert engine.metrics()["blocks_lost"] == 0

        # As a negative control, omitting one group's blocks must change the logits.
        engine.tamper(fault="leave_out_group", target=0)
        assert logits_differ_by(engine.generate([base], **how), wanted[0]) > BFLOAT16_ATOL
        engine.tamper(fault="kill_node", target=node.pid)
        check(engine.generate([base], **how), wanted[0])
        assert engine.metrics()["blocks_lost"] > 0


def test_a_draft_with_a_name_shares_from_any_path_unless_its_weights_differ(tmp_path, node):
    def cached(folder):
        options = drafting(EAGLE | {"model": str(folder)})
        with Engine(tmp_path, node.address, extra={"draft": "our draft"}, **options) as engine:
            return engine.generate(prompts(200))["cached"]

    with Engine(tmp_path, model=None) as maker:
        first, tuned = maker.make(model="eagle"), maker.make(model="eagle-tuned")
    elsewhere = shutil.copytree(first, tmp_path / "elsewhere")
    assert [cached(folder) for folder in (first, elsewhere, tuned)] == [[0], [EAGLE_HIT], [0]]


@pytest.mark.parametrize(
    ("name", "hits"),
    [
        ("eagle-async", {200: EAGLE_HIT, 224: 192}),
        pytest.param("qwen3-next-mtp", {200: MTP_HIT, 256: 192}, marks=pytest.mark.long),
    ],
)
def test_a_handover_with_a_draft_announces_what_will_be_loaded(tmp_path, node, name, hits):
    mode = (MODES | LONG_MODES)[name]
    options = {"model": mode.model, "max_model_len": 512, **mode.options}
    asked = prompts(*hits)
    with Engine(tmp_path, node.address, **options) as prefill:
        said = [prefill.hand_over(prompt, {"do_remote_decode": True}) for prompt in asked]
    assert [params["kvstore_tokens"] for params in said] == list(hits.values())
    with Engine(tmp_path, node.address, disable_log_stats=False, **options) as decode:
        for prompt, params in zip(asked, said, strict=True):
            decode.hand_over(prompt, params)
        counts = decode.metrics(prefix="vllm:")
    assert counts["external_prefix_cache_hits"] == sum(hits.values())
    assert (counts["kvstore_handovers"], counts["kvstore_handovers_missed"]) == (len(hits), 0)


@pytest.mark.long
def test_data_parallel_replicas_with_private_nodes_are_told_to_share_one(tmp_path):
    where = {"data_parallel_address": "127.0.0.1", "data_parallel_rpc_port": free_port()}
    server = Server(tmp_path, "llama", "", {}, data_parallel_size=2, **where)
    try:
        server.wait()
        until(lambda: "run `kvstore node --dram SIZE`, with 1GiB for each replica" in server.log())
    finally:
        server.kill()


@pytest.mark.long
def test_data_parallel_replicas_hit_each_others_blocks(tmp_path, node):
    where = {"data_parallel_address": "127.0.0.1", "data_parallel_rpc_port": free_port()}
    server = Server(tmp_path, "llama", node.address, {}, data_parallel_size=2, **where)
    try:
        server.wait()
        for writer, prompt in enumerate(prompts(300, 300)):
            cold = complete(server.url, prompt, rank=writer)
            until(lambda: usage(node).commits == 9 * (writer + 1), 60)  # noqa: B023 - used at once
            warm = complete(server.url, prompt, rank=1 - writer)
            assert warm["usage"]["prompt_tokens_details"]["cached_tokens"] == 288
            assert warm["tokens"] == cold["tokens"]
        for rank in (0, 1):
            loaded = rf'vllm:kvstore_loaded_bytes_total(?=[^ ]*engine="{rank}")'
            until(lambda loaded=loaded: metric(server.url, loaded) > 0)
    finally:
        server.kill()
