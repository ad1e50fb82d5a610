"""Runs prefill and decode on two local vLLM engines: `python examples/disaggregated/run.py`.

It starts a master, two nodes, the engines and the conductor, sends a few chats, and prints where
each turn ran. It needs the extra `serve`, and vLLM with kvstore installed beside it. With two
GPUs each engine takes one, a single GPU is shared, and on a CPU each has half of the cores.
With `--prefill-stages 2` the prefill engine is a pipeline, which takes a GPU for each stage.
"""

import argparse
import itertools
import json
import os
import shlex
import signal
import socket
import statistics
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack, suppress
from pathlib import Path
from urllib.request import Request, urlopen

KVSTORE = [sys.executable, "-m", "kvstore"]
VLLM = ["-m", "vllm.entrypoints.cli.main", "serve"]
READY = "Application startup complete"
START_S = 1200  # Start-up may include downloading the model.
LOG = "The ship left the harbour at dawn, and by noon the wind had turned to the west. " * 40
CHATS = {
    "long": [f"Here is a ship's log. {LOG}When did the ship leave?", "And the wind?"],
    "the same log": [f"Here is a ship's log. {LOG}Where did the wind turn to?"],
    "another log": [f"Read this. {LOG}What left the harbour?"],
    "short": ["Name three colours."],
}


class Processes(ExitStack):
    """Runs child processes that log to `folder`, and stops them when the `with` block exits."""

    def __init__(self, folder: Path) -> None:
        super().__init__()
        self._folder, self._started = folder, dict[str, subprocess.Popen[bytes]]()

    def start(self, name: str, command: list[str], **environment: str) -> None:
        """Starts a process, and prints its command so that you can run it on other hosts."""
        settings = [f"{variable}={value}" for variable, value in environment.items()]
        print(f"{name}: {shlex.join([*settings, *command])}", file=sys.stderr)
        with (self._folder / f"{name}.log").open("wb") as log:
            process = subprocess.Popen(
                command,
                stdout=log,
                stderr=log,
                env=os.environ | environment,
                start_new_session=True,
            )
        self._started[name] = process
        self.callback(stop, process)

    def wait_for(self, name: str, words: str) -> None:
        """Waits until the process `name` has logged `words`. Exits if any process dies."""
        deadline = time.monotonic() + START_S
        while words not in self._log(name):
            for other, process in self._started.items():
                if process.poll() is not None:
                    sys.exit(f"{self._log(other)[-3000:]}\nthe {other} has ended")
            if time.monotonic() > deadline:
                sys.exit(f"the {name} is not ready after {START_S} s; see {self._folder}")
            time.sleep(0.2)

    def _log(self, name: str) -> str:
        return (self._folder / f"{name}.log").read_text(errors="replace")


def stop(process: subprocess.Popen[bytes]) -> None:
    """Stops a process and its children."""
    process.terminate()
    with suppress(subprocess.TimeoutExpired):
        process.wait(20)
    with suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)
    process.wait()


def free_addresses(count: int) -> list[str]:
    """Returns `count` loopback addresses with unused ports."""
    with ExitStack() as stack:
        bound = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(count)]
        return [f"127.0.0.1:{each.getsockname()[1]}" for each in bound]


def hardware(engine: int, gpus: int, prefill_stages: int) -> tuple[list[str], dict[str, str]]:
    """Returns the flags and environment that assign GPUs or cores to an engine. Engine 0 does
    prefill, and engine 1 does decode.
    """
    stages = 1 if engine else prefill_stages
    flags = [f"--pipeline-parallel-size={stages}"] if stages > 1 else []
    if gpus:
        visible = os.environ.get("CUDA_VISIBLE_DEVICES", ",".join(map(str, range(gpus)))).split(",")
        taken = [visible[prefill_stages % gpus]] if engine else visible[:stages]
        flags += ["--gpu-memory-utilization=0.4"] if gpus == prefill_stages else []
        return flags, {"CUDA_VISIBLE_DEVICES": ",".join(taken)}
    cores = sorted(os.sched_getaffinity(0))
    half = max(1, len(cores) // 2)
    own = ",".join(map(str, cores[-half:] if engine else cores[:half]))
    flags += ["--enforce-eager", "--dtype=float32", "--kv-cache-memory-bytes=1G"]
    # All pipeline stages of an engine share the same cores.
    environment = {"VLLM_CPU_OMP_THREADS_BIND": "|".join([own] * stages)}
    # Development mode enables the /collective_rpc endpoint that `warm_up` calls.
    environment |= {"VLLM_SERVER_DEV_MODE": "1"} if stages > 1 else {}
    return flags, environment | {"TORCHDYNAMO_DISABLE": "1"}


def warm_up(url: str) -> None:
    """Runs a dummy batch so that later pipeline stages allocate their input buffers. vLLM's CPU
    build skips this step at start-up.
    """
    body = json.dumps({"method": "execute_dummy_batch"}).encode()
    request = Request(f"{url}/collective_rpc", body, {"Content-Type": "application/json"})
    urlopen(request, timeout=600).close()


def deploy(
    processes: Processes, python: str, model: str, dram: str, stages: int, more: list[str]
) -> tuple[str, dict[str, str]]:
    """Starts all processes. Returns the conductor's URL, and a map from engine URL to role."""
    count = "import torch; print(torch.cuda.device_count())"
    asked = subprocess.run([python, "-c", count], capture_output=True, text=True, check=False)
    if asked.returncode:
        sys.exit(f"{python} has no torch; name the Python that has vLLM by --vllm-python")
    gpus = int(asked.stdout)
    if 0 < gpus < stages:
        sys.exit(f"{stages} prefill stages need as many GPUs, and this host has {gpus}")
    master, grpc, front, *others = free_addresses(7)
    processes.start("master", [*KVSTORE, "master", f"--listen={master}", f"--grpc={grpc}"])
    processes.wait_for("master", "listening")
    roles = {}
    for number, role in enumerate(("prefill", "decode")):
        node, engine = others[2 * number : 2 * number + 2]
        flags = [f"--listen={node}", f"--master={master}", f"--dram={dram}"]
        processes.start(f"{role} node", [*KVSTORE, "node", *flags])
        # The "node" option selects this engine's node, because two nodes share the host.
        options = {"address": master, "node": node}
        options |= {"pipeline_splits": [1, stages]} if stages > 1 else {}
        connector = {
            "kv_connector": "KvstoreConnector",
            "kv_role": "kv_both",
            "kv_load_failure_policy": "recompute",
            "kv_connector_extra_config": options,
        }
        flags, environment = hardware(number, gpus, stages)
        flags += ["--host=127.0.0.1", f"--port={engine.partition(':')[2]}", "--max-model-len=2048"]
        flags += ["--enable-prompt-tokens-details", f"--kv-transfer-config={json.dumps(connector)}"]
        processes.start(f"{role} engine", [python, *VLLM, model, *flags, *more], **environment)
        roles[f"http://{engine}"] = role
        # Engines that share a GPU start in turn, because vLLM profiles GPU memory at start-up.
        if gpus == stages:
            processes.wait_for(f"{role} engine", READY)
    for role in roles.values():
        processes.wait_for(f"{role} engine", READY)
    if stages > 1 and not gpus:
        warm_up(next(iter(roles)))
    flags = [f"--{role}={url}" for url, role in roles.items()]
    flags += [f"--master={grpc}", f"--listen={front}", "--explain"]
    processes.start("conductor", [*KVSTORE, "conductor", "serve", *flags])
    processes.wait_for("conductor", "listening")
    return f"http://{front}", roles


def turn(url: str, model: str, messages: list[dict[str, str]], roles: dict[str, str]) -> str:
    """Sends the chat, adds the answer to it, and returns a row of the table."""
    body = {"model": model, "messages": messages, "max_tokens": 24, "temperature": 0}
    body |= {"stream": True, "stream_options": {"include_usage": True}}
    headers = {"Content-Type": "application/json"}
    request = Request(f"{url}/v1/chat/completions", json.dumps(body).encode(), headers)
    times, text = [time.monotonic()], ""
    with urlopen(request, timeout=600) as answer:
        for line in answer:
            if line.startswith(b"data: {"):
                event = json.loads(line[6:])
                if piece := "".join(
                    each["delta"].get("content") or "" for each in event["choices"]
                ):
                    text += piece
                    times.append(time.monotonic())
    messages.append({"role": "assistant", "content": text})
    first, *gaps = (1000 * (later - earlier) for earlier, later in itertools.pairwise(times))
    usage = event["usage"]
    cached = (usage.get("prompt_tokens_details") or {}).get("cached_tokens", 0)
    prefill, decode = (roles[answer.headers[f"X-Kvstore-{side}"]] for side in ("Prefill", "Decode"))
    return (
        f"{usage['prompt_tokens']:>7}{cached:>8}  {prefill:<11}{decode:<10}"
        f"{first:>8.0f}{statistics.median(gaps or [0]):>8.0f}  {text[:40]!r}"
    )


def main() -> None:
    """Runs the example, and passes unknown flags on to both engines."""
    parser = argparse.ArgumentParser(description=__doc__, epilog="Other flags go to vllm serve.")
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct")
    parser.add_argument("--vllm-python", default=sys.executable, help="if vLLM is in another one")
    parser.add_argument("--dram", default="1GiB", help="the memory of each node")
    parser.add_argument("--prefill-stages", type=int, default=1, help="of its pipeline")
    parser.add_argument("--stay", action="store_true", help="go on serving until Ctrl-C")
    options, more = parser.parse_known_args()
    if options.prefill_stages < 1:
        parser.error("--prefill-stages must be at least 1")
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    folder = Path(tempfile.mkdtemp(prefix="kvstore-disaggregated-"))
    print(f"logs are in {folder}", file=sys.stderr)
    with suppress(KeyboardInterrupt), Processes(folder) as processes:
        url, roles = deploy(
            processes,
            options.vllm_python,
            options.model,
            options.dram,
            options.prefill_stages,
            more,
        )
        print("chat          turn tokens  cached  prompt on  answer on  TTFT ms  TBT ms  answer")
        for name, questions in CHATS.items():
            messages = []
            for number, question in enumerate(questions, 1):
                messages.append({"role": "user", "content": question})
                print(
                    f"{name:<14}{number:>4}{turn(url, options.model, messages, roles)}", flush=True
                )
        if options.stay:
            print(f"OpenAI's API is at {url}/v1", flush=True)
            signal.pause()


if __name__ == "__main__":
    main()
