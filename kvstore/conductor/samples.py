"""Reads timing samples from a CSV file, in the dialects that people and spreadsheets write.

The header is the first row that names all required columns, and it determines the separator. One
decimal mark applies to the whole file, and is inferred from the unambiguous numbers.
"""

from __future__ import annotations

import csv
import re
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Final

import numpy as np
import numpy.typing as npt

from kvstore.config import show
from kvstore.errors import InvalidArgument
from kvstore.text import plain_name, read_text

SAMPLES_MIN: Final = 10
_NUMBER_MAX: Final = 1 << 53
_SEPARATORS: Final = ",;\t| "
# This pattern matches ambiguous numbers such as 1.024, whose dot could be a thousands separator.
_AMBIGUOUS_NUMBER: Final = re.compile(r"\+?[1-9]\d{0,2}[.,]\d{3}")
# `_NUMBERS` has two regexes: one for numbers like 1,234.5 and one for numbers like 1.234,5.
_NUMBERS: Final = {
    mark: re.compile(
        rf"[+-]?(?=[{mark}]?\d)(?:\d*|[1-9]\d{{0,2}}(?:[{group}_'\u2019\s]\d{{3}})+)"
        rf"(?:[{mark}]\d*)?(?:[eE][+-]?\d+)?"
    )
    for mark, group in (".,", ",.")
}


@dataclass(frozen=True, slots=True)
class _Cell:
    file: Path
    line: int
    column: int  # Columns are numbered from 1.
    name: str
    text: str

    def refuse(self, why: str) -> InvalidArgument:
        place = f"{self.file}: line {self.line}, column {self.column} ({self.name})"
        return InvalidArgument(f"{place}: {why}")


def read_samples(file: Path, columns: Sequence[str]) -> npt.NDArray[np.float64]:
    """Reads the given columns of a CSV file into an array with one row per timing sample.

    `columns[-1]` must be the measured time in seconds. A bad cell raises InvalidArgument.
    """
    # Decoding errors are tolerated, because a title above the header may be in any encoding.
    lines = read_text(file, errors="replace").split("\n")
    separator, header = _find_header(file, lines, columns)
    rows = list(_cells(file, lines, separator, header, columns))
    if separator == ",":
        _check_split_seconds([row[-1] for row in rows], lines)
    mark = _decimal_mark(rows, separator)
    samples = [[_number(cell, mark) for cell in row] for row in rows]
    for row, values in zip(rows, samples, strict=True):
        named = dict(zip(columns, values, strict=True))
        if values[-1] == 0:
            raise row[-1].refuse("impossible sample: it took no time")
        if named.get("cached_tokens", 0) > named.get("tokens", 0):
            cell = row[columns.index("cached_tokens")]
            raise cell.refuse(f"impossible sample: {cell.text} is more than the prompt's tokens")
    if len(samples) < SAMPLES_MIN:
        raise InvalidArgument(f"{file} has {len(samples)} samples; give {SAMPLES_MIN} or more")
    return np.array(samples)


def _split(text: Iterable[str], separator: str) -> Any:
    lines = (line.strip() if separator == " " else line for line in text)
    return csv.reader(lines, delimiter=separator, skipinitialspace=True)


def _first_row(lines: list[str], separator: str) -> list[str]:
    try:
        return [cell.strip() for cell in next(_split(lines, separator), [])]
    except csv.Error:  # The line has binary data or an oversized cell.
        return []


def _names(lines: list[str], index: int, separator: str) -> list[str]:
    """Returns the column names of the CSV header that starts at line `index`.

    A leading `#` is ignored. A name in quotes may span several lines.
    """
    text = [lines[index].lstrip("#\ufeff "), *lines[index + 1 : index + 4]]
    names = [plain_name(cell) for cell in _first_row(text, separator)]
    while names and not names[-1]:
        names.pop()
    return names


def _find_header(file: Path, lines: list[str], columns: Sequence[str]) -> tuple[str, int]:
    """Returns the CSV separator and the index of the header line.

    The header may be commented out with `#`, but an uncommented header is preferred.
    """
    nearest, missing, commented = 0, list(columns), None
    for index, line in enumerate(lines):
        for separator in _SEPARATORS if re.search("[a-zA-Z]{4}", line) else "":
            names = _names(lines, index, separator)
            lacking = [name for name in columns if name not in names]
            if not lacking and not line.startswith("#"):
                return separator, index
            if not lacking:
                commented = commented or (separator, index)
            elif len(lacking) < len(missing):
                nearest, missing = index + 1, lacking
    if commented:
        return commented
    found = f"line {nearest} has no column {', '.join(missing)}" if nearest else "it has no header"
    raise InvalidArgument(f"{file}: {found}; a line must name the columns {','.join(columns)}")


def _cells(
    file: Path, lines: list[str], separator: str, header: int, columns: Sequence[str]
) -> Iterator[list[_Cell]]:
    """Yields the cells of the requested `columns` for each sample row."""
    names = _names(lines, header, separator)
    for name in columns:
        if names.count(name) > 1:
            twin = names.index(name, names.index(name) + 1)
            raise _Cell(file, header + 1, twin + 1, name, name).refuse("the header names it twice")
    places = {name: names.index(name) for name in columns}

    def is_sample(line: str) -> bool:
        row = _first_row([line], separator) + [""] * len(names)
        return all(_possible_decimal_marks(row[at]) for at in places.values())

    def is_remark(index: int) -> bool:
        """Returns whether a line is a comment, or a repeated header in concatenated files."""
        if lines[index].startswith("#"):
            return not is_sample(lines[index])
        return _names(lines, index, separator) == names

    rest = ["" if is_remark(index) else lines[index] for index in range(header + 1, len(lines))]
    reader = _split([lines[header].lstrip("#\ufeff "), *rest], separator)
    try:
        next(reader)
        while (line := header + reader.line_num + 1) <= len(lines):
            row = [cell.strip() for cell in next(reader)]
            if any(map(is_sample, lines[line : header + reader.line_num])):
                raise InvalidArgument(f"{file}: line {line}: a quote is opened and not closed")
            if any(row):
                _check_length(_Cell(file, line, 0, "", ""), row, names, separator)
                row += [""] * len(names)
                yield [_Cell(file, line, at + 1, name, row[at]) for name, at in places.items()]
    except csv.Error as error:
        raise InvalidArgument(f"{file}: line {header + reader.line_num}: {error}") from None


def _check_length(place: _Cell, row: list[str], names: list[str], separator: str) -> None:
    """Rejects a row if an unquoted number, such as 1,024, seems to be split over two cells."""
    if separator in ", " and len(row) > len(names) and row[len(names)].isdigit():
        raise replace(place, column=len(names) + 1, name="unnamed").refuse(
            f"the row has more cells than the header's {len(names)}; put a number with a decimal "
            'comma or a thousands separator in "quotes"'
        )


def _check_split_seconds(seconds: list[_Cell], lines: list[str]) -> None:
    """Rejects a comma-separated file whose times seem to be written with a decimal comma.

    A time such as `1,25` would otherwise be read as 1 second, with 25 in the next column.
    """
    after = [_first_row([lines[cell.line - 1]], ",")[cell.column :][:1] for cell in seconds]
    pairs = [(cell.text, *more) for cell, more in zip(seconds, after, strict=True) if more]
    if pairs and len(pairs) == len(seconds) and all(a.isdigit() and b.isdigit() for a, b in pairs):
        whole, fraction = pairs[0]
        raise seconds[0].refuse(
            f"{whole},{fraction} is ambiguous; write {whole}.{fraction}, or {whole}.0,{fraction}"
        )


def _possible_decimal_marks(text: str) -> list[str]:
    """Returns the decimal marks ("." or ",") with which `text` is a valid number."""
    return [mark for mark, form in _NUMBERS.items() if form.fullmatch(text)]


def _decimal_mark(rows: list[list[_Cell]], separator: str) -> str:
    proofs: dict[str, _Cell] = {}
    for row in rows:
        for cell in row:
            if len(readings := _possible_decimal_marks(cell.text)) == 1:
                proofs.setdefault(readings[0], cell)
        # A time such as "1,250" must mean 1.25 s, because 1250 s is too long for a sample.
        if _AMBIGUOUS_NUMBER.fullmatch(row[-1].text):
            proofs.setdefault(row[-1].text[-4], row[-1])
    if len(proofs) > 1:
        first, second = proofs.values()
        raise second.refuse(
            f"{second.text} has another decimal mark than {first.text} in line {first.line}; use "
            "the same in the whole file"
        )
    mark = next(iter(proofs), "." if separator == "," else "")
    for cell in (
        cell for row in rows for cell in row[:-1] if _AMBIGUOUS_NUMBER.fullmatch(cell.text)
    ):
        whole, fraction = cell.text[:-4], cell.text[-3:]
        # A count such as "1.024" is rejected if the meaning of its dot is in doubt.
        if not mark or (cell.text[-4] == mark and fraction != "000"):
            raise cell.refuse(
                f"{cell.text} is ambiguous; write {whole}{fraction} or "
                f"{whole}{mark or '.'}{fraction}0"
            )
    return mark or "."


def _number(cell: _Cell, mark: str) -> float:
    if not cell.text:
        raise cell.refuse("the cell is empty")
    if mark not in _possible_decimal_marks(cell.text):
        raise cell.refuse(f"{show(cell.text)} is no number; write digits alone, without a unit")
    value = float(re.sub(rf"[^\deE+\-{mark}]", "", cell.text).replace(mark, "."))
    if value < 0:
        raise cell.refuse(f"impossible sample: {cell.text} is negative")
    if value > _NUMBER_MAX:
        raise cell.refuse(f"impossible sample: {show(cell.text)} is too large")
    return value
