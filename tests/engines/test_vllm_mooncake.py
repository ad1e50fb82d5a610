"""Runs vLLM's unmodified Mooncake connector on kvstore's compatible module, with two nodes."""

import json

from nodes import until
from vllm_engine import NEEDS_VLLM, Engine, assert_same, packages_in, prompts, usage

pytestmark = NEEDS_VLLM


def test_a_new_engine_hits_and_computes_once_the_nodes_are_dead(tmp_path, cluster):
    packages = packages_in(tmp_path)
    (packages / "mooncake").symlink_to(packages / "kvstore" / "compat" / "mooncake")
    settings = tmp_path / "mooncake.json"
    given = {"master_server_address": cluster.master.address, "metadata_server": "P2PHANDSHAKE"}
    settings.write_text(json.dumps(given | {"protocol": "tcp", "device_name": ""}))
    options = {
        "kv_transfer_config": {
            "kv_connector": "MooncakeStoreConnector",
            "kv_role": "kv_both",
            "kv_load_failure_policy": "recompute",
        },
        "environment": {"MOONCAKE_CONFIG_PATH": str(settings)},
        "prepare": "fake_cuda_events",
    }
    asked = prompts(300)
    with Engine(tmp_path, **options) as first:
        cold = first.generate(asked, logits=True)
        until(lambda: sum(usage(node).commits for node in cluster.nodes) >= 9, 60)
        first.settle()
        assert first.generate(asked, reset=True)["cached"] == [288]
    # This setting makes the connector use the probe calls for lookups.
    options["environment"]["VLLM_MOONCAKE_STORE_SELECTIVE_LEASE"] = "1"
    with Engine(tmp_path, **options) as second:
        warm = second.generate(asked, logits=True)
        assert (cold["cached"], warm["cached"]) == ([0], [288])
        assert_same(warm, cold)
        second.settle()
        for node in cluster.nodes:
            node.kill()
        assert_same(second.generate(asked, logits=True, reset=True), cold)
