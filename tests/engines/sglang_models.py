"""Checks SGLang's host pools for sparse attention, DeepSeek-V4 and decode context parallelism.

    python sglang_models.py NODE            runs the checks
    python sglang_models.py NODE MODEL      prints the hit ratio of agents that take turns

Each rank has SGLang's own controller, which attaches the backend, decides what the rank saves, and
calls the backend. The GPU pool is a mock, and the ranks run one after the other.
"""

import hashlib
import os
import statistics
import sys
import threading
import time
from contextlib import ExitStack
from types import SimpleNamespace
from unittest import TestCase, mock

import torch
from sglang_pools import PAGE, backend, hashes, infos, mamba, mha, mla, run_checks, serving, slots

# isort: split
from sglang.srt import runtime_context
from sglang.srt.layers.dcp import layout as dcp_layout
from sglang.srt.managers import cache_controller
from sglang.srt.mem_cache.deepseek_v4_buffer_info import DSV4StateBufferInfo
from sglang.srt.mem_cache.hicache_storage import (
    HiCacheStorageExtraInfo,
    PoolHitPolicy,
    PoolTransfer,
    l3_page_span,
)
from sglang.srt.mem_cache.hybrid_cache import hybrid_cache_controller as hybrid
from sglang.srt.mem_cache.kv.memory.views import MLAKVView
from sglang.srt.mem_cache.memory_pool_host import (
    DeepSeekV4PagedHostPool,
    DeepSeekV4StateHostPool,
    LogicalHostPool,
)
from sglang.srt.mem_cache.pool_host.dsa import DSAIndexerPoolHost
from sglang.srt.mem_cache.pool_host.group import HostPoolGroup, PoolEntry
from sglang.srt.mem_cache.pool_host.qsa import QSAIndexerPoolHost
from sglang.srt.plugins import load_plugins

import kvstore

RANKS, PAGES = 4, 16
# A hit needs only this many trailing pages of each of these pools.
WINDOWS = {"swa": 2, "deepseek_v4_c4_state": 2, "mamba": 1}
# Maps a pool to the pool whose slot indices it uses; unlisted pools use the KV pool's.
SOURCES = {"swa": None, "mamba": None, "deepseek_v4_c4_state": "swa"}
OURS = {"backend_name": "kvstore", "module_path": "kvstore.integrations.sglang"}
OURS |= {"class_name": "KvstoreHiCache", "weights": "named"}


def indexer(layout="page_first", **more):
    kind = infos.IndexKeyLayout.PAGED_FP8_KEYS_WITH_SCALES
    buffers = tuple(torch.zeros(2, kind.page_bytes(PAGE), dtype=torch.uint8) for _ in range(2))
    info = infos.IndexKeyBufferInfo(
        page_size=PAGE, buffers=buffers, compress_ratio=1, key_layout=kind
    )
    more |= {"num_host_pages": (PAGES + 1) * more.get("storage_pages_per_key", 1)}
    more |= {"layer_mapping": {0: 0, 1: 1}, "target_device_layer_num": 2, "buffer_device": "cpu"}
    return DSAIndexerPoolHost(
        info, transfer_page_size=PAGE, layout=layout, dtype=torch.uint8, pin_memory=False, **more
    )


# ---- models: each returns a rank's pools with their shard numbers


def sparse(rank, layout="page_first", dcp=1):
    latents = mla(layout, dcp_size=dcp, dcp_rank=rank % dcp)
    return {"kv": (latents, rank % dcp), "indexer": (indexer(layout, storage_pages_per_key=dcp), 0)}


def latents_and_states(rank, layout="page_first", dcp=1):
    latents = mla(layout, dcp_size=dcp, dcp_rank=rank % dcp)
    return {"kv": (latents, rank % dcp), "mamba": (mamba(), rank)}


def sharded_index(rank, layout, dcp):
    index = indexer(layout, dcp_size=dcp, dcp_rank=rank % dcp)
    return latents_and_states(rank, layout, dcp) | {"indexer": (index, rank % dcp)}


def sparse_heads(rank, layout):
    rows, kind = (torch.zeros(PAGE, 1, 64),), infos.IndexKeyLayout.KEY_ROWS
    info = infos.IndexKeyBufferInfo(page_size=PAGE, buffers=rows, compress_ratio=4, key_layout=kind)
    index = QSAIndexerPoolHost(info, num_host_pages=PAGES, layout=layout, pin_memory=False)
    return {"kv": (mha(layout), rank), "indexer": (index, rank), "mamba": (mamba(), rank)}


def deepseek_v4(_, layout="page_first"):
    pools, where = (
        {"kv": LogicalHostPool(PAGES * PAGE, PAGE, layout)},
        (PAGES, PAGE, layout, "cpu", False),
    )
    sizes = {"swa": 18688, "deepseek_v4_c4": 18688, "deepseek_v4_c4_indexer": 4224}
    for name, size in (sizes | {"deepseek_v4_c128": 584}).items():
        layers = [torch.zeros(2, size, dtype=torch.uint8) for _ in range(3)]
        pools[name] = DeepSeekV4PagedHostPool(name, layers, size, *where)
    rings = torch.zeros(2, 4096, dtype=torch.uint8)
    info = DSV4StateBufferInfo(pages=rings, ring_size=8, dtype=torch.float32)
    pools["deepseek_v4_c4_state"] = DeepSeekV4StateHostPool("state", [info] * 3, *where)
    return {name: (pool, 0) for name, pool in pools.items()}


class Rank:
    def __init__(self, model, rank, extra=None, **options):
        self.pools, dcp = model(rank, **options), options.get("dcp", 1)
        device = mock.MagicMock(layer_num=3, device="cpu", dtype=torch.bfloat16)
        device.layer_router.wrapped_view.return_value = None
        if model is not sparse_heads:
            device.__class__ = MLAKVView
        entries = [PoolEntry(name, pool, device, int) for name, (pool, _) in self.pools.items()]
        parallel = SimpleNamespace(tp_rank=rank, tp_size=RANKS, pp_rank=0, pp_size=1)
        parallel.attn_dcp_size, parallel.attn_dcp_rank = dcp, rank % dcp
        with ExitStack() as stack:
            for module in (runtime_context, cache_controller, dcp_layout):
                stack.enter_context(
                    mock.patch.object(module, "get_parallel", return_value=parallel)
                )
            stack.enter_context(
                mock.patch.object(dcp_layout, "_dsa_shards_index_k", model is sharded_index)
            )
            # The controller's threads never start, because the test makes their calls itself.
            stack.enter_context(mock.patch.object(threading.Thread, "start"))
            self.controller = hybrid.HybridCacheController(
                SimpleNamespace(get_kvcache=lambda: device),
                HostPoolGroup(entries),
                PAGE * dcp,
                None,
                threading.Event(),
                io_backend="direct",
                storage_backend="dynamic",
                storage_backend_extra_config=OURS | {"address": sys.argv[1]} | (extra or {}),
            )
        self.backend = self.controller.storage_backend

    def needed(self, keys):
        """Returns the pages of each pool that a hit on these keys needs."""
        return {name: keys[-WINDOWS.get(name, len(keys)) :] for name in self.pools}

    def _slots(self, name, count, first):
        span = l3_page_span(self.pools[name][0])
        return torch.arange(first * span, (first + count) * span)

    def _transfers(self, keys, first=0):
        return [
            PoolTransfer(
                name,
                self._slots(name, len(own), first),
                keys=own,
                hit_policy=PoolHitPolicy("trailing_pages" if name in WINDOWS else "all_pages"),
                indices_from_pool=SOURCES.get(name, "kv"),
            )
            for name, own in self.needed(keys).items()
            if name != "kv"
        ]

    def _patterns(self, keys, first):
        """Yields each needed page's pool and slot, and what it should hold."""
        for name, own in self.needed(keys).items():
            pool, shard = self.pools[name]
            like = pool.get_data_page(0)
            for number, key in enumerate(own if like.nbytes else (), first):
                pattern = hashlib.shake_128(f"{name} {key} {shard}".encode()).digest(like.nbytes)
                yield (
                    pool,
                    number * l3_page_span(pool),
                    torch.frombuffer(bytearray(pattern), dtype=like.dtype),
                )

    def compute(self, keys):
        for pool, slot, pattern in self._patterns(keys, 0):
            pool.set_from_flat_data_page(slot, pattern)

    def save(self, keys, prefix=()):
        operation = hybrid.StorageOperation(
            self._slots("kv", len(keys), 0),
            [],
            hash_value=keys,
            prefix_keys=list(prefix),
            pool_transfers=self._transfers(keys),
        )
        self.controller._page_backup(operation)

    def look_up(self, keys):
        return self.backend.batch_exists_v2(
            keys, self._transfers(keys), HiCacheStorageExtraInfo([])
        )

    def load(self, keys, first=0):
        """Loads the pages for `keys`, and returns whether all of them arrived."""
        loaded = self.backend.batch_get_v2(self._transfers(keys, first))
        operation, rows = SimpleNamespace(request_id=""), self._slots("kv", len(keys), first)
        count = self.controller.page_get_func(operation, keys, rows, None)
        return count == len(keys) and all(map(all, loaded.values()))

    def holds(self, keys, first):
        return all(
            torch.equal(pool.get_data_page(slot).view(torch.uint8), pattern.view(torch.uint8))
            for pool, slot, pattern in self._patterns(keys, first)
        )


def ranks_of(model, **options):
    return [Rank(model, rank, **options) for rank in range(RANKS)]


def agreed_hit(ranks, keys):
    ends = [{0, *rank.look_up(keys).restorable_prefix_pages} for rank in ranks]
    return max(set.intersection(*ends))


def assert_served(model, **options):
    """Asserts that each page is stored once, is restored by other ranks, and is required
    for a hit.
    """
    writers, readers, keys = ranks_of(model, **options), ranks_of(model, **options), hashes(4)
    store = writers[0].backend._store
    for writer in writers:
        writer.compute(keys)
        writer.save(keys)
    assert agreed_hit(readers, [*keys, *hashes(1)]) == 4
    blocks = {}
    for reader in readers:
        assert not reader.holds(keys, 3)
        assert reader.load(keys, 3)
        assert reader.holds(keys, 3), options
        for name, own in reader.needed(keys).items():
            if reader.backend._pools[name].block_bytes:
                blocks |= {(name, key, reader.pools[name][1]): reader for key in own}
    assert sum(each.text[-64:] in keys for each in store.list()) == len(blocks)
    for (name, key, _), reader in blocks.items():
        store.remove(reader.backend._pools[name].names([key]))
        left = 0 if WINDOWS.keys() & reader.pools.keys() else keys.index(key)
        assert agreed_hit(readers, keys) == left, (name, options)
        assert reader.look_up(keys).extra_pool_hit_pages[name] <= keys.index(key)
        assert not reader.load(keys)
        for writer in writers:
            writer.save(keys)
        assert agreed_hit(readers, keys) == 4
    for rank in (*writers, *readers):
        rank.backend.close()


def check_sparse_attention():
    for layout in ("page_first", "page_first_direct"):
        assert_served(sparse, layout=layout)
        assert_served(sparse_heads, layout=layout)


def check_deepseek_v4():
    for layout in ("layer_first", "page_first", "page_first_direct"):
        assert_served(deepseek_v4, layout=layout)


def check_decode_context_parallelism():
    assert_served(latents_and_states, layout="layer_first", dcp=2)
    for layout, dcp in (("page_first", 2), ("page_first_direct", 4)):
        assert_served(sparse, layout=layout, dcp=dcp)
        assert_served(sharded_index, layout=layout, dcp=dcp)


def check_another_division_of_the_tokens_misses():
    keys = hashes(2)
    Rank(sparse, 0, dcp=2).save(keys)
    assert [agreed_hit([Rank(sparse, 0, dcp=dcp)], keys) for dcp in (1, 2, 4)] == [0, 2, 0]


def check_the_plugin_admits_no_other_backend():
    assert Rank(sparse, 0, dcp=2).controller.storage_backend_type == "dynamic"
    with TestCase().assertRaisesRegex(NotImplementedError, "file or Mooncake"):  # noqa: PT027
        Rank(sparse, 0, {"module_path": "another"}, dcp=2)


def check_ranks_that_split_an_indexers_layers_are_kept_apart():
    for splits in (False, True):
        pools = mla("page_first"), {"indexer": indexer(layer_sharded=splits)}
        first, second = (backend(*pools, attn_cp_size=2, attn_cp_rank=rank) for rank in range(2))
        move = PoolTransfer("indexer", slots(1), keys=hashes(1))
        assert first.batch_set_v2([move]) == {"indexer": [True]}
        assert second.batch_get_v2([move]) == {"indexer": [not splits]}


def check_an_indexers_keys_follow_the_settings_that_rotate_them():
    def served():
        return backend(mla("page_first"), {"indexer": indexer()})

    keys, writer = hashes(1), served()
    move = PoolTransfer("indexer", slots(1), keys=keys)
    assert writer.batch_set_v1(keys, slots(1)) == writer.batch_set_v2([move])["indexer"] == [True]
    for variables, arguments, pages in (
        ({"SGLANG_DSA_FUSE_TOPK": "0"}, {"dsa_topk_backend": "torch"}, 1),
        ({"SGLANG_DISABLE_DSA_INDEXER_FUSION": "1"}, {}, 0),
        ({"SGLANG_USE_AITER": "1"}, {}, 0),
        ({}, {"enable_dsa_fused_indexer": True}, 0),
    ):
        serving(**arguments)
        with mock.patch.dict(os.environ, variables):
            reader = served()
        assert reader.batch_exists(keys) == 1, "the latents must keep their keys"
        assert reader.batch_exists_v2(keys, [move]).kv_hit_pages == pages, (variables, arguments)


def assert_chains(count, model, **options):
    """Asserts that saves declare every block they store, and `count` lookups cover a hit once."""
    ranks, keys = ranks_of(model, **options), hashes(3)
    assert agreed_hit(ranks, keys) == 0
    with mock.patch.object(kvstore.Feedback, "name_prompt") as named:
        for rank in ranks:
            rank.save(keys)
        saved = {name for call in named.call_args_list for name in call.args[0]}
        named.reset_mock()
        assert agreed_hit(ranks, keys) == 3
    stored = {each.text for each in ranks[0].backend._store.list() if each.text[-64:] in keys}
    assert (saved, named.call_count) == (stored, count)
    assert sorted(name for call in named.call_args_list for name in call.args[0]) == sorted(stored)


def check_ranks_that_share_blocks_have_one_chain():
    assert_chains(1, deepseek_v4)
    assert_chains(1, sparse, dcp=2)
    assert_chains(1, latents_and_states, dcp=2)


def check_ranks_with_their_own_heads_each_have_a_chain():
    assert_chains(RANKS, sparse_heads, layout="page_first")


def hit_ratio(model, agents=96, turns=12):
    """Returns the hit ratio of the later turns. Each turn adds a page, and the total
    exceeds 64 MiB.
    """
    ranks, ratios = ranks_of(model), []
    chats = [hashes(PAGES) for _ in range(agents)]
    for end in range(PAGES - turns + 1, PAGES + 1):
        for keys in (chat[:end] for chat in chats):
            hits = agreed_hit(ranks, keys)
            if hits and not all(rank.load(keys[:hits]) for rank in ranks):
                hits = 0
            for rank in ranks:
                rank.save(keys[hits:], keys[:hits])
            ratios.append(hits / end)
            time.sleep(0.005)
    return statistics.mean(ratios[len(ratios) // 2 :])


if __name__ == "__main__":
    load_plugins()
    serving()
    if sys.argv[2:]:
        print(hit_ratio(globals()[sys.argv[2]]))
    else:
        run_checks(globals())
