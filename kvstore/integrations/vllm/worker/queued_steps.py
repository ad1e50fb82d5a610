"""Decides which loads can start without waiting for the steps that are queued on the GPU.

If a connector sets `has_unordered_loads`, vLLM 0.36 does not reuse a page until all steps that
write it have finished, including the drafter's. It ensures this with `Scheduler.defer_block_free`
and `requires_step_completion`. Earlier releases do not wait for the drafter.

That guarantee covers only a page's previous owner, which leaves this race:

1. vLLM assigns a page to a request, and queues a step that zeroes it or copies into it.
2. A load fills the page without waiting for the queued step.
3. The step runs and overwrites the loaded KV.

A load into such a page therefore waits, as does any load just after vLLM wakes from sleep. The
class is not thread-safe.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Collection


class QueuedSteps:
    """Tracks which pages may still be overwritten by engine steps that are queued on the GPU.

    Before KV is loaded into such a page, those steps must finish. `depth` is the maximum number of
    queued steps. As a special case, a depth of 0 treats every page as unsafe.
    """

    def __init__(self, depth: int) -> None:
        # Each entry holds the pages that one queued step initialises, or None for "any page".
        self._prepared = deque[set[int] | None]([None], maxlen=depth)
        self._last_computes = False

    def add(self, prepared: Collection[int] | None, *, computes: bool) -> None:
        """Records a new engine step and the pages that it initialises."""
        # vLLM does not wait for a step that has no tokens, so treat it as part of the next step.
        if self._last_computes:
            self._prepared.append(set())
        self._last_computes = computes
        if self._prepared and (known := self._prepared[-1]) is not None:
            self._prepared[-1] = None if prepared is None else known.union(prepared)

    def leave_alone(self, pages: Collection[int]) -> bool:
        """Returns True if the steps queued on the GPU are certain not to write to `pages`."""
        return bool(self._prepared) and all(
            each is not None and each.isdisjoint(pages) for each in self._prepared
        )
