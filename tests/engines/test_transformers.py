"""Tests the transformers prefix cache and its demo, in vLLM's Python environment."""

import json

import pytest
from peers import EXAMPLES, environment_with, output_of
from vllm_engine import NEEDS_VLLM, PYTHON, Engine

pytestmark = NEEDS_VLLM


def check(folder, function, **named):
    with Engine(folder, model=None) as process:
        process.check(module="transformers_checks", function=function, **named)


@pytest.mark.parametrize("name", ["llama", "mistral", "gemma3", "deepseek3"])
def test_hits_give_the_same_logits(tmp_path, name):
    check(tmp_path, "hits_give_the_same_logits", name=name)


@pytest.mark.parametrize(
    "function",
    [
        "bfloat16_comes_back_bit_for_bit",
        "nothing_deprecated_is_used",
        "a_stream_that_may_be_wrong_raises",
        "an_early_end_is_stored",
        "a_response_that_no_hook_saw_is_stored",
        "a_sound_model_that_no_hook_sees_keeps_its_hits",
        "a_surplus_step_costs_no_recomputation",
        "a_second_stage_that_skips_tokens_is_noticed",
        "a_second_stage_that_revises_the_first_is_noticed",
        "a_generate_that_knows_about_the_cache_keeps_its_hits",
        "a_wrapped_generate_stores_its_response",
        "a_model_that_delegates_to_its_language_model_keeps_its_hits",
        "built_in_models_with_unusual_caches_answer_rightly",
        pytest.param("a_compiled_model_gets_hits", marks=pytest.mark.long),
        pytest.param("a_wrapped_generate_compiles_nothing_more", marks=pytest.mark.long),
        pytest.param("a_compiled_generate_is_not_compiled_again", marks=pytest.mark.long),
        "patches_during_generate_take_effect",
        "threads_that_share_a_model_each_notice_a_revision",
        "other_weights_and_salts_miss",
        "a_models_own_arguments_are_in_the_keys",
        "a_models_own_generation_settings_are_in_the_keys",
        "token_types_of_plain_text_are_taken_and_are_in_the_keys",
        "a_model_that_remembers_its_last_call_is_refused",
        "what_keys_do_not_cover_is_refused",
    ],
)
def test_that(tmp_path, function):
    check(tmp_path, function)


def test_a_checkpoints_own_code_is_in_the_keys(tmp_path, node):
    check(tmp_path, "own_code_is_in_the_keys", address=node.address, root=str(tmp_path))


@pytest.mark.sample(one_in=1)
@pytest.mark.parametrize(
    "function",
    [
        "own_methods_get_hits_only_if_they_use_the_cache",
        "an_edit_that_offsets_a_fault_hides_nothing",
        "a_cut_or_extended_output_costs_no_hit_and_no_edit_hides_a_fault",
        "a_revision_that_the_output_hides_is_noticed",
        "runs_with_different_inputs_are_noticed",
    ],
)
def test_beside_a_stock_model(tmp_path, node, function):
    check(tmp_path, function, address=node.address)


@pytest.mark.parametrize("name", ["qwen2_5_vl", "qwen3_vl"])
def test_text_after_a_picture_has_its_own_positions(tmp_path, name):
    check(tmp_path, "text_after_a_picture_has_its_own_positions", name=name)


def test_a_cluster_is_shared_and_may_hang_or_die(tmp_path, cluster):
    where = {"address": cluster.master.address, "pids": [node.pid for node in cluster.nodes]}
    check(tmp_path, "a_cluster_is_shared_and_may_hang_or_die", **where)


@pytest.mark.long
def test_the_demo_asks_the_default_model(tmp_path):
    command = [PYTHON, "-m", "kvstore", "demo", "--model", "--json", "--prompt-tokens=200"]
    said = json.loads(output_of(*command, environment=environment_with(tmp_path)))
    rows = said["questions"]
    assert (said["model"], said["equal"]) == ("HuggingFaceTB/SmolLM2-135M-Instruct", True)
    assert [row["cached_tokens"] > 200 for row in rows] == [False, True, True, True]
    assert "green" in rows[1]["answer"]


@pytest.mark.long
@pytest.mark.peers
def test_the_example_finds_its_earlier_turns(tmp_path):
    example = EXAMPLES / "transformers" / "chat.py"
    lines = output_of(PYTHON, example, environment=environment_with(tmp_path)).splitlines()
    assert "Paris" in lines[0]
    assert [line.startswith("[0 of") for line in lines] == [True, False, False]
