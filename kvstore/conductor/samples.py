"""Measured times from a CSV file, as people and spreadsheets save it.

The header is the first row that names all columns; it also decides the separator. The decimal mark
is decided for the whole file, by the numbers that can be read in only one way.
"""

from __future__ import annotations

import csv
import math
import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import numpy as np
import numpy.typing as npt

from kvstore.config import show
from kvstore.errors import InvalidArgument
from kvstore.text import plain_name, read_text

SAMPLES_MIN: Final = 10
_SEPARATORS: Final = ",;\t| "
_EITHER_WAY: Final = re.compile(r"\+?[1-9]\d{0,2}[.,]\d{3}")  # 1.024 may be a thousand and 24
_NUMBERS: Final = {
    mark: re.compile(
        rf"[+-]?(?:\d*|[1-9]\d{{0,2}}(?:[{group}'\u2019\s]\d{{3}})+)(?:[{mark}]\d*)?(?:[eE][+-]?\d+)?"
    )
    for mark, group in (".,", ",.")
}


@dataclass(frozen=True, slots=True)
class _Cell:
    file: Path
    line: int
    column: int  # from 1
    name: str
    text: str

    def refuse(self, why: str) -> InvalidArgument:
        place = f"{self.file}: line {self.line}, column {self.column} ({self.name})"
        return InvalidArgument(f"{place}: {why}")


def read_samples(file: Path, columns: Sequence[str]) -> npt.NDArray[np.float64]:
    """A row for each sample, with these columns; the last is in seconds. Others are ignored.

    Raises InvalidArgument with the line, the column and the cause.
    """
    lines = read_text(file, errors="replace").split("\n")  # a title may be in any encoding
    separator, header = _find_header(file, lines, columns)
    rows = list(_cells(file, lines, separator, header, columns))
    mark = _decimal_mark([cell for row in rows for cell in row], separator)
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


def _rows(
    file: Path, lines: list[str], separator: str, first: int
) -> Iterator[tuple[int, list[str]]]:
    """The number and the cells of each row, from the line of index `first` on."""
    rest = (line.strip() if separator == " " else line for line in lines[first:])
    reader = csv.reader(rest, delimiter=separator, skipinitialspace=True)
    try:
        for row in reader:
            yield first + reader.line_num, [cell.strip() for cell in row]
    except csv.Error as error:
        raise InvalidArgument(f"{file}: line {first + reader.line_num}: {error}") from None


def _names(row: list[str]) -> list[str]:
    return [plain_name(cell.lstrip("#\ufeff")) for cell in row]


def _find_header(file: Path, lines: list[str], columns: Sequence[str]) -> tuple[str, int]:
    """The separator, and the index of the header's line."""
    nearest, missing = 0, list(columns)
    for index, line in enumerate(lines):
        for separator in _SEPARATORS if "\0" not in line else "":
            for _, row in _rows(file, [line], separator, 0):
                lacking = [name for name in columns if name not in _names(row)]
                if not lacking:
                    return separator, index
                if len(lacking) < len(missing):
                    nearest, missing = index + 1, lacking
    found = f"line {nearest} has no column {', '.join(missing)}" if nearest else "it has no header"
    raise InvalidArgument(f"{file}: {found}; a line must name the columns {','.join(columns)}")


def _cells(
    file: Path, lines: list[str], separator: str, header: int, columns: Sequence[str]
) -> Iterator[list[_Cell]]:
    rows = _rows(file, lines, separator, header)
    names = _names(next(rows)[1])
    while not names[-1]:
        names.pop()
    for name in columns:
        if names.count(name) > 1:
            twin = names.index(name, names.index(name) + 1)
            raise _Cell(file, header + 1, twin + 1, name, name).refuse("the header names it twice")
    places = {name: names.index(name) for name in columns}
    for line, row in rows:
        if not any(row) or row[0].startswith("#") or _names(row)[: len(names)] == names:
            continue  # an empty row, a comment, or the header of a file that was appended
        if any(row[len(names) :]):
            hint = '; put numbers with a decimal comma in "quotes"' if separator == "," else ""
            cell = _Cell(file, line, len(names) + 1, "unnamed", "")
            raise cell.refuse(f"the row has more cells than the header's {len(names)}{hint}")
        padded = row + [""] * len(names)
        yield [_Cell(file, line, at + 1, name, padded[at]) for name, at in places.items()]


def _decimal_mark(cells: list[_Cell], separator: str) -> str:
    proofs: dict[str, _Cell] = {}
    doubts: dict[str, _Cell] = {}
    for cell in cells:
        readings = [mark for mark, form in _NUMBERS.items() if form.fullmatch(cell.text)]
        if len(readings) == 1:
            proofs.setdefault(readings[0], cell)
        elif _EITHER_WAY.fullmatch(cell.text):
            doubts.setdefault(cell.text[-4], cell)
    if len(proofs) > 1:
        first, second = proofs.values()
        raise second.refuse(
            f"{second.text} has another decimal mark than {first.text} in line {first.line}; use "
            "the same in the whole file"
        )
    if proofs:
        return next(iter(proofs))
    if separator == ",":  # such a file has decimal points, unless it shows otherwise
        doubts.pop(".", None)
    for cell in doubts.values():
        whole, fraction = cell.text[:-4], cell.text[-3:]
        raise cell.refuse(
            f"{cell.text} is ambiguous; write {whole}{fraction} or {whole}.{fraction}0"
        )
    return "."


def _number(cell: _Cell, mark: str) -> float:
    if not cell.text:
        raise cell.refuse("the cell is empty")
    try:
        plain = re.sub(rf"[^\deE+\-{mark}]", "", cell.text).replace(mark, ".")
        value = float(plain) if _NUMBERS[mark].fullmatch(cell.text) else math.nan
    except ValueError:  # a sign or a mark alone
        value = math.nan
    if not math.isfinite(value):
        raise cell.refuse(f"{show(cell.text)} is no number; write it without a unit")
    if value < 0:
        raise cell.refuse(f"impossible sample: {cell.text} is negative")
    return value
