"""Moments that vLLM's connector interface does not report, and that correctness depends on.

Each hook wraps one method of vLLM, once in a process that has a connector or a secondary tier.
A guard that vLLM lacks raises ImportError or AttributeError, which refuses the engine.
"""

from __future__ import annotations

import functools
import weakref
from collections.abc import Callable
from typing import Any, Protocol

from vllm.logger import init_logger

from kvstore.integrations.vllm import internals
from kvstore.integrations.vllm.internals import Method
from kvstore.integrations.vllm.lora_worker import DIGESTS
from kvstore.integrations.vllm.plan import Plan
from kvstore.integrations.vllm.versions import WeightVersion
from kvstore.integrations.vllm.worker import Worker

_log = init_logger("vllm.kvstore")


class Watcher(Protocol):
    """What plans saves in an engine's scheduler."""

    model_config: Any  # vLLM's, which tells its engine from others in the process
    weights: WeightVersion
    alone: bool  # No other connector gives the engine KV.


class Tier(Watcher, Protocol):
    """A secondary tier of vLLM's offloading."""

    def bind(self, connector: Any, block_pool: Any) -> None: ...
    def on_match(self, request: Any) -> None: ...


class Events(Protocol):
    """What tells routers of the store's blocks."""

    def on_cleared(self) -> None: ...


_events: weakref.WeakKeyDictionary[Any, Events] = weakref.WeakKeyDictionary()
_tiers: weakref.WeakSet[Tier] = weakref.WeakSet()
_schedulers: weakref.WeakSet[Watcher] = weakref.WeakSet()
_workers: weakref.WeakSet[Worker] = weakref.WeakSet()


def watch_engine(scheduler: Watcher) -> None:
    """Tells the scheduler of calls to the workers that may replace weights, of the versions that a
    trainer names, and of requests that other connectors get too."""
    _schedulers.add(scheduler)
    _hook(internals.CALL_WORKERS, _before_rpc)
    _hook(internals.SHARE_REQUEST, _before_shared_request)
    _wrap_if_there(internals.SET_WEIGHT_VERSION, _with_version, "replicas share no new weights' KV")
    _wrap_if_there(
        internals.RESET_ENCODER_CACHE, _with_encoder_reset, "new weights save no KV of images"
    )


def watch_resets(block_pool: Any, events: Events) -> None:
    """Tells the events when vLLM sends AllBlocksCleared, which routers apply to every medium."""
    _events[block_pool] = events
    _wrap_if_there(internals.RESET_BLOCK_POOL, _with_pool_reset, "routers lose blocks at a reset")


def _with_pool_reset(plain: Callable[..., Any], block_pool: Any, *given: Any, **named: Any) -> Any:
    done = plain(block_pool, *given, **named)
    if done and block_pool in _events:
        _events[block_pool].on_cleared()
    return done


def watch_offloading(tier: Tier) -> None:
    """Shows a tier the connector that is making it, that connector's requests, and its resets."""
    _tiers.add(tier)
    _wrap(internals.BIND_OFFLOADING, _with_cache_manager)
    _wrap(internals.MATCH_OFFLOADING, _with_match)
    _wrap(internals.RESET_OFFLOADING, _with_reset)


def _tiers_of(connector: Any) -> list[Tier]:
    return [tier for tier in internals.tiers_of(connector) if tier in _tiers]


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


def guard_pages(worker: Worker, vllm_config: Any) -> None:
    """Makes the worker fence its pages wherever vLLM changes them without `handle_preemptions`."""
    _workers.add(worker)
    _hook(internals.PAUSE_WORKER, _before_pause)
    for method in internals.early_page_writers(vllm_config):
        _hook(method, _before_step)


def watch_adapters() -> None:
    """Hashes each LoRA adapter that a worker loads, and shows the workers where vLLM keeps them."""
    _wrap(internals.LOAD_ADAPTER, DIGESTS.load)
    _wrap(internals.EXECUTE_MODEL, _with_lora_manager)


def _with_lora_manager(plain: Callable[..., Any], wrapper: Any, *given: Any, **named: Any) -> Any:
    for worker in _workers:
        worker.adapters.manager = internals.lora_manager(wrapper)
    return plain(wrapper, *given, **named)


def _before_rpc(method: object, *_: Any, **__: Any) -> None:
    """Trainers add their own methods to the workers, so any name with `weight` in it counts."""
    name = method if isinstance(method, str) else getattr(method, "__name__", "")
    if "weight" in name.lower() and name not in internals.LEAVE_WEIGHTS_ALONE:
        for scheduler in _schedulers:
            scheduler.weights.forget(f"the workers were told to {name}")


def _with_version(plain: Callable[..., Any], core: Any, weight_version: object) -> None:
    plain(core, weight_version)
    for weights in _weights_of(core):
        weights.name(weight_version, encoder_cached=internals.encoder_has_outputs(core))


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
        worker.pause()


def _before_step(scheduler_output: Any) -> None:
    """The runner zeroes and copies pages before it calls `handle_preemptions`."""
    for plan in internals.plans_of(scheduler_output):
        if isinstance(plan, Plan):
            for worker in _workers:
                worker.fence(plan.fresh)


@functools.cache
def _hook(method: Method, before: Callable[..., None]) -> None:
    def around(plain: Callable[..., Any], self: object, *given: Any, **named: Any) -> Any:
        before(*given, **named)
        return plain(self, *given, **named)

    _wrap(method, around)


def _wrap_if_there(method: Method, around: Callable[..., Any], loss: str) -> None:
    """For a hook without which there are only more misses."""
    try:
        _wrap(method, around)
    except (ImportError, AttributeError) as error:
        _log.warning("vLLM %s lacks a method (%s), so %s", internals.version(), error, loss)


@functools.cache
def _wrap(method: Method, around: Callable[..., Any]) -> None:
    """`around` is called in the method's place, and gets the method as its first argument."""
    owner, plain = method.find()

    @functools.wraps(plain)
    def hooked(*given: Any, **named: Any) -> Any:
        return around(plain, *given, **named)

    setattr(owner, method.name, hooked)
