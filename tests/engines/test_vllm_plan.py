"""Tests that `kvstore plan` predicts how many bytes real vLLM saves through the connector."""

import json

import pytest
from typer.testing import CliRunner
from vllm_engine import NEEDS_VLLM, Engine, prompts, usage
from vllm_models import OPTIONS, folder_of

from kvstore.cli.main import app

pytestmark = [*NEEDS_VLLM, pytest.mark.long]
ATTENTION = ("llama", "mistral", "gemma3", "gpt-oss", "llama4", "minimax-m2", "deepseek3")
RECURRENT = ("qwen3-next", "granite")
FP8 = {"kv_cache_dtype": "fp8", "dtype": "bfloat16", "prepare": "fake_fp8_attention_without_avx512"}
CASES = {model: (model, {}) for model in (*ATTENTION, *RECURRENT)} | {
    "llava": ("llava", {"skip_tokenizer_init": False}),
    "fp8": ("llama", FP8),
}


@pytest.mark.parametrize(("model", "options"), CASES.values(), ids=CASES)
def test_a_plan_counts_the_bytes_that_the_connector_saves(tmp_path, node, model, options):
    # Each prompt ends one token after a block boundary, so all its other tokens are saved.
    asked = prompts(1025, 257, 513)
    with Engine(tmp_path, node.address, model=model, **options) as engine:
        for prompt in asked:
            engine.generate([prompt], tokens=1)
            engine.settle()
    saved = usage(node).taken_bytes / sum(len(prompt) - 1 for prompt in asked)

    log = tmp_path / "log.json"
    log.write_text(json.dumps([{"token_ids": prompt} for prompt in asked]))
    dtype = options.get("kv_cache_dtype") or OPTIONS.get(model, {}).get("dtype", "float32")
    words = ["plan", log, "--rate", 1, "--model", folder_of(model), "--dtype", dtype, "--json"]
    *said, plan = CliRunner().invoke(app, [*map(str, words)]).output.splitlines()
    planned = json.loads(plan)["token_bytes"]

    print(f"{model}, {dtype}: {planned:.1f} bytes a token planned, {saved:.1f} saved")
    assert planned == pytest.approx(saved, rel=0.05)
    assert any("one snapshot" in line for line in said) == (model in RECURRENT)
