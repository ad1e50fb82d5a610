"""Checks the prompts that were read against the log's own counts, and for signs of cuts."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final

from kvstore.replay.trace.fields import BadRow, count, decoded
from kvstore.replay.trace.paths import values_at
from kvstore.replay.trace.rows import Row

CUT_MARK: Final = "..."
# Token counts may differ by this factor, because they are estimated or lack the real template.
_TOKENS_FACTOR_MAX: Final = 1.5
# Request counts may differ by this factor, because a failed call leaves no answer.
_CALLS_FACTOR_MAX: Final = 1.1
# A real prompt may look cut by chance, so a smaller share of the rows causes no warning.
_CUT_SHARE_MIN: Final = 0.01
_CUT_CHARS_STEP: Final = 256
_REDACTED: Final = re.compile(r"\W{,4}redacted([ _-]by[ _-]\w+)?\W{,4}|\*{3,}", re.IGNORECASE)
_ROW_USAGES: Final = ("", "usage", "response.usage", "response.body.usage")
_MESSAGE_USAGES: Final = ("messages.*.usage", "messages.*.extra.response.usage")
# Anthropic counts the cached tokens of a prompt apart from the others.
_INPUT_PARTS: Final = ("input_tokens", "cache_read_input_tokens", "cache_creation_input_tokens")
_CALLS_PATHS: Final = ("", "info.model_stats")


def logged_tokens(row: Row, paths: Iterable[str] = _ROW_USAGES) -> int:
    """Returns the prompt tokens that the row counts in the objects at `paths`, or 0."""
    for path in paths:
        if tokens := sum(
            _count(usage, "prompt_tokens") or sum(_count(usage, name) for name in _INPUT_PARTS)
            for usage in map(decoded, values_at(row, path))
        ):
            return tokens
    return 0


def logged_calls(row: Row) -> int:
    """Returns the calls of the model that a saved run itself counts, or 0."""
    counts = (_count(of, "api_calls") for path in _CALLS_PATHS for of in values_at(row, path))
    return next(filter(None, counts), 0)


@dataclass(slots=True)
class _Totals:
    """Sums one quantity over the rows that have a count of their own."""

    read: int = 0
    logged: int = 0

    def add(self, read: int, logged: int) -> None:
        if logged:
            self.read += read
            self.logged += logged

    def differ(self, factor: float) -> bool:
        return max(self.read, self.logged) > factor * min(self.read, self.logged)


class Audit:
    """Checks one file. For each row, call `inspect` or `note_cut` any times, and then `note`."""

    def __init__(self) -> None:
        self._tokens, self._calls = _Totals(), _Totals()
        self._rows = self._cut_rows = 0
        self._is_cut = False

    def inspect(self, parts: Iterable[Any]) -> None:
        """Looks for the marks that loggers leave in the texts of a prompt."""
        self._is_cut |= any(isinstance(part, str) and _looks_cut(part) for part in parts)

    def note_cut(self) -> None:
        """Notes that the current row's prompt is cut."""
        self._is_cut = True

    def note(self, row: Row, lengths: Sequence[int]) -> None:
        """Ends a row, whose requests were read with prompts of these lengths in tokens."""
        self._rows += 1
        self._cut_rows += self._is_cut
        self._is_cut = False
        if lengths:
            logged = logged_tokens(row, _ROW_USAGES + _MESSAGE_USAGES)
            # A transcript counts either all of its requests, or only the last.
            read = min(sum(lengths), lengths[-1], key=lambda tokens: abs(tokens - logged))
            self._tokens.add(read, logged)
            self._calls.add(len(lengths), logged_calls(row))

    def note_mean(self, lengths: Sequence[int], logged_mean: float) -> None:
        """Notes the mean prompt that the log counts in other rows than those of its prompts."""
        self._tokens.add(sum(lengths), round(logged_mean * len(lengths)))

    def doubts(self) -> Iterator[str]:
        """Yields a warning for each way in which the file contradicts what was read."""
        tokens, calls = self._tokens, self._calls
        if self._cut_rows > _CUT_SHARE_MIN * self._rows:
            yield (
                f"the prompts of {self._cut_rows:,} of {self._rows:,} rows are cut or redacted; "
                "log whole prompts, or use kvstore trace record"
            )
        if calls.differ(_CALLS_FACTOR_MAX):
            yield (
                f"the log counts {calls.logged:,} requests where {calls.read:,} were read; "
                "its messages may be incomplete, or need another --chats"
            )
        if tokens.differ(_TOKENS_FACTOR_MAX):
            why = (
                "be cut or redacted, lack a --field,"
                if tokens.read < tokens.logged
                else "need another --field,"
            )
            yield (
                f"the log counts {tokens.logged:,} prompt tokens where {tokens.read:,} were read; "
                f"its prompts may {why} or need the tokenizer of --model"
            )


def _count(values: Any, name: str) -> int:
    if isinstance(values, dict) and name in values:
        with suppress(BadRow):  # A failed request may have no valid count.
            return count(values, name)
    return 0


def _looks_cut(text: str) -> bool:
    kept = len(text) - len(CUT_MARK)
    # An ellipsis in the middle or at the end is a logger's only if a round length is left.
    is_round = kept > 0 and kept % _CUT_CHARS_STEP == 0
    has_mark = is_round and any(text.startswith(CUT_MARK, at) for at in (kept // 2, kept))
    return has_mark or "(litellm_truncated" in text or _REDACTED.fullmatch(text) is not None
