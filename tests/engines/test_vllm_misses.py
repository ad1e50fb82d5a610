"""What the store counts of real vLLM's requests, and the tier that vLLM is told."""

import pytest
from vllm_engine import NEEDS_VLLM, Engine, prompts

from kvstore.cli.explain import demand_at

pytestmark = [*NEEDS_VLLM, pytest.mark.long]


@pytest.mark.parametrize("model", ["llama", "gemma3"])
def test_hit_and_missed_tokens_add_up_to_the_prompts_whole_blocks(tmp_path, node, model):
    first, second = prompts(300, 200)
    with Engine(tmp_path, node.address, model=model, extra={"handover_s": 0.3}) as engine:
        params = engine.hand_over(first, {"do_remote_decode": True})
        engine.settle()
        assert engine.generate([first + second[:100]], reset=True)["cached"] == [288]
        engine.generate(
            [second], params=params | {"kvstore_tokens": 192}
        )  # It asks again and again.
    demand = demand_at(node.address, b"")
    assert demand.hit_tokens == {"dram": 288, "ssd": 0}
    assert demand.missed_tokens["not_stored"] == 288 + 96 + 192 == demand.tokens - 288
