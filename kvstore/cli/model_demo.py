"""`kvstore demo --model`: measures a real model's TTFT with and without the store."""

from __future__ import annotations

import statistics
from importlib.util import find_spec
from typing import Any, Final

import typer
from rich.console import Console
from rich.table import Table
from rich.text import Text
from typer.core import TyperCommand

from kvstore.cli.shared import EXIT_WRONG_BYTES, note, print_json, progress_bar
from kvstore.errors import InvalidArgument
from kvstore.replay.processes import NodeAddress

DEFAULT_MODEL: Final = "HuggingFaceTB/SmolLM2-135M-Instruct"
PROMPT_TOKENS: Final = 2000


class DemoCommand(TyperCommand):
    """Lets the user pass `--model` without a value. Plain typer does not allow that."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        """Fills in the default model where `--model` has no value, then parses the arguments."""
        words = [
            f"--model={DEFAULT_MODEL}" if word == "--model" and after.startswith("-") else word
            for word, after in zip(args, [*args[1:], "-"], strict=False)
        ]
        return super().parse_args(ctx, words)


def model_demo(name: str, prompt_tokens: int, node: NodeAddress | None, *, as_json: bool) -> None:
    """Asks a model the same questions with and without the store, and prints the TTFT of each.
    Raises InvalidArgument and the errors of `kvstore.connect`.
    """
    if missing := [each for each in ("torch", "transformers") if find_spec(each) is None]:
        raise InvalidArgument(
            f"--model needs {' and '.join(missing)}: pip install '.[transformers]' in a clone"
        )
    note(f"loading {name}; a model that is not on this machine is downloaded first")
    from kvstore.integrations.transformers_demo import QUESTIONS, Reader

    reader, rows = Reader(name, prompt_tokens), []
    opened = reader.cache(node.address, token=node.token) if node else reader.cache(None)
    note(f"asking {len(QUESTIONS)} questions about a text of {prompt_tokens:,} tokens, each twice")
    with opened as cache, progress_bar("answers", 2 * len(QUESTIONS)) as advance:
        for question in QUESTIONS:
            computed = reader.ask(question, None)
            advance()
            cached = reader.ask(question, cache)
            advance()
            rows.append(
                {
                    "question": question,
                    "answer": cached.text,
                    "equal": cached.tokens == computed.tokens,
                    "prompt_tokens": cache.last.prompt_tokens,
                    "cached_tokens": cache.last.cached_tokens,
                    "ttft_without_s": computed.ttft_s,
                    "ttft_with_s": cached.ttft_s,
                }
            )
    speedup, equal = _speedup(rows), all(row["equal"] for row in rows)
    if as_json:
        print_json({"model": name, "questions": rows, "speedup": speedup, "equal": equal})
    else:
        _print(name, rows, speedup)
    if not equal:
        note("kvstore: an answer from the cache differs from the computed one")
        raise typer.Exit(EXIT_WRONG_BYTES)


def _speedup(rows: list[dict[str, Any]]) -> float | None:
    """Returns the median TTFT speedup from using the store.

    A prompt is included if more than half of its tokens were cached. Returns None if none qualify.
    """
    hits = [row for row in rows if 2 * row["cached_tokens"] > row["prompt_tokens"]]
    ratios = [float(row["ttft_without_s"] / row["ttft_with_s"]) for row in hits]
    return statistics.median(ratios) if ratios else None


def _print(name: str, rows: list[dict[str, Any]], speedup: float | None) -> None:
    table = Table(title=Text(f"{name}: seconds to the first token"), show_lines=True)
    table.add_column("question and answer")
    for title in ("tokens\ncached", "without\nkvstore", "with\nkvstore", "answers"):
        table.add_column(title, justify="right")
    for row in rows:
        table.add_row(
            Text(f"{row['question']}\n{row['answer']}"),
            f"{row['cached_tokens']:,} of\n{row['prompt_tokens']:,}",
            f"{row['ttft_without_s']:.2f}",
            f"{row['ttft_with_s']:.2f}",
            "equal" if row["equal"] else "DIFFERENT",
        )
    Console().print(table)
    if speedup is None:
        print("No question found its text in the store; is the store large enough?")
    else:
        print(f"With the text in the store, the first token came {speedup:.1f} times sooner.")
