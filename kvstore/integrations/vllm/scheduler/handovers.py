"""Lets a decode engine wait for a prefill engine's KV, and a prefill engine announce its own.

handover_params.py describes the protocol. Only the scheduler's thread may use this module.
"""

from __future__ import annotations

import time
from collections import Counter
from typing import Any, Final

from vllm.logger import init_logger

from kvstore.integrations.connection import Throttle
from kvstore.integrations.vllm.identity.trust import Trust
from kvstore.integrations.vllm.link import Link
from kvstore.integrations.vllm.options import Options
from kvstore.integrations.vllm.scheduler import hits
from kvstore.integrations.vllm.scheduler.handover_params import announcement
from kvstore.integrations.vllm.scheduler.lookups import Lookups
from kvstore.integrations.vllm.scheduler.tracked import Tracked

_log = init_logger("vllm.kvstore")
# While a decode engine waits for KV, it polls the store at an interval within this range.
_POLL_RANGE_S: Final = (0.002, 0.05)
_NO_ADAPTER: Final = "its LoRA adapter has changed, or cannot be read"


class Handovers:
    """Handles both ends of the handovers of one engine."""

    def __init__(
        self,
        vllm_config: Any,
        options: Options,
        link: Link,
        rules: hits.Rules,
        lookups: Lookups,
        trust: Trust,
    ) -> None:
        self._engine = str(vllm_config.kv_transfer_config.engine_id)
        self._options, self._link, self._rules = options, link, rules
        self._lookups, self._trust = lookups, trust
        # If true, this engine prefills for a decode engine, so the store should keep its blocks.
        self.began = False
        self._stats: Counter[str] = Counter()
        self._warnings = Throttle()

    def namespace(self) -> str:
        """Returns an id that is equal for engines with the same namespace and weight version.

        Returns "" if this engine cannot share its blocks with other engines.
        """
        store = self._link.store
        if store is None or self._options.private is not None:
            return ""
        return self._trust.weights.shared_as(store.spec.namespace_id)

    def other_namespaces(self) -> list[str]:
        """Returns the ids of the other namespaces from which this engine loads KV.

        They belong to engines that divide the same model into different pipeline stages.
        """
        ids = (
            self._trust.weights.shared_as(store.spec.namespace_id) for store in self._link.others
        )
        return [each for each in ids if each]

    def take_stats(self) -> dict[str, Any]:
        """Returns and resets the counts of handovers."""
        stats, self._stats = self._stats, Counter()
        return dict(stats)

    def prompt_hit(self, tracked: Tracked) -> int:
        """Returns the length in tokens of the prompt's longest usable hit at the last lookup."""
        if (match := tracked.lookup.match) is None:
            return 0
        most = self._rules.max_hit_tokens(tracked.request)
        return match.longest(limit=most, lookahead=self._rules.lookahead)

    # ---- the decode engine

    def keeps_waiting(self, tracked: Tracked) -> bool:
        """Returns whether the request should go on waiting for the prefill engine's KV."""
        if not tracked.awaits_handover:
            return False
        if not tracked.has_keys:
            return self._end(tracked, _NO_ADAPTER)
        computed, rules = tracked.load.local, self._rules
        most = tracked.limits.load_end(computed, rules.max_hit_tokens(tracked.request))
        most -= most % rules.step
        wanted, found = min(tracked.handover.awaited, most), self.prompt_hit(tracked)
        if max(found, computed) >= most:
            return self._end(tracked, "")
        if why := self._why_in_vain(tracked, max(found, computed), wanted, most):
            return self._end(tracked, why)
        now, lookup = time.monotonic(), tracked.lookup
        waited_s = now - tracked.arrived_s
        # Blocks may arrive at the last moment, so do one more lookup after the deadline.
        if lookup.match_asked_s - tracked.arrived_s >= self._options.handover_s:
            why = f"{found} of {wanted} tokens are in the store after {waited_s:.1f} s"
            return self._end(tracked, why)
        least_s, most_s = _POLL_RANGE_S
        if lookup.pending is None and now - lookup.asked_s >= min(least_s + waited_s / 4, most_s):
            self._lookups.ask(tracked)
        return True

    def _why_in_vain(self, tracked: Tracked, found: int, wanted: int, most: int) -> str:
        """Returns the reason why waiting would bring no more tokens than `found`, or ""."""
        if not self._link.reads:
            return self._link.unsafe or 'this engine\'s "kv_role" lets it load nothing'
        if self._options.private:
            return 'this engine has a private node; give both engines the same "address"'
        if found >= wanted:
            return f"that engine could announce only {wanted} of {most} tokens"
        if tracked.handover.namespace not in (self.namespace(), *self.other_namespaces()):
            return (
                "the engines have different namespaces or weight versions; compare their logs. "
                'If their pipeline stages differ, name both splits in "pipeline_splits"'
            )
        if tracked.handover.lora != tracked.lora:
            return "the engines have loaded different bytes for the LoRA adapter"
        return ""

    def _end(self, tracked: Tracked, why: str) -> bool:
        """Stops waiting, and returns False. `why` is the error, or "" on success."""
        tracked.awaits_handover = False
        self._stats.update(handovers=1, handovers_missed=int(bool(why)))
        if why and self._warnings.due("handover"):
            _log.warning("a prompt that another engine has computed is computed again: %s", why)
        return False

    # ---- the prefill engine

    def on_move(self, tracked: Tracked) -> None:
        """Records that a request's blocks are loaded or saved."""
        # In a MultiConnector, kvstore handles prefill/decode transfers only if the router asks.
        handover = tracked.handover
        self.began |= handover.announces and (self._trust.alone or handover.directed)

    def announce(self, tracked: Tracked, *, save_failed: bool) -> dict[str, Any] | None:
        """Returns the `kv_transfer_params` of a finished request for its decode engine, or None."""
        if not tracked.handover.announces:
            return None
        saved, unit = tracked.saved, self._rules.unit
        tokens = max(0, saved.tokens - self._rules.lookahead * unit)
        if self._link.has_state and tokens >= saved.snapshot // unit * unit:
            tokens = saved.snapshot
        return announcement(
            tracked.handover,
            min(tokens, self._rules.max_hit_tokens(tracked.request)),
            self.namespace(),
            self._problem(tracked, save_failed=save_failed),
            self._engine,
            tracked.lora,
            tracked.limits.given,
            alone=self._trust.alone,
        )

    def _problem(self, tracked: Tracked, *, save_failed: bool) -> str:
        """Returns the reason why this prompt's blocks may never reach the decode engine.

        Returns "" if no problem is known.
        """
        if self._options.private:
            return 'it has a private node; give both engines the same "address"'
        if not self.namespace():
            return "its weights may have changed, so it has keys of its own"
        if not tracked.has_keys:
            return _NO_ADAPTER
        if tracked.keys is None and self._trust.weights.named:
            return "its weights have changed during the request"
        most = self._rules.max_hit_tokens(tracked.request)
        if tracked.lookup.match is not None and self.prompt_hit(tracked) >= most:
            return ""  # The store already has the prompt's blocks, so no save is needed.
        if not self._link.writes:
            return self._link.unsafe or 'its "kv_role" lets it save nothing'
        return "its last save has failed" if save_failed else ""
