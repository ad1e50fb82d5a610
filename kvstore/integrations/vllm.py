"""vLLM keeps its KV in a store: named in `--kv-transfer-config`, no code (docs/engines.md).

    scheduler: a request comes → match in the background → so many tokens need no computing
               a step is planned → Plan: which pages to load, and to save once they are computed
    worker:    load → forward → save, page by page, between vLLM's own memory and the store

vLLM makes one `KvstoreConnector` in its scheduler and one in each worker. They share nothing but
the plans. Everything goes on in the background: a match that is not done yet defers its request,
and so does a load. Pages are fenced before they are written anew.

With `"load": "sync"` a step loads and computes at once, so it may compute from blocks that did not
come. Nobody else may see that: the pages are kept out of vLLM's prefix cache, and are not saved.
"""

from __future__ import annotations

import itertools
import time
from collections.abc import Iterable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

import numpy as np
import torch
from vllm.distributed.kv_transfer.kv_connector.v1.base import (
    KVConnectorBase_V1,
    KVConnectorMetadata,
    KVConnectorRole,
    SupportsHMA,
)
from vllm.distributed.parallel_state import get_tp_group
from vllm.logger import init_logger

import kvstore
from kvstore.errors import InvalidArgument
from kvstore.integrations.vllm_blocks import extra_keys, layer_view, of_this_rank, spec_of
from kvstore.integrations.vllm_reports import EndedSaves, Events, Metrics, Stats
from kvstore.keys import make_keys

_log = init_logger("vllm.kvstore")  # below "vllm", whose lines are shown
_OPTIONS: Final = (
    *("address", "token_file", "timeout_s", "transport", "replicas", "load", "model", "weights"),
)
_STALE_S: Final = 1.0  # a match that old is made again
_TELL_S: Final = 60.0  # between two warnings of the same


@dataclass(frozen=True, slots=True)
class Move:
    """Blocks of one request and their pages: `pages[i]` is for `keys[skip + i]`."""

    request: str
    keys: kvstore.Keys
    skip: int
    pages: list[int]


@dataclass
class Plan(KVConnectorMetadata):
    """What the workers do in one step."""

    fresh: list[int] = field(default_factory=list)  # pages that get another content
    loads: list[Move] = field(default_factory=list)
    saves: dict[int, Move] = field(default_factory=dict)  # by their numbers


class KvstoreConnector(KVConnectorBase_V1, SupportsHMA):
    """What vLLM calls; the names are its own."""

    def __init__(self, vllm_config: Any, role: KVConnectorRole, kv_cache_config: Any) -> None:
        super().__init__(vllm_config, role, kv_cache_config)
        given = vllm_config.kv_transfer_config
        options = _options(vllm_config)
        if given.kv_load_failure_policy != "recompute" and role == KVConnectorRole.SCHEDULER:
            _log.warning(
                "a request whose blocks are lost on the way will fail; "
                'set "kv_load_failure_policy": "recompute"'
            )
        spec = spec_of(vllm_config, kv_cache_config, options)
        store = kvstore.connect(
            options["address"],
            spec if role == KVConnectorRole.SCHEDULER else of_this_rank(spec),
            token=Path(options["token_file"]) if "token_file" in options else None,
            timeout_s=float(options.get("timeout_s", 5.0)),
            transport=options.get("transport", "auto"),
            replicas=int(options.get("replicas", 1)),
            wait=False,
        )
        self._layers = kv_cache_config.kv_cache_groups[0].layer_names
        self._events = None
        if vllm_config.kv_events_config and vllm_config.kv_events_config.enable_kv_cache_events:
            hash_tokens = kv_cache_config.hash_block_size or spec.block_tokens
            self._events = Events(spec.world_size, spec.block_tokens, hash_tokens)
        self._sync = options["load"] == "sync"
        self._worker = _Worker(store, sync=self._sync)
        self._scheduler = _Scheduler(
            store,
            self._events,
            reads=given.is_kv_consumer,
            writes=given.is_kv_producer,
            sync=self._sync,
        )

    @property
    def requires_kv_delivery(self) -> bool:
        """A save that is lost is only a later miss."""
        return False

    # ---- scheduler

    def on_new_request(self, request: Any) -> None:
        self._scheduler.begin(request)

    def get_num_new_matched_tokens(
        self, request: Any, num_computed_tokens: int
    ) -> tuple[int | None, bool]:
        return self._scheduler.matched(request, num_computed_tokens)

    def update_state_after_alloc(self, request: Any, blocks: Any, num_external_tokens: int) -> None:
        if num_external_tokens:
            pages = blocks.get_block_ids()[0]
            load = self._scheduler.allocated(request, pages, num_external_tokens)
            if self._sync:  # vLLM offers them to other requests already, also if the load fails
                self._kv_cache_manager.evict_blocks(set(pages[load.skip :]))

    def build_connector_meta(self, scheduler_output: Any) -> Plan:
        return self._scheduler.plan(scheduler_output)

    def update_connector_output(self, connector_output: Any) -> None:
        if self._events and connector_output.kv_connector_worker_meta:
            self._events.hear(connector_output.kv_connector_worker_meta)

    def take_events(self) -> Iterable[Any]:
        return self._events.take() if self._events else ()

    def has_pending_push_work(self) -> bool:
        """An idle engine makes further steps until its last saves are announced."""
        return self._events is not None and self._events.pending()

    def request_finished(self, request: Any, block_ids: Any) -> tuple[bool, None]:
        return self.request_finished_all_groups(request, (block_ids,))

    def request_finished_all_groups(self, request: Any, block_ids: Any) -> tuple[bool, None]:
        self._scheduler.end(request)
        return False, None

    # ---- worker

    def register_kv_caches(self, kv_caches: dict[str, torch.Tensor]) -> None:
        self._worker.register([kv_caches[name] for name in self._layers])

    def handle_preemptions(self, kv_connector_metadata: Plan) -> None:
        self._worker.fence(kv_connector_metadata.fresh)

    def start_load_kv(self, forward_context: Any, **kwargs: Any) -> None:
        self._worker.load(self._get_connector_metadata().loads)

    def wait_for_layer_load(self, layer_name: str) -> None:
        """All layers came with `start_load_kv`."""

    def save_kv_layer(self, layer_name: str, kv_layer: Any, attn_metadata: Any, **_: Any) -> None:
        """All layers go with `wait_for_save`."""

    def wait_for_save(self) -> None:
        self._worker.save(self._get_connector_metadata().saves)

    def get_finished(self, finished_req_ids: set[str]) -> tuple[None, set[str] | None]:
        return None, self._worker.finished() or None

    def get_block_ids_with_load_errors(self) -> set[int]:
        return self._worker.take_failed()

    def build_connector_worker_meta(self) -> EndedSaves | None:
        ended = self._worker.take_ended_saves()
        return EndedSaves(ended) if ended and self._events else None

    def get_kv_connector_stats(self) -> Stats | None:
        return self._worker.take_stats()

    @classmethod
    def build_kv_connector_stats(cls, data: dict[str, Any] | None = None) -> Stats:
        return Stats(data=data or {})

    @classmethod
    def build_prom_metrics(cls, *given: Any) -> Metrics:
        return Metrics(*given)

    def shutdown(self) -> None:
        self._worker.close()


def _options(vllm_config: Any) -> dict[str, Any]:
    options = dict(vllm_config.kv_transfer_config.kv_connector_extra_config)
    if unknown := sorted(options.keys() - set(_OPTIONS)):
        raise InvalidArgument(
            f"kv_connector_extra_config has {', '.join(unknown)}; known: {', '.join(_OPTIONS)}"
        )
    if "address" not in options:
        raise InvalidArgument(
            'kv_connector_extra_config has no "address": HOST:PORT of a kvstore node or master'
        )
    if options.setdefault("load", "async") not in ("async", "sync"):
        raise InvalidArgument(f'"load" is {options["load"]!r}; it is "async" or "sync"')
    runs_ahead = vllm_config.scheduler_config.async_scheduling or vllm_config.use_v2_model_runner
    if options["load"] == "sync" and runs_ahead:
        raise InvalidArgument(
            '"load": "sync" needs --no-async-scheduling and VLLM_USE_V2_MODEL_RUNNER=0: else vLLM '
            "goes on computing from blocks whose load has failed"
        )
    return options


# ---- the scheduler's side ------------------------------------------------------------------------


@dataclass(slots=True)
class _Tracked:
    """A request between its arrival and its end."""

    request: Any
    keys: kvstore.Keys  # of its full blocks so far
    match: kvstore.Transfer[kvstore.Match]
    asked_s: float
    held: int = 0  # leading blocks that are in the store, or on their way
    first: int = 0  # block from which on the store was to help
    num_loads: int = 0
    renewed: bool = False  # the match is a second one, and no third is made before its answer


class _Scheduler:
    """Which tokens need no computing, and which pages go where. One thread."""

    def __init__(
        self, store: kvstore.Store, events: Events | None, *, reads: bool, writes: bool, sync: bool
    ) -> None:
        self._store, self._events = store, events
        self._reads, self._writes, self._sync = reads, writes, sync
        self._save_numbers = itertools.count()
        self._told_s = -_TELL_S
        self._way = "none yet"
        self._block_tokens = store.spec.block_tokens
        self._tracked: dict[str, _Tracked] = {}
        self._loads: list[Move] = []

    def begin(self, request: Any) -> _Tracked:
        keys = self._more_keys(request, None)
        match = self._store.match_async(keys, ranks=self._store.spec.world_size)
        tracked = self._tracked[request.request_id] = _Tracked(
            request, keys, match, time.monotonic()
        )
        return tracked

    def matched(self, request: Any, num_computed: int) -> tuple[int | None, bool]:
        """Further tokens that the store has; None: ask again in the next step."""
        tracked = self._tracked.get(request.request_id) or self.begin(request)
        if not tracked.match.done():
            return None, False
        if time.monotonic() - tracked.asked_s > _STALE_S and not tracked.renewed:
            loads, tracked = tracked.num_loads, self.begin(request)
            tracked.num_loads, tracked.renewed = loads, True
            return None, False
        tracked.renewed = False
        tracked.held = tracked.match.wait().blocks
        if tracked.num_loads > request.num_preemptions:  # the last one failed: compute it
            tracked.held = 0
        tracked.first = num_computed // self._block_tokens
        # Of a prompt that is held whole vLLM computes the last token again; a step that loads
        # must be left something to compute.
        tokens = request.num_tokens - 1 if self._sync else request.num_tokens
        blocks = min(tracked.held, tokens // self._block_tokens) - tracked.first
        if blocks <= 0 or not self._reads:
            return 0, False
        return blocks * self._block_tokens, not self._sync

    def allocated(self, request: Any, pages: list[int], num_tokens: int) -> Move:
        tracked = self._tracked[request.request_id]
        end = tracked.first + num_tokens // self._block_tokens
        tracked.num_loads += 1
        keys, name = tracked.keys[:end], request.request_id
        self._loads.append(Move(name, keys, tracked.first, pages[tracked.first : end]))
        return self._loads[-1]

    def plan(self, step: Any) -> Plan:
        self._store.drain()  # of matches nobody has asked for
        self._tell()
        plan = Plan(loads=self._loads)
        self._loads = []
        for load in plan.loads:
            plan.fresh += load.pages
        computed = {}
        for new in step.scheduled_new_reqs:
            computed[new.req_id] = new.num_computed_tokens
            plan.fresh += new.block_ids[0][new.num_computed_tokens // self._block_tokens :]
        cached = step.scheduled_cached_reqs
        for name, pages, tokens in zip(
            cached.req_ids, cached.new_block_ids, cached.num_computed_tokens, strict=True
        ):
            computed[name] = tokens
            plan.fresh += pages[0] if pages else []
        for name, tokens in step.num_scheduled_tokens.items():
            if self._writes and name in self._tracked:
                self._plan_save(plan, step, name, computed[name], computed[name] + tokens)
        return plan

    def _plan_save(self, plan: Plan, step: Any, name: str, first: int, end: int) -> None:
        """The blocks that are full when tokens [first, end) are computed."""
        tracked, size = self._tracked[name], self._block_tokens
        # What is computed again was lost, but for a prompt's last token (`matched`).
        tracked.held = min(tracked.held, (first + 1) // size)
        full = end // size
        if full > len(tracked.keys):
            tracked.keys = self._more_keys(tracked.request, tracked.keys)
            full = min(full, len(tracked.keys))  # of a token just drawn the number may be unknown
        if full <= tracked.held:
            return
        pages = step.kv_connector_block_state.get_block_ids(name)[0][tracked.held : full]
        number = next(self._save_numbers)
        plan.saves[number] = Move(name, tracked.keys[:full], tracked.held, pages)
        if self._events:
            self._events.expect(number, tracked.request, range(tracked.held, full))
        tracked.held = full

    def _tell(self) -> None:
        """An operator should hear whether there is a store, and why not."""
        way = self._store.transport
        if way != self._way:
            _log.info("KV is kept in the store, by %s", way)
            self._way = way
        elif way == "none yet" and time.monotonic() - self._told_s > _TELL_S:
            self._told_s = time.monotonic()
            _log.warning("no store yet, everything is computed: %s", self._store.transport_reason)

    def end(self, request: Any) -> None:
        self._tracked.pop(request.request_id, None)

    def _more_keys(self, request: Any, known: kvstore.Keys | None) -> kvstore.Keys:
        """Keys of all full blocks of a request, of which some are known."""
        size = self._block_tokens
        first = 0 if known is None else len(known)
        tokens = request.all_token_ids[first * size :]
        named = extra_keys(request, range(first, first + len(tokens) // size), size)
        extra = [repr(keys).encode() if keys else None for keys in named] if named else None
        if known is None or first == 0:
            return self._store.keys(tokens, extra=extra)
        parent = known[first - 1]
        more = make_keys(self._store.spec, tokens, extra=extra, parent=bytes(parent))
        return kvstore.Keys(
            np.concatenate([known.array, more.array]), known.version, known.namespace_id
        )


# ---- a worker's side -----------------------------------------------------------------------------


class _Worker:
    """Moves pages. One thread."""

    def __init__(self, store: kvstore.Store, *, sync: bool) -> None:
        self._store, self._sync = store, sync
        self._spoiled: set[str] = set()  # requests that this step computes from lost blocks
        self._ended_saves: list[tuple[int, bool]] = []
        self._cache: kvstore.PagedCache | None = None
        self._failed: set[int] = set()
        self._stats: dict[str, int] = {}

    def register(self, layers: list[torch.Tensor]) -> None:
        spec = self._store.spec
        views = [layer_view(layer, spec.layout) for layer in layers]
        self._cache = self._store.register_paged(views)

    @property
    def cache(self) -> kvstore.PagedCache:
        assert self._cache is not None
        return self._cache

    def fence(self, pages: list[int]) -> None:
        if pages:
            self.cache.fence(pages)

    def load(self, loads: list[Move]) -> None:
        for move in loads:
            self._count("blocks_asked_for", len(move.pages))
            self.cache.load(self._own(move), move.pages, skip_blocks=move.skip, tag=move.request)
        self._spoiled = self._wait_for(loads) if self._sync and loads else set()

    def _wait_for(self, loads: list[Move]) -> set[str]:
        """Requests that have lost a block on any rank: each rank computes from what all have."""
        self.cache.fence([page for move in loads for page in move.pages])
        self.finished()
        lost = torch.tensor(
            [len(self._failed.intersection(move.pages)) for move in loads], device="cpu"
        )
        if self._store.spec.world_size > 1:
            torch.distributed.all_reduce(lost, group=get_tp_group().cpu_group)
        return {move.request for move, count in zip(loads, lost, strict=True) if count}

    def save(self, saves: dict[int, Move]) -> None:
        for number, move in saves.items():
            if move.request in self._spoiled:
                self._ended_saves.append((number, False))
            else:
                self._count("blocks_to_save", len(move.pages))
                self.cache.save(self._own(move), move.pages, skip_blocks=move.skip, tag=number)

    def _own(self, move: Move) -> kvstore.Keys:
        return move.keys.with_rank(self._store.spec.rank, self._store.spec.world_size)

    def finished(self) -> set[str]:
        """Requests whose background load has ended, well or not."""
        if self._cache is None:
            return set()
        drained = self._cache.drain()
        self._fail(drained.failed_pages)
        self._count("saves_failed", len(drained.failed_saves))
        for number in drained.saved:
            assert isinstance(number, int)
            self._ended_saves.append((number, number not in drained.failed_saves))
        return {str(name) for name in drained.loaded}

    def _fail(self, pages: set[int]) -> None:
        self._failed |= pages
        self._count("blocks_lost", len(pages))

    def take_failed(self) -> set[int]:
        failed, self._failed = self._failed, set()
        return failed

    def take_ended_saves(self) -> list[tuple[int, bool]]:
        ended, self._ended_saves = self._ended_saves, []
        return ended

    def _count(self, name: str, blocks: int) -> None:
        self._stats[name] = self._stats.get(name, 0) + blocks

    def take_stats(self) -> Stats | None:
        data, self._stats = self._stats, {}
        return Stats(data=data) if any(data.values()) else None

    def close(self) -> None:
        self._store.close()
