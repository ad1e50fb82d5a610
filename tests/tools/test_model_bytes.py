"""Tests how `kvstore plan` computes a model's KV size, and its warnings when the size is
uncertain.
"""

import json
import sys
from unittest import mock

import pytest
from huggingface_hub import errors
from typer.testing import CliRunner

from kvstore.cli.main import app
from kvstore.errors import InvalidArgument
from kvstore.replay.model_files import ModelFiles
from kvstore.sim.model import model_bytes

LLAMA = {"model_type": "llama", "num_hidden_layers": 4, "hidden_size": 256, "dtype": "bfloat16"}
LLAMA |= {"num_attention_heads": 4, "num_key_value_heads": 2}
# One layer takes this many bytes per token, for K and V of two 16-bit heads.
LAYER = 2 * 2 * 64 * 2
WINDOW, FULL = "sliding_attention", "full_attention"
LATENT = {"model_type": "deepseek_v3", "kv_lora_rank": 512, "qk_rope_head_dim": 64}
SPARSE = LATENT | {"model_type": "deepseek_v32", "index_head_dim": 128}
GEMMA4 = {"model_type": "gemma4_text", "layer_types": [WINDOW, FULL] * 2}
FP8 = {"kv_cache_scheme": {"num_bits": 8, "type": "float"}}
DELTA_NET = {"model_type": "qwen3_next", "full_attention_interval": 4, "linear_conv_kernel_dim": 4}
DELTA_NET |= {"linear_num_key_heads": 2, "linear_num_value_heads": 2}
DELTA_NET |= {"linear_key_head_dim": 64, "linear_value_head_dim": 64}
MAMBA = {"model_type": "nemotron_h", "mamba_num_heads": 8, "mamba_head_dim": 64, "n_groups": 1}
MAMBA |= {"ssm_state_size": 16, "conv_kernel": 4}
KDA = {"kda_layers": [1, 2, 3], "num_heads": 2, "head_dim": 64, "short_conv_kernel_size": 4}


@pytest.fixture
def size_of(tmp_path):
    def read(changes, dtype="auto"):
        (tmp_path / "config.json").write_text(json.dumps(LLAMA | changes))
        return model_bytes(ModelFiles(str(tmp_path)), dtype)

    return read


def planned(folder, lengths, *flags):
    """Runs `kvstore plan` on unrelated prompts. Returns its JSON result and its other output."""
    rows = [{"token_ids": [number] * length} for number, length in enumerate(lengths)]
    (folder / "log.json").write_text(json.dumps(rows))
    words = ["plan", folder / "log.json", "--rate", 1, "--model", folder, "--json", *flags]
    *said, plan = CliRunner().invoke(app, [*map(str, words)]).output.splitlines()
    return json.loads(plan), "\n".join(said)


@pytest.mark.parametrize(
    ("changes", "dtype", "expected"),
    [
        ({}, "auto", 4 * LAYER),
        ({"dtype": None}, "auto", 4 * LAYER),
        ({"text_config": {"head_dim": 128}}, "half", 8 * LAYER),
        ({}, "float32", 8 * LAYER),
        ({}, "fp8_e4m3", 2 * LAYER),
        ({}, "nvfp4", 4 * 4 * (32 + 4)),
        ({}, "int8_per_token_head", 4 * 4 * (64 + 4)),
        ({"quantization_config": FP8}, "bfloat16", 4 * LAYER),
        ({"model_type": "gemma3_text"}, "auto", 16 * LAYER),
        (LATENT, "auto", 4 * 576 * 2),
        (SPARSE, "auto", 4 * (576 * 2 + 132)),
        (SPARSE | {"indexer_types": ["full"] + ["shared"] * 3}, "fp8_ds_mla", 4 * 656 + 132),
        (GEMMA4 | {"global_head_dim": 256, "num_kv_shared_layers": 1}, "auto", 6 * LAYER),
        (GEMMA4 | {"per_layer_config": {"01": {"head_dim": 256}}}, "auto", 7 * LAYER),
        (
            GEMMA4
            | {"global_head_dim": 256, "attention_k_eq_v": True, "num_global_key_value_heads": 1},
            "auto",
            6 * LAYER,
        ),
        (
            {"model_type": "mimo_v2_flash", "hybrid_layer_pattern": [0, 1, 1, 1]}
            | {"v_head_dim": 32, "swa_num_key_value_heads": 4},
            "auto",
            (2 + 3 * 4) * (64 + 32) * 2,
        ),
        (
            {
                "model_type": "nemotron-nas",
                "block_configs": [
                    {"attention": each} for each in [{"no_op": True}, {"n_heads_in_group": 4}] * 2
                ],
            },
            "auto",
            LAYER,
        ),
    ],
)
def test_a_known_model_is_counted_without_a_warning(size_of, changes, dtype, expected):
    size = size_of(changes, dtype)
    assert (size.token_bytes, size.state_bytes, size.warnings) == (expected, 0, ())


@pytest.mark.parametrize(
    ("changes", "token_bytes", "state_bytes"),
    [
        (DELTA_NET, LAYER, 3 * (384 * 3 * 2 + 2 * 64 * 64 * 2)),
        (DELTA_NET | {"mamba_ssm_dtype": "float32"}, LAYER, 3 * (384 * 3 * 2 + 2 * 64 * 64 * 4)),
        (MAMBA | {"hybrid_override_pattern": "ME*-"}, LAYER, 544 * 3 * 2 + 512 * 16 * 4),
        (
            LATENT | {"model_type": "kimi_linear", "linear_attn_config": KDA},
            576 * 2,
            3 * (384 * 3 * 2 + 2 * 64 * 64 * 4),
        ),
    ],
)
def test_recurrent_layers_keep_a_state_and_no_tokens(size_of, changes, token_bytes, state_bytes):
    size = size_of(changes)
    assert (size.token_bytes, size.state_bytes) == (token_bytes, state_bytes)


def test_a_plan_adds_a_snapshot_for_each_prompt_and_says_so(size_of, tmp_path):
    """The expected size is what vLLM 0.32 saved through the connector for the tiny Qwen3-Next."""
    size_of(DELTA_NET)
    plan, said = planned(tmp_path, [1025, 257, 1000])
    assert plan["token_bytes"] == pytest.approx(1_315_072 / (1024 + 256 + 960), rel=0.01)
    assert "one snapshot of 55 KiB for each prompt" in said


@pytest.mark.parametrize(
    ("changes", "expected", "words"),
    [
        ({"model_type": "novel"}, 4 * LAYER, "'novel' is not known"),
        ({"model_type": None}, 4 * LAYER, "is not known"),
        ({"layer_types": [FULL, "novel"] * 2}, 4 * LAYER, "layers of the kind 'novel'"),
        ({"dtype": "float32"}, 4 * LAYER, "16 bits"),
        ({"quantization_config": FP8}, 2 * LAYER, "declares fp8"),
        (SPARSE | {"quantization_config": FP8}, 4 * (656 + 132), "fp8_ds_mla"),
    ],
)
def test_what_is_assumed_is_warned_of(size_of, tmp_path, changes, expected, words):
    size_of(changes)
    plan, said = planned(tmp_path, [100])
    assert plan["token_bytes"] == expected
    assert any(line.startswith("warning: ") and words in line for line in said.splitlines())


def test_quantised_kv_may_be_declared_in_a_file_of_its_own(size_of, tmp_path):
    declared = {"quantization": {"kv_cache_quant_algo": "FP8"}}
    (tmp_path / "hf_quant_config.json").write_text(json.dumps(declared))
    assert size_of({}).token_bytes == 2 * LAYER


@pytest.mark.parametrize(
    ("changes", "dtype", "words"),
    [
        ({"model_type": "jamba", "mamba_d_state": 16}, "auto", "recurrent layers"),
        ({"layer_types": ["mamba", FULL] * 2}, "auto", "recurrent layers"),
        (DELTA_NET | {"linear_key_head_dim": None}, "auto", "linear_key_head_dim is missing"),
        (MAMBA | {"hybrid_override_pattern": "MMMM"}, "auto", "no attention layer"),
        ({"compress_ratios": [4, 128]}, "auto", "compresses its KV"),
        ({"num_hidden_layers": "32"}, "auto", "num_hidden_layers is no number"),
        ({"num_hidden_layers": 1 << 30}, "auto", "over 65536 layers"),
        ({"layer_types": [FULL]}, "auto", "1 of its 4 layers"),
        ({"text_config": [1]}, "auto", "give --token-bytes"),
        ({"quantization_config": {"kv_cache_scheme": {"num_bits": 3}}}, "auto", "give --dtype"),
        ({}, "turboquant_k8v4", "or give --token-bytes"),
        ({}, "fp8_ds_mla", "is for latent attention"),
    ],
)
def test_a_model_that_cannot_be_counted_is_refused(size_of, changes, dtype, words):
    with pytest.raises(InvalidArgument, match=words):
        size_of(changes, dtype)


def test_a_name_that_is_no_path_is_asked_of_the_hub(size_of, tmp_path):
    def download(name, file):
        if name != "owner/model":
            raise errors.LocalEntryNotFoundError("no route")
        if file != "config.json":
            raise errors.EntryNotFoundError(file)
        return tmp_path / file

    local = size_of({})
    with mock.patch("huggingface_hub.hf_hub_download", download):
        assert model_bytes(ModelFiles("owner/model")) == local
        with pytest.raises(InvalidArgument, match=r"did not give its config.json \(no route\)"):
            model_bytes(ModelFiles("owner/other"))
    with pytest.raises(InvalidArgument, match="No such file"):
        ModelFiles("mistyped/config.json")
    with (
        mock.patch.dict(sys.modules, huggingface_hub=None),
        pytest.raises(InvalidArgument, match="the extra `plan`"),
    ):
        model_bytes(ModelFiles("owner/model"))
