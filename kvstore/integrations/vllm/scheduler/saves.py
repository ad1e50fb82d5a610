"""Plans the saves of the blocks and recurrent states that each step completes.

The caller decides whether a request may save at all. Only the scheduler's thread may use this
module.
"""

from __future__ import annotations

import itertools
from collections import defaultdict
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Any, Final

import kvstore
from kvstore.integrations.vllm import internals
from kvstore.integrations.vllm.link import Link
from kvstore.integrations.vllm.plan import Move
from kvstore.integrations.vllm.scheduler import hits
from kvstore.integrations.vllm.scheduler.request_keys import KeyChains
from kvstore.integrations.vllm.scheduler.tracked import Tracked

# Each save costs messages at the master on every rank, so decoded tokens wait until there are this
# many. A preempted request computes the waiting ones again.
_DECODED_BATCH_TOKENS: Final = 256


@dataclass(frozen=True, slots=True)
class StepPages:
    """What vLLM does with pages in one step."""

    state: Any  # This is vLLM's `KVConnectorBlockState`.
    copied: set[int]  # vLLM copies KV into these pages.
    checkpoints: dict[int, tuple[str, int]]  # See `internals.checkpoints`.
    # This returns the length of the prefix that ends in a page of vLLM's cache, or None. The field
    # is None if a finished request's pages cannot be saved.
    tokens_in: Callable[[int], int | None] | None = None


class Saves:
    """Chooses the pages to save, and follows each save until all workers have reported it."""

    def __init__(self, vllm_config: Any, link: Link, rules: hits.Rules, chains: KeyChains) -> None:
        self._link, self._rules, self._chains = link, rules, chains
        self._speculates = vllm_config.speculative_config is not None
        self._in_process = not internals.environment("VLLM_ENABLE_V1_MULTIPROCESSING")
        self._numbers = itertools.count()
        # For each save in flight, this dict collects the results that the workers have reported.
        self._in_flight: dict[int, list[bool | None]] = {}
        self.last_failed = False  # If true, the most recently finished save failed.

    # ---- saves in flight

    def begin(self) -> int:
        """Returns the number under which the workers will report a new save."""
        self._in_flight[number := next(self._numbers)] = []
        return number

    def on_report(self, number: int, stored: bool | None) -> bool | None:
        """Takes one worker's result. Returns None until all workers have reported, and then
        whether all of them have stored their part.
        """
        answers = self._in_flight[number]
        answers.append(stored)
        if len(answers) < self._link.num_workers:
            return None
        del self._in_flight[number]
        self.last_failed = False in answers
        return all(answers)

    def busy(self) -> bool:
        return bool(self._in_flight)

    # ---- a running request

    def of_step(self, step: StepPages, tracked: Tracked, first: int, end: int) -> Iterator[Move]:
        """Yields the saves for a step that computes the request's tokens [first, end)."""
        saved, unit = tracked.saved, self._rules.unit
        # Any block that vLLM recomputes is saved again, because the store has probably lost it.
        # The `+ 1` ignores the single token that vLLM recomputes after a full hit.
        start = saved.tokens = min(saved.tokens, (first + 1) // unit * unit)
        offers = step.state.boundary_state_offloads.get(tracked.name, [])
        if saved.waiting > first + 1:
            saved.waiting = 0
        planned = max(start, saved.waiting)
        if tracked.limits.save_end(end) // unit * unit <= planned and not offers:
            return
        # `keyed` can be less than `end`, because a token cannot be hashed until it is sampled.
        keyed = self._chains.extend(tracked, max(end, *(tokens for _, _, tokens in offers), 0))
        keyed = self._save_end(tracked, keyed)
        last = max(start, min(end, keyed) // unit * unit)
        tables = step.state.get_block_ids(tracked.name)
        saved.waiting = last if self._may_wait(step, tracked, tables, last) else 0
        if saved.waiting:
            return
        saved.tokens = last
        spans = self._attention_spans(tracked, tables, start)
        tails: dict[int, list[kvstore.Span]] = defaultdict(list)
        for span, tokens in self._snapshots(step, tracked, tables, start, first):
            if not self._should_save_snapshot(tracked, tokens, keyed):
                continue
            if tokens % unit:
                tails[tokens].append(span)
            else:
                spans.append(span)
                last = max(last, tokens)
            saved.last_state = max(saved.last_state, tokens)
            if tokens < tracked.request.num_prompt_tokens:
                saved.snapshot = max(saved.snapshot, tokens)
        if spans:
            yield self._chains.move(tracked, last, spans)
        for tokens, states in tails.items():
            move = self._chains.move(tracked, tokens, self._tail_spans(tables, tokens) + states)
            # vLLM appends later tokens to the last attention page. Readers ignore those.
            yield replace(move, grows=True)

    def _may_wait(
        self, step: StepPages, tracked: Tracked, tables: Sequence[list[int]], last: int
    ) -> bool:
        """Returns whether the unsaved blocks up to `last` may wait for more decoded tokens.

        They wait only if the request's final save is sure to find them.
        """
        request, start, unit = tracked.request, tracked.saved.tokens, self._rules.unit
        if step.tokens_in is None or not self._rules.is_plain or self._speculates:
            return False
        if tracked.adapter is not None or tracked.handover.announces:
            return False
        # An in-process engine takes no step after its last request has ended. So a block waits
        # there only if the request cannot stop early, and nowhere if it is the last that can fill.
        params = request.sampling_params
        if self._in_process and not (
            params and params.ignore_eos and not params.stop and not params.stop_token_ids
        ):
            return False
        most = self._save_end(tracked, request.num_prompt_tokens + request.max_tokens - 1)
        is_decoded = start >= max(unit, request.num_prompt_tokens // unit * unit)
        if not is_decoded or last - start >= _DECODED_BATCH_TOKENS or last + unit > most:
            return False
        # The final save takes pages from vLLM's cache, so vLLM must be caching this request.
        table, group = self._link.groups[0]
        return step.tokens_in(tables[table][start // group.block_tokens - 1]) == start

    def _snapshots(
        self, step: StepPages, tracked: Tracked, tables: Sequence[list[int]], start: int, first: int
    ) -> Iterator[tuple[kvstore.Span, int]]:
        """Yields each recurrent state that the request holds after this step, with its position."""
        offers = step.state.boundary_state_offloads.get(tracked.name, [])
        for number, (table, group) in enumerate(self._link.groups):
            if group.kind != "state":
                continue
            size, pages = group.block_tokens, tables[table]
            snapshots = [(page, tokens) for of, page, tokens in offers if of == table]
            # vLLM may have found a Mamba state in its own cache. Save it if the store lacks it.
            if start < first == tracked.load.local:
                snapshots.append((pages[first // size - 1], first))
            for page, tokens in snapshots:
                block = (tokens - 1) // size
                # Skip pages that this request has freed, since another request may reuse them.
                own = pages[block : block + 1] == [page] or page in step.copied
                own |= step.checkpoints.get(page) == (tracked.name, tokens - first)
                if own and page:
                    yield kvstore.Span(number, block, [page]), tokens

    def _save_end(self, tracked: Tracked, tokens: int) -> int:
        """Caps `tokens` at the number of tokens that this request is allowed to save."""
        if not self._rules.saves_answers:
            tokens = min(tokens, tracked.request.num_prompt_tokens)
        # Pages are saved whole, so a page that reaches beyond the user's limit is not saved at all.
        return tracked.limits.save_end(tokens, self._rules.unit)

    def _attention_spans(
        self, tracked: Tracked, tables: Sequence[list[int]], start: int
    ) -> list[kvstore.Span]:
        """Returns the attention layers' blocks to save, from `start` to `tracked.saved.tokens`."""
        spans: list[kvstore.Span] = []
        for number, (table, group) in enumerate(self._link.groups):
            if group.kind != "state":
                size = group.block_tokens
                blocks = range(start // size, tracked.saved.tokens // size)
                pages = self._rules.pages_to_save(
                    tracked.request, table, group, tables[table], blocks
                )
                spans += hits.spans_of(number, blocks.start, pages)
        return spans

    def _tail_spans(self, tables: Sequence[list[int]], tokens: int) -> list[kvstore.Span]:
        """Returns the attention pages to save when a Mamba state is saved in the middle of a block.

        The pages cover that block from its start to the state's position, which is `tokens`.
        """
        spans, unit = list[kvstore.Span](), self._rules.unit
        for number, (table, group) in enumerate(self._link.groups):
            if group.kind != "state":
                first = tokens // unit * unit // group.block_tokens
                end, pages = tokens // group.block_tokens, tables[table]
                spans += hits.spans_of(number, first, pages[first:end])
                if tokens % group.block_tokens:
                    spans += hits.spans_of(number, end, pages[end : end + 1])
        return spans

    def _should_save_snapshot(self, tracked: Tracked, tokens: int, keyed: int) -> bool:
        """Returns whether the Mamba state at position `tokens` is worth saving for a later hit.

        `keyed` is the number of tokens that have block keys so far.
        """
        assert tracked.keys is not None
        if tokens % self._rules.unit:
            keyed = self._save_end(tracked, len(tracked.keys.tails or ()) * self._rules.step)
        if tokens % self._rules.step or tokens > keyed or tokens == tracked.load.end:
            return False
        # With speculative decoding, Mamba states from decode steps may include rejected tokens.
        return not self._speculates or tokens < tracked.request.num_prompt_tokens

    # ---- a finished request

    def unsaved_end(self, tracked: Tracked) -> int:
        """Returns the token position up to which a finished request still needs saving, or 0."""
        if not (self._link.writes and internals.keeps_answers() and tracked.runs):
            return 0
        request, saved, unit = tracked.request, tracked.saved, self._rules.unit
        computed = min(
            request.num_computed_tokens - request.num_in_flight_tokens, request.num_tokens
        )
        end = tracked.limits.save_end(computed) // unit * unit
        # The last block may be unsaved, because it had no key until its last token was sampled.
        unsaved = end > saved.tokens or (self._link.has_state and end > saved.last_state)
        return end if unsaved and end >= request.num_prompt_tokens else 0

    def of_finished(
        self,
        tracked: Tracked,
        tables: Sequence[list[int]],
        end: int,
        tokens_in: Callable[[int], int | None],
        reused: Collection[int],
    ) -> Iterator[Move]:
        """Yields the last save of a finished request, up to token position `end`.

        The request has freed its pages. `tokens_in(page)` returns the length of the prefix that
        ends in a page, if vLLM still keeps that page in its cache. This step gives the `reused`
        pages to other requests, so only a save that runs before the step can have them.
        """
        if self._save_end(tracked, self._chains.extend(tracked, end)) < end:
            return
        start, tracked.saved.tokens = min(tracked.saved.tokens, end), end
        spans = self._attention_spans(tracked, tables, start)
        for number, (table, group) in enumerate(self._link.groups):
            if group.kind == "state":
                block = end // group.block_tokens - 1
                spans += hits.spans_of(number, block, tables[table][block : block + 1])
        kept: list[kvstore.Span] = []
        has_waited = tracked.saved.waiting > start
        for span in spans:
            size = self._link.groups[span.group][1].block_tokens
            numbered = enumerate(span.pages, span.first + 1)
            pages = [
                page * (has_waited if page in reused else tokens_in(page) == n * size)
                for n, page in numbered
            ]
            kept += hits.spans_of(span.group, span.first, pages)
        if kept:
            yield self._chains.move(tracked, end, kept)
