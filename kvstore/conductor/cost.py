"""How long things take on an instance: prefill, a decode step, moving KV. Seconds and tokens."""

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

SPEEDS: Final = ("link_bytes_per_s", "load_bytes_per_s")  # infinite: it takes no time


@dataclass(frozen=True, slots=True, kw_only=True)
class CostModel:
    """One kind of instance with one model. Its formulas are polynomials in lengths. Raises
    InvalidArgument."""

    name: str
    source: str  # what the figures were fitted on
    accelerators: int  # of one instance
    prefill_s: float  # of any prompt, however short
    prefill_token_s: float  # per token that is computed
    prefill_pair_s: float  # per pair of a computed token with one before it, attention's part
    token_bytes: int  # of KV
    link_bytes_per_s: float  # of an instance's network, each way
    load_bytes_per_s: float  # from its DRAM to its accelerators
    step_s: float  # of decoding, however small the batch
    step_request_s: float  # per request in the batch
    step_token_s: float  # per token of their contexts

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
        """Seconds to compute a prompt whose first tokens are cached in the instance's DRAM."""
        computed = tokens - cached_tokens
        pairs = tokens * tokens - cached_tokens * cached_tokens
        load_s = cached_tokens * self.token_bytes / self.load_bytes_per_s
        return (
            self.prefill_s + self.prefill_token_s * computed + self.prefill_pair_s * pairs + load_s
        )

    def saved(self, tokens: int, cached_tokens: int) -> float:
        """Seconds of accelerators, of all together, that a cached beginning spares a prompt."""
        alone_s = self.prefill(tokens, 0) - self.prefill(tokens, cached_tokens)
        return self.accelerators * max(0.0, alone_s)

    def transfer(self, tokens: int) -> float:
        """Seconds to bring the KV of so many tokens from another instance, over a free link."""
        return tokens * self.token_bytes / self.link_bytes_per_s

    def step(self, requests: float, context_tokens: float) -> float:
        """Seconds from one token to the next of all requests in a batch."""
        return self.step_s + self.step_request_s * requests + self.step_token_s * context_tokens


def pipelined(alone_s: float, chunks: int, stages: int) -> tuple[float, float]:
    """A prefill by a group of instances, each with its share of the layers, chunk after chunk: how
    long it takes, and how long the group's first stage is busy with it."""
    share_s = alone_s / stages
    return share_s * (chunks + stages - 1) / chunks, share_s


# Prefill: five uncached lengths, 8k to 128k, of the FAST paper's Figure 14; error under .5%.
# Decode: the arXiv report's Figure 2, and the same Figure 14.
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
# The same machine under a whole serving system: each request costs a step much more there.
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
    """By its name, or the file that `kvstore conductor fit` wrote. Raises InvalidArgument."""
    if name in PRESETS:
        return PRESETS[name]
    if not name.endswith(".json") and not os.path.isfile(name):
        raise InvalidArgument(f"no cost model {name!r}; use {', '.join(PRESETS)}, or a .json file")
    try:
        return CostModel(**json.loads(read_text(Path(name))))
    except (ValueError, TypeError) as error:
        raise InvalidArgument(f"{name} is no cost model: {error}") from None
