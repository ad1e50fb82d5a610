"""Hands a request from a prefill engine to a decode engine through `kv_transfer_params`.

1. The router sends "do_remote_decode" to the prefill engine. It may add "kvstore_node", the node
   that should receive the KV.
2. The prefill engine replies with "do_remote_prefill" and "kvstore_tokens", the length of the
   prefix that will be stored.
3. The router forwards the reply to the decode engine, which waits until the store has the prefix.

The parameters come from clients, so they may contain anything. This module does no I/O.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Final

_ADDRESS_CHARACTERS_MAX: Final = 300


@dataclass(frozen=True, slots=True)
class Handover:
    """The prefill-to-decode handover settings in a request's `kv_transfer_params`."""

    # If true, this engine only prefills, and then announces the stored KV to a decode engine.
    announces: bool = False
    node: str = ""  # `node` is the preferred destination of the request's blocks.
    # If true, the router has asked for a handover through kvstore by setting "kvstore_node".
    directed: bool = False
    handed: bool = False  # If true, a prefill engine has already computed the prompt.
    awaited: int = 0  # `awaited` is the number of tokens that the prefill engine promised to store.
    namespace: str = ""  # `namespace` is the id of the prefill engine's namespace.
    lora: str = ""  # `lora` is the digest of the LoRA adapter that the prefill engine used.


def read_handover(params: object) -> Handover:
    """Parses `kv_transfer_params`, treating malformed values as absent."""
    if not isinstance(params, dict):
        return Handover()
    node, tokens = params.get("kvstore_node"), params.get("kvstore_tokens")
    named = isinstance(node, str) and node.isascii() and len(node) <= _ADDRESS_CHARACTERS_MAX
    return Handover(
        announces=bool(params.get("do_remote_decode")),
        node=str(node) if named else "",
        directed="kvstore_node" in params,
        handed=type(tokens) is int,
        awaited=max(0, tokens) if type(tokens) is int else 0,
        namespace=str(params.get("kvstore_namespace")),
        lora=str(params.get("kvstore_lora", "")),
    )


def announcement(
    handover: Handover,
    tokens: int,
    namespace: str,
    trouble: str,
    engine: str,
    lora: str,
    limits: dict[str, int],
    *,
    alone: bool,
) -> dict[str, Any] | None:
    """Returns the `kv_transfer_params` of the prefill engine's response.

    They tell the decode engine how many tokens to expect in the store. If the KV will not be
    stored, `trouble` gives the reason. Returns None if another connector transfers the KV.
    """
    own: dict[str, Any] = {"kvstore_tokens": tokens, "kvstore_namespace": namespace}
    if lora:
        own["kvstore_lora"] = lora
    if trouble:
        own |= {"kvstore_tokens": 0, "kvstore_trouble": trouble}
    # In a MultiConnector, omit the standard fields. vLLM crashes if two connectors set one field.
    if not alone:
        return own if handover.directed else None
    usual = {"do_remote_prefill": True, "do_remote_decode": False, "remote_engine_id": engine}
    # Include the request's token limits, so that the router passes them on to the decode engine.
    return usual | own | limits
