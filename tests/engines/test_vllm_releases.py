"""The connector and the tier fail closed on a vLLM that they do not know.

Run this file first on a new release: it names the settings and the guards that have changed.
"""

import re
from functools import partial
from pathlib import Path

import pytest
from engine_routes import assert_classified
from page_writers import Source
from vllm_engine import (
    HAS_TIER,
    NEEDS_VLLM,
    PYTHON,
    RELEASE,
    Engine,
    EngineFailed,
    assert_same,
    logits_differ_by,
    prompts,
)

from kvstore.integrations.vllm.identity import settings, variables

pytestmark = NEEDS_VLLM
ADVICE = r"; install vLLM 0\.3[12] to 0\.36, or a kvstore that is tested with yours"


def start(python, role, **more):
    """Starts the connector or tier for `role`. Returns its error message, or "" on success."""
    folder = python.make(model="llama")
    return python.check(function="start_adapter", folder=folder, role=role, **more)


def test_every_setting_of_this_release_is_classified(tmp_path):
    with Engine(tmp_path, model=None) as python:
        assert python.check(function="unlisted_settings") == []


def test_a_setting_that_an_indexer_or_kv_writer_reads_separates_or_has_a_reason():
    (package,) = Path(PYTHON).parents[1].glob("lib/*/site-packages/vllm")
    found = Source(package).words()
    assert "VLLM_SPARSE_INDEXER_MAX_LOGITS_MB" in found["indexer"]
    assert "reshape_and_cache_flash" in found["writer"]
    read = found["indexer"] | found["writer"]
    lists = [f"{each.inert} {each.tested} {each.reasoned}" for each in settings.SETTINGS.values()]
    shared = variables.NEUTRAL.union(" ".join(lists).split())
    shared -= {*" ".join(settings.READ_BY_WRITERS.values()).split()}
    assert {name: read[name] for name in shared & read.keys()} == {}


def test_a_made_up_setting_or_version_gets_another_namespace(tmp_path):
    engines = [{}, {"made_up": 0}, {"made_up": 1}, {"made_up": 2}]
    engines += [{"version": "0.98.0"}, {"version": "0.99.0"}]
    with Engine(tmp_path, model=None) as python:
        folder = python.make(model="llama")
        usual, *others = python.check(function="fingerprints", folder=folder, engines=engines)
        assert "the same CacheConfig.made_up share" in python.log()
    assert others[0] == usual
    assert len(set(others)) == len(others)


def test_weights_that_may_come_from_elsewhere_are_shared_only_under_a_name(tmp_path):
    names = ("ipc_cache", "model_share", "modelexpress", "tensorizer", "npcache", "of_a_plugin")
    unknown = [{"load_format": name} for name in names]
    unknown.append({"load_format": "sharded_state", "loader": {"pattern": "tuned/{rank}-{part}"}})
    unknown.append({"load_format": "safetensors", "replaced_by_a_plugin": True})
    known = [{}, {"load_format": "safetensors"}, {"loader": {"num_threads": 2}}]
    with Engine(tmp_path, model=None) as python:
        check = partial(python.check, function="fingerprints", folder=python.make(model="llama"))
        assert len(set(check(engines=known))) == 1
        assert "shares no KV" not in python.log()
        assert len(set(check(engines=[{}, *unknown, *unknown]))) == 1 + 2 * len(unknown)
        assert 'Until the option "weights" names them, this engine shares no KV' in python.log()
        assert len(set(check(engines=[each | {"weights": "7"} for each in [{}, *unknown]]))) == 1


@pytest.mark.parametrize(
    ("role", "guard"),
    [
        ("SCHEDULER", "CALL_WORKERS"),
        ("SCHEDULER", "SHARE_REQUEST"),
        ("WORKER", "PAUSE_WORKER"),
        ("WORKER", "update_requests"),
        ("WORKER", "LOAD_ADAPTER"),
        ("WORKER", "EXECUTE_MODEL"),
        pytest.param("TIER", "BIND_OFFLOADING", marks=HAS_TIER),
        pytest.param("TIER", "MATCH_OFFLOADING", marks=HAS_TIER),
        pytest.param("TIER", "RESET_OFFLOADING", marks=HAS_TIER),
    ],
)
def test_a_vllm_that_lacks_a_guard_is_refused_by_its_name(tmp_path, role, guard):
    with Engine(tmp_path, model=None) as python:
        name = python.check(function="take_away", guard=guard)
        refusal = start(python, role, lora=True)
    assert re.fullmatch(rf"Kvstore\w+ cannot run on vLLM 0\.{RELEASE}.*{name}.*{ADVICE}", refusal)


def test_a_vllm_that_lacks_a_nicety_gets_a_warning(tmp_path):
    with Engine(tmp_path, model=None) as python:
        python.check(function="take_away", guard="SET_WEIGHT_VERSION")
        assert start(python, "SCHEDULER") == ""
        assert "set_weight_version" in python.log()


@pytest.mark.parametrize("role", ["SCHEDULER", "TIER"])
def test_release_0_30_is_refused(tmp_path, role):
    with Engine(tmp_path, model=None) as python:
        python.check(function="pretend_version", version="0.30.0")
        assert re.search(rf"vLLM 0\.30\.0, which is too old{ADVICE}", start(python, role))


def test_extra_keys_without_tags_are_refused(tmp_path):
    """Without tags, the connector could not put a LoRA adapter's digest into the keys."""
    with Engine(tmp_path, model=None) as python:
        python.check(function="drop_tags")
        assert "has no tag 'lora'" in start(python, "SCHEDULER")


def test_a_newer_release_starts_with_a_warning(tmp_path):
    with Engine(tmp_path, model=None) as python:
        python.check(function="pretend_version", version=f"0.{RELEASE}.1.dev3")
        assert start(python, "SCHEDULER") == ""
        assert "its blocks get a namespace of their own" in python.log()


def test_the_plugin_never_breaks_a_vllm(tmp_path):
    with Engine(tmp_path, model=None) as python:
        python.check(function="register_without_a_factory")
        assert "KvstoreConnector could not be registered" in python.log()


def test_a_handover_works_between_engines_that_differ_in_all_but_the_kv(tmp_path, node):
    (asked,) = prompts(300)
    first = {"role": "kv_producer", "seed": 1, "max_num_batched_tokens": 128, "max_model_len": 512}
    second = {"role": "kv_consumer", "seed": 2, "kv_cache_memory_bytes": 32 << 20}
    second |= {"prepare": "allow_async_scheduling", "async_scheduling": True, "max_num_seqs": 2}
    second |= {"data_parallel_rpc_port": 29551, "served_model_name": "other"}
    with Engine(tmp_path, node.address, **first) as prefill:
        params = prefill.hand_over(asked, {"do_remote_decode": True})
        cold = prefill.generate([asked], logits=True, reset=True)
    with Engine(tmp_path, node.address, disable_log_stats=False, **second) as decode:
        assert_same(decode.generate([asked], logits=True, params=params), cold)
        counts = decode.metrics(prefix="vllm:")
    assert (counts["external_prefix_cache_hits"], counts["kvstore_handovers_missed"]) == (288, 0)


def test_a_model_whose_prompt_attends_to_later_tokens_is_refused(tmp_path, node):
    """From vLLM 0.35 on, the layers' KV specs no longer show that attention is non-causal."""
    with pytest.raises(EngineFailed, match=r"kvstore\.errors.*its attention is non-causal"):
        Engine(tmp_path, node.address, model="hrm", load_format="dummy", max_model_len=128)


@pytest.mark.skipif(RELEASE < 35, reason="this vLLM always applies an adapter's embeddings")
def test_an_engine_that_applies_an_adapters_embeddings_shares_with_none_that_does_not(
    tmp_path, node
):
    adapter = {"lora_name": "a", "lora_int_id": 1, "lora_path": str(tmp_path / "a")}
    engine = partial(Engine, tmp_path, node.address, enable_lora=True)
    how = {"prompts": prompts(300), "adapter": adapter, "logits": True}
    with engine() as without:
        without.train(folder=adapter["lora_path"], seed=1, embeddings=True)
        plain = without.generate(**how)
    with engine(enable_lora_embedding_modules=True) as applying:
        cold, warm = (applying.generate(**how, reset=True) for _ in range(2))
    assert (cold["cached"], warm["cached"]) == ([0], [288])
    assert logits_differ_by(cold, plain) > 1


@pytest.mark.skipif(RELEASE < 34, reason="this vLLM can load within a step")
def test_loads_within_a_step_fall_back_with_a_warning(tmp_path, node):
    with Engine(tmp_path, node.address, extra={"load": "sync", "layerwise": True}) as engine:
        cold, warm = (engine.generate(prompts(300), logits=True, reset=True) for _ in range(2))
        assert '"load": "sync" needs the V1 model runner' in engine.log()
    assert warm["cached"] == [288]
    assert_same(warm, cold)


@pytest.mark.skipif(RELEASE < 36, reason="this vLLM has every state in a block table")
def test_a_state_from_amid_a_prefill_is_fenced_and_saved(tmp_path, node):
    with Engine(tmp_path, node.address, model="granite", max_num_batched_tokens=128) as engine:
        engine.check(function="follow_checkpoints")
        cold, warm = (engine.generate(prompts(100), logits=True, reset=True) for _ in range(2))
        assert set(engine.check(function="fenced_checkpoints")) == {True}
    assert (cold["cached"], warm["cached"]) == ([0], [64])
    assert_same(warm, cold)


def test_the_conductor_has_classified_every_post_route():
    (folder,) = Path(PYTHON).parents[1].glob("lib/*/site-packages/vllm/entrypoints")
    assert_classified(folder)
