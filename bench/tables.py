"""A workload's figures as Markdown, and their places in docs/benchmarks.md."""

from __future__ import annotations

import json
import re
import sys
from pathlib import Path
from typing import Any

import numpy as np

Cell = list[list[float]]  # for each round, the values that stand together, as in "put / get"
Table = dict[str, dict[str, Cell]]  # by row and column
Tables = dict[str, Table]  # by title
MISSING = "not installed"  # the title of a table of absent peers
MARKED = re.compile(r"(<!-- workload (\w+): ([^\n]+) -->\n\n).*?(\n\n<!-- end -->)", re.DOTALL)


def text(cell: Cell) -> str:
    """The medians, with three digits that count."""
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
    """The other commit's tables, and the ratios of the same rounds where both have a figure."""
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
    """The page, with each marked table that the results have. The others keep their figures."""

    def table(marked: re.Match[str]) -> str:
        begin, workload, title, end = marked.groups()
        file = root / "bench" / "results" / f"{workload}.json"
        tables = json.loads(file.read_text())["tables"] if file.exists() else {}
        return begin + markdown(title, tables[title]) + end if title in tables else marked[0]

    return MARKED.sub(table, (root / "docs" / "benchmarks.md").read_text())


def write(root: Path, workload: str, results: dict[str, Any]) -> None:
    """Keeps the results, and updates the page. A table is never replaced by a smaller one."""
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
