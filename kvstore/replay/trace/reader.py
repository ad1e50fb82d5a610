"""Loads a trace in any of the formats that `docs/traces.md` lists."""

from __future__ import annotations

import os
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

from kvstore.errors import InvalidArgument
from kvstore.replay.model_files import ModelFiles
from kvstore.replay.request import Request
from kvstore.replay.trace.blocks import BLOCK_TOKENS_MAX, block_tokens_of
from kvstore.replay.trace.chains import Chains
from kvstore.replay.trace.fields import BadRow
from kvstore.replay.trace.forms import Forms, Turn
from kvstore.replay.trace.known_logs import KNOWN_LOGS
from kvstore.replay.trace.layouts import Layout, Selector
from kvstore.replay.trace.rows import NO_PREFIXES, Row, read_rows
from kvstore.replay.trace.text import Tokens
from kvstore.replay.trace.times import UNIT_MS, arrivals_ms, busy_s
from kvstore.replay.trace.transcripts import READINGS, Transcripts

# A file is refused without reading on if it begins with this many rows that have no prompt.
LEADING_ROWS_MAX: Final = 10_000


@dataclass(frozen=True, slots=True, kw_only=True)
class TraceOptions:
    """Supplies settings that a trace file may lack. Raises InvalidArgument for invalid values."""

    block_tokens: int | None = None
    time_unit: str | None = None  # `time_unit` is the unit of the file's timestamps and delays.
    # If the trace has no timestamps, `rate` sets how many requests or chats start per second.
    rate: float | None = None
    model: ModelFiles | None = None  # `model` supplies the tokenizer for text prompts.
    layout: Layout = field(default_factory=Layout)  # `layout` has the user's paths and conditions.
    chats: str | None = None  # `chats` says what a row of messages is, as a key of READINGS.

    def __post_init__(self) -> None:
        if self.block_tokens is not None and not 1 <= self.block_tokens <= BLOCK_TOKENS_MAX:
            raise InvalidArgument(f"--block-tokens must be within 1..{BLOCK_TOKENS_MAX}")
        if self.time_unit not in (None, *UNIT_MS):
            raise InvalidArgument(f"--time-unit {self.time_unit}; use one of {', '.join(UNIT_MS)}")
        if self.rate is not None and not 1e-6 <= self.rate <= 1e9:
            raise InvalidArgument(f"--rate must be within 1e-6..1e9, not {self.rate}")
        if self.chats not in (None, *READINGS):
            raise InvalidArgument(f"--chats {self.chats}; use one of {', '.join(READINGS)}")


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
    # `doubts` has the signs that the requests are not the log's real traffic.
    doubts: tuple[str, ...] = ()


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
    transcripts = Transcripts(options.chats)
    reading = _Reading(name, options, transcripts)
    reading.read(advance)
    if transcripts.reconsider():
        reading = _Reading(name, options, transcripts)
        reading.read(lambda: None)
    turns, warn, selector = reading.turns, reading.warnings.setdefault, reading.selector
    _detect_delta_rows(turns, warn)
    _check_answers(turns, warn)
    block_tokens = block_tokens_of(name, turns, options.block_tokens)
    naming = selector.advice("timestamp")
    arrivals, times = arrivals_ms(name, turns, options.time_unit, options.rate, warn, naming)
    forms = selector.layout.name or " and ".join(dict.fromkeys(turn.form for turn in turns))
    chains, requests = Chains(name, block_tokens), []
    for index in sorted(range(len(turns)), key=arrivals.__getitem__):
        turn = turns[index]
        tokens, chain = chains.next(turn)
        ids, answer = chain if compact else tuple(chain), turn.output_length or 0
        requests.append(Request(arrivals[index], tokens, answer, ids, block_tokens))
        turn.ids = ()  # Free the raw block ids now, because they use most of the memory.
    found = f"{forms}, blocks of {block_tokens} tokens, {times}"
    if selection := selector.selection():
        found += f", {selection}"
    known_ms = (at for at, turn in zip(arrivals, turns, strict=True) if not turn.is_time_assumed)
    doubts = (*reading.forms.audit.doubts(), *transcripts.doubts())
    return Trace(requests, block_tokens, found, tuple(reading.warnings), busy_s(known_ms), doubts)


class _Reading:
    """Makes one pass over a file, and holds its raw requests and its warnings."""

    def __init__(self, name: str, options: TraceOptions, transcripts: Transcripts) -> None:
        self.turns: list[Turn] = []
        self.warnings: dict[str, None] = {}
        warn = self.warnings.setdefault
        known = [of if options.rate is None else of.without("timestamp") for of in KNOWN_LOGS]
        self.selector = Selector(options.layout, known)
        self.forms = Forms(Tokens(options.model, warn), options.block_tokens, transcripts, warn)
        self._name = name
        self._rows = self._skipped = self._first_skipped_line = 0

    def read(self, advance: Callable[[], None]) -> None:
        """Reads the file. Raises InvalidArgument if a row is invalid, or none has a prompt."""
        for line, record in read_rows(self._name, self.selector.columns(), advance):
            try:
                self._add(line, record)
            except BadRow as error:
                advice = "" if self.turns else f"; {self.selector.advice('NAME')}"
                raise InvalidArgument(f"{self._name}:{line}: {error}{advice}") from None
            except RecursionError:
                raise InvalidArgument(
                    f"{self._name}:{line}: the row is nested too deeply"
                ) from None
            if not self.turns and self._skipped >= LEADING_ROWS_MAX:
                break
        if why := self.selector.refusal() or self._refusal():
            raise InvalidArgument(f"{self._name}: {why}")
        if self._skipped:
            self.warnings.setdefault(
                f"rows without a prompt are skipped: {self._skipped:,} of {self._rows:,}, "
                f"first on line {self._first_skipped_line}"
            )
        self.warnings.update(dict.fromkeys(self.selector.warnings()))
        if rows := self.selector.counted_rows:
            lengths = [turn.input_length for turn in self.turns]
            self.forms.audit.note_mean(lengths, self.selector.counted_tokens / rows)
        if unread := self.forms.unread.warning():
            self.warnings.setdefault(unread)

    def _add(self, line: int, record: Row) -> None:
        if not self.turns:
            self.selector.recognise(record)
        for row in self.selector.rows(record):
            found = self.forms.turns(row, is_request=bool(self.selector.layout.name))
            self._rows += 1
            if not found:
                self._skipped += 1
                self._first_skipped_line = self._first_skipped_line or line
            for turn in found:
                turn.line = line
            self.turns += found

    def _refusal(self) -> str:
        if not self._rows:
            return "empty trace: no row to replay"
        if all(turn.ids is None for turn in self.turns):
            return f"up to row {self._rows:,}, {NO_PREFIXES}; {self.selector.advice('prompt')}"
        return ""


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
