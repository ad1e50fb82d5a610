"""Tests `kvstore doctor --engine` on real vLLM servers."""

import json
import threading
from contextlib import ExitStack, contextmanager

import pytest
from builders import write_private
from command import run_process
from vllm_engine import HAS_TIER, NEEDS_VLLM, offloading, prompts, tier
from vllm_servers import Server, complete

from kvstore.cli.doctor_engines import examine_engines

pytestmark = NEEDS_VLLM
USUAL = {"model": "llama", "extra": {}, "dtype": "bfloat16", "max_model_len": 3000}
DEVELOPMENT = {"VLLM_SERVER_DEV_MODE": "1"}


@contextmanager
def serving(folder, node, *engines, **until):
    with ExitStack() as stack:
        servers = []
        for options in engines:
            servers.append(Server(folder, address=node.address, **USUAL | options))
            stack.callback(servers[-1].kill)
        for server in servers:
            server.wait(**until)
        yield [server.url for server in servers]


def verdicts(urls, **how):
    results = examine_engines(urls, None, **{"may_reset": False} | how)
    print(*results, sep="\n")
    return [result.verdict for result in results]


def test_a_sound_engine_agrees_and_one_that_swaps_two_layers_differs(tmp_path, node):
    key = {"api_key": "secret"}
    with serving(tmp_path, node, key, key | {"prepare": "swap_two_layers_in_loads"}) as urls:
        flags = ["doctor", "--json", *(f"--engine={url}" for url in urls)]
        assert "--api-key-file" in run_process(*flags).stderr
        flags += ["--api-key-file", write_private(tmp_path / "key", "secret\n")]
        done = run_process(*flags, timeout_s=240)
    sound, swapping = json.loads(done.stdout)["engines"]
    assert (done.returncode, sound["verdict"], swapping["verdict"]) == (1, "agrees", "differs")
    assert (sound["engine"], sound["writer"], sound["hit_tokens"]) == (*urls, 2592)


@pytest.mark.long
def test_a_single_engine_needs_a_reset_and_no_report_of_hits(tmp_path, node):
    options = {"variables": DEVELOPMENT, "enable_prompt_tokens_details": False}
    with serving(tmp_path, node, options) as urls:
        assert verdicts(urls) == ["cannot tell"]
        assert verdicts(urls, may_reset=True) == ["agrees"]


@HAS_TIER
@pytest.mark.long
def test_the_tier_agrees_only_if_the_store_and_not_vllms_cpu_tier_has_supplied_the_hit(
    tmp_path, node
):
    options = offloading(tier(node.address)) | {"variables": DEVELOPMENT}
    options["kv_transfer_config"] = json.dumps(options["kv_transfer_config"])
    with serving(tmp_path, node, options, options, ready="vllm:num_requests_running") as urls:
        assert verdicts(urls) == ["agrees"] * 2
        node.kill()
        assert verdicts(urls[:1], may_reset=True) == ["cannot tell"]


@pytest.mark.long
def test_one_engine_under_two_names_proves_nothing(tmp_path, node):
    with serving(tmp_path, node, {}) as (url,):
        assert verdicts([url, url.replace("127.0.0.1", "localhost")]) == ["cannot tell"] * 2


@pytest.mark.long
@pytest.mark.parametrize(
    ("extra", "verdict"), [({"weights": "one"}, "differs"), ({}, "shares nothing")]
)
def test_other_weights_differ_under_one_name(tmp_path, node, extra, verdict):
    engines = (
        {"model": name, "extra": extra | {"model": "m"}} for name in ("llama", "llama-tuned")
    )
    with serving(tmp_path, node, *engines) as urls:
        assert verdicts(urls) == [verdict] * 2


@pytest.mark.long
def test_another_implementation_differs_without_its_guard(tmp_path, node):
    both = {"model": "llama4", "dtype": "float32", "prepare": "ignore_the_implementation"}
    both["disable_hybrid_kv_cache_manager"] = True  # Otherwise their KV groups differ too.
    with serving(tmp_path, node, both, both | {"model_impl": "transformers"}) as urls:
        native, other = verdicts(urls)
    # The other implementation's own noise is large on this model, and may hide the fault.
    assert (native, other) in (("differs", "differs"), ("differs", "cannot tell"))


@pytest.mark.long
@pytest.mark.timeout(3600)
def test_sound_engines_never_differ_beside_other_traffic(tmp_path, node):
    done = threading.Event()

    def traffic(url):
        for seed in range(100_000):
            complete(url, prompts(20 + seed * 37 % 300, seed=seed)[0])
            if done.wait(0.1):
                return

    with serving(tmp_path, node, {}, {"max_num_batched_tokens": 500}) as urls:
        users = [threading.Thread(target=traffic, args=[url]) for url in urls]
        for user in users:
            user.start()
        try:
            found = [verdict for _ in range(30) for verdict in verdicts(urls)]
        finally:
            done.set()
            for user in users:
                user.join()
    assert found == ["agrees"] * 60
