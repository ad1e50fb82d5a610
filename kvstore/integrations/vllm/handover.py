"""Prefill and decode on different engines, by vLLM's convention `kv_transfer_params`.

    router → prefill  {"do_remote_decode": true, "kvstore_node": the node that should get the KV}
    prefill → router  {"do_remote_prefill": true, "kvstore_tokens": what a hit will have, ...}
    router → decode   the same; the engine waits until the store has these tokens

The parameters come from clients, so anything may stand in them. Pure values.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Final

_ADDRESS_CHARACTERS_MAX: Final = 300


@dataclass(frozen=True, slots=True)
class Handover:
    """What a request's parameters ask of this engine."""

    announces: bool = False  # another engine decodes
    node: str = ""  # that should get its blocks
    directed: bool = False  # the router knows of this connector
    handed: bool = False  # another engine has computed the prompt
    awaited: int = 0  # tokens that it has announced
    namespace: str = ""  # of these
    lora: str = ""  # the digest of the adapter that they were computed with


def read_handover(params: object) -> Handover:
    """What is not as described above counts as left out."""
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
    """The prefill engine's answer. `trouble`: why no blocks will come, if so. Beside other
    connectors (not `alone`) the handover may be theirs, and a name that two use ends the engine.
    The request's `limits` are repeated, since routers replace its parameters by this answer."""
    own: dict[str, Any] = {"kvstore_tokens": tokens, "kvstore_namespace": namespace}
    if lora:
        own["kvstore_lora"] = lora
    if trouble:
        own |= {"kvstore_tokens": 0, "kvstore_trouble": trouble}
    if not alone:
        return own if handover.directed else None
    usual = {"do_remote_prefill": True, "do_remote_decode": False, "remote_engine_id": engine}
    return usual | own | limits
