"""Checks the SGLang backend against SGLang's real host pools, filled with random bytes.

    python sglang_pools.py NODE FOLDER

SGLang's factory creates the backend. The checks cover what SGLang cannot run on a CPU: every
layout, MLA, ranks, pipeline stages and multiple pools.
"""

import contextlib
import gc
import json
import os
import runpy
import sys
import uuid
from array import array
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import msgspec
import torch
import transformers

runpy.run_path(Path(__file__).parents[2] / "examples/sglang/serve_cpu.py")["fake_cuda"]()

import sglang
from sglang.srt.environ import EnvField, EnvInt, Envs
from sglang.srt.lora.lora import LoRAAdapter
from sglang.srt.lora.lora_manager import LoRAManager
from sglang.srt.lora.lora_registry import LoRARef
from sglang.srt.managers.scheduler_components.weight_updater import SchedulerWeightUpdaterManager
from sglang.srt.mem_cache import device_pool_info as infos
from sglang.srt.mem_cache.hicache_storage import (
    HiCacheStorageConfig,
    HiCacheStorageExtraInfo,
    PoolHitPolicy,
    PoolName,
    PoolTransfer,
)
from sglang.srt.mem_cache.memory_pool_host import LogicalHostPool
from sglang.srt.mem_cache.pool_host.mamba import MambaPoolHost
from sglang.srt.mem_cache.pool_host.mha import MHATokenToKVPoolHost
from sglang.srt.mem_cache.pool_host.mla import MLATokenToKVPoolHost
from sglang.srt.mem_cache.radix_cache import RadixKey
from sglang.srt.mem_cache.storage import StorageBackendFactory
from sglang.srt.mem_cache.utils import compute_node_hash_values
from sglang.srt.model_executor.model_runner_components.weight_updater import WeightUpdater
from sglang.srt.runtime_context import get_context
from sglang.srt.server_args import ServerArgs

import kvstore
from kvstore.integrations.sglang import internals, settings, variables
from kvstore.integrations.sglang.weights import identify

PAGE, CPU = 16, torch.device("cpu")
OLDEST = sglang.__version__ == "0.5.23"


def serving(kind=ServerArgs, **arguments):
    """Sets SGLang's global server arguments, as a running server does."""
    get_context().set_server_args(kind(**{"model_path": "model", **arguments}))


def refusal(pool, **more):
    try:
        backend(pool, **more)
    except kvstore.InvalidArgument as error:
        return str(error)
    raise AssertionError("it was not refused")


def scrambled(pool, *buffers):
    for buffer in buffers or [pool.kv_buffer]:
        buffer.view(torch.uint8).random_(256)
    return pool


def on_device(layers, *shape, dtype):
    tensors = tuple(torch.zeros(PAGE, *shape, dtype=dtype) for _ in range(layers))
    return tensors, torch.tensor([each.data_ptr() for each in tensors], dtype=torch.uint64)


def mha(layout, heads=4, layers=3, dim=32, dtype=torch.bfloat16, pages=16):
    (k, k_ptrs), (v, v_ptrs) = (on_device(layers, heads, dim, dtype=dtype) for _ in range(2))
    buffers = infos.KVBuffers(
        k=k, v=v, k_data_ptrs=k_ptrs, v_data_ptrs=v_ptrs, layout=infos.KVBufferLayout.NHD
    )
    sizes = {"head_num": heads, "head_dim": dim, "v_head_dim": dim, "page_size": PAGE}
    info = infos.MHABufferInfo(buffers=buffers, dtype=dtype, device=CPU, **sizes)
    where = {"device_capacity_tokens": pages * PAGE, "start_layer": 0, "end_layer": layers}
    return scrambled(MHATokenToKVPoolHost(info, 1, 0, PAGE, layout, False, **where))


def mla(layout, **dcp):
    buffers, pointers = on_device(3, 1, 576, dtype=torch.bfloat16)
    info = infos.MLABufferInfo(
        buffers=buffers,
        data_ptrs=pointers,
        dtype=torch.bfloat16,
        device=CPU,
        layer_indices=(0, 1, 2),
        device_layer_num=3,
        page_size=PAGE,
        kv_lora_rank=512,
        qk_rope_head_dim=64,
        kv_cache_dim=576,
    )
    where = {"device_capacity_tokens": 16 * PAGE, "start_layer": 0, "end_layer": 3}
    page = PAGE * dcp.get("dcp_size", 1)
    pool = MLATokenToKVPoolHost(info, 1, 0, page, layout, False, target_layer_num=3, **where, **dcp)
    return scrambled(pool)


def mamba(dtype=torch.float32):
    info = infos.MambaStateBufferInfo(
        temporal=torch.zeros(2, 9, 4, 16, 16, dtype=dtype), conv=(torch.zeros(2, 9, 64, 3),)
    )
    pool = MambaPoolHost(info, 1, 0, device_capacity=8, pin_memory=False, layout="page_first")
    return scrambled(pool, pool.temporal_buffer, *pool.conv_buffer)


def backend(pool, others=None, address=None, extra=None, model_name="served", **ranks):
    config = HiCacheStorageConfig(
        **{"tp_rank": 0, "tp_size": 1, "pp_rank": 0, "pp_size": 1, "attn_cp_rank": 0}
        | {"attn_cp_size": 1, "is_mla_model": isinstance(pool, MLATokenToKVPoolHost), **ranks},
        enable_storage_metrics=False,
        is_page_first_layout=pool.layout == "page_first",
        model_name=model_name,
        extra_config={
            "backend_name": "kvstore",
            "module_path": "kvstore.integrations.sglang",
            "class_name": "KvstoreHiCache",
            "hicache_storage_pass_prefix_keys": True,
            "address": address or sys.argv[1],
            **({"weights": "named"} if extra is None else extra),
        },
    )
    made = StorageBackendFactory.create_backend("dynamic", config, pool)
    made.register_mem_pool_host(pool)
    for name, other in (others or {}).items():
        made.register_mem_host_pool_v2(other, name)
    made.on_host_pools_registered()
    return made


def hashes(count):
    return [2 * uuid.uuid4().hex for _ in range(count)]


def slots(*pages):
    return torch.cat([torch.arange(number * PAGE, (number + 1) * PAGE) for number in pages])


def contents(pool, *pages):
    """Returns the pages' bytes through `get_data_page`, which the backend does not use."""
    read = [pool.get_data_page(number * pool.page_size) for number in pages]
    return [each.contiguous().view(torch.uint8).numpy().tobytes() for each in read]


def save(made, keys, *pages, prefix=()):
    saved = made.batch_set_v1(keys, slots(*pages), HiCacheStorageExtraInfo(list(prefix)))
    assert saved == [True] * len(keys)


def check_a_store_that_is_smaller_than_the_host_pool_gets_a_warning():
    pool = mha("page_first")
    with mock.patch("kvstore.integrations.sglang.backend._log") as log:
        backend(pool)
        log.warning.assert_not_called()
        backend(pool, tp_size=8192)
    assert f"the engine's own cache for {pool.size:,}." in log.warning.call_args.args[-1]
    assert "--dram" in log.warning.call_args.args[-1]


def check_every_layout_comes_back_into_other_pages():
    keys, layouts = hashes(4), ("layer_first", "page_first", "page_first_direct")
    for make, layout in [*((m, each) for m in (mha, mla) for each in layouts), (mha, "page_head")]:
        source, target = make(layout), make(layout)
        writer, reader, rest = backend(source), backend(target), contents(target, 0, 1, 3, 8)
        assert (reader._pools["kv"]._by_page is not None) == (layout == "layer_first")
        assert reader.batch_exists(keys) == 0, "another layout's pages were found"
        save(writer, keys[:3], 5, 1, 7)
        assert reader.batch_exists(keys) == 3
        assert reader.batch_get_v1(keys, slots(2, 9, 4, 3)) == [True, True, True, False]
        assert contents(target, 2, 9, 4) == contents(source, 5, 1, 7), layout
        assert contents(target, 0, 1, 3, 8) == rest
        assert (writer.get_stats().backup_pgs, reader.get_stats().prefetch_pgs) == ([3], [3])


def check_the_plan_hears_of_lookups_and_saves_under_the_pages_keys():
    keys, made = hashes(4), backend(mha("page_first"))
    with mock.patch.object(kvstore.Feedback, "name_prompt") as named:
        made.batch_exists(keys[1:3], HiCacheStorageExtraInfo(keys[:1]))
        save(made, keys[3:], 1, prefix=keys[:3])
    names = made._pools["kv"].names(keys)
    assert named.call_args_list == [
        mock.call(names[:3], 1, needs_tail=False),
        mock.call(names[2:], 1, saved=True),
    ]
    assert made._store.exists(names[3:]).all()


def check_ranks_stages_and_dtypes_are_kept_apart():
    keys, pool, own = hashes(1), mha("page_first"), {"tp_size": 2, "pp_size": 2, "attn_cp_size": 2}
    save(backend(pool, **own), keys, 1)
    assert backend(pool, **own, dp_rank=1).exists(keys[0])
    for other in ("tp_rank", "tp_size", "pp_rank", "pp_size", "attn_cp_rank"):
        assert not backend(pool, **own | {other: 1}).exists(keys[0]), other
    assert not backend(mha("page_first", dtype=torch.float16), **own).exists(keys[0])


def check_mla_is_stored_once_for_all_ranks_and_states_for_each():
    keys, source, target = hashes(2), mla("page_first"), mla("page_first")
    state = PoolTransfer(
        PoolName.MAMBA, torch.tensor([1]), keys=keys[1:], hit_policy=PoolHitPolicy.TRAILING_PAGES
    )
    writer = backend(source, {PoolName.MAMBA: mamba()}, tp_size=2)
    save(writer, keys, 1, 2)
    assert writer.batch_set_v2([state]) == {"mamba": [True]}
    reader = backend(
        target, {PoolName.MAMBA: mamba()}, tp_size=8, tp_rank=5, attn_cp_size=2, attn_cp_rank=1
    )
    assert reader.batch_get_v1(keys, slots(3, 4)) == [True, True]
    assert contents(target, 3, 4) == contents(source, 1, 2)
    assert [each.batch_exists_v2(keys, [state]).kv_hit_pages for each in (writer, reader)] == [2, 0]
    halves = [
        backend(source, {PoolName.MAMBA: mamba(dtype)}) for dtype in (torch.float16, torch.bfloat16)
    ]
    assert halves[0].batch_set_v2([state]) == {"mamba": [True]}
    assert [each.batch_exists_v2(keys, [state]).kv_hit_pages for each in halves] == [2, 0]


def check_another_tensor_parallel_size_finds_its_heads():
    keys, whole, halves = hashes(2), mha("page_head"), [mha("page_head", heads=2) for _ in range(2)]
    save(backend(whole, tp_lcm_size=2, should_split_heads=True), keys, 1, 2)
    for rank, half in enumerate(halves):
        reader = backend(half, tp_rank=rank, tp_size=2, tp_lcm_size=2)
        assert reader.batch_get_v1(keys, slots(3, 4)) == [True, True]
    joined = torch.cat([half.kv_buffer[:, 3:5] for half in halves], dim=2)
    assert torch.equal(joined.view(torch.uint8), whole.kv_buffer[:, 1:3].view(torch.uint8))


def check_several_pools_restore_only_what_all_of_them_have():
    def pools():
        return {"swa": mha("page_first"), "mamba": mamba(), "draft": mha("page_first", layers=1)}

    def moves(swa, state, draft, first):
        policy = PoolHitPolicy.TRAILING_PAGES
        return [
            PoolTransfer(PoolName.SWA, slots(*range(first, first + len(swa))), None, swa, policy),
            PoolTransfer(PoolName.MAMBA, torch.arange(len(state)) + first, None, state, policy),
            PoolTransfer(PoolName.DRAFT, slots(*range(first, first + len(draft))), None, draft),
        ]

    keys, source, target = hashes(10), pools(), pools()
    writer, reader = backend(mha("page_first"), source), backend(mha("page_first"), target)
    save(writer, keys[:9], *range(9))
    windows, states = [keys[i] for i in (0, 1, 3, 4, 5, 8, 9)], [keys[i] for i in (1, 3, 5, 9)]
    saved = writer.batch_set_v2(moves(windows, states, keys[:7], 0), HiCacheStorageExtraInfo([]))
    assert saved == {"swa": [True] * 7, "mamba": [True] * 4, "draft": [True] * 7}

    found = reader.batch_exists_v2(keys, moves(["?", "?"], ["?"], ["?"], 0))
    assert (found.kv_hit_pages, found.restorable_prefix_pages) == (6, [2, 6])
    assert found.extra_pool_hit_pages == {"kv": 9, "swa": 6, "mamba": 6, "draft": 7}
    loaded = reader.batch_get_v2(moves(keys[4:6], keys[5:7], keys[:2], 5))
    assert loaded == {"swa": [True, True], "mamba": [True, False], "draft": [True, True]}
    assert contents(target["swa"], 5, 6) == contents(source["swa"], 3, 4)
    assert contents(target["mamba"], 5) == contents(source["mamba"], 2)
    assert contents(target["draft"], 5, 6) == contents(source["draft"], 0, 1)


def check_a_pool_without_memory_leaves_the_hit_to_the_others():
    keys, side = hashes(3), mla("page_first")
    made = backend(LogicalHostPool(16 * PAGE, PAGE), {PoolName.INDEXER: side})
    move = PoolTransfer(PoolName.INDEXER, slots(1, 2), keys=keys[:2])
    save(made, keys, 1, 2, 3)
    assert made.batch_set_v2([move]) == {"indexer": [True, True]}
    assert (made.batch_exists_v2(keys, [move]).kv_hit_pages, made.batch_exists(keys)) == (2, 0)
    made.clear()
    assert made.batch_exists_v2(keys, [move]).kv_hit_pages == 0


def check_eviction_takes_the_tail_of_what_was_saved_or_loaded_in_batches():
    made = backend(mha("page_first", layers=16, dim=128))  # A page has 512 KiB.
    for loads in (False, True):
        keys, counts = hashes(12), set()
        for first in range(0, 12, 4):
            save(made, keys[first : first + 4], 0, 1, 2, 3, prefix=keys[:first])
        for first in range(0, 12 * loads, 4):
            before = HiCacheStorageExtraInfo(keys[:first])
            assert all(made.batch_get_v1(keys[first : first + 4], slots(4, 5, 6, 7), before))
        for _ in range(80):
            save(made, hashes(1), 0)
            held = [made.exists(key) for key in keys]
            assert held == sorted(held, reverse=True), (loads, held)
            counts.add(sum(held))
        assert counts > {0, 12}


def loaded_adapter(seed, lora_alpha=8):
    """Returns a real SGLang LoRA adapter with seeded weights, as LoRAManager would hold it."""
    config = SimpleNamespace(hf_config={"peft_type": "LORA"}, target_modules=["o_proj"], r=8)
    config.lora_alpha = lora_alpha
    adapter = LoRAAdapter("id", config, SimpleNamespace(num_hidden_layers=1), None, None)
    torch.manual_seed(seed)
    name = "base_model.model.model.layers.0.self_attn.o_proj.lora_A.weight"
    adapter.initialize_weights_from_tensors({name: torch.randn(8, 64, dtype=torch.bfloat16)})
    return adapter


def check_keys_follow_the_adapters_that_were_loaded_also_where_the_weights_are_named():
    keys, pool = hashes(1), mha("page_first")
    serving(lora_paths=[SimpleNamespace(lora_id="id", lora_path="/no/such/folder")])
    assert "adapters that SGLang has loaded are not found" in refusal(pool)
    manager = object.__new__(LoRAManager)
    gc.freeze()  # SGLang also freezes the garbage collector after startup.
    for given, known in (((1,), False), ((1,), True), ((2,), False), ((1, 16), False)):
        manager.loras = {"id": loaded_adapter(*given), uuid.uuid4().hex: loaded_adapter(3)}
        assert backend(pool).exists(keys[0]) == known, given
        save(backend(pool), keys, 1)


def check_sglangs_hash_covers_the_adapters_id_and_the_salt():
    def hashed(tokens=range(PAGE), **more):
        key = RadixKey(array("q", tokens), **more)
        return compute_node_hash_values(SimpleNamespace(key=key, parent=None), PAGE)[0]

    others = [hashed(range(1, PAGE + 1)), hashed(extra_key="id"), hashed(cache_salt="id")]
    assert len({hashed(), hashed(), *others}) == 4
    assert len({LoRARef(lora_name="a", lora_path="b").lora_id for _ in range(2)}) == 2


def check_keys_follow_the_weight_files_and_the_settings():
    keys, pool, folder = hashes(1), mha("page_first"), Path(sys.argv[2], "model")
    folder.mkdir()
    serving(model_path=str(folder))
    assert 'by "weights"' in refusal(pool, extra={})
    (folder / "config.json").write_text("{}")
    (folder / "model.safetensors").write_bytes(b"weights")
    save(backend(pool, extra={}), keys, 1)
    assert backend(pool, extra={}).exists(keys[0])
    serving(model_path=str(folder), kv_cache_dtype="fp8_e5m2")
    assert not backend(pool, extra={}).exists(keys[0])
    serving(model_path=str(folder))
    (folder / "model.safetensors").write_bytes(b"trained")
    assert not backend(pool, extra={}).exists(keys[0])
    for from_others in (
        {"load_format": "remote_instance"},
        {"load_format": "private"},
        {"weight_cache_mode": "client"},
        {"load_format": "sharded_state", "model_loader_extra_config": '{"pattern": "a/{rank}"}'},
    ):
        serving(model_path=str(folder), **from_others)
        for extra, shares in (({}, False), ({"weights": "step 7"}, True)):
            save(backend(pool, extra=extra), keys, 1)
            assert backend(pool, extra=extra).exists(keys[0]) == shares, from_others
    # Only the first rank would save these latents, under a name that the others do not have.
    assert backend(mla("page_first"), extra={}, tp_size=2).batch_set_v1(keys, slots(1)) == [False]


def check_an_edited_tokenizer_separates_only_a_model_that_builds_a_table_from_it():
    for size, namespaces in ((0, 1), (9, 2)):
        folder, found = Path(sys.argv[2], f"engram-{size}"), set()
        fields = {"architectures": ["LlamaForCausalLM"], "engram_compressed_vocab_size": size}
        transformers.LlamaConfig(**fields).save_pretrained(folder)
        for text in ("first", "second", "first"):
            (folder / "tokenizer.json").write_text(text)
            serving(model_path=str(folder))
            found.add(identify("named")[1].fingerprint)
        assert len(found) == namespaces


def check_a_server_that_cannot_see_the_tokenizer_of_its_table_shares_only_named_weights():
    folder = Path(sys.argv[2], "engram-unseen")
    fields = {"architectures": ["LlamaForCausalLM"], "engram_compressed_vocab_size": 9}
    transformers.LlamaConfig(**fields).save_pretrained(folder)
    (folder / "model.safetensors").write_bytes(b"weights")
    serving(model_path=str(folder))
    assert identify("")[1].fingerprint != identify("")[1].fingerprint
    assert identify("named")[1].fingerprint == identify("named")[1].fingerprint


def check_a_checkpoints_code_counts_only_if_sglang_runs_it():
    folder = Path(sys.argv[2], "own_code")
    fields = {"architectures": ["LlamaForCausalLM"], "auto_map": {"AutoModel": "own.Own"}}
    transformers.LlamaConfig(**fields).save_pretrained(folder)
    found = {"auto": set(), "transformers": set()}
    copies = str(folder.with_name("modules"))  # transformers imports a copy of the code.
    # SGLang's Transformers backend does not import without a GPU's packages, so it has a stand-in.
    classes = dict.fromkeys(("LlamaForCausalLM", "TransformersForCausalLM"), torch.nn.Module)
    with (
        mock.patch("transformers.dynamic_module_utils.HF_MODULES_CACHE", copies),
        mock.patch.dict("sglang.srt.models.registry.ModelRegistry.models", classes),
    ):
        for body in ("pass", "edited = True", "pass"):
            code = f"from transformers import LlamaModel\nclass Own(LlamaModel):\n    {body}\n"
            (folder / "own.py").write_text(code)
            for implementation, seen in found.items():
                serving(model_path=str(folder), model_impl=implementation)
                seen.add(identify("named")[1].fingerprint)
        plain, overridden = folder / "config.json", set()
        transformers.LlamaConfig(architectures=fields["architectures"]).to_json_file(plain)
        for body in ("pass", "edited = True"):
            code = f"from transformers import LlamaModel\nclass Own(LlamaModel):\n    {body}\n"
            (folder / "own.py").write_text(code)
            given = {"model_impl": "transformers", "json_model_override_args": json.dumps(fields)}
            serving(model_path=str(folder), **given)
            overridden.add(identify("named")[1].fingerprint)
        nested, fields["auto_map"] = set(), {"AutoModel": "code/own.Own"}
        folder = folder.with_name("nested_code")  # SGLang caches a configuration by its path.
        transformers.LlamaConfig(**fields).save_pretrained(folder)
        (folder / "helper.py").touch()
        (folder / "code").mkdir()
        for body in ("pass", "edited = True", "pass"):
            code = f"from transformers import LlamaModel\nclass Own(LlamaModel):\n    {body}\n"
            (folder / "code" / "own.py").write_text(code)
            serving(model_path=str(folder), model_impl="transformers")
            nested.add(identify("named")[1].fingerprint)
    assert [len(seen) for seen in (*found.values(), overridden, nested)] == [1, 2, 2, 2]


def check_a_configurations_code_counts_only_if_sglang_runs_it():
    root = Path(sys.argv[2], "config_code")
    code = (
        "from transformers import LlamaConfig\nfrom .defaults import EPSILON\n"
        "class Own(LlamaConfig):\n    def __init__(self, **given):\n"
        "        super().__init__(**given | {'rms_norm_eps': EPSILON})\n"
    )
    found, copies = {}, str(root.with_name("modules"))
    with mock.patch("transformers.dynamic_module_utils.HF_MODULES_CACHE", copies):
        for number, epsilon in enumerate((0.1, 0.2, 0.1)):
            # SGLang caches a configuration by its path, so each round has new folders.
            own, other = (root / f"{name}{number}" / "model" for name in ("own", "other"))
            for folder, source in ((own, ""), (other, f"{own}--")):
                fields = {"auto_map": {"AutoConfig": f"{source}own.Own"}}
                config = transformers.LlamaConfig(architectures=["LlamaForCausalLM"], **fields)
                config.save_pretrained(folder)
            (own / "own.py").write_text(code)
            (own / "defaults.py").write_text(f"EPSILON = {epsilon}")
            (own / f"unread{number}.py").touch()
            for folder, trusted in ((own, True), (other, True), (own, False)):
                serving(model_path=str(folder), trust_remote_code=trusted)
                used = internals.model_fields()["rms_norm_eps"]
                found.setdefault(identify("named")[1].fingerprint, []).append(used)
    assert sorted(found.values()) == [[1e-6] * 3, [0.1] * 4, [0.2] * 2], found


def check_later_releases_ignore_unloaded_files_and_explain_names_them():
    from kvstore.facts import facts_text  # Release 0.5, which also runs this file, lacks it.

    folder = Path(sys.argv[2], "trained")
    folder.mkdir()
    (folder / "config.json").write_text("{}")
    (folder / "model.safetensors").write_bytes(b"weights")

    def identities(**arguments):
        serving(model_path=str(folder), **arguments)
        with mock.patch.object(sglang, "__version__", "1.1.0"):
            later = identify("")[1]
        return identify("")[1], later

    today, later = identities()
    (folder / "training_args.bin").write_bytes(b"not loaded")
    other_today, other_later = identities(kv_cache_dtype="bf16")
    assert later.fingerprint == other_later.fingerprint
    causes = facts_text(today.facts, other_today.facts)
    assert causes.startswith("--kv-cache-dtype")
    assert "training_args.bin" in causes


def check_only_the_oldest_release_has_the_keys_of_0_3_0():
    made = [backend(pool) for pool in (mha("page_first"), mla("page_first"))]
    names = [name for each in made for name in each._pools["kv"].names([""])]
    released = (
        "4061c11f884650854b8d9d7581a05f8b",
        ["a700cba1c15e5faf289bf855:", "12095303745850374ab77bb4:"],
    )
    assert (made[0]._store.spec.weights == released[0]) == OLDEST
    assert names == released[1] or not OLDEST


def check_every_argument_is_classified():
    listed = [*settings.KEYED, *settings.SEPARATING, *settings.NEUTRAL]
    assert len(listed) == len(set(listed))
    assert not (unlisted := set(ServerArgs.__struct_fields__) - set(listed)), unlisted


def check_unknown_settings_and_releases_separate_and_roles_do_not():
    keys, pool = hashes(1), mha("page_first")
    newer = msgspec.defstruct("Newer", [("made_up", int, 0)], bases=(ServerArgs,), kw_only=True)
    save(backend(pool), keys, 1)
    role = {"disaggregation_mode": "decode", "port": 1, "random_seed": 1, "hicache_size": 1}
    for arguments, shares in (
        ({"schedule_policy": "lpm", "disable_cuda_graph": True, **role}, True),
        ({"kind": newer}, True),
        ({"kind": newer, "made_up": 1}, False),
        ({"enable_mis": True}, False),
        ({"enforce_shared_experts_fusion": True}, False),
        ({"model_impl": "sglang", "load_format": "safetensors"}, True),
        ({"model_impl": "transformers"}, False),
        ({"load_format": "bitsandbytes"}, False),
        ({"flashinfer_mxfp4_moe_precision": "bf16"}, True),
        ({"flashinfer_mxfp4_moe_precision": "fp8"}, False),
        ({"ep_dispatch_algorithm": "lp", "model_loader_extra_config": '{"num_threads": 2}'}, True),
        ({"ep_dispatch_algorithm": "fake"}, False),
    ):
        serving(**arguments)
        assert backend(pool).exists(keys[0]) == shares, arguments
    serving(attention_backend="triton")
    for config, shares in (
        (transformers.LlamaConfig(), True),
        (transformers.Gemma3Config(), False),
    ):
        model = SimpleNamespace(hf_config=config)
        with mock.patch("sglang.srt.runtime_context.process_model_config", return_value=model):
            assert backend(pool).exists(keys[0]) == shares, config.model_type
    serving()
    with mock.patch.object(sglang, "__version__", "1.99.0"):
        assert OLDEST or not backend(pool).exists(keys[0])
        assert not OLDEST or "is_rank_replicated" in refusal(pool)


def check_every_variable_is_classified():
    declared = {name for name, field in vars(Envs).items() if isinstance(field, EnvField)}
    assert not variables.SEPARATING & variables.NEUTRAL
    assert not (unlisted := declared - variables.SEPARATING - variables.NEUTRAL), unlisted


def check_variables_separate_if_they_may_change_the_kv():
    keys, pool, made_up = hashes(1), mha("page_first"), EnvInt(0)
    made_up.name = "SGLANG_MADE_UP"
    save(backend(pool), keys, 1)
    for environment, shares in (
        ({"SGLANG_PORT": "1", "SGLANG_SERVICE_HOST": "10.0.0.1", "SGLANG_LOG_MS": "1"}, True),
        ({"SGLANG_SIMULATE_UNIFORM_EXPERTS": "false", "SGLANG_MADE_UP": "0"}, True),
        ({"SGLANG_MOE_NVFP4_DISPATCH": "1"}, True),
        ({"SGLANG_SIMULATE_UNIFORM_EXPERTS": "1"}, False),
        ({"SGLANG_MADE_UP": "1"}, False),
    ):
        with (
            mock.patch.object(Envs, made_up.name, made_up, create=True),
            mock.patch.dict(os.environ, environment),
        ):
            assert backend(pool).exists(keys[0]) == shares, environment
    for layout, shares in (("nhd", True), ("vectorized_5d", False)):
        with mock.patch.dict(os.environ, SGLANG_AITER_KV_CACHE_LAYOUT=layout):
            save(backend(pool), keys, 1)
            with mock.patch.dict(os.environ, SGLANG_USE_AITER="1"):
                assert backend(pool).exists(keys[0]) == shares, layout
    sparse = SimpleNamespace(architectures=["DeepseekV32ForCausalLM"], index_topk=512)
    model = SimpleNamespace(hf_config=sparse)
    for threshold, shares in (("512", True), ("2048", False)):
        with (
            mock.patch("sglang.srt.runtime_context.process_model_config", return_value=model),
            mock.patch.dict(os.environ, SGLANG_DSA_PREFILL_DENSE_ATTN_KV_LEN_THRESHOLD=threshold),
        ):
            assert backend(pool).exists(keys[0]) == shares, threshold


def check_only_quantised_pages_follow_the_gpu_the_real_dtype_and_the_backend():
    def tags(pool, gpu="NVIDIA 9.0", dtype="float8_e4m3fn", **arguments):
        serving(**arguments)
        with mock.patch("kvstore.integrations.sglang.weights.gpu", return_value=gpu):
            return backend(pool, model_name=f"served-dtype_{dtype}")._pools["kv"].tags

    quantised, plain = mha("page_first", dtype=torch.uint8), [mha("page_first"), mla("page_first")]
    assert tags(quantised) == tags(quantised, port=1)
    for other in (
        {"gpu": "AMD gfx942"},
        {"dtype": "float8_e4m3fnuz"},
        {"attention_backend": "fa3"},
    ):
        model = SimpleNamespace(hf_config=transformers.LlamaConfig())
        with mock.patch("sglang.srt.runtime_context.process_model_config", return_value=model):
            assert tags(quantised) != tags(quantised, **other), other
            assert [tags(pool) for pool in plain] == [tags(pool, **other) for pool in plain], other
    serving()
    assert backend(plain[0], {PoolName.MAMBA: mamba()})._pools["mamba"].coding == []


def check_the_gpus_vendor_and_architecture_are_read_from_torch():
    about = SimpleNamespace(major=9, minor=4, gcnArchName="gfx942:sramecc+:xnack-")
    assert internals.gpu() == "cpu"
    with (
        mock.patch.multiple(
            torch.accelerator,
            is_available=lambda: True,
            current_accelerator=lambda: torch.device("cuda"),
        ),
        mock.patch.multiple(torch.cuda, current_device=int, get_device_properties=lambda _: about),
    ):
        assert internals.gpu() == "NVIDIA 9.4"
        with mock.patch.object(torch.version, "hip", "7.0"):
            assert internals.gpu() == "AMD gfx942"


def check_ranks_of_an_mla_model_with_a_drafts_heads_are_kept_apart():
    keys, pool = hashes(1), mla("page_first")
    with contextlib.ExitStack() as stack:
        # The oldest SGLang has only is_mla_model, so fake a version with is_rank_replicated.
        if OLDEST:
            stack.enter_context(mock.patch.object(sglang, "__version__", "1.0.0"))
        stack.enter_context(
            mock.patch.object(HiCacheStorageConfig, "is_rank_replicated", False, create=True)
        )
        save(backend(pool, tp_size=2), keys, 1)
        found = [backend(pool, tp_size=2, tp_rank=rank).exists(keys[0]) for rank in range(2)]
    assert found == [True, False]


def check_a_release_that_is_too_old_or_lacks_a_guard_is_refused():
    heads, latents = mha("page_first"), mla("page_first")
    with mock.patch.object(sglang, "__version__", "0.5.22"):
        assert "SGLang 0.5.22, which is too old; install SGLang 0.5.23 to 1.0" in refusal(heads)
    for pool, owner, name in (
        (heads, SchedulerWeightUpdaterManager, "_observe_weight_load"),
        (heads, WeightUpdater, "begin_weight_update"),
        (heads, WeightUpdater, "end_weight_update"),
        (heads, sys.modules["sglang.srt.runtime_context"], "get_server_args"),
        (heads, heads, "_buffer_infos"),
        (latents, latents, "_layer_shard_enabled"),
    ):
        kept = vars(owner)[name]
        delattr(owner, name)
        said = refusal(pool)
        setattr(owner, name, kept)
        assert name in said
        assert f"SGLang {sglang.__version__}, which lacks" in said


def check_every_sign_of_new_weights_ends_the_hits():
    """This check must run last, because later backends could start only with named weights."""
    keys, pool = hashes(1), mha("page_first")
    runner = mock.MagicMock(device="cpu", get_model=torch.nn.Identity)
    for number, update in enumerate(
        (
            lambda: get_context().override("a trainer", weight_version="2"),
            lambda: SchedulerWeightUpdaterManager._observe_weight_load(None, "disk"),
            lambda: WeightUpdater.begin_weight_update(runner),
            lambda: WeightUpdater.end_weight_update(runner, run_post_load=False),
        )
    ):
        made = backend(pool, extra={"weights": f"step {number}"})
        save(made, keys, 1)
        update()
        assert not made.exists(keys[0]), number
    assert 'updated since they were named "named"' in refusal(pool)
    assert internals.updates() == 3


def run_checks(names):
    checks = [call for name, call in list(names.items()) if name.startswith("check_")]
    for check in checks:
        serving()
        check()
        print(check.__name__)
    print(f"all {len(checks)} checks passed")


if __name__ == "__main__":
    run_checks(globals())
