"""The scheduler side of the connector, which decides what the workers load and save.

1. When a request arrives, `begin` starts a prefix match in the background.
2. `matched` offers the stored tokens to vLLM.
3. vLLM allocates pages for them, and `allocated` queues the load.
4. In each step, `plan` adds saves for the filled blocks and for vLLM's state snapshots.

Page 0 is vLLM's null page, which marks a freed block in a block table. A *tail* is a partial last
block (see hits.py). Only the scheduler's thread may use this module.
"""

from __future__ import annotations

import enum
import itertools
import time
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass, replace
from typing import Any, Final

import numpy as np
from vllm.logger import init_logger
from vllm.platforms import current_platform

import kvstore
from kvstore.integrations.connection import Throttle
from kvstore.integrations.prefetches import Prefetches
from kvstore.integrations.splits import SplitMatch
from kvstore.integrations.vllm import internals
from kvstore.integrations.vllm.identity.keys import RequestKeys
from kvstore.integrations.vllm.identity.versions import WeightVersion
from kvstore.integrations.vllm.link import Link
from kvstore.integrations.vllm.options import Options
from kvstore.integrations.vllm.plan import Move, Plan, Report
from kvstore.integrations.vllm.reports import IDENTITY, OTHER_SPLITS, Stats
from kvstore.integrations.vllm.scheduler import hits
from kvstore.integrations.vllm.scheduler.events import HostEvents, SaveEvents
from kvstore.integrations.vllm.scheduler.handover_params import (
    Handover,
    announcement,
    read_handover,
)
from kvstore.integrations.vllm.scheduler.limits import Limits, read_limits
from kvstore.integrations.vllm.scheduler.lora import Adapter, SchedulerAdapters

_log = init_logger("vllm.kvstore")
_STALE_S: Final = 1.0  # If a lookup's result is older than this, the store is asked again.
# While a decode engine waits for KV, it polls the store at an interval within this range.
_HANDOVER_POLL_RANGE_S: Final = (0.002, 0.05)
_NO_ADAPTER: Final = "its LoRA adapter has changed, or cannot be read"


class _State(enum.Enum):
    """A request's state in the connector. A preempted request goes back to STARTING."""

    AWAITING = enum.auto()  # The request waits for a prefill engine's blocks to reach the store.
    MATCHING = enum.auto()  # The request waits for its prefix lookup or its LoRA adapter's hash.
    STARTING = enum.auto()  # The prefix match is done, and the request waits for its first step.
    RUNNING = enum.auto()  # vLLM is computing the request.


@dataclass(slots=True)
class _Tracked:
    """The connector's state for one unfinished request. Lengths and positions are in tokens."""

    request: Any
    handover: Handover
    limits: Limits
    arrived_s: float
    state: _State
    adapter: Adapter | None = None
    keys: kvstore.Keys | None = None  # `keys` has one key for each full block hashed so far.
    # `tails` holds the keys of partial blocks, which let a hit end in the middle of a block.
    tails: kvstore.Keys | None = None
    pending: hits.PendingHits | None = None
    match: hits.Hits | None = None
    counted: bool = False  # If true, the store's hit statistics already include this request.
    # If true, this request's token counts have been sent to the store's statistics.
    reported: bool = False
    # `on_disk` is the number of matched tokens that were on SSD at the first lookup.
    on_disk: int = 0
    asked_s: float = 0.0
    # Each lookup copies `request.num_preemptions` here, so that a later preemption can be detected.
    asked_at: int = 0
    # Each load copies `request.num_preemptions` here, so that a later preemption can be detected.
    loaded_at: int = -1
    # A lookup whose result has expired is retried once. This flag is true during that retry.
    renewed: bool = False
    local: int = 0  # `local` is the hit length in vLLM's own prefix cache.
    loaded: int = 0  # `loaded` is the token position at which the last load ended.
    # `loading` lists the last load's pages in the primary KV group, for counting failed blocks.
    loading: Sequence[int] = ()
    saved: int = 0  # `saved` is the length of the prefix that is stored or being saved.
    # `snapshot` is the last position in the prompt for which a Mamba state has been saved.
    snapshot: int = 0
    last_state: int = 0  # `last_state` is the position of the most recently saved recurrent state.
    # If true, the request's KV may be wrong, for example after a weight update, and is not saved.
    outdated: bool = False

    @property
    def has_keys(self) -> bool:
        """Returns whether the request's block keys can be computed.

        The keys of a LoRA request need an up-to-date hash of its adapter, which the workers supply.
        """
        return self.adapter is None or bool(self.adapter.digest)

    @property
    def lora(self) -> str:
        """Returns a short hash of the request's LoRA adapter, or "" if there is no hash.

        Prefill and decode engines compare this hash to check that they loaded the same adapter.
        """
        return self.adapter.digest[:8].hex() if self.adapter and self.adapter.digest else ""


class Scheduler:
    """Schedules the loads and saves of all workers."""

    def __init__(self, vllm_config: Any, kv_cache_config: Any, options: Options) -> None:
        self._options = options
        self._engine = str(vllm_config.kv_transfer_config.engine_id)
        self._reads = vllm_config.kv_transfer_config.is_kv_consumer
        self._writes = vllm_config.kv_transfer_config.is_kv_producer
        self._request_keys = RequestKeys(vllm_config)
        self._speculation = vllm_config.speculative_config
        self._has_draft = internals.draft_keeps_kv(vllm_config)
        # This is how many blocks vLLM drops from each hit: 1 with EAGLE in older releases, else 0.
        self._lookahead = int(internals.draft_looks_ahead(vllm_config))
        parallel = vllm_config.parallel_config
        self._steps_alone = parallel.pipeline_parallel_size == parallel.data_parallel_size == 1
        tails = not (options.pipeline_splits or internals.returns_routed_experts(vllm_config))
        self.rules = hits.Rules(vllm_config, kv_cache_config, tails=tails)
        self._unit = self.rules.unit
        self._link = Link(vllm_config, kv_cache_config, options)
        self._adapters = SchedulerAdapters(self._link.num_workers)
        self._has_lora = vllm_config.lora_config is not None
        self._on_cpu = current_platform.is_cpu()
        self.events: SaveEvents | None = None
        if vllm_config.kv_events_config and vllm_config.kv_events_config.enable_kv_cache_events:
            kind = SaveEvents if options.kv_events == "saves" else HostEvents
            try:
                self.events = kind(vllm_config, kv_cache_config, self._link)
            except (ImportError, AttributeError) as error:
                _log.warning("this vLLM lacks an API (%s), so the store has no KV events", error)
        self.block_pool: Any = None  # `bind_gpu_block_pool` sets this to vLLM's BlockPool.
        self.alone = True  # `alone` becomes false if this connector runs inside a MultiConnector.
        self.model_config: Any = vllm_config.model_config
        self.weights = WeightVersion(
            options.run, fixed=options.fixed_weights, on_change=self._on_new_weights
        )
        # If true, vLLM's own prefix cache may hold wrong KV, for example after a weight update.
        self._cache_outdated = False
        self._tracked: dict[str, _Tracked] = {}
        # `_prefetch` will check whether these requests have blocks to prefetch from SSD.
        self._prefetch_candidates: dict[str, _Tracked] = {}
        self._prefetches = Prefetches(_log)
        # `_ended` lists finished requests with KV left to save: (request, block tables, end token).
        self._ended: list[tuple[_Tracked, Sequence[list[int]], int]] = []
        self._loads: list[Move] = []
        # `_checkpoints` holds the pages into which vLLM writes Mamba checkpoints during this step.
        self._checkpoints: dict[int, tuple[str, int]] = {}
        # vLLM copies KV into these pages during this step.
        self._copied: set[int] = set()
        self._hands_over = False
        self._save_numbers = itertools.count()
        # For each save in flight, this dict collects the results that the workers have reported.
        self._saves: dict[int, list[bool | None]] = {}
        self._save_failed = False  # If true, the most recently finished save failed.
        self._stats: Counter[str] = Counter()
        # If true, the engine's current namespace has been published in its metrics.
        self._identity_published = False
        self._warnings = Throttle()

    # ---- matching and loading

    def begin(self, request: Any) -> _Tracked:
        """Tracks a new request, and starts looking up its prefix in the store in the background."""
        handover = read_handover(request.kv_transfer_params)
        limits = read_limits(request.kv_transfer_params)
        if limits.invalid and self._warnings.due("limits"):
            _log.warning(
                "%s of request %s is misspelt or not a non-negative integer, so it counts as 0",
                *(limits.invalid[0], request.request_id),
            )
        state = _State.AWAITING if handover.handed else _State.MATCHING
        tracked = _Tracked(request, handover, limits, time.monotonic(), state)
        self._tracked[request.request_id] = tracked
        if request.lora_request is not None:
            tracked.adapter = self._adapters.begin(request.lora_request)
        elif self._link.store is not None:
            self._ask(tracked)
        return tracked

    def may_load_async(self, request: Any) -> bool:
        """Returns whether the request might load KV asynchronously.

        vLLM asks before the prefix match has finished, so the answer assumes that there is a hit.
        """
        most = read_limits(request.kv_transfer_params).load_end(0, request.num_tokens)
        return self._reads and not self._options.sync and most >= self.rules.step

    def _ask(self, tracked: _Tracked) -> None:
        store, again = self._link.store, tracked.counted
        assert store is not None
        keys = tracked.keys = self._more_keys(store, tracked, None)
        tails = None
        if self.rules.step < self._unit:
            spec = hits.tail_spec(store.spec, self.rules.step)
            tokens, extra = self._key_inputs(tracked, spec.block_tokens, 0)
            tracked.tails = kvstore.make_keys(spec, tokens, salt=self.weights.salt, extra=extra)
            tails = hits.match_tails(store, tracked.tails, self._unit)
        if self._link.splits is None:
            own = store.match_groups_async(keys, again=again, counts_hit=False)
            tracked.pending = hits.PendingHits(own, tails)
        else:
            others = [self._more_keys(other, tracked, None) for other in self._link.others]
            of_all = self._link.splits.match_async([keys, *others], again=again)
            tracked.pending = hits.PendingHits(of_all, tails)
        if self._reads and not again:
            self._prefetch_candidates[tracked.request.request_id] = tracked
        tracked.match = None
        tracked.asked_s, tracked.asked_at = time.monotonic(), tracked.request.num_preemptions

    def matched(self, request: Any, num_computed: int) -> tuple[int | None, bool]:
        """Returns the number of loadable tokens after `num_computed`, and whether they load async.

        A count of None makes vLLM ask again in the next step.
        """
        self._trust_empty_cache()
        if self._link.store is None:
            return None, False
        tracked = self._tracked.get(request.request_id) or self.begin(request)
        adapter, awaits = tracked.adapter, tracked.state is _State.AWAITING
        if adapter is not None and not adapter.digest:
            if adapter.digest is not None and awaits:
                self._end_handover(tracked, _NO_ADAPTER)
            return None if adapter.digest is None else 0, False
        # vLLM repeats this call after a preemption or a failed load. Tell the two cases apart.
        failed = tracked.loaded_at == request.num_preemptions
        if not self._answered(tracked) or (
            awaits and self._should_await_handover(tracked, num_computed)
        ):
            return None, False
        tracked.outdated = num_computed > 0 and self._distrusts_hits(tracked)
        tracked.outdated |= adapter is not None and adapter.read_only
        tracked.state = _State.STARTING
        tracked.local, tracked.saved, tracked.loaded = num_computed, 0, 0
        if failed or tracked.match is None:
            return 0, False
        tracked.saved = tracked.match.in_blocks()
        if tracked.handover.announces:
            tracked.snapshot = self._prompt_hit(tracked)
        if not self._reads:
            return 0, False
        tokens = self._loadable_tokens(tracked, tracked.match, request, num_computed)
        return (tokens - num_computed, not self._options.sync) if tokens else (0, False)

    def _trust_empty_cache(self) -> None:
        """Clears the flags that mark vLLM's prefix cache as stale, if that cache is now empty."""
        in_doubt = self._cache_outdated or self._adapters.has_cached()
        if in_doubt and internals.pool_is_empty(self.block_pool):
            self._cache_outdated = False
            self._adapters.on_empty_cache()

    def _loadable_tokens(
        self, tracked: _Tracked, match: hits.Hits, request: Any, num_computed: int
    ) -> int:
        """Returns the length of the longest stored prefix from which vLLM can resume, or 0."""
        # `whole` is true if the hit may include the prompt's last token, which vLLM recomputes.
        # After a full hit, a Mamba layer would apply the last token to its state twice.
        # After a full hit, a sliding-window layer may lack the KV to recompute the last token.
        # A synchronous load must leave at least one token for its step to compute.
        # A draft model cannot reuse the last token's KV, which depends on the next sampled token.
        whole = self.rules.is_plain and not (self._options.sync or self._has_draft)
        limit = tracked.limits.load_end(num_computed, request.num_tokens - (not whole))
        # Load only the prompt if this model might compute different KV in decode than in prefill.
        if not self.rules.saves_answers:
            limit = min(limit, request.num_prompt_tokens)
        tokens = tracked.saved
        if num_computed or self._lookahead or tokens > limit or tracked.tails:
            tokens = match.longest(computed=num_computed, limit=limit, lookahead=self._lookahead)
        if not self.rules.is_plain:
            shared = min(match.shared_tokens(), self._max_hit_tokens(request))
            if shared > max(tokens, num_computed):
                internals.mark_fork(request, shared)
        return tokens

    def _distrusts_hits(self, tracked: _Tracked) -> bool:
        """Returns whether hits in vLLM's own cache or in other connectors may be stale.

        A hit is stale if its KV was computed with old weights or an old LoRA adapter.
        """
        # Other connectors do not notice when the weights or a LoRA adapter change.
        if self.weights.named and not self.alone:
            return True
        if tracked.adapter is not None and (
            not self.alone or self._adapters.is_mixed(tracked.adapter)
        ):
            return True
        return self._cache_outdated

    def _answered(self, tracked: _Tracked) -> bool:
        """Starts a prefix lookup if one is needed, and returns whether it has finished.

        If the lookup failed, `tracked.match` is None.
        """
        if tracked.keys is None or tracked.asked_at != tracked.request.num_preemptions:
            self._ask(tracked)
        if not self._collect(tracked):
            return False
        tracked.renewed = time.monotonic() - tracked.asked_s > _STALE_S and not tracked.renewed
        if tracked.renewed:
            self._ask(tracked)
        return not tracked.renewed

    def _collect(self, tracked: _Tracked) -> bool:
        """Collects the result of the request's lookup. Returns False if it is still running."""
        try:
            if tracked.pending is not None:
                if not tracked.pending.done():
                    return False
                self._take_match(tracked, tracked.pending)
        # A lookup can fail, for example if a new node rejects the engine's auth token.
        except kvstore.KvstoreError as error:
            self._link.note_match(answered=False, why=str(error))
        tracked.pending = None
        return True

    def _prefetch(self) -> None:
        """Starts promoting blocks from SSD for the requests that are still in vLLM's queue."""
        asked, self._prefetch_candidates = self._prefetch_candidates, {}
        for name, tracked in asked.items():
            started = tracked.loaded_at >= 0 or tracked.state is _State.RUNNING
            if started or name not in self._tracked or tracked.keys is None:
                continue
            if not self._collect(tracked):
                self._prefetch_candidates[name] = tracked
            elif tracked.on_disk and tracked.match is not None:
                assert self._link.store is not None
                most = tracked.request.num_tokens - (not self.rules.is_plain)
                limit = tracked.limits.load_end(tracked.local, most)
                keys = tracked.match.shard_keys(
                    kvstore.GroupKeys(self._link.store.spec), tracked.keys, tracked.local, limit
                )
                self._prefetches.add(self._link.store, keys)

    def _take_match(self, tracked: _Tracked, pending: hits.PendingHits) -> None:
        store, blocks, num_tokens = (
            self._link.store,
            pending.blocks.wait(),
            tracked.request.num_tokens,
        )
        assert store is not None
        assert tracked.keys is not None
        tails = None if pending.tails is None else pending.tails.wait()
        num_tails = len(tracked.tails or ())
        tracked.match = hits.Hits(
            self.rules, self._link.groups, blocks, tails, num_tokens, num_tails
        )
        if blocks.answered and not tracked.counted:
            tracked.counted, tracked.on_disk = True, blocks.disk_tokens
            if self._link.splits is None:
                tokens = tracked.match.longest(limit=num_tokens)
                store.feedback.count_hit(tracked.keys, blocks, tokens)
        if tracked.keys:
            self._link.note_match(answered=blocks.answered)

    def _should_await_handover(self, tracked: _Tracked, num_computed: int) -> bool:
        """Returns whether this decode engine should keep waiting for the prefill engine's KV."""
        most = tracked.limits.load_end(num_computed, self._max_hit_tokens(tracked.request))
        most -= most % self.rules.step
        wanted = min(tracked.handover.awaited, most)
        found = self._prompt_hit(tracked)
        now, why = time.monotonic(), ""
        waited_s = now - tracked.arrived_s
        if max(found, num_computed) >= most:
            pass
        elif not self._reads:
            why = 'this engine\'s "kv_role" lets it load nothing'
        elif self._options.private:
            why = 'this engine has a private node; give both engines the same "address"'
        elif max(found, num_computed) >= wanted:
            why = f"that engine could announce only {wanted} of {most} tokens"
        elif tracked.handover.namespace not in (self._namespace(), *self._other_namespaces()):
            why = (
                "the engines have different namespaces or weight versions; compare their logs. "
                'If their pipeline stages differ, name both splits in "pipeline_splits"'
            )
        elif tracked.handover.lora != tracked.lora:
            why = "the engines have loaded different bytes for the LoRA adapter"
        # Blocks may arrive at the last moment, so do one more lookup after the deadline.
        elif tracked.asked_s - tracked.arrived_s >= self._options.handover_s:
            why = f"{found} of {wanted} tokens are in the store after {waited_s:.1f} s"
        else:
            least_s, most_s = _HANDOVER_POLL_RANGE_S
            if now - tracked.asked_s >= min(least_s + waited_s / 4, most_s):
                self._ask(tracked)
            return True
        self._end_handover(tracked, why)
        return False

    def _end_handover(self, tracked: _Tracked, why: str) -> None:
        """Stops waiting for a prefill engine's blocks. `why` is the error, or "" on success."""
        tracked.state = _State.MATCHING
        self._stats.update(handovers=1, handovers_missed=int(bool(why)))
        if why and self._warnings.due("handover"):
            _log.warning("a prompt that another engine has computed is computed again: %s", why)

    def _max_hit_tokens(self, request: Any) -> int:
        """Returns the longest possible hit for the request's prompt, in tokens."""
        # `left` is the number of tokens at the end of the prompt that vLLM must compute itself.
        left = self._unit if self._lookahead else 1
        return max(0, int(request.num_prompt_tokens) - left) // self.rules.step * self.rules.step

    @property
    def _has_state(self) -> bool:
        return any(group.kind == "state" for _, group in self._link.groups)

    def _prompt_hit(self, tracked: _Tracked) -> int:
        """Returns the length in tokens of the prompt's longest usable hit at the last lookup."""
        if tracked.match is None:
            return 0
        most = self._max_hit_tokens(tracked.request)
        return tracked.match.longest(limit=most, lookahead=self._lookahead)

    def _namespace(self) -> str:
        """Returns an id that is equal for engines with the same namespace and weight version.

        Returns "" if this engine cannot share its blocks with other engines.
        """
        store = self._link.store
        if store is None or self._options.private is not None:
            return ""
        return self.weights.shared_as(store.spec.namespace_id)

    def _other_namespaces(self) -> list[str]:
        """Returns the ids of the other namespaces from which this engine loads KV.

        They belong to engines that divide the same model into different pipeline stages.
        """
        names = (self.weights.shared_as(store.spec.namespace_id) for store in self._link.others)
        return [name for name in names if name]

    def allocated(self, request: Any, tables: tuple[list[int], ...], num_tokens: int) -> Move:
        """Queues the load of a request's hit, now that vLLM has allocated pages for it."""
        tracked = self._tracked[request.request_id]
        assert tracked.match is not None
        tracked.loaded, tracked.loaded_at = tracked.local + num_tokens, request.num_preemptions
        of_groups = [tables[table] for table, _ in self._link.groups]
        spans, blocks = (
            tracked.match.spans(tracked.loaded, of_groups, tracked.local),
            tracked.match.blocks,
        )
        assert self._link.store is not None
        primary = kvstore.GroupKeys(self._link.store.spec).primary
        size = self._link.groups[primary][1].block_tokens
        tracked.loading = of_groups[primary][tracked.local // size : tracked.loaded // size]
        # The full blocks of this hit came from the store, so they need not be saved again.
        if tracked.loaded % self._unit:
            tracked.saved = max(tracked.saved, tracked.loaded // self._unit * self._unit)
        if tracked.adapter is not None:
            self._adapters.loads(tracked.adapter)
        load = self._move(tracked, tracked.loaded, spans)
        if isinstance(blocks, SplitMatch):
            others = blocks.other_loads(tracked.loaded, of_groups, computed=tracked.local)
            load = replace(load, others=others)
        self._loads.append(load)
        if self.events:
            self.events.on_load(request, load)
        return load

    def disk_tokens(self, request: Any, num_tokens: int) -> int:
        """Returns how many of the loaded tokens were on an SSD."""
        # The end of a prefix moves to SSD first, so assume that the tokens on SSD come last.
        return min(num_tokens, self._tracked[request.request_id].on_disk)

    def end(self, request: Any, tables: Sequence[list[int]]) -> dict[str, Any] | None:
        """Stops tracking a request. Returns `kv_transfer_params` for a decode engine, or None.

        vLLM may free the request's pages at once, because the workers finish saving a page before
        it is reused.
        """
        tracked = self._tracked.pop(request.request_id, None)
        # Another connector could reuse a finished request's pages, so save them only when `alone`.
        if tracked is not None and self.alone and (rest := self._unsaved_end(tracked)):
            self._ended.append((tracked, tables, rest))
        elif tracked is not None and tracked.adapter is not None:
            self._adapters.end(tracked.adapter)
        if tracked is None or not tracked.handover.announces:
            return None
        tokens = max(0, tracked.saved - self._lookahead * self._unit)
        if self._has_state and tokens >= tracked.snapshot // self._unit * self._unit:
            tokens = tracked.snapshot
        tokens = min(tokens, self._max_hit_tokens(request))
        namespace, trouble = self._namespace(), self._handover_problem(tracked)
        return announcement(
            tracked.handover,
            tokens,
            namespace,
            trouble,
            self._engine,
            tracked.lora,
            tracked.limits.given,
            alone=self.alone,
        )

    def _unsaved_end(self, tracked: _Tracked) -> int:
        """Returns the token position up to which a finished request still needs saving, or 0."""
        if not (self._writes and internals.keeps_answers() and tracked.state is _State.RUNNING):
            return 0
        request = tracked.request
        computed = min(
            request.num_computed_tokens - request.num_in_flight_tokens, request.num_tokens
        )
        end = tracked.limits.save_end(computed) // self._unit * self._unit
        # The last block may be unsaved, because it had no key until its last token was sampled.
        unsaved = end > tracked.saved or (self._has_state and end > tracked.last_state)
        return end if unsaved and end >= request.num_prompt_tokens else 0

    def _handover_problem(self, tracked: _Tracked) -> str:
        """Returns the reason why this prompt's blocks may never reach the decode engine.

        Returns "" if no problem is known.
        """
        if self._options.private:
            return 'it has a private node; give both engines the same "address"'
        if not self._namespace():
            return "its weights may have changed, so it has keys of its own"
        if not tracked.has_keys:
            return _NO_ADAPTER
        if tracked.keys is None and self.weights.named:
            return "its weights have changed during the request"
        if tracked.match is not None and self._prompt_hit(tracked) >= self._max_hit_tokens(
            tracked.request
        ):
            return ""  # The store already has the prompt's blocks, so no save is needed.
        if not self._writes:
            return 'its "kv_role" lets it save nothing'
        return "its last save has failed" if self._save_failed else ""

    def take_stats(self) -> Stats | None:
        """Returns and resets the scheduler's counters.

        The result also carries the labels of the vllm:kvstore_info metric whenever they change.
        """
        data: dict[str, Any] = dict(self._stats)
        self._stats.clear()
        if not self._identity_published and self._link.store is not None:
            self._identity_published = True
            data[IDENTITY] = self._link.identity() | {"namespace": self._namespace()}
            data[IDENTITY][OTHER_SPLITS] = " ".join(self._other_namespaces())
        return Stats(data=data) if data else None

    # ---- scheduling a step

    def plan(self, step: Any) -> Plan:
        """Builds the step's connector metadata from vLLM's `SchedulerOutput`."""
        self._link.tend()
        plan = Plan(self._link.store is None, self._link.take_setup(), loads=self._loads)
        plan.computes = step.total_num_scheduled_tokens > 0
        plan.idle = self._steps_alone and not plan.computes
        self._loads = []
        for load in plan.loads:
            plan.fresh += load.pages()
        self._copied = {copy.dst_block_id for copy in step.kv_cache_block_copies or []}
        self._checkpoints = internals.checkpoints(step)
        prepared = [*(step.new_block_ids_to_zero or ()), *self._copied, *self._checkpoints]
        plan.fresh += prepared
        plan.prepared = prepared if self.alone else None
        computed = {}
        for new in step.scheduled_new_reqs:
            computed[new.req_id] = new.num_computed_tokens
            for table, pages in enumerate(new.block_ids):
                kept = new.num_computed_tokens // self.rules.table_tokens[table]
                plan.fresh += pages if table in self.rules.skipped else pages[kept:]
        cached = step.scheduled_cached_reqs
        for name, tables, tokens in zip(
            cached.req_ids, cached.new_block_ids, cached.num_computed_tokens, strict=True
        ):
            computed[name] = tokens
            for pages in tables or ():
                plan.fresh += pages
        for name, first in computed.items():
            if (tracked := self._tracked.get(name)) is not None:
                self._note_step(tracked, first)
        self._prefetch()
        plan.lora = self._adapters.take_plan() if self._has_lora else None
        if plan.lora is not None and plan.lora.used and self._on_cpu:
            self._distrust_base_requests(computed)
        if self._writes:
            state = step.kv_connector_block_state
            for name in step.num_scheduled_tokens | state.boundary_state_offloads:
                tracked = self._tracked.get(name)
                if tracked is None or tracked.outdated or not tracked.has_keys:
                    continue
                if tracked.keys is not None:
                    first = computed.get(name, tracked.saved)
                    end = first + step.num_scheduled_tokens.get(name, 0)
                    self._plan_save(plan, state, tracked, first, end)
        ended, self._ended = self._ended, []
        for tracked, tables, end in ended:
            if tracked.keys is not None and tracked.has_keys and not tracked.outdated:
                self._plan_final_save(plan, tracked, tables, end)
            # The workers release the adapter only in the next step, so this step's saves are safe.
            if tracked.adapter is not None:
                self._adapters.end(tracked.adapter)
        plan.hands_over = self._hands_over
        return plan

    def _note_step(self, tracked: _Tracked, first: int) -> None:
        """Records that this step computes the request, starting at the token `first`."""
        if tracked.adapter is not None:
            self._adapters.computes(tracked.adapter)
        # While the request waited, it may have gained a stale hit in vLLM's own prefix cache.
        starts = tracked.state is _State.STARTING
        if starts and first > tracked.loaded and self._distrusts_hits(tracked):
            tracked.outdated = True
        tracked.state = _State.RUNNING
        if not tracked.reported:
            self._report_prompt(tracked, first)
        if self.weights.encoder_outdated and tracked.request.mm_features:
            tracked.outdated = self._cache_outdated = True

    def _report_prompt(self, tracked: _Tracked, first: int) -> None:
        """Tells the store how many prompt tokens were local hits, store hits and misses.

        Call it in the request's first step. By then, vLLM has rolled back any failed load.
        """
        tracked.reported = True
        if (store := self._link.store) is not None:
            tokens = tracked.request.num_prompt_tokens
            cached = min(first, tokens)
            loaded = max(0, min(cached, tracked.loaded) - tracked.local)
            # Hits from other connectors are counted as hits in vLLM's own cache.
            store.feedback.count_prompt(
                engine=cached - loaded, loaded=loaded, computed=tokens - cached
            )

    def _distrust_base_requests(self, names: Iterable[str]) -> None:
        """Stops base-model requests from saving KV when they share a batch with a LoRA request.

        vLLM's CPU kernels have a bug that can apply the LoRA adapter to those base-model requests.
        """
        for name in names:
            if (tracked := self._tracked.get(name)) is not None and tracked.adapter is None:
                tracked.outdated = self._cache_outdated = True
                if self._warnings.due("base"):
                    _log.warning(
                        "on a CPU, vLLM may apply a LoRA adapter to a request without one in the "
                        "same batch. That request saves nothing, and nor do those that hit vLLM's "
                        "own prefix cache, until you reset it"
                    )

    def _plan_save(self, plan: Plan, state: Any, tracked: _Tracked, first: int, end: int) -> None:
        """Adds saves for the blocks and recurrent states that this step completes.

        The step computes the request's tokens [first, end).
        """
        name, unit = tracked.request.request_id, self._unit
        # Any block that vLLM recomputes is saved again, because the store has probably lost it.
        # The `+ 1` ignores the single token that vLLM recomputes after a full hit.
        start = tracked.saved = min(tracked.saved, (first + 1) // unit * unit)
        offers = state.boundary_state_offloads.get(name, [])
        if tracked.limits.save_end(end) // unit * unit <= start and not offers:
            return
        # `keyed` can be less than `end`, because a token cannot be hashed until it is sampled.
        keyed = self._extend_keys(tracked, max(end, *(tokens for _, _, tokens in offers), 0))
        keyed = self._save_end(tracked, keyed)
        tracked.saved = max(start, min(end, keyed) // unit * unit)
        tables, last = state.get_block_ids(name), tracked.saved
        spans = self._attention_spans(tracked, tables, start)
        tails: dict[int, list[kvstore.Span]] = defaultdict(list)
        for number, (table, group) in enumerate(self._link.groups):
            if group.kind != "state":
                continue
            size, pages = group.block_tokens, tables[table]
            snapshots = [(page, tokens) for of, page, tokens in offers if of == table]
            # vLLM may have found a Mamba state in its own cache. Save it if the store lacks it.
            if start < first == tracked.local:
                snapshots.append((pages[first // size - 1], first))
            for page, tokens in snapshots:
                block = (tokens - 1) // size
                # Skip pages that this request has freed, since another request may reuse them.
                own = pages[block : block + 1] == [page] or page in self._copied
                own |= self._checkpoints.get(page) == (name, tokens - first)
                if not (own and page and self._should_save_snapshot(tracked, tokens, keyed)):
                    continue
                if tokens % unit:
                    tails[tokens].append(kvstore.Span(number, block, [page]))
                else:
                    spans.append(kvstore.Span(number, block, [page]))
                    last = max(last, tokens)
                tracked.last_state = max(tracked.last_state, tokens)
                if tokens < tracked.request.num_prompt_tokens:
                    tracked.snapshot = max(tracked.snapshot, tokens)
        self._add_save(plan, tracked, last, spans)
        for tokens, states in tails.items():
            self._add_save(plan, tracked, tokens, self._tail_spans(tables, tokens) + states)

    def _save_end(self, tracked: _Tracked, tokens: int) -> int:
        """Caps `tokens` at the number of tokens that this request is allowed to save."""
        if not self.rules.saves_answers:
            tokens = min(tokens, tracked.request.num_prompt_tokens)
        return tracked.limits.save_end(tokens)

    def _attention_spans(
        self, tracked: _Tracked, tables: Sequence[list[int]], start: int
    ) -> list[kvstore.Span]:
        """Returns the attention layers' blocks to save, for the tokens [start, tracked.saved)."""
        spans: list[kvstore.Span] = []
        for number, (table, group) in enumerate(self._link.groups):
            if group.kind != "state":
                blocks = range(start // group.block_tokens, tracked.saved // group.block_tokens)
                pages = self.rules.pages_to_save(
                    tracked.request, table, group, tables[table], blocks
                )
                spans += hits.spans_of(number, blocks.start, pages)
        return spans

    def _tail_spans(self, tables: Sequence[list[int]], tokens: int) -> list[kvstore.Span]:
        """Returns the attention pages to save when a Mamba state is saved in the middle of a block.

        The pages cover that block from its start to the state's position, which is `tokens`.
        """
        spans: list[kvstore.Span] = []
        for number, (table, group) in enumerate(self._link.groups):
            if group.kind != "state":
                first = tokens // self._unit * self._unit // group.block_tokens
                end, pages = tokens // group.block_tokens, tables[table]
                spans += hits.spans_of(number, first, pages[first:end])
                if tokens % group.block_tokens:
                    # vLLM may append tokens to the page during the save, but readers ignore those.
                    # Over TCP, an append to a CPU page can break its checksum, which costs a miss.
                    spans += hits.spans_of(number, end, pages[end : end + 1])
        return spans

    def _should_save_snapshot(self, tracked: _Tracked, tokens: int, keyed: int) -> bool:
        """Returns whether the Mamba state at position `tokens` is worth saving for a later hit.

        `keyed` is the number of tokens that have block keys so far.
        """
        if tokens % self._unit:
            keyed = self._save_end(tracked, len(tracked.tails or ()) * self.rules.step)
        if tokens % self.rules.step or tokens > keyed or tokens == tracked.loaded:
            return False
        # With speculative decoding, Mamba states from decode steps may include rejected tokens.
        return self._speculation is None or tokens < tracked.request.num_prompt_tokens

    def _plan_final_save(
        self, plan: Plan, tracked: _Tracked, tables: Sequence[list[int]], end: int
    ) -> None:
        """Schedules the last save of a finished request, up to token position `end`."""
        if self._save_end(tracked, self._extend_keys(tracked, end)) < end:
            return
        start, tracked.saved = min(tracked.saved, end), end
        spans = self._attention_spans(tracked, tables, start)
        for number, (table, group) in enumerate(self._link.groups):
            if group.kind == "state":
                block = end // group.block_tokens - 1
                spans += hits.spans_of(number, block, tables[table][block : block + 1])
        # The request has freed its pages, so save only the pages that vLLM still has in its cache.
        kept, fresh = list[kvstore.Span](), set(plan.fresh)
        for span in spans:
            size = self._link.groups[span.group][1].block_tokens
            pages = [
                page
                * (page not in fresh and internals.cached_tokens(self.block_pool, page) == n * size)
                for n, page in enumerate(span.pages, span.first + 1)
            ]
            kept += hits.spans_of(span.group, span.first, pages)
        self._add_save(plan, tracked, end, kept)

    def _add_save(
        self, plan: Plan, tracked: _Tracked, tokens: int, spans: list[kvstore.Span]
    ) -> None:
        if spans:
            number = next(self._save_numbers)
            plan.saves[number] = self._move(tracked, tokens, spans)
            self._saves[number] = []
            if self.events:
                self.events.on_save(number, tracked.request, plan.saves[number])

    def _move(self, tracked: _Tracked, tokens: int, spans: list[kvstore.Span]) -> Move:
        assert self._link.store is not None
        assert tracked.keys is not None
        size = self._link.store.spec.block_tokens
        keys = tracked.keys[: tokens // size]
        if tokens % self._unit:
            assert tracked.tails is not None
            tail, units = tokens // self.rules.step, tokens // self._unit + 1
            keys = hits.with_tail(keys, tracked.tails[tail - 1 : tail], units * self._unit // size)
        node = tracked.handover.node or self._options.node
        ticket = tracked.adapter.ticket if tracked.adapter else 0
        # `_hands_over` asks the store to keep this engine's blocks for a decode engine to read.
        # In a MultiConnector, kvstore handles prefill/decode transfers only if the router asks.
        self._hands_over |= tracked.handover.announces and (self.alone or tracked.handover.directed)
        return Move(tracked.request.request_id, keys, spans, node, ticket, tokens=tokens)

    def on_report(self, report: Report) -> None:
        """Processes the workers' report after a step."""
        if report.workers:
            self._link.on_report(report.workers)
        if report.lora:
            self._adapters.on_report(report.lora)
        for number, stored in report.saves:
            answers = self._saves[number]
            answers.append(stored)
            if len(answers) == self._link.num_workers:
                del self._saves[number]
                self._save_failed = False in answers
                if self.events:
                    self.events.on_save_end(number, stored=all(answers))

    def on_failed_loads(self, requests: Collection[str], pages: Collection[int]) -> None:
        """Tells the store how many blocks failed to load, for its hit statistics.

        If one block fails, the request's later blocks count too, because vLLM recomputes them.
        """
        store = self._link.store
        if store is None or not (requests or pages):
            return
        for name, tracked in self._tracked.items():
            # A preempted request no longer owns the pages that it had loaded, so skip it.
            if tracked.loaded_at != tracked.request.num_preemptions:
                continue
            failed = (
                i for i, page in enumerate(tracked.loading) if name in requests or page in pages
            )
            if (first := next(failed, None)) is not None:
                store.feedback.count_failed_load(len(tracked.loading) - first)
                tracked.loading = ()

    def busy(self) -> bool:
        """Returns whether the engine must keep stepping even without requests."""
        saving = bool(self._saves or self._ended)
        return saving or not self._link.ready or bool(self.events and self.events.busy())

    # ---- keys

    def _on_new_weights(self) -> None:
        self._cache_outdated, self._identity_published = True, False
        if self.events:
            self.events.on_new_weights()
        for tracked in (*self._tracked.values(), *(each[0] for each in self._ended)):
            # This request's KV comes from the old weights. Drop its keys, so that it saves nothing.
            tracked.keys = tracked.tails = None
            tracked.pending = tracked.match = None

    def _extend_keys(self, tracked: _Tracked, tokens: int) -> int:
        """Computes missing block keys up to position `tokens`. Returns the number of tokens
        covered.
        """
        assert self._link.store is not None
        assert tracked.keys is not None
        size = self._link.store.spec.block_tokens
        if tokens // size > len(tracked.keys):
            tracked.keys = self._more_keys(self._link.store, tracked, tracked.keys)
        return len(tracked.keys) * size

    def _more_keys(
        self, store: kvstore.Store, tracked: _Tracked, known: kvstore.Keys | None
    ) -> kvstore.Keys:
        """Returns the keys of all of a request's full blocks, reusing the `known` leading keys."""
        first = len(known or ())
        tokens, extra = self._key_inputs(tracked, store.spec.block_tokens, first)
        if not known:
            return store.keys(tokens, salt=self.weights.salt, extra=extra)
        more = kvstore.make_keys(store.spec, tokens, extra=extra, parent=bytes(known[first - 1]))
        return kvstore.Keys(
            np.concatenate([known.array, more.array]), known.version, known.namespace_id
        )

    def _key_inputs(
        self, tracked: _Tracked, size: int, first: int
    ) -> tuple[Any, list[bytes | None] | None]:
        """Returns the data to hash into block keys: the token ids, and extras such as image hashes.

        The data starts at block `first`, and each block has `size` tokens.
        """
        request = tracked.request
        assert tracked.has_keys
        tokens = request.all_token_ids[first * size : self._request_keys.end(request)]
        digest = (tracked.adapter and tracked.adapter.digest) or b""
        blocks = range(first, first + len(tokens) // size)
        return tokens, self._request_keys.extra(request, blocks, size, digest)

    def close(self) -> None:
        """Stops the background threads, closes the store and stops the private node."""
        if self.events:
            self.events.close()
        self._prefetches.close()
        self._link.close()
