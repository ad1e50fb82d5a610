"""Generates synthetic traces from a seed, summarises traces, and writes them to files.

Files use the JSONL format of Mooncake's public traces. Each line has `timestamp` (ms from the
start), `input_length`, `output_length` and `hash_ids`, as in `Request`. Equal seeds give equal
traces, as long as numpy's random streams do not change.
"""

from __future__ import annotations

import bisect
import gzip
import json
import os
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, fields
from pathlib import Path
from typing import Any, Final

import numpy as np

from kvstore.config import show
from kvstore.errors import InvalidArgument
from kvstore.replay.request import BLOCK_TOKENS as BLOCK_TOKENS
from kvstore.replay.request import Request as Request
from kvstore.replay.trace.chains import count_distinct
from kvstore.replay.trace.reader import TraceOptions, load_trace

REQUESTS_MAX: Final = 100_000_000


@dataclass(frozen=True, slots=True)
class TraceSummary:
    """Holds the statistics of a trace that can be computed without replaying it."""

    requests: int
    blocks: int
    distinct_blocks: int
    chain_blocks_max: int
    input_tokens: int
    output_tokens: int
    duration_ms: int

    @property
    def hit_ratio_max(self) -> float:
        """Returns the block hit ratio that a cache of unlimited size would achieve."""
        return 1.0 - self.distinct_blocks / self.blocks if self.blocks else 0.0


def summarize(requests: Sequence[Request]) -> TraceSummary:
    """Computes a trace's statistics. Raises InvalidArgument if the trace is empty."""
    if not requests:
        raise InvalidArgument("a trace needs at least one request")
    return TraceSummary(
        requests=len(requests),
        blocks=sum(len(request.hash_ids) for request in requests),
        distinct_blocks=count_distinct([request.hash_ids for request in requests]),
        chain_blocks_max=max(len(request.hash_ids) for request in requests),
        input_tokens=sum(request.input_length for request in requests),
        output_tokens=sum(request.output_length for request in requests),
        duration_ms=requests[-1].timestamp_ms - requests[0].timestamp_ms,
    )


def read_trace(path: str | os.PathLike[str]) -> Iterator[Request]:
    """Yields the requests of a trace file, for the cluster simulator.

    The simulator needs 512-token blocks. Raises InvalidArgument if the file has another block size
    or is invalid.
    """
    yield from load_trace(path, TraceOptions(block_tokens=BLOCK_TOKENS)).requests


def write_trace(path: str | os.PathLike[str], requests: Iterable[Request]) -> int:
    """Writes requests to a JSONL file atomically, and returns the number of rows.

    A name ending in `.gz` selects gzip. Raises InvalidArgument if the file cannot be written.
    """
    target = Path(path)
    rows = 0
    try:
        # Writing the trace replaces `target`, so refuse a folder, a device or a pipe.
        if not target.name or (target.exists() and not target.is_file()):
            raise InvalidArgument(f"{target}: not a regular file; name a file to write")
        part = target.with_name(target.name + ".part")
    except OSError as error:
        raise InvalidArgument(f"{target}: {error.strerror or error}") from error
    try:
        with open(part, "wb") as raw:
            compressed = target.suffix == ".gz"
            # Omit the name and time from the gzip header, so that the output is reproducible.
            out: Any = gzip.GzipFile("", "wb", fileobj=raw, mtime=0) if compressed else raw
            with out:
                for request in requests:
                    row = {
                        "timestamp": request.timestamp_ms,
                        "input_length": request.input_length,
                        "output_length": request.output_length,
                        "hash_ids": list(request.hash_ids),
                    }
                    if request.block_tokens != BLOCK_TOKENS:
                        row["block_size"] = request.block_tokens
                    out.write(json.dumps(row).encode() + b"\n")
                    rows += 1
        os.replace(part, target)
    except OSError as error:
        raise InvalidArgument(f"{target}: {error.strerror or error}") from error
    finally:
        with suppress(OSError):  # The temporary file may have been renamed, or never created.
            part.unlink()
    return rows


@dataclass(frozen=True, slots=True, kw_only=True)
class Workload:
    """Holds the parameters of a synthetic trace, with lengths in tokens.

    With the defaults, an unlimited cache has a block hit ratio of about 0.58. A cache that holds
    20% of the trace's blocks reaches about 0.37.
    """

    rate_per_s: float = 4.0  # `rate_per_s` is the mean request rate of chats plus tool calls.
    # `tool_share` is the fraction of requests that are tool calls (0.54 in Mooncake's agent trace).
    tool_share: float = 0.2
    # `tools` is the number of distinct tools. Their popularity follows Zipf's law.
    tools: int = 6
    # All calls to one tool share a prefix of 5 to 12 blocks, as in the Mooncake paper's workload.
    tool_prompt_tokens: tuple[int, int] = (2_560, 6_144)
    # `tool_own_tokens` is the mean length of the unshared part of a tool call's prompt.
    tool_own_tokens: int = 900
    tool_output_tokens: tuple[int, int] = (3, 50)
    system_prompts: int = 3  # `system_prompts` is the number of distinct system prompts.
    # Only full blocks are shared, so a system prompt shorter than one block gets no cache hits.
    system_prompt_tokens: tuple[int, int] = (400, 1_800)
    # `open_chats` is the number of concurrent chats. More chats mean longer gaps between turns.
    open_chats: int = 120
    # `first_tokens` is the mean length of a chat's first question, including attached documents.
    first_tokens: int = 4_500
    turn_tokens: int = 1_200  # `turn_tokens` is the mean length of a follow-up question.
    # `output_tokens` is the mean length of a chat answer, which becomes part of the next prompt.
    output_tokens: int = 350
    turns: float = 4.0  # `turns` is the mean number of requests per chat.
    input_tokens_max: int = 32_768  # A chat ends when its history reaches this length.

    def __post_init__(self) -> None:
        for each in fields(self):
            value = getattr(self, each.name)
            if each.type == "int" and value < 1:
                raise InvalidArgument(f"{each.name} must be at least 1, not {value}")
            if each.type == "tuple[int, int]" and not 1 <= value[0] <= value[1]:
                low, high = value
                raise InvalidArgument(f"{each.name} must be 1 <= low <= high, not {low}, {high}")
        if not 1e-6 <= self.rate_per_s <= 1e9:
            raise InvalidArgument(f"rate_per_s must be within 1e-6..1e9, not {self.rate_per_s}")
        if not 0.0 <= self.tool_share <= 1.0:
            raise InvalidArgument(f"tool_share must be within 0..1, not {self.tool_share}")
        if not self.turns >= 1.0:
            raise InvalidArgument(f"turns must be at least 1, not {self.turns}")
        longest_prompt = max(self.tool_prompt_tokens[1], self.system_prompt_tokens[1])
        if longest_prompt >= self.input_tokens_max:
            raise InvalidArgument(
                f"input_tokens_max of {self.input_tokens_max} leaves no room after a shared "
                f"prompt of {longest_prompt}"
            )


@dataclass(slots=True)
class _Prompt:
    """Holds a synthetic prompt's current length, and the ids of its full blocks."""

    tokens: int
    full_ids: list[int] = field(default_factory=list)


class _Generator:
    """Generates synthetic requests one at a time.

    Do not reorder the calls to `self.random`, or the same seed will give a different trace.
    """

    def __init__(self, seed: int, workload: Workload) -> None:
        self.random = np.random.Generator(np.random.PCG64(seed))
        self.shape = workload
        self.next_id = 0
        self.tools = self._shared_prompts(workload.tools, workload.tool_prompt_tokens)
        self.systems = self._shared_prompts(workload.system_prompts, workload.system_prompt_tokens)
        self.chats: list[_Prompt] = []  # This list holds the chats that have more turns to come.

    def request(self, timestamp_ms: int) -> Request:
        if self.random.random() < self.shape.tool_share:
            return self._tool_call(timestamp_ms)
        if len(self.chats) < self.shape.open_chats:
            return self._chat(timestamp_ms, self._new_chat(), self.shape.first_tokens)
        chat = self.chats.pop(int(self.random.integers(len(self.chats))))
        return self._chat(timestamp_ms, chat, self.shape.turn_tokens)

    def _tool_call(self, timestamp_ms: int) -> Request:
        tool = self.tools[self._draw_zipf(len(self.tools))]
        own = min(
            self._length(self.shape.tool_own_tokens), self.shape.input_tokens_max - tool.tokens
        )
        call = _Prompt(tool.tokens, self._shared_ids(tool))
        call.tokens += own
        low, high = self.shape.tool_output_tokens
        output = int(self.random.integers(low, high, endpoint=True))
        return Request(timestamp_ms, call.tokens, output, self._ids(call))

    def _chat(self, timestamp_ms: int, chat: _Prompt, question_mean: int) -> Request:
        room = self.shape.input_tokens_max - chat.tokens
        question = min(self._length(question_mean), room)
        output = self._length(self.shape.output_tokens)
        chat.tokens += question
        request = Request(timestamp_ms, chat.tokens, output, self._ids(chat))
        chat.tokens += output
        goes_on = self.random.random() >= 1.0 / self.shape.turns
        if goes_on and chat.tokens < self.shape.input_tokens_max:
            self.chats.append(chat)
        return request

    def _new_chat(self) -> _Prompt:
        system = self.systems[self._draw_zipf(len(self.systems))]
        return _Prompt(system.tokens, self._shared_ids(system))

    def _shared_prompts(self, count: int, tokens: tuple[int, int]) -> list[_Prompt]:
        low, high = tokens
        lengths = self.random.integers(low, high, size=count, endpoint=True)
        return [_Prompt(int(length)) for length in lengths]

    def _shared_ids(self, prompt: _Prompt) -> list[int]:
        """Returns the ids of the prompt's full blocks, as a copy that the caller may extend."""
        self._assign_block_ids(prompt)
        return list(prompt.full_ids)

    def _ids(self, prompt: _Prompt) -> tuple[int, ...]:
        self._assign_block_ids(prompt)
        if prompt.tokens % BLOCK_TOKENS == 0:
            return tuple(prompt.full_ids)
        # A partial block is never shared, so it gets a unique id.
        return (*prompt.full_ids, self._take_id())

    def _assign_block_ids(self, prompt: _Prompt) -> None:
        while len(prompt.full_ids) < prompt.tokens // BLOCK_TOKENS:
            prompt.full_ids.append(self._take_id())

    def _take_id(self) -> int:
        taken = self.next_id
        self.next_id += 1
        return taken

    def _draw_zipf(self, count: int) -> int:
        weights = np.cumsum(1.0 / np.arange(1, count + 1))
        return bisect.bisect(
            weights.tolist(), float(self.random.random() * weights[-1]), hi=count - 1
        )

    def _length(self, mean: int) -> int:
        """Draws a positive log-normal length, because real request lengths have a long tail."""
        return max(1, round(float(self.random.lognormal(np.log(mean) - 0.5, 1.0))))


def make_trace(seed: int, requests: int, workload: Workload | None = None) -> list[Request]:
    """Generates a trace of chats and tool calls, with Poisson arrivals.

    The result is deterministic. Raises InvalidArgument for an invalid seed or request count.
    """
    if not 1 <= requests <= REQUESTS_MAX:
        raise InvalidArgument(f"a trace has 1 to {REQUESTS_MAX:,} requests, not {show(requests)}")
    if seed < 0:
        raise InvalidArgument(f"a seed is a whole number >= 0, not {seed}")
    shape = workload or Workload()
    generator = _Generator(seed, shape)
    gaps_ms = generator.random.exponential(1000.0 / shape.rate_per_s, size=requests)
    arrivals_ms = np.floor(np.cumsum(gaps_ms) - gaps_ms[0]).astype(np.int64)
    return [generator.request(int(arrival)) for arrival in arrivals_ms]
