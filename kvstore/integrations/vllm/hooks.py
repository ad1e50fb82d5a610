"""Patches vLLM to observe events that matter for correctness but that connectors are not sent.

Each hook wraps one vLLM method, once per process that uses the connector or the offload tier. If a
required method is missing, the hook raises ImportError or AttributeError and the engine does not
start.
"""

from __future__ import annotations

import functools
import weakref
from collections.abc import Callable
from typing import Any, Protocol

from vllm.logger import init_logger

from kvstore.integrations.vllm import internals
from kvstore.integrations.vllm.identity.trust import Trust
from kvstore.integrations.vllm.identity.versions import WeightVersion
from kvstore.integrations.vllm.internals import Method
from kvstore.integrations.vllm.plan import Plan
from kvstore.integrations.vllm.worker.lora import DIGESTS
from kvstore.integrations.vllm.worker.worker import Worker

_log = init_logger("vllm.kvstore")


class Tier(Protocol):
    """A secondary tier of vLLM's offloading."""

    trust: Trust

    def bind(self, connector: Any, block_pool: Any) -> None: ...
    def on_match(self, request: Any) -> None: ...


class Events(Protocol):
    """A publisher of KV events that must be notified when vLLM resets its prefix cache."""

    def on_cleared(self) -> None: ...


class Allocations(Protocol):
    """An observer of the requests for pages that vLLM's scheduler makes."""

    def has_loaded(self, request: Any) -> bool: ...
    def on_allocation(self, manager: Any, request: Any, *, granted: bool, idle: bool) -> None: ...


_allocations: weakref.WeakKeyDictionary[Any, Allocations] = weakref.WeakKeyDictionary()
_events: weakref.WeakKeyDictionary[Any, Events] = weakref.WeakKeyDictionary()
_tiers: weakref.WeakSet[Tier] = weakref.WeakSet()
_trusts: weakref.WeakSet[Trust] = weakref.WeakSet()
_workers: weakref.WeakSet[Worker] = weakref.WeakSet()


def watch_engine(trust: Trust) -> None:
    """Patches vLLM to tell `trust` when the weights change or a MultiConnector is in use."""
    _trusts.add(trust)
    _hook(internals.CALL_WORKERS, _before_rpc)
    _hook(internals.SHARE_REQUEST, _before_shared_request)
    _wrap_if_there(
        internals.SET_WEIGHT_VERSION,
        _with_version,
        "replicas cannot share KV after a weight update",
    )
    _wrap_if_there(
        internals.RESET_ENCODER_CACHE,
        _with_encoder_reset,
        "the KV of images is not saved after a weight update",
    )


def watch_resets(block_pool: Any, events: Events) -> None:
    """Notifies kvstore's event publisher whenever vLLM resets its prefix cache.

    A reset sends the AllBlocksCleared event to KV-aware routers. They then forget all of the
    engine's blocks, even those that are still in kvstore.
    """
    _events[block_pool] = events
    _wrap_if_there(internals.RESET_BLOCK_POOL, _with_pool_reset, "routers lose blocks at a reset")


def _with_pool_reset(plain: Callable[..., Any], block_pool: Any, *given: Any, **named: Any) -> Any:
    done = plain(block_pool, *given, **named)
    if done and block_pool in _events:
        _events[block_pool].on_cleared()
    return done


def watch_allocations(block_pool: Any, observer: Allocations) -> None:
    """Tells `observer` whenever a request gets pages from this pool, or is refused them."""
    _allocations[block_pool] = observer
    _wrap(internals.ALLOCATE_PAGES, _with_allocation)


def _with_allocation(
    plain: Callable[..., Any], manager: Any, request: Any, *given: Any, **named: Any
) -> Any:
    if (observer := _allocations.get(manager.block_pool)) is None:
        return plain(manager, request, *given, **named)
    idle = not named.get(internals.BESIDE_RUNNING, True)
    # Another connector may offer a load to a request whose first load was dropped. vLLM could
    # refuse it for ever, because it counts the request's own reserved pages as unavailable.
    if idle and observer.has_loaded(request):
        named[internals.RESERVED_PAGES] = 0
    pages = plain(manager, request, *given, **named)
    observer.on_allocation(manager, request, granted=pages is not None, idle=idle)
    return pages


def watch_offloading(tier: Tier) -> None:
    """Patches vLLM's OffloadingConnector to notify `tier` of startup, lookups and cache resets."""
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
        tier.trust.weights.forget("vLLM has reset the connector's cache")
    return done


def guard_pages(worker: Worker, vllm_config: Any) -> None:
    """Makes the worker wait for its transfers before vLLM zeroes, copies or unmaps pages."""
    _workers.add(worker)
    _hook(internals.PAUSE_WORKER, _before_pause)
    for method in internals.early_page_writers(vllm_config):
        _hook(method, _before_step)


def watch_adapters() -> None:
    """Patches vLLM so that each LoRA adapter is hashed when it is loaded.

    A second patch gives the connector access to vLLM's LoRA manager.
    """
    _wrap(internals.LOAD_ADAPTER, DIGESTS.load)
    _wrap(internals.EXECUTE_MODEL, _with_lora_manager)


def _with_lora_manager(plain: Callable[..., Any], wrapper: Any, *given: Any, **named: Any) -> Any:
    for worker in _workers:
        worker.adapters.manager = internals.lora_manager(wrapper)
    return plain(wrapper, *given, **named)


def _before_rpc(method: object, *_: Any, **__: Any) -> None:
    """Assumes that a worker RPC may update the weights if its name contains "weight".

    A fixed list of names would not work, because training frameworks define their own RPCs.
    """
    name = method if isinstance(method, str) else getattr(method, "__name__", "")
    if "weight" in name.lower() and name not in internals.LEAVE_WEIGHTS_ALONE:
        for trust in _trusts:
            trust.weights.forget(f"the workers were asked to {name}")


def _with_version(plain: Callable[..., Any], core: Any, weight_version: object) -> None:
    plain(core, weight_version)
    for weights in _weights_of(core):
        weights.name(weight_version, encoder_cached=internals.encoder_has_outputs(core))


def _with_encoder_reset(plain: Callable[..., Any], core: Any) -> None:
    plain(core)
    for weights in _weights_of(core):
        weights.on_encoder_reset()


def _weights_of(core: Any) -> list[WeightVersion]:
    config = core.vllm_config.model_config
    return [each.weights for each in _trusts if each.model_config is config]


def _before_shared_request(*_: Any, **__: Any) -> None:
    """Records that kvstore runs inside a MultiConnector.

    A hook is needed, because the connector cannot tell from its own config.
    """
    for trust in _trusts:
        trust.alone = False


def _before_pause() -> None:
    """Waits for all transfers before vLLM's sleep mode unmaps the KV pages.

    An in-process engine can go to sleep while transfers are still running.
    """
    for worker in _workers:
        worker.pause()


def _before_step(scheduler_output: Any) -> None:
    """Waits until no transfer uses the pages that this step will overwrite.

    Waiting in `handle_preemptions` would be too late, because vLLM overwrites some pages earlier.
    """
    for plan in internals.plans_of(scheduler_output):
        if isinstance(plan, Plan):
            for worker in _workers:
                worker.release_pages(plan)


@functools.cache
def _hook(method: Method, before: Callable[..., None]) -> None:
    def around(plain: Callable[..., Any], self: object, *given: Any, **named: Any) -> Any:
        before(*given, **named)
        return plain(self, *given, **named)

    _wrap(method, around)


def _wrap_if_there(method: Method, around: Callable[..., Any], loss: str) -> None:
    """Wraps a vLLM method, or logs a warning if this vLLM release lacks the method.

    Use this only for hooks that improve the hit ratio and are not needed for correctness.
    """
    try:
        _wrap(method, around)
    except (ImportError, AttributeError) as error:
        _log.warning("vLLM %s lacks a method (%s), so %s", internals.version(), error, loss)


@functools.cache
def _wrap(method: Method, around: Callable[..., Any]) -> None:
    """Replaces a vLLM method with `around`, which receives the original as its first argument."""
    owner, plain = method.find()

    @functools.wraps(plain)
    def hooked(*given: Any, **named: Any) -> Any:
        return around(plain, *given, **named)

    setattr(owner, method.name, hooked)
