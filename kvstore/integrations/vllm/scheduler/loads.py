"""Turns a request's lookup into a load, and tells the store what became of it.

Only the scheduler's thread may use this module.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from dataclasses import replace
from typing import Any

from kvstore.integrations.splits import SplitMatch
from kvstore.integrations.vllm import internals
from kvstore.integrations.vllm.link import Link
from kvstore.integrations.vllm.plan import Move
from kvstore.integrations.vllm.scheduler import hits
from kvstore.integrations.vllm.scheduler.request_keys import KeyChains
from kvstore.integrations.vllm.scheduler.tracked import Tracked


class Loads:
    """Decides how much of a hit is loaded, and collects the loads of the next step."""

    def __init__(
        self, vllm_config: Any, link: Link, rules: hits.Rules, chains: KeyChains, *, sync: bool
    ) -> None:
        self._link, self._rules, self._chains = link, rules, chains
        # If `_to_last_token`, a hit may include the prompt's last token, which vLLM recomputes.
        # After a full hit, a Mamba layer would apply the last token to its state twice.
        # After a full hit, a sliding-window layer may lack the KV to recompute the last token.
        # A synchronous load must leave at least one token for its step to compute.
        # A draft model cannot reuse the last token's KV, which depends on the next sampled token.
        self._to_last_token = rules.is_plain and not (sync or internals.draft_keeps_kv(vllm_config))
        self._queued: list[Move] = []

    def longest(self, tracked: Tracked, match: hits.Hits, stored: int) -> int:
        """Returns the length of the longest stored prefix from which vLLM can resume, or 0.

        `stored` is the length of the match in whole blocks.
        """
        request, computed, rules = tracked.request, tracked.load.local, self._rules
        limit = tracked.limits.load_end(computed, request.num_tokens - (not self._to_last_token))
        # Load only the prompt if this model might compute different KV in decode than in prefill.
        if not rules.saves_answers:
            limit = min(limit, request.num_prompt_tokens)
        tokens = stored
        if computed or rules.lookahead or tokens > limit or rules.step < rules.unit:
            tokens = match.longest(computed=computed, limit=limit, lookahead=rules.lookahead)
        if not rules.is_plain:
            shared = min(match.shared_tokens(), rules.max_hit_tokens(request))
            if shared > max(tokens, computed):
                internals.mark_fork(request, shared)
        return tokens

    def add(self, tracked: Tracked, tables: Sequence[list[int]], num_tokens: int) -> Move:
        """Queues the load of `num_tokens` tokens after the request's hit in vLLM's own cache."""
        load, match, groups = tracked.load, tracked.lookup.match, self._link.groups
        assert match is not None
        load.end, load.at = load.local + num_tokens, tracked.request.num_preemptions
        load.is_whole = not load.local
        of_groups, primary = [tables[table] for table, _ in groups], self._link.group_keys.primary
        size = groups[primary][1].block_tokens
        load.pages = of_groups[primary][load.local // size : load.end // size]
        move = self._chains.move(tracked, load.end, match.spans(load.end, of_groups, load.local))
        if isinstance(match.blocks, SplitMatch):
            others = match.blocks.other_loads(load.end, of_groups, computed=load.local)
            move = replace(move, others=others)
        self._queued.append(move)
        return move

    def take(self) -> list[Move]:
        """Returns the loads that were queued since the last call."""
        queued, self._queued = self._queued, []
        return queued

    def report_prompt(self, tracked: Tracked, first: int) -> None:
        """Tells the store how many prompt tokens were local hits, store hits and misses.

        Call it in the request's first step, which computes from the token `first` on. By then, vLLM
        has rolled back any failed load.
        """
        load, store = tracked.load, self._link.store
        reported, load.reported = load.reported, True
        if store is not None and not reported:
            tokens = tracked.request.num_prompt_tokens
            cached = min(first, tokens)
            loaded = max(0, min(cached, load.end) - load.local)
            # Hits from other connectors are counted as hits in vLLM's own cache.
            own = cached - loaded
            store.feedback.count_prompt(engine=own, loaded=loaded, computed=tokens - cached)

    def on_failures(
        self, unfinished: Iterable[Tracked], requests: Collection[str], pages: Collection[int]
    ) -> None:
        """Records which loads have failed, and tells the store's hit statistics.

        If one block fails, the request's later blocks count too, because vLLM recomputes them.
        """
        # A preempted request no longer owns the pages that it had loaded, so skip it.
        for tracked in (each for each in unfinished if each.has_loaded):
            load, whole = tracked.load, tracked.name in requests
            failed = (i for i, page in enumerate(load.pages) if whole or page in pages)
            if (first := next(failed, None)) is not None:
                self._link.opened.feedback.count_failed_load(len(load.pages) - first)
                load.pages = ()
            if whole or first is not None:
                load.is_whole = False
