"""Tests vLLM as the manual starts it: with minimal configuration, as a server, and from a
model hub.
"""

import hashlib
import json
import os
import re
import shlex
import signal
import socket
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from http.client import IncompleteRead
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import urlsplit
from urllib.request import Request, urlopen

import numpy as np
import pytest
from builders import same_package
from command import run_process
from nodes import until
from peers import Program, environment_with
from ports import free_port
from vllm_engine import (
    MIB,
    NEEDS_VLLM,
    PYTHON,
    Engine,
    assert_same,
    connector,
    packages_in,
    prompts,
    usage,
    vllm_environment,
)

pytestmark = NEEDS_VLLM
SERVER = [str(Path(PYTHON).parent / "vllm"), "serve", "--port", "PORT", "--enforce-eager"]
SERVER += [
    "--host",
    "127.0.0.1",
    "--max-model-len",
    "512",
    "--kv-cache-memory-bytes",
    str(64 * MIB),
]
MODEL = "distilbert/distilgpt2"  # This model is a 350 MB download.


def private_nodes(folder):
    """Returns the process ids of the nodes whose sockets are in `folder`."""
    found = []
    for path in folder.glob("kvstore/*.sock"):
        with socket.socket(socket.AF_UNIX) as client:
            client.connect(str(path))
            found.append(client.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED))
    return found


def ended(pid):
    with suppress(FileNotFoundError, ProcessLookupError):
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] == "Z"
    return True


@pytest.fixture
def sockets(tmp_path_factory):
    """Returns a folder with a short name, for the sockets of private nodes."""
    return tmp_path_factory.mktemp("run")


def test_all_ranks_share_a_private_node_whose_ssd_outlives_a_killed_engine(tmp_path, sockets):
    config = connector(dram="64MiB", ssd=str(tmp_path / "ssd"), ssd_capacity="1GiB")
    environment = {"XDG_RUNTIME_DIR": str(sockets), "KVSTORE_MASTER": "no such address"}
    options = {"kv_transfer_config": config, "environment": environment, "model": "gemma3"}
    asked = prompts(300)
    with Engine(tmp_path, tensor_parallel_size=2, **options) as first:
        cold = first.generate(asked, logits=True)
        assert first.generate(asked, reset=True)["cached"] == [288]
        (node,) = private_nodes(sockets)
        first.kill_children()  # A vLLM server also kills its children when it stops.
        first.close(kill=True)
    until(lambda: ended(node), 60)
    with Engine(tmp_path, **options) as second:
        warm = second.generate(asked, logits=True)
        (node,) = private_nodes(sockets)
    assert warm["cached"] == [288]
    assert_same(warm, cold)
    assert ended(node)


def test_a_private_node_that_dies_is_started_again(tmp_path, sockets):
    options = {"kv_transfer_config": connector(), "environment": {"XDG_RUNTIME_DIR": str(sockets)}}
    asked = prompts(300)
    with Engine(tmp_path, **options) as engine:
        cold = engine.generate(asked, logits=True)
        (first,) = private_nodes(sockets)
        os.kill(first, signal.SIGKILL)
        until(lambda: ended(first))
        until(lambda: engine.generate(asked, reset=True)["cached"] == [288], 60)
        assert_same(engine.generate(asked, logits=True, reset=True), cold)
        (second,) = private_nodes(sockets)
        assert "the private node has ended, and is started again" in engine.log()
    assert ended(second)
    assert not list(sockets.glob("kvstore/*"))


def test_the_first_log_line_has_a_command_that_shows_the_private_node(tmp_path):
    with Engine(tmp_path, kv_transfer_config=connector(dram="64MiB")) as engine:
        engine.generate(prompts(300))
        engine.settle()
        line = next(line for line in engine.log().splitlines() if "kvstore caches" in line)
        program, *words = shlex.split(line.partition("To watch it, run: ")[2])
        shown = run_process(*words, "--json")
    assert "native format" in line
    assert "(transport shm); the store has room for 16,384 tokens" in line
    assert (program, shown.returncode) == ("kvstore", 0)
    assert json.loads(shown.stdout)["health"]["healthy"]


def test_the_cpu_build_of_vllm_samples_within_the_limits_of_a_request(tmp_path):
    with Engine(tmp_path) as engine:
        (asked,) = prompts(20)
        sample = partial(engine.sample, prompt=asked)
        (best,), ranked = sample(top_k=1), engine.generate([asked], tokens=1, logits=True)
        likeliest = np.argsort(ranked["logits"][0][0])[::-1].tolist()
        assert [best] == sample(top_p=1e-6) == likeliest[:1]
        assert {best} < set(sample(top_k=3, top_p=0.999)) <= set(likeliest[:3])
        assert sample(allowed_token_ids=[5, 6], logit_bias={6: 100}) == [6]
        assert best not in sample(top_k=1, min_tokens=1, stop_token_ids=[best])


def test_without_an_address_the_environment_names_the_store(tmp_path, node):
    options = {"kv_transfer_config": connector(), "environment": {"KVSTORE_ADDRESS": node.address}}
    with Engine(tmp_path, model="gemma3", **options) as engine:
        engine.generate(prompts(300))
        ours = [line for line in engine.log().splitlines() if "[link.py:" in line]
    assert usage(node).slots == 27
    assert "caches gemma3 (KV groups: 2 window of 64 tokens, 1 full; blocks of 32 tokens" in ours[0]
    assert f"at {node.address} (transport shm); the store has room" in ours[0]


def test_it_works_beside_another_connector(tmp_path, node):
    other = {"kv_connector": "ExampleConnector", "kv_role": "kv_both"}
    other["kv_connector_extra_config"] = {"shared_storage_path": str(tmp_path / "other")}
    both = connector(connectors=[connector(node.address), other]) | {
        "kv_connector": "MultiConnector"
    }
    asked = prompts(300)
    with Engine(tmp_path, kv_transfer_config=both) as engine:
        cold = engine.generate(asked, logits=True)
        warm = engine.generate(asked, logits=True, reset=True)
        # NIXL returns the standard parameters, and vLLM exits if two connectors return one.
        assert engine.hand_over(asked[0], {"do_remote_decode": True}) is None
        params = engine.hand_over(asked[0], {"do_remote_decode": True, "kvstore_node": ""})
        assert (params.pop("kvstore_tokens"), list(params)) == (288, ["kvstore_namespace"])
    assert (warm["cached"], usage(node).slots) == ([288], 9)
    assert_same(warm, cold)


@contextmanager
def mock_hub(files):
    """Serves the model hub routes that vLLM needs to download one repository. Yields the URL."""
    commit = "1" * 40
    digests = {name: hashlib.sha1(content).hexdigest() for name, content in files.items()}
    tree = [{"type": "file", "path": n, "size": len(files[n]), "oid": digests[n]} for n in files]
    about = {"id": "owner/tiny", "sha": commit, "siblings": [{"rfilename": name} for name in files]}

    class Hub(BaseHTTPRequestHandler):
        def do_HEAD(self):
            path = urlsplit(self.path).path
            name, headers = path.rpartition("/")[2], {"X-Repo-Commit": commit}
            status, body = 200, json.dumps(tree if "/tree/" in path else about).encode()
            if "/resolve/" in path and name in files:
                body, headers["ETag"] = files[name], digests[name]
            elif "/resolve/" in path or name == "additional_chat_templates":
                status, body, headers["X-Error-Code"] = 404, b"", "EntryNotFound"
            self.send_response(status)
            for header in (headers | {"Content-Length": str(len(body))}).items():
                self.send_header(*header)
            self.end_headers()
            return body

        def do_GET(self):
            self.wfile.write(self.do_HEAD())

    with ThreadingHTTPServer(("127.0.0.1", 0), Hub) as server:
        threading.Thread(target=server.serve_forever).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()


@contextmanager
def served(folder, name, command, environment):
    """Starts an OpenAI API server. Yields its URL and a function that signals its processes."""
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        port = str(probe.getsockname()[1])
    words = [word.replace("PORT", port) for word in command]
    with (folder / f"{name}.log").open("wb") as log:
        process = subprocess.Popen(
            words, stdout=log, stderr=log, env=environment, start_new_session=True
        )

    def kill(number=signal.SIGKILL):
        with suppress(ProcessLookupError):
            os.killpg(process.pid, number)

    try:
        url = f"http://127.0.0.1:{port}"

        def answers():
            assert process.poll() is None, (folder / f"{name}.log").read_text()[-6000:]
            with suppress(OSError), urlopen(f"{url}/v1/models", timeout=5) as answer:
                return answer.status == 200
            return False

        until(answers, 300)
        yield url, kill
    finally:
        kill()
        process.wait()


def post(url, body):
    request = Request(url, json.dumps(body).encode(), {"Content-Type": "application/json"})
    with urlopen(request, timeout=120) as answer:
        return answer.read()


@pytest.mark.long
def test_a_server_of_a_model_named_by_its_repository(tmp_path, sockets):
    """The hub lists a file that vLLM does not download, and the weights go to --download-dir."""
    with Engine(tmp_path, model=None) as python:
        files = {
            path.name: path.read_bytes() for path in Path(python.make(model="gemma3")).iterdir()
        }
    command = [*SERVER[:2], "owner/tiny", *SERVER[2:], "--download-dir", str(tmp_path / "weights")]
    command += ["--kv-transfer-config", json.dumps(connector(fixed_weights=True))]
    command += ["--skip-tokenizer-init", "--enable-prompt-tokens-details", "--dtype", "float32"]
    body = {"prompt": prompts(300)[0], "temperature": 0, "return_token_ids": True}
    with mock_hub(files | {"README.md": b"tiny"}) as hub:
        environment = vllm_environment() | {
            "PYTHONPATH": str(packages_in(tmp_path)),
            "HF_ENDPOINT": hub,
            "HF_HOME": str(tmp_path / "hub"),
            "XDG_RUNTIME_DIR": str(sockets),
            "VLLM_SERVER_DEV_MODE": "1",  # Development mode enables /sleep and /wake_up.
            "TORCHDYNAMO_DISABLE": "1",
        }
        with served(tmp_path, "server", command, environment) as (url, kill):
            log = tmp_path / "server.log"
            until(lambda: "in a private node with up to 4 GiB" in log.read_text(), 60)
            cold = json.loads(post(f"{url}/v1/completions", body))
            for route in ("sleep", "wake_up"):  # Sleeping clears vLLM's own cache.
                post(f"{url}/{route}", {})
            warm = json.loads(post(f"{url}/v1/completions", body))
            (node,) = private_nodes(sockets)
            kill(signal.SIGINT)
            until(lambda: ended(node), 60)
    # The hit is rounded down to 128-token blocks.
    assert warm["usage"]["prompt_tokens_details"]["cached_tokens"] == 256
    assert warm["choices"][0]["token_ids"] == cold["choices"][0]["token_ids"]


@pytest.mark.long
def test_the_readmes_steps_show_a_hit_from_the_store(tmp_path, sockets):
    readme = (Path(__file__).parents[2] / "README.md").read_text()
    flags, steps = re.search(r"add\s`(--.*?)`\.\s+```sh\n(.*?)```", readme, re.DOTALL).groups()
    script = steps.replace("--host", f"{flags} --host").replace("8000", str(free_port()))
    environment = environment_with(tmp_path) | {"XDG_RUNTIME_DIR": str(sockets)}
    environment["PATH"] = f"{Path(PYTHON).parent}:{environment['PATH']}"
    with Program(tmp_path, ["bash", "-c", f"{script}\nwait"], environment) as shell:
        shell.wait_for("kvstore_loads=1, loaded_MiB=")
        # The response may be printed after the log line above.
        shell.wait_for('"cached_tokens":640')
    cached = re.compile('"cached_tokens":([0-9]+)')
    assert cached.findall(shell.log()) == cached.findall(steps) == ["0", "640"]


@pytest.mark.long
def test_a_trained_model_gives_the_same_text_on_a_hit(tmp_path):
    filler = "The river runs past the mill, and the road follows it to the sea. " * 25
    prompt = f"The keeper of the lighthouse is called Marigold. {filler}The keeper is called"
    options = {"skip_tokenizer_init": False, "kv_cache_memory_bytes": 256 * MIB}
    model = "HuggingFaceTB/SmolLM2-135M-Instruct"
    with Engine(tmp_path, model=model, kv_transfer_config=connector(), **options) as engine:
        cold = engine.generate([prompt])
        warm = engine.generate([prompt], reset=True)
    assert (cold["cached"], warm["cached"]) == ([0], [384])
    assert warm["text"] == cold["text"]
    assert "Marigold" in warm["text"][0]


@pytest.mark.long
def test_the_conductor_loses_no_request_when_an_engine_dies(tmp_path):
    """The conductor fronts two real engines, one of which is killed under load."""
    conductor = [sys.executable, "-m", "kvstore", "conductor", "serve", "--explain"]
    conductor += ["--listen", "127.0.0.1:PORT"]
    begun = []

    def ask(url, number):
        body = {"model": MODEL, "prompt": f"{number} " * 100, "max_tokens": 4, "stream": True}
        try:
            return post(f"{url}/v1/completions", body).count(b"data: {")
        except IncompleteRead as cut:  # An answer that has begun cannot be repeated elsewhere.
            begun.append(number)
            return cut.partial.count(b"data: {")

    with ExitStack() as stack:
        engine = [*SERVER[:2], MODEL, *SERVER[2:]], vllm_environment()
        started = [stack.enter_context(served(tmp_path, f"engine{i}", *engine)) for i in range(2)]
        conductor += [word for url, _ in started for word in ("--engine", url)]
        url, _ = stack.enter_context(served(tmp_path, "conductor", conductor, same_package()))
        with ThreadPoolExecutor(4) as pool:
            asked = [pool.submit(ask, url, number) for number in range(40)]
            until(lambda: sum(each.done() for each in asked) >= 10, 120)
            started[0][1]()
            assert all(each.result() > 0 for each in asked)
            assert len(begun) <= 4
