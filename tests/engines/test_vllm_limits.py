"""Tests `max_load_tokens` and `max_offload_tokens` of a request, on real vLLM."""

import pytest
from vllm_engine import NEEDS_VLLM, Engine, assert_same, prompts, usage

pytestmark = [*NEEDS_VLLM, pytest.mark.long]


@pytest.mark.parametrize(("model", "groups"), [("llama", 1), ("gemma3", 3)])
def test_a_request_loads_and_saves_no_more_than_its_limits(tmp_path, node, model, groups):
    asked = prompts(300)
    with Engine(tmp_path, node.address, model=model) as engine:
        cold = engine.generate(asked, logits=True, params={"max_offload_tokens": 0})

        def cached_and_stored(**params):
            answer = engine.generate(asked, logits=True, reset=True, params=params)
            assert_same(answer, cold)
            engine.settle()
            return answer["cached"][0], usage(node).commits / groups * 32

        assert cached_and_stored(max_offload_tokens="all") == (0, 0)
        assert "max_offload_tokens of request" in engine.log()
        assert cached_and_stored(max_offload_tokens=100) == (0, 96)
        assert cached_and_stored(max_load_tokens=0) == (0, 288)
        assert cached_and_stored(max_load_tokens=170) == (160, 288)
        assert cached_and_stored(max_offload_tokens=0) == (288, 288)

        # The limit counts only tokens beyond the hit in vLLM's own cache.
        engine.generate([asked[0][:100]], reset=True)
        assert engine.generate(asked, params={"max_load_tokens": 64})["cached"] == [96 + 64]


def test_a_snapshot_beyond_the_limit_is_not_saved(tmp_path, node):
    with Engine(tmp_path, node.address, model="granite") as engine:
        engine.generate(prompts(300), params={"max_offload_tokens": 0})
    assert usage(node).commits == 0


def test_a_handover_keeps_the_limits_and_waits_for_nothing_beyond_them(tmp_path, node):
    first, second = prompts(300, 300)
    with Engine(tmp_path, node.address, extra={"handover_s": 3600}) as engine:
        params = engine.hand_over(first, {"do_remote_decode": True, "max_offload_tokens": 64})
        assert (params["kvstore_tokens"], params["max_offload_tokens"]) == (64, 64)
        never_saved = params | {"kvstore_tokens": 288, "max_load_tokens": 0}
        assert engine.generate([second], params=never_saved)["cached"] == [0]
        assert "computed again" not in engine.log()
    assert usage(node).commits == 2 + 2
