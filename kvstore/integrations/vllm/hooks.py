"""Moments that vLLM's connector interface does not report, and that correctness depends on.

Each hook wraps one method of vLLM, once in a process that has a connector or a secondary tier.
"""

from __future__ import annotations

import functools
import importlib
import weakref
from collections.abc import Callable
from typing import Any, Final, Protocol

from vllm.logger import init_logger

from kvstore.integrations.vllm.events import SaveEvents
from kvstore.integrations.vllm.lora_worker import DIGESTS
from kvstore.integrations.vllm.plan import Plan
from kvstore.integrations.vllm.versions import WeightVersion
from kvstore.integrations.vllm.worker import Worker

_log = init_logger("vllm.kvstore")
_LEAVE_WEIGHTS_ALONE: Final = (
    "compute_weight_checksums",
    "init_weight_transfer_engine",
    "shutdown_weight_transfer_engine",
    "supports_draft_weight_updates",
)
_MULTI: Final = "vllm.distributed.kv_transfer.kv_connector.v1.multi_connector"
_OFFLOADING: Final = (
    "vllm.distributed.kv_transfer.kv_connector.v1.offloading_connector",
    "OffloadingConnector",
)
_CORE: Final = ("vllm.v1.engine.core", "EngineCore")


class Watcher(Protocol):
    """What plans saves in an engine's scheduler."""

    model_config: Any  # vLLM's, which tells its engine from others in the process
    weights: WeightVersion
    alone: bool  # No other connector gives the engine KV.


class Tier(Watcher, Protocol):
    """A secondary tier of vLLM's offloading."""

    def bind(self, connector: Any, block_pool: Any) -> None: ...
    def on_match(self, request: Any) -> None: ...


_events: weakref.WeakKeyDictionary[Any, SaveEvents] = weakref.WeakKeyDictionary()
_tiers: weakref.WeakSet[Tier] = weakref.WeakSet()
_schedulers: weakref.WeakSet[Watcher] = weakref.WeakSet()
_workers: weakref.WeakSet[Worker] = weakref.WeakSet()


def watch_engine(scheduler: Watcher) -> None:
    """Tells the scheduler of calls to the workers that may replace weights, of the versions that a
    trainer names, and of requests that other connectors get too."""
    _schedulers.add(scheduler)
    _hook(*_CORE, "collective_rpc", _before_rpc)
    _wrap(*_CORE, "set_weight_version", _with_version)
    _wrap(*_CORE, "reset_encoder_cache", _with_encoder_reset)
    _hook(_MULTI, "MultiConnector", "on_new_request", _before_shared_request)


def watch_resets(block_pool: Any, events: SaveEvents) -> None:
    """Tells the events when vLLM sends AllBlocksCleared, which routers apply to every medium."""
    _events[block_pool] = events
    _wrap("vllm.v1.core.block_pool", "BlockPool", "reset_prefix_cache", _with_pool_reset)


def _with_pool_reset(plain: Callable[..., Any], block_pool: Any, *given: Any, **named: Any) -> Any:
    done = plain(block_pool, *given, **named)
    if done and block_pool in _events:
        _events[block_pool].on_cleared()
    return done


def watch_offloading(tier: Tier) -> None:
    """Shows a tier the connector that is making it, that connector's requests, and its resets."""
    _tiers.add(tier)
    _wrap(*_OFFLOADING, "bind_kv_cache_manager", _with_cache_manager)
    _wrap(*_OFFLOADING, "get_num_new_matched_tokens", _with_match)
    _wrap(*_OFFLOADING, "reset_cache", _with_reset)


def _tiers_of(connector: Any) -> list[Tier]:
    tiers = getattr(connector.scheduler.manager, "secondary_tiers", ())
    return [tier for tier in tiers if tier in _tiers]


def _with_cache_manager(plain: Callable[..., Any], connector: Any, kv_cache_manager: Any) -> None:
    plain(connector, kv_cache_manager)
    for tier in _tiers_of(connector):
        tier.bind(connector, kv_cache_manager.block_pool)


def _with_match(plain: Callable[..., Any], connector: Any, request: Any, *given: Any) -> Any:
    for tier in _tiers_of(connector):
        tier.on_match(request)
    return plain(connector, request, *given)


def _with_reset(plain: Callable[..., Any], connector: Any) -> Any:
    done = plain(connector)
    for tier in _tiers_of(connector):
        tier.weights.forget("vLLM has reset the connector's cache")
    return done


def guard_pages(worker: Worker, *, runner_v2: bool) -> None:
    """Makes the worker fence its pages wherever vLLM changes them without `handle_preemptions`."""
    _workers.add(worker)
    _hook("vllm.v1.worker.worker_base", "WorkerBase", "synchronize_device", _before_pause)
    if runner_v2:
        _hook("vllm.v1.worker.gpu.model_runner", "GPUModelRunner", "update_requests", _before_step)


def watch_adapters() -> None:
    """Hashes each LoRA adapter that a worker loads, and shows the workers where vLLM keeps them."""
    _wrap("vllm.lora.worker_manager", "WorkerLoRAManager", "_load_adapter", DIGESTS.load)
    _wrap("vllm.v1.worker.worker_base", "WorkerWrapperBase", "execute_model", _with_lora_manager)


def _with_lora_manager(plain: Callable[..., Any], wrapper: Any, *given: Any, **named: Any) -> Any:
    for worker in _workers:
        worker.adapters.manager = getattr(wrapper.worker.model_runner, "lora_manager", None)
    return plain(wrapper, *given, **named)


def _before_rpc(method: object, *_: Any, **__: Any) -> None:
    """Trainers add their own methods to the workers, so any name with `weight` in it counts."""
    name = method if isinstance(method, str) else getattr(method, "__name__", "")
    if "weight" in name.lower() and name not in _LEAVE_WEIGHTS_ALONE:
        for scheduler in _schedulers:
            scheduler.weights.forget(f"the workers were told to {name}")


def _with_version(plain: Callable[..., Any], core: Any, weight_version: object) -> None:
    plain(core, weight_version)
    for weights in _weights_of(core):
        cached = bool(core.scheduler.encoder_cache_manager.cached)
        weights.name(weight_version, encoder_cached=cached)


def _with_encoder_reset(plain: Callable[..., Any], core: Any) -> None:
    plain(core)
    for weights in _weights_of(core):
        weights.encoder_outdated = False


def _weights_of(core: Any) -> list[WeightVersion]:
    config = core.vllm_config.model_config
    return [each.weights for each in _schedulers if each.model_config is config]


def _before_shared_request(*_: Any, **__: Any) -> None:
    """A MultiConnector gives each of its connectors a configuration that names no other."""
    for scheduler in _schedulers:
        scheduler.alone = False


def _before_pause() -> None:
    """Sleep unmaps the pages next, and an engine in the caller's process makes no step before."""
    for worker in _workers:
        worker.fence(None)


def _before_step(scheduler_output: Any) -> None:
    """The V2 runner zeroes and copies pages before it calls `handle_preemptions`."""
    given = scheduler_output.kv_connector_metadata
    for plan in getattr(given, "metadata", (given,)):  # a MultiConnector has several
        if isinstance(plan, Plan):
            for worker in _workers:
                worker.fence(plan.fresh)


@functools.cache
def _hook(module: str, owner: str, method: str, before: Callable[..., None]) -> None:
    def around(plain: Callable[..., Any], self: object, *given: Any, **named: Any) -> Any:
        before(*given, **named)
        return plain(self, *given, **named)

    _wrap(module, owner, method, around)


@functools.cache
def _wrap(module: str, owner: str, method: str, around: Callable[..., Any]) -> None:
    """`around` is called in the method's place, and gets the method as its first argument."""
    try:
        kind = getattr(importlib.import_module(module), owner)
        plain = getattr(kind, method)
    except (ImportError, AttributeError):
        _log.warning(
            "this vLLM has no %s.%s.%s, which the connector relies on (see docs/vllm.md, "
            '"Weight updates and sleep"); vLLM 0.32 is the tested version',
            *(module, owner, method),
        )
        return

    @functools.wraps(plain)
    def hooked(*given: Any, **named: Any) -> Any:
        return around(plain, *given, **named)

    setattr(kind, method, hooked)
