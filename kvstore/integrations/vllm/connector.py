"""vLLM keeps its KV in a store: named in `--kv-transfer-config`, no code (docs/vllm.md).

    scheduler: a request comes → match in the background → so many tokens need no computing
               a step is planned → Plan: which pages to load, and to save once they are computed
    worker:    load → forward → save, page by page, between vLLM's own memory and the store

vLLM makes one `KvstoreConnector` in its scheduler (scheduler.py) and one in each worker
(worker.py). They share nothing but the messages of plan.py. Everything goes on in the
background: a match that is not done yet defers its request, and so does a load. Pages are fenced
before they are written again.

With `"load": "sync"` a step loads and computes at once, so it may compute from blocks that did not
come. Nobody else may see that: the pages are kept out of vLLM's prefix cache, and are not saved.
With `"layerwise": true` these loads, and saves, go on between the layers (layers.py).
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import torch
from vllm.distributed.kv_transfer.kv_connector.v1.base import (
    KVConnectorBase_V1,
    KVConnectorRole,
    KVConnectorTransferResults,
    SupportsHMA,
)
from vllm.logger import init_logger

from kvstore.integrations.releases import VLLM
from kvstore.integrations.vllm import internals
from kvstore.integrations.vllm.blocks import check_cacheable, fails_by_page
from kvstore.integrations.vllm.hooks import guard_pages, watch_adapters, watch_engine, watch_resets
from kvstore.integrations.vllm.options import read_options
from kvstore.integrations.vllm.plan import Plan, Report
from kvstore.integrations.vllm.reports import Metrics, Stats
from kvstore.integrations.vllm.scheduler import Scheduler
from kvstore.integrations.vllm.worker import Worker

_log = init_logger("vllm.kvstore")


class KvstoreConnector(KVConnectorBase_V1, SupportsHMA):
    """What vLLM calls; the names are its own."""

    def __init__(self, vllm_config: Any, role: KVConnectorRole, kv_cache_config: Any) -> None:
        super().__init__(vllm_config, role, kv_cache_config)
        with internals.starting(VLLM):
            self._start(vllm_config, role, kv_cache_config)

    def _start(self, vllm_config: Any, role: KVConnectorRole, kv_cache_config: Any) -> None:
        options = read_options(vllm_config)
        check_cacheable(vllm_config, kv_cache_config, sync=options.sync)
        self._sync, self._fails_by_page = options.sync, fails_by_page(kv_cache_config)
        if role == KVConnectorRole.SCHEDULER:
            internals.check_scheduler()
            if untested := VLLM.warning(internals.version()):
                _log.warning("%s", untested)
            self._scheduler = Scheduler(vllm_config, kv_cache_config, options)
            watch_engine(self._scheduler)
        else:
            self._worker = Worker(vllm_config, kv_cache_config, options)
            guard_pages(self._worker, vllm_config)
            if vllm_config.lora_config is not None:
                watch_adapters()

    @property
    def requires_kv_delivery(self) -> bool:
        """A save that is lost is only a later miss."""
        return False

    @property
    def supports_transfer_polling(self) -> bool:
        """vLLM then hears of a load's end with the step that ends next."""
        return not self._sync

    @property
    def has_unordered_loads(self) -> bool:
        """This asks for the promise that queued_steps.py relies on."""
        return bool(self._kv_transfer_config.is_kv_consumer)

    @classmethod
    def requires_piecewise_for_cudagraph(cls, extra_config: dict[str, Any]) -> bool:
        """A graph of the whole model would pass over the calls between its layers."""
        return bool(extra_config.get("layerwise"))

    @classmethod
    def kv_cache_access(cls, kv_transfer_config: Any) -> Any:  # noqa: ARG003 - vLLM names it
        """Only the worker's own copies touch the pages. GPUDirect registers a buffer of ours."""
        return internals.access_in_process()

    # ---- scheduler

    def bind_gpu_block_pool(self, gpu_block_pool: Any) -> None:
        with internals.starting(VLLM):
            internals.pool_is_empty(gpu_block_pool)  # Else it would fail after a weight update.
        self._scheduler.block_pool = gpu_block_pool
        if self._scheduler.events:
            watch_resets(gpu_block_pool, self._scheduler.events)

    def on_new_request(self, request: Any) -> None:
        self._scheduler.begin(request)

    def may_load_async(self, request: Any) -> bool:
        return self._scheduler.may_load_async(request)

    def get_num_new_matched_tokens(
        self, request: Any, num_computed_tokens: int
    ) -> tuple[int | None, bool]:
        return self._scheduler.matched(request, num_computed_tokens)

    def update_state_after_alloc(self, request: Any, blocks: Any, num_external_tokens: int) -> None:
        if num_external_tokens:
            tables = blocks.get_block_ids()
            for table in self._scheduler.rules.draft_windows:  # Nothing would fill those pages.
                internals.free_unread_pages(self, table, request)
                tables = internals.page_tables(self, request)
            load = self._scheduler.allocated(request, tables, num_external_tokens)
            if self._sync:  # vLLM offers them to other requests already, also if the load fails
                first = min(span.first for span in load.all_spans())
                internals.uncache_pages(self, set(tables[0][first:]))

    def get_external_cache_hit_sources(
        self, request: Any, num_external_tokens: int
    ) -> dict[Any, int]:
        """vLLM's "host" is DRAM, of whichever node."""
        source = internals.hit_sources()
        disk = self._scheduler.disk_tokens(request, num_external_tokens)
        tiers = {source.HOST: num_external_tokens - disk, source.DISK: disk}
        return {tier: tokens for tier, tokens in tiers.items() if tokens}

    def build_connector_meta(self, scheduler_output: Any) -> Plan:
        return self._scheduler.plan(scheduler_output)

    def update_connector_output(self, connector_output: Any) -> None:
        if connector_output.kv_connector_worker_meta:
            self._scheduler.hear(connector_output.kv_connector_worker_meta)
        self._scheduler.on_failed_loads(
            connector_output.failed_recving, connector_output.invalid_block_ids
        )

    def take_events(self) -> Iterable[Any]:
        return self._scheduler.events.take() if self._scheduler.events else ()

    def has_pending_push_work(self) -> bool:
        """An idle engine makes steps, and does not sleep, until all ranks' saves have ended."""
        return self._scheduler.busy()

    def reset_cache(self) -> bool:
        """The store is not cleared, since other engines may still have the old weights."""
        self._scheduler.weights.forget("vLLM has reset the connector's cache")
        return True

    def request_finished(self, request: Any, block_ids: Any) -> tuple[bool, Any]:
        return self.request_finished_all_groups(request, (block_ids,))

    def request_finished_all_groups(self, request: Any, block_ids: Any) -> tuple[bool, Any]:
        return False, self._scheduler.end(request, block_ids)

    # ---- worker

    def register_kv_caches(self, kv_caches: dict[str, torch.Tensor]) -> None:
        with internals.starting(VLLM):
            self._worker.register(kv_caches)

    def on_kv_cache_ready(self) -> None:
        self._worker.pin()

    def unregister_kv_caches(self) -> None:
        """vLLM unmaps the pages next, to sleep or to make room for a weight update."""
        self._worker.pause()

    def handle_preemptions(self, kv_connector_metadata: Plan) -> None:
        self._worker.begin_step(kv_connector_metadata)

    def start_load_kv(self, forward_context: Any, **kwargs: Any) -> None:
        self._worker.adapters.check_step()  # The V1 runner does not call `finish_forward`.
        self._worker.load(self._get_connector_metadata().loads)

    def finish_forward(self) -> None:
        """The V2 runner starts its loads only after sampling, when an adapter may be another."""
        self._worker.adapters.check_step()

    def wait_for_layer_load(self, layer_name: str) -> None:
        self._worker.layers.wait_for(layer_name)

    def save_kv_layer(self, layer_name: str, kv_layer: Any, attn_metadata: Any, **_: Any) -> None:
        self._worker.save_layer(layer_name, self._get_connector_metadata().saves)

    def wait_for_save(self) -> None:
        self._worker.save(self._get_connector_metadata().saves)

    def get_transfer_results(self, finished_req_ids: set[str]) -> KVConnectorTransferResults:
        loaded, failed = self._worker.take_loads()
        return KVConnectorTransferResults(
            finished_recving=loaded, failed_recving=set() if self._fails_by_page else failed
        )

    def get_block_ids_with_load_errors(self) -> set[int]:
        pages = self._worker.take_failed_pages()
        return pages if self._fails_by_page else set()

    def build_connector_worker_meta(self) -> Report | None:
        return self._worker.take_report()

    def get_kv_connector_stats(self) -> Stats | None:
        return (
            self._worker if self.role == KVConnectorRole.WORKER else self._scheduler
        ).take_stats()

    @classmethod
    def build_kv_connector_stats(cls, data: dict[str, Any] | None = None) -> Stats:
        return Stats(data=data or {})

    @classmethod
    def build_prom_metrics(cls, *given: Any) -> Metrics:
        return Metrics(*given)

    def shutdown(self) -> None:
        (self._worker if self.role == KVConnectorRole.WORKER else self._scheduler).close()
