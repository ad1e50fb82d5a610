"""Parses the date formats of logs and spreadsheets. A date without a time zone is taken as UTC."""

from __future__ import annotations

import re
from contextlib import suppress
from datetime import datetime, timedelta, timezone
from typing import Final, NamedTuple

_MONTHS: Final = "jan|feb|mar|apr|may|jun|jul|aug|sep|oct|nov|dec"
_NAMED: Final = rf"(?P<month>{_MONTHS})[a-z]*\.?"
_DAYS: Final = (
    r"(?P<year>\d{4})[-/.](?P<month>\d\d?)[-/.](?P<day>\d\d?)",
    r"(?P<day>\d\d?)\.(?P<month>\d\d?)\.(?P<year>\d{4})",
    r"(?P<day>\d\d?)(?P<either>[-/])(?P<month>\d\d?)[-/](?P<year>\d{4})",
    rf"(?P<day>\d\d?)[-/ ]{_NAMED}[-/ ](?P<year>\d{{4}})",
    rf"{_NAMED} (?P<day>\d\d?),? (?P<year>\d{{4}})",
)
_WEEKDAY: Final = r"(?:(?:mon|tue|wed|thu|fri|sat|sun)[a-z]*,? )?"
_TIME: Final = (
    r"(?:[t :]|, )(?P<hour>\d\d?):(?P<minute>\d\d)(?::(?P<second>\d\d)(?:[.,](?P<fraction>\d+))?)?"
    r" ?(?P<half>[ap]m)? ?(?:z|utc|gmt)?(?:(?P<sign>[+-])(?P<hours>\d\d):?(?P<minutes>\d\d)?)?"
)
_DATES: Final = [re.compile(_WEEKDAY + day + _TIME) for day in _DAYS]


class EitherDate(NamedTuple):
    """Holds an ambiguous date such as 01/02/2026, parsed both day-first and month-first. A field is
    None if that order gives an invalid date.

    The trace reader picks the order after it has seen all dates in the file.
    """

    day_first: datetime | None
    month_first: datetime | None


def read_date(text: str) -> datetime | EitherDate | None:
    """Parses a date with a time of day. Returns None if `text` is in no known format.

    Raises ValueError or OverflowError if a field is out of range.
    """
    text = " ".join(text.lower().split())
    found = next(filter(None, (pattern.fullmatch(text) for pattern in _DATES)), None)
    if found is None:
        return None
    parts = found.groupdict("0")
    day, named = int(parts["day"]), parts["month"]
    month = int(named) if named.isdecimal() else _MONTHS.split("|").index(named) + 1
    if "either" not in parts:
        return _moment(parts, month, day)
    with suppress(ValueError):
        return EitherDate(_moment(parts, month, day), _moment(parts, day, month))
    if month > 12:
        return EitherDate(None, _moment(parts, day, month))
    return EitherDate(_moment(parts, month, day), None)


def _moment(parts: dict[str, str], month: int, day: int) -> datetime:
    year, hour, minute, second = (int(parts[name]) for name in ("year", "hour", "minute", "second"))
    if parts["half"] in ("am", "pm"):
        hour = hour % 12 + 12 * (parts["half"] == "pm")
    offset = timedelta(hours=int(parts["hours"]), minutes=int(parts["minutes"]))
    zone = timezone(-offset if parts["sign"] == "-" else offset)
    micros = int(f"{parts['fraction'][:6]:0<6}")
    return datetime(year, month, day, hour, minute, second, micros, zone).astimezone(timezone.utc)
