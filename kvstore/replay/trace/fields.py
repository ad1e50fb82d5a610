"""The values of a row's fields, also where they were saved as text. Each raises `BadRow`."""

from __future__ import annotations

import json
import re
from datetime import datetime, timezone
from typing import Any, Final

from kvstore.config import show
from kvstore.replay.trace.rows import Cell, Row

NUMBER_MAX: Final = 1 << 53  # of tokens or milliseconds; from here on a float has lost digits
TIME_MAX: Final = 1 << 63
_NUMBER: Final = re.compile(r"\s*[+-]?\d{1,40}(?:\.(\d{1,40})(?:[eE]\+?(\d\d?))?)?\s*")
_DATE: Final = re.compile(
    r"(\d{4})[-/](\d\d)[-/](\d\d)[T ](\d\d:\d\d:\d\d)(?:[.,](\d+))? ?"
    r"(?:Z|UTC|([+-]\d\d):?(\d\d)?)?"
)
_NO_PROMPT: Final = re.compile(r"[\d\s.,:/+\-TZEeAPM]{,40}")


class BadRow(Exception):
    """What is wrong with a row. The reader adds the file and the line."""


def first_of(row: Row, *names: str) -> str | None:
    """The first of these fields that the row has."""
    return next((name for name in names if row.get(name) is not None), None)


def nested(value: Any) -> Any:
    """A list or an object, which a table has as JSON in a cell; any other value as it is."""
    if isinstance(value, Cell) and value.lstrip().startswith(("[", "{")):
        try:
            return json.loads(value)
        except (ValueError, RecursionError):
            return value  # A prompt may begin with a bracket.
    return value


def is_number(value: Any) -> bool:
    """Also as text."""
    return type(_number(value)) in (int, float)


def count(row: Row, name: str) -> int:
    """A whole number of tokens."""
    value = _number(row.get(name))
    if value is None:
        raise BadRow(f"{name} is missing")
    if type(value) is not int or not 0 <= value <= NUMBER_MAX:  # bool is an int, and no count
        raise BadRow(f"{name} must be a whole number >= 0, not {_shown(value)}")
    return value


def ids(row: Row, name: str) -> list[int]:
    """A list of whole numbers, of any size and sign."""
    values = nested(row.get(name))
    if not isinstance(values, list):
        raise BadRow(f"{name} {'is missing' if values is None else 'must be a list'}")
    if set(map(type, values)) - {int}:
        values = [_number(each) for each in values]
        if set(map(type, values)) - {int}:
            raise BadRow(f"{name} must be whole numbers")
    return values


def duration(row: Row, name: str) -> float:
    """A number of at least 0, in a unit that is not known yet."""
    value = _number(row.get(name))
    if not is_number(value) or not 0 <= value < TIME_MAX:
        raise BadRow(f"{name} must be a number >= 0, not {_shown(value)}")
    return float(value)


def moment(row: Row, name: str) -> float | datetime:
    """A number as `duration` reads it, or a date. One without a time zone is in UTC."""
    value = _number(row[name])
    if not isinstance(value, str):
        return duration(row, name)
    if date := _DATE.fullmatch(value.strip()):
        year, month, day, time, fraction, hours, minutes = date.groups("")
        zone = f"{hours or '+00'}:{minutes or '00'}"
        try:  # Python 3.10 reads only this spelling.
            text = f"{year}-{month}-{day}T{time}.{fraction[:6]:0<6}{zone}"
            return datetime.fromisoformat(text).astimezone(timezone.utc)
        except (ValueError, OverflowError) as error:
            raise BadRow(f"{name} is no date: {error}") from None
    raise BadRow(
        f"{name} must be a plain number, or a date such as 2026-01-31T08:00:00Z, "
        f"not {_shown(value)}"
    )


def _number(value: Any) -> Any:
    """1024.0 and "1024" are 1024. What is no number stays as it is."""
    found = _NUMBER.fullmatch(value) if isinstance(value, str) else None
    if found and int(found[2] or 0) <= len(
        found[1] or ""
    ):  # A spreadsheet's 1.76E+15 lacks digits.
        value = float(value) if found[1] else int(value)
    whole = isinstance(value, float) and value.is_integer() and abs(value) < NUMBER_MAX
    return int(value) if whole else value


def _shown(value: Any) -> str:
    """A value in the wrong column may be a prompt, which no message may quote."""
    if isinstance(value, str):
        return show(str(value)) if _NO_PROMPT.fullmatch(value) else "text"
    return f"a {type(value).__name__}" if isinstance(value, list | dict) else show(value)
