"""One match over all KV groups, ranks and stages: the longest prefix that all of them can serve.

It is no prefix search: with a window or a state, T tokens may be usable while fewer are not. So the
store is asked about each block, and the rule of `kvstore.paged.groups` is applied to the answers.

Writers of other tensor-parallel sizes are looked for in the same message, by their rank 0 in one
group. If one of them has more, a second message asks about all its ranks and groups, and later
matches ask so from the start.

With `gaps`, blocks after a missing one are found too, since another namespace may have that one.

A long prompt on many ranks would need hundreds of thousands of keys for its windows. Then these are
asked in a message of their own, only about the last thousands of tokens of the full groups' prefix.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import Final, Protocol

import numpy as np
import numpy.typing as npt

from kvstore import _core
from kvstore.errors import InvalidArgument, NodeUnavailable
from kvstore.hit import Match
from kvstore.paged.groups import GroupKeys, Span
from kvstore.spec import check_int
from kvstore.transfer import Transfer
from kvstore.types import KEY_BYTES

WRITER_SIZES: Final = (1, 2, 4, 8, 16)
_TAIL_KEYS_MAX: Final = 16384  # the scheduler makes so many keys in about half a millisecond
_TOKENS_MAX: Final = 1 << 62

KeyArray = npt.NDArray[np.uint8]
Held = npt.NDArray[np.bool_]


class _Store(Protocol):
    """The calls of a `Store` by which a match asks."""

    def match_async(self, keys: KeyArray, *, ranks: int) -> Transfer[Match]: ...
    def exists_async(self, keys: KeyArray) -> Transfer[Held]: ...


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

    def __repr__(self) -> str:
        return f"GroupMatch({self.longest()} tokens)"


class GroupMatcher:
    """What the matches of one store have in common. Threads: any."""

    def __init__(self, keys: GroupKeys) -> None:
        self.keys = keys
        sharded = {i: group for i, group in enumerate(keys.groups) if group.kind != "latent"}
        self.other_sizes = [
            size
            for size in WRITER_SIZES
            if sharded
            and size != keys.spec.world_size
            and all(
                group.head_bytes and (group.kv_heads % size == 0 or size % group.kv_heads == 0)
                for group in sharded.values()
            )
        ]
        self.probed_group = keys.primary if keys.primary in sharded else next(iter(sharded), 0)
        self.recent_sizes: list[int] = []  # other sizes from which the last hit could read


@dataclass(frozen=True, slots=True)
class _Question:
    """Which of a group's blocks do all ranks of a size hold? A probe asks only about rank 0."""

    group: int
    size: int
    probe: bool = False
    blocks: slice = field(default_factory=lambda: slice(None))

    @property
    def ranks(self) -> int:
        return 1 if self.probe else self.size


class PendingMatch:
    """A match over groups in the background. Made by `Store.match_groups_async`; one thread."""

    def __init__(
        self,
        matcher: GroupMatcher,
        chain: KeyArray,
        store: _Store,
        again: bool = False,
        gaps: bool = False,
    ) -> None:
        self._matcher, self._chain, self._store, self._gaps = matcher, chain, store, gaps
        keys, recent = matcher.keys, matcher.recent_sizes
        tokens = len(chain) * keys.spec.block_tokens
        self._writers = [np.zeros(tokens // g.block_tokens, np.uint16) for g in keys.groups]
        self._answered = True
        self._result: GroupMatch | None = None
        # A plain match is shorter than a key for each rank, and it counts in the store's hit ratio.
        # It ends at the first gap, which is enough unless another writer fills that gap.
        self._leading: Transfer[Match] | None = None
        self._disk_tokens = 0
        if keys.groups[keys.primary].whole_prefix and not again:
            size = keys.own_size(keys.primary)
            (wanted,) = keys.of(chain, keys.primary, [0], size)
            self._leading = store.match_async(wanted, ranks=size)
        own = [
            _Question(group, keys.own_size(group))
            for group in range(len(keys.groups))
            if group != keys.primary or self._leading is None or gaps
        ]
        # Of a long prompt, windows and states are asked last, and only about this many tokens.
        count = sum(q.ranks * len(self._writers[q.group]) for q in own if self._can_wait(q))
        self._tail_tokens = tokens * _TAIL_KEYS_MAX // count if count > _TAIL_KEYS_MAX else None
        self._waiting: list[_Question] = []
        unknown = [size for size in matcher.other_sizes if size not in recent]
        probes = [_Question(matcher.probed_group, size, probe=True) for size in unknown]
        self._ask(own + self._about(recent) + probes)

    def done(self) -> bool:
        """Whether `wait` would return at once. Poll it: it also sends any further message."""
        while self._result is None:
            if not all(transfer.done() for transfer in (self._leading, *self._asked) if transfer):
                return False
            self._collect()
        return True

    def wait(self) -> GroupMatch:
        """The result. Each message takes `match_timeout_s` at most. Raises as `match_prefix`."""
        while self._result is None:
            self._collect()
        return self._result

    def _about(self, sizes: list[int]) -> list[_Question]:
        """All questions about these other writers, and about our own blocks that follow theirs."""
        keys = self._matcher.keys
        sharded = [i for i, group in enumerate(keys.groups) if group.kind != "latent"]
        questions = [_Question(group, size) for size in sizes for group in sharded]
        if questions and keys.groups[keys.primary].kind == "full":
            questions.insert(0, _Question(keys.primary, keys.spec.world_size))
        return questions

    def _can_wait(self, question: _Question) -> bool:
        """Whether the primary group's answer tells which of these blocks a hit may need."""
        keys = self._matcher.keys
        anchored = keys.groups[keys.primary].whole_prefix
        return anchored and not keys.groups[question.group].whole_prefix and not question.probe

    def _ask(self, questions: list[_Question]) -> None:
        if self._tail_tokens is not None:
            self._waiting += [q for q in questions if self._can_wait(q)]
            questions = [q for q in questions if not self._can_wait(q)]
        self._send(questions)

    def _ask_about_tails(self) -> None:
        """Asks the waiting groups about the blocks before the end of the primary group's prefix."""
        keys, held = self._matcher.keys, self._writers[self._matcher.keys.primary]
        if self._gaps:
            blocks = int(np.flatnonzero(held).max(initial=-1)) + 1
        else:
            blocks = len(held) if held.all() else int((held == 0).argmax())
        end = blocks * keys.groups[keys.primary].block_tokens
        start = max(0, end - max(self._tail_tokens or 0, 2 * keys.unit))
        questions, self._waiting = self._waiting, []
        for number, question in enumerate(questions):
            group = keys.groups[question.group]
            tail = slice(int(group.first_needed(start)), end // group.block_tokens)
            questions[number] = replace(question, blocks=tail)
        self._send(questions)

    def _send(self, questions: list[_Question]) -> None:
        keys = self._matcher.keys
        rows = [keys.of(self._chain, q.group, range(q.ranks), q.size, q.blocks) for q in questions]
        self._questions = questions
        self._asked = []
        if rows:
            wanted = np.concatenate([row.reshape(-1, KEY_BYTES) for row in rows])
            self._asked = [
                self._store.exists_async(wanted[at : at + _core.BATCH_BLOCKS_MAX])
                for at in range(0, len(wanted), _core.BATCH_BLOCKS_MAX)
            ]

    def _collect(self) -> None:
        matcher, keys = self._matcher, self._matcher.keys
        answers = [self._answer(transfer) for transfer in self._asked]
        if self._leading is not None:
            match = self._leading.wait()
            self._answered &= match.answered
            self._writers[keys.primary][: match.blocks] = keys.own_size(keys.primary)
            self._disk_tokens = match.on_disk * keys.groups[keys.primary].block_tokens
            self._leading = None
        if answers and self._answered and (more := self._take(np.concatenate(answers))):
            self._ask(self._about(more))
        elif self._waiting and self._answered:
            self._ask_about_tails()
        else:
            found = self._writers[matcher.probed_group]
            if matcher.other_sizes and found.any():
                matcher.recent_sizes = [size for size in matcher.other_sizes if size in found]
            self._result = GroupMatch(keys, self._writers, self._answered)
            self._result.disk_tokens = self._disk_tokens

    def _answer(self, transfer: Transfer[Held]) -> Held:
        try:
            return transfer.wait()
        except NodeUnavailable:
            self._answered = False
            return np.zeros(0, np.bool_)

    def _take(self, answers: Held) -> list[int]:
        """Notes the writer of each block; returns the probed sizes that have further blocks."""
        at, promising = 0, []
        for question in self._questions:
            row, ranks = self._writers[question.group][question.blocks], question.ranks
            held = answers[at : at + ranks * len(row)].reshape(ranks, len(row)).all(axis=0)
            at += ranks * len(row)
            new = held & (row == 0)
            if not question.probe:
                row[new] = question.size
            elif new.any():
                promising.append(question.size)
        return promising
