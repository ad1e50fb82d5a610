"""Parses and validates the options of the connector and of the offload tier at startup."""

from __future__ import annotations

import logging
from dataclasses import dataclass, replace
from typing import Any, Final

import kvstore
from kvstore.config import NODE_POLICY, StoreOptions, split_address
from kvstore.errors import InvalidArgument
from kvstore.integrations.capacity import PRIVATE_BYTES_MIN
from kvstore.integrations.connection import Connection
from kvstore.integrations.options import CONNECTION_NAMES, AdapterOptions
from kvstore.integrations.splits import read_splits
from kvstore.integrations.vllm import internals
from kvstore.integrations.vllm.identity.versions import read_run

_log = logging.getLogger("vllm.kvstore")
# This timeout is short because a request cannot be scheduled until its prefix lookup ends.
_MATCH_TIMEOUT_S: Final = 0.1
_PRIVATE_NODE_OPTIONS: Final = (
    "dram",
    "ssd",
    "ssd_capacity",
    "ssd_admission",
    "ssd_write_budget",
    "huge_pages",
    "numa",
    "policy",
)
_OF_OTHER_NODES: Final = (
    "token_file",
    "replicas",
    "placement",
    "send_salt",
    "node",
    "pipeline_splits",
)
_OWN: Final = (
    "node",
    "load",
    "layerwise",
    "handover_s",
    "pipeline_splits",
    "kv_events",
    "model",
    "weights",
    "draft",
    "fixed_weights",
    "run",
    *_PRIVATE_NODE_OPTIONS,
)
NAMES: Final = (*CONNECTION_NAMES, *_OWN)
_TIER_OPTIONS: Final = ("model", "weights", "fixed_weights", "run", "locality")
TIER_NAMES: Final = (*CONNECTION_NAMES, *_TIER_OPTIONS)


@dataclass(frozen=True, slots=True)
class Options:
    """The connector's options, which docs/vllm.md describes.

    If the user gives no store address, the engine starts its own node. The `private` field then
    holds that node's options.
    """

    connection: Connection
    private: StoreOptions | None
    node: str
    sync: bool
    layerwise: bool
    handover_s: float
    model: str
    weights: str
    draft: str
    fixed_weights: bool
    run: str
    kv_events: str = "host"
    # Each entry is a pipeline-parallel layout, given as the number of layers in each stage.
    pipeline_splits: tuple[tuple[int, ...], ...] = ()
    # If true, the DRAM size of the engine's own node is chosen automatically.
    sizes_private: bool = False

    def connect(self, address: str, spec: kvstore.BlockSpec) -> kvstore.Store:
        """Connects to the store. This works even if the store is down, but lookups then miss."""
        return replace(self.connection, address=address).connect(spec)


@dataclass(frozen=True, slots=True)
class TierOptions:
    """The offload tier's options, which docs/vllm-tier.md describes."""

    connection: Connection
    model: str
    weights: str
    fixed_weights: bool
    run: str
    locality: str  # `locality` tells vLLM if the tier is "LOCAL" or "REMOTE". It is "" if unset.


def read_tier_options(given: dict[str, Any]) -> TierOptions:
    """Parses the options of `KvstoreTier`. Raises InvalidArgument for a bad option."""
    options = AdapterOptions(given, "KvstoreTier's entry in secondary_tiers", _TIER_OPTIONS)
    if (locality := given.get("locality")) not in (None, "LOCAL", "REMOTE"):
        raise InvalidArgument(f'KvstoreTier\'s locality is {locality!r}; pass "LOCAL" or "REMOTE"')
    return TierOptions(
        locality=locality or "",
        connection=options.connection(),
        model=options.text("model"),
        weights=options.text("weights"),
        fixed_weights=options.flag("fixed_weights"),
        run=read_run(options),
    )


def read_options(vllm_config: Any) -> Options:
    """Parses `kv_connector_extra_config`. Raises InvalidArgument for a bad option."""
    given = vllm_config.kv_transfer_config.kv_connector_extra_config
    options = AdapterOptions(given, "kv_connector_extra_config", _OWN)
    private = _private_node(vllm_config, options.given, options.address())
    return Options(
        connection=options.connection(match_timeout_s=_MATCH_TIMEOUT_S, private_node=bool(private)),
        private=private,
        node=_own_node(options.text("node")),
        layerwise=options.flag("layerwise") and _check_layerwise(vllm_config),
        handover_s=options.seconds("handover_s", 5.0, zero=True),
        sync=_loads_in_step(vllm_config, options.text("load", "async")),
        model=options.text("model"),
        weights=options.text("weights"),
        draft=_draft(vllm_config, options.text("draft")),
        fixed_weights=options.flag("fixed_weights"),
        run=read_run(options),
        kv_events=_kv_events(options.text("kv_events", "host")),
        pipeline_splits=_pipeline_splits(vllm_config, options.given),
        sizes_private="dram" not in options.given,
    )


def _pipeline_splits(vllm_config: Any, given: dict[str, Any]) -> tuple[tuple[int, ...], ...]:
    if "pipeline_splits" not in given:
        return ()
    num_layers = vllm_config.model_config.get_total_num_hidden_layers()
    splits = read_splits(given["pipeline_splits"], num_layers)
    if splits and internals.draft_keeps_kv(vllm_config):
        raise InvalidArgument(
            '"pipeline_splits" does not work with a draft model that keeps KV; leave it out'
        )
    return tuple(splits)


def _kv_events(kind: str) -> str:
    if kind not in ("host", "saves"):
        raise InvalidArgument(f'"kv_events" is {kind!r}; it is "host" or "saves"')
    return kind


def _draft(vllm_config: Any, draft: str) -> str:
    if draft and not internals.draft_keeps_kv(vllm_config):
        raise InvalidArgument(
            '"draft" is given, but this engine has no draft model that keeps KV; leave it out'
        )
    return draft


def _own_node(node: str) -> str:
    if node:
        split_address(node, "node")
    return node


def _check_layerwise(vllm_config: Any) -> bool:
    if vllm_config.speculative_config is not None:
        raise InvalidArgument('"layerwise" does not work with speculative decoding; leave it out')
    # Microbatching computes a layer in parts, so a layer-wise save would store incomplete KV.
    if vllm_config.parallel_config.use_ubatching:
        raise InvalidArgument('"layerwise" does not work with microbatches; leave it out')
    return True


def _private_node(vllm_config: Any, given: dict[str, Any], address: str) -> StoreOptions | None:
    if address:
        if unused := [name for name in _PRIVATE_NODE_OPTIONS if name in given]:
            source = '"address"' if "address" in given else "KVSTORE_ADDRESS"
            raise InvalidArgument(
                f'"{unused[0]}" is an option of the engine\'s private node, but {source} names '
                f"another one ({address}); leave out one of the two"
            )
        return None
    if for_others := [name for name in _OF_OTHER_NODES if name in given]:
        raise InvalidArgument(
            f'"{for_others[0]}" is given without "address" or KVSTORE_ADDRESS; name the store'
        )
    if vllm_config.parallel_config.nnodes_within_dp > 1:
        raise InvalidArgument(
            "the workers run on several hosts, and a private node serves only one; start "
            '`kvstore node` or a cluster, and name it by "address"'
        )
    if given.get("transport", "shm") not in ("auto", "shm"):
        raise InvalidArgument('a private node is reached by shared memory; leave out "transport"')
    memory: dict[str, Any] = {"dram": PRIVATE_BYTES_MIN, "policy": NODE_POLICY}
    memory |= {name: given[name] for name in _PRIVATE_NODE_OPTIONS if name in given}
    options = StoreOptions(**memory)
    # Each data-parallel replica runs its own private node, which needs its own SSD folder.
    if rank := vllm_config.parallel_config.data_parallel_index:
        memory["ssd"] = [folder / f"dp{rank}" for folder in options.ssd_folders]
        options = StoreOptions(**memory)
    return options


def _loads_in_step(vllm_config: Any, load: str) -> bool:
    if load not in ("async", "sync"):
        raise InvalidArgument(f'"load" is {load!r}; it is "async" or "sync"')
    if load == "async":
        return False
    if not internals.has_v1_runner():
        _log.warning(
            '"load": "sync" needs the V1 model runner, which vLLM %s no longer has, so requests '
            "wait for their blocks in the background, and loads do not go layer by layer",
            internals.version(),
        )
        return False
    if vllm_config.scheduler_config.async_scheduling or internals.runner_v2(vllm_config):
        raise InvalidArgument(
            '"load": "sync" needs --no-async-scheduling and VLLM_USE_V2_MODEL_RUNNER=0: else vLLM '
            "goes on computing from blocks whose load has failed"
        )
    return True
