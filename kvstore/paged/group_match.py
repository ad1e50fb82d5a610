"""One match over all KV groups, ranks and stages: the longest prefix that all of them can serve.

It is no prefix search: with a window or a state, T tokens may be usable while fewer are not. So the
store is asked about each block, and the rule of `kvstore.paged.groups` is applied to the answers.

One message names the chain once, for all groups, all ranks and the other tensor-parallel sizes.
With `gaps`, blocks after a missing one are found too, since another namespace may have that one.

Of a long prompt on many ranks, windows and states are looked up only for the last thousands of
tokens of the full groups' prefix.
"""

from __future__ import annotations

import contextlib
from collections.abc import Sequence
from typing import Final

import numpy as np
import numpy.typing as npt

from kvstore import _core
from kvstore.errors import InvalidArgument, StoreClosed
from kvstore.paged.groups import GroupKeys, Span
from kvstore.spec import check_int
from kvstore.transfer import Transfer, Transfers
from kvstore.types import Status

WRITER_SIZES: Final = (1, 2, 4, 8, 16)
_TAIL_KEYS_MAX: Final = 16384  # a node looks so many keys up in about a millisecond
_TOKENS_MAX: Final = 1 << 62

KeyArray = npt.NDArray[np.uint8]


class GroupMatch:
    """Which blocks of each group were held when the store was asked. It is a hint, as `Match` is.

    `answered` is false if nobody could be asked, which is a miss. `disk_tokens` of the leading
    tokens were only on an SSD; a match that was made `again` does not know that.
    """

    __slots__ = ("_keys", "_writers", "answered", "disk_tokens")

    def __init__(
        self, keys: GroupKeys, writers: list[npt.NDArray[np.uint16]], answered: bool
    ) -> None:
        self._keys = keys
        self._writers = writers  # of each group and block, a size with all its shards, or 0
        self.answered = answered
        self.disk_tokens = 0

    def writers(self, group: int) -> npt.NDArray[np.uint16]:
        """For each of the group's blocks, a tensor-parallel size that holds it whole, or 0."""
        return self._writers[group]

    def longest(self, *, computed: int = 0, limit: int | None = None, lookahead: int = 0) -> int:
        """The most tokens, counted from the first, that every group can serve; 0 if that is no
        more than `computed`. The result is a multiple of every group's block size.

        computed: leading tokens whose KV the engine has. Their blocks need not be held, but for
            those of the first full or latent group, which is matched as a prefix.
        limit: the most tokens to offer. With a group that is neither full nor latent, pass less
            than the prompt's length: its last token cannot be computed again from such a hit.
        lookahead: tokens after the hit whose attention blocks must be held too, for a draft model
            whose KV depends on the next token.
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
        """What `GroupCache.load` takes for a hit of `tokens`, as `longest` has named them.

        tables: for each group the request's pages by block number. Only those that the hit needs
        are looked at. Raises InvalidArgument if this match does not have such a hit.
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

    def _counted_pages(
        self, tokens: int, tables: Sequence[Sequence[int]], computed: int
    ) -> Sequence[int]:
        """A page for each block that counts as a hit and is not `computed`, as in `spans`."""
        size = self._keys.groups[self._keys.primary].block_tokens
        return tables[self._keys.primary][computed // size : tokens // size]

    def __repr__(self) -> str:
        return f"GroupMatch({self.longest()} tokens)"


class GroupMatcher:
    """Starts the matches of one store. Threads: any."""

    def __init__(self, keys: GroupKeys, native: _core.Store, transfers: Transfers) -> None:
        self._keys, self._native, self._transfers = keys, native, transfers
        sharded = [group for group in keys.groups if group.kind != "latent"]
        others = [
            size
            for size in WRITER_SIZES
            if size != keys.spec.world_size
            and all(
                group.head_bytes and (group.kv_heads % size == 0 or size % group.kv_heads == 0)
                for group in sharded
            )
        ]
        self._sizes = [
            [keys.own_size(number), *(others if group in sharded else ())]
            for number, group in enumerate(keys.groups)
        ]
        # The core takes the primary group first.
        self._order = sorted(range(len(keys.groups)), key=lambda number: number != keys.primary)

    def start(self, chain: KeyArray, *, again: bool, gaps: bool) -> PendingMatch:
        """A chain counts as far as the store keeps one."""
        keys, order, blocks = self._keys, self._order, len(chain)
        primary = keys.groups[keys.primary]

        def result(done: _core.Transfer) -> GroupMatch:
            rows, on_disk = done.groups or ([], 0)
            writers = [np.zeros(blocks // keys.step(i), np.uint16) for i in range(len(order))]
            for number, row in zip(order, rows, strict=False):
                writers[number][: len(row) // 2] = np.frombuffer(row, np.uint16)
            match = GroupMatch(keys, writers, done.groups is not None)
            match.disk_tokens = on_disk * primary.block_tokens
            if not again and not counted:
                self.count(chain, match)
            elif counted and len(order) > 1:
                self._count_incomplete(match)
            return match

        chain = np.ascontiguousarray(chain[: _core.BATCH_BLOCKS_MAX])
        reach = self._reaches(len(chain))
        groups = [
            (keys.mask(i), keys.step(i), reach[i], self._sizes[i], self._window(i)) for i in order
        ]
        transfer = Transfer(self._transfers, None, result)
        counted = primary.whole_prefix and not again
        self._native.match_groups_async(chain, groups, counted, gaps, transfer)
        return PendingMatch(transfer)

    def _window(self, number: int) -> int:
        """How many of the chain's last blocks a hit needs in this group; zero stands for all. The
        same prompt again hits one unit earlier."""
        group, keys = self._keys.groups[number], self._keys
        tokens = 0 if group.whole_prefix else max(group.window_tokens, 1) + keys.unit
        return min(-(-tokens // keys.spec.block_tokens), _core.BATCH_BLOCKS_MAX)

    def count(self, chain: KeyArray, match: GroupMatch) -> None:
        """Counts a match whose hit the store cannot tell from the primary group's leading run."""
        if not match.answered:
            return
        keys, group = self._keys, self._keys.primary
        (asked,) = keys.of(chain[: _core.BATCH_BLOCKS_MAX], group, [0], keys.own_size(group))
        hits = min(len(asked), match.longest() // keys.groups[group].block_tokens)
        codes = bytes([Status.OK] * hits + [Status.MISS] * (len(asked) - hits))
        with contextlib.suppress(StoreClosed):  # A match may be collected after the close.
            self._native.count_lookup(asked, codes, chain=True, were_read=False)

    def _count_incomplete(self, match: GroupMatch) -> None:
        """The store has counted the primary group's run, but a hit needs the other groups too."""
        keys, group = self._keys, self._keys.primary
        found = int(np.append(match.writers(group) == keys.own_size(group), False).argmin())
        lacking = found - match.longest() // keys.groups[group].block_tokens
        with contextlib.suppress(StoreClosed):
            self._native.count_unread("incomplete", max(0, lacking))

    def _reaches(self, blocks: int) -> list[int]:
        """For each group, how many of the chain's blocks matter, before the end of the primary
        group's prefix. Zero stands for all."""
        keys, size = self._keys, self._keys.spec.block_tokens
        partial = [i for i, group in enumerate(keys.groups) if not group.whole_prefix]
        count = sum(keys.own_size(i) * (blocks // keys.step(i)) for i in partial)
        reaches = [0] * len(keys.groups)
        if count > _TAIL_KEYS_MAX and keys.primary not in partial:
            tail = max(blocks * size * _TAIL_KEYS_MAX // count, 2 * keys.unit)
            for i in partial:
                window = max(keys.groups[i].window_tokens, 1)
                reaches[i] = min(-(-(tail + window) // size), blocks)
        return reaches


class PendingMatch:
    """A match over groups in the background, for one thread.

    Only the store makes one, in `Store.match_groups_async`; the constructor is not public.
    """

    def __init__(self, transfer: Transfer[GroupMatch]) -> None:
        self._transfer = transfer

    def done(self) -> bool:
        """Whether `wait` would return at once."""
        return self._transfer.done()

    def wait(self) -> GroupMatch:
        """The result. Each message takes `match_timeout_s` at most. Raises as `match_prefix`."""
        return self._transfer.wait()
