"""Decides whether the KV that an engine computes for a request may be saved.

vLLM's own caches can hold KV of earlier weights, and so can other connectors. KV that is computed
on top of such a hit is wrong too. The connector and the tier apply one rule:

1. Each time that vLLM gives a request pages to compute in, the request asks for a *permit*.
2. It gets none if it builds on KV that vLLM supplied while vLLM's caches are in doubt.
3. A change of weights ends all permits, and puts the caches in doubt until they are seen empty.

Only the scheduler's thread may use this module.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from kvstore.integrations.vllm.identity.versions import WeightVersion

NO_PERMIT: Final = 0


class Trust:
    """Tracks an engine's weights and caches, and gives out the permits to save.

    `on_new_weights` is called whenever the keys' salt has changed.
    """

    def __init__(self, run: str, *, fixed: bool, on_new_weights: Callable[[], None]) -> None:
        self.weights = WeightVersion(run, fixed=fixed, on_change=self._on_change)
        self.model_config: Any = None  # It identifies the engine, since a process may run several.
        self.alone = True  # If true, no other connector or tier supplies KV to the engine.
        self._on_new_weights = on_new_weights
        self._in_doubt = False
        self._permit = NO_PERMIT + 1

    def _on_change(self) -> None:
        self.revoke()
        self._on_new_weights()

    def doubt(self) -> None:
        """Records that vLLM's own caches get wrong KV. Requests that have started are unharmed."""
        self._in_doubt = True

    def revoke(self) -> None:
        """Records that any request may use wrong KV, and ends all permits."""
        self.doubt()
        self._permit += 1

    def review(self, caches_are_empty: Callable[[], bool]) -> None:
        """Ends the doubt if vLLM holds no KV at all. Call it before vLLM allocates pages."""
        if self._in_doubt and caches_are_empty():
            self._in_doubt = False

    def permit(self, request: Any, *, inherits: bool) -> int:
        """Returns the permit of a request that starts to compute, or NO_PERMIT.

        `inherits` says whether it may build on KV from vLLM's caches or from other connectors.
        """
        # Other connectors and tiers do not notice new weights, and keep their KV after a reset.
        doubted = self._in_doubt or (bool(self.weights.salt) and not self.alone)
        if self.rejects_media(request) or (inherits and doubted):
            return NO_PERMIT
        return self._permit

    def rejects_media(self, request: Any) -> bool:
        """Returns whether the request may get encoder outputs of earlier weights. If so, its KV
        will spoil vLLM's caches too.
        """
        if rejected := bool(request.mm_features) and not self.weights.use_encoder():
            self.doubt()
        return rejected

    def allows(self, permit: int) -> bool:
        """Returns whether a request with this permit may still save its KV."""
        return permit == self._permit
