"""Which loads need not wait for the steps that are queued on the GPU.

vLLM 0.36 promises a connector with `has_unordered_loads` that it reuses no page before the steps
that write it have ended, the drafter included (`KVConnectorBase_V1.has_unordered_loads`). It keeps
that by `Scheduler.defer_block_free`, and by `requires_step_completion`, which holds a step's output
back for the drafter. Earlier releases do not wait for their drafter.

The promise is about a page's last owner. vLLM may still zero a page for its next owner, or copy
another into it, and it may write any page when it wakes. A load into such a page waits. One thread.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Collection


class QueuedSteps:
    """`depth` is the most steps that vLLM has under way, or 0 if it promises nothing."""

    def __init__(self, depth: int) -> None:
        # Each step that may be queued has the pages that it prepares; None stands for any page.
        self._prepared = deque[set[int] | None]([None], maxlen=depth)
        self._last_computes = False

    def add(self, prepared: Collection[int] | None, *, computes: bool) -> None:
        """No output waits for a step that computes nothing, so it counts as a part of the next."""
        if self._last_computes:
            self._prepared.append(set())
        self._last_computes = computes
        if self._prepared and (known := self._prepared[-1]) is not None:
            self._prepared[-1] = None if prepared is None else known.union(prepared)

    def leave_alone(self, pages: Collection[int]) -> bool:
        """Whether none of them touches these pages, which vLLM has given to a load."""
        return bool(self._prepared) and all(
            each is not None and each.isdisjoint(pages) for each in self._prepared
        )
