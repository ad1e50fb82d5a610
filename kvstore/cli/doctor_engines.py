"""`kvstore doctor --engine`: checks that running engines answer after a hit as they do cold."""

from __future__ import annotations

from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final

from rich.console import Console
from rich.text import Text

from kvstore.cli.shared import note
from kvstore.config import parse_token
from kvstore.errors import InvalidArgument
from kvstore.qualify.engine_api import Engine
from kvstore.qualify.engine_hits import Result, check_hit

_COLOURS: Final = {"agrees": "green", "differs": "red"}


def examine_engines(urls: Sequence[str], key_file: Path | None, *, may_reset: bool) -> list[Result]:
    """Lets each engine load a prompt that the one before it computes. Raises InvalidArgument."""
    key = parse_token(key_file).decode(errors="replace")
    if not (key.isascii() and key.isprintable()):
        raise InvalidArgument(f"--api-key-file {key_file} must hold one line of ASCII text")
    with ThreadPoolExecutor(32) as threads:
        engines = list(threads.map(lambda url: Engine(url, key), urls))
    named = [engine.url for engine in engines]
    if twice := next((url for url in named if named.count(url) > 1), None):
        raise InvalidArgument(f"--engine {twice} is given twice")
    return [
        check_hit(
            engines[at - 1], reader, may_reset=may_reset, say=lambda x: note(f"checking: {x}")
        )
        for at, reader in enumerate(engines)
    ]


def print_results(results: Sequence[Result]) -> None:
    """Prints each engine's verdict, with its figures and reason below it."""
    console = Console(highlight=False, soft_wrap=True)
    for result in results:
        verdict = (result.verdict, _COLOURS.get(result.verdict, "yellow"))
        console.print(Text.assemble(f"{result.engine}: ", verdict))
        for line in _details(result):
            console.print(Text(f"  {line}"))


def _details(result: Result) -> list[str]:
    lines = []
    if result.hit_tokens is not None:
        tokens = f"{result.hit_tokens:,} of {result.prompt_tokens:,} tokens"
        lines.append(f"{tokens} hit, of a prompt that {result.writer} has computed")
    if result.ttft_hit_s is not None:
        lines.append(
            f"TTFT {result.ttft_hit_s:.3f} s with the hit, {result.ttft_cold_s:.3f} s without"
        )
    elif result.ttft_cold_s is not None:
        lines.append(f"TTFT {result.ttft_cold_s:.3f} s without a hit")
    if result.distance is not None:
        lines.append(
            f"log-probabilities are {result.distance:.2g} from a cold run's, and may be "
            f"{result.tolerance:.2g} (its noise: {result.noise:.2g}; an unrelated prompt: "
            f"{result.unrelated:.2g})"
        )
    return [*lines, result.why] if result.why else lines
