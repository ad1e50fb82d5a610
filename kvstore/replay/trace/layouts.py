"""Selects a log's rows by conditions, and gives their fields the names that `forms` reads.

A record is one JSON object or CSV row of the file. It is usually one row, but may wrap several.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import chain, islice
from typing import Any, Final, NamedTuple

from kvstore.config import show
from kvstore.errors import InvalidArgument
from kvstore.replay.trace.audit import logged_tokens
from kvstore.replay.trace.chats import PREAMBLE
from kvstore.replay.trace.fields import decoded
from kvstore.replay.trace.forms import COLUMNS, OUTPUT_FIELDS, PROMPT_FIELDS, TIME_FIELDS, unwrapped
from kvstore.replay.trace.paths import first_at, first_steps, paths_in, values_at
from kvstore.replay.trace.rows import Row

FIELD_NAMES: Final = (
    *("prompt", "system", "tools", "hash_ids", "input_length", "block_size", "timestamp"),
    *("output_tokens", "prompt_tokens", "api_calls", "session_id", "cache_salt", "model", "rows"),
)
# A named field hides the row's own fields of the same meaning.
_HIDDEN: Final[Mapping[str, Iterable[str]]] = {
    "prompt": (*PROMPT_FIELDS, "input_length"),
    "hash_ids": PROMPT_FIELDS,
    "timestamp": TIME_FIELDS,
    "output_tokens": OUTPUT_FIELDS,
}
# Any other field in which a path begins is dropped, so that it causes no warning as unread.
_KEPT: Final = frozenset((*FIELD_NAMES, *PROMPT_FIELDS, *TIME_FIELDS, *OUTPUT_FIELDS))
_JOINED: Final = ("prompt", "system", "tools", "hash_ids")
_ROWS_LISTED: Final = 20
_PATHS_LISTED: Final = 40


class Condition(NamedTuple):
    """Requires that a row has, or does not have, one of `values` at `path`. Case is ignored."""

    path: str
    values: tuple[str, ...]
    is_negated: bool = False

    def holds(self, row: Row) -> bool:
        """Returns whether the row meets the condition. An absent value equals ""."""
        found = {str(value).strip().casefold() for value in values_at(row, self.path)} or {""}
        return found.isdisjoint(map(str.casefold, self.values)) == self.is_negated

    def __str__(self) -> str:
        return f"{self.path}{'!' * self.is_negated}={' or '.join(self.values)}"


@dataclass(frozen=True, slots=True, kw_only=True)
class Layout:
    """Says where a log has its fields, and which of its rows are requests.

    name: what a server's log is called. The user's own layout has no name.
    signs: the paths by which a row of that log is recognised. It must have one of each tuple.
    fields: the paths of each field, of which the first with a value counts. The paths of "rows"
        start at the record, and all others at a row.
    counts_apart: whether the rows that `where` leaves out count the requests' prompt tokens.
    """

    name: str = ""
    signs: tuple[tuple[str, ...], ...] = ()
    fields: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    where: tuple[Condition, ...] = ()
    counts_apart: bool = False

    def without(self, name: str) -> Layout:
        """Returns this layout without the field `name`."""
        return replace(self, fields={of: at for of, at in self.fields.items() if of != name})

    def amended(self, given: Layout) -> Layout:
        """Adds the fields and conditions of `given`, which replace those of one name or path."""
        paths = {condition.path for condition in given.where}
        where = (*(of for of in self.where if of.path not in paths), *given.where)
        return replace(self, fields={**self.fields, **given.fields}, where=where)

    def rows_in(self, record: Row) -> list[Row]:
        """Returns the rows that a record wraps, or [] if it wraps none."""
        found = (decoded(of) for at in self.fields.get("rows", ()) for of in values_at(record, at))
        lists = (each if isinstance(each, list) else [each] for each in found)
        return [row for rows in lists for row in rows if isinstance(row, dict)]

    def fits(self, record: Row) -> bool:
        """Returns whether one of the record's rows has this layout's signs."""
        rows = self.rows_in(record) or [record]
        return any(all(first_at(row, paths) is not None for paths in self.signs) for row in rows)


def parse_layout(fields: Iterable[str], where: Iterable[str]) -> Layout:
    """Parses the values of --field and --where. Raises InvalidArgument."""
    paths: dict[str, tuple[str, ...]] = {}
    for text in fields:
        name, _, path = map(str.strip, text.partition("="))
        if name not in FIELD_NAMES or not all(path.split(".")):
            raise InvalidArgument(
                f"--field {show(text)}; write NAME=PATH, such as prompt=call.messages, with one of "
                f"the names {', '.join(FIELD_NAMES)}"
            )
        paths[name] = (*paths.get(name, ()), path)
    values: dict[tuple[str, bool], list[str]] = {}
    for text in where:
        if not (found := re.fullmatch(r"([^=!]+)(!=|==?)(.*)", text.strip())):
            raise InvalidArgument(f"--where {show(text)}; write PATH=VALUE or PATH!=VALUE")
        values.setdefault((found[1].strip(), found[2] == "!="), []).append(found[3].strip())
    conditions = (Condition(path, tuple(of), negated) for (path, negated), of in values.items())
    return Layout(fields=paths, where=tuple(conditions))


class Selector:
    """Applies the user's layout to the records of one file, on top of a known one that fits."""

    def __init__(self, given: Layout, known: Sequence[Layout]) -> None:
        self.layout = self._given = given
        self._known = [each.amended(given) for each in known]
        self._rows = self._selected = 0
        self._own_paths: dict[str, None] = {}
        self._unmet_names = set(given.fields)
        self._unmet_paths = {condition.path for condition in given.where}
        # A server may log a request's prompt tokens in a later row, which is not selected.
        self.counted_rows = self.counted_tokens = 0

    def columns(self) -> set[str]:
        """Returns the names of the CSV columns that may hold a prompt."""
        paths = [
            path
            for layout in (self._given, *self._known)
            for name in ("prompt", "hash_ids", "rows")
            for path in layout.fields.get(name, ())
        ]
        return {*COLUMNS, *(name for path in paths for name, _ in first_steps(path))}

    def recognise(self, record: Row) -> None:
        """Adopts the first known layout that fits the record, unless one is adopted already."""
        if not self.layout.name:
            self.layout = next((of for of in self._known if of.fits(record)), self.layout)

    def rows(self, record: Row) -> Iterator[Row]:
        """Yields the record's rows that meet the conditions, unwrapped and with named fields."""
        if wrapped := self.layout.rows_in(record):
            self._unmet_names.discard("rows")
        for row in wrapped or [record]:
            self._rows += 1
            if self._rows <= _ROWS_LISTED:
                self._own_paths |= dict.fromkeys(islice(paths_in(row), _PATHS_LISTED + 1))
            self._unmet_paths = {at for at in self._unmet_paths if first_at(row, [at]) is None}
            if all(condition.holds(row) for condition in self.layout.where):
                self._selected += 1
                yield self._renamed(row) if self.layout.fields else unwrapped(row)
            elif self.layout.counts_apart and not self._given.where:
                logged = first_at(row, self.layout.fields["prompt_tokens"])
                tokens = logged_tokens({"prompt_tokens": logged})
                self.counted_rows += tokens > 0
                self.counted_tokens += tokens

    def warnings(self) -> list[str]:
        """Returns a warning for each path of the user's conditions that no row has."""
        return [f"no row has {path}, which --where names" for path in sorted(self._unmet_paths)]

    def selection(self) -> str:
        """Returns how many rows have met the conditions, or "" if all have."""
        return f"{self._selected:,} of {self._rows:,} rows selected" * (self._selected < self._rows)

    def refusal(self) -> str:
        """Returns why the layout does not fit the rows so far, or "" if it does."""
        if self._rows and not self._selected:
            wanted = " and ".join(map(str, self.layout.where))
            return f"no row has {wanted}; choose the rows by --where PATH=VALUE{self._listing()}"
        if self._rows and self._unmet_names:
            name = min(self._unmet_names)
            return f"no row has {' or '.join(self._given.fields[name])}; {self.advice(name)}"
        return ""

    def advice(self, name: str) -> str:
        """Returns the end of a refusal: the flag for the field `name`, and the file's own paths."""
        return f"name the field by --field {name}=PATH{self._listing()}"

    def _listing(self) -> str:
        paths = ", ".join(islice(self._own_paths, _PATHS_LISTED))
        more = " and more" * (len(self._own_paths) > _PATHS_LISTED)
        return paths and f". The file has {paths}{more}"

    def _renamed(self, row: Row) -> Row:
        fields = self.layout.without("rows").fields
        named = {name: _field(name, row, paths) for name, paths in fields.items()}
        named = {name: value for name, value in named.items() if value is not None}
        self._unmet_names.difference_update(named)
        own = unwrapped(row)
        for path in self._given.fields.get("prompt", ()):
            # The object around the prompt is the request, so its tools and limits count too.
            around, _, last = path.rpartition(".")
            if around and isinstance(request := decoded(first_at(row, [around])), dict):
                own = own | request | {last: None}
        used = chain(*fields.values())
        hidden = {name for path in used for name, _ in first_steps(path)} - _KEPT
        hidden.update(of for name in (*named, *self._given.fields) for of in _HIDDEN.get(name, ()))
        own = {name: value for name, value in own.items() if name not in hidden}
        if self.layout.name:  # A known layout names all that shapes the prompt, so the rest can go.
            own = {of: own[of] for of in (*FIELD_NAMES, *PREAMBLE, *PROMPT_FIELDS) if of in own}
        return own | named


def _field(name: str, row: Row, paths: Iterable[str]) -> Any:
    """Returns the field at the first of its `paths` that has a value, or None. All the items that a
    `*` finds of a prompt are joined.
    """
    values = next(filter(None, (list(values_at(row, path)) for path in paths)), [None])
    found = [_typed(name, value) for value in values]
    if len(found) == 1 or name not in _JOINED:
        return found[0]
    if name != "hash_ids" and all(isinstance(each, str) for each in found):
        return "\n".join(found)
    return [item for each in found for item in (each if isinstance(each, list) else [each])]


def _typed(name: str, value: Any) -> Any:
    """Decodes a field that is saved as JSON text. A prompt stays text unless it holds messages."""
    inner = decoded(value)
    match inner:
        case [{"role": _} | {"from": _}, *_]:
            return inner
    return value if name == "prompt" else inner
