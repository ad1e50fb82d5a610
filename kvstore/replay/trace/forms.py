"""What each form of trace says about a request. A row's fields tell its form."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Any, Final

from kvstore.replay.trace import fields
from kvstore.replay.trace.fields import BadRow, first_of, nested
from kvstore.replay.trace.rows import NO_PREFIXES, Row
from kvstore.replay.trace.text import Tokens

LOG_BLOCK_TOKENS: Final = 16  # vLLM's default
BAILIAN_BLOCK_TOKENS: Final = 16

BLOCK_FIELDS: Final = ("hash_ids", "keys", "requests")
_TOKEN_FIELDS: Final = ("prompt_token_ids", "token_ids", "input_ids")
_TEXT_FIELDS: Final = ("prompt", "text_input", "input", "text")
PROMPT_FIELDS: Final = (*BLOCK_FIELDS, *_TOKEN_FIELDS, "messages", "conversations", *_TEXT_FIELDS)
_ENVELOPES: Final = ("body", "request", "dialog")  # "body" is that of OpenAI's batch files.
COLUMNS: Final = (*PROMPT_FIELDS, *_ENVELOPES)

_TIME_FIELDS: Final = {  # with the unit that the name implies
    **{f"timestamp_{unit}": unit for unit in ("s", "ms", "us", "ns")},
    **dict.fromkeys(("timestamp", "time", "created", "created_at"), ""),
}
_SPEAKERS: Final = {"human": "user", "gpt": "assistant", "chatgpt": "assistant"}


@dataclass(slots=True, kw_only=True)
class Turn:
    """A request as its file has it. Block size and unit of time may not be known yet."""

    form: str
    line: int = 0
    input_length: int
    output_length: int
    ids: Sequence[int]  # Each names a block's content, or its whole prefix.
    block_tokens: int = 0
    scope: int = 0  # Equal ids of different scopes are different blocks.
    time: float | datetime | None = None
    unit: str = ""
    usual_unit: str = ""  # of the form, unless the times are Unix times
    session: str | None = None
    delay: float | None = None  # after the session's last turn
    adds: bool = False  # It has only what is new since that turn and its answer.


class Forms:
    """Reads the rows of one file. Prompts are cut into blocks of `block_tokens`, if it is given."""

    def __init__(self, tokens: Tokens, block_tokens: int | None) -> None:
        self._tokens = tokens
        self._block_tokens = block_tokens or LOG_BLOCK_TOKENS
        self._first_field: str | None = None
        self._rows = 0

    def turns(self, row: Row) -> Iterator[Turn]:
        """The requests of a row, in order. Raises BadRow."""
        self._rows += 1
        for name in _ENVELOPES:
            if isinstance(inner := nested(row.get(name)), dict):
                row = row | inner
        field = first_of(row, *PROMPT_FIELDS)
        if field and self._rows == 1 and fields.is_number(row[field]):
            field = None  # A column such as "input" may hold lengths.
        first = self._first_field = self._first_field or field
        if field is None or (field in BLOCK_FIELDS) != (first in BLOCK_FIELDS):
            raise BadRow(f"{first} is missing" if first else NO_PREFIXES)
        if field == "requests":
            yield from self._agent(row, row, 0.0)
        elif field == "conversations":
            yield from self._sharegpt(row)
        else:
            turn = _blocks(row, field) if field in BLOCK_FIELDS else self._logged(row, field)
            yield _timed(turn, row)

    def _agent(self, whole: Row, agent: Row, start_s: float) -> Iterator[Turn]:
        """kv-cache-tester has a conversation in a row. A subagent's times count from its start."""
        for row in _objects(agent, "requests"):
            time_s = start_s + fields.duration(row, "t")
            if "requests" in row:
                yield from self._agent(whole, row, time_s)
                continue
            yield Turn(
                form="kv-cache-tester's form",
                input_length=fields.count(row, "in"),
                output_length=fields.count(row, "out"),
                ids=fields.ids(row, "hash_ids"),
                block_tokens=_declared_block_tokens(whole),
                scope=0 if whole.get("hash_id_scope") == "global" else self._rows,
                time=time_s,
                unit="s",
            )

    def _sharegpt(self, row: Row) -> Iterator[Turn]:
        """Each answer was a request, and so is a question that is left open."""
        history: list[int] = []
        asked, first = False, True
        for message in [*_objects(row, "conversations"), None]:
            role, tokens = "assistant", []
            if message is not None:
                if "value" not in message and "content" not in message:
                    raise BadRow("a message of conversations has no value")
                role = str(message.get("from", message.get("role")))
                role = _SPEAKERS.get(role, role)
                tokens = self._tokens.of_message(role, message.get("value", message.get("content")))
            if role == "assistant" and asked:
                opening = self._tokens.opening(role)
                turn = self._cut("ShareGPT's form", history + opening, len(tokens[len(opening) :]))
                turn = _timed(turn, row) if first else turn
                turn.session, first = f"row {self._rows}", False
                yield turn
            history += tokens
            asked = role != "assistant"

    def _logged(self, row: Row, field: str) -> Turn:
        value = nested(row[field])
        is_list = isinstance(value, list)
        if field == "messages" or (is_list and value and isinstance(value[0], dict)):
            preamble = [nested(row[name]) for name in ("tools", "system") if row.get(name)]
            form, tokens = "OpenAI's chat form", self._tokens.of_chat(value, preamble)
        elif field in _TOKEN_FIELDS or is_list:
            form, tokens = "a log of token ids", fields.ids(row, field)
        elif isinstance(row[field], str):
            form, tokens = "a log of prompts", self._tokens.of_text(row[field])
        else:
            raise BadRow(f"{field} must be text, token ids or messages")
        length = first_of(row, "output_length", "output_len")
        turn = self._cut(form, tokens, fields.count(row, length) if length else 0)
        turn.adds = field == "text_input" or row.get("message_mode") == "delta"  # AIPerf's
        return turn

    def _cut(self, form: str, tokens: list[int], output_length: int) -> Turn:
        size = self._block_tokens
        return Turn(
            form=form,
            input_length=len(tokens),
            output_length=output_length,
            ids=[hash(tuple(tokens[at : at + size])) for at in range(0, len(tokens), size)],
            block_tokens=size,
        )


def _blocks(row: Row, field: str) -> Turn:
    if isinstance(nested(row[field]), dict):
        raise BadRow(f"{field} names passages of unknown lengths, not the blocks of a prefix")
    tair, bailian = field == "keys", "chat_id" in row and "parent_chat_id" in row
    lengths = ("input_len", "output_len") if tair else ("input_length", "output_length")
    turn = Turn(
        form="Tair's form" if tair else "Bailian's form" if bailian else "Mooncake's form",
        input_length=fields.count(row, lengths[0]),
        output_length=fields.count(row, lengths[1]),
        ids=fields.ids(row, field),
        block_tokens=_declared_block_tokens(row) or BAILIAN_BLOCK_TOKENS * bailian,
        usual_unit="s" if bailian else "ms",
        adds=row.get("delay") is not None,
    )
    if turn.input_length == 0:
        raise BadRow(f"{lengths[0]} is 0: a request has at least one token")
    return turn


def _declared_block_tokens(row: Row) -> int:
    return fields.count(row, "block_size") if row.get("block_size") is not None else 0


def _timed(turn: Turn, row: Row) -> Turn:
    if name := first_of(row, *_TIME_FIELDS):
        turn.time, turn.unit = fields.moment(row, name), _TIME_FIELDS[name]
    if row.get("session_id") is not None:
        turn.session = str(row["session_id"])
    if row.get("delay") is not None:
        turn.delay, turn.usual_unit = fields.duration(row, "delay"), "ms"
    return turn


def _objects(row: Row, name: str) -> list[dict[str, Any]]:
    values = nested(row[name])
    if not isinstance(values, list) or not all(isinstance(each, dict) for each in values):
        raise BadRow(f"{name} must be a list of objects")
    return values
