"""Provides blocks for the SSD tier's tests, whose contents derive from their names."""

import random
from collections.abc import Callable

import kvstore
from kvstore import BlockSpec, Status

MIB = 1 << 20
BLOCK = 64 << 10
SPEC = BlockSpec(model="any", block_bytes=None)

Open = Callable[..., kvstore.Store]


def block(name: str, length: int = BLOCK) -> bytes:
    """Returns pseudo-random bytes that are seeded by `name`."""
    return random.Random(name).randbytes(length)


def names(count: int, first: int = 0) -> list[str]:
    return [f"block {number}" for number in range(first, first + count)]


def put(store: kvstore.Store, wanted: list[str], length: int = BLOCK) -> None:
    for name in wanted:
        assert store.put([name], [block(name, length)])[0] in (Status.OK, Status.EXISTS)


def held(store: kvstore.Store, wanted: list[str], length: int = BLOCK) -> list[str]:
    """Returns the names in `wanted` that can be read, and verifies their contents."""
    found = []
    for name in wanted:
        out = bytearray(length)
        if store.get([name], [out]).ok:
            assert out == block(name, length), f"wrong bytes under {name}"
            found.append(name)
    return found
