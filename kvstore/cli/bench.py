"""`kvstore bench transfer`: parses the options and prints the results table."""

from __future__ import annotations

from typing import Annotated

import typer
from rich.console import Console
from rich.table import Table
from rich.text import Text

from kvstore.cli.address import ConnectOrOwn
from kvstore.cli.shared import (
    EXIT_WRONG_BYTES,
    Json,
    TokenFile,
    exits,
    note,
    parse_size,
    print_json,
    progress_bar,
    times_text,
    token_file_for,
)
from kvstore.config import size_text
from kvstore.replay.bench import BenchOptions, BenchReport, TransferFigures, measure

TOO_LARGE = "Try a smaller --total: the run needs up to four times that much memory."

BlockBytes = Annotated[
    int,
    typer.Option(
        parser=parse_size, metavar="SIZE", show_default="1MiB", help="The size of a block."
    ),
]
Total = Annotated[
    int,
    typer.Option(
        parser=parse_size,
        metavar="SIZE",
        show_default="256MiB",
        help="Bytes per round; should exceed the CPU's caches. Memory use is up to 4 times this.",
    ),
]

bench_app = typer.Typer(no_args_is_help=True, rich_markup_mode=None)


@bench_app.callback()
def bench() -> None:
    """Measure a store's speed and compare it with the host's own limits."""


@bench_app.command(name="transfer", short_help="Put and get throughput over each transport.")
def bench_transfer(
    transport: Annotated[
        str, typer.Option(metavar="local|shm|tcp|ucx|all", help="The transport to measure.")
    ] = "all",
    operation: Annotated[
        str, typer.Option("--op", metavar="put|get|both", help="The operation to show.")
    ] = "both",
    block_bytes: BlockBytes = 1 << 20,
    batch: Annotated[int, typer.Option(min=1, metavar="N", help="Blocks in one call.")] = 32,
    threads: Annotated[
        int, typer.Option(min=1, metavar="N", help="Threads that call at once.")
    ] = 1,
    total: Total = 256 << 20,
    rounds: Annotated[
        int, typer.Option(min=1, metavar="N", help="Rounds, of which the medians are shown.")
    ] = 5,
    connect: ConnectOrOwn = None,
    token_file: TokenFile = None,
    as_json: Json = False,
) -> None:
    """Measure put and get throughput: within this process (local), and to a node in another process
    over shared memory (shm), TCP, and UCX if installed. Without --connect, a temporary node is
    started. Every byte read is verified.

    \b
    Examples:
      kvstore bench transfer
      kvstore bench transfer --transport shm --block-bytes 64KiB --batch 64
      kvstore bench transfer --transport tcp --threads 4 --op get
      kvstore bench transfer --total 1GiB --rounds 9 --json
      kvstore bench transfer --connect 10.0.0.5:7400 --token-file token

    The same run measures two baselines: a single-threaded memcpy of the same blocks, and a bare TCP
    stream over loopback. On shared machines the ratios to these vary less than the speeds. The exit
    code is 1 if wrong bytes were read, and 2 if the benchmark could not run.
    """
    with exits(TOO_LARGE):
        options = BenchOptions(
            transport=transport,
            operation=operation,
            block_bytes=block_bytes,
            batch=batch,
            threads=threads,
            total_bytes=total,
            rounds=rounds,
            connect=connect,
            token_file=token_file_for(connect, token_file),
        )
        note(
            f"{options.blocks:,} blocks of {size_text(block_bytes)}, "
            f"{size_text(options.memory_bytes)} of memory in all"
        )
        with progress_bar("bench", (rounds + 1) * len(options.transports)) as advance:
            report = measure(options, progress=advance)
        if as_json:
            print_json(report.as_dict())
        else:
            _print_report(report)
        if not report.ok:
            note(f"kvstore: WRONG BYTES in {report.wrong_blocks:,} blocks that came back")
            raise typer.Exit(EXIT_WRONG_BYTES)


def _print_report(report: BenchReport) -> None:
    title = f"blocks of {size_text(report.block_bytes)}, {report.batch:,} a call"
    if report.threads > 1:
        title += f", {report.threads} threads"
    table = Table(title=Text(title), title_justify="left")
    table.add_column("")
    for name in ("GB/s", "ratio", "call, us", "CPU s/GB", "node's"):
        table.add_column(name, justify="right")
    for figures in report.figures:
        table.add_row(*_row(figures))
    Console().print(table)
    print(
        f"ratio: of memcpy by one thread, {report.memcpy_gb_per_s:.2f} GB/s here; for tcp and\n"
        f"ucx of a bare stream over loopback, {report.loopback_gb_per_s:.2f} GB/s here. Medians of "
        f"{report.rounds} rounds;\ncalls: p50 / p90 / p99. "
        f"{size_text(report.verified_bytes)} came back and were checked."
    )


def _row(figures: TransferFigures) -> tuple[str, ...]:
    node = figures.node_cpu_s_per_gb
    return (
        f"{figures.transport} {figures.operation}",
        f"{figures.gb_per_s:.2f}",
        f"{figures.ratio:.2f}",
        times_text(figures.call),
        f"{figures.client_cpu_s_per_gb:.2f}",
        "" if node is None else f"{node:.2f}",
    )
