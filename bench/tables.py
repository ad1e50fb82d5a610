"""Formats benchmark results as Markdown tables, and writes them into docs/benchmarks.md."""

from __future__ import annotations

import json
import re
import sys
from pathlib import Path
from typing import Any

import numpy as np

Cell = list[list[float]]  # A cell holds one list of values per round, such as [put, get].
Table = dict[str, dict[str, Cell]]  # A table is indexed by row name, then column name.
Tables = dict[str, Table]  # Tables are keyed by title.
MISSING = "not installed"  # The table with this title lists the stores that could not be measured.
MARKED = re.compile(r"(<!-- workload (\w+): ([^\n]+) -->\n\n).*?(\n\n<!-- end -->)", re.DOTALL)


def text(cell: Cell) -> str:
    """Formats a cell's medians, with three significant digits for fractions below 100."""
    medians = np.median(cell, axis=0) if cell else ()
    whole = [each >= 100 or each == round(each) for each in medians]
    return " / ".join(
        f"{x:,.0f}" if w else f"{x:#.3g}" for x, w in zip(medians, whole, strict=True)
    )


def markdown(title: str, table: Table) -> str:
    columns = list(dict.fromkeys(column for row in table.values() for column in row))
    lines = [[title, *columns], ["---", *["---:"] * len(columns)]]
    lines += [[name, *(text(row.get(each, [])) for each in columns)] for name, row in table.items()]
    return "\n".join(
        "| " + " | ".join(x.replace("|", r"\|") for x in line) + " |" for line in lines
    )


def compared(ours: Tables, other: Tables) -> Tables:
    """Returns the other commit's tables, plus per-round ratios for the cells that both have."""
    found: Tables = {}
    for title, table in other.items():
        found[f"{title}, the other commit"] = table
        ratios = found[f"{title}, this tree ÷ the other commit"] = {}
        for name, row in table.items():
            for column, cell in row.items():
                mine = ours.get(title, {}).get(name, {}).get(column, [])
                if np.shape(mine) == np.shape(cell) and np.all(cell):
                    ratios.setdefault(name, {})[column] = np.divide(mine, cell).tolist()
    return found


def fresh(root: Path) -> str:
    """Returns docs/benchmarks.md with every marked table updated that has saved results."""

    def table(marked: re.Match[str]) -> str:
        begin, workload, title, end = marked.groups()
        file = root / "bench" / "results" / f"{workload}.json"
        tables = json.loads(file.read_text())["tables"] if file.exists() else {}
        return begin + markdown(title, tables[title]) + end if title in tables else marked[0]

    return MARKED.sub(table, (root / "docs" / "benchmarks.md").read_text())


def write(root: Path, workload: str, results: dict[str, Any]) -> None:
    """Saves the results and updates docs/benchmarks.md. Refuses to make a table smaller."""
    page, file = root / "docs" / "benchmarks.md", root / "bench" / "results" / f"{workload}.json"
    if missing := results["tables"].get(MISSING):
        sys.exit(f"nothing is written: install {' and '.join(missing)} first")
    for marked in MARKED.finditer(page.read_text()):
        if marked[2] == workload:
            rows = marked[0].count("\n|") - 2
            if len(results["tables"].get(marked[3], ())) < rows:
                sys.exit(f"nothing is written: this run lacks rows of the table {marked[3]!r}")
    file.parent.mkdir(exist_ok=True)
    file.write_text(json.dumps(results, ensure_ascii=False) + "\n")
    page.write_text(fresh(root))
    print(f"{page} is written; compare its sentences with the new figures", file=sys.stderr)
