"""Tests that settings and environment variables prevent KV sharing only if they affect the KV."""

import json
import shutil
import uuid
from functools import partial

import pytest
from command import run_process
from vllm_engine import (
    HAS_TIER,
    NEEDS_VLLM,
    RELEASE,
    Engine,
    assert_same,
    offloading,
    prompts,
    tier,
)

pytestmark = NEEDS_VLLM
ROUTING = {"VLLM_MOE_ROUTING_SIMULATION_STRATEGY": "uniform_random"}
(TEXT,) = prompts(300)
# Each entry is (model, writer's options, the settings in `Settings.tested` that they change).
NEUTRAL = {
    "scheduling": (
        "llama",
        {
            "role": "kv_producer",
            "compilation_config": {"custom_ops": ["none"]},
            "optimization_level": 0,
            "performance_mode": "throughput",
            "max_num_batched_tokens": 128,
            "generation_config": "vllm",
            "override_generation_config": {"top_k": 3},
            "max_model_len": 512,
            "seed": 5,
            "enable_prefix_caching": False,
        },
        """kv_transfer_config compilation_config optimization_level performance_mode
        scheduler_config generation_config override_generation_config max_model_len seed
        enable_prefix_caching""",
    ),
    "embeddings": ("llama", {"enable_prompt_embeds": True}, "enable_prompt_embeds"),
    "pooling": (
        "llava",
        {"runner": "pooling", "convert": "embed", "pooler_config": {"pooling_type": "LAST"}},
        "runner convert pooler_config",
    ),
    "match unit": ("qwen3-next", {"prefix_match_unit": 32}, "prefix_match_unit"),
    "adapters": ("llama", {"max_lora_rank": 32, "max_loras": 2}, "max_lora_rank max_loras"),
    "no images": (
        "llava",
        {"language_model_only": True, "limit_mm_per_prompt": {"image": 0}},
        "language_model_only limit_per_prompt",
    ),
}


def test_only_variables_that_may_change_the_kv_separate(tmp_path):
    pod = {"VLLM_DIST_IDENT": "7", "VLLM_SERVICE_HOST": "10.0.0.1", "VLLM_HOST_IP": "10.0.0.2"}
    defaults = {"VLLM_MADE_UP": "0", "VLLM_USE_DEEP_GEMM_E8M0": "1"}
    pod |= {"VLLM_XPU_INC_WNA16_BACKEND": "w4a16", "VLLM_DEEPEPLL_NVFP4_DISPATCH": "1"}
    environments = [{}, pod, defaults, ROUTING, {"VLLM_MADE_UP": "1"}, {"VLLM_MADE_UP": "2"}]
    environments.append({"VLLM_XPU_INC_WNA16_BACKEND": "w4a8"})
    with Engine(tmp_path, model=None) as python:
        engines = [{"environment": each} for each in environments]
        found = python.check(
            function="fingerprints", folder=python.make(model="llama"), engines=engines
        )
        assert "the same VLLM_MOE_ROUTING_SIMULATION_STRATEGY share" in python.log()
    assert found[0] == found[1] == found[2]
    assert len(set(found)) == 5


def test_a_variable_of_one_worker_separates(tmp_path, node):
    prepare = "simulate_routing_in_the_last_worker"
    with Engine(tmp_path, node.address, tensor_parallel_size=2, prepare=prepare) as benchmark:
        found = [benchmark.generate([TEXT], reset=True)["cached"] for _ in range(2)]
    with Engine(tmp_path, node.address) as usual:
        assert [*found, usual.generate([TEXT])["cached"]] == [[0], [288], [0]]


@HAS_TIER
def test_a_variable_separates_in_the_tier(tmp_path, node):
    found = []
    for environment in (ROUTING, {}, ROUTING):
        with Engine(tmp_path, environment=environment, **offloading(tier(node.address))) as engine:
            found += engine.generate([TEXT])["cached"]
            engine.settle()
    assert found == [0, 0, 288]


def test_another_implementation_than_the_default_separates(tmp_path):
    with Engine(tmp_path, model=None) as python:
        differs = partial(python.check, function="weights_differ")
        llama, only_in_transformers = (python.make(model=name) for name in ("llama4", "helium"))
        assert differs(folder=llama, model_impl="transformers")
        assert not differs(folder=llama, model_impl="vllm", trust_remote_code=True)
        assert not differs(folder=only_in_transformers, model_impl="transformers")
        assert not differs(folder=llama, attention_config={"use_prefill_query_quantization": True})
        assert differs(folder=llama, kernel_config={"moe_backend": "flashinfer_moe_ep_cutedsl"})
        assert not differs(folder=llama, kernel_config={"moe_backend": "triton"})


def test_another_tokenizer_separates_only_a_model_that_builds_a_table_from_it(tmp_path):
    with Engine(tmp_path, model=None) as python:
        llama = python.make(model="llama")
        config = shutil.copytree(llama, tmp_path / "llama") / "config.json"
        engram = {"engram_layer_ids": [1], "engram_compressed_vocab_size": 9}
        config.write_text(json.dumps(json.loads(config.read_text()) | engram))
        config.with_name("tokenizer.json").write_text("[]")
        other = str(shutil.copytree(config.parent, tmp_path / "other"))
        differs = partial(python.check, function="weights_differ", tokenizer=other)
        assert [differs(folder=each) for each in (llama, str(config.parent))] == [False, True]
        copy = shutil.copytree(config.parent, tmp_path / "copy")
        differs = partial(python.check, function="weights_differ", folder=str(config.parent))
        assert not differs(model=str(copy))
        (copy / "tokenizer.json").write_text("{}")
        assert differs(model=str(copy))


def test_the_table_of_a_tokenizer_from_another_repository_follows_that_repository(tmp_path):
    with Engine(tmp_path, model=None) as python:
        config = shutil.copytree(python.make(model="llama"), tmp_path / "llama") / "config.json"
        engram = {"engram_compressed_vocab_size": 9}
        config.write_text(json.dumps(json.loads(config.read_text()) | engram))
        cache = {"cache": str(tmp_path / "cache")}
        where = {"folder": str(config.parent), **cache}
        weights = partial(python.check, function="weights_with_a_hubs_tokenizer", **where)
        fetch = partial(python.check, function="cache_from_hub", repository="owner/tokenizer")
        unseen, found = {weights(), weights()}, []
        for number, text in enumerate(("first", "other", "first")):
            fetch(commit=str(number) * 40, files={"tokenizer.json": text}, **cache)
            found.append(weights())
    assert found[0] == found[2] != found[1]
    assert len(unseen) == 2


@pytest.mark.parametrize("field", ["text_model_id", "audio_model_id"])
def test_the_weights_of_a_checkpoint_that_the_configuration_names_count(tmp_path, field):
    with Engine(tmp_path, model=None) as python:
        config = shutil.copytree(python.make(model="llama"), tmp_path / "llama") / "config.json"
        (part := tmp_path / "part").mkdir()
        config.write_text(json.dumps(json.loads(config.read_text()) | {field: str(part)}))
        weights, found = partial(python.check, function="weights_in", folder=str(config.parent)), []
        assert weights() != weights()
        assert weights(load_format="runai_streamer") == weights(load_format="runai_streamer")
        for content in (b"base", b"tuned", b"base"):
            (part / "model.safetensors").write_bytes(content)
            found.append(weights())
    assert found[0] == found[2] != found[1]


@pytest.mark.parametrize("module", ["own", "code/own"])
def test_a_checkpoints_code_counts_only_if_vllm_runs_it(tmp_path, module):
    with Engine(tmp_path, model=None) as python:
        python.check(module="vllm_fakes", function="keep_remote_code_in", folder=str(tmp_path))
        config = shutil.copytree(python.make(model="llama"), tmp_path / "llama") / "config.json"
        own = {"auto_map": {"AutoModel": f"{module}.Own"}}
        config.with_name("code").mkdir()
        config.write_text(json.dumps(json.loads(config.read_text()) | own))
        weights = partial(python.check, function="weights_in", model_impl="transformers")
        found = {False: set(), True: set()}
        for body in ("pass", "edited = True", "pass"):
            code = f"from transformers import LlamaModel\nclass Own(LlamaModel):\n    {body}\n"
            (config.parent / f"{module}.py").write_text(code)
            for trusted, seen in found.items():
                seen.add(weights(folder=str(config.parent), trust_remote_code=trusted))
    assert [len(seen) for seen in found.values()] == [1, 2]


def test_constants_and_properties_of_a_checkpoints_config_class_count_as_its_fields(tmp_path):
    with Engine(tmp_path, model=None) as python:
        python.check(module="vllm_fakes", function="keep_remote_code_in", folder=str(tmp_path))
        config = shutil.copytree(python.make(model="llama"), tmp_path / "llama") / "config.json"
        own = {"auto_map": {"AutoConfig": "own.Own"}}
        config.write_text(json.dumps(json.loads(config.read_text()) | own))

        def weights(body):
            # vLLM caches a configuration by its path.
            folder = shutil.copytree(config.parent, tmp_path / uuid.uuid4().hex / "llama")
            code = f"from transformers import LlamaConfig\nclass Own(LlamaConfig):\n    {body}\n"
            (folder / "own.py").write_text(code)
            return python.check(function="weights_in", folder=str(folder), trust_remote_code=True)

        unread = (
            "pass",
            "keys_to_ignore_at_inference = ['past_key_values']",
            "def check(self): pass",
            "broken = property(lambda self: 1 / 0)",
            "def to_dict(self): return super().to_dict()",
        )
        read = ("bias = False", "bias = property(lambda self: True)", "attribute_map = {'a': 'b'}")
        read += ("scales = {(0, 1): {'a', 'b'}, 'rest': 2}",)  # JSON cannot hold this one.
        # These values differ between processes or folders.
        read += ("norms = {'rms': lambda x: x}", "norms = {'rms': lambda x: 2 * x}")
        read += ("words = property(lambda self: f'{self.name_or_path}/words.txt')",)
        hook = "def __getattr__(self, name): return {} if name == 'bias' else object().missing"
        read += (hook.format(True), hook.format(False))
        text = "def get_text_config(self, *_, **__): return LlamaConfig(**self.to_dict() | {})"
        read += (text.format({"rms_norm_eps": 0.1}), text.format({"rms_norm_eps": 0.2}))
        hidden = (
            "def __init__(self, **given): super().__init__(**given); self.bias = {}\n"
            "    def to_dict(self): fields = super().to_dict(); del fields['bias']; return fields"
        )
        read += (hidden.format(2), hidden.format(3))
        assert len({weights(body) for body in unread}) == 1
        assert len({weights(body) for body in ("pass", *read, *read)}) == 1 + len(read)


@pytest.mark.parametrize("method", ["draft_model", "eagle"])
def test_the_config_class_of_a_draft_counts_like_that_of_its_model(tmp_path, method):
    with Engine(tmp_path, model=None, v2=RELEASE > 33) as python:
        python.check(module="vllm_fakes", function="keep_remote_code_in", folder=str(tmp_path))
        model, found = python.make(model="llama"), []
        hook = "def __getattr__(self, name): return {} if name == 'bias' else object().missing"
        bodies = ("pass", "bias = True", "bias = False", hook.format(True), hook.format(False))
        for number, body in enumerate(bodies * 2):
            # vLLM caches a configuration by its path.
            draft = shutil.copytree(model, tmp_path / str(number) / "draft")
            config, own = draft / "config.json", {"auto_map": {"AutoConfig": "own.Own"}}
            config.write_text(json.dumps(json.loads(config.read_text()) | own))
            code = f"from transformers import LlamaConfig\nclass Own(LlamaConfig):\n    {body}\n"
            (draft / "own.py").write_text(code)
            speculation = {"method": method, "model": str(draft), "num_speculative_tokens": 1}
            given = {"speculative_config": speculation, "trust_remote_code": True}
            found.append(python.check(function="weights_in", folder=model, draft="one", **given))
    assert len(set(found)) == len(bodies)
    assert found[: len(bodies)] == found[len(bodies) :]


def test_a_config_class_in_another_repository_counts_for_a_checkpoints_own_model(tmp_path):
    with Engine(tmp_path, model=None) as python:
        python.check(module="vllm_fakes", function="keep_remote_code_in", folder=str(tmp_path))
        base, found = python.make(model="llama"), []
        (other := tmp_path / "other").mkdir()
        own = {"auto_map": {"AutoConfig": f"{other}--scales.Scales", "AutoModel": "own.Own"}}
        for number, scale in enumerate((1, 2, 1)):
            # vLLM caches a configuration by its path.
            folder = shutil.copytree(base, tmp_path / str(number) / "llama")
            config = folder / "config.json"
            config.write_text(json.dumps(json.loads(config.read_text()) | own))
            code = "from transformers import LlamaModel\nclass Own(LlamaModel): pass\n"
            (folder / "own.py").write_text(code)
            code = "from transformers import LlamaConfig\nclass Scales(LlamaConfig):\n"
            (other / "scales.py").write_text(f"{code}    def scale(self): return {scale}\n")
            given = {"trust_remote_code": True, "model_impl": "transformers"}
            found.append(python.check(function="weights_in", folder=str(folder), **given))
    assert found[0] == found[2] != found[1]


def test_later_releases_ignore_unloaded_files_and_the_spelling_of_a_dtype(tmp_path):
    with Engine(tmp_path, model=None) as python:
        folder = python.make(model="llama")
        copy = shutil.copytree(folder, tmp_path / "llama")
        for name in ("training_args.bin", "pytorch_model.bin"):
            (copy / name).write_bytes(b"not loaded")
        differs = partial(python.check, function="weights_differ", folder=folder)
        for change in ({"model": str(copy)}, {"kv_cache_dtype": "bfloat16"}):
            assert differs(version="0.36.0", **change)
            assert not differs(version="0.37.0", **change)
        assert differs(version="0.37.0", model=str(copy), load_format="pt")


def test_explain_names_the_setting_the_variable_and_the_file_that_differ(tmp_path, cluster):
    with Engine(tmp_path, cluster.master.address) as first:
        first.generate([TEXT, TEXT], tokens=1)
        copy = shutil.copytree(first.make(model="llama"), tmp_path / "llama")
    (copy / "training_args.bin").write_bytes(b"not loaded")
    other = {"model": str(copy), "environment": ROUTING, "hf_overrides": {"rms_norm_eps": 0.1}}
    with Engine(tmp_path, cluster.master.address, **other) as second:
        second.generate([TEXT], tokens=1)
    said = " ".join(run_process("explain", cluster.master.address).stdout.split())
    causes = "config.rms_norm_eps, VLLM_MOE_ROUTING_SIMULATION_STRATEGY, the file training_args.bin"
    assert f"Their engines differ in {causes}." in said
    assert "uniform_random" not in said
    assert "facts" not in run_process("namespaces", "list", cluster.master.address).stdout


def test_each_setting_that_is_called_tested_has_a_case(tmp_path):
    with Engine(tmp_path, model=None) as python:
        tested = python.check(function="tested_settings")
    assert sorted(tested) == sorted(" ".join(names for _, _, names in NEUTRAL.values()).split())


@pytest.mark.long
@pytest.mark.parametrize(
    "case", [pytest.param("scheduling", marks=pytest.mark.ci), *[*NEUTRAL][1:]]
)
def test_what_is_written_with_a_neutral_setting_is_right_without_it(tmp_path, node, case):
    model, options, _ = NEUTRAL[case]
    both, how = {"model": model, "skip_tokenizer_init": model != "llava"}, {"tokens": 2}
    if case == "adapters":
        both["enable_lora"] = True
        how["adapter"] = {"lora_name": "a", "lora_int_id": 1, "lora_path": str(tmp_path / "a")}
    with Engine(tmp_path, node.address, **both, **options) as writer:
        writer.train(folder=str(tmp_path / "a"), seed=1)
        if case == "pooling":
            writer.llm(call="embed", prompts=[{"prompt_token_ids": TEXT}])
        else:
            writer.generate([TEXT], **how)
        writer.settle()
    with Engine(tmp_path, node.address, role="kv_consumer", **both) as reader:
        warm = reader.generate([TEXT], logits=True, **how)
        cold = reader.generate(
            [TEXT], logits=True, reset=True, params={"max_load_tokens": 0}, **how
        )
    assert (cold["cached"], warm["cached"][0] >= 256) == ([0], True)
    assert_same(warm, cold, atol=1 if model == "qwen3-next" else 1e-4)
