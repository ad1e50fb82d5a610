"""Tests that replicas of a training run share KV after an update, but only for equal weights."""

import pytest
from vllm_engine import NEEDS_VLLM, Engine, assert_same, logits_differ_by, prompts, usage
from vllm_models import IMAGE

pytestmark = [*NEEDS_VLLM, pytest.mark.long]
RUN = {"extra": {"run": "grpo-7", "handover_s": 3600}, "max_num_batched_tokens": 128}
NEW = {"model": "llama-tuned", "version": "2"}


def cold_answers(folder, model, asked):
    with Engine(folder, model=model) as engine:
        return [engine.generate([prompt], logits=True, reset=True) for prompt in asked]


def assert_hit(engine, prompt, cached, cold):
    answer = engine.generate([prompt], logits=True, reset=True)
    engine.settle()
    assert answer["cached"] == [cached]
    assert_same(answer, cold, 1e-3)


def test_replicas_share_after_the_same_update_and_not_with_one_that_is_behind(tmp_path, node):
    asked = prompts(300, 300, 300)
    old, new = (cold_answers(tmp_path, model, asked) for model in ("llama", "llama-tuned"))
    assert logits_differ_by(old[0], new[0]) > 2
    with (
        Engine(tmp_path, node.address, **RUN) as first,
        Engine(tmp_path, node.address, **RUN) as second,
    ):
        for engine, cached in ((first, 0), (second, 288)):
            engine.update(model="llama", version="1")
            assert_hit(engine, asked[0], cached, old[0])

        first.update(**NEW)
        assert_hit(first, asked[0], 0, new[0])
        assert_hit(first, asked[1], 0, new[1])
        assert_hit(second, asked[1], 0, old[1])
        params = first.hand_over(asked[2], {"do_remote_decode": True})
        first.settle()
        assert second.generate([asked[2]], params=params)["cached"] == [0]
        assert "different namespaces or weight versions" in second.log()

        second.update(model="llama-tuned")
        assert_hit(second, asked[0], 0, new[0])
        second.llm(call="update_weight_version", new_version="2")
        for prompt, cold in zip(asked, new, strict=True):
            assert_hit(second, prompt, 288, cold)
        theirs = second.hand_over(asked[2], {"do_remote_decode": True})
        assert theirs["kvstore_namespace"] == params["kvstore_namespace"] != ""


@pytest.mark.ci
def test_kv_from_across_or_before_an_update_is_stored_under_no_version(tmp_path, node):
    across, before = asked = prompts(500, 300)
    old, new = (cold_answers(tmp_path, model, asked) for model in ("llama", "llama-tuned"))
    with (
        Engine(tmp_path, node.address, **RUN) as first,
        Engine(tmp_path, node.address, **RUN) as second,
    ):
        for engine in (first, second):
            engine.update(model="llama", version="1")
        first.generate([before[:200]])
        first.update_at(tokens=128, **NEW)
        params = first.hand_over(across, {"do_remote_decode": True})
        assert params["kvstore_trouble"] == "its weights have changed during the request"
        # vLLM's own cache is not reset, so it answers with KV of the old weights.
        assert first.generate([across, before])["cached"] == [480, 192]
        first.settle()
        assert usage(node).commits == (192 + 128) // 32

        assert_hit(second, across, 128, old[0])
        second.update(**NEW)
        for prompt, cold in zip(asked, new, strict=True):
            assert_hit(second, prompt, 0, cold)
            assert_hit(first, prompt, len(prompt) // 32 * 32, cold)


def test_an_image_that_the_old_weights_have_encoded_is_not_stored_under_the_new(tmp_path, node):
    before, after = prompts(70, 100)
    asked = [[*before, IMAGE, *after]]  # The prompt expands to 234 tokens.
    options = {"model": "llava", "skip_tokenizer_init": False, "extra": {"run": "a"}}
    with Engine(tmp_path, node.address, **options) as engine:
        engine.generate(asked, image=1)
        engine.llm(call="update_weight_version", new_version="2")
        for _ in range(2):
            assert engine.generate(asked, image=1, reset=True)["cached"] == [0]
        engine.llm(call="sleep")
        engine.llm(call="wake_up")
        engine.llm(call="update_weight_version", new_version="2")
        for cached in (0, 224):
            assert engine.generate(asked, image=1, reset=True)["cached"] == [cached]


def test_a_reset_of_vllms_caches_ends_the_old_encoding_of_an_image_without_a_run(tmp_path, node):
    before, after = prompts(70, 100)

    def answer():
        given = engine.generate([[*before, IMAGE, *after]], image=1, reset=True, logits=True)
        engine.settle()
        return given

    with Engine(tmp_path, node.address, model="llava", skip_tokenizer_init=False) as engine:
        answer()
        engine.update_encoder()
        stale = answer()  # vLLM's encoder cache supplies the old weights' output.
        engine.llm(call="llm_engine.reset_encoder_cache")  # Before 0.35, `LLM` lacks this method.
        cold, warm = answer(), answer()
        assert logits_differ_by(cold, stale) > 0.01
        assert (cold["cached"], warm["cached"]) == ([0], [224])
        assert_same(warm, cold, 1e-3)
