"""Looks up the prefixes of the requests in vLLM's queue, and keeps the answers fresh.

vLLM lets later requests pass one whose connector has no answer, and gives them the pages that it
was waiting for. So only a request's first lookup may hold it back. Later lookups run in the
background. If vLLM wants to start a request whose answer is outdated, the step waits a few
milliseconds for a new one. After that the last answer stands, which is safe: it can only miss a
block, or start a load that fails.

Only the scheduler's thread may use this module.
"""

from __future__ import annotations

import itertools
import math
import time
from collections import OrderedDict
from typing import Any, Final

from vllm.logger import init_logger

import kvstore
from kvstore.integrations.prefetches import Prefetches
from kvstore.integrations.vllm.link import Link
from kvstore.integrations.vllm.scheduler import hits
from kvstore.integrations.vllm.scheduler.request_keys import KeyChains
from kvstore.integrations.vllm.scheduler.tracked import Tracked

_log = init_logger("vllm.kvstore")
_STALE_S: Final = 1.0  # If a lookup's result is older than this, the store is asked again.
# Only the requests that will start next are renewed, so a long queue adds no load on the master.
_RENEWED_MAX: Final = 16
# The renewals in the background keep an answer younger than this.
_OUTDATED_S: Final = 2 * _STALE_S
_STEP_WAIT_S: Final = 0.02  # In all, a step waits at most this long to replace outdated answers.
_POLL_S: Final = 0.0001


class Lookups:
    """Runs the prefix lookups, and promotes the blocks that they find on SSD."""

    def __init__(self, vllm_config: Any, link: Link, rules: hits.Rules, chains: KeyChains) -> None:
        self._link, self._rules, self._chains = link, rules, chains
        self._batch_requests: int = vllm_config.scheduler_config.max_num_seqs
        self._recomputes = vllm_config.kv_transfer_config.kv_load_failure_policy == "recompute"
        self._wait_until: float | None = None  # It is None until this step has begun to wait.
        # These requests have neither loaded nor run yet. They are in the order of vLLM's queue.
        self._queue = OrderedDict[str, Tracked]()
        # `_prefetch` will check whether these requests have blocks to prefetch from SSD.
        self._prefetch_candidates: dict[str, Tracked] = {}
        self._prefetches = Prefetches(_log)

    def join(self, tracked: Tracked, *, at_front: bool = False) -> None:
        """Records that a request waits in vLLM's queue, and starts its lookup if that is possible.

        vLLM puts a preempted request at the front.
        """
        self._queue[tracked.name] = tracked
        self._queue.move_to_end(tracked.name, last=not at_front)
        self._renew(tracked)

    def leave(self, tracked: Tracked) -> None:
        """Records that a request loads, runs or has ended."""
        self._queue.pop(tracked.name, None)
        self._prefetch_candidates.pop(tracked.name, None)

    def has_answer(self, tracked: Tracked) -> bool:
        """Returns False while the request's first lookup is running. Renews an old answer."""
        self._renew(tracked)
        return tracked.lookup.answered

    def current_match(self, tracked: Tracked) -> hits.Hits | None:
        """Returns the answer with which a request starts now, or None to load nothing.

        REQUIRES: `has_answer` has just returned True.
        """
        if _is_outdated(tracked) and self._wait_until is None:
            self._wait_until = time.perf_counter() + _STEP_WAIT_S
            # The step may admit a whole batch, whose lookups can share one round trip.
            self.renew_front(self._batch_requests, until=self._wait_until)
        while _is_outdated(tracked) and time.perf_counter() < (self._wait_until or 0):
            time.sleep(_POLL_S)
            self._renew(tracked)
        # Under vLLM's default policy, a load of blocks that have been evicted fails the request.
        return tracked.lookup.match if self._recomputes or not _is_outdated(tracked) else None

    def tend(self) -> None:
        """Ends a step: it renews the answers at the queue's front, and prefetches."""
        self._wait_until = None
        self.renew_front()
        self._prefetch()

    def renew_front(self, count: int = _RENEWED_MAX, until: float = math.inf) -> None:
        """Renews the stale answers of the next `count` requests, but not after the time `until`."""
        for tracked in itertools.islice(self._queue.values(), count):
            if time.perf_counter() >= until:
                return
            # A streaming session may take back its last token, so it is hashed only on vLLM's call.
            if not tracked.request.resumable:
                self._renew(tracked)

    def forget(self, tracked: Tracked) -> None:
        """Drops the keys and the answer of earlier weights. The request keeps its place."""
        tracked.keys = tracked.lookup.pending = tracked.lookup.match = None
        tracked.lookup.match_asked_s = -math.inf

    def _renew(self, tracked: Tracked) -> None:
        if self._link.store is None or not tracked.has_keys:
            return
        lookup = tracked.lookup
        if not self._collect(tracked):
            return
        preempted = lookup.asked_at != tracked.request.num_preemptions
        if tracked.keys is None or preempted or time.monotonic() - lookup.asked_s > _STALE_S:
            self.ask(tracked)

    def ask(self, tracked: Tracked) -> None:
        """Starts a lookup in the background."""
        store, lookup = self._link.opened, tracked.lookup
        keys, again = self._chains.for_lookup(tracked), lookup.counted
        tails = (
            None if keys.tails is None else hits.match_tails(store, keys.tails, self._rules.unit)
        )
        blocks: hits.PendingBlocks
        if self._link.splits is None:
            blocks = store.match_groups_async(keys.blocks, again=again, counts_hit=False)
        else:
            others = self._chains.of_other_splits(tracked)
            blocks = self._link.splits.match_async([keys.blocks, *others], again=again)
        num_tails = len(keys.tails or ())
        lookup.pending = hits.PendingHits(blocks, tails, tracked.request.num_tokens, num_tails)
        lookup.asked_s, lookup.asked_at = time.monotonic(), tracked.request.num_preemptions
        if self._link.reads and not again:
            self._prefetch_candidates[tracked.name] = tracked

    def _collect(self, tracked: Tracked) -> bool:
        """Collects the result of the request's lookup. Returns False if it is still running."""
        lookup = tracked.lookup
        if (pending := lookup.pending) is None:
            return True
        if not pending.done():
            return False
        lookup.pending, lookup.match, lookup.answered = None, None, True
        lookup.match_asked_s, lookup.match_asked_at = lookup.asked_s, lookup.asked_at
        try:
            self._take_match(tracked, pending)
        # A lookup can fail, for example if a new node rejects the engine's auth token.
        except kvstore.KvstoreError as error:
            self._link.note_match(answered=False, why=str(error))
        return True

    def _take_match(self, tracked: Tracked, pending: hits.PendingHits) -> None:
        lookup, keys = tracked.lookup, tracked.keys
        assert keys is not None
        lookup.match = match = pending.wait(self._rules, self._link.groups)
        if match.blocks.answered and not lookup.counted:
            lookup.counted, lookup.on_disk = True, match.blocks.disk_tokens
            if self._link.splits is None:
                tokens = match.longest(limit=pending.num_tokens)
                self._link.opened.feedback.count_hit(keys.blocks, match.blocks, tokens)
        if keys.blocks:
            self._link.note_match(answered=match.blocks.answered)

    def _prefetch(self) -> None:
        """Starts promoting blocks from SSD for the requests that are still in vLLM's queue."""
        asked, self._prefetch_candidates = self._prefetch_candidates, {}
        for name, tracked in asked.items():
            lookup, keys, local = tracked.lookup, tracked.keys, tracked.load.local
            if not self._collect(tracked):
                self._prefetch_candidates[name] = tracked
            elif lookup.on_disk and lookup.match is not None and keys is not None:
                store, most = self._link.opened, tracked.request.num_tokens
                limit = tracked.limits.load_end(local, most - (not self._rules.is_plain))
                shards = lookup.match.shard_keys(self._link.group_keys, keys.blocks, local, limit)
                self._prefetches.add(store, shards)

    def close(self) -> None:
        """Stops the thread that sends prefetches."""
        self._prefetches.close()


def _is_outdated(tracked: Tracked) -> bool:
    """Returns whether a request's answer is old, or precedes a preemption or new weights."""
    lookup = tracked.lookup
    preempted = lookup.match_asked_at != tracked.request.num_preemptions
    return preempted or time.monotonic() - lookup.match_asked_s > _OUTDATED_S
