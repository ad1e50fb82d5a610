"""Loads a trace in any of the formats that `docs/traces.md` lists."""

from __future__ import annotations

import os
from collections.abc import Callable
from dataclasses import dataclass

from kvstore.errors import InvalidArgument
from kvstore.replay.model_files import ModelFiles
from kvstore.replay.request import Request
from kvstore.replay.trace.blocks import BLOCK_TOKENS_MAX, block_tokens_of
from kvstore.replay.trace.chains import Chains
from kvstore.replay.trace.fields import BadRow
from kvstore.replay.trace.forms import COLUMNS, NO_PROMPT_FIELD, Forms, Turn
from kvstore.replay.trace.rows import read_rows
from kvstore.replay.trace.text import Tokens
from kvstore.replay.trace.times import UNIT_MS, arrivals_ms, busy_s


@dataclass(frozen=True, slots=True, kw_only=True)
class TraceOptions:
    """Supplies settings that a trace file may lack. Raises InvalidArgument for invalid values."""

    block_tokens: int | None = None
    time_unit: str | None = None  # `time_unit` is the unit of the file's timestamps and delays.
    # If the trace has no timestamps, `rate` sets how many requests or chats start per second.
    rate: float | None = None
    model: ModelFiles | None = None  # `model` supplies the tokenizer for text prompts.

    def __post_init__(self) -> None:
        if self.block_tokens is not None and not 1 <= self.block_tokens <= BLOCK_TOKENS_MAX:
            raise InvalidArgument(f"--block-tokens must be within 1..{BLOCK_TOKENS_MAX}")
        if self.time_unit not in (None, *UNIT_MS):
            raise InvalidArgument(f"--time-unit {self.time_unit}; use one of {', '.join(UNIT_MS)}")
        if self.rate is not None and not 1e-6 <= self.rate <= 1e9:
            raise InvalidArgument(f"--rate must be within 1e-6..1e9, not {self.rate}")


@dataclass(frozen=True, slots=True)
class Trace:
    """Holds a loaded trace, which has at least one request and is sorted by arrival.

    `found` describes the detected format, block size and time unit for the user.
    """

    requests: list[Request]
    block_tokens: int
    found: str
    warnings: tuple[str, ...]
    # `busy_s` is the trace's duration in seconds, with long idle gaps shortened.
    busy_s: float | None = None


def load_trace(
    path: str | os.PathLike[str],
    options: TraceOptions | None = None,
    advance: Callable[[], None] = lambda: None,
    *,
    compact: bool = False,
) -> Trace:
    """Loads a trace file in any supported format.

    `advance` is a progress callback, called once for each percent of the file. `compact` saves
    memory by storing shared prefixes only once. Raises InvalidArgument if a line is invalid or a
    required option is missing.
    """
    name, options = os.fspath(path), options or TraceOptions()
    warnings: dict[str, None] = {}
    warn = warnings.setdefault
    turns = _turns(name, options, advance, warn)
    block_tokens = block_tokens_of(name, turns, options.block_tokens)
    arrivals, times = arrivals_ms(name, turns, options.time_unit, options.rate, warn)
    forms = " and ".join(dict.fromkeys(turn.form for turn in turns))
    chains, requests = Chains(name, block_tokens), []
    for index in sorted(range(len(turns)), key=arrivals.__getitem__):
        turn = turns[index]
        tokens, chain = chains.next(turn)
        ids, answer = chain if compact else tuple(chain), turn.output_length or 0
        requests.append(Request(arrivals[index], tokens, answer, ids, block_tokens))
        turn.ids = ()  # Free the raw block ids now, because they use most of the memory.
    found = f"{forms}, blocks of {block_tokens} tokens, {times}"
    known_ms = (at for at, turn in zip(arrivals, turns, strict=True) if not turn.is_time_assumed)
    return Trace(requests, block_tokens, found, tuple(warnings), busy_s(known_ms))


def _turns(
    name: str, options: TraceOptions, advance: Callable[[], None], warn: Callable[[str], None]
) -> list[Turn]:
    forms, turns = Forms(Tokens(options.model, warn), options.block_tokens, warn), []
    for line, row in read_rows(name, COLUMNS, advance):
        try:
            found = [turn for turn in forms.turns(row) if turn.input_length]
        except BadRow as error:
            raise InvalidArgument(f"{name}:{line}: {error}") from None
        except RecursionError:
            raise InvalidArgument(f"{name}:{line}: the row is nested too deeply") from None
        if not found:
            warn("rows with an empty prompt are left out")
        for turn in found:
            turn.line = line
        turns += found
    if not turns:
        raise InvalidArgument(f"{name}: empty trace: no row to replay")
    if all(turn.ids is None for turn in turns):
        raise InvalidArgument(f"{name}: {NO_PROMPT_FIELD}")
    if unread := forms.unread.warning():
        warn(unread)
    _detect_delta_rows(turns, warn)
    _check_answers(turns, warn)
    return turns


def _detect_delta_rows(turns: list[Turn], warn: Callable[[str], None]) -> None:
    """Guesses whether each row holds a whole chat so far, or only its newest turn.

    Rows that repeat the whole chat are recognised by their identical first block.
    """
    undecided = [turn for turn in turns if turn.adds is None and turn.session is not None]
    first_ids = [(turn.session, turn.ids[0]) for turn in undecided if turn.ids]
    later = len(undecided) - len({turn.session for turn in undecided})
    alike = len(first_ids) - len({*first_ids})
    evidence = f"{alike:,} of {later:,} later rows of sessions begin as an earlier one does"
    if 2 * alike < later:
        warn(
            f"{evidence}, so each is taken to add to the one before; "
            "if they are whole prompts, remove session_id"
        )
        for turn in undecided:
            turn.adds = True
    elif alike < later:
        warn(
            f"{evidence}, so each is taken as a whole prompt; "
            "if they only add to the one before, give them a delay of 0"
        )


def _check_answers(turns: list[Turn], warn: Callable[[str], None]) -> None:
    last: dict[str, Turn] = {}
    for turn in turns:
        if turn.session is None:
            continue
        if turn.adds and turn.session in last and last[turn.session].output_length is None:
            warn("some rows have no output_length, so the turns that add to them lack the answer")
        last[turn.session] = turn
