"""Finds the longest prefix that is cached for all KV groups, ranks and pipeline stages.

A plain prefix search is not enough: with a sliding window or a recurrent state, T tokens may be a
hit while fewer are not. The store therefore reports on each block, and the hit rules in
`kvstore.paged.groups` are applied to the result.

One request carries the key chain once, and covers all groups, ranks and compatible tensor-parallel
(TP) sizes. With `gaps`, the search continues past a missing block, which another namespace may
hold. For a long prompt on many ranks, window and state groups are searched only in the last few
thousand tokens of the full-attention prefix.

Groups with different numbers of KV heads may need a second request:

1. An engine at TP 8 stores the primary group (2 heads) in 2 shards, and another group in 8.
2. A reader at TP 1 sends a match. The server finds size 2 in the primary group, and so does not try
   size 8 in the other.
3. The reader asks again with a single size for the primary group, which makes the server try all
   sizes in the other. The reader merges both answers.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Sequence
from typing import Final

import numpy as np
import numpy.typing as npt

from kvstore import _core
from kvstore.errors import InvalidArgument, KvstoreError, StoreClosed
from kvstore.paged.groups import GroupKeys, Span
from kvstore.spec import check_int
from kvstore.transfer import Transfer, Transfers
from kvstore.types import Status

WRITER_SIZES: Final = (1, 2, 4, 8, 16)
# To stay near 1 ms, a lookup checks only about this many sliding-window and recurrent keys.
_SUFFIX_KEYS_MAX: Final = 16384
_TOKENS_MAX: Final = 1 << 62

KeyArray = npt.NDArray[np.uint8]


class GroupMatch:
    """Says which of a prompt's blocks a lookup found in each KV group.

    The blocks are not leased, so the store may evict them before they are loaded.

    `answered` is false if the store was unreachable. Every block then counts as a miss.

    `disk_tokens` counts the matched tokens that were only on an SSD. It is 0 if the lookup was made
    with `again=True`.
    """

    __slots__ = ("_keys", "_writers", "answered", "disk_tokens")

    def __init__(
        self, keys: GroupKeys, writers: list[npt.NDArray[np.uint16]], answered: bool
    ) -> None:
        self._keys = keys
        # `_writers[group][block]` is the block's number of TP shards, or 0 on a miss.
        self._writers = writers
        self.answered = answered
        self.disk_tokens = 0

    def writers(self, group: int) -> npt.NDArray[np.uint16]:
        """Returns how many TP ranks wrote a shard of each block in the KV group. A missing or
        incomplete block has the value 0.
        """
        return self._writers[group]

    def longest(self, *, computed: int = 0, limit: int | None = None, lookahead: int = 0) -> int:
        """Returns the length of the cache hit in tokens. The hit is the longest prefix that is
        cached in every KV group.

        The length is a multiple of every group's block size. Returns 0 if the engine already has
        that whole prefix.

        computed: the number of leading tokens whose KV the engine already has. Most groups need no
            cached blocks for these tokens. The first full or latent group does, because its search
            stops at the first miss.
        limit: the largest result allowed. For a model with a window, chunk or state group, pass
            less than the prompt's length. Otherwise the engine cannot recompute the last token.
        lookahead: the number of tokens after the hit whose attention blocks must also be cached.
            A draft model needs this if its KV depends on the next token.
        """
        unit, groups = self._keys.unit, self._keys.groups
        computed = check_int("computed", computed, 0, _TOKENS_MAX)
        lookahead = check_int("lookahead", lookahead, 0, _TOKENS_MAX)
        most = min(len(row) * g.block_tokens for row, g in zip(self._writers, groups, strict=True))
        most -= -(-lookahead // unit) * unit
        if limit is not None:
            most = min(most, check_int("limit", limit, 0, _TOKENS_MAX))
        ends = np.arange(computed // unit + 1, most // unit + 1) * unit
        for group, row in zip(groups, self._writers, strict=True):
            size = group.block_tokens
            missing = np.concatenate(([0], np.cumsum(row == 0)))
            first = np.maximum(group.first_needed(ends), computed // size)
            ahead = 0 if group.kind == "state" else -(-lookahead // size)
            ends = ends[missing[ends // size + ahead] == missing[first]]
        return int(ends[-1]) if len(ends) else 0

    def spans(
        self, tokens: int, tables: Sequence[Sequence[int]], *, computed: int = 0
    ) -> list[Span]:
        """Maps the blocks of a cache hit to the engine's pages, for use with `GroupCache.load`.

        tokens: the length of the hit, as returned by `longest`.

        tables: the request's page table for each group. Only entries that the hit needs are read.

        Raises InvalidArgument if this match has no hit of that length.
        """
        groups = self._keys.groups
        if len(tables) != len(groups):
            raise InvalidArgument(f"{len(tables)} page tables for {len(groups)} groups")
        computed = check_int("computed", computed, 0, _TOKENS_MAX)
        if (tokens := check_int("tokens", tokens, 0, _TOKENS_MAX)) % self._keys.unit:
            raise InvalidArgument(f"tokens is {tokens}; a hit is a multiple of {self._keys.unit}")
        spans = []
        for number, (group, table) in enumerate(zip(groups, tables, strict=True)):
            first = max(int(group.first_needed(tokens)), computed // group.block_tokens)
            end = tokens // group.block_tokens
            if first >= end:
                continue
            writers = self._writers[number][first:end]
            if len(writers) < end - first or not writers.all():
                raise InvalidArgument(
                    f"group {number} has no hit of {tokens} tokens; ask longest()"
                )
            if len(table) < end:
                raise InvalidArgument(f"group {number} has {len(table)} pages for {end} blocks")
            spans.append(Span(number, first, list(table[first:end]), writers.tolist()))
        return spans

    def __repr__(self) -> str:
        return f"GroupMatch({self.longest()} tokens)"


class GroupMatcher:
    """Looks up a prompt's cached prefix in all KV groups. This class is thread-safe."""

    def __init__(self, keys: GroupKeys, native: _core.Store, transfers: Transfers) -> None:
        self._keys, self._native, self._transfers = keys, native, transfers
        sharded = [group for group in keys.groups if group.kind != "latent"]
        others = [
            size
            for size in WRITER_SIZES
            if all(
                group.head_bytes and (group.kv_heads % size == 0 or size % group.kv_heads == 0)
                for group in sharded
            )
        ]
        # Up to kvstore 0.4.0, ranks with identical KV each saved a copy. Search for those copies.
        readable = [keys.spec.world_size, *others]
        self._sizes = [
            list(dict.fromkeys([keys.own_size(number), *(readable if group in sharded else ())]))
            for number, group in enumerate(keys.groups)
        ]
        divisions = {(group.kv_heads, group.shards or group.kv_heads) for group in sharded}
        self._mixed_sizes = bool(others) and len(divisions) > 1
        # The server finds the prefix length in the first KV group, so full attention goes first.
        self._order = sorted(range(len(keys.groups)), key=lambda number: number != keys.primary)

    def start(self, chain: KeyArray, *, again: bool, gaps: bool, counts_hit: bool) -> PendingMatch:
        """Starts a background prefix lookup. Keys after the first BATCH_BLOCKS_MAX are ignored.

        The lookup normally updates the hit statistics. With `counts_hit=False`, the caller must do
        that by calling `count_hit`.
        """
        keys = self._keys
        counted = keys.groups[keys.primary].whole_prefix and not again

        def ask_again(match: GroupMatch) -> Transfer[GroupMatch] | None:
            """Starts a second lookup for blocks that were saved at other TP sizes.

            Returns None if the first lookup was sufficient. The module docstring has an example.
            """
            if not self._needs_other_tp_sizes(match):
                return None
            # Ask for just one TP size in the primary KV group.
            # The server then tries every TP size in the other KV groups.
            sizes = [own[:1] if i == keys.primary else own for i, own in enumerate(self._sizes)]

            def joined(rest: GroupMatch) -> None:
                rest._writers[keys.primary] = match.writers(keys.primary)
                # This second lookup may have failed, so keep the hits from the first lookup.
                for number, row in enumerate(rest._writers):
                    np.copyto(row, match.writers(number), where=row == 0)
                rest.answered, rest.disk_tokens = match.answered, match.disk_tokens
                count(rest)

            return self._ask(chain, sizes, [0] * len(sizes), (False, True), joined)

        def count(match: GroupMatch) -> None:
            if counts_hit and not again:
                self.count_hit(chain, match, match.longest())

        def count_if_final(match: GroupMatch) -> None:
            if not self._needs_other_tp_sizes(match):
                count(match)

        reach = self._search_distances(min(len(chain), _core.BATCH_BLOCKS_MAX))
        first = self._ask(chain, self._sizes, reach, (counted, gaps), count_if_final)
        return PendingMatch(first, ask_again if self._mixed_sizes else None)

    def _ask(
        self,
        chain: KeyArray,
        sizes: list[list[int]],
        reach: list[int],
        counted_and_gaps: tuple[bool, bool],
        on_answer: Callable[[GroupMatch], None],
    ) -> Transfer[GroupMatch]:
        keys, order = self._keys, self._order

        def result(done: _core.Transfer) -> GroupMatch:
            rows, on_disk = done.groups or ([], 0)
            writers = [np.zeros(len(chain) // keys.step(i), np.uint16) for i in range(len(order))]
            for number, row in zip(order, rows, strict=False):
                writers[number][: len(row) // 2] = np.frombuffer(row, np.uint16)
            match = GroupMatch(keys, writers, done.groups is not None)
            match.disk_tokens = on_disk * keys.groups[keys.primary].block_tokens
            on_answer(match)
            return match

        asked = np.ascontiguousarray(chain[: _core.BATCH_BLOCKS_MAX])
        groups = [(keys.mask(i), keys.step(i), reach[i], sizes[i], self._window(i)) for i in order]
        transfer = Transfer(self._transfers, None, result)
        self._native.match_groups_async(asked, groups, *counted_and_gaps, transfer)
        return transfer

    def _needs_other_tp_sizes(self, match: GroupMatch) -> bool:
        """Returns whether the lookup may have missed blocks that were saved at another TP size."""
        keys = self._keys
        if not self._mixed_sizes or not len(held := np.flatnonzero(match.writers(keys.primary))):
            return False
        end = (int(held[-1]) + 1) * keys.groups[keys.primary].block_tokens // keys.unit * keys.unit
        return match.longest() < end or not all(match.writers(i).any() for i in self._order)

    def _window(self, number: int) -> int:
        """Returns the KV group's attention window plus a margin.

        The result is in units of `spec.block_tokens`. Returns 0 for full attention.
        """
        group, keys = self._keys.groups[number], self._keys
        # The engine recomputes the prompt's last token, so it may need slightly older blocks.
        tokens = 0 if group.whole_prefix else max(group.window_tokens, 1) + keys.unit
        return min(-(-tokens // keys.spec.block_tokens), _core.BATCH_BLOCKS_MAX)

    def count_hit(self, chain: KeyArray, match: GroupMatch, tokens: int) -> None:
        """Updates the store's hit statistics once a request's final hit length is known."""
        if not self._keys.groups[self._keys.primary].whole_prefix:
            self.count(chain, match)
        elif len(self._order) > 1:
            self._count_incomplete(match, tokens)

    def count(self, chain: KeyArray, match: GroupMatch) -> None:
        """Adds a lookup to the hit statistics.

        This is for lookups that the server cannot count, as when a model has no full attention.
        """
        if not match.answered:
            return
        keys, group = self._keys, self._keys.primary
        (asked,) = keys.of(chain[: _core.BATCH_BLOCKS_MAX], group, [0], keys.own_size(group))
        hits = min(len(asked), match.longest() // keys.groups[group].block_tokens)
        codes = bytes([Status.OK] * hits + [Status.MISS] * (len(asked) - hits))
        # The caller may collect a lookup's result after closing the store.
        with contextlib.suppress(StoreClosed):
            self._native.count_lookup(asked, codes, chain=True, were_read=False)

    def _count_incomplete(self, match: GroupMatch, tokens: int) -> None:
        """Tells the server how many of its reported hits were unusable.

        The server counts hits in only one KV group, but the engine needs all groups. If the server
        counted 10 blocks and another group has only 6, then 4 hits were unusable.
        """
        keys, group = self._keys, self._keys.primary
        found = int(np.append(match.writers(group) == keys.own_size(group), False).argmin())
        lacking = found - tokens // keys.groups[group].block_tokens
        with contextlib.suppress(StoreClosed):
            self._native.count_unread("incomplete", max(0, lacking))

    def _search_distances(self, blocks: int) -> list[int]:
        """Returns how far back from the end of the cached prefix to search in each KV group.

        Sliding-window and recurrent layers need only the last blocks, so a short search saves time.
        The distances are in units of `spec.block_tokens`, and 0 means no limit.
        """
        keys, size = self._keys, self._keys.spec.block_tokens
        partial = [i for i, group in enumerate(keys.groups) if not group.whole_prefix]
        count = sum(keys.own_size(i) * (blocks // keys.step(i)) for i in partial)
        reaches = [0] * len(keys.groups)
        if count > _SUFFIX_KEYS_MAX and keys.primary not in partial:
            suffix = max(blocks * size * _SUFFIX_KEYS_MAX // count, 2 * keys.unit)
            for i in partial:
                window = max(keys.groups[i].window_tokens, 1)
                reaches[i] = min(-(-(suffix + window) // size), blocks)
        return reaches


class PendingMatch:
    """A match across KV groups that runs in the background. Use it from one thread only.

    `Store.match_groups_async` returns this object; the constructor is not public.
    """

    def __init__(
        self,
        transfer: Transfer[GroupMatch],
        ask_again: Callable[[GroupMatch], Transfer[GroupMatch] | None] | None = None,
    ) -> None:
        self._transfer, self._ask_again = transfer, ask_again

    def _retry_if_needed(self) -> None:
        """Retries the lookup once if it may have missed blocks saved with another TP size."""
        if self._ask_again is not None:
            self._transfer = self._ask_again(self._transfer.wait()) or self._transfer
            self._ask_again = None

    def done(self) -> bool:
        """Returns whether the match has finished, so that `wait` would not block."""
        if not self._transfer.done():
            return False
        with contextlib.suppress(KvstoreError):  # `wait` will raise the error later.
            self._retry_if_needed()
        return self._transfer.done()

    def wait(self) -> GroupMatch:
        """Waits for the lookup and returns its result. Raises the errors of `Store.match_prefix`.

        The lookup may need a second request, so the wait can last up to twice `match_timeout_s`.
        """
        self._retry_if_needed()
        return self._transfer.wait()
