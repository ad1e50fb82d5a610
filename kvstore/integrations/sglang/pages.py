"""Maps the pages of SGLang's host pools to blocks, and finds the prefixes a pool can restore.

A block's name is its pool's tag plus SGLang's page hash. The tag is a hash of everything in this
process that determines the page's bytes: pool, layout, dtype, sizes, layers and the rank's shard.
For a coded page (see writers.py), it also covers the GPU and the settings of its kernels. Any
thread may use this module.
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from typing import Any, Final

import numpy as np
import numpy.typing as npt
import torch

from kvstore.errors import InvalidArgument
from kvstore.integrations.sglang.internals import pool_facts
from kvstore.integrations.sglang.weights import coded_page_facts

TAG_DIGITS: Final = 24


class Pages:
    """Gives the block names and memory addresses for the pages of one SGLang host pool.

    A page can be divided by KV head into several blocks, so that engines with different TP sizes
    can share it. `split` is the number of blocks per page. `config` is SGLang's
    HiCacheStorageConfig. Raises InvalidArgument.
    """

    def __init__(self, name: str, pool: Any, config: Any, *, split: int) -> None:
        facts = pool_facts(pool, config)
        self._pool, self.split = pool, split
        self.page_tokens, self.replicated = facts.page_tokens, facts.replicated
        try:
            sizes = self._meta(torch.arange(self.page_tokens))[1]
        except (NotImplementedError, ValueError, AttributeError) as error:
            raise InvalidArgument(
                f"SGLang's host pool {name} ({type(pool).__name__}) does not say where its pages "
                f"are: {error}"
            ) from error
        self._num_pieces = len(sizes) // split
        self.block_bytes = int(sum(sizes)) // split
        self._by_page = self._view() if pool.layout == "layer_first" and self.block_bytes else None
        coded = self.block_bytes and (facts.coded or "index" in name)
        # Only servers that agree in these facts share the pool's pages.
        self.coding = coded_page_facts(config) if coded else []
        # Context-parallel ranks that hold identical MLA data use the same block names.
        alike = facts.replicated and config.dcp_size == 1 and not facts.splits_layers
        context_shard = None if alike else (config.attn_cp_rank, config.attn_cp_size)
        form = (
            *(name, type(pool).__name__, pool.layout, str(getattr(pool, "dtype", ""))),
            *facts.formats,
            *(self.page_tokens, [int(size) for size in sizes[: self._num_pieces]]),
            *(config.pp_rank, config.pp_size),
            *(getattr(pool, "start_layer", None), getattr(pool, "end_layer", None)),
            context_shard,
            *self.coding,
        )

        def tags_of(rank: int, dcp_rank: int) -> list[str]:
            own = (*form, dcp_rank if facts.splits_tokens else 0, config.dcp_size)
            shards = [(rank * split + i, config.tp_size * split) for i in range(split)]
            texts = [repr((own, None if facts.replicated else shard)) for shard in shards]
            return [hashlib.sha256(text.encode()).hexdigest()[:TAG_DIGITS] for text in texts]

        self.tags = tags_of(config.tp_rank, config.dcp_rank)
        by_rank = [tags_of(rank, rank % config.dcp_size) for rank in range(config.tp_size)]
        self.tags_of_ranks = list(dict.fromkeys(tag for tags in by_rank for tag in tags))
        # The ranks with equal tags load the same blocks, which should cross the network only once.
        alike_ranks = by_rank[: config.tp_rank].count(self.tags), by_rank.count(self.tags)
        self.shared_by = alike_ranks if alike_ranks[1] > max(1, alike_ranks[0]) else None

    def _meta(self, indices: Any) -> tuple[list[int], list[int]]:
        if self.split > 1:
            meta = self._pool.get_split_heads_page_buffer_meta(indices, self.split)
        else:
            meta = self._pool.get_page_buffer_meta(indices)
        # A pool that holds no data has no memory ranges.
        return meta or ([], [])

    def _view(self) -> npt.NDArray[np.uint8] | None:
        """Returns the pool as an array with the axes (page, layer, K or V, byte).

        Returns None if the pool's layout is not `layer_first`. Without the array, we must ask
        SGLang for each page's addresses, and copying takes about 50% longer.
        """
        memory = getattr(self._pool, "kv_buffer", None)
        # An MLA buffer has 4 dimensions, and a buffer with separate K and V has 5.
        if not isinstance(memory, torch.Tensor) or memory.ndim not in (4, 5):
            return None
        if not memory.is_contiguous() or memory.shape[-3] % self.page_tokens:
            return None
        num_pages = memory.shape[-3] // self.page_tokens
        halves = memory.shape[0] if memory.ndim == 5 else 1
        view = memory.view(torch.uint8).numpy().reshape(halves, memory.shape[-4], num_pages, -1)
        view = view.transpose(2, 1, 0, 3)
        # Check that our array puts the first and last page at the addresses that SGLang reports.
        for page in (0, num_pages - 1):
            ours = [(piece.ctypes.data, piece.nbytes) for layer in view[page] for piece in layer]
            reported = self._meta(torch.arange(self.page_tokens) + page * self.page_tokens)
            if ours != list(zip(*reported, strict=True)):
                return None
        return np.asarray(view)

    def names(self, hashes: Sequence[str]) -> list[str]:
        """Converts SGLang's page hashes into the store's block names, keeping their order."""
        return [f"{tag}:{page}" for page in hashes for tag in self.tags]

    def blocks(self, num_pages: int, indices: Any) -> list[Any]:
        """Returns the host memory of each block in the given pages.

        `indices` gives each token's position in SGLang's host pool.
        """
        if len(indices) != num_pages * self.page_tokens:
            raise InvalidArgument(
                f"{len(indices)} slots for {num_pages} pages of {self.page_tokens} tokens"
            )
        if self._by_page is not None:
            slots = indices[:: self.page_tokens].tolist()
            if not any(slot % self.page_tokens for slot in slots):
                return [self._by_page[slot // self.page_tokens] for slot in slots]
        pieces, step = list(zip(*self._meta(indices), strict=True)), self._num_pieces
        return [pieces[first : first + step] for first in range(0, len(pieces), step)]

    def whole(self, flags: npt.NDArray[np.bool_]) -> npt.NDArray[np.bool_]:
        """Turns per-block results into per-page results. A page is True if all its blocks are."""
        return np.asarray(flags.reshape(-1, self.split).all(axis=1))


def restorable(held: npt.NDArray[np.bool_], window: int | None) -> npt.NDArray[np.bool_]:
    """Returns, for each page, whether a cache hit can end with that page.

    `held[i]` says whether page i is stored. With full attention (`window=None`), a hit needs all
    its pages. With a sliding window, it needs only the last `window` pages.
    """
    ends = np.arange(1, len(held) + 1)
    last_gap = np.maximum.accumulate(np.where(held, 0, ends))
    return np.asarray((last_gap == 0) | (ends - last_gap >= (window or len(held) + 1)))
