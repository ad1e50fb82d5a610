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
    awaited: int = 0  # tokens that another engine has announced
    namespace: str = ""  # of these


def read_handover(params: object) -> Handover:
    """What is not as described above counts as left out."""
    if not isinstance(params, dict):
        return Handover()
    node, tokens = params.get("kvstore_node"), params.get("kvstore_tokens")
    named = isinstance(node, str) and node.isascii() and len(node) <= _ADDRESS_CHARACTERS_MAX
    awaited = tokens if params.get("do_remote_prefill") and type(tokens) is int else 0
    return Handover(
        announces=bool(params.get("do_remote_decode")),
        node=str(node) if named else "",
        awaited=max(0, awaited),
        namespace=str(params.get("kvstore_namespace")),
    )


def announcement(tokens: int, namespace: str, engine: str) -> dict[str, Any]:
    """The prefill engine's answer."""
    return {
        "do_remote_prefill": True,
        "do_remote_decode": False,
        "remote_engine_id": engine,
        "kvstore_tokens": tokens,
        "kvstore_namespace": namespace,
    }
