"""Tests the store as a secondary tier of real vLLM's offloading, with numpy doing the copies."""

import shutil

import pytest
from nodes import until
from vllm_engine import (
    HAS_TIER,
    NEEDS_VLLM,
    Engine,
    EngineFailed,
    assert_same,
    logits_differ_by,
    offloading,
    prompts,
    tier,
    usage,
)
from vllm_models import IMAGE

pytestmark = [*NEEDS_VLLM, HAS_TIER, pytest.mark.long]
MODELS = ["llama", "gemma3"]


def answer(engine, prompt, **more):
    """Generates with an empty GPU cache, and waits until all chunks have been saved."""
    given = engine.generate([prompt], logits=True, reset=True, **more)
    engine.settle()
    return given


def assert_hit(engine, prompt, cached, cold):
    warm = answer(engine, prompt)
    assert warm["cached"] == [cached]
    assert_same(warm, cold, 1e-3)


def reset(engine):
    assert engine.llm(call="reset_prefix_cache", reset_connector=True)


@pytest.mark.parametrize(
    ("model", "extra", "options", "hit"),
    [
        ("llama", {}, {}, 288),
        ("gemma3", {}, {}, 288),
        ("llama", {"blocks_per_chunk": 2}, {"tensor_parallel_size": 2}, 256),
        ("deepseek3", {}, {}, 288),
    ],
    ids=["llama", "gemma3", "two-ranks", "deepseek3"],
)
def test_a_fresh_engine_hits_with_a_cold_runs_logits(tmp_path, node, model, extra, options, hit):
    (long,) = prompts(490)
    options = options | offloading(tier(node.address), **extra) | {"model": model}
    with Engine(tmp_path, **options) as first:
        cold, cold_long = answer(first, long[:300]), answer(first, long, salt="cold")
    assert cold["cached"] == cold_long["cached"] == [0]
    with Engine(tmp_path, **options) as second:
        assert_hit(second, long[:300], hit, cold)
        assert_hit(second, long, hit, cold_long)
    # The third engine hits chunks that both earlier engines saved.
    with Engine(tmp_path, **options) as third:
        assert_hit(third, long, hit + 192, cold_long)


def test_other_weights_tenants_and_layouts_miss(tmp_path, node):
    (asked,) = prompts(300)
    usual = offloading(tier(node.address))
    for options in (
        usual,
        offloading(tier(node.address, model="llama")) | {"model": "llama-tuned"},
        offloading(tier(node.address, tenant="other")),
        # With TP 2, chunks have the same size and hashes but a different layout.
        usual | {"tensor_parallel_size": 2},
    ):
        with Engine(tmp_path, **options) as engine:
            assert answer(engine, asked)["cached"] == [0]
    assert usage(node).commits == 4 * 9


def test_an_edit_of_the_processor_costs_only_the_prompts_with_media(tmp_path, node):
    (text,) = prompts(170)
    asked = [*text[:70], IMAGE, *text[70:]]
    with Engine(tmp_path, model=None) as python:
        folder = shutil.copytree(python.make(model="llava"), tmp_path / "llava")
    options = offloading(tier(node.address, fixed_weights=True))
    options |= {"model": str(folder), "skip_tokenizer_init": False}
    with Engine(tmp_path, **options) as first:
        of_text, old = answer(first, text), answer(first, asked, image=1)
    config = folder / "processor_config.json"
    config.write_text(config.read_text().replace('"do_normalize": true', '"do_normalize": false'))
    with Engine(tmp_path, **options) as second:
        new = answer(second, asked, image=1)
        assert logits_differ_by(old, new) > 0.01
        reset(second)
        assert_hit(second, text, 160, of_text)
        warm = answer(second, asked, image=1)
        assert warm["cached"] == [224]
        assert_same(warm, new, 1e-3)


@pytest.mark.parametrize("model", MODELS)
def test_a_node_that_stops_during_a_load_is_a_miss(tmp_path, node, model):
    (asked,) = prompts(300)
    options = offloading(tier(node.address, fixed_weights=True, timeout_s=2))
    for kill in (False, True):
        with Engine(tmp_path, model=model, **options) as engine:
            cold = answer(engine, asked, salt=str(kill))
            reset(engine)
            engine.stop_node_in_tier_load(pid=node.pid, kill=kill)
            again = answer(engine, asked, salt=str(kill))
            assert "blocks were not loaded" in engine.log()
            if not kill:
                node.resume()
        assert again["cached"] == [0]
        assert_same(again, cold)


@pytest.mark.ci
def test_a_prefix_that_the_store_has_lost_is_saved_again(tmp_path, node):
    (chat,) = prompts(500)
    with Engine(tmp_path, **offloading(tier(node.address, fixed_weights=True))) as engine:
        cold = answer(engine, chat, salt="cold")
        answer(engine, chat[:200])
        node.restart()
        until(lambda: answer(engine, chat[:400]) and usage(node).commits == 12, 60)
        reset(engine)
        assert_hit(engine, chat, 384, cold)


def test_a_requests_limits_hold(tmp_path, node):
    (asked,) = prompts(300)
    with Engine(tmp_path, **offloading(tier(node.address, fixed_weights=True))) as engine:
        answer(engine, asked, params={"max_offload_tokens": 100})
        assert usage(node).commits == 3
        reset(engine)
        assert answer(engine, asked, params={"max_load_tokens": 64})["cached"] == [64]


@pytest.mark.ci
def test_keys_change_with_the_weights_and_old_kv_is_never_saved_under_new_ones(tmp_path, node):
    across, before = prompts(500, 300)
    with Engine(tmp_path, model="llama-tuned") as tuned:
        new = [tuned.generate([each], logits=True, reset=True) for each in (across, before)]
    options = offloading(tier(node.address, run="a")) | {"max_num_batched_tokens": 128}
    with Engine(tmp_path, **options) as first, Engine(tmp_path, **options) as second:
        answer(first, before[:200])
        first.update_at(tokens=256, model="llama-tuned", version="2")
        answer(first, across)
        stale = answer(first, before)  # vLLM's CPU tier has KV of the old weights.
        assert (stale["cached"], logits_differ_by(stale, new[1]) > 0.1) == ([192], True)
        assert "nothing is saved until reset_prefix_cache" in first.log()

        second.update(model="llama-tuned")
        assert_hit(second, before, 0, new[1])
        for engine, hits in ((second, (0, 0)), (first, (480, 288))):
            reset(engine)
            engine.llm(call="update_weight_version", new_version="2")
            for prompt, cached, cold in zip((across, before), hits, new, strict=True):
                assert_hit(engine, prompt, cached, cold)


@pytest.mark.parametrize(
    ("given", "options", "words"),
    [
        ({}, {"enable_lora": True}, "LoRA adapter by its name.*use KvstoreConnector"),
        ({"dram": "1GiB"}, {}, "has dram; known: address"),
        ({"address": "host:port"}, {}, "is no address"),
    ],
    ids=["lora", "option", "address"],
)
def test_what_cannot_work_is_refused_at_the_start(tmp_path, node, given, options, words):
    with pytest.raises(EngineFailed, match=f"kvstore.errors.*{words}"):
        Engine(tmp_path, **offloading(tier(node.address) | given), **options)


def test_several_hosts_and_weak_hashes_are_refused(tmp_path):
    with Engine(tmp_path, model=None) as python:
        assert python.check(function="tier_refusal") == ""
        assert "several hosts" in python.check(function="tier_refusal", hosts=2)
        assert "several hosts" in python.check(function="tier_refusal", ray=True)
        assert "collide" in python.check(function="tier_refusal", hashes="xxhash")


def test_a_session_saves_no_later_image_that_the_old_weights_may_have_encoded(tmp_path):
    with Engine(tmp_path, model=None) as python:
        assert python.check(function="tier_saves_of_a_session", encoder_cached=False) == [1, 2]
        assert python.check(function="tier_saves_of_a_session", encoder_cached=True) == [1, 1]


def test_chunks_are_saved_as_chains_behind_their_prefix(tmp_path):
    """A chunk spans two 16-token hashes. The last key is a partial chunk at the end of the
    prompt.
    """
    with Engine(tmp_path, model=None) as python:
        full, window = (
            python.check(function="tier_chains", ends=[192, 96, 208, 128], window=window)
            for window in (None, 2)
        )
    assert window == [[[96, 128], 2], [[192], 1], [[208], 1]]
    assert full == [
        [[32, 64, 96, 128], 2],
        [[32, 64, 96, 128, 160, 192], 1],
        [[32, 64, 96, 128, 160, 192, 208], 1],
    ]


def test_a_request_chooses_the_tier_by_its_locality(tmp_path, node):
    (prompt,), options = prompts(300), offloading(tier(node.address, locality="REMOTE"))
    for wanted, cached in (("REMOTE", 0), ("LOCAL", 0), ("REMOTE", 288)):
        with Engine(tmp_path, **options) as engine:
            params = {"kv_load_tiers": [{"locality": wanted}]}
            assert answer(engine, prompt, params=params)["cached"] == [cached]
