"""A real vLLM engine in a process of its own, run by the Python that `KVSTORE_VLLM_PYTHON` names.

vLLM takes long to import, so one process imports it and forks each engine (vllm_process.py). An
engine's methods are those of `vllm_process.Calls`; they go over a socket as lines of JSON.
"""

import atexit
import functools
import importlib.metadata
import json
import os
import select
import signal
import socket
import subprocess
import tempfile
from contextlib import contextmanager, suppress
from pathlib import Path

import numpy as np
import pytest
from vllm_models import OPTIONS

import kvstore

PYTHON = os.environ.get("KVSTORE_VLLM_PYTHON", "")
_ABOUT = Path(PYTHON).parent.parent.glob("lib/*/site-packages/vllm-*.dist-info") if PYTHON else ()
# RELEASE is the minor version of the vLLM under test.
RELEASE = next((int(about.name.split(".")[1]) for about in _ABOUT), 36)
HAS_TIER = pytest.mark.skipif(RELEASE < 32, reason="this vLLM is too old for the tier")
OLD_VLLM = pytest.mark.old_vllm
NEEDS_VLLM = [
    pytest.mark.skipif(not PYTHON, reason="KVSTORE_VLLM_PYTHON names no Python with vLLM"),
    pytest.mark.timeout(900),
]
MIB = 1 << 20
QUIET = {"VLLM_NO_USAGE_STATS": "1", "VLLM_HOST_IP": "127.0.0.1", "GLOO_SOCKET_IFNAME": "lo"}
ONE_THREAD = {"OMP_NUM_THREADS": "1", "VLLM_CPU_OMP_THREADS_BIND": "nobind"}


class EngineFailed(Exception):
    """An engine error, with vLLM's exception and the end of its log."""


def packages_in(folder):
    """Returns a PYTHONPATH folder that holds only kvstore and its entry points."""
    packages = folder / "packages"
    if not (packages / "kvstore").exists():
        about = packages / "llm_kvstore-0.dist-info"
        about.mkdir(parents=True)
        (about / "METADATA").write_text("Metadata-Version: 2.1\nName: llm-kvstore\nVersion: 0\n")
        entry_points = importlib.metadata.distribution("llm-kvstore").read_text("entry_points.txt")
        (about / "entry_points.txt").write_text(entry_points)
        (packages / "kvstore").symlink_to(Path(kvstore.__file__).parent)
    return packages


def vllm_environment():
    """Returns an environment for vLLM, without inherited PYTHONPATH or KVSTORE_* variables."""
    ours = ("PYTHONPATH", "KVSTORE_")
    return {name: value for name, value in os.environ.items() if not name.startswith(ours)} | QUIET


@functools.cache
def _forker(one_thread, triton):
    """Starts the vLLM fork server, which exits with this process. Returns its socket path."""
    folder = tempfile.TemporaryDirectory()
    path = f"{folder.name}/socket"
    environment = vllm_environment() | {
        "VLLM_ENABLE_V1_MULTIPROCESSING": "0",
        "TORCHDYNAMO_DISABLE": "1",
        **(ONE_THREAD if one_thread else {}),
    }
    if triton:  # setup_cpu.sh installs Triton in a separate folder.
        interpreter = Path(PYTHON).parents[1] / "interpreter"
        environment |= {"PYTHONPATH": str(interpreter), "TRITON_INTERPRET": "1"}
    process = subprocess.Popen(
        [PYTHON, str(Path(__file__).with_name("vllm_process.py")), path],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        env=environment,
        cwd=folder.name,
    )
    atexit.register(lambda: (process.communicate(timeout=60), folder.cleanup()))
    assert b"ready\n" in iter(process.stdout.readline, b"")
    return path


@contextmanager
def running_rig(folder, script, **variables):
    """Starts a rig script (see vllm_rig.py), and yields a function that calls into it."""
    variables |= {"HF_HUB_OFFLINE": "1", "PYTHONPATH": str(packages_in(folder))}
    with subprocess.Popen(
        [PYTHON, Path(__file__).with_name(script)],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        env=vllm_environment() | ONE_THREAD | variables,
        cwd=folder,
        text=True,
    ) as process:

        def run(*call):
            print(json.dumps(call), file=process.stdin, flush=True)
            answer = json.loads(process.stdout.readline())
            assert "error" not in answer, answer["error"]
            return answer["result"]

        yield run


def connector(address="", *, role="kv_both", **extra):
    """Returns the `kv_transfer_config` that the manual documents."""
    return {
        "kv_connector": "KvstoreConnector",
        "kv_role": role,
        "kv_load_failure_policy": "recompute",
        "kv_connector_extra_config": ({"address": address} if address else {}) | extra,
    }


def offloading(*tiers, cpu_bytes=32 * MIB, **extra):
    """Returns the options of an `Engine` with vLLM's own offloading and these secondary tiers."""
    extra |= {"spec_name": "CpuTiering", "spec_module_path": "vllm_cpu_tiering"}
    extra |= {"cpu_bytes_to_use": cpu_bytes, "secondary_tiers": list(tiers)}
    config = {"kv_connector": "OffloadingConnector", "kv_role": "kv_both"}
    config["kv_connector_extra_config"] = extra
    return {"kv_transfer_config": config, "prepare": "allow_tiered_offloading"}


def tier(address, **options):
    """Returns an entry of `secondary_tiers`, as the manual documents it."""
    named = {"type": "KvstoreTier", "module_path": "kvstore.integrations.vllm_tier"}
    return named | {"address": address} | options


def needs_v2(options):
    """Returns whether `options` use drafts or embeddings, which the CPU runner lacks from
    0.34 on.
    """
    return RELEASE > 33 and bool({"speculative_config", "enable_prompt_embeds"} & options.keys())


class Engine:
    """A vLLM engine in another process.

    `model` is a name from vllm_models.py or any model that vLLM accepts, and `options` go to
    `vllm.LLM`. Without `address` or `kv_transfer_config` the engine has no store. With `model=None`
    the process starts no engine, and serves `check` and `make`. `prepare` names a function of
    vllm_fakes.py that runs before the engine starts. With `triton`, Triton's interpreter runs
    vLLM's kernels, which the V2 model runner (`v2`) needs.
    """

    def __init__(
        self,
        folder,
        address="",
        *,
        model="llama",
        role="kv_both",
        extra=None,
        environment=None,
        packages=None,
        one_thread=True,
        kernel_block=None,
        prepare=None,
        triton=False,
        v2=False,
        **options,
    ):
        if address:
            options["kv_transfer_config"] = connector(address, role=role, **(extra or {}))
        v2 = v2 or needs_v2(options)
        usual = {
            "enforce_eager": True,
            "dtype": "float32",
            "skip_tokenizer_init": True,
            "block_size": 32,
            "max_num_seqs": 4,
            "max_model_len": 2048,
            "kv_cache_memory_bytes": 64 * MIB,
            "enable_prefix_caching": True,
            "logprobs_mode": "raw_logits",
            "max_logprobs": -1,
        }
        self._log = folder / f"engine{len(list(folder.glob('engine*.log')))}.log"
        self._log.touch()
        self._socket = socket.socket(socket.AF_UNIX)
        self._socket.connect(_forker(one_thread, triton or v2))
        self._lines = self._socket.makefile("rw")
        self.pid = self._call(
            "begin",
            log=str(self._log),
            packages=str(packages or packages_in(folder)),
            environment={"VLLM_USE_V2_MODEL_RUNNER": str(int(v2)), **(environment or {})},
        )
        try:
            if prepare:
                self.check(module="vllm_fakes", function=prepare)
            if model is not None:
                options = usual | OPTIONS.get(model, {}) | options
                self.start(model=model, options=options, kernel_block=kernel_block)
        except BaseException:
            self.close(kill=True)
            raise

    def __getattr__(self, name):
        return functools.partial(self._call, name)

    def send(self, name, /, **arguments):
        """Sends a call to the engine without waiting for its result."""
        print(json.dumps([name, arguments]), file=self._lines, flush=True)

    def answered(self):
        return bool(select.select([self._socket], [], [], 0)[0])

    def _call(self, name, /, **arguments):
        self.send(name, **arguments)
        answer = json.loads(self._lines.readline() or '{"error": "the engine has ended"}')
        if "error" in answer:
            raise EngineFailed(f"{answer['error']}\n---- its log\n{self.log()[-9000:]}")
        return answer["result"]

    def generate(self, prompts, **more):
        return self._call("generate", prompts=prompts, **more)

    def hand_over(self, prompt, params, **more):
        return self._call("hand_over", prompt=prompt, params=params, **more)

    def log(self):
        return self._log.read_text(errors="replace")

    def close(self, kill=False):
        """Ends the engine and its workers."""
        if self._lines.closed:
            return
        if not kill:
            self._socket.shutdown(socket.SHUT_WR)
            self._socket.settimeout(60)
            self._lines.read()
        with suppress(ProcessLookupError):
            os.killpg(self.pid, signal.SIGKILL)
        self._lines.close()
        self._socket.close()

    def __enter__(self):
        return self

    def __exit__(self, kind, *_):
        self.close(kill=kind is not None)


def usage(node):
    look = kvstore.BlockSpec("look", block_bytes=None)
    with kvstore.connect(node.address, look, timeout_s=10) as store:
        return store.usage()


def prompts(*lengths, seed=0):
    random = np.random.default_rng(seed)
    return [random.integers(10, 2000, length).tolist() for length in lengths]


def logits_differ_by(first, second):
    """Returns the largest logit difference between two runs, up to each first differing token."""
    worst = 0.0
    for number, (ours, theirs) in enumerate(zip(first["tokens"], second["tokens"], strict=True)):
        steps = next((i + 1 for i, token in enumerate(ours) if token != theirs[i]), len(ours))
        rows = np.array([answer["logits"][number][:steps] for answer in (first, second)])
        assert rows.size
        assert np.isfinite(rows).all()
        worst = max(worst, float(np.abs(rows[0] - rows[1]).max()))
    return worst


def assert_same(warm, cold, atol=1e-4):
    assert logits_differ_by(warm, cold) <= atol
    assert warm["tokens"] == cold["tokens"]
