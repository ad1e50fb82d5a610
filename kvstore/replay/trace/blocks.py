"""Infers a trace's block size from its prompt lengths and its numbers of block ids."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from kvstore.errors import InvalidArgument
from kvstore.replay.request import BLOCK_TOKENS
from kvstore.replay.trace.forms import Turn

BLOCK_TOKENS_MAX: Final = 1 << 16


def block_tokens_of(name: str, turns: Sequence[Turn], given: int | None) -> int:
    """Infers a trace's block size from each row's token count and number of block ids.

    Raises InvalidArgument if the size cannot be determined.
    """
    sizes = range(given, given + 1) if given else range(1, BLOCK_TOKENS_MAX + 1)
    # A trace may or may not give an id to a prompt's partial last block. Try both possibilities.
    with_partial = without = sizes
    for turn in turns:
        if turn.ids is None:
            continue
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
    # If several block sizes fit, prefer 512, and then a power of two.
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
    tokens, num_ids = turn.input_length, len(turn.ids or ())
    size = turn.block_tokens or _choose(with_partial, without)
    if size is None:
        return f"{num_ids} hash_ids for {tokens} input tokens fit no block size of the rows before"
    if size not in with_partial and size not in without:
        return f"its blocks have {size} tokens, unlike those of --block-tokens or the rows before"
    expected = -(-tokens // size) if size in with_partial else tokens // size
    return f"{num_ids} hash_ids, but {tokens} input tokens make {expected} blocks of {size}"
