"""Speeds up the replay of a large trace by sampling its blocks and shrinking the cache to match.

Sampling matters because `kvstore plan` runs about twenty replays, which together cost 6 µs per
block id.
"""

from __future__ import annotations

from array import array
from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from kvstore.replay.workload import Request
from kvstore.sim.cache import hit_blocks

WHOLE_IDS_MAX: Final = 2_000_000
# The sample keeps at least 128 blocks of an average prompt. This holds rounding errors under 1%.
PROMPT_BLOCKS_MIN: Final = 128


class Sample:
    """A thinned-out copy of a trace. For example, if `step` is 4, it keeps every fourth block.

    REQUIRES: Block ids are consecutive, in order of first use. `load_trace` ensures this.
    """

    def __init__(self, trace: Sequence[Request]) -> None:
        ids = sum(len(request.hash_ids) for request in trace)
        step = max(1, ids // len(trace) // PROMPT_BLOCKS_MIN) if ids > WHOLE_IDS_MAX else 1
        self.trace, self.step, self._sampled = trace, step, trace
        if step > 1:
            self._sampled = [
                replace(each, hash_ids=array("q", [of for of in each.hash_ids if not of % step]))
                for each in trace
            ]
            self._unlimited = hit_blocks(trace, "lru", 0), hit_blocks(self._sampled, "lru", 0)

    def hit_blocks(self, policy: str, capacity_blocks: int, ssd_share: float) -> list[int]:
        """Replays the sampled trace, and estimates how many blocks each request finds cached."""
        capacity = max(1, round(capacity_blocks / self.step))
        hits = hit_blocks(self._sampled, policy, capacity, ssd_share=ssd_share)
        if self.step == 1:
            return hits
        # Scale the sample's hits up. An unlimited cache gives each request's scale factor.
        rows = zip(hits, *self._unlimited, strict=True)
        return [most * kept // sampled if sampled else most for kept, most, sampled in rows]
