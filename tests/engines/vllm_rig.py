"""Runs vLLM's real scheduler and KV cache for a GPU model, with synthetic KV in the pages.

    python vllm_rig.py

Each input line names a case of vllm_shapes.py, a node and a function of this file. A forked child
runs the function and prints its result as JSON. Both ends of each page slot get a "stamp", a hash
of the token prefix, layer and shard. A request verifies the stamps of its cached pages.
"""

import gc
import importlib
import itertools
import json
import mmap
import os
import sys
import tempfile
import time
import traceback
import zlib
from pathlib import Path
from types import MappingProxyType, SimpleNamespace
from unittest import mock

import vllm_as_cuda as cuda  # The CUDA fakes must be imported before vLLM.

# isort: split
import numpy as np
import torch
from vllm import SamplingParams
from vllm.config import set_current_vllm_config
from vllm.distributed import get_tp_group
from vllm.distributed.kv_transfer.kv_connector.utils import KVOutputAggregator
from vllm.distributed.kv_transfer.kv_connector.v1 import KVConnectorRole
from vllm.engine.arg_utils import EngineArgs
from vllm.model_executor import model_loader
from vllm.model_executor.layers import quantization
from vllm.model_executor.layers.attention import mla_attention
from vllm.model_executor.models import registry
from vllm.platforms import current_platform
from vllm.triton_utils import triton
from vllm.utils.hashing import sha256
from vllm.utils.torch_utils import set_default_torch_dtype
from vllm.v1.attention.backends import flashinfer
from vllm.v1.core import single_type_kv_cache_manager as managers
from vllm.v1.engine import core
from vllm.v1.kv_cache_interface import MambaSpec, group_kernel_blocks
from vllm.v1.outputs import KVConnectorOutput, ModelRunnerOutput
from vllm.v1.request import Request
from vllm.v1.worker import worker_base
from vllm.v1.worker.gpu import attn_utils
from vllm.v1.worker.utils import AttentionGroup
from vllm_shapes import CASES

from kvstore.integrations.vllm import KvstoreConnector, internals
from kvstore.paged.groups import GroupKeys

os.environ["VLLM_ENABLE_GEMM_RS"] = "0"
RANKS, KV_BYTES, ANSWER = 8, 1 << 30, [7] * 40
AttentionGroup.create_metadata_builders = lambda self, **_: setattr(self, "metadata_builders", [])
attn_utils.get_attn_cg_support = lambda *_: None
registry._run_in_subprocess = lambda function: function()
flashinfer._get_multi_ctas_kv_counter_buffer = lambda *_, **__: None
mla_attention.allocate_shardq_buffers = lambda *_, **__: None
triton.Config = lambda kwargs, num_warps=4, num_stages=3, **_: SimpleNamespace(
    kwargs=kwargs, num_warps=num_warps, num_stages=num_stages
)


# ---- vLLM's startup, up to the creation of the KV cache ------------------------------------------


class MadeUpManager(managers.SingleTypeKVCacheManager):
    """A KV cache manager that no vLLM release has, derived only from the abstract base class."""

    find_longest_cache_hit = managers.FullAttentionManager.find_longest_cache_hit


def folder_with(config, parent, name):
    folder = Path(parent, name)
    folder.mkdir(exist_ok=True)
    (folder / "config.json").write_text(json.dumps(config))
    return str(folder)


def build(config, case):
    """Builds the model and its draft model, without weights."""

    def get_model(*, vllm_config, model_config=None, prefix="", **_):
        named = {"vllm_config": vllm_config, "model_config": model_config, "prefix": prefix}
        return model_loader.utils.initialize_model(**named)

    # vLLM allows only three named connectors for this model.
    if case.shape["model_type"] == "step5":
        step5 = importlib.import_module("vllm.models.step5.nvidia.model")
        step5._verify_step5_dsa_kv_transfer_compatibility = lambda _: None
    with cuda.OnMeta(), torch.device("meta"), set_default_torch_dtype(config.model_config.dtype):
        models = [get_model(vllm_config=config)]
        if case.draft:
            layers = config.compilation_config.static_forward_context
            before = set(layers)
            draft = config.speculative_config.draft_model_config
            models.append(get_model(vllm_config=config, model_config=draft))
            for name in layers.keys() - before:
                layers[name].is_draft_layer = True
    return models


def plan_cache(config, case):
    """Returns the KV cache configurations of the scheduler and of a worker."""

    def layer_configs():
        layers = attn_utils.get_kv_cache_layer_configs(config)
        for name in list(layers)[::2] if case.made_up else ():
            layers[name] = MadeUpManager.layer_config(layers[name].spec)
        return [layers] * RANKS

    backends = worker_base.get_current_attn_backends(config)
    layouts = [each.name for each in worker_base.get_supported_kv_cache_layouts(backends)]
    executor = mock.Mock(get_kv_cache_layer_configs=layer_configs)
    executor.get_supported_kv_cache_layouts.return_value = [layouts]
    executor.determine_available_memory.return_value = [KV_BYTES] * RANKS
    executor.compile_or_warm_up_model.return_value = []
    config.cache_config.enable_extensible_kv_cache = False
    engine = mock.Mock(model_executor=executor)
    of_scheduler = core.EngineCore._initialize_kv_caches(engine, config)
    return of_scheduler, executor.initialize_from_config.call_args.args[0][0]


class Rank:
    """A worker's memory and connector."""

    def __init__(self, engine, number):
        self.number, self.memory = number, []
        config, caches, meta = engine.config, engine.worker_caches, torch.device("meta")
        attention, _, kernel_blocks = attn_utils.init_attn_backend(caches, config, meta)
        views = attn_utils.init_kv_cache(
            *(
                config.compilation_config.static_forward_context,
                caches,
                meta,
                kernel_blocks,
                config,
            ),
            attn_groups=[group for each in attention for group in each],
            allocate=self.allocate,
        )
        self.pages = {
            name: group_kernel_blocks(view, caches.num_blocks).view(torch.uint8).numpy()
            for name, view in views.items()
        }
        self.connector = None
        if config.kv_transfer_config:
            self.connector = KvstoreConnector(config, KVConnectorRole.WORKER, caches)
            self.connector.register_kv_caches(views)
            self.connector.on_kv_cache_ready()

    def allocate(self, size):
        self.memory.append(mmap.mmap(-1, size, mmap.MAP_PRIVATE))
        return torch.frombuffer(self.memory[-1], dtype=torch.int8)


class Engine:
    """A scheduler and eight ranks in one process. Without an address, it has no connector."""

    extra = MappingProxyType({})  # These are further options of the connector.

    def __init__(self, case, address):
        self.case, self.lose_a_block, self.count, self.prefixes = case, False, 0, {}
        options, self.folder = (
            {"async_scheduling": False} | case.options,
            tempfile.TemporaryDirectory(),
        )
        if case.draft:
            options["speculative_config"] = dict(case.draft)
            if shape := case.draft.get("model"):
                options["speculative_config"]["model"] = folder_with(shape, self.folder.name, "d")
        transfer = {"kv_connector": "KvstoreConnector", "kv_role": "kv_both"}
        transfer |= {"kv_connector_module_path": "kvstore.integrations.vllm"}
        transfer |= {"kv_load_failure_policy": "recompute"}
        patient = {"timeout_s": 60, "draft": "draft"} if case.draft else {"timeout_s": 60}
        transfer["kv_connector_extra_config"] = {"address": address, **patient, **self.extra}
        self.config = config = EngineArgs(
            model=folder_with(case.shape, self.folder.name, "model"),
            **{"max_model_len": 4096, "max_num_batched_tokens": 2048, "max_num_seqs": 4} | options,
            tensor_parallel_size=RANKS,
            load_format="dummy",
            skip_tokenizer_init=True,
            enforce_eager=True,
            enable_prefix_caching=True,
            distributed_executor_backend="mp",
            kv_transfer_config=transfer if address else None,
        ).create_engine_config()
        cuda.join_groups(RANKS, config.parallel_config.decode_context_parallel_size)
        with set_current_vllm_config(config):
            self.models = build(config, case)
            # vLLM's warm-up also freezes the garbage collector before it registers the pages.
            gc.freeze()
            current_platform.update_block_size_for_backend(config)
            self.caches, self.worker_caches = plan_cache(config, case)
            self.ranks = [Rank(self, number) for number in range(RANKS)]
        self.unit, hash_tokens = core.resolve_kv_cache_block_sizes(self.caches, config)
        self.scheduler = config.scheduler_config.get_scheduler_cls()(
            vllm_config=config,
            kv_cache_config=self.caches,
            structured_output_manager=mock.Mock(**{"should_advance.return_value": False}),
            block_size=self.unit,
            hash_block_size=hash_tokens,
        )
        core.init_none_hash(sha256)
        lookahead = config.num_hash_lookahead_tokens
        self.hasher = core.get_request_block_hasher(hash_tokens, sha256, lookahead)
        self.outputs = KVOutputAggregator(RANKS)
        self.settle()

    # ---- requests

    def add(self, prompt, tokens=None, **params):
        self.count += 1
        how = SamplingParams(
            max_tokens=tokens or len(ANSWER), extra_args={"kv_transfer_params": params}
        )
        request = Request(str(self.count), prompt, how, None, block_hasher=self.hasher)
        # Compute the hash of each prefix, starting with the empty one.
        chain = itertools.accumulate([*prompt, *ANSWER], lambda *two: hash(two), initial=0)
        self.prefixes[request.request_id] = np.array(list(chain), np.int64).view(np.uint64)
        self.scheduler.add_request(request)
        return request

    def ask(self, prompt, **params):
        """Runs a request, and returns the position of the first token that it had to compute."""
        request = self.add(prompt, **params)
        self.settle()
        assert list(request.output_token_ids) == ANSWER
        return self.started_at

    def settle(self):
        deadline = time.monotonic() + 120
        while self.scheduler.has_requests():
            assert time.monotonic() < deadline
            self.step()

    def forget(self):
        """Resets vLLM's prefix cache and erases the pages, so that only the store can give
        a hit.
        """
        assert self.scheduler.reset_prefix_cache()
        for rank in self.ranks:
            for memory in rank.memory:
                memory.madvise(mmap.MADV_DONTNEED)

    def step(self):
        self.execute(self.scheduler.schedule())

    def execute(self, step):
        plan, names = step.kv_connector_metadata, list(step.num_scheduled_tokens)
        if plan.loads and self.lose_a_block:
            self.remove_last_block(plan.loads[0])
        work = [self.work_of(step, name) for name in names]
        sampled = [[7] * (end >= request.num_tokens) for request, _, end, _ in work]
        outputs = []
        for rank in self.ranks:
            get_tp_group().rank_in_group, connector = rank.number, rank.connector
            connector.handle_preemptions(plan)
            connector.bind_connector_metadata(plan)
            self.prepare_pages(rank, step)
            for each in work:
                self.compute(rank, step, *each)
            connector.start_load_kv(None)
            connector.wait_for_save()
            ended = connector.get_transfer_results(step.finished_req_ids)
            told = KVConnectorOutput(
                finished_recving=ended.finished_recving,
                failed_recving=ended.failed_recving,
                invalid_block_ids=connector.get_block_ids_with_load_errors(),
                kv_connector_worker_meta=connector.build_connector_worker_meta(),
            )
            outputs.append(
                ModelRunnerOutput(
                    req_ids=names, sampled_token_ids=sampled, kv_connector_output=told
                )
            )
        return self.scheduler.update_from_output(step, self.outputs.aggregate(outputs))

    def work_of(self, step, name):
        request = self.scheduler.requests[name]
        end = request.num_computed_tokens
        first = end - step.num_scheduled_tokens[name]
        if any(new.req_id == name for new in step.scheduled_new_reqs):
            self.started_at = first
        return request, first, end, self.scheduler.kv_cache_manager.get_block_ids(name)

    def remove_last_block(self, load):
        """Removes the last rank's shard of a load's last block, between the match and the load."""
        self.lose_a_block, store = False, self.scheduler.connector._scheduler._link.store
        span = load.spans[-1]
        size = span.writers[-1]
        (keys,) = GroupKeys(store.spec).of(load.keys.array, span.group, [size - 1], size)
        assert store.remove(keys[span.end - 1 : span.end]) == 1

    # ---- the fake forward pass

    def prepare_pages(self, rank, step):
        for pages in rank.pages.values():
            pages[step.new_block_ids_to_zero or []] = 0
        for copy in step.kv_cache_block_copies or ():
            for pages in rank.pages.values():
                pages[copy.dst_block_id] = pages[copy.src_block_id]

    def shard_of(self, rank, layer, spec):
        """Returns a rank's shard number for a layer. Ranks with equal numbers hold equal bytes."""
        if spec.dcp_sharded and self.config.parallel_config.decode_context_parallel_size > 1:
            return rank.number
        if getattr(spec, "max_tp_shards", None) == 1:
            return 0
        heads = self.case.heads(layer) if layer.endswith(".attn") else RANKS
        return rank.number * min(heads, RANKS) // RANKS

    def compute(self, rank, step, request, first, end, tables):
        hit = first and first + self.scheduler.prefix_replay_tokens
        for table, group in enumerate(self.worker_caches.kv_cache_groups):
            size = self.scheduler.kv_cache_manager.coordinator.group_block_sizes[table]
            for layer, spec in group.kv_cache_specs.items():
                salt = zlib.crc32(f"{layer} {self.shard_of(rank, layer, spec)}".encode())
                pages = Pages(
                    rank.pages[layer], tables[table], size, self.prefixes[request.request_id], salt
                )
                if not group.prefix_cacheable:
                    pages.overwrite(first)
                elif isinstance(spec, MambaSpec):
                    assert not first or pages.has_state(first), (layer, rank.number, first)
                    pages.write_state(tables[table][(end - 1) // size], end)
                    for tokens, page in (
                        (step.mamba_prefill_checkpoints or {}).get(table, {}).values()
                    ):
                        pages.write_state(page, first + tokens)
                else:
                    if step.scheduled_new_reqs:
                        read = first_read(group, request, hit)
                        assert pages.has_tokens(read, hit), (layer, rank.number, read, hit)
                    pages.write_tokens(first, end)


def first_read(group, request, hit):
    """Returns the first token of a hit whose KV this group's layers read."""
    window = getattr(group.manager_config.params, "sliding_window", None)
    end = request.num_tokens if group.manager_cls is managers.DFlashSlidingWindowManager else hit
    return max(0, end - window + 1) if window else 0


class Pages:
    """One layer's pages of one request: (page, [kernel block,] head, slot, byte)."""

    def __init__(self, memory, table, size, prefixes, salt):
        self.memory = memory if memory.ndim == 5 else memory[:, None]
        self.table, self.size, self.prefixes, self.salt = np.array(table), size, prefixes, salt

    def stamps(self, tokens):
        return (self.prefixes[tokens] + np.uint64(self.salt)).reshape(-1, 1, 1).view(np.uint8)

    def slots(self, first, end):
        """Returns the positions and expected hashes of the slots that tokens [first, end)
        complete.
        """
        inner = self.memory.shape[3]
        count = self.memory.shape[1] * inner
        tokens = self.size // count
        slots = np.arange(first // tokens, end // tokens)
        where = self.table[slots // count], slots % count // inner, slots % inner
        return where, self.stamps((slots + 1) * tokens)

    def write_tokens(self, first, end):
        (pages, outer, inner), stamps = self.slots(first, end)
        for part in (slice(8), slice(-8, None)):
            self.memory[pages, outer, :, inner, part] = stamps

    def has_tokens(self, first, end):
        (pages, outer, inner), stamps = self.slots(first, end)
        found = (self.memory[pages, outer, :, inner, part] for part in (slice(8), slice(-8, None)))
        return pages.all() and all((each == stamps).all() for each in found)

    def write_state(self, page, tokens):
        self.memory[page, ..., :8] = self.memory[page, ..., -8:] = self.stamps([tokens])

    def has_state(self, tokens):
        state = self.memory[self.table[(tokens - 1) // self.size]]
        return all(
            (each == self.stamps([tokens])).all() for each in (state[..., :8], state[..., -8:])
        )

    def overwrite(self, first):
        """Overwrites the pages from token `first` on, as vLLM does when it reuses a ring or
        window.
        """
        self.memory[self.table[min(first // self.size, len(self.table) - 1) :], ..., :8] = 255


# ---- functions that the tests call ---------------------------------------------------------------


def prompts_for(engine):
    """Returns a prompt whose answer completes a block, and others that share a prefix with it."""
    length = max(2, -(-1024 // engine.unit)) * engine.unit + engine.unit - 21
    prompt, *others = np.random.default_rng(0).integers(10, 2000, (4, length)).tolist()
    shared = prompt[: length * 3 // 5]
    return {
        "first": prompt,
        "same": prompt,
        "next turn": prompt + ANSWER + others[0][:50],
        "fork": shared + others[1][:300],
        "second fork": shared + others[2][:300],
    }


def hits(case, address):
    """Returns the hits from one engine's own cache, and the store hits of two alternating
    engines.
    """
    engines = [Engine(case, address) for _ in range(2)]
    prompts, alone = prompts_for(engines[0]), {"max_load_tokens": 0, "max_offload_tokens": 0}
    own = {name: engines[0].ask(prompt, **alone) for name, prompt in prompts.items()}
    stored = {}
    for name, prompt in prompts.items():
        engines.reverse()
        engines[0].forget()
        stored[name] = engines[0].ask(prompt)
    engines[0].forget()
    engines[0].lose_a_block = True
    after_loss = engines[0].ask(prompts["same"])
    spec = engines[0].scheduler.connector._scheduler._link.store.spec
    keys = GroupKeys(spec)
    groups = {f"{group.kind}/{keys.own_size(i)}" for i, group in enumerate(spec.groups)}
    return {"own": own, "stored": stored, "after loss": after_loss, "groups": sorted(groups)}


def shared_with(case, address, others):
    """Saves a prompt, and returns the verified hit length for each set of options in `others`."""
    writer = Engine(case, address)
    writer.ask(prompt := prompts_for(writer)["first"])
    return [Engine(case._replace(options=options), address).ask(prompt) for options in others]


def shared_between_gpus(case, address, options):
    """Saves a prompt on one kind of GPU. Returns the hits on another kind, and on the same."""

    def hit(capability):
        with mock.patch.object(internals, "device_capability", return_value=capability):
            engine = Engine(case._replace(options=case.options | options), address)
        return engine.ask(prompts_for(engine)["first"])

    hit("10.0")
    return [hit("9.0"), hit("10.0")]


def own_hit(case, address, variables, options):
    """Returns the hit of a prompt that this engine has just computed, and forgotten."""
    os.environ.update(variables)
    engine = Engine(case._replace(options=options), address)
    engine.ask(prompt := prompts_for(engine)["first"])
    engine.forget()
    return engine.ask(prompt)


def saved_bytes(case, address, tokens):
    """Returns the bytes that all ranks save for one prompt, excluding its answer."""
    engine = Engine(case, address)
    engine.ask(list(range(tokens + 1)), max_offload_tokens=tokens)
    counts = (rank.connector.get_kv_connector_stats() for rank in engine.ranks)
    return sum(each.data.get("saved_bytes", 0) for each in counts if each)


def main(functions):
    quantization.get_quantization_config("fp8")  # Trigger these slow imports once, before forking.
    results = os.fdopen(os.dup(1), "w")
    os.dup2(2, 1)
    gc.freeze()
    for line in sys.stdin:
        if (child := os.fork()) == 0:
            function, name, *given = json.loads(line)
            try:
                with mock.patch("kvstore.integrations.vllm.options._MATCH_TIMEOUT_S", 60):
                    answer = {"result": functions[function](CASES[name], *given)}
            except Exception:
                answer = {"error": traceback.format_exc()}
            print(json.dumps(answer), file=results, flush=True)
            os._exit(0)
        if status := os.waitpid(child, 0)[1]:
            print(json.dumps({"error": f"it ended with {status}"}), file=results, flush=True)


if __name__ == "__main__":
    main(globals())
