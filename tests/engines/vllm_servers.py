"""Runs a whole deployment on loopback: a master, nodes, real vLLM servers and the conductor."""

import json
import re
import socket
import subprocess
import sys
import time
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from urllib.request import Request, urlopen

from builders import same_package
from nodes import MasterProcess, NodeProcess, until
from vllm_engine import MIB, Engine, connector
from vllm_models import CONFIGS, OPTIONS

NAME = "served"  # The served name deliberately differs from the model's name in the store.


def page(url):
    with urlopen(url, timeout=10) as answer:
        return answer.read().decode()


def metric(url, name):
    """Returns the sum of a metric's samples."""
    found = re.findall(rf"^{name}(?:{{.*}})? (\S+)$", page(f"{url}/metrics"), re.MULTILINE)
    assert found, f"{url} has no {name}"
    return sum(map(float, found))


class Server:
    """`vllm serve`, forked like an `Engine`. `options` are its flags, as in max_num_seqs=4."""

    def __init__(
        self,
        folder,
        model,
        address,
        extra,
        core=None,
        boot_id=None,
        variables=(),
        prepare=None,
        **options,
    ):
        self._pipelined = options.get("pipeline_parallel_size", 1) > 1
        # The pipeline warm-up uses a route that only development mode has.
        environment = {"VLLM_SERVER_DEV_MODE": "1"} if self._pipelined else {}
        # With this variable set, data-parallel replicas may share a CPU socket.
        environment["VLLM_CPU_SIM_MULTI_NUMA"] = "0"
        self._process = Engine(
            folder, model=None, prepare=prepare, environment=environment | dict(variables)
        )
        self.pid = self._process.pid
        if boot_id:
            self._process.check(module="vllm_fakes", function="move_to_host", boot_id=boot_id)
        with socket.socket() as probe:
            probe.bind(("127.0.0.1", 0))
            port = probe.getsockname()[1]
        self.url = f"http://127.0.0.1:{port}"
        usual = {
            "model": self._process.make(model=model) if model in CONFIGS else model,
            "served_model_name": NAME,
            "host": "127.0.0.1",
            "port": port,
            "dtype": "float32",
            "block_size": 32,
            "max_num_seqs": 8,
            "max_model_len": 1024,
            "kv_cache_memory_bytes": 128 * MIB,
            "kv_transfer_config": json.dumps(connector(address, **extra)),
            "skip_tokenizer_init": model in CONFIGS,
            **dict.fromkeys(("enforce_eager", "enable_prefix_caching"), True),
            "enable_prompt_tokens_details": True,
        }
        words = []
        for name, value in (usual | OPTIONS.get(model, {}) | options).items():
            if value is not False:
                words.append("--" + name.replace("_", "-") + ("" if value is True else f"={value}"))
        self._process.send("serve", words=words, core=core)

    def wait(self, ready="vllm:kvstore_info{"):
        """Waits until the server's metrics have the text `ready`, by default the store's label."""

        def is_ready():
            # The `serve` call returns only if the server has exited.
            assert not self._process.answered(), self.log()[-9000:]
            time.sleep(0.2)
            with suppress(OSError):
                return ready in page(f"{self.url}/metrics")
            return False

        until(is_ready, 400)
        if self._pipelined:  # The CPU build skips this warm-up, which later stages need.
            body = json.dumps({"method": "execute_dummy_batch"}).encode()
            page(Request(f"{self.url}/collective_rpc", body, {"Content-Type": "application/json"}))

    def log(self):
        return self._process.log()

    def kill(self):
        self._process.close(kill=True)


@dataclass
class Deployment:
    master: MasterProcess
    nodes: list[NodeProcess]
    servers: list[Server]


@contextmanager
def deployed(folder, model, *, extra=None, cores=(None, None), dram=256 * MIB, **options):
    """Starts a master, and one engine with its own node for each entry of `cores`."""
    with ExitStack() as stack:
        master = MasterProcess(folder)
        stack.callback(master.kill)
        nodes, servers = [], []
        for core in cores:
            nodes.append(NodeProcess(folder, dram=dram, master=master.address))
            stack.callback(nodes[-1].kill)
            own = {"node": nodes[-1].address, **(extra or {})}
            servers.append(Server(folder, model, master.address, own, core, **options))
            stack.callback(servers[-1].kill)
        for server in servers:
            server.wait()
        yield Deployment(master, nodes, servers)


@contextmanager
def conducted(folder, *flags):
    """Runs a conductor, and yields its URL and its metrics URL."""
    command = [sys.executable, "-m", "kvstore", "conductor", "serve", "--explain"]
    command += ["--listen=127.0.0.1:0", "--metrics=127.0.0.1:0", *flags]
    log = folder / f"conductor{len(list(folder.glob('conductor*.log')))}.log"
    with log.open("wb") as file:
        process = subprocess.Popen(command, stderr=file, env=same_package())
    try:
        until(lambda: "listening" in log.read_text() or process.poll() is not None, 60)
        found = re.search(r"address=(\S+) .*metrics=(\S+)/metrics", log.read_text())
        assert found, log.read_text()
        yield f"http://{found[1]}", found[2]
    finally:
        process.kill()
        process.wait()


def complete(url, prompt, tokens=8, rank=None, **more):
    """Streams a completion. Returns its tokens, usage, token times and the engines that served it.

    `rank` selects a data-parallel replica.
    """
    body = {"model": NAME, "prompt": prompt, "max_tokens": tokens, "temperature": 0, "stream": True}
    body |= {"ignore_eos": True, "return_token_ids": True, **more}
    body["stream_options"] = {"include_usage": True}
    headers = {"Content-Type": "application/json"}
    headers |= {} if rank is None else {"X-data-parallel-rank": str(rank)}
    request = Request(f"{url}/v1/completions", json.dumps(body).encode(), headers)
    began, found = time.monotonic(), {"tokens": [], "seconds": []}
    with urlopen(request, timeout=600) as answer:
        for line in answer:
            if line.startswith(b"data: {"):
                event = json.loads(line[6:])
                found["usage"] = event.get("usage")
                for choice in event["choices"]:
                    found["tokens"] += choice["token_ids"]
                    found["seconds"] += [time.monotonic() - began] * len(choice["token_ids"])
    names = ("prefill", "decode", "expected-ttft")
    return found | {name: answer.headers[f"X-Kvstore-{name}"] for name in names}
