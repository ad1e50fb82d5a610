"""The worker side of the connector, which moves pages between vLLM's memory and the store.

A failed load or save never raises an exception, and only results in a cache miss. Only one thread
may use a `Worker`.
"""

from __future__ import annotations

import functools
import logging
import socket
import sys
from typing import Any, Final

import torch
from vllm.distributed.parallel_state import get_pp_group, get_tp_group
from vllm.logger import init_logger
from vllm.platforms import current_platform

import kvstore
from kvstore.integrations.connection import Throttle
from kvstore.integrations.splits import HeldGroup, layers_to_load
from kvstore.integrations.vllm import internals
from kvstore.integrations.vllm.blocks import describe, host_facts, layers_by_spec
from kvstore.integrations.vllm.identity.pages import why_hits_vary
from kvstore.integrations.vllm.identity.settings import separating_variables
from kvstore.integrations.vllm.options import Options
from kvstore.integrations.vllm.plan import Move, Plan, Report, Setup, WorkerGroups
from kvstore.integrations.vllm.reports import PINS, Stats
from kvstore.integrations.vllm.worker.layers import StepLayers
from kvstore.integrations.vllm.worker.lora import WorkerAdapters
from kvstore.integrations.vllm.worker.queued_steps import QueuedSteps

_log = init_logger("vllm.kvstore")
# An idle worker waits at most this long for a load to finish, so that new requests are not delayed.
_IDLE_WAIT_S: Final = 0.005


def _show_library_log() -> None:
    """Makes the kvstore library's log messages appear in vLLM's log."""
    library = logging.getLogger("kvstore")
    if not library.hasHandlers():
        library.handlers = list(logging.getLogger("vllm").handlers)
        library.setLevel(_log.getEffectiveLevel())


class Worker:
    """Loads and saves the KV pages of one tensor-parallel rank in one pipeline stage."""

    def __init__(self, vllm_config: Any, kv_cache_config: Any, options: Options) -> None:
        self._config, self._options = vllm_config, options
        if current_platform.is_cpu():
            # vLLM's CPU attention uses AMX instructions, but does not enable them first.
            # Enable AMX now, or a request that skips prefill could crash the worker with SIGILL.
            torch.cpu._init_amx()
        self._num_pages = kv_cache_config.num_blocks
        # vLLM later adds layers that have no KV of their own, so take the list of layers now.
        self._layers = layers_by_spec(kv_cache_config)
        self._variables = separating_variables()
        self._unsafe = ""
        self._groups: list[HeldGroup] = []
        self._views: list[list[Any]] = []
        self._address = ""
        self._engine = ""
        self._idle = False
        # vLLM may have discarded the KV in its pages during a pause.
        self._has_paused = False
        self._last_early_save = -1
        self._queued = QueuedSteps(internals.promised_depth(vllm_config))
        self._store: kvstore.Store | None = None
        # The node's memory stays page-locked for GPU copies as long as this connection is open.
        self._probe: kvstore.Store | None = None
        # `_pins` holds the last reported statistics about page-locked memory.
        self._pins = (0, 0, 0)
        self._cache: kvstore.GroupCache | None = None
        # `_others` loads KV saved by engines that divide the model into different pipeline stages.
        # Loads through `_others` report their completion to `_cache`, so only `_cache` is polled.
        self._others: list[tuple[kvstore.Store, kvstore.GroupCache]] = []
        self._report = Report([], [])
        # The loads of these requests have finished, whether or not they succeeded.
        self._loaded: set[str] = set()
        self._failed_loads: set[str] = set()
        self._failed_pages: set[int] = set()
        # These requests save nothing in this step, because their KV may be wrong.
        self._requests_with_bad_kv: set[str] = set()
        # An exception that was raised before the step must not cancel the step's saves.
        self._exception_before_step: BaseException | None = None
        self._stats = Stats()
        self._warnings = Throttle()
        # The results of these saves have not been reported to the scheduler yet.
        self._unreported: set[int] = set()
        self.layers = StepLayers()
        self.adapters = WorkerAdapters()
        self._loading: list[Move] = []  # These loads run layer by layer in the current step.
        # For each layer-wise save, `_saving` holds the error from starting it, or None on success.
        self._saving: dict[int, Exception | None] | None = None

    def register(self, kv_caches: dict[str, torch.Tensor]) -> None:
        """Records vLLM's KV tensors. Connecting must wait for the scheduler to send a namespace."""
        replicas = functools.cache(internals.head_replicas)
        for table, form, names in self._layers:
            layers = {name: kv_caches[name] for name in names}
            group, views = describe(self._config, form, layers, self._num_pages, replicas)
            self._groups.append(HeldGroup(table, group, tuple(names)))
            self._views.append(views)
            self._variables += host_facts(self._config, form, names[0], group)
        attention = [names[0] for _, form, names in self._layers if form.kind != "state"]
        backends = [internals.attention_backend(self._config, name) for name in attention]
        self._unsafe = why_hits_vary(backends)

    def pin(self) -> None:
        """Page-locks the local node's memory at startup, so that the GPU can access it directly."""
        # If the engine runs its own node, that node has not started or allocated any memory yet.
        if self._options.private is None and self._groups:
            _show_library_log()
            form = self._groups[0].group.block_spec(get_tp_group().world_size)
            self._probe = kvstore.pin_pool(form, self._views[0], self._options.connection.probe)

    def begin_step(self, plan: Plan) -> None:
        """Applies the step's connector metadata. Must be called before vLLM writes any page."""
        if plan.describe:
            stage, rank = get_pp_group().rank_in_group, get_tp_group().rank_in_group
            about = (socket.gethostname(), self._groups, self._variables, self._unsafe)
            self._report.workers = [WorkerGroups(stage, rank, *about)]
        if plan.setup is not None:
            self._open(plan.setup)
        if plan.hands_over and self._store is not None:
            self._store.begin_handovers()
        if plan.lora is not None:
            self.adapters.begin_step(plan.lora)
        self._idle, self._exception_before_step = plan.idle, sys.exc_info()[1]
        self._queued.add(plan.prepared, computes=plan.computes)
        self.release_pages(plan)
        self._has_paused = False

    def release_pages(self, plan: Plan) -> None:
        """Ends all use of the pages that the step overwrites. A second call changes nothing."""
        for number, move in plan.early_saves.items() if plan.engine == self._engine else ():
            if number <= self._last_early_save:
                continue
            self._last_early_save = number
            self._unreported.add(number)
            if self._has_paused:
                self._end_save(number, stored=None)
            else:
                self._finish_save(number, move, {})
        self.fence(plan.fresh)

    def pause(self) -> None:
        """Waits for all transfers, because vLLM may unmap or overwrite any page during a pause."""
        self._has_paused = True
        self._queued.add(None, computes=False)
        self.fence(None)

    def _open(self, setup: Setup) -> None:
        spec = setup.spec.with_rank(get_tp_group().rank_in_group, setup.spec.world_size)
        first = setup.first_groups[get_pp_group().rank_in_group]
        self._address, self._engine = setup.address, setup.engine
        _show_library_log()
        self._store = self._options.connect(setup.address, spec)
        self._cache = self._store.register_groups(dict(enumerate(self._views, first)))
        by_name = {
            name: view
            for held, views in zip(self._groups, self._views, strict=True)
            for name, view in zip(held.layers, views, strict=True)
        }
        for other, groups in setup.other_splits:
            store = self._store.attach(other.with_rank(spec.rank, spec.world_size))
            cache = store.register_groups(layers_to_load(groups, by_name), beside=self._cache)
            self._others.append((store, cache))
        if "GPU: " in (reason := self._store.transport_reason):
            _log.info("%s", reason)
        self.layers.name({i: names for i, (_, _, names) in enumerate(self._layers, first)})

    def fence(self, pages: list[int] | None) -> None:
        """Waits for the transfers that use any of `pages`. Pass None to wait for all transfers."""
        if self._cache is not None and pages != []:
            self._cache.fence(pages)

    def load(self, loads: list[Move]) -> None:
        """Starts the step's loads. Waits for them if they are synchronous and not layer-wise."""
        by_layer = self._loads_by_layer(loads)
        for move in loads:
            # The store is always open by the time the scheduler sends a load.
            assert self._cache is not None
            ordered = not self._queued.leave_alone(move.pages())
            try:
                if move.lora_ticket:
                    self.adapters.check_load(move.lora_ticket)
                if by_layer:
                    self.layers.load(self._cache, move)
                    blocks = len(move.pages())
                else:
                    blocks = self._cache.load(
                        move.keys, move.spans, tag=move.request, ordered=ordered
                    )
                for other in move.others:
                    _, cache = self._others[other.split]
                    blocks += cache.load(other.keys, other.spans, tag=move.request, ordered=ordered)
                self._stats.add("blocks_asked_for", blocks)
            # After any error, the load is reported as failed so that vLLM can recompute.
            except Exception as error:
                self._warn_start_failed("load", move, error)
                self._cache.load(move.keys, [], tag=move.request)
                self._failed_loads.add(move.request)
                self._fail(set(move.pages()))
        self._loading = loads if by_layer else []
        waits = self._options.sync and loads and not by_layer
        self._requests_with_bad_kv = self._wait_for(loads) if waits else set()

    def _loads_by_layer(self, loads: list[Move]) -> bool:
        """Returns whether the step's loads can run layer by layer."""
        if not (self._options.layerwise and self._options.sync and loads and self.layers.hooked):
            return False
        assert self._store is not None
        size = kvstore.GroupKeys(self._store.spec).own_size(0)
        writers = {writer for move in loads for span in move.spans for writer in span.writers}
        # `own` is true if all blocks were saved with this engine's TP size and pipeline stages.
        own = writers <= {size} and not any(move.others for move in loads)
        return len(self._groups) == 1 and own

    def _end_layer_loads(self) -> None:
        """Finishes layer-wise loads. Call it after the forward pass, before committing saves."""
        loads, self._loading = self._loading, []
        if loads and not self.layers.end_loads():
            _log.warning(
                "vLLM does not wait for each layer of this model, so layer-wise loads stop"
            )
            self._failed_loads |= {move.request for move in loads}
            self._fail({page for move in loads for page in move.pages()})
        if loads:
            self._requests_with_bad_kv = self._wait_for(loads)

    def _wait_for(self, loads: list[Move]) -> set[str]:
        """Waits for synchronous loads, and returns the requests whose load failed on any rank.

        TP ranks exchange activations, so one rank's failed load corrupts the new KV on every rank.
        """
        self.fence([page for move in loads for page in move.pages()])
        self._drain()
        lost = torch.tensor([move.request in self._failed_loads for move in loads], device="cpu")
        lost = lost.int()
        if get_tp_group().world_size > 1:
            torch.distributed.all_reduce(lost, group=get_tp_group().cpu_group)
        self._loaded.clear()  # vLLM expects no completion report for synchronous loads.
        self._failed_loads.clear()
        return {move.request for move, count in zip(loads, lost, strict=True) if count}

    def save_layer(self, layer: str, saves: dict[int, Move]) -> None:
        """Saves the KV of a layer that vLLM has just computed."""
        if not self._options.layerwise or self._cache is None:
            return
        if self._saving is None:
            self._unreported |= saves.keys()
            # A page that grows is copied after the forward pass, so it cannot go layer by layer.
            whole = {number: move for number, move in saves.items() if not move.grows}
            self._saving = {number: self._begin(number, move) for number, move in whole.items()}
        self.layers.computed(layer)

    def _begin(self, number: int, move: Move) -> Exception | None:
        assert self._cache is not None
        try:
            self.layers.save(self._cache, number, move)
        except Exception as error:  # `save` reports the error at the end of the step.
            return error
        return None

    def save(self, saves: dict[int, Move]) -> None:
        """Saves the step's KV after the forward pass. In layer-wise mode, it completes the saves.

        The scheduler gets exactly one result for each save, including skipped and failed ones.
        """
        self._end_layer_loads()
        refused = set()
        # If the forward pass raised an exception, its KV may be incomplete and must not be saved.
        if sys.exc_info()[1] is not self._exception_before_step:
            self._requests_with_bad_kv |= {move.request for move in saves.values()}
        else:
            refused = self.adapters.refused(saves)
            self._requests_with_bad_kv |= refused
        begun, self._saving = self._saving or {}, None
        self._unreported |= saves.keys() - begun.keys()
        for number, move in saves.items():
            if move.request in self._requests_with_bad_kv and number not in begun:
                self._end_save(number, stored=None if move.request in refused else False)
            else:
                self._finish_save(number, move, begun)

    def _finish_save(self, number: int, move: Move, begun: dict[int, Exception | None]) -> None:
        """Starts a save, or ends one that has begun layer by layer."""
        assert self._cache is not None
        try:
            if number not in begun:
                blocks = self._cache.save(
                    move.keys, move.spans, tag=number, node=move.node, growing=move.grows
                )
            elif (failure := begun[number]) is not None:
                raise failure
            else:
                blocks = self.layers.end_save(
                    number, keep=move.request not in self._requests_with_bad_kv
                )
            self._stats.add("blocks_to_save", blocks)
        except Exception as error:  # A failed save only causes a cache miss later.
            self._warn_start_failed("save", move, error)
            # Some transfers may have started before the error, so wait for them.
            self.fence(move.pages())
            self._stats.add("saves_failed", self._end_save(number, stored=False))

    def _end_save(self, number: int, *, stored: bool | None) -> bool:
        """Adds a save's result to the next report. Returns False if it was already reported."""
        if unreported := number in self._unreported:
            self._unreported.remove(number)
            self._report.saves.append((number, stored))
        return unreported

    def _warn_start_failed(self, verb: str, move: Move, error: Exception) -> None:
        if self._warnings.due(verb):
            _log.warning("a %s for request %s could not begin: %r", verb, move.request, error)

    def _drain(self) -> None:
        if self._cache is None:
            return
        drained = self._cache.drain()
        self._loaded |= {str(name) for name in drained.loaded}
        self._failed_loads |= {str(name) for name in drained.failed_loads}
        self._fail(drained.failed_pages)
        self._stats.add("loaded_bytes", drained.loaded_bytes)
        self._stats.add("saved_bytes", drained.saved_bytes)
        self._stats.add("load_seconds", list(drained.load_seconds.values()))
        self._stats.add("save_seconds", list(drained.save_seconds.values()))
        for verb, failed in (("load", drained.failed_loads), ("save", drained.failed_saves)):
            if failed and self._warnings.due(f"failed {verb}"):
                _log.warning(
                    "a %s has failed, since a node is away, slow or full; `kvstore stat %s` shows "
                    "the nodes. This is logged once a minute at most",
                    *(verb, self._address),
                )
        for number in drained.saved:
            assert isinstance(number, int)
            failed_save = number in drained.failed_saves
            if self._end_save(number, stored=not failed_save):
                self._stats.add("saves_failed", failed_save)

    def _fail(self, pages: set[int]) -> None:
        self._failed_pages |= pages
        self._stats.add("blocks_lost", len(pages))

    def take_loads(self) -> tuple[set[str], set[str]]:
        """Returns the requests whose asynchronous load has finished, and the subset that failed."""
        if self._idle and self._cache is not None:
            self._cache.wait_for_load(_IDLE_WAIT_S)
        # vLLM may call this method again between steps, and those calls must not block.
        self._idle = False
        self._drain()
        loaded, self._loaded = self._loaded, set()
        failed = self._failed_loads & loaded
        self._failed_loads -= failed
        return loaded, failed

    def take_failed_pages(self) -> set[int]:
        """Returns the pages that have failed to load since the last call."""
        failed, self._failed_pages = self._failed_pages, set()
        return failed

    def take_report(self) -> Report | None:
        """Returns the pending report for the scheduler, or None if there is nothing to report."""
        report, self._report = self._report, Report([], [])
        report.lora = self.adapters.take_report()
        return report if report.workers or report.saves or report.lora else None

    def take_stats(self) -> Stats | None:
        """Returns and resets the worker's load and save statistics.

        The result also carries the amount of page-locked memory whenever that amount changes.
        """
        stats, self._stats = self._stats, Stats()
        if (pins := kvstore.pinned_memory()) != self._pins:
            stage, ranks = get_pp_group().rank_in_group, get_tp_group()
            stats.data[PINS] = {str(stage * ranks.world_size + ranks.rank_in_group): list(pins)}
            self._pins = pins
        return None if stats.is_empty() else stats

    def close(self) -> None:
        """Waits until the remaining transfers finish or time out, and closes the stores."""
        if self._store is not None:
            self.fence(None)
            for store, _ in self._others:
                store.close()
            self._store.close()
        if self._probe is not None:
            self._probe.close()
