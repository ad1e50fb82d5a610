"""Tests for each kind of KV that a fresh vLLM engine hits the store and matches a cold run."""

from dataclasses import dataclass, field

import pytest
from nodes import NodeProcess, until
from vllm_engine import NEEDS_VLLM, RELEASE, Engine, assert_same, logits_differ_by, prompts, usage

pytestmark = NEEDS_VLLM
# Rounding in bfloat16 shifts logits by tenths, whereas wrong KV shifts them by about 4.
BFLOAT16_ATOL = 1.0


@dataclass
class Kind:
    """A model's expected cached tokens per scenario. `pages` is a cache size that fits 3
    requests.
    """

    model: str
    same: int = 288  # The same 300-token prompt is sent again.
    whole: int = 224  # The prompt is cut to 256 tokens, a whole number of blocks.
    fork: int = 192  # The prompt diverges after 200 tokens.
    second_turn: int = 256  # The first turn had 200 prompt tokens and 70 output tokens.
    pages: int = 0
    bfloat16: bool = False
    options: dict = field(default_factory=dict)


# Recurrent models save one state snapshot per prompt, at its last 64-token block boundary.
STATE = {"same": 256, "whole": 0, "fork": 0, "second_turn": 192}
if RELEASE >= 36:  # From vLLM 0.36 on, forks and answers also leave snapshots.
    STATE |= {"whole": 192, "second_turn": 256}
KINDS = {
    "llama": Kind("llama", whole=256, pages=31),
    "mistral": Kind("mistral", pages=15),
    "gemma3": Kind("gemma3", pages=49),
    "gpt-oss": Kind("gpt-oss", pages=40, bfloat16=True),
    "llama4": Kind("llama4", pages=60),
    "deepseek3": Kind("deepseek3", whole=256, pages=61),
    "qwen3-next": Kind("qwen3-next", **STATE, pages=31, bfloat16=True),
    "granite": Kind("granite", **STATE, pages=22),
    "gemma3-two-stages": Kind("gemma3", pages=49, options={"pipeline_parallel_size": 2}),
}


# CI skips these models, because similar ones and test_vllm_lora.py cover the same features.
LONG = ("mistral", "gpt-oss", "qwen3-next", "gemma3-two-stages")


@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=[pytest.mark.long] * (name in LONG)) for name in KINDS]
)
def test_a_fresh_engine_hits_and_computes_as_a_cold_one(tmp_path, node, name):
    kind = KINDS[name]
    options = {"model": kind.model, "max_num_seqs": 8, "max_model_len": 384, **kind.options}
    base, other, turn, reply = prompts(300, 100, 200, 40)
    crowd = prompts(*range(230, 310, 10), seed=1)
    with Engine(tmp_path, node.address, **options) as writer:
        first = writer.generate([base], logits=True)
        (answer,) = writer.generate([turn], tokens=70)["tokens"]
        asked = {
            "whole": base[:256],
            "fork": base[:200] + other,
            "second_turn": turn + answer + reply,
        }
        cold = {case: writer.generate([asked[case]], logits=True, salt=case) for case in asked}
        asked["same"], cold["same"] = base, first
        cold_crowd = writer.generate(crowd, tokens=72, logits=16)
        writer.settle()
    assert not any(tokens for each in (*cold.values(), cold_crowd) for tokens in each["cached"])

    def check(warm, wanted, *, batched=False):
        if kind.bfloat16 and batched:
            assert logits_differ_by(warm, wanted) < BFLOAT16_ATOL
        else:
            assert_same(warm, wanted, BFLOAT16_ATOL if kind.bfloat16 else 1e-4)

    little = {"num_gpu_blocks_override": kind.pages, "disable_log_stats": False}
    with Engine(tmp_path, node.address, **options, **little) as reader:
        for case in ("same", "fork", "whole", "second_turn"):
            warm = reader.generate([asked[case]], logits=True, reset=True)
            assert (case, warm["cached"]) == (case, [getattr(kind, case)])
            check(warm, cold[case], batched=case == "second_turn")

        # The whole-block prompt has now been computed once, so every kind has a hit for it.
        warm = reader.generate([asked["whole"]], logits=True, reset=True)
        assert warm["cached"] == [kind.whole or 192]
        check(warm, cold["whole"])

        # Eight concurrent requests in a cache that fits three force vLLM to preempt.
        warm = reader.generate(crowd, tokens=72, logits=16, reset=True)
        assert warm["preemptions"] > 0
        assert min(warm["cached"]) >= 192
        check(warm, cold_crowd, batched=True)
        assert reader.metrics()["blocks_lost"] == 0

        reader.tamper(fault="kill_node", target=node.pid)
        check(reader.generate([base], logits=True, reset=True), first)
        assert not node.running()
        assert reader.metrics()["blocks_lost"] > 0

        # As a negative control, omitting one group's blocks must change the logits a lot.
        node.kill()
        node.start()
        until(lambda: reader.generate([base], reset=True)["cached"] == [kind.same], 60)
        reader.tamper(fault="leave_out_group", target=0)
        assert logits_differ_by(reader.generate([base], logits=True, reset=True), first) > 2


@pytest.mark.parametrize("model", ["llama", "gemma3", "deepseek3"])
def test_an_engine_of_another_tensor_parallel_size_reads_it(tmp_path, node, model):
    by_one, by_two = prompts(300, 300)
    with (
        Engine(tmp_path, node.address, model=model) as one,
        Engine(tmp_path, node.address, model=model, tensor_parallel_size=2) as two,
    ):
        stored = []
        for writer, reader, prompt in ((one, two, by_one), (two, one, by_two)):
            cold = writer.generate([prompt], logits=True, tokens=2)
            writer.settle()
            stored.append(usage(node).taken_bytes)
            warm = reader.generate([prompt], logits=True, tokens=2, reset=True)
            reader.settle()
            assert (cold["cached"], warm["cached"]) == ([0], [288])
            assert_same(warm, cold)
            assert usage(node).taken_bytes == stored[-1]  # A reader stores no copy of its own.
        assert stored[1] == 2 * stored[0]  # Two ranks store as many bytes as one.

        # When a chat alternates between the engines, one hit includes blocks of both TP sizes.
        longer = by_two + prompts(100, seed=1)[0]
        cold = one.generate([longer], logits=True, salt="cold")
        assert one.generate([longer], reset=True)["cached"] == [288]
        one.settle()
        for reader in (one, two):
            warm = reader.generate([longer], logits=True, reset=True)
            assert warm["cached"] == [400 if model == "deepseek3" else 384]
            assert_same(warm, cold)


def hit_ratio_of_chats(folder, dram, **options):
    """Interleaves ten five-turn chats on an engine that caches none of them itself.

    Returns the fraction of tokens loaded from the store, and the store's final size in bytes.
    """
    with (
        NodeProcess(folder, dram=dram) as node,
        Engine(folder, node.address, model="gemma3", **options) as engine,
    ):
        chats, cached, asked = [[] for _ in range(10)], 0, 0
        for turn in range(5):
            for chat, question in zip(chats, prompts(*[250] * 10, seed=turn), strict=True):
                chat.extend(question)
                answer = engine.generate([chat], tokens=6, reset=True)
                cached, asked = cached + answer["cached"][0], asked + len(chat)
                chat.extend(answer["tokens"][0])
        engine.settle()
        return cached / asked, usage(node).taken_bytes


@pytest.mark.long
def test_window_groups_get_more_hits_from_a_small_pool_than_one_full_group(tmp_path):
    best, written = hit_ratio_of_chats(tmp_path, 256 << 20)
    pool = written * 6 // 10
    groups, _ = hit_ratio_of_chats(tmp_path, pool)
    plain, _ = hit_ratio_of_chats(tmp_path, pool, disable_hybrid_kv_cache_manager=True)
    print(f"token hit ratio in {pool >> 20} MiB: {groups:.3f} with groups, {plain:.3f} without")
    print(f"in a pool that holds all {written >> 20} MiB: {best:.3f}")
    assert groups > plain
    assert groups > 0.9 * best
