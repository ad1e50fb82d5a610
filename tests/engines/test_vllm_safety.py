"""Tests that the connector causes no wrong answers or engine crashes in risky situations.

The cases are weight updates, images, unusual KV formats, and models that cannot be cached.
"""

import json
import threading
from functools import partial

import pytest
from builders import write_private
from nodes import NodeProcess, until
from vllm_engine import (
    NEEDS_VLLM,
    OLD_VLLM,
    RELEASE,
    Engine,
    EngineFailed,
    assert_same,
    connector,
    logits_differ_by,
    prompts,
    usage,
)
from vllm_models import IMAGE

from kvstore.tokens import tenant_token

pytestmark = NEEDS_VLLM


def test_workers_that_change_their_configuration_keep_the_schedulers_namespace(tmp_path, node):
    """Building MiniMax-M2 adds a field to the model's configuration, in the workers only."""
    asked = prompts(300)
    with Engine(tmp_path, node.address, model="minimax-m2", tensor_parallel_size=2) as engine:
        cold = engine.generate(asked)
        warm = engine.generate(asked, reset=True)
    assert (cold["cached"], warm["cached"], warm["tokens"]) == ([0], [288], cold["tokens"])


def test_a_setting_that_the_workers_derive_is_part_of_the_namespace(tmp_path, node):
    """Llama 4's workers turn on temperature tuning if max_model_len is above 32,768."""
    asked, options = prompts(300), {"model": "llama4", "distributed_executor_backend": "mp"}
    with Engine(tmp_path, node.address, **options) as short:
        untuned = short.generate(asked, logits=True)
    roomy = {"max_model_len": 33000, "kv_cache_memory_bytes": 256 << 20}
    with Engine(tmp_path, node.address, **options, **roomy) as long:
        tuned = long.generate(asked, logits=True)
    assert tuned["cached"] == [0]
    assert logits_differ_by(tuned, untuned) > 0.01
    with Engine(tmp_path, node.address, model="llama4") as in_process:
        assert in_process.generate(asked)["cached"] == [288]


# ---- weights that change -------------------------------------------------------------------------


def test_new_weights_get_neither_the_old_kv_nor_the_old_keys(tmp_path, node):
    known, later = prompts(300, 300)
    with Engine(tmp_path, model="llama-tuned") as tuned:
        wanted, folder = tuned.generate([known], logits=True), tuned.make(model="llama-tuned")
    with Engine(tmp_path, node.address, extra={"run": "a"}) as engine:
        old = engine.generate([known], logits=True)
        assert logits_differ_by(old, wanted) > 2
        engine.llm(call="collective_rpc", method="reload_weights", kwargs={"weights_path": folder})
        # vLLM serves stale KV from its own cache until a reset, and that KV must not be saved.
        assert engine.generate([known])["cached"] == [288]
        for cached in (0, 288):  # The connector is not notified of this cache reset.
            new = engine.generate([known], logits=True, reset=True)
            assert new["cached"] == [cached]
            assert_same(new, wanted)
        engine.generate([later])
        engine.llm(call="update_weight_version", new_version="2")
        engine.generate([known], reset=True)
    with Engine(tmp_path, node.address, extra={"run": "a"}) as replica:
        assert replica.generate([later])["cached"] == [0]
        behind = replica.generate([known], logits=True)
        replica.update(model="llama-tuned", version="2")
        level = replica.generate([known], logits=True, reset=True)
    assert behind["cached"] == level["cached"] == [288]
    assert_same(behind, old)
    assert_same(level, wanted)


@pytest.mark.parametrize("fixed_weights", [False, True])
def test_a_reset_or_a_sleep_forgets_the_store_unless_the_weights_are_fixed(
    tmp_path, node, fixed_weights
):
    asked = prompts(300)
    with Engine(tmp_path, node.address, extra={"fixed_weights": fixed_weights}) as engine:
        engine.generate(asked)
        engine.settle()
        assert engine.llm(call="reset_prefix_cache", reset_connector=True)
        assert engine.generate(asked)["cached"] == [288 * fixed_weights]
        assert engine.generate(asked, reset=True)["cached"] == [288]
        engine.llm(call="sleep")
        engine.llm(call="wake_up")
        assert engine.generate(asked)["cached"] == [288 * fixed_weights]


def test_an_engine_sleeps_only_after_its_saves(tmp_path, node):
    """On a GPU, sleep unmaps pages that a save may be reading. A frozen node keeps a save
    pending.
    """
    first, second = prompts(300, 300)
    options = {"tensor_parallel_size": 2, "extra": {"timeout_s": 120}}
    with Engine(tmp_path, node.address, **options) as engine:
        engine.generate([first])
        engine.tamper(fault="freeze_node", target=node.pid)
        engine.generate([second], tokens=1)
        assert engine.transfers_under_way() == 2
        assert engine.has_work()  # A server sleeps only when its engine has no work left.
        thaw = threading.Timer(1, node.resume)
        thaw.start()
        engine.llm(call="sleep")
        assert engine.transfers_under_way() == 0
        thaw.join()
    assert usage(node).commits == 2 * 2 * 9


def test_the_v2_runner_zeroes_a_page_only_after_its_fence(tmp_path):
    with Engine(tmp_path, model=None) as python:
        assert python.check(function="order_in_runner_v2") == [["fence", [7]], ["zero", [7]]]


@pytest.mark.parametrize("layerwise", [False, True])
def test_a_step_that_raises_saves_nothing(tmp_path, node, layerwise):
    """vLLM requests a step's saves even if the step ran out of GPU memory between two layers."""
    with Engine(tmp_path, node.address, extra={"layerwise": layerwise}) as engine:
        engine.generate(prompts(100))
        engine.fail_last_layer()
        with pytest.raises(EngineFailed, match="out of memory"):
            engine.generate(prompts(300, seed=1))
    assert usage(node).commits == 3


def test_settings_that_change_the_kv_change_the_keys(tmp_path):
    with Engine(tmp_path, model=None) as python:
        differs = partial(
            python.check, function="weights_differ", folder=python.make(model="llama")
        )
        assert not differs(max_num_seqs=3, seed=5)
        assert differs(hf_overrides={"rms_norm_eps": 0.1})
        assert differs(kv_cache_dtype="fp8")
        assert differs(model_weights="/elsewhere")
        assert differs(code_revision="other")
        assert differs(model_class_overrides={"Other": "vllm.model_executor.models.llama:Other"})
        assert differs(quantization_config={"linear": "fp8_per_tensor", "ignore": ["lm_head"]})

        def changed_blocks(**given):
            usual, other = (
                python.check(function="keys_of_a_prompt", **each)[0] for each in ({}, given)
            )
            return [block for block in range(3) if usual[block] != other[block]]

        assert changed_blocks(media={"mm_processor_cache_gb": 1}) == []
        assert changed_blocks(media={"mm_processor_kwargs": {"do_normalize": False}}) == [1]
        assert changed_blocks(media={"media_io_kwargs": {"video": {"num_frames": 2}}}) == [1]
        assert changed_blocks(media={"video_pruning_rate": 0.5}) == [1]
        assert changed_blocks(mask=[True, False]) == [0]
        ends = [
            python.check(function="keys_of_a_prompt", tower_lora=each)[1] for each in (False, True)
        ]
        assert ends == [None, 5]


# ---- images --------------------------------------------------------------------------------------


def test_an_edit_of_what_a_processor_or_encoder_reads_changes_the_keys_of_images(tmp_path):
    read = [
        *("processor_config.json", "video_preprocessor_config.json", "tekken.json"),
        *("image_processing_own.py", "am.mvn", "whisper/config.json", "whisper/model.safetensors"),
    ]
    unread = [
        *("README.md", "server.log", ".gitattributes", "model.safetensors", "runs/events.1"),
        *("checkpoint-1/trainer_state.json", "checkpoint-1/config.json"),
    ]
    with Engine(tmp_path, model=None) as python:
        found = []
        for name in (*read, *unread):
            (path := tmp_path / "model" / name).parent.mkdir(exist_ok=True)
            for text in ("first", "other"):
                path.write_text(text)
                keys = python.check(function="keys_of_a_prompt", folder=str(tmp_path / "model"))
                found.append(keys[0])
    assert [len(set(block)) for block in zip(*found, strict=True)] == [1, 2 * len(read), 1]


def test_an_engine_that_cannot_see_its_processor_shares_no_images(tmp_path):
    with Engine(tmp_path, model=None) as python:
        keys = partial(python.check, function="keys_of_a_prompt", folder=str(tmp_path / "absent"))
        assert [len(set(block)) for block in zip(keys()[0], keys()[0], strict=True)] == [1, 2, 1]
        assert "shares no KV of media" in python.log()


def test_the_processor_does_not_count_for_an_engine_that_accepts_only_text(tmp_path):
    with Engine(tmp_path, model=None) as python:
        of = partial(
            python.check, function="processor_digest_of", folder=python.make(model="llava")
        )
        assert of(limit_mm_per_prompt={"video": 0}) == of() != ""
        if RELEASE >= 32:  # The tier needs this release.
            assert of(language_model_only=True) == of(limit_mm_per_prompt={"image": 0}) == ""


def test_the_keys_of_images_follow_a_hubs_commit_and_not_what_a_host_has_fetched(tmp_path):
    with Engine(tmp_path, model=None) as python:

        def keys(cache, commit="0" * 40, files=()):
            where = {"cache": str(tmp_path / cache), "commit": commit}
            if files:
                fetched = {"repository": "owner/name", "files": dict.fromkeys(files, "{}")}
                python.check(function="cache_from_hub", **where, **fetched)
            return python.check(function="keys_with_a_hub_cache", **where)

        files = ["preprocessor_config.json", "video_preprocessor_config.json", "tekken.json"]
        whole, downloads = keys("whole", files=files)
        assert keys("part", files=files[:1]) == keys("empty") == [whole, 0] == [whole, downloads]
        assert keys("later", commit="1" * 40, files=files)[0] != whole
        # An editor either writes through the snapshot's link, or replaces the link.
        (linked,), (replaced,) = (tmp_path.glob(f"{x}/**/{files[0]}") for x in ("whole", "part"))
        replaced.unlink()
        for path in (linked, replaced):
            path.write_text('{"max_pixels": 1024}')
        assert whole not in (keys("whole")[0], keys("part")[0])


def test_the_keys_of_images_follow_a_processors_code_in_another_repository_or_branch(tmp_path):
    cache, own = str(tmp_path / "cache"), tmp_path / "own"
    own.mkdir()
    classes = {"AutoProcessor": "owner/code--media.Processor", "AutoModel": "owner/unread--a.B"}
    (own / "processor_config.json").write_text(json.dumps({"auto_map": classes}))
    with Engine(tmp_path, model=None) as python:
        keys = partial(python.check, function="keys_with_remote_code", cache=cache)

        def fetch(repository, commit):
            where = {"cache": cache, "repository": repository, "commit": commit * 40}
            python.check(function="cache_from_hub", **where, files={"media.py": commit})

        assert keys(folder=str(own)) != keys(folder=str(own))  # This host lacks the code.
        fetch("owner/name", "0")
        engines = [
            {"folder": str(own)},
            {"folder": "owner/name", "revision": "0" * 40, "code_revision": "main"},
            {"folder": str(own), "trust_remote_code": False},
        ]
        seen = []
        for commit in "12":
            fetch("owner/code", commit), fetch("owner/name", commit)
            seen.append([keys(**engine) for engine in engines])
            assert seen[-1] == [keys(**engine) for engine in engines]
        assert [old == new for old, new in zip(*seen, strict=True)] == [False, False, True]


@pytest.mark.parametrize("hashed", [True, False], ids=["hashed", "counted"])
def test_another_requests_image_is_never_served(tmp_path, node, hashed):
    before, after = prompts(70, 100)
    asked = [[*before, IMAGE, *after]]  # The prompt expands to 234 tokens.
    options = {"model": "llava", "skip_tokenizer_init": False}
    if not hashed:  # Without hashing, every process gives its first image the same identifier.
        options |= {"enable_prefix_caching": False, "mm_processor_cache_gb": 0}
    with Engine(tmp_path, node.address, **options) as first:
        one = first.generate(asked, image=1, logits=True)
        two = first.generate(asked, image=2, logits=True, salt="cold")
    assert logits_differ_by(one, two) > 0.01
    with Engine(tmp_path, node.address, **options) as second:
        for image, cold, cached in ((2, two, 64), (1, one, 224 if hashed else 64)):
            warm = second.generate(asked, image=image, logits=True, reset=True)
            assert warm["cached"] == [cached]
            assert_same(warm, cold)
        assert ("from a request's first image on" in second.log()) != hashed


# ---- forms of KV ---------------------------------------------------------------------------------


def test_blocks_made_of_smaller_kernel_blocks_are_shared_with_whole_ones(tmp_path, node):
    by_whole, by_split = prompts(300, 300)
    with (
        Engine(tmp_path, node.address, block_size=64) as whole,
        Engine(tmp_path, node.address, block_size=64, kernel_block=32) as split,
    ):
        assert (whole.page_shape()[2], split.page_shape()[2]) == (64, 32)
        for writer, reader, prompt in ((whole, split, by_whole), (split, whole, by_split)):
            cold = writer.generate([prompt], logits=True)
            writer.settle()
            warm = reader.generate([prompt], logits=True, reset=True)
            assert warm["cached"] == [256]
            assert_same(warm, cold)


@pytest.mark.parametrize("form", ["bfloat16", "fp8", "per-token-head", "nvfp4", "fp8-mla"])
def test_the_layouts_of_a_gpu_share_plain_blocks_and_keep_packed_ones_apart(tmp_path, form):
    layouts = [[name, None] for name in ("LBNHC", "LBHNC", "LHBNC", "BLHNC", "BLNHC", "BHLNC")]
    layouts += [["LBNHC", 16], ["LBHNC", 8]]  # These layouts split pages into kernel blocks.
    with Engine(tmp_path, model=None) as python:
        for layout in layouts:
            assert python.check(function="crosses", form=form, writer=layout, reader=layout)
        for layout in layouts[1:]:
            shared = python.check(function="crosses", form=form, writer=layouts[0], reader=layout)
            assert shared == (form in ("bfloat16", "fp8"))


# ---- refusals ------------------------------------------------------------------------------------

MEAN = {"runner": "pooling", "convert": "embed", "pooler_config": {"pooling_type": "MEAN"}}


@pytest.mark.parametrize(
    ("options", "extra", "words"),
    [
        (MEAN, {}, "its pooling .MEAN.*start this engine without --kv-transfer-config"),
        ({"model": "granite", "enable_prefix_caching": False}, {}, "add --enable-prefix-caching"),
        pytest.param({"model": "mistral"}, {"load": "sync"}, 'leave out "load"', marks=OLD_VLLM),
        ({}, {"address": "host:port"}, "is no address"),
        ({}, {"ssd": "/dev/null/ssd", "ssd_capacity": "1GiB"}, "did not start.*/dev/null/ssd"),
    ],
    ids=["pooling", "state", "sync", "address", "folder"],
)
def test_what_cannot_work_is_refused_at_the_start_with_advice(tmp_path, options, extra, words):
    with pytest.raises(EngineFailed, match=f"kvstore.errors.*{words}"):
        Engine(tmp_path, kv_transfer_config=connector(**extra), **options)


def test_a_wrong_token_is_refused_at_the_start(tmp_path, node):
    token = write_private(tmp_path / "token", "not the node's")
    with pytest.raises(EngineFailed, match=r"NodeRefused.*token"):
        Engine(tmp_path, node.address, extra={"token_file": str(token)})


def test_an_engine_with_a_tenants_token_saves_and_loads_as_that_tenant(tmp_path):
    token = write_private(tmp_path / "alice", tenant_token(b"secret", "alice").decode())
    with (
        NodeProcess(
            tmp_path, dram="64MiB", token_file=write_private(tmp_path / "token", "secret")
        ) as node,
        Engine(tmp_path, node.address, extra={"token_file": str(token)}) as engine,
    ):
        cold = engine.generate(prompts(300))
        until(lambda: engine.generate(prompts(300), reset=True)["cached"] == [288], 60)
    assert cold["cached"] == [0]


def test_non_causal_and_unknown_kinds_of_kv_are_refused_by_name(tmp_path):
    with Engine(tmp_path, model=None) as python:
        assert "non-causal" in python.check(function="refusal", spec="non-causal")
        unknown = python.check(function="refusal", spec="unknown")
    assert unknown == "" if RELEASE >= 36 else unknown.endswith("use vLLM 0.36 or later")
