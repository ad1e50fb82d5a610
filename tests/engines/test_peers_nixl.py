"""Tests kvstore together with real NIXL, in one process and in vLLM (examples/nixl/serve.sh)."""

import importlib.util
import json
import os
import sys
from contextlib import ExitStack, suppress
from pathlib import Path
from urllib.request import Request

import pytest
from builders import same_package
from nodes import NodeProcess, until
from peers import ENGINES, EXAMPLES, NEEDS_PEERS, output_of
from pool import Pool
from ports import free_port
from vllm_engine import MIB, Engine, packages_in, prompts, usage
from vllm_servers import NAME, Server, complete, metric, page

pytestmark = NEEDS_PEERS
LOOPBACK = {"UCX_NET_DEVICES": "lo"}
OF_NIXL = "nixl_cu13.libs"
FIRST, MORE = prompts(300, 100)


@pytest.fixture(autouse=True)
def _nodes_offer_ucx(monkeypatch):
    for name, value in (LOOPBACK | {"KVSTORE_UCX": "1"}).items():
        monkeypatch.setenv(name, value)


def other_ucx():
    return Path(importlib.util.find_spec("libucx").origin).parent


@pytest.mark.parametrize(
    ("steps", "copies"),
    [
        ("nixl store nixl store nixl_hears", [OF_NIXL]),
        ("import_nixl store nixl store nixl_hears", [OF_NIXL]),
        ("other_ucx import_nixl store", ["another"]),
        ("store", ["another"]),
        ("store nixl store nixl nixl_hears", ["another", OF_NIXL]),
    ],
)
def test_the_store_adds_no_second_ucx_and_warns_of_anothers(tmp_path, steps, copies):
    environment = same_package() | {"OTHER_UCX": str(other_ucx() / "lib/libucp.so.0")}
    # This copy of UCX plays the role of the system's.
    environment["LD_LIBRARY_PATH"] = str(other_ucx() / "lib")
    environment.pop("UCX_LOG_FILE", None)
    environment["PYTHONPATH"] += f":{ENGINES / 'nixl'}"
    with NodeProcess(tmp_path, dram=32 * MIB) as node:
        command = [sys.executable, Path(__file__).with_name("beside_nixl.py"), node.address]
        said = output_of(*command, *steps.split(), environment=environment)
    loaded = json.loads(said.splitlines()[-1])
    assert sorted(each if each == OF_NIXL else "another" for each in loaded) == copies
    assert "unused environment variable" not in said
    assert ("several copies of UCX" in said) == (len(copies) > 1)


def recipe(folder, role, transport):
    """Returns the configuration that the example gives to `vllm serve`."""
    (folder / "vllm").write_text('#!/bin/sh\necho "$4"\n')
    (folder / "vllm").chmod(0o700)
    given = {
        "PATH": f"{folder}:{os.environ['PATH']}",
        "TRANSPORT": transport,
        "KVSTORE_ADDRESS": "-",
    }
    return json.loads(output_of("bash", EXAMPLES / "nixl/serve.sh", role, "m", environment=given))


def copies_of_ucx(server):
    """Returns the folder names of the UCX libraries that the server's processes have loaded."""
    mapped = []
    for maps in Path("/proc").glob("[0-9]*/maps"):
        # An unrelated process may exit during the scan.
        with suppress(ProcessLookupError, FileNotFoundError):
            if os.getpgid(int(maps.parent.name)) == server.pid:
                mapped += maps.read_text().split()
    return {Path(each).parent.name for each in mapped if "/libucp" in each}


def post(url, body):
    request = Request(url, json.dumps(body).encode(), {"Content-Type": "application/json"})
    return json.loads(page(request))


def ucx_paths(server):
    (paths,) = post(f"{server.url}/collective_rpc", {"method": "store_paths"})["results"]
    return [path for path in paths if path["address"] == "ucx"]


def disaggregated(prefill, decode, prompt):
    """Calls prefill and then decode, like llm-d's sidecar. Returns (cached count, output
    tokens).
    """
    body = {"model": NAME, "prompt": prompt, "max_tokens": 1}
    body["kv_transfer_params"] = {"do_remote_decode": True, "do_remote_prefill": False}
    answer = post(f"{prefill.url}/v1/completions", body)
    cached = (answer["usage"]["prompt_tokens_details"] or {}).get("cached_tokens", 0)
    params = answer["kv_transfer_params"]
    return cached, complete(decode.url, prompt, kv_transfer_params=params)["tokens"]


@pytest.fixture(scope="module")
def cold(tmp_path_factory):
    """Returns reference prompts and answers for two turns, computed without any cache."""
    with Engine(tmp_path_factory.mktemp("cold"), enable_prefix_caching=False) as engine:
        (first,) = engine.generate([FIRST], tokens=8)["tokens"]
        (second,) = engine.generate([FIRST + first + MORE], tokens=8)["tokens"]
    assert len(set(second)) > 4  # Varied output tokens show that the answer depends on the KV.
    return [(FIRST, first), (FIRST + first + MORE, second)]


@pytest.mark.parametrize("first", ["nixl", "kvstore"])
@pytest.mark.parametrize("transport", ["tcp", "ucx"])
def test_a_second_turn_hits_on_the_other_prefill_engine(tmp_path, cold, transport, first):
    for package in (*(ENGINES / "nixl").iterdir(), other_ucx()):
        (packages_in(tmp_path) / package.name).symlink_to(package)
    with Pool(tmp_path) as pool, ExitStack() as stack:
        node, servers = pool.node("", 64), []
        # Remove the Unix socket, so that the engines cannot use shared memory.
        Path(node.path).unlink()
        for role in ("prefill", "prefill", "decode"):
            config = recipe(tmp_path, role, transport)
            if (first, role) == ("kvstore", "prefill"):
                config["kv_connector_extra_config"]["connectors"].reverse()
            variables = LOOPBACK | {"KVSTORE_ADDRESS": pool.master.address}
            variables["VLLM_NIXL_SIDE_CHANNEL_HOST"] = "127.0.0.1"
            variables["VLLM_NIXL_SIDE_CHANNEL_PORT"] = str(free_port())
            variables |= {"VLLM_SERVER_DEV_MODE": "1", "FIRST_UCX": first}
            options = {"variables": variables, "kv_transfer_config": json.dumps(config)}
            options["worker_extension_cls"] = "vllm_paths.Paths"
            servers.append(Server(tmp_path, "llama", "", {}, **options))
            stack.callback(servers[-1].kill)
            servers[-1].wait()
        one, other, decode = servers
        # Warm up, because an engine's first call to a node uses TCP while UCX connects.
        complete(other.url, MORE)
        until(lambda: usage(node).commits == 3, 60)
        until(lambda: all(path["state"] == "active" for path in ucx_paths(other)), 60)
        assert disaggregated(one, decode, cold[0][0]) == (0, cold[0][1])
        until(lambda: usage(node).commits >= 3 + 9, 60)
        assert disaggregated(other, decode, cold[1][0]) == (288, cold[1][1])

        until(lambda: metric(decode.url, "vllm:nixl_bytes_transferred_count") == 2, 60)
        assert metric(decode.url, "vllm:nixl_num_failed_transfers_total") == 0
        assert metric(decode.url, "vllm:kvstore_loaded_bytes_total") == 0
        loaded = metric(other.url, "vllm:kvstore_loaded_bytes_total")
        by_ucx = sum(path["received_bytes"] for path in ucx_paths(other))
        assert by_ucx // loaded == (transport == "ucx")
        for copies in map(copies_of_ucx, servers):
            assert (OF_NIXL in copies, len(copies)) == (True, 1 if first == "nixl" else 2)
