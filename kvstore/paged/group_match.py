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
            if all(
                group.head_bytes and (group.kv_heads % size == 0 or size % group.kv_heads == 0)
                for group in sharded
            )
        ]
        # Up to 0.4.0 each rank stored its shard, also one that is a copy of another's.
        readable = [keys.spec.world_size, *others]
        self._sizes = [
            list(dict.fromkeys([keys.own_size(number), *(readable if group in sharded else ())]))
            for number, group in enumerate(keys.groups)
        ]
        divisions = {(group.kv_heads, group.shards or group.kv_heads) for group in sharded}
        self._mixed_sizes = bool(others) and len(divisions) > 1
        # The core takes the primary group first.
        self._order = sorted(range(len(keys.groups)), key=lambda number: number != keys.primary)

    def start(
        self, chain: KeyArray, *, again: bool, gaps: bool, counts_hit: bool = True
    ) -> PendingMatch:
        """A chain counts as far as the store keeps one. `counts_hit`: the match's own `longest`
        is the request's hit. Otherwise the caller passes that to `count_hit`."""
        keys = self._keys
        counted = keys.groups[keys.primary].whole_prefix and not again

        def ask_again(match: GroupMatch) -> Transfer[GroupMatch] | None:
            """A node looks in the later groups only for the sizes that it has found in the first,
            unless that has one size. But a writer divides each group by its own heads."""
            if not self._lacks_sizes(match):
                return None
            sizes = [own[:1] if i == keys.primary else own for i, own in enumerate(self._sizes)]

            def joined(rest: GroupMatch) -> None:
                rest._writers[keys.primary] = match.writers(keys.primary)
                for number, row in enumerate(rest._writers):  # The second answer may not come.
                    np.copyto(row, match.writers(number), where=row == 0)
                rest.answered, rest.disk_tokens = match.answered, match.disk_tokens
                count(rest)

            return self._ask(chain, sizes, [0] * len(sizes), (False, True), joined)

        def count(match: GroupMatch) -> None:
            if counts_hit and not again:
                self.count_hit(chain, match, match.longest())

        def count_if_final(match: GroupMatch) -> None:
            if not self._lacks_sizes(match):
                count(match)

        reach = self._reaches(min(len(chain), _core.BATCH_BLOCKS_MAX))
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

    def _lacks_sizes(self, match: GroupMatch) -> bool:
        """Whether the primary group has blocks after the hit's end, or another one has none."""
        keys = self._keys
        if not self._mixed_sizes or not len(held := np.flatnonzero(match.writers(keys.primary))):
            return False
        end = (int(held[-1]) + 1) * keys.groups[keys.primary].block_tokens // keys.unit * keys.unit
        return match.longest() < end or not all(match.writers(i).any() for i in self._order)

    def _window(self, number: int) -> int:
        """How many of the chain's last blocks a hit needs in this group; zero stands for all. The
        same prompt again hits one unit earlier."""
        group, keys = self._keys.groups[number], self._keys
        tokens = 0 if group.whole_prefix else max(group.window_tokens, 1) + keys.unit
        return min(-(-tokens // keys.spec.block_tokens), _core.BATCH_BLOCKS_MAX)

    def count_hit(self, chain: KeyArray, match: GroupMatch, tokens: int) -> None:
        """Completes what the store has counted of a match, whose request hits so many tokens."""
        if not self._keys.groups[self._keys.primary].whole_prefix:
            self.count(chain, match)
        elif len(self._order) > 1:
            self._count_incomplete(match, tokens)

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

    def _count_incomplete(self, match: GroupMatch, tokens: int) -> None:
        """The store has counted the primary group's run, but a hit needs the other groups too."""
        keys, group = self._keys, self._keys.primary
        found = int(np.append(match.writers(group) == keys.own_size(group), False).argmin())
        lacking = found - tokens // keys.groups[group].block_tokens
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

    def __init__(
        self,
        transfer: Transfer[GroupMatch],
        ask_again: Callable[[GroupMatch], Transfer[GroupMatch] | None] | None = None,
    ) -> None:
        self._transfer, self._ask_again = transfer, ask_again

    def _follow(self) -> None:
        """Takes the first answer, and sends a second message if that needs one."""
        if self._ask_again is not None:
            self._transfer = self._ask_again(self._transfer.wait()) or self._transfer
            self._ask_again = None

    def done(self) -> bool:
        """Whether `wait` would return at once."""
        if not self._transfer.done():
            return False
        with contextlib.suppress(KvstoreError):  # `wait` raises it again.
            self._follow()
        return self._transfer.done()

    def wait(self) -> GroupMatch:
        """The result. Each message takes `match_timeout_s` at most. Raises as `match_prefix`."""
        self._follow()
        return self._transfer.wait()
