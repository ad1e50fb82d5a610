"""Defines the request type that all traces and workloads share."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

# Mooncake's traces use this block size, as do the traces that kvstore generates or records.
BLOCK_TOKENS: Final = 512


@dataclass(frozen=True, slots=True)
class Request:
    """Describes one request of a trace, with lengths in tokens."""

    timestamp_ms: int
    input_length: int
    output_length: int
    # `hash_ids` has one id per input block, full or partial. Equal ids mean equal prefixes.
    hash_ids: Sequence[int]
    block_tokens: int = BLOCK_TOKENS  # All requests of a trace have the same block size.
