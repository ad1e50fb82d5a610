"""Encodes and decodes the engine settings behind a namespace, which the code calls its *facts*.

Connectors upload their engine's settings, so `kvstore explain` can say why two namespaces differ.
"""

from __future__ import annotations

import hashlib
import json
import zlib
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from kvstore.spec import BlockSpec
from kvstore.text import listed

_FACTS_MODEL: Final = "kvstore facts"
# `_RECORD_BYTES_MAX` is the size of the largest serialised BlockSpec that a server remembers.
_RECORD_BYTES_MAX: Final = 4096
_TEXT_BYTES_MAX: Final = 1 << 20


@dataclass(frozen=True, slots=True)
class _FactsSpec(BlockSpec):
    packed: bytes = b""

    def canonical(self) -> bytes:
        return BlockSpec.canonical(self) + self.packed


def facts_spec(spec: BlockSpec, facts: Mapping[str, str]) -> BlockSpec:
    """Returns a dummy BlockSpec whose only purpose is to upload an engine's settings.

    Adding the settings to the engine's real BlockSpec would change all of its block keys.
    """
    pairs = list(facts.items())
    while True:
        # Some engine settings are secret, so the server gets only a short hash of each value.
        digests = {name: hashlib.sha256(text.encode()).hexdigest()[:6] for name, text in pairs}
        packed = zlib.compress(json.dumps(digests, separators=(",", ":")).encode(), 9)
        about = _FactsSpec(
            _FACTS_MODEL,
            weights=spec.namespace_id.hex(),
            tenant=spec.tenant,
            block_bytes=None,
            packed=packed,
        )
        if len(about.canonical()) <= _RECORD_BYTES_MAX:
            return about
        # The settings are too large to send, so merge the last quarter of them into one entry.
        kept = len(pairs) * 3 // 4
        pairs = [*pairs[:kept], (f"{pairs[kept][0]} or a later one", repr(pairs[kept:]))]


def read_facts(record: bytes) -> tuple[str, dict[str, str]] | None:
    """Decodes the output of `facts_spec` into a namespace id and a hash of each engine setting.

    Returns None if `record` holds an ordinary BlockSpec.
    """
    described = BlockSpec.describe(record)
    if described.get("model") != _FACTS_MODEL:
        return None
    try:
        packed = record[len(BlockSpec.described(described).canonical()) :]
        facts = json.loads(zlib.decompressobj().decompress(packed, _TEXT_BYTES_MAX))
        about = bytes.fromhex(described["weights"]).hex()
        return about, {str(name): str(digest) for name, digest in facts.items()}
    except (ValueError, TypeError, KeyError, AttributeError, RecursionError, zlib.error):
        return None  # Any client can upload engine settings, so malformed ones are ignored.


def facts_text(ours: Mapping[str, str], theirs: Mapping[str, str]) -> str:
    """Lists the engine settings that differ between two namespaces. Returns "" if the settings of
    either namespace are unknown.
    """
    names = [name for name in {**ours, **theirs} if ours.get(name) != theirs.get(name)]
    return listed(names) if ours and theirs else ""
