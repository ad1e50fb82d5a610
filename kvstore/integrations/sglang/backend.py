"""Implements a storage backend for SGLang's HiCache (docs/sglang.md).

    GPU ⇄ SGLang's host pool ⇄ store

Every scheduler process has one backend. Pages move directly between the host pool and the store,
with one call per batch. If the store is unreachable, lookups miss and SGLang computes the KV.

SGLang's prefetch and backup threads call the backend concurrently, and its scheduler thread reads
the statistics.
"""

from __future__ import annotations

import contextlib
import logging
import time
from collections import deque
from collections.abc import Sequence
from typing import Any, Final, NoReturn

import numpy as np
import numpy.typing as npt
from sglang.srt.mem_cache.hicache_storage import (
    HiCacheStorage,
    PoolHitPolicy,
    PoolName,
    PoolTransferResult,
)

import kvstore
from kvstore.errors import KvstoreError, NodeRefused, NodeUnavailable, StoreClosed
from kvstore.integrations.capacity import Capacities
from kvstore.integrations.connection import Warnings
from kvstore.integrations.options import AdapterOptions
from kvstore.integrations.sglang.chains import Chains, Tail
from kvstore.integrations.sglang.internals import cached_tokens, guarded, storage_metrics
from kvstore.integrations.sglang.pages import Pages, restorable
from kvstore.integrations.sglang.weights import generation, identify
from kvstore.integrations.weights import is_private
from kvstore.types import Status

_log = logging.getLogger("kvstore.sglang")
# SGLang and kvstore share one config dict. These options are SGLang's, so the backend skips them.
# SGLang passes some of these options only when a decode server offloads KV.
_SGLANG_OPTIONS: Final = (
    *("backend_name", "module_path", "class_name", "interface_v1", "file_storage_path"),
    *("hicache_storage_pass_prefix_keys", "tp_lcm_size", "allocator", "prefetch_threshold"),
    *("prefetch_timeout_base", "prefetch_timeout_per_ki_token"),
)
_CALL_BLOCKS_MAX: Final = 65536
# The backend keeps the speeds of at most 4096 loads and 4096 saves for SGLang's metrics.
_SAMPLES_MAX: Final = 4096


class KvstoreHiCache(HiCacheStorage):
    """The storage backend, which SGLang constructs from its configuration.

    The constructor raises InvalidArgument or NodeRefused.
    """

    # Make every rank save the draft model's KV, which can differ between ranks even with MLA.
    rank_keyed_mha_drafts = True

    def __init__(self, storage_config: Any, arguments: Any = None) -> None:
        self._config = storage_config
        extra = storage_config.extra_config
        given = {name: value for name, value in extra.items() if name not in _SGLANG_OPTIONS}
        options = AdapterOptions(
            given, "--hicache-storage-backend-extra-config", ("model", "weights")
        )
        connection = options.connection()
        # This setting makes SGLang pass page addresses instead of copies of the pages.
        extra["interface_v1"] = 1
        with guarded():
            model, weights = identify(options.text("weights"))
            self._generation = generation()
        spec = kvstore.BlockSpec(
            options.text("model") or model,
            weights=weights.fingerprint,
            layout="sglang",
            tenant=connection.tenant,
            block_bytes=None,
        )
        # Each rank draws its own private name, so it would never find what another rank saves.
        self._ranks_apart = is_private(weights) and storage_config.tp_size > 1
        self._store = connection.connect(spec)
        first = storage_config.tp_rank == 0
        self._described = connection.describe(spec, weights.facts) if first else None
        self._store_bytes = connection.store_bytes() if first else 0
        self._warnings = Warnings(_log, connection.address)
        self._warnings.connected(self._store, spec.model)
        self._pools: dict[str, Pages] = {}
        # In these pools, a hit needs every page of the prefix.
        self._whole_prefix_pools = {"kv"}
        # For SGLang's metrics, each load and save is recorded as (pages, GiB/s).
        self._loads: deque[tuple[int, float]] = deque(maxlen=_SAMPLES_MAX)
        self._saves: deque[tuple[int, float]] = deque(maxlen=_SAMPLES_MAX)

    def register_mem_pool_host(self, mem_pool_host: Any) -> None:
        super().register_mem_pool_host(mem_pool_host)
        self.register_mem_host_pool_v2(mem_pool_host, PoolName.KV)
        self._store._native.set_block_tokens(self._pools["kv"].page_tokens)
        if mem_pool_host.page_size < 16:
            self._warnings.say("pages", "each page is a block, so use --page-size 16 or more")
        pages, config = self._pools["kv"], self._config
        if self._store_bytes and pages.block_bytes:
            shards = config.pp_size * len(pages.tags_of_ranks)
            token_bytes = pages.block_bytes * shards / pages.page_tokens
            with guarded():
                own_bytes = int(cached_tokens(mem_pool_host) * config.dcp_size * token_bytes)
            self._warnings.compare(Capacities(self._store_bytes, own_bytes, token_bytes))

    def register_mem_host_pool_v2(self, host_pool: Any, host_pool_name: Any) -> None:
        super().register_mem_host_pool_v2(host_pool, host_pool_name)
        name, config = str(host_pool_name), self._config
        with guarded():
            splits = config.should_split_heads and host_pool_name == PoolName.KV
            split = config.tp_lcm_size // config.tp_size if splits else 1
            self._pools[name] = Pages(name, host_pool, config, split=split)
        if (coding := self._pools[name].coding) and config.tp_rank == 0:
            _log.info("kvstore shares the pool %s only with servers of %s", name, ", ".join(coding))
        # Ask nodes of older releases to use LRU. Their adaptive policy supports only one KV pool.
        if len(self._pools) > 1:
            self._store._native.evict_by_lru(before_wire=4)

    def _stale(self) -> bool:
        if generation() == self._generation:
            return False
        self._warnings.say(
            "weights",
            "the weights were updated, so nothing is loaded or saved any more; attach the backend "
            'again with a new name in "weights", or restart the engine',
        )
        return True

    def _failed(self, error: KvstoreError) -> None:
        if isinstance(error, NodeUnavailable | NodeRefused):
            self._warnings.away(error)
        else:
            self._warnings.say(type(error).__name__, str(error))

    # ---- reporting prompts to the adaptive eviction policy

    def _chains(self, extra_info: Any) -> Chains | None:
        """Returns a helper for reporting prompts, or None if this rank should not report them."""
        if getattr(extra_info, "prefix_keys", None) is None or self._stale():
            return None
        whole = [pages for name, pages in self._pools.items() if name in self._whole_prefix_pools]
        chains = Chains(whole, self._config.tp_rank)
        return chains if chains.is_reported_here else None

    def _note_policies(self, transfers: list[Any]) -> None:
        self._whole_prefix_pools |= {
            str(t.name) for t in transfers if t.hit_policy == PoolHitPolicy.ALL_PAGES
        }

    def _report_lookup(
        self, keys: list[str], extra_info: Any, hits: int = 0, tails: Sequence[Tail] = ()
    ) -> None:
        """Reports a prompt lookup to the store's adaptive eviction policy.

        `hits` is the number of pages that were found. `tails` lists the pages that hold a sliding
        window or a recurrent state.
        """
        if keys and (chains := self._chains(extra_info)):
            prefix = chains.names(extra_info.prefix_keys)[: _CALL_BLOCKS_MAX - 1]
            names = prefix + chains.names(keys[:hits], tails) + chains.names(keys[hits:])
            with contextlib.suppress(StoreClosed):
                self._store.feedback.name_prompt(
                    names[:_CALL_BLOCKS_MAX], len(prefix), needs_tail=bool(tails)
                )

    def _report_save(self, keys: list[str], extra_info: Any, tails: Sequence[Tail] = ()) -> None:
        """Tells the adaptive eviction policy which pages are being saved.

        Lookups contain only prompts, so this is how the policy learns about generated tokens.
        """
        if keys and (chains := self._chains(extra_info)):
            # SGLang saves window and state pages first, so report the whole prefix with them.
            prefix = extra_info.prefix_keys if tails else extra_info.prefix_keys[-1:]
            names = chains.names([*prefix, *keys], tails)
            with contextlib.suppress(StoreClosed):
                self._store.feedback.name_prompt(names[-_CALL_BLOCKS_MAX:], 1, saved=True)

    # ---- put

    def batch_set_v1(
        self, keys: list[str], host_indices: Any, extra_info: Any = None
    ) -> list[bool]:
        if getattr(extra_info, "prefix_keys", None) is None:
            self._warnings.say(
                "prefix",
                'set "hicache_storage_pass_prefix_keys": true; without it, eviction may take a '
                "prompt's prefix before its suffix",
            )
        self._report_save(keys, extra_info)
        return self._save(self._pools["kv"], keys, host_indices, _prefix(extra_info))

    def batch_set_v2(self, transfers: list[Any], extra_info: Any = None) -> dict[str, list[bool]]:
        self._note_policies(transfers)
        if tails := [
            (self._pools[str(t.name)], t.keys) for t in transfers if t.keys and _window(t)
        ]:
            # All pools in one call have the same page keys, so the first pool's keys are enough.
            self._report_save(tails[0][1], extra_info, tails)
        return {each.name: self._save_pool(each, extra_info) for each in transfers}

    def _save_pool(self, transfer: Any, extra_info: Any) -> list[bool]:
        pages, keys, indices = self._pools[str(transfer.name)], transfer.keys, transfer.host_indices
        if not (keys and _window(transfer)):
            return self._save(pages, keys, indices, _prefix(extra_info, transfer))
        # A put's blocks are evicted last to first. Reverse the pages, so the oldest goes first.
        backwards = indices.reshape(len(keys), -1).flip(0).flatten()
        return self._save(pages, keys[::-1], backwards, ())[::-1]

    def _save(
        self, pages: Pages, keys: list[str], indices: Any, prefix: Sequence[str] | None
    ) -> list[bool]:
        """Saves pages of one pool, and returns one success flag per page.

        `prefix` holds the hashes of the prompt's earlier pages, which should not be evicted before
        the new ones. It is None if the pages do not depend on each other.
        """
        useless = self._ranks_apart and self._pools["kv"].replicated
        if not keys or self._stale() or useless or not pages.block_bytes:
            return [not pages.block_bytes] * len(keys or ())
        began = time.perf_counter()
        chain, skip = _chain(pages, prefix or (), keys)
        try:
            blocks = pages.blocks(len(keys), indices)
            result = self._store.put(chain, blocks, skip_blocks=skip, chain=prefix is not None)
        except KvstoreError as error:
            self._failed(error)
            return [False] * len(keys)
        self._warnings.check("saved", result)
        _sample(self._saves, pages, result.stored, began)
        saved: list[bool] = pages.whole(result.codes <= Status.EXISTS).tolist()
        return saved

    # ---- get

    def exists(self, key: str) -> bool:
        return self.batch_exists([key]) == 1

    def batch_exists(self, keys: list[str], extra_info: Any = None) -> int:
        pages = self._pools["kv"]
        # Some models keep no data in the "kv" pool, so there is nothing to look up.
        if not pages.block_bytes:
            return 0
        self._report_lookup(keys, extra_info)
        if (held := self._held([pages], keys)) is None:
            return 0
        return self._record_lookup([pages], keys, int(restorable(held[0], None).sum()))

    def batch_exists_v2(
        self, keys: list[str], pool_transfers: list[Any] | None = None, extra_info: Any = None
    ) -> Any:
        # Skip pools of type BLOCK_GROUPS, because they only hold duplicates of other pages.
        others = [t for t in pool_transfers or () if t.hit_policy != PoolHitPolicy.BLOCK_GROUPS]
        names = [PoolName.KV, *(each.name for each in others)]
        windows = [None, *(_window(each) for each in others)]
        pools = [self._pools[str(name)] for name in names]
        self._note_policies(others)
        if (held := self._held(pools, keys)) is None:
            return PoolTransferResult(0, {}, [])
        ends = [restorable(*pool) for pool in zip(held, windows, strict=True)]
        # Report every pool, even with 0 hits. Otherwise SGLang would use another rank's hit count.
        # Never overstate a hit: in `buffer_only` mode, SGLang would not save the missing pages.
        longest = {
            name: int(np.flatnonzero(each & ends[0]).max(initial=-1)) + 1
            for name, each in zip(names, ends, strict=True)
        }
        by_all = (np.flatnonzero(np.logical_and.reduce(ends)) + 1).tolist()
        hits = self._record_lookup(pools, keys, by_all[-1] if by_all else 0)
        tails = [(pages, keys[:hits][-n:]) for pages, n in zip(pools, windows, strict=True) if n]
        self._report_lookup(keys, extra_info, hits, tails)
        return PoolTransferResult(hits, longest, by_all)

    def _record_lookup(self, pools: list[Pages], keys: list[str], hits: int) -> int:
        """Records a lookup in the store's hit statistics, and returns `hits`.

        A page counts once, even if it is stored as several blocks. All ranks make the same lookup,
        so only the first rank records it.
        """
        config = self._config
        if config.tp_rank == config.pp_rank == config.attn_cp_rank == 0:
            pages = next(each for each in pools if each.block_bytes)
            held = [page < hits for page in range(len(keys))]
            with contextlib.suppress(StoreClosed):
                self._store.feedback.count_lookup(
                    pages.names(keys)[:: pages.split], held, chain=True
                )
        return hits

    def _held(self, pools: list[Pages], keys: list[str]) -> list[npt.NDArray[np.bool_]] | None:
        """Returns for each pool which of the pages are stored, or None if that is unknown."""
        if not keys or self._stale() or not any(pages.block_bytes for pages in pools):
            return None
        names = [pages.names(keys) if pages.block_bytes else [] for pages in pools]
        asked = [name for each in names for name in each]
        try:
            parts = range(0, len(asked), _CALL_BLOCKS_MAX)
            flags = np.concatenate(
                [self._store.exists_async(asked[i : i + _CALL_BLOCKS_MAX]).wait() for i in parts]
            )
        except KvstoreError as error:
            self._failed(error)
            return None
        self._warnings.answered()
        by_pool = np.split(flags, np.cumsum([len(each) for each in names])[:-1])
        return [
            pages.whole(each) if pages.block_bytes else np.ones(len(keys), np.bool_)
            for pages, each in zip(pools, by_pool, strict=True)
        ]

    def batch_get_v1(
        self, keys: list[str], host_indices: Any, extra_info: Any = None
    ) -> list[bool]:
        return self._load(self._pools["kv"], keys, host_indices, _prefix(extra_info))

    def batch_get_v2(self, transfers: list[Any], extra_info: Any = None) -> dict[str, list[bool]]:
        return {
            each.name: self._load(
                self._pools[str(each.name)], each.keys, each.host_indices, _prefix(extra_info, each)
            )
            for each in transfers
        }

    def _load(
        self, pages: Pages, keys: list[str], indices: Any, prefix: Sequence[str] | None
    ) -> list[bool]:
        if not keys or self._stale() or not pages.block_bytes:
            return [not pages.block_bytes] * len(keys or ())
        began = time.perf_counter()
        chain, skip = _chain(pages, prefix or (), keys)
        try:
            blocks = pages.blocks(len(keys), indices)
            result = self._store.get(chain[skip:], blocks, shared_by=pages.shared_by)
            # Touch the whole prefix, so that it is not evicted before the pages that depend on it.
            if skip and result.blocks:
                self._store.touch(chain[: skip + result.blocks])
        except KvstoreError as error:
            self._failed(error)
            return [False] * len(keys)
        self._warnings.check("loaded", result)
        _sample(self._loads, pages, result.count(Status.OK), began)
        filled = (result.codes == Status.OK) & (result.nbytes == pages.block_bytes)
        loaded: list[bool] = pages.whole(filled).tolist()
        return loaded

    # ---- clearing, shutdown and statistics

    def clear(self) -> None:
        """Removes this model's pages, for all engines. Raises NodeUnavailable."""
        self._store.clear()

    def close(self) -> None:
        self._store.close()
        if self._described is not None:
            self._described.close()

    def get_stats(self) -> Any:
        stats = storage_metrics()
        for samples, pages, speeds in (
            (self._loads, stats.prefetch_pgs, stats.prefetch_bandwidth),
            (self._saves, stats.backup_pgs, stats.backup_bandwidth),
        ):
            while samples:
                count, speed = samples.popleft()
                pages.append(count)
                speeds.append(speed)
        return stats

    def _refuse_copy_interface(self, *_: Any, **__: Any) -> NoReturn:
        raise NotImplementedError("kvstore moves pages in place, by batch_get_v1 and batch_set_v1")

    # These methods are SGLang's deprecated interface, which copies pages.
    get = set = batch_get = batch_set = _refuse_copy_interface


def _window(transfer: Any) -> int | None:
    """Returns the size of a pool's sliding window in pages, or None if a hit needs all pages."""
    trailing = transfer.hit_policy == PoolHitPolicy.TRAILING_PAGES
    return max(1, len(transfer.keys or ())) if trailing else None


def _prefix(extra_info: Any, transfer: Any = None) -> Sequence[str] | None:
    """Returns the hashes of the pages that precede this batch in the prompt.

    Sliding windows and recurrent states do not need earlier pages, so for them it returns None.
    """
    if transfer is not None and transfer.hit_policy != PoolHitPolicy.ALL_PAGES:
        return None
    return getattr(extra_info, "prefix_keys", None) or ()


def _chain(pages: Pages, prefix: Sequence[str], keys: list[str]) -> tuple[list[str], int]:
    """Returns the block names of `prefix` and `keys`, and how many of them belong to `prefix`.

    The prefix is shortened if the list would be too long for one call to the store.
    """
    kept_prefix = prefix[: max(0, _CALL_BLOCKS_MAX // pages.split - len(keys))]
    return pages.names([*kept_prefix, *keys]), len(kept_prefix) * pages.split


def _sample(samples: deque[tuple[int, float]], pages: Pages, blocks: int, began: float) -> None:
    if blocks:
        speed = blocks * pages.block_bytes / (1 << 30) / (time.perf_counter() - began)
        samples.append((blocks // pages.split, speed))
