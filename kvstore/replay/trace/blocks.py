"""A trace's blocks: their size, and for each an id that stands for its whole prefix."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from kvstore.errors import InvalidArgument
from kvstore.replay.request import BLOCK_TOKENS
from kvstore.replay.trace.forms import Turn

BLOCK_TOKENS_MAX: Final = 1 << 16
CHAIN_BLOCKS_MAX: Final = 1 << 20


def block_tokens_of(name: str, turns: Sequence[Turn], given: int | None) -> int:
    """The one size that fits every row's length and number of ids. Raises InvalidArgument.

    A file has an id for each partial last block, or for none. Of several sizes that fit,
    Mooncake's is taken, else the only power of two.
    """
    sizes = range(given, given + 1) if given else range(1, BLOCK_TOKENS_MAX + 1)
    with_partial = without = sizes
    for turn in turns:
        tokens, num_ids, declared = turn.input_length, len(turn.ids), turn.block_tokens
        before = with_partial, without
        least = -(-tokens // num_ids) if num_ids else BLOCK_TOKENS_MAX + 1
        most = (tokens - 1) // (num_ids - 1) if num_ids > 1 else BLOCK_TOKENS_MAX
        with_partial = _within(with_partial, least, most)
        most = tokens // num_ids if num_ids else BLOCK_TOKENS_MAX
        without = _within(without, tokens // (num_ids + 1) + 1, most)
        if declared:
            with_partial = _within(with_partial, declared, declared)
            without = _within(without, declared, declared)
        if not with_partial and not without:
            raise InvalidArgument(f"{name}:{turn.line}: {_misfit(turn, *before)}")
    if size := _choose(with_partial, without):
        return size
    fitting = [*with_partial, *without]
    raise InvalidArgument(
        f"{name}: blocks of {min(fitting)} to {max(fitting)} tokens fit its lengths; "
        "give --block-tokens"
    )


def _within(sizes: range, least: int, most: int) -> range:
    return range(max(sizes.start, least), min(sizes.stop, most + 1))


def _choose(with_partial: range, without: range) -> int | None:
    if BLOCK_TOKENS in with_partial:
        return BLOCK_TOKENS
    fitting = {*with_partial, *without}
    if len(fitting) > 1:
        fitting = {size for size in fitting if size.bit_count() == 1}
    return fitting.pop() if len(fitting) == 1 else None


def _misfit(turn: Turn, with_partial: range, without: range) -> str:
    tokens, num_ids = turn.input_length, len(turn.ids)
    size = turn.block_tokens or _choose(with_partial, without)
    if size is None:
        return f"{num_ids} hash_ids for {tokens} input tokens fit no block size of the rows before"
    if size not in with_partial and size not in without:
        return f"its blocks have {size} tokens, unlike those of --block-tokens or the rows before"
    expected = -(-tokens // size) if size in with_partial else tokens // size
    return f"{num_ids} hash_ids, but {tokens} input tokens make {expected} blocks of {size}"


class Chains:
    """Numbers blocks from 0 in the order of their first use, so equal traffic gets equal ids.

    Most blocks follow the block with the number before theirs, so only forks need a hash table.
    """

    def __init__(self, name: str, block_tokens: int) -> None:
        self._name, self._block_tokens = name, block_tokens
        self._file_ids: list[int | None] = []  # by number; None unless it follows the one before
        self._forks: dict[tuple[int, int], int] = {}  # parent's number and file's id → number
        # Of each session: its first id in the file, its whole blocks, and its tokens so far.
        self._sessions: dict[str | None, tuple[Sequence[int], list[int], int]] = {}

    def next(self, turn: Turn) -> tuple[int, tuple[int, ...]]:
        """The whole prompt's tokens and ids. REQUIRES: turns come in the order of arrival."""
        head, chain, tokens = self._sessions.get(turn.session, ((), [], 0))
        # Some tools write delays beside whole prompts, which begin as their session did.
        if turn.adds and tokens and turn.ids[:1] != head:
            tokens += turn.input_length
        else:
            chain = self._follow(-1 - turn.scope, turn.ids)
            head, tokens = turn.ids[:1], turn.input_length
        num_blocks = -(-tokens // self._block_tokens)
        if num_blocks > CHAIN_BLOCKS_MAX:
            raise InvalidArgument(
                f"{self._name}:{turn.line}: a prompt of over {CHAIN_BLOCKS_MAX} blocks"
            )
        # A block that the file does not name is shared with no earlier request.
        chain += self._append([None] * (num_blocks - len(chain)))
        if turn.session is not None:
            whole = chain[: tokens // self._block_tokens]
            self._sessions[turn.session] = head, whole, tokens + turn.output_length
        return tokens, tuple(chain)

    def _follow(self, parent: int, ids: Sequence[int]) -> list[int]:
        """The numbers of these blocks after `parent`, which is negative for a scope's root."""
        chain: list[int] = []
        file_ids, last = self._file_ids, len(self._file_ids) - 1
        for each in ids:
            if 0 <= parent < last and file_ids[parent + 1] == each:
                parent += 1
            elif (parent := self._forks.setdefault((parent, each), last + 1)) > last:
                return [*chain, *self._append([None, *ids[len(chain) + 1 :]])]
            chain.append(parent)
        return chain

    def _append(self, file_ids: Sequence[int | None]) -> range:
        first = len(self._file_ids)
        self._file_ids += file_ids
        return range(first, len(self._file_ids))
