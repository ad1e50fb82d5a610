"""Tests that released connectors and the current one compute the same keys for each model kind."""

import pytest
from releases import LATEST, package_of
from vllm_engine import NEEDS_VLLM, OLD_VLLM, RELEASE, Engine, assert_same, connector, prompts
from vllm_models import IMAGE

pytestmark = [*NEEDS_VLLM, pytest.mark.long, pytest.mark.sample(one_in=1)]
OLDER = ("0.2.0", "0.3.0")  # These kvstore releases run only on older vLLM versions.
IN_CI = ("window", "latent", "state")
(TEXT,) = prompts(300)
DRAFT = {"method": "eagle", "model": "eagle", "num_speculative_tokens": 1}
# Each entry holds engine options, and requests with their expected numbers of cached tokens.
KINDS = {
    "full": (
        {"model": "llama", "enable_prompt_embeds": True},
        [(TEXT, {}, 288), (TEXT, {"salt": "a"}, 288), (TEXT, {"embeddings": 1}, 288)],
    ),
    "window": ({"model": "gemma3"}, [(TEXT, {}, 288)]),
    "chunk": ({"model": "llama4"}, [(TEXT, {}, 288)]),
    "latent": ({"model": "deepseek3"}, [(TEXT, {}, 288)]),
    "state": ({"model": "granite"}, [(TEXT, {}, 256)]),
    "draft": (
        {"model": "llama", "speculative_config": DRAFT},
        [(TEXT, {}, 256 if RELEASE < 35 else 288)],
    ),
    "replicated heads": ({"model": "llama", "tensor_parallel_size": 4}, [(TEXT, {}, 288)]),
    "ranks and stages": (
        {"model": "llama", "tensor_parallel_size": 2, "pipeline_parallel_size": 2},
        [(TEXT, {}, 288)],
    ),
    "images": (
        {"model": "llava", "skip_tokenizer_init": False},
        # Before 0.6, an image's keys did not cover the processor's files.
        [([*TEXT[:70], IMAGE, *TEXT[70:170]], {"image": 1}, 64)],
    ),
}


def engine_of(release, folder, address, **options):
    config = connector(address) | {"kv_connector_module_path": "kvstore.integrations.vllm"}
    return Engine(folder, kv_transfer_config=config, packages=package_of(release), **options)


@pytest.mark.parametrize(
    ("release", "kind"),
    [pytest.param(release, kind, marks=OLD_VLLM) for release in OLDER for kind in KINDS]
    + [("0.4.0", kind) for kind in KINDS]
    + [pytest.param(LATEST, kind, marks=[pytest.mark.ci] * (kind in IN_CI)) for kind in KINDS],
)
def test_todays_engine_hits_what_a_release_has_saved(tmp_path, node, release, kind):
    options, requests = KINDS[kind]
    with engine_of(release, tmp_path, node.address, **options) as old:
        assert old.package() == str(package_of(release))
        cold = [
            old.generate([prompt], tokens=2, logits=True, **more) for prompt, more, _ in requests
        ]
        old.settle()
    with Engine(tmp_path, node.address, **options) as new:
        for (prompt, more, cached), wanted in zip(requests, cold, strict=True):
            warm = new.generate([prompt], tokens=2, logits=True, **more)
            assert (wanted["cached"], warm["cached"]) == ([0], [cached])
            assert_same(warm, wanted)


@pytest.mark.parametrize(
    ("release", "cached"),
    [
        pytest.param("0.2.0", 0, marks=OLD_VLLM),
        pytest.param("0.3.0", 288, marks=OLD_VLLM),
        ("0.4.0", 288),
        (LATEST, 288),
    ],
)
def test_an_adapters_blocks_hit_if_their_keys_cover_its_bytes(tmp_path, node, release, cached):
    """Version 0.2.0 keyed adapters by name and path only, so its adapter blocks cannot be
    trusted.
    """
    with engine_of(release, tmp_path, node.address, enable_lora=True) as old:
        adapter = {"lora_name": "sql", "lora_int_id": 1, "lora_path": str(tmp_path / "sql")}
        old.train(folder=adapter["lora_path"], seed=1)
        for each in (None, adapter):
            old.generate([TEXT], tokens=1, adapter=each)
        old.settle()
    with Engine(tmp_path, node.address, enable_lora=True) as new:
        found = [new.generate([TEXT], tokens=1, adapter=each)["cached"] for each in (None, adapter)]
    assert found == [[288], [cached]]
