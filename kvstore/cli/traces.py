"""Flags and functions that are shared by the commands that read a trace."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import Annotated

import typer

from kvstore.cli.shared import note, progress_bar
from kvstore.errors import InvalidArgument
from kvstore.replay.model_files import ModelFiles
from kvstore.replay.trace.reader import Trace, TraceOptions, load_trace
from kvstore.replay.trace.rows import PROGRESS_STEPS
from kvstore.replay.trace.times import UNIT_MS

BlockTokens = Annotated[
    int | None,
    typer.Option(
        metavar="N",
        help="The tokens of a block of the trace.",
        show_default="the file's own, and 16 for a log of requests",
    ),
]
TimeUnit = Annotated[
    str | None,
    typer.Option(
        metavar="|".join(UNIT_MS),
        help="The unit of the trace's times and delays.",
        show_default="the file's own",
    ),
]
Rate = Annotated[
    float | None,
    typer.Option(
        metavar="N", help="For a trace without times: the requests or sessions that begin a second."
    ),
]
TokenizerModel = Annotated[
    str | None,
    typer.Option(
        "--model",
        metavar="NAME",
        help="For a log of prompts: the model whose tokenizer reads them, as a folder or a name on "
        "the hub.",
        show_default="an estimate",
    ),
]


def open_trace(
    path: Path, block_tokens: int | None, unit: str | None, rate: float | None, model: str | None
) -> Trace:
    """Reads a trace file while showing a progress bar. Raises InvalidArgument."""
    files = None if model is None else ModelFiles(model)
    options = TraceOptions(block_tokens=block_tokens, time_unit=unit, rate=rate, model=files)
    with progress_bar("reading, %", PROGRESS_STEPS) as advance, suppress(MemoryError):
        return load_trace(path, options, advance, compact=True)
    # Memory has run out. The partly read trace is freed by now, so there is room to report that.
    raise InvalidArgument(
        f"{path}: memory has run out while reading it; give this process more, or a part of it"
    )


def note_found(path: Path, trace: Trace) -> None:
    """Prints a trace's detected format and any parsing warnings to stderr."""
    note(f"{path}: {trace.found}")
    for words in trace.warnings:
        note(f"warning: {words}")
