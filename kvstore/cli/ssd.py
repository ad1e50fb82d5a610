"""`kvstore ssd`: inspects the folders of an SSD tier."""

from __future__ import annotations

from collections import Counter
from pathlib import Path
from typing import Annotated, Any, Final

import typer
from rich.console import Console
from rich.table import Table

from kvstore import _core
from kvstore.cli.shared import Json, counted, exits, print_json
from kvstore.config import size_text
from kvstore.errors import InvalidArgument
from kvstore.journal import read_journal

SPACES_SHOWN: Final = 20

ssd_app = typer.Typer(help="Inspect the SSD tier.", no_args_is_help=True, rich_markup_mode=None)


@ssd_app.callback()
def ssd() -> None:
    """Inspect the SSD tier."""


@ssd_app.command()
def inspect(
    folder: Annotated[Path, typer.Argument(metavar="FOLDER", help="A node's --ssd folder.")],
    as_json: Json = False,
) -> None:
    """Show the contents of one disk according to its journal. This also works while the node runs,
    but the newest blocks may not be in the journal yet.
    """
    with exits():
        if not (folder / "journal").is_dir():
            raise InvalidArgument(f"{folder} has no journal; name an --ssd of a node")
        found = _count(read_journal(folder))
    if as_json:
        print_json(found)
        return
    shown = Table("namespace", "blocks", "payload")
    for space in found["namespaces"][:SPACES_SHOWN]:
        shown.add_row(space["namespace"][:16], f"{space['blocks']:,}", size_text(space["bytes"]))
    console = Console()
    console.print(shown)
    size = size_text(found["bytes"])
    console.print(
        f"{counted(found['blocks'], 'block')}, {size} in {counted(found['regions'], 'region')}"
    )
    if found["damaged_regions"]:
        console.print(
            f"{found['damaged_regions']} regions' tables are damaged: their blocks are lost"
        )


def _count(journal: dict[bytes, bytes]) -> dict[str, Any]:
    """Returns how many blocks of each namespace could be restored from this SSD journal."""
    blocks: Counter[str] = Counter()
    payload: Counter[str] = Counter()
    found_of_split: Counter[int] = Counter()
    versions = {key[1:]: int(value, 16) for key, value in journal.items() if key[:1] == b"v"}
    tables = {key: _core.read_region(value) for key, value in journal.items() if key[:1] == b"r"}
    for key, table in tables.items():
        generation, lines = table or (0, [])
        for position, _, _, namespace, version, length, _, split, whole in lines:
            removed = journal.get(b"x" + key[1:] + position.to_bytes(4, "big"), b"0")
            if int(removed, 16) == generation or version < versions.get(namespace, 1):
                continue
            found_of_split[split] += length
            if not split or found_of_split[split] == whole:
                blocks[namespace.hex()] += 1
                payload[namespace.hex()] += whole if split else length
    return {
        "regions": len(tables),
        "damaged_regions": sum(table is None for table in tables.values()),
        "blocks": blocks.total(),
        "bytes": payload.total(),
        "namespaces": [
            {"namespace": name, "blocks": count, "bytes": payload[name]}
            for name, count in blocks.most_common()
        ],
    }
