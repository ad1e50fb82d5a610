"""Tests how a real engine sizes its store from its own cache, and what it logs about both sizes."""

import re

import pytest
from vllm_engine import HAS_TIER, MIB, NEEDS_VLLM, Engine, connector, offloading, prompts, tier

pytestmark = NEEDS_VLLM
TOO_SMALL = "will hardly ever hit"


def started(folder, **options):
    """Starts an engine. Returns its log, and the store's capacity as a multiple of vLLM's cache."""
    with Engine(folder, **options) as engine:
        engine.generate(prompts(40), tokens=1)
        log = engine.log()
    plain = log.replace(",", "")
    sizes = re.search(r"room for (\d+) tokens and the engine's own cache for (\d+)", plain)
    store, own = sizes.groups()
    assert f"KV cache size: {own} tokens" in plain
    return log, int(store) / int(own)


def test_a_private_node_follows_the_engines_cache(tmp_path):
    log, times = started(tmp_path, kv_transfer_config=connector(), prepare="scale_the_host_down")
    assert times == 2
    assert "a private node with up to 128 MiB" in log
    assert TOO_SMALL not in log
    assert "data-parallel" not in log


@pytest.mark.long
def test_a_given_size_holds_with_a_warning(tmp_path):
    log, times = started(tmp_path, kv_transfer_config=connector(dram="16MiB"))
    assert times == 0.25
    assert f'{TOO_SMALL}; set "dram": "1GiB"' in log


@pytest.mark.long
@pytest.mark.parametrize("as_tier", [False, pytest.param(True, marks=HAS_TIER)])
def test_a_small_shared_store_gets_a_warning(tmp_path, node, as_tier):
    options = offloading(tier(node.address)) if as_tier else {"address": node.address}
    log, times = started(tmp_path, kv_cache_memory_bytes=512 * MIB, **options)
    assert times == 0.5
    assert f"{TOO_SMALL}; give the nodes --dram 1GiB" in log
