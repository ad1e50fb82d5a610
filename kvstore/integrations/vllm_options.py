"""The connector's options: `kv_connector_extra_config`, checked once at the start."""

from __future__ import annotations

import os
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Final

import kvstore
from kvstore.config import ConnectOptions, StoreOptions, parse_seconds, parse_token, split_address
from kvstore.errors import InvalidArgument
from kvstore.tokens import tenant_in

_CHECK: Final = kvstore.BlockSpec("kvstore connection check", block_bytes=None)
_OF_PRIVATE_NODE: Final = ("dram", "ssd", "ssd_capacity")
_OF_OTHER_NODES: Final = ("token_file", "replicas", "placement", "send_salt", "node")
NAMES: Final = (
    "address",
    "token_file",
    "timeout_s",
    "transport",
    "replicas",
    "placement",
    "send_salt",
    "node",
    "load",
    "layerwise",
    "handover_s",
    "tenant",
    "model",
    "weights",
    "fixed_weights",
    *_OF_PRIVATE_NODE,
)


@dataclass(frozen=True, slots=True)
class Options:
    """docs/vllm.md describes each. Either `address` or `private` is set."""

    address: str
    private: StoreOptions | None
    connection: ConnectOptions
    node: str
    sync: bool
    layerwise: bool
    handover_s: float
    tenant: str
    model: str
    weights: str
    fixed_weights: bool

    def check_store(self) -> None:
        """Raises for a bad address or a wrong token now, while the engine is still starting."""
        self.connect(self.address, replace(_CHECK, tenant=self.tenant)).close()

    def connect(self, address: str, spec: kvstore.BlockSpec) -> kvstore.Store:
        """The node may come later; until then everything is a miss."""
        given = self.connection
        return kvstore.connect(
            address,
            spec,
            token=given.token,
            timeout_s=given.timeout_s,
            transport=given.transport,
            replicas=given.replicas,
            placement=given.placement,
            send_salt=given.send_salt,
            wait=False,
        )


def read_options(vllm_config: Any) -> Options:
    """Raises InvalidArgument naming the option and what to do."""
    given = dict(vllm_config.kv_transfer_config.kv_connector_extra_config)
    if unknown := sorted(given.keys() - set(NAMES)):
        raise InvalidArgument(
            f"kv_connector_extra_config has {', '.join(unknown)}; known: {', '.join(NAMES)}"
        )
    for name in (
        "address",
        "token_file",
        "transport",
        "node",
        "load",
        "tenant",
        "model",
        "weights",
    ):
        if not isinstance(given.get(name, ""), str | Path):
            raise InvalidArgument(f'"{name}" is {given[name]!r}; pass text')
    for name in ("fixed_weights", "layerwise", "send_salt"):
        if not isinstance(given.get(name, False), bool):
            raise InvalidArgument(f'"{name}" is {given[name]!r}; pass true or false')
    address, token_file = str(given.get("address", "")), given.get("token_file")
    if "address" in given and not address:
        raise InvalidArgument('"address" is empty; give HOST:PORT, or leave it out')
    if not address and (address := os.environ.get("KVSTORE_ADDRESS", "").strip()):
        token_file = token_file or os.environ.get("KVSTORE_TOKEN_FILE")
    token = Path(token_file) if token_file else None  # A path is read again when it is rotated.
    return Options(
        address=address,
        private=_private_node(vllm_config, given, address),
        connection=ConnectOptions(
            token=token,
            timeout_s=_number(given, "timeout_s", float, 5.0),
            transport=given.get("transport", "auto"),
            replicas=_number(given, "replicas", int, 1),
            placement=given.get("placement", "age"),
            send_salt=given.get("send_salt", True),
        ),
        node=_own_node(str(given.get("node", ""))),
        layerwise=_moves_layers(vllm_config, given),
        handover_s=parse_seconds(_number(given, "handover_s", float, 5.0), "handover_s", zero=True),
        sync=_loads_in_step(vllm_config, given.get("load", "async")),
        tenant=str(given.get("tenant", tenant_in(parse_token(token)))),
        model=str(given.get("model", "")),
        weights=str(given.get("weights", "")),
        fixed_weights=given.get("fixed_weights", False),
    )


def _number(given: dict[str, Any], name: str, kind: type, default: float) -> Any:
    try:
        return kind(given.get(name, default))
    except (TypeError, ValueError):
        raise InvalidArgument(f'"{name}" is {given[name]!r}; pass a number') from None


def _own_node(node: str) -> str:
    if node:
        split_address(node, "node")
    return node


def _moves_layers(vllm_config: Any, given: dict[str, Any]) -> bool:
    if not given.get("layerwise"):
        return False
    if vllm_config.speculative_config is not None:
        raise InvalidArgument('"layerwise" does not work with speculative decoding; leave it out')
    if vllm_config.parallel_config.use_ubatching:  # a layer's call would come after half a batch
        raise InvalidArgument('"layerwise" does not work with microbatches; leave it out')
    return True


def _private_node(vllm_config: Any, given: dict[str, Any], address: str) -> StoreOptions | None:
    if address:
        if unused := [name for name in _OF_PRIVATE_NODE if name in given]:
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
    memory: dict[str, Any] = {"dram": "4GiB"}
    memory |= {name: given[name] for name in _OF_PRIVATE_NODE if name in given}
    options = StoreOptions(**memory)
    if rank := vllm_config.parallel_config.data_parallel_index:  # each has its own node
        memory["ssd"] = [folder / f"dp{rank}" for folder in options.ssd_folders]
        options = StoreOptions(**memory)
    return options


def _loads_in_step(vllm_config: Any, load: str) -> bool:
    if load not in ("async", "sync"):
        raise InvalidArgument(f'"load" is {load!r}; it is "async" or "sync"')
    runs_ahead = vllm_config.scheduler_config.async_scheduling or vllm_config.use_v2_model_runner
    if load == "sync" and runs_ahead:
        raise InvalidArgument(
            '"load": "sync" needs --no-async-scheduling and VLLM_USE_V2_MODEL_RUNNER=0: else vLLM '
            "goes on computing from blocks whose load has failed"
        )
    return load == "sync"
