"""Tests that real routers follow the KV events of two real engines, each with a node on a
host of its own.
"""

import json
import subprocess
import time
from contextlib import suppress
from pathlib import Path
from urllib.request import Request

import pytest
from nodes import until
from peers import ENGINES, NEEDS_PEERS, Program
from pool import Pool
from ports import free_port
from vllm_engine import MIB, PYTHON, prompts, vllm_environment
from vllm_servers import NAME, Server, complete, metric, page

import kvstore
from kvstore.cli.tenants import call

pytestmark = NEEDS_PEERS
ROUTERS = ENGINES / "routers" / "bin" / "python"
CHATS = 20


def start_script(pool, python, script, *words):
    """Starts a script. Returns a function that sends it a line of JSON and reads a line back."""
    words = [python, Path(__file__).with_name(script), *words]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    process = pool.enter_context(subprocess.Popen(words, env=vllm_environment(), **pipes))
    pool.callback(process.kill)
    assert process.stdout.readline() == "ready\n"

    def ask(question):
        print(json.dumps(question), file=process.stdin, flush=True)
        return process.stdout.readline().strip()

    return ask


def difference(node, spec, listed):
    """Returns how much a subscriber's block list differs from the node's, as a fraction."""
    with kvstore.connect(node.address, spec, transport="tcp", timeout_s=10) as store:
        held = {each.key for each in store.list()}
        return len(held ^ {store.keys(tokens)[-1] for tokens in listed}) / len(held)


def start_dynamo(pool, endpoints):
    """Returns a function that says whether the router sends a prompt to the engine at a URL."""
    sources = [f"{url}={endpoint}" for url, endpoint in endpoints.items()]
    select = start_script(pool, ROUTERS, "dynamo_selection.py", NAME, *sources)
    return lambda url, prompt: select(prompt) == url


def start_vllm_router(pool, urls):
    """Is like `start_dynamo`, but this router asks the engines for their endpoints."""
    port = free_port()
    words = [ROUTERS, "-m", "vllm_router.launch_router", "--host", "127.0.0.1", "--port", port]
    words += ["--prometheus-host", "127.0.0.1", "--prometheus-port", free_port()]
    words += ["--worker-startup-check-interval", 1, "--policy", "kv_aware"]
    words += ["--worker-urls", *urls]
    pool.enter_context(Program(pool.folder, words, vllm_environment()))

    def ready():
        with suppress(OSError):
            return bool(page(f"http://127.0.0.1:{port}/health"))
        return False

    def goes_to(url, prompt):
        before = metric(url, "vllm:kvstore_blocks_asked_for_total")
        body = json.dumps({"model": NAME, "prompt": prompt, "max_tokens": 2}).encode()
        headers = {"Content-Type": "application/json"}
        page(Request(f"http://127.0.0.1:{port}/v1/completions", body, headers))
        return metric(url, "vllm:kvstore_blocks_asked_for_total") == before + 10

    until(ready, 60)
    return goes_to


@pytest.mark.parametrize("kind", ["dynamo", "vllm-router"])
def test_later_turns_go_to_the_host_that_holds_them(tmp_path, kind):
    with Pool(tmp_path) as pool:
        nodes, servers, endpoints = [], [], []
        for host in ("near", "far"):
            nodes.append(pool.node(host, 32))
            # The wildcard endpoint binds to VLLM_HOST_IP.
            events = {"enable_kv_cache_events": True, "endpoint": "tcp://*:0"}
            hashes = {}
            if kind == "vllm-router":
                events |= {"replay_endpoint": f"tcp://127.0.0.1:{free_port()}", "topic": host}
                hashes["prefix_caching_hash_algo"] = "sha256_cbor"
                hashes["variables"] = {"VLLM_KV_EVENTS_USE_INT_BLOCK_HASHES": "0"}
            server = Server(
                tmp_path,
                "llama",
                pool.master.address,
                {"placement": "local"},
                boot_id=str(tmp_path / f"{host}.boot"),
                kv_events_config=json.dumps(events),
                kv_cache_memory_bytes=8 * MIB,
                **hashes,
            )
            pool.callback(server.kill)
            servers.append(server)
        for server in servers:
            server.wait()
            told = json.loads(page(f"{server.url}/kv_event_sources"))
            endpoints.append(told["0"]["endpoint"])
        urls = [server.url for server in servers]
        start = start_dynamo if kind == "dynamo" else start_vllm_router
        goes_to = start(pool, dict(zip(urls, endpoints, strict=True)))
        subscribers = [start_script(pool, PYTHON, "vllm_subscriber.py", at) for at in endpoints]
        time.sleep(2)  # A subscriber of ZeroMQ misses what is sent before it has connected.

        def flood(seed, count, **more):
            for url in urls:
                for number in range(count):
                    complete(
                        url, prompts(900, seed=seed + number + 50 * urls.index(url))[0], 1, **more
                    )

        flood(1000, 10)  # Fill the nodes.
        chats = [(urls[number % 2], prompts(330, seed=number)[0]) for number in range(CHATS)]
        for url, prompt in chats:
            complete(url, prompt, 1)
        # Push the chats out of the engines' own caches, without writing to the store.
        flood(2000, 3, kv_transfer_params={"max_offload_tokens": 0})
        assert all(node["free_bytes"] == 0 for node in pool.states().values())
        time.sleep(1)

        followed = sum(goes_to(url, [*prompt, 7, 8]) for url, prompt in chats)
        print(f"{followed} of {CHATS} later turns have gone to their host")
        assert followed >= 0.9 * CHATS

        # With local placement, a node holds only what the engine on its host has saved.
        (namespace,) = call(pool.master.address, b"", {"do": "list"}, 10)["namespaces"]
        spec = kvstore.BlockSpec.described(namespace["spec"])
        for url, node, subscriber in zip(urls, nodes, subscribers, strict=True):
            time.sleep(0.5)  # An idle engine polls its node ten times a second.
            # The engine publishes pending events with its next request.
            complete(url, [5, 6, 7], 4)
            differs = difference(node, spec, json.loads(subscriber(None)))
            print(f"a subscriber's list differs from its node's blocks by {differs:.1%}")
            assert differs <= 0.05
