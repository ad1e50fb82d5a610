"""Follows each request through vLLM's scheduler, and passes it from one job to the next.

1. When a request arrives, `begin` starts a prefix match in the background (lookups.py).
2. `matched` offers the stored tokens to vLLM, after any handover has arrived (handovers.py).
3. vLLM allocates pages for them, and `allocated` queues the load (loads.py).
4. In the request's first step, `plan` decides whether its KV may be saved (identity/trust.py).
5. In each step, `plan` adds saves for the filled blocks and the state snapshots (saves.py).

vLLM may skip step 2 or ignore its answer, for example for a request that asks for the prompt's
log-probabilities. So nothing that guards against wrong KV may depend on `matched`. Only the
scheduler's thread may use this module.
"""

from __future__ import annotations

import time
from collections.abc import Collection, Iterable, Sequence
from typing import Any

from vllm.logger import init_logger
from vllm.platforms import current_platform

from kvstore.integrations.connection import Throttle
from kvstore.integrations.vllm import internals
from kvstore.integrations.vllm.identity.trust import NO_PERMIT, Trust
from kvstore.integrations.vllm.link import Link
from kvstore.integrations.vllm.options import Options
from kvstore.integrations.vllm.plan import Move, Plan, Report
from kvstore.integrations.vllm.reports import IDENTITY, OTHER_SPLITS, Stats
from kvstore.integrations.vllm.scheduler import hits
from kvstore.integrations.vllm.scheduler.events import HostEvents, SaveEvents
from kvstore.integrations.vllm.scheduler.handover_params import read_handover
from kvstore.integrations.vllm.scheduler.handovers import Handovers
from kvstore.integrations.vllm.scheduler.limits import read_limits
from kvstore.integrations.vllm.scheduler.loads import Loads
from kvstore.integrations.vllm.scheduler.lookups import Lookups
from kvstore.integrations.vllm.scheduler.lora import SchedulerAdapters
from kvstore.integrations.vllm.scheduler.request_keys import KeyChains
from kvstore.integrations.vllm.scheduler.saves import Saves, StepPages
from kvstore.integrations.vllm.scheduler.stalls import Stalls
from kvstore.integrations.vllm.scheduler.tracked import Tracked

_log = init_logger("vllm.kvstore")


class Scheduler:
    """Schedules the loads and saves of all workers."""

    def __init__(self, vllm_config: Any, kv_cache_config: Any, options: Options) -> None:
        self._sync = options.sync
        parallel = vllm_config.parallel_config
        self._steps_alone = parallel.pipeline_parallel_size == parallel.data_parallel_size == 1
        self._has_lora = vllm_config.lora_config is not None
        self._on_cpu = current_platform.is_cpu()
        tails = not (options.pipeline_splits or internals.returns_routed_experts(vllm_config))
        self.rules = rules = hits.Rules(vllm_config, kv_cache_config, tails=tails)
        self.trust = Trust(
            options.run, fixed=options.fixed_weights, on_new_weights=self._on_new_weights
        )
        self.trust.model_config = vllm_config.model_config
        self._link = link = Link(vllm_config, kv_cache_config, options)
        chains = KeyChains(vllm_config, link, rules, self.trust.weights)
        self._lookups = Lookups(vllm_config, link, rules, chains)
        self._loads = Loads(vllm_config, link, rules, chains, sync=options.sync)
        self._saves = Saves(vllm_config, link, rules, chains)
        self._handovers = Handovers(vllm_config, options, link, rules, self._lookups, self.trust)
        self._adapters = SchedulerAdapters(link.num_workers)
        self.stalls = Stalls()
        self.events: SaveEvents | None = None
        if vllm_config.kv_events_config and vllm_config.kv_events_config.enable_kv_cache_events:
            kind = SaveEvents if options.kv_events == "saves" else HostEvents
            try:
                self.events = kind(vllm_config, kv_cache_config, link)
            except (ImportError, AttributeError) as error:
                _log.warning("this vLLM lacks an API (%s), so the store has no KV events", error)
        self.block_pool: Any = None  # `bind_gpu_block_pool` sets this to vLLM's BlockPool.
        self._tracked: dict[str, Tracked] = {}
        # `_ended` lists finished requests with KV left to save: (request, block tables, end token).
        self._ended: list[tuple[Tracked, Sequence[list[int]], int]] = []
        # If true, the engine's current namespace has been published in its metrics.
        self._identity_published = False
        self._warnings = Throttle()

    # ---- a request's life

    def begin(self, request: Any) -> Tracked:
        """Tracks a new request, and starts looking up its prefix in the store in the background."""
        handover = read_handover(request.kv_transfer_params)
        limits = read_limits(request.kv_transfer_params)
        if limits.invalid and self._warnings.due("limits"):
            _log.warning(
                "%s of request %s is misspelt or not a non-negative integer, so it counts as 0",
                *(limits.invalid[0], request.request_id),
            )
        tracked = Tracked(request, handover, limits, time.monotonic(), handover.handed)
        self._tracked[request.request_id] = tracked
        if request.lora_request is not None:
            tracked.adapter = self._adapters.begin(request.lora_request)
        self._lookups.join(tracked)
        return tracked

    def may_load_async(self, request: Any) -> bool:
        """Returns whether the request might load KV asynchronously.

        vLLM asks before the prefix match has finished, so the answer assumes that there is a hit.
        """
        most = read_limits(request.kv_transfer_params).load_end(0, request.num_tokens)
        return self._link.reads and not self._sync and most >= self.rules.step

    def matched(self, request: Any, num_computed: int) -> tuple[int | None, bool]:
        """Returns the number of loadable tokens after `num_computed`, and whether they load async.

        A count of None makes vLLM ask again in the next step, and lets later requests go first.
        """
        self._review_cache()
        if self._link.store is None:
            return None, False
        tracked = self._tracked.get(request.request_id) or self.begin(request)
        tracked.load.local, tracked.load.end, tracked.saved.tokens = num_computed, 0, 0
        if tracked.adapter is not None and tracked.adapter.digest is None:
            return None, False
        if tracked.has_keys and not self._lookups.has_answer(tracked):
            return None, False
        if self._handovers.keeps_waiting(tracked):
            return None, False
        # vLLM repeats this call after a failed load, which would only fail again.
        if not tracked.has_keys or tracked.has_loaded:
            return 0, False
        if (match := self._lookups.current_match(tracked)) is None:
            return 0, False
        tracked.saved.tokens = stored = match.in_blocks()
        if tracked.handover.announces:
            tracked.saved.snapshot = self._handovers.prompt_hit(tracked)
        tokens = self._loads.longest(tracked, match, stored) if self._link.reads else 0
        return (tokens - num_computed, not self._sync) if tokens else (0, False)

    def allocated(self, request: Any, tables: tuple[list[int], ...], num_tokens: int) -> Move:
        """Queues the load of a request's hit, now that vLLM has allocated pages for it."""
        tracked, unit = self._tracked[request.request_id], self.rules.unit
        self._lookups.leave(tracked)
        load = self._loads.add(tracked, tables, num_tokens)
        # The full blocks of this hit came from the store, so they need not be saved again.
        if load.tokens % unit:
            tracked.saved.tokens = max(tracked.saved.tokens, load.tokens // unit * unit)
        if tracked.adapter is not None:
            self._adapters.loads(tracked.adapter)
        self._handovers.on_move(tracked)
        if self.events:
            self.events.on_load(request, load)
        return load

    def disk_tokens(self, request: Any, num_tokens: int) -> int:
        """Returns how many of the loaded tokens were on an SSD."""
        # The end of a prefix moves to SSD first, so assume that the tokens on SSD come last.
        return min(num_tokens, self._tracked[request.request_id].lookup.on_disk)

    def end(self, request: Any, tables: Sequence[list[int]]) -> dict[str, Any] | None:
        """Stops tracking a request. Returns `kv_transfer_params` for a decode engine, or None.

        vLLM may free the request's pages at once, because the workers finish saving a page before
        it is reused.
        """
        if (tracked := self._tracked.pop(request.request_id, None)) is None:
            return None
        self._lookups.leave(tracked)
        self.stalls.leave(tracked.name)
        # Another connector could reuse a finished request's pages, so save them only when alone.
        if self.trust.alone and (rest := self._saves.unsaved_end(tracked)):
            self._ended.append((tracked, tables, rest))
        elif tracked.adapter is not None:
            self._adapters.end(tracked.adapter)
        return self._handovers.announce(tracked, save_failed=self._saves.last_failed)

    # ---- a step

    def plan(self, step: Any) -> Plan:
        """Builds the step's connector metadata from vLLM's `SchedulerOutput`."""
        self._link.tend()
        plan = Plan(self._link.store is None, self._link.take_setup(), loads=self._loads.take())
        plan.engine = self._link.engine
        plan.computes = step.total_num_scheduled_tokens > 0
        plan.idle = self._steps_alone and not plan.computes
        copied = {copy.dst_block_id for copy in step.kv_cache_block_copies or []}
        tokens_in = self._tokens_in if self.trust.alone and internals.keeps_answers() else None
        state = step.kv_connector_block_state
        pages = StepPages(state, copied, internals.checkpoints(step), tokens_in)
        prepared = [*(step.new_block_ids_to_zero or ()), *copied, *pages.checkpoints]
        plan.prepared = prepared if self.trust.alone else None
        plan.fresh = [*(page for load in plan.loads for page in load.pages()), *prepared]
        plan.fresh += self._new_pages(step)
        cached = step.scheduled_cached_reqs
        firsts = {new.req_id: new.num_computed_tokens for new in step.scheduled_new_reqs}
        firsts.update(zip(cached.req_ids, cached.num_computed_tokens, strict=True))
        computing = [self._tracked[name] for name in firsts if name in self._tracked]
        for tracked in computing:
            self._note_step(tracked, firsts[tracked.name])
        for name in step.preempted_req_ids or ():
            if (each := self._tracked.get(name)) and not (each.runs or each.has_loaded):
                self._lookups.join(each, at_front=True)
        self._lookups.tend()
        plan.lora = self._adapters.take_plan() if self._has_lora else None
        if plan.lora is not None and plan.lora.used and self._on_cpu:
            self._distrust_base_requests(computing)
        if self._link.writes:
            self._save_running(plan, pages, firsts, step.num_scheduled_tokens)
        self._save_finished(plan)
        plan.hands_over = self._handovers.began
        return plan

    def _new_pages(self, step: Any) -> list[int]:
        """Returns the pages that the step's requests have been given to compute in."""
        fresh = []
        for new in step.scheduled_new_reqs:
            for table, pages in enumerate(new.block_ids):
                kept = new.num_computed_tokens // self.rules.table_tokens[table]
                fresh += pages if table in self.rules.skipped else pages[kept:]
        for tables in step.scheduled_cached_reqs.new_block_ids:
            for pages in tables or ():
                fresh += pages
        return fresh

    def _note_step(self, tracked: Tracked, first: int) -> None:
        """Records that this step computes the request, starting at the token `first`."""
        if tracked.adapter is not None:
            self._adapters.computes(tracked.adapter)
        if not tracked.runs:
            tracked.permit, tracked.saved.waiting = self._permit(tracked, first), 0
            tracked.ran_at, tracked.awaits_handover = tracked.request.num_preemptions, False
            self._lookups.leave(tracked)
            self._loads.report_prompt(tracked, first)
        elif self.trust.rejects_media(tracked.request):  # A streaming session can add media.
            tracked.permit = NO_PERMIT

    def _save_running(
        self, plan: Plan, pages: StepPages, firsts: dict[str, int], counts: dict[str, int]
    ) -> None:
        for name in counts | pages.state.boundary_state_offloads:
            if (tracked := self._tracked.get(name)) is not None and self._may_save(tracked):
                first = firsts.get(name, tracked.saved.tokens)
                end = first + counts.get(name, 0)
                self._add_saves(plan, tracked, self._saves.of_step(pages, tracked, first, end))

    def _save_finished(self, plan: Plan) -> None:
        ended, self._ended = self._ended, []
        fresh = set(plan.fresh if ended else ())
        for tracked, tables, end in ended:
            if self._may_save(tracked):
                moves = self._saves.of_finished(tracked, tables, end, self._tokens_in, fresh)
                self._add_saves(plan, tracked, moves, reused=fresh)
            # The workers release the adapter only in the next step, so this step's saves are safe.
            if tracked.adapter is not None:
                self._adapters.end(tracked.adapter)

    def _tokens_in(self, page: int) -> int | None:
        return internals.cached_tokens(self.block_pool, page)

    def _add_saves(
        self, plan: Plan, tracked: Tracked, moves: Iterable[Move], reused: Collection[int] = ()
    ) -> None:
        for move in moves:
            is_early = bool(reused) and any(page in reused for page in move.pages())
            (plan.early_saves if is_early else plan.saves)[number := self._saves.begin()] = move
            self._handovers.on_move(tracked)
            if self.events:
                self.events.on_save(number, tracked.request, move)

    # ---- trust

    def _permit(self, tracked: Tracked, first: int) -> int:
        """Decides on a request whose first step since it got its pages starts at token `first`."""
        load, adapter = tracked.load, tracked.adapter
        inherits = first > (load.end if tracked.has_loaded and load.is_whole else 0)
        permit = self.trust.permit(tracked.request, inherits=inherits)
        if adapter is not None:
            # Neither vLLM's own cache nor another connector notices that an adapter has changed.
            doubted = self._adapters.is_mixed(adapter) or not self.trust.alone
            if adapter.read_only or (inherits and doubted):
                return NO_PERMIT
        return permit

    def _may_save(self, tracked: Tracked) -> bool:
        return self.trust.allows(tracked.permit) and tracked.has_keys and tracked.keys is not None

    def _review_cache(self) -> None:
        """Ends the doubts about vLLM's prefix cache if that cache is now empty."""
        self.trust.review(lambda: internals.pool_is_empty(self.block_pool))
        if self._adapters.has_cached() and internals.pool_is_empty(self.block_pool):
            self._adapters.on_empty_cache()

    def _distrust_base_requests(self, computing: Iterable[Tracked]) -> None:
        """Stops base-model requests from saving KV when they share a batch with a LoRA request.

        vLLM's CPU kernels have a bug that can apply the LoRA adapter to those base-model requests.
        """
        for tracked in computing:
            if tracked.adapter is None:
                tracked.permit = NO_PERMIT
                self.trust.doubt()
                if self._warnings.due("base"):
                    _log.warning(
                        "on a CPU, vLLM may apply a LoRA adapter to a request without one in the "
                        "same batch. That request saves nothing, and nor do those that hit vLLM's "
                        "own prefix cache, until you reset it"
                    )

    def _on_new_weights(self) -> None:
        self._identity_published = False
        if self.events:
            self.events.on_new_weights()
        for tracked in self._tracked.values():
            tracked.load.is_whole = False
            self._lookups.forget(tracked)
        self._lookups.renew_front()

    # ---- reports

    def on_report(self, report: Report) -> None:
        """Processes the workers' report after a step."""
        if report.workers:
            self._link.on_report(report.workers)
        if report.lora:
            self._adapters.on_report(report.lora)
        for number, stored in report.saves:
            of_all = self._saves.on_report(number, stored)
            if self.events and of_all is not None:
                self.events.on_save_end(number, stored=of_all)

    def on_failed_loads(self, requests: Collection[str], pages: Collection[int]) -> None:
        """Processes the loads that have failed, which vLLM names by request or by page."""
        if requests or pages:
            self._loads.on_failures(self._tracked.values(), requests, pages)

    def on_ended_loads(self, requests: Collection[str]) -> None:
        """Processes the asynchronous loads that have ended on all workers, well or badly."""
        for name in sorted(requests):
            # In a MultiConnector, some of the loads are those of other connectors.
            if (tracked := self._tracked.get(name)) is not None and tracked.has_loaded:
                self.stalls.on_load_end(tracked)

    def take_stats(self) -> Stats | None:
        """Returns and resets the scheduler's counters.

        The result also carries the labels of the vllm:kvstore_info metric whenever they change.
        """
        data = self._handovers.take_stats()
        if not self._identity_published and self._link.store is not None:
            self._identity_published = True
            data[IDENTITY] = self._link.identity() | {"namespace": self._handovers.namespace()}
            data[IDENTITY][OTHER_SPLITS] = " ".join(self._handovers.other_namespaces())
        return Stats(data=data) if data else None

    def busy(self) -> bool:
        """Returns whether the engine must keep stepping even without requests."""
        saving = self._saves.busy() or bool(self._ended)
        return saving or not self._link.ready or bool(self.events and self.events.busy())

    def close(self) -> None:
        """Stops the background threads, closes the store and stops the private node."""
        if self.events:
            self.events.close()
        self._lookups.close()
        self._link.close()
