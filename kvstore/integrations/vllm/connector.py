"""Implements the KV connector that users select with `--kv-transfer-config` (docs/vllm.md).

vLLM creates one `KvstoreConnector` in its scheduler (scheduler/) and one in each worker
(worker/). They communicate only through the messages in plan.py.

1. When a request arrives, the scheduler matches its prefix in the background.
2. Each step's connector metadata (`Plan`) lists the pages to load and to save.
3. The workers copy these pages directly between vLLM's memory and the store.

A request is deferred while its match or load is in flight. Before vLLM overwrites a page, the
worker waits for all transfers that use it.

With `"load": "sync"`, one step both loads and computes, so it may compute from blocks that failed
to load. To keep other requests from seeing that KV, the pages stay out of vLLM's prefix cache, and
are not saved after a failure. With `"layerwise": true`, synchronous loads and all saves proceed
layer by layer (worker/layers.py).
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
from kvstore.integrations.vllm.hooks import (
    guard_pages,
    watch_adapters,
    watch_allocations,
    watch_engine,
    watch_resets,
)
from kvstore.integrations.vllm.options import read_options
from kvstore.integrations.vllm.plan import Plan, Report
from kvstore.integrations.vllm.reports import Metrics, Stats
from kvstore.integrations.vllm.scheduler.scheduler import Scheduler
from kvstore.integrations.vllm.worker.worker import Worker

_log = init_logger("vllm.kvstore")


class KvstoreConnector(KVConnectorBase_V1, SupportsHMA):
    """Implements vLLM's connector interface by delegating to `Scheduler` or `Worker`."""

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
            watch_engine(self._scheduler.trust)
        else:
            self._worker = Worker(vllm_config, kv_cache_config, options)
            guard_pages(self._worker, vllm_config)
            if vllm_config.lora_config is not None:
                watch_adapters()

    @property
    def requires_kv_delivery(self) -> bool:
        """Returns False, because a lost save only causes a cache miss later."""
        return False

    @property
    def supports_transfer_polling(self) -> bool:
        """Lets vLLM poll asynchronous loads, so that it notices their completion sooner."""
        return not self._sync

    @property
    def has_unordered_loads(self) -> bool:
        """Tells vLLM that our loads do not wait for the engine steps that are queued on the GPU.

        A queued step may still write to a freed page, and so overwrite the KV that we load there.
        vLLM prevents this by reusing the page only after the step ends (worker/queued_steps.py).
        """
        return bool(self._kv_transfer_config.is_kv_consumer)

    @classmethod
    def requires_piecewise_for_cudagraph(cls, extra_config: dict[str, Any]) -> bool:
        """Returns True in layer-wise mode, because a full CUDA graph would skip the per-layer
        hooks.
        """
        return bool(extra_config.get("layerwise"))

    @classmethod
    def kv_cache_access(cls, kv_transfer_config: Any) -> Any:  # noqa: ARG003 - vLLM's signature
        """Declares that only the worker process accesses the KV pages.

        Even with GPUDirect, the NIC accesses only kvstore's staging buffer.
        """
        return internals.access_in_process()

    # ---- scheduler

    def bind_gpu_block_pool(self, gpu_block_pool: Any) -> None:
        with internals.starting(VLLM):
            # Try out vLLM's block pool now, so that an incompatible vLLM fails at startup.
            internals.pool_is_empty(gpu_block_pool)
            watch_allocations(gpu_block_pool, self._scheduler.stalls)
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
            # The draft model never reads the pages before its sliding window, so free them.
            for table in self._scheduler.rules.draft_windows:
                internals.free_unread_pages(self, table, request)
                tables = internals.page_tables(self, request)
            load = self._scheduler.allocated(request, tables, num_external_tokens)
            # A synchronous load may fail later, so keep its pages out of vLLM's prefix cache.
            if self._sync:
                first = min(span.first for span in load.all_spans())
                internals.uncache_pages(self, set(tables[0][first:]))

    def get_external_cache_hit_sources(
        self, request: Any, num_external_tokens: int
    ) -> dict[Any, int]:
        """Splits the loaded tokens by tier. The DRAM of any node counts as vLLM's "host"."""
        source = internals.hit_sources()
        disk = self._scheduler.disk_tokens(request, num_external_tokens)
        tiers = {source.HOST: num_external_tokens - disk, source.DISK: disk}
        return {tier: tokens for tier, tokens in tiers.items() if tokens}

    def build_connector_meta(self, scheduler_output: Any) -> Plan:
        return self._scheduler.plan(scheduler_output)

    def update_connector_output(self, connector_output: Any) -> None:
        if connector_output.kv_connector_worker_meta:
            self._scheduler.on_report(connector_output.kv_connector_worker_meta)
        self._scheduler.on_failed_loads(
            connector_output.failed_recving, connector_output.invalid_block_ids
        )
        self._scheduler.on_ended_loads(connector_output.finished_recving or ())

    def take_events(self) -> Iterable[Any]:
        return self._scheduler.events.take() if self._scheduler.events else ()

    def has_pending_push_work(self) -> bool:
        """Returns True to keep an idle engine stepping, for example while a rank is still saving.

        A True result also keeps the engine from entering sleep mode.
        """
        return self._scheduler.busy()

    def reset_cache(self) -> bool:
        """Stops sharing KV with other engines, because this engine's weights may have changed.

        The store is not cleared, since other engines may still run the old weights.
        """
        self._scheduler.trust.weights.forget("vLLM has reset the connector's cache")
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
        """Waits for all transfers before vLLM unmaps the pages for sleep or a weight update."""
        self._worker.pause()

    def handle_preemptions(self, kv_connector_metadata: Plan) -> None:
        self._worker.begin_step(kv_connector_metadata)

    def start_load_kv(self, forward_context: Any, **kwargs: Any) -> None:
        # vLLM's V1 runner never calls `finish_forward`, so LoRA changes are also checked here.
        self._worker.adapters.check_step()
        self._worker.load(self._get_connector_metadata().loads)

    def finish_forward(self) -> None:
        """Checks whether the forward pass ran with the expected LoRA adapters.

        The check must run before an adapter can be replaced. `start_load_kv` is too late for that,
        because vLLM's V2 runner calls it after sampling.
        """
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
