"""Exit codes, options and output functions that several commands share.

Results go to stdout. Progress, notes and errors go to stderr.
"""

from __future__ import annotations

import json
import os
import signal
import sys
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Annotated, Any, Final

import typer
from rich.console import Console, RenderableType
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeElapsedColumn

from kvstore.config import POLICIES, parse_bytes
from kvstore.errors import InvalidArgument, KvstoreError, NotEnoughMemory
from kvstore.replay.replay import Percentiles

OUT_OF_MEMORY: Final = "memory has run out; give this process more, or a smaller input"
PIPE_COLUMNS: Final = 240
EXIT_WRONG_BYTES: Final = 1
EXIT_COULD_NOT_RUN: Final = 2
EXIT_INTERRUPTED: Final = 130


def parse_size(text: str | int) -> int:
    """Parses a size option such as "64KiB" into bytes. Raises typer.BadParameter."""
    try:
        return parse_bytes(text, "SIZE")
    except InvalidArgument as error:
        raise typer.BadParameter(str(error)) from None


Policy = Annotated[
    str,
    typer.Option(
        metavar="|".join(POLICIES),
        help="The eviction policy: lru evicts the least recently used block, 2q those that were "
        "never reused, lfu the least frequently used. adaptive learns which prompts come back.",
    ),
]
Json = Annotated[bool, typer.Option("--json", help="Print one JSON object and nothing else.")]
TokenFile = Annotated[
    Path | None,
    typer.Option(
        "--token-file",
        metavar="PATH",
        help="The token of the node that --connect names.",
        show_default="KVSTORE_TOKEN_FILE",
    ),
]
ClusterToken = Annotated[
    Path | None,
    typer.Option(
        metavar="PATH",
        envvar="KVSTORE_TOKEN_FILE",
        help="The file of the cluster's token; others may not read it.",
    ),
]

TraceArgument = Annotated[
    str | None,
    typer.Argument(metavar="TRACE", help="A trace file, or its name in the folder of --trace."),
]
TraceFolder = Annotated[
    Path | None,
    typer.Option(
        "--trace",
        metavar="PATH",
        envvar="KVSTORE_TRACES",
        help="A folder of traces, or one file. Without TRACE, its first trace is taken.",
    ),
]
Metrics = Annotated[
    str | None,
    typer.Option(metavar="HOST:PORT", help="Serve Prometheus metrics there, at /metrics."),
]
StopOnEof = Annotated[
    bool,
    typer.Option(
        "--stop-on-eof", help="Stop when stdin closes, for example when the parent process exits."
    ),
]


@contextmanager
def exits(too_large: str = "", *, as_json: bool = False) -> Iterator[None]:
    """Turns a command's errors into a message on stderr and an exit code.

    If memory runs out, the message includes the advice in `too_large`. With `as_json`, errors also
    go to stdout as JSON.
    """
    # Treat SIGTERM like Ctrl-C, so that child processes and temporary files are cleaned up.
    before = signal.signal(signal.SIGTERM, _end)
    try:
        yield
    except KeyboardInterrupt:
        note("kvstore: interrupted")
        raise typer.Exit(EXIT_INTERRUPTED) from None
    except (NotEnoughMemory, MemoryError) as error:
        # Free the traceback's local variables, so that there is enough memory to print the error.
        traceback.clear_frames(error.__traceback__)
        why = str(error) if isinstance(error, NotEnoughMemory) else OUT_OF_MEMORY
        note(f"kvstore: error: {why}" + (f"\n{too_large}" if too_large else ""))
        if as_json:
            print_json({"error": why})
        raise typer.Exit(EXIT_COULD_NOT_RUN) from None
    except KvstoreError as error:
        note(f"kvstore: error: {error}")
        if as_json:
            print_json({"error": str(error)})
        raise typer.Exit(EXIT_COULD_NOT_RUN) from None
    finally:
        signal.signal(signal.SIGTERM, before)


def _end(number: int, _frame: object) -> None:
    signal.signal(number, signal.SIG_IGN)  # A second SIGTERM must not interrupt the cleanup.
    raise SystemExit(128 + number)


def token_file_for(connect: str | None, given: Path | None) -> Path | None:
    """Returns the path given by --token-file.

    If the user passed --connect without --token-file, the path comes from KVSTORE_TOKEN_FILE.
    """
    named = os.environ.get("KVSTORE_TOKEN_FILE")
    return Path(named) if given is None and connect is not None and named else given


def counted(number: int, one: str, several: str = "") -> str:
    """Formats a count with its noun, as in "1 block" or "2 blocks". `several` overrides the default
    plural.
    """
    return f"{number:,} {one if number == 1 else several or one + 's'}"


def find_trace(trace: str | None, folder: Path | None) -> Path:
    """Resolves the TRACE argument and the --trace option to a file. Raises InvalidArgument."""
    if trace is not None:
        for path in (Path(trace), *([folder / trace] if folder else [])):
            if path.is_file():
                return path
            if path.is_dir():
                raise InvalidArgument(
                    f"{path} is a folder; name a file in it, or --trace {path} for its first trace"
                )
        where = f"here or in {folder}" if folder else "here; --trace names a folder to look in"
        raise InvalidArgument(
            f"{trace}: no such file {where}\nTo make one: kvstore trace make my.jsonl.gz"
        )
    if folder is None:
        raise InvalidArgument(
            "which trace? Name a file, or a folder of traces by --trace or KVSTORE_TRACES\n"
            "To make one: kvstore trace make my.jsonl.gz"
        )
    if not folder.is_dir():
        return folder
    found = sorted(path for path in folder.iterdir() if path.name.endswith((".jsonl", ".jsonl.gz")))
    found = found or sorted(folder.glob("*.json")) or sorted(folder.glob("*.json.gz"))
    if not found:
        raise InvalidArgument(f"{folder}: no .jsonl or .jsonl.gz in this folder")
    if len(found) > 1:
        note(f"{folder} holds {len(found)} traces; taking the first")
    return found[0]


def print_table(table: RenderableType) -> None:
    """Prints a table. Piped output uses very long lines, so that wrapping does not break grep."""
    console = Console()
    if not console.is_terminal and "COLUMNS" not in os.environ:
        console.width = PIPE_COLUMNS
    console.print(table)


@contextmanager
def progress_bar(title: str, total: int) -> Iterator[Callable[[], None]]:
    """Shows a progress bar if stderr is a terminal. Yields a function to call after each step."""
    console = Console(stderr=True)
    columns = (
        TextColumn("{task.description:<14}"),
        BarColumn(),
        MofNCompleteColumn(),
        TimeElapsedColumn(),
    )
    with Progress(*columns, console=console, disable=not console.is_terminal) as bar:
        task = bar.add_task(title, total=total)
        yield lambda: bar.advance(task)


def note(text: str) -> None:
    """Prints a message for the user to stderr, which keeps stdout free for results."""
    print(text, file=sys.stderr, flush=True)


def print_json(value: dict[str, Any]) -> None:
    """Prints a command's --json result to stdout on one line."""
    print(json.dumps(value))


def times_text(times: Percentiles) -> str:
    """Formats call latencies as "p50 / p90 / p99", in microseconds."""
    if times.count == 0:
        return "none"
    return f"{times.p50_us:,.0f} / {times.p90_us:,.0f} / {times.p99_us:,.0f}"
