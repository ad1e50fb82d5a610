"""A real vLLM engine in a process of its own; `Engine` starts it by the Python that has vLLM.

    python vllm_engine.py MODEL '{"block_size": 32, ...}'      options of vllm.LLM

Makes the model's folder first, if it is not there: a Llama of random numbers, the same each time.
Then reads a line of JSON from stdin, answers with one on stdout, and so on.
    {"prompts": [[1, 2]], "tokens": 8, "reset": true}   reset: vLLM forgets its own prefix cache
    → {"tokens": [[3, ...]], "logprobs": [[-0.1, ...]], "cached": [0], "seconds": 0.2}
A line may also have "salt", and the seed of an "adapter" or of "embeddings" in the tokens' place.
An answer also has what `Watch` has seen.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
import time
from functools import partial
from pathlib import Path
from typing import Any

MODELS = Path(tempfile.gettempdir(), "kvstore-vllm-models")  # kept between runs
MIB = 1 << 20


class Engine:
    """A vLLM engine in a process of its own."""

    def __init__(
        self,
        folder: Path,
        address: str = "",
        *,
        role: str = "kv_both",
        model: str = "small",
        **options: Any,
    ) -> None:
        import kvstore

        packages = folder / "packages"  # this one alone: the others are vLLM's own
        packages.mkdir(exist_ok=True)
        if not (packages / "kvstore").exists():
            (packages / "kvstore").symlink_to(Path(kvstore.__file__).parent)
        ranks = options.get("tensor_parallel_size", 1)
        extra = {"address": address, "timeout_s": 5, **options.pop("extra", {})}
        if address:
            options["kv_transfer_config"] = {
                "kv_connector": "KvstoreConnector",
                "kv_connector_module_path": "kvstore.integrations.vllm",
                "kv_role": role,
                "kv_load_failure_policy": "recompute",
                "kv_connector_extra_config": extra,
            }
        environment = os.environ | {
            "PYTHONPATH": str(packages),
            "HF_HUB_OFFLINE": "1",
            "VLLM_NO_USAGE_STATS": "1",
            "VLLM_LOGGING_LEVEL": "WARNING",
            "VLLM_ENABLE_V1_MULTIPROCESSING": str(int(ranks > 1)),
        }
        if ranks > 1:
            environment |= {"VLLM_CPU_OMP_THREADS_BIND": "0|1", "VLLM_CPU_NUM_OF_RESERVED_CPU": "0"}
        options = {"kv_cache_memory_bytes": 64 * MIB, "max_model_len": 2048} | options
        python = os.environ["KVSTORE_VLLM_PYTHON"]
        self.log = folder / f"engine{len(list(folder.glob('engine*')))}.log"
        with self.log.open("w") as log:
            self.process = subprocess.Popen(
                [
                    python,
                    __file__,
                    str(MODELS / model),
                    json.dumps(options),
                ],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=log,
                text=True,
                env=environment,
            )
        self._answer("ready")

    def _answer(self, expected: str = "") -> str:
        assert self.process.stdout is not None
        line = self.process.stdout.readline()
        assert line, self.log.read_text()[-3000:]
        assert line.startswith(expected)
        return line

    def generate(self, asked: list[list[int]], **more: Any) -> dict[str, Any]:
        assert self.process.stdin is not None
        self.process.stdin.write(json.dumps({"prompts": asked, **more}) + "\n")
        self.process.stdin.flush()
        return json.loads(self._answer())  # type: ignore[no-any-return]

    def close(self, kill: bool = False) -> None:
        if kill:
            self.process.kill()
        assert self.process.stdin is not None
        assert self.process.stdout is not None
        self.process.stdin.close()
        self.process.wait(60)
        self.process.stdout.close()


# ---- in that process -----------------------------------------------------------------------------


def make_model(folder: Path) -> None:
    import torch
    from transformers import LlamaConfig, LlamaForCausalLM

    torch.manual_seed(7)
    sizes = {"small": (256, 4, 4, 2, 512), "large": (768, 12, 12, 4, 2048)}
    hidden, layers, heads, kv_heads, between = sizes[folder.name]
    config = LlamaConfig(
        vocab_size=2048,
        hidden_size=hidden,
        num_hidden_layers=layers,
        num_attention_heads=heads,
        num_key_value_heads=kv_heads,
        head_dim=64,
        intermediate_size=between,
        max_position_embeddings=16384,
        initializer_range=0.15 if folder.name == "small" else 0.08,  # depends on the whole prompt
    )
    LlamaForCausalLM(config).float().save_pretrained(folder)


def make_adapter(seed: int) -> Any:
    """LoRA for the small model, which changes its values."""
    import torch
    from safetensors.torch import save_file
    from vllm.lora.request import LoRARequest

    folder = MODELS / f"adapter{seed}"
    if not (folder / "adapter_config.json").exists():
        folder.mkdir(exist_ok=True)
        torch.manual_seed(seed)
        name = "base_model.model.model.layers.0.self_attn.v_proj.lora_{}.weight"
        weights = {name.format("A"): torch.randn(8, 256), name.format("B"): torch.randn(128, 8)}
        save_file(weights, folder / "adapter_model.safetensors")
        config = {"r": 8, "lora_alpha": 1, "target_modules": ["v_proj"]}
        (folder / "adapter_config.json").write_text(json.dumps(config))
    return LoRARequest(folder.name, seed, str(folder))


def make_prompt(tokens: list[int], asked: dict[str, Any]) -> dict[str, Any]:
    import torch

    salt = {"cache_salt": asked["salt"]} if "salt" in asked else {}
    if "embeddings" not in asked:
        return {"prompt_token_ids": tokens, **salt}
    torch.manual_seed(asked["embeddings"])
    return {"prompt_embeds": torch.randn(len(tokens), 256), **salt}


class Watch:
    """The scheduler's longest step, and KV events and metrics where the options turn them on."""

    def __init__(self, llm: Any, options: dict[str, Any]) -> None:
        import zmq

        self._llm, self._longest_s, self._events = llm, 0.0, None
        if "kv_events_config" in options:
            self._events = zmq.Context.instance().socket(zmq.SUB)
            self._events.subscribe("")
            self._events.connect(options["kv_events_config"].endpoint)
        if options.get("tensor_parallel_size", 1) == 1:  # else it is in another process
            scheduler = llm.llm_engine.engine_core.engine_core.scheduler
            for name in ("add_request", "schedule", "update_from_output"):
                setattr(scheduler, name, partial(self._timed, getattr(scheduler, name)))

    def _timed(self, call: Any, *given: Any, **named: Any) -> Any:
        began = time.monotonic()
        result = call(*given, **named)
        self._longest_s = max(self._longest_s, time.monotonic() - began)
        return result

    def take(self) -> dict[str, Any]:
        import msgspec

        seen: dict[str, Any] = {"longest_step_s": self._longest_s, "events": []}
        self._longest_s = 0.0
        while self._events is not None and self._events.poll(100):
            seen["events"] += msgspec.msgpack.decode(self._events.recv_multipart()[-1])[1]
        if self._llm.llm_engine.log_stats:
            ours = [each for each in self._llm.get_metrics() if "kvstore" in each.name]
            seen["metrics"] = {each.name: each.value for each in ours}
        return seen


def generate(llm: Any, asked: dict[str, Any]) -> dict[str, Any]:
    from vllm import SamplingParams

    if asked.get("reset"):
        assert llm.reset_prefix_cache()
    prompts = [make_prompt(tokens, asked) for tokens in asked["prompts"]]
    adapter = make_adapter(asked["adapter"]) if "adapter" in asked else None
    wanted = SamplingParams(
        temperature=0.0,
        max_tokens=asked.get("tokens", 8),
        ignore_eos=True,
        logprobs=1 if asked.get("logprobs") else None,
    )
    began = time.monotonic()
    outputs = llm.generate(prompts, wanted, lora_request=adapter, use_tqdm=False)
    seconds = time.monotonic() - began
    return {
        "tokens": [list(each.outputs[0].token_ids) for each in outputs],
        "logprobs": [
            [next(iter(token.values())).logprob for token in each.outputs[0].logprobs or []]
            for each in outputs
        ],
        "cached": [each.num_cached_tokens for each in outputs],
        "seconds": seconds,
    }


def main() -> None:
    answers = os.fdopen(os.dup(1), "w")
    os.dup2(2, 1)  # vLLM and its libraries print what they like
    folder = Path(sys.argv[1])
    if not (folder / "config.json").exists():
        make_model(folder)
    from vllm import LLM
    from vllm.config import KVEventsConfig

    options = {
        "enforce_eager": True,
        "dtype": "float32",
        "skip_tokenizer_init": True,
        "max_num_seqs": 4,
        "block_size": 32,
    }
    options |= json.loads(sys.argv[2])
    if "kv_events_config" in options:
        options["kv_events_config"] = KVEventsConfig(**options["kv_events_config"])
    llm = LLM(model=str(folder), **options)
    watch = Watch(llm, options)
    print("ready", file=answers, flush=True)
    for line in sys.stdin:
        answer = generate(llm, json.loads(line)) | watch.take()
        print(json.dumps(answer, default=bytes.hex), file=answers, flush=True)


if __name__ == "__main__":
    main()
