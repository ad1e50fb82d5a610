"""Tests the store's hit statistics for real vLLM requests, and the tier it reports to vLLM."""

import json
import random

import pytest
from command import run_process
from nodes import until
from vllm_engine import NEEDS_VLLM, Engine, prompts
from vllm_models import folder_of

from kvstore.cli.explain import demand_at

pytestmark = [*NEEDS_VLLM, pytest.mark.long]


@pytest.mark.parametrize("model", ["llama", "gemma3"])
def test_hit_and_missed_tokens_add_up_to_the_prompts_whole_blocks(tmp_path, node, model):
    first, second = prompts(300, 200)
    with Engine(tmp_path, node.address, model=model, extra={"handover_s": 0.3}) as engine:
        params = engine.hand_over(first, {"do_remote_decode": True})
        engine.settle()
        assert engine.generate([first + second[:100]], reset=True)["cached"] == [288]
        # The connector repeats its lookup while it waits for the handover.
        engine.generate([second], params=params | {"kvstore_tokens": 192})
    demand = demand_at(node.address, b"")
    assert demand.hit_tokens == {"dram": 288, "ssd": 0}
    assert demand.missed_tokens["not_stored"] == 288 + 96 + 192 == demand.tokens - 288


def test_the_three_shares_are_vllms_own_and_a_plan_predicts_them(tmp_path, node):
    draw, rows, cache_bytes = random.Random(0), [], 14 << 20
    (system,) = prompts(100)
    chats = [list(system) for _ in range(16)]
    options = {"kv_cache_memory_bytes": cache_bytes, "disable_log_stats": False}
    with Engine(tmp_path, node.address, **options) as engine:
        for turn in range(24):
            some = draw.sample(chats, 4)
            for chat, question in zip(some, prompts(50, 70, 90, 110, seed=turn + 1), strict=True):
                chat.extend(question)
                rows.append({"timestamp_s": 10 * turn, "token_ids": list(chat)})
            for chat, answer in zip(some, engine.generate(some)["tokens"], strict=True):
                chat.extend(answer)
        theirs, tokens = engine.tokens_by_source(), sum(len(row["token_ids"]) for row in rows)
        until(lambda: sum(demand_at(node.address, b"").prompt_tokens.values()) == tokens)
    ours = demand_at(node.address, b"").prompt_tokens
    (tmp_path / "log").write_text(json.dumps(rows))
    words = ["--model", folder_of("llama"), "--dtype", "float32", "--block-tokens", 32, "--json"]
    planned = run_process("plan", tmp_path / "log", "--engine-cache", cache_bytes, *words)
    share = json.loads(planned.stdout)["sizes"][-1]["store_share"]

    print(f"of {tokens} tokens: {ours} here, {theirs} in vLLM; planned: {share:.1%}")
    sources = ("external_kv_transfer", "local_cache_hit", "local_compute")
    assert min(ours.values()) > 0.1 * tokens
    assert [*ours.values()] == pytest.approx([theirs[of] for of in sources], abs=0.02 * tokens)
    assert share == pytest.approx(theirs["external_kv_transfer"] / tokens, abs=0.05)
