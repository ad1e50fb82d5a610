"""A request, as every trace and workload has it."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

BLOCK_TOKENS: Final = 512  # of Mooncake's traces, and of those that kvstore makes or records


@dataclass(frozen=True, slots=True)
class Request:
    """Lengths are in tokens. `hash_ids` has an id for each block of the input, the last block
    possibly partial. An id stands for the block and everything before it, so an equal id means an
    equal prefix. All requests of a trace have the same `block_tokens`.
    """

    timestamp_ms: int
    input_length: int
    output_length: int
    hash_ids: Sequence[int]
    block_tokens: int = BLOCK_TOKENS
