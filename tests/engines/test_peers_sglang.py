"""Tests a real SGLang server on a two-node cluster, using the fakes in
examples/sglang/serve_cpu.py.
"""

import json
import os
import re
import shutil
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from urllib.error import HTTPError
from urllib.request import Request, urlopen

import pytest
from builders import write_private
from engine_routes import assert_classified
from nodes import NodeProcess, until
from page_writers import Source
from peers import (
    AS_MOONCAKE,
    ENGINES,
    EXAMPLES,
    NEEDS_PEERS,
    Program,
    environment_with,
    output_of,
)
from ports import free_port
from releases import LATEST, package_of
from vllm_engine import MIB, Engine, prompts, usage
from vllm_servers import conducted, metric

from kvstore.cli.doctor_engines import examine_engines
from kvstore.integrations.sglang import settings, variables, writers

pytestmark = NEEDS_PEERS
PYTHON = ENGINES / "vllm/bin/python"  # SGLang needs the packages of the vLLM environment.
# The value is the name of a folder in KVSTORE_ENGINES.
SGLANG = os.environ.get("KVSTORE_SGLANG", "sglang")
TIMEOUT_S = 2
KEY = "an API key"
CHAT_MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"


def ours(address):
    return "dynamic", {
        "backend_name": "kvstore",
        "module_path": "kvstore.integrations.sglang",
        "class_name": "KvstoreHiCache",
        "hicache_storage_pass_prefix_keys": True,
        "address": address,
        "timeout_s": TIMEOUT_S,
    }


def post(url, body, method="POST"):
    """Sends a JSON request, and returns the response's body and headers."""
    headers = {"Content-Type": "application/json", "Authorization": f"Bearer {KEY}"}
    request = Request(url, json.dumps(body).encode(), headers, method=method)
    with urlopen(request, timeout=300) as answer:
        return answer.read(), answer.headers


class Server(Program):
    def __init__(self, folder, model, backend, *flags):
        port, (name, extra) = free_port(), backend
        self.url = f"http://127.0.0.1:{port}"
        command = [PYTHON, EXAMPLES / "sglang" / "serve_cpu.py", f"--model-path={model}"]
        command += [f"--port={port}", f"--api-key={KEY}", "--page-size=16", "--enable-metrics"]
        command += ["--enable-hierarchical-cache", f"--hicache-storage-backend={name}"]
        command += ["--hicache-storage-prefetch-policy=wait_complete", "--enable-cache-report"]
        command += ["--hicache-storage-backend-extra-config", json.dumps(extra), *flags]
        command += [] if model == CHAT_MODEL else ["--skip-tokenizer-init"]
        before = AS_MOONCAKE if name == "mooncake" else []
        super().__init__(folder, [*before, *command], environment_with(folder, SGLANG))

    def ready(self):
        self.wait_for("ready to roll")
        return self

    def generate(self, prompt, **more):
        how = {"temperature": 0, "max_new_tokens": 8, "ignore_eos": True}
        began = time.monotonic()
        body = {"input_ids": prompt, "sampling_params": how, **more}
        answer = json.loads(post(f"{self.url}/generate", body)[0])
        cached = answer["meta_info"]["cached_tokens"]
        return {"tokens": answer["output_ids"], "cached": cached, "s": time.monotonic() - began}


@pytest.fixture(scope="module")
def models(tmp_path_factory):
    with Engine(tmp_path_factory.mktemp("models"), model=None) as maker:
        return [maker.make(model=name) for name in ("llama", "llama-tuned")]


def commits(nodes):
    return sum(usage(node).commits for node in nodes)


def test_a_restarted_server_hits_and_outlives_frozen_and_killed_nodes(tmp_path, cluster, models):
    asked, backend = prompts(300, 300, 300), ours(cluster.master.address)
    with Server(tmp_path, models[0], backend) as first:
        first.ready()
        cold = [first.generate(each) for each in asked]
        until(lambda: commits(cluster.nodes) >= 3 * 19, 60)
        assert 'pass_prefix_keys": true;' not in first.log()
    with Server(tmp_path, models[0], backend) as second:
        warm = second.ready().generate(asked[0])
        assert (cold[0]["cached"], warm["cached"], warm["tokens"]) == (0, 288, cold[0]["tokens"])
        # Varied output tokens show that the answer depends on the KV.
        assert len(set(warm["tokens"])) > 4
        until(lambda: metric(second.url, "sglang:prefetch_pgs_sum") == 18)

        with ExitStack() as frozen:
            for node in cluster.nodes:
                frozen.enter_context(node.paused())
            hung = second.generate(asked[1])
        for node in cluster.nodes:
            node.kill()
        dead = second.generate(asked[2])
        print(f"seconds: hit {warm['s']}, frozen {hung['s']}, dead {dead['s']}")
        for answer, computed in ((hung, cold[1]), (dead, cold[2])):
            assert (answer["cached"], answer["tokens"]) == (0, computed["tokens"])
            assert answer["s"] < TIMEOUT_S + 1 + 2 * computed["s"]


@pytest.mark.ci
def test_a_server_starts_before_its_node_and_never_mixes_weights(tmp_path, models):
    address, asked = f"127.0.0.1:{free_port()}", prompts(300, 300, 300)
    flags = ["--hicache-mem-layout=layer_first", f"--admin-api-key={KEY}"]
    with Server(tmp_path, models[0], ours(address), *flags) as server:
        server.ready().generate(asked[0])
        assert "no answer" in server.log()
        # Default settings must not trigger the warning about restricted sharing.
        assert "shares pages only" not in server.log()
        with NodeProcess(tmp_path, dram=256 * MIB, listen=[address]) as node:
            until(
                lambda: server.generate(prompts(40, seed=time.time_ns())[0]) and commits([node]), 60
            )
            before, cold = commits([node]), server.generate(asked[1])
            until(lambda: commits([node]) >= before + 19, 60)
            post(f"{server.url}/flush_cache?timeout=30", {})
            warm = server.generate(asked[1])
            assert (warm["cached"], warm["tokens"]) == (288, cold["tokens"])

            # SGLang refuses an update while it has backups under way; a flush waits for them.
            post(f"{server.url}/flush_cache?timeout=30", {})
            post(f"{server.url}/update_weights_from_disk", {"model_path": models[1]})
            before, tuned = commits([node]), server.generate(asked[1])
            assert tuned["cached"] == 0
            assert tuned["tokens"] != cold["tokens"]
            server.generate(asked[2])
            assert commits([node]) == before
            assert "the weights were updated" in server.log()

            def attach(**more):
                extra = json.dumps(ours(address)[1] | more)
                body = {"hicache_storage_backend": "dynamic"}
                post(where, body | {"hicache_storage_backend_extra_config_json": extra}, "PUT")

            where = f"{server.url}/hicache/storage-backend"
            post(f"{server.url}/flush_cache?timeout=30", {})
            post(where, {}, "DELETE")
            with pytest.raises(HTTPError) as refused:
                attach()
            with refused.value as answer:
                assert b"name the weights" in answer.read()
            attach(weights="tuned")
            assert server.generate(asked[1])["cached"] == 0
            until(lambda: commits([node]) >= before + 19, 60)
            post(f"{server.url}/flush_cache?timeout=30", {})
            again = server.generate(asked[1])
            assert (again["cached"], again["tokens"]) == (288, tuned["tokens"])

            # Imitate a trainer's RDMA write by letting the weight checker reset the input norms.
            kept = ["proj", "embed", "lm_head", "rotary", "post_attention", "model.norm"]
            post(f"{server.url}/flush_cache?timeout=30", {})
            post(f"{server.url}/begin_weight_update", {})
            write = {"action": "reset_tensors", "skip_tensor_list": kept}
            post(f"{server.url}/weights_checker", write)
            post(f"{server.url}/end_weight_update", {})
            written = server.generate(asked[1])
            assert written["cached"] == 0
            assert written["tokens"] != tuned["tokens"]


def test_the_doctor_finds_that_servers_agree_unless_other_weights_have_their_name(
    tmp_path, node, models
):
    name, extra = ours(node.address)
    backend = name, extra | {"weights": "one name"}
    tuned = shutil.copytree(models[1], tmp_path / Path(models[0]).name)
    key = write_private(tmp_path / "key", KEY)
    with ExitStack() as stack:
        servers = [
            stack.enter_context(Server(tmp_path, model, backend, f"--admin-api-key={KEY}", *flags))
            for model, *flags in (
                (models[0],),
                (models[0], "--hicache-host-memory-mode=buffer_only"),
                (tuned,),
            )
        ]
        urls = [server.ready().url for server in servers]
        results = examine_engines(urls, key, may_reset=False)
        results += examine_engines(urls[:1], key, may_reset=True)
    print(*results, sep="\n")
    assert [result.verdict for result in results] == ["differs", "agrees", "differs", "agrees"]


def test_an_adapter_that_is_trained_again_misses_after_a_restart(tmp_path, node, models):
    folder, (asked,), answers = tmp_path / "sql", prompts(300), []
    name, extra = ours(node.address)
    flags = [f"--lora-paths=sql={folder}", "--lora-backend=torch_native"]
    for seed in (1, 1, 2):
        with Engine(tmp_path, model=None) as trainer:
            trainer.train(folder=str(folder), seed=seed)
        with Server(tmp_path, models[0], (name, extra | {"weights": "named"}), *flags) as server:
            answers.append(server.ready().generate(asked, lora_path="sql"))
            until(lambda: commits([node]) >= 19, 60)
    assert [each["cached"] for each in answers] == [0, 288, 0]
    assert answers[0]["tokens"] == answers[1]["tokens"] != answers[2]["tokens"]


def test_its_own_mooncake_backend_hits_through_the_compatible_module(tmp_path, cluster, models):
    where = {"master_server_address": cluster.master.address, "local_hostname": "127.0.0.1"}
    backend, (asked,) = ("mooncake", where | {"metadata_server": "P2PHANDSHAKE"}), prompts(300)
    with Server(tmp_path, models[0], backend) as first:
        cold = first.ready().generate(asked)
        until(lambda: commits(cluster.nodes) > 2 * 19, 60)
    with Server(tmp_path, models[0], backend) as second:
        warm = second.ready().generate(asked)
    assert (cold["cached"], warm["cached"], warm["tokens"]) == (0, 288, cold["tokens"])


def test_the_conductor_routes_chats_by_cache_and_fails_over_to_a_hit(tmp_path, cluster):
    def chat(text):
        messages = [{"role": "system", "content": text}, {"role": "user", "content": "Go on."}]
        body = {"model": CHAT_MODEL, "messages": messages, "max_tokens": 4, "temperature": 0}
        answer, headers = post(f"{url}/v1/chat/completions", body)
        answer = json.loads(answer)
        cached = (answer["usage"]["prompt_tokens_details"] or {}).get("cached_tokens", 0)
        return headers["X-Kvstore-Prefill"], cached, answer["choices"][0]["message"]["content"]

    texts = [" ".join(f"{word} {i}" for i in range(100)) for word in ("apple", "pear")]
    with ExitStack() as stack:
        backend = ours(cluster.master.address)
        servers = [stack.enter_context(Server(tmp_path, CHAT_MODEL, backend)) for _ in range(2)]
        flags = [f"--engine={server.ready().url}" for server in servers]
        url, _ = stack.enter_context(conducted(tmp_path, *flags))
        # The second request arrives while the first is being computed.
        with ThreadPoolExecutor(2) as clients:
            cold = list(clients.map(lambda i: time.sleep(i) or chat(texts[i]), range(2)))
        time.sleep(7)  # Wait for two rounds of health checks, each of which takes SGLang a second.
        warm = [chat(text) for text in reversed(texts)][::-1]
        assert cold[0][0] != cold[1][0]
        assert [(engine, said) for engine, _, said in warm] == [(e, said) for e, _, said in cold]
        assert min(cached for _, cached, _ in warm) >= 256
        log = (tmp_path / "conductor0.log").read_text()
        assert "hangs" not in log
        assert "tokenise" not in log

        next(server for server in servers if server.url == cold[0][0]).close()
        engine, cached, said = chat(texts[0])
        assert (engine, cached >= 256, said) == (cold[1][0], True, cold[0][2])


@pytest.mark.ci
@pytest.mark.parametrize("sglang", sorted({SGLANG, "sglang-0.5.23"}))
def test_the_backend_moves_the_pages_of_sglangs_host_pools(tmp_path, sglang):
    """Runs sglang_pools.py in SGLang's Python, to cover pool types that a CPU cannot serve."""
    # One of the checks relies on LRU eviction order.
    with NodeProcess(tmp_path, dram=32 * MIB, policy="lru") as node:
        script, environment = (
            Path(__file__).with_name("sglang_pools.py"),
            environment_with(tmp_path, sglang),
        )
        said = output_of(PYTHON, script, node.address, tmp_path, environment=environment)
    print(said)
    assert said.endswith("all 27 checks passed\n")


@pytest.mark.ci
@pytest.mark.parametrize("sglang", sorted({SGLANG, "sglang-0.5.23"}))
def test_plain_pages_that_the_latest_release_has_saved_are_loaded(tmp_path, sglang):
    script, today = (
        Path(__file__).with_name("sglang_released.py"),
        environment_with(tmp_path, sglang),
    )
    released = today | {"PYTHONPATH": f"{package_of(LATEST)}:{today['PYTHONPATH']}"}
    with NodeProcess(tmp_path, dram=64 * MIB) as node:
        saved, loaded = (
            output_of(PYTHON, script, node.address, tmp_path, verb, environment=environment)
            for verb, environment in (("save", released), ("load", today))
        )
    assert [f"package {package_of(LATEST)}\n" in said for said in (saved, loaded)] == [True, False]
    pages = [re.findall(r"(?m)^page \w+$", said) for said in (saved, loaded)]
    assert len(set(pages[0])) == 24
    assert pages[0] == pages[1]


@pytest.mark.ci
def test_the_backend_moves_the_host_pools_of_sparse_and_context_parallel_models(tmp_path, node):
    script, environment = (
        Path(__file__).with_name("sglang_models.py"),
        environment_with(tmp_path, "sglang"),
    )
    said = output_of(PYTHON, script, node.address, environment=environment)
    assert said.endswith("all 9 checks passed\n")


@pytest.mark.parametrize("model", ["sparse", "deepseek_v4", "latents_and_states"])
def test_adaptive_keeps_whole_prompts_of_several_host_pools(tmp_path, model):
    script, environment = (
        Path(__file__).with_name("sglang_models.py"),
        environment_with(tmp_path, "sglang"),
    )
    ratios = {}
    for policy in ("lru", "adaptive"):
        with NodeProcess(tmp_path, dram=64 * MIB, policy=policy) as node:
            said = output_of(PYTHON, script, node.address, model, environment=environment)
        ratios[policy] = float(said.split()[-1])
    print(ratios)
    assert ratios["adaptive"] > ratios["lru"] + 0.1


def test_a_server_whose_host_pool_is_only_a_buffer_hits_what_left_its_gpu(
    tmp_path, cluster, models
):
    # Together, the other prompts overflow the GPU's cache of 4,096 tokens.
    asked, *others = prompts(300, *[900] * 6)
    flags = ["--hicache-host-memory-mode=buffer_only", "--hicache-ratio=0.5"]
    with Server(tmp_path, models[0], ours(cluster.master.address), *flags) as server:
        cold = server.ready().generate(asked)
        until(lambda: commits(cluster.nodes) >= 19, 60)
        for prompt in others:
            before = commits(cluster.nodes)
            server.generate(prompt)
            until(lambda before=before: commits(cluster.nodes) >= before + 56, 60)
        warm = server.generate(asked)
        assert (cold["cached"], warm["cached"], warm["tokens"]) == (0, 288, cold["tokens"])
        until(lambda: metric(server.url, "sglang:prefetch_pgs_sum") == 18)


@pytest.mark.ci
def test_a_setting_that_an_indexer_or_kv_writer_reads_separates_or_has_a_reason():
    read = Source(ENGINES / SGLANG / "sglang").words()
    assert "SGLANG_DISABLE_DSA_INDEXER_FUSION" in read["indexer"]
    assert "SGLANG_ENABLE_ASYNC_ASSERT" in read["writer"]
    shared = (settings.NEUTRAL | variables.NEUTRAL) - {*" ".join(writers.HARMLESS.values()).split()}
    # A KV writer also writes plain pages, which OF_CODED_PAGES does not separate.
    for kind, names in (("indexer", shared - writers.OF_CODED_PAGES), ("writer", shared)):
        assert {name: read[kind][name] for name in names & read[kind].keys()} == {}


@pytest.mark.ci
def test_the_conductor_has_classified_every_post_route():
    assert_classified(ENGINES / SGLANG / "sglang/srt/entrypoints")
