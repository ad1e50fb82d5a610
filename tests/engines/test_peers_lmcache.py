"""Tests vLLM, LMCache's real server with kvstore as its L2, and a cluster of two nodes."""

import json
from contextlib import ExitStack, contextmanager

from nodes import until
from peers import ENGINES, NEEDS_PEERS, Program, environment_with
from ports import free_port
from vllm_engine import PYTHON, Engine, assert_same, prompts, usage

pytestmark = NEEDS_PEERS
TIMEOUT_S = 2


@contextmanager
def started(folder, address, params=None, **options):
    """Starts a fresh engine and LMCache server, so that any hit must come from the store."""
    adapter = {
        "type": "native_plugin",
        "module_path": "kvstore.integrations.lmcache",
        "class_name": "KvstoreL2Connector",
        "adapter_params": {"address": address, "timeout_s": TIMEOUT_S, **(params or {})},
    }
    port = free_port()
    command = [PYTHON, "-m", "lmcache.cli.main", "server", "--host=127.0.0.1", f"--port={port}"]
    command += ["--http-host=127.0.0.1", f"--http-port={free_port()}", "--l1-size-gb=0.25"]
    command += ["--eviction-policy=LRU", "--chunk-size=64", "--supported-transfer-mode=auto"]
    environment = environment_with(folder, "lmcache")
    config = {
        "kv_connector": "LMCacheMPConnector",
        "kv_role": "kv_both",
        "kv_load_failure_policy": "recompute",
        "kv_connector_extra_config": {
            "lmcache.mp.host": "tcp://127.0.0.1",
            "lmcache.mp.port": port,
        },
    }
    with Program(folder, [*command, "--l2-adapter", json.dumps(adapter)], environment) as server:
        server.wait_for("Uvicorn running")
        with Engine(
            folder,
            kv_transfer_config=config,
            packages=ENGINES / "lmcache",
            prepare="make_room_for_lmcache",
            environment={"LMCACHE_TRACK_USAGE": "false"},
            **options,
        ) as engine:
            yield engine, server


def test_a_restarted_server_hits_and_outlives_frozen_and_killed_nodes(tmp_path, cluster):
    asked = [[prompt] for prompt in prompts(300, 300, 300)]
    with started(tmp_path, cluster.master.address) as (engine, _):
        cold = [engine.generate(each, logits=True) for each in asked]
        until(lambda: sum(usage(node).commits for node in cluster.nodes) == 12, 60)
    with started(tmp_path, cluster.master.address) as (engine, server):
        warm = engine.generate(asked[0], logits=True)
        assert (cold[0]["cached"], warm["cached"]) == ([0], [256])
        assert_same(warm, cold[0])

        with ExitStack() as frozen:
            for node in cluster.nodes:
                frozen.enter_context(node.paused())
            hung = engine.generate(asked[1], logits=True)
        for node in cluster.nodes:
            node.kill()
        dead = engine.generate(asked[2], logits=True)
        print(f"seconds: hit {warm['seconds']}, frozen {hung['seconds']}, dead {dead['seconds']}")
        for answer, computed in ((hung, cold[1]), (dead, cold[2])):
            assert_same(answer, computed)
            assert answer["seconds"] < TIMEOUT_S + 1 + 2 * computed["seconds"]
        until(lambda: "blocks were not saved" in server.log())


def test_adapters_are_told_apart_by_the_salts_that_the_store_requires(tmp_path, node):
    """LMCache's keys include a request's cache_salt, but not its LoRA adapter."""
    asked, strict = prompts(300), {"require_salt": True}
    adapter = {"lora_name": "sql", "lora_int_id": 1, "lora_path": str(tmp_path / "sql")}
    with started(tmp_path, node.address, strict, enable_lora=True) as (engine, server):
        engine.train(folder=adapter["lora_path"], seed=1)
        engine.generate(asked, adapter=adapter)
        until(lambda: "a request has no cache_salt" in server.log())
        cold = engine.generate(asked, adapter=adapter, salt="sql-1", logits=True)
        until(lambda: usage(node).commits == 4, 60)
    with started(tmp_path, node.address, strict, enable_lora=True) as (engine, _):
        assert [engine.generate(asked, salt=salt)["cached"] for salt in (None, "base")] == [
            [0],
            [0],
        ]
        warm = engine.generate(asked, adapter=adapter, salt="sql-1", logits=True)
    assert warm["cached"] == [256]
    assert_same(warm, cold)
