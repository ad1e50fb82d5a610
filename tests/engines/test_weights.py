"""Tests how a model's weights are identified in block keys (integrations/weights.py)."""

import pytest

from kvstore import BlockSpec
from kvstore.facts import facts_spec, facts_text, read_facts
from kvstore.integrations.weights import choice_facts, fingerprint, model_name

HUB = "/cache/hub/models--distilbert--distilgpt2/snapshots"


@pytest.mark.parametrize(
    "named",
    ["distilgpt2", "distilbert/distilgpt2", "/models/distilgpt2", f"{HUB}/2290a62682d0"],
)
def test_one_model_has_one_name_wherever_it_lies(named: str) -> None:
    assert model_name(named) == "distilgpt2"


def test_a_model_that_is_given_as_a_dot_has_its_folders_name(tmp_path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    assert model_name(".") == model_name("./") == tmp_path.name


def test_shards_that_the_index_lists_in_a_subfolder_count(tmp_path) -> None:
    (tmp_path / "tensors").mkdir()
    (tmp_path / "training_args.bin").write_bytes(b"not loaded")
    index, found = '{"weight_map": {"w": "tensors/1.safetensors"}}', set()
    (tmp_path / "model.safetensors.index.json").write_text(index)
    for weights in (b"base", b"tuned"):
        (tmp_path / "tensors/1.safetensors").write_bytes(weights)
        found.add(fingerprint(tmp_path))
    assert len(found) == 2


def test_a_loader_counts_only_if_it_passes_over_the_usual_weights(tmp_path) -> None:
    (tmp_path / "model-rank-0-part-0.safetensors").touch()
    assert choice_facts("sharded_state", tmp_path) == []
    (tmp_path / "model.safetensors").touch()
    assert choice_facts("auto", tmp_path) == choice_facts("safetensors", tmp_path) == []
    assert [] != choice_facts("sharded_state", tmp_path) != choice_facts("pt", tmp_path) != []


def test_the_choice_between_mistrals_files_and_the_usual_ones_counts(tmp_path) -> None:
    def separated(**engine: bool) -> list[str]:
        formats = ("auto", "mistral", "safetensors")
        return [name for name in formats if choice_facts(name, tmp_path, **engine)]

    (tmp_path / "consolidated.safetensors").touch()
    assert separated() == []
    (tmp_path / "model.safetensors").touch()
    assert separated() == ["mistral"]
    assert separated(prefers_mistral=True) == ["safetensors"]


@pytest.mark.parametrize("stem", ["model", "consolidated"])
def test_an_index_counts_only_if_it_passes_over_some_weights(tmp_path, stem) -> None:
    def with_index_of(name: str) -> list[tuple[str, str]]:
        (tmp_path / f"{stem}-{name}.safetensors").touch()
        index = f'{{"weight_map": {{"w": "{stem}-{name}.safetensors"}}}}'
        (tmp_path / f"{stem}.safetensors.index.json").write_text(index)
        return choice_facts("auto", tmp_path, prefers_mistral=True)

    (tmp_path / "mtp.safetensors").touch()
    assert with_index_of("base") == []
    assert with_index_of("tuned") != with_index_of("base")


def test_of_too_many_files_the_last_are_named_together() -> None:
    spec, files = BlockSpec("m", block_bytes=None), {f"file {n}": str(n) for n in range(2000)}

    def told(changes):
        return read_facts(facts_spec(spec, files | changes).canonical())[1]

    assert facts_text(told({}), told({"file 163": ""})) == "file 163"
    assert facts_text(told({}), told({"file 1999": ""})).endswith("or a later one")
    assert read_facts(facts_spec(spec, files).canonical()[:-99]) is None
