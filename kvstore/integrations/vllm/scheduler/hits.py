"""Decides where a prefix hit may end under vLLM's rules, and which pages must be saved for it.

A hit ends at a multiple of `Rules.step`. With recurrent state, that may be inside a block. Such a
partial last block is called a *tail*:

    attention   [ block ][ block ][ tail ... ]      the page in which the hit ends
    state                         [ tail ]          the snapshot after exactly these tokens

A tail's key comes from a second, finer hash chain over the same tokens. It replaces the key of the
unfinished block, so workers transfer a tail like any other block. The classes are not thread-safe.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import numpy.typing as npt

import kvstore
from kvstore import Span
from kvstore.integrations.splits import PendingSplitMatch
from kvstore.integrations.vllm import internals
from kvstore.integrations.vllm.blocks import is_plain_attention

# `Groups` has one entry per group of layers: (index of its vLLM page table, its KV format).
Groups = Sequence[tuple[int, kvstore.KVGroup]]
PendingBlocks = kvstore.PendingMatch | PendingSplitMatch


class Rules:
    """Decides where a hit may end and which pages to save, given vLLM's KV cache groups.

    All sizes are in tokens.
    """

    def __init__(self, vllm_config: Any, kv_cache_config: Any, *, tails: bool) -> None:
        self._config, self._caches = vllm_config, kv_cache_config
        groups = kv_cache_config.kv_cache_groups
        self.table_tokens = [internals.block_tokens(vllm_config, group) for group in groups]
        # `unit` is the least common multiple of the KV groups' block sizes, in tokens.
        self.unit = math.lcm(*self.table_tokens)
        self.step = (tails and internals.hit_tokens(kv_cache_config)) or self.unit
        self.is_plain = is_plain_attention(kv_cache_config)
        self.skipped = [i for i, group in enumerate(groups) if internals.is_skipped(group)]
        self.draft_windows = [
            i
            for i, group in enumerate(groups)
            if i not in self.skipped and internals.is_draft_window(group)
        ]
        self._unknown_layer_tables = {
            i
            for i, group in enumerate(groups)
            if any(layer.foreign for layer in internals.named_layers(group).values())
        }
        # With some layer types, decode and prefill compute different KV for the same token.
        # For unknown layer types, save the KV from decoding only if vLLM would cache it too.
        self.saves_answers = (
            not self._unknown_layer_tables or vllm_config.cache_config.enable_prefix_caching
        )
        # This is how many blocks vLLM drops from each hit: 1 with EAGLE in older releases, else 0.
        self.lookahead = int(internals.draft_looks_ahead(vllm_config))

    def max_hit_tokens(self, request: Any) -> int:
        """Returns the longest possible hit for the request's prompt, in tokens."""
        # `left` is the number of tokens at the end of the prompt that vLLM must compute itself.
        left = self.unit if self.lookahead else 1
        return max(0, int(request.num_prompt_tokens) - left) // self.step * self.step

    def pages_to_save(
        self, request: Any, table: int, group: kvstore.KVGroup, pages: list[int], blocks: range
    ) -> list[int]:
        """Returns the page of each block in `blocks`, or 0 for a block that should not be saved."""
        pages = pages[blocks.start : blocks.stop]
        if table not in self._unknown_layer_tables or group.kind != "window":
            return pages
        # We do not know this type of sliding-window layer, so save only what vLLM itself caches.
        # Saving all of DeepSeek-V4's sliding-window pages would take several times more space.
        lookahead = self._config.num_hash_lookahead_tokens
        interval, ends = internals.retention(self._caches, request, lookahead)
        ends = [end // self.step * self.step for end in ends]

        def is_kept(block: int) -> bool:
            after = (block + 1) * group.block_tokens
            every = self.unit if interval is None else interval
            hits = [*ends, -(-after // every) * every] if every else ends
            return any(after <= end and group.first_needed(end) <= block for end in hits)

        return [page * is_kept(block) for block, page in enumerate(pages, blocks.start)]


def spans_of(group: int, first: int, pages: Sequence[int]) -> Iterator[Span]:
    """Yields the ranges of consecutive blocks in `pages`, skipping vLLM's null page (0)."""
    edges = np.flatnonzero(np.diff(np.array(pages, bool), prepend=False, append=False))
    for start, stop in edges.reshape(-1, 2).tolist():
        yield Span(group, first + start, pages[start:stop])


def without_null_pages(spans: Sequence[Span]) -> list[Span]:
    """Drops the blocks that map to vLLM's null page (0), because the request never reads them."""
    return [
        Span(
            run.group,
            run.first,
            run.pages,
            span.writers[run.first - span.first : run.end - span.first],
        )
        for span in spans
        for run in (spans_of(span.group, span.first, span.pages) if 0 in span.pages else [span])
    ]


def tail_spec(spec: kvstore.BlockSpec, step: int) -> kvstore.BlockSpec:
    """Returns a `BlockSpec` that is used only to compute the keys of partial blocks."""
    name = spec.namespace_id.hex()
    return kvstore.BlockSpec("tails", weights=name, block_tokens=step, block_bytes=None)


def with_tail(keys: kvstore.Keys, tail: kvstore.Keys, length: int) -> kvstore.Keys:
    """Pads `keys` to `length` with copies of `tail`, the key of the prompt's partial last block.

    The index of the last block depends on a layer's block size. With the copies, every layer finds
    the key at the index that it expects.
    """
    array = np.concatenate([keys.array, tail.array.repeat(length - len(keys), axis=0)])
    return kvstore.Keys(array, keys.version, keys.namespace_id)


def match_tails(store: kvstore.Store, tails: kvstore.Keys, unit: int) -> kvstore.PendingMatch:
    """Starts looking up the partial blocks at which a hit could end.

    If they do not fit in one batch, it looks up those nearest to the end of the prompt.
    """
    # Repeat each key, because a KV group with 4x larger blocks looks at only every 4th key.
    repeats = unit // store.spec.block_tokens
    last = tails.array[-(kvstore.BATCH_BLOCKS_MAX // repeats) :]
    keys = kvstore.Keys(last.repeat(repeats, axis=0), tails.version, store.spec.namespace_id)
    return store.match_groups_async(keys, again=True, gaps=True)


class Hits:
    """Computes a request's usable hit lengths from the results of its lookups."""

    def __init__(
        self,
        rules: Rules,
        groups: Groups,
        blocks: kvstore.GroupMatch,
        tails: kvstore.GroupMatch | None,
        num_tokens: int,
        num_tails: int,
    ) -> None:
        self._rules, self._groups, self.blocks = rules, groups, blocks
        # `_tail_tp_sizes[group][i]` describes the partial block that ends at `i * rules.step`.
        # Each value is the TP size of the engine that saved the block, or 0 if none is stored.
        self._tail_tp_sizes = []
        for number, (table, group) in enumerate(groups):
            # Blocks before the draft model's sliding window are never read, so treat them as hits.
            if table in rules.draft_windows:
                blocks.writers(number)[: group.first_needed(num_tokens)] = 1
            if tails is not None:
                row = tails.writers(number)[:: rules.unit // group.block_tokens]
                self._tail_tp_sizes.append(np.pad(row, (1 + num_tails - len(row), 0)))

    def in_blocks(self, *, computed: int = 0, limit: int | None = None, lookahead: int = 0) -> int:
        """Returns the length in tokens of the longest hit that consists of full blocks.

        The length is a multiple of the block size of every vLLM KV cache group, including the
        groups that kvstore does not store.
        """
        tokens = self.blocks.longest(computed=computed, limit=limit, lookahead=lookahead)
        while beyond := tokens % self._rules.unit:
            limit = tokens - beyond
            tokens = self.blocks.longest(computed=computed, limit=limit, lookahead=lookahead)
        return tokens

    def longest(self, *, limit: int, computed: int = 0, lookahead: int = 0) -> int:
        """Returns the length of the longest hit in tokens, which may end inside a block."""
        tokens = self.in_blocks(computed=computed, limit=limit, lookahead=lookahead)
        if not self._tail_tp_sizes:
            return tokens
        step = self._rules.step
        last = min(limit // step, len(self._tail_tp_sizes[0]) - 1)
        ends = np.arange(max(tokens, computed) // step + 1, last + 1) * step
        for number, (_, group) in enumerate(self._groups):
            size, row = group.block_tokens, self.blocks.writers(number)
            missing = np.concatenate(([0], np.cumsum(row == 0)))
            first = np.maximum(group.first_needed(ends), computed // size)
            has_tail = (ends % size == 0) | (self._tail_tp_sizes[number][ends // step] > 0)
            ends = ends[has_tail & (missing[ends // size] == missing[first])]
        return int(ends[-1]) if len(ends) else tokens

    def shared_tokens(self) -> int:
        """Returns how many leading tokens are stored for the full-attention layers."""
        whole = [(i, group) for i, (_, group) in enumerate(self._groups) if group.whole_prefix]
        runs = (
            int(np.append(self.blocks.writers(i), 0).astype(bool).argmin()) * group.block_tokens
            for i, group in whole
        )
        return min(runs, default=0)

    def spans(self, tokens: int, tables: Sequence[Sequence[int]], computed: int) -> list[Span]:
        """Returns the block ranges to load for a hit of `tokens` tokens.

        A partial last block gets a range of its own.
        """
        if tokens % self._rules.unit == 0:
            return without_null_pages(self.blocks.spans(tokens, tables, computed=computed))
        spans = []
        for number, ((_, group), pages) in enumerate(zip(self._groups, tables, strict=True)):
            end, inside = divmod(tokens, group.block_tokens)
            first = max(int(group.first_needed(tokens)), computed // group.block_tokens)
            if first < end:
                writers = self.blocks.writers(number)[first:end].tolist()
                spans.append(Span(number, first, pages[first:end], writers))
            if inside:
                writer = int(self._tail_tp_sizes[number][tokens // self._rules.step])
                spans.append(Span(number, end, [pages[end]], [writer]))
        return without_null_pages(spans)

    def shard_keys(
        self, groups: kvstore.GroupKeys, chain: kvstore.Keys, computed: int, limit: int
    ) -> npt.NDArray[np.uint8]:
        """Returns the keys to prefetch for the longest hit: one for each shard of a full block."""
        tokens = self.in_blocks(computed=computed, limit=limit)
        # Use dummy page tables, because only the block indexes matter here.
        numbers = [range(tokens)] * len(self._groups)
        keys = [np.empty((0, chain.array.shape[1]), np.uint8)]
        for span in self.blocks.spans(tokens, numbers, computed=computed):
            blocks, writers = slice(span.first, span.end), np.array(span.writers)
            for size in set(span.writers):
                shards = groups.of(chain.array, span.group, range(size), size, blocks)
                keys.append(shards.swapaxes(0, 1)[writers == size].reshape(-1, shards.shape[2]))
        return np.concatenate(keys)


@dataclass(frozen=True, slots=True)
class PendingHits:
    """The two concurrent lookups of a request, for its full blocks and its partial blocks."""

    blocks: PendingBlocks
    tails: kvstore.PendingMatch | None
    num_tokens: int  # The request had this many tokens when the lookups began.
    num_tails: int

    def done(self) -> bool:
        """Returns whether both lookups have finished."""
        return self.blocks.done() and (self.tails is None or self.tails.done())

    def wait(self, rules: Rules, groups: Groups) -> Hits:
        """Returns the result of both lookups. Raises the errors of `PendingMatch.wait`."""
        blocks, tails = self.blocks.wait(), None if self.tails is None else self.tails.wait()
        return Hits(rules, groups, blocks, tails, self.num_tokens, self.num_tails)
