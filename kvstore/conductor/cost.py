"""Cost models predict the seconds that a prefill, a decode step or a KV transfer takes."""

from __future__ import annotations

import json
import math
import os
from dataclasses import dataclass, fields, replace
from pathlib import Path
from typing import Final

from kvstore.config import show
from kvstore.errors import InvalidArgument
from kvstore.text import read_text

# These CostModel fields are bandwidths. Unlike the other fields, they may be infinite but not 0.
SPEEDS: Final = ("link_bytes_per_s", "load_bytes_per_s")


@dataclass(frozen=True, slots=True, kw_only=True)
class CostModel:
    """Predicts the latencies of one model on one kind of instance, as polynomials in token counts.

    The constructor raises InvalidArgument for an invalid field.
    """

    name: str
    source: str  # `source` says which measurements the coefficients were fitted to.
    accelerators: int  # `accelerators` is the number of GPUs per instance.
    prefill_s: float  # `prefill_s` is the fixed overhead of a prefill.
    prefill_token_s: float  # `prefill_token_s` is the prefill time per uncached token.
    # Attention adds `prefill_pair_s * (tokens**2 - cached_tokens**2)` seconds to a prefill.
    prefill_pair_s: float
    token_bytes: int  # `token_bytes` is the size of one token's KV.
    # `link_bytes_per_s` is an instance's network bandwidth in each direction.
    link_bytes_per_s: float
    # `load_bytes_per_s` is the speed at which an instance loads KV from DRAM into its GPUs.
    load_bytes_per_s: float
    step_s: float  # `step_s` is the fixed overhead of a decode step.
    # Each request in the batch adds `step_request_s` seconds to a decode step.
    step_request_s: float
    # Each context token in the batch adds `step_token_s` seconds to a decode step.
    step_token_s: float

    def __post_init__(self) -> None:
        for each in fields(self):
            value = getattr(self, each.name)
            if each.type == "str":
                usable = isinstance(value, str)
            else:
                speed = each.name in SPEEDS
                usable = type(value) in (int, float) and 0 <= value <= math.inf
                usable = usable and value != (0 if speed else math.inf)
            if not usable:
                raise InvalidArgument(f"{each.name}={show(value)} in a cost model")

    def prefill(self, tokens: int, cached_tokens: int) -> float:
        """Returns the seconds to prefill a prompt whose first `cached_tokens` are in local DRAM."""
        computed = tokens - cached_tokens
        pairs = tokens * tokens - cached_tokens * cached_tokens
        load_s = cached_tokens * self.token_bytes / self.load_bytes_per_s
        return (
            self.prefill_s + self.prefill_token_s * computed + self.prefill_pair_s * pairs + load_s
        )

    def saved(self, tokens: int, cached_tokens: int) -> float:
        """Returns the GPU-seconds that a cached prefix saves, summed over the instance's GPUs."""
        alone_s = self.prefill(tokens, 0) - self.prefill(tokens, cached_tokens)
        return self.accelerators * max(0.0, alone_s)

    def transfer(self, tokens: int) -> float:
        """Returns how long it takes to send KV to another instance over an idle network link."""
        return tokens * self.token_bytes / self.link_bytes_per_s

    def step(self, requests: float, context_tokens: float) -> float:
        """Returns how long a decode step takes. `context_tokens` is summed over the batch."""
        return self.step_s + self.step_request_s * requests + self.step_token_s * context_tokens


def pipelined(alone_s: float, chunks: int, stages: int) -> tuple[float, float]:
    """Returns two times for a chunked, pipeline-parallel prefill: its total latency, and how long
    it occupies the first pipeline stage.

    `alone_s` is the time that the same prefill would take on a single instance.
    """
    share_s = alone_s / stages
    return share_s * (chunks + stages - 1) / chunks, share_s


# Prefill times match Figure 14 of Mooncake's FAST paper within 0.5%, from 8k to 128k tokens.
# Decode times come from Figure 2 of Mooncake's arXiv report and Figure 14 of its FAST paper.
A800_LLAMA_70B: Final = CostModel(
    name="a800-llama-70b",
    source="Mooncake, FAST 2025, Figure 14 (uncached); arXiv:2407.00079, Figure 2",
    accelerators=8,
    prefill_s=0.0498,
    prefill_token_s=1.1019e-4,
    prefill_pair_s=7.6145e-10,
    token_bytes=327_680,
    link_bytes_per_s=87e9,
    load_bytes_per_s=128e9,
    step_s=0.0262,
    step_request_s=0.15e-3,
    step_token_s=36e-9,
)
# This preset takes its decode times from end-to-end serving, where large batches are much slower.
A800_LLAMA_70B_SERVED: Final = replace(
    A800_LLAMA_70B,
    name="a800-llama-70b-served",
    source="as a800-llama-70b; decode: median times between tokens in FAST 2025, Figures 1, 6, 7",
    step_s=0.0228,
    step_request_s=4.2e-3,
    step_token_s=0.0,
)
PRESETS: Final = {model.name: model for model in (A800_LLAMA_70B, A800_LLAMA_70B_SERVED)}


def preset(name: str) -> CostModel:
    """Returns a built-in cost model by name, or loads a file from `kvstore conductor fit`.

    Raises InvalidArgument for an unknown name or an invalid file.
    """
    if name in PRESETS:
        return PRESETS[name]
    if not name.endswith(".json") and not os.path.isfile(name):
        raise InvalidArgument(f"no cost model {name!r}; use {', '.join(PRESETS)}, or a .json file")
    try:
        return CostModel(**json.loads(read_text(Path(name))))
    except (ValueError, TypeError) as error:
        raise InvalidArgument(f"{name} is not a valid cost model: {error}") from None
