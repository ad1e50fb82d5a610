"""Blocks for the tests of the SSD tier; their bytes follow from their names."""

import random
from collections.abc import Callable

import kvstore
from kvstore import BlockSpec, Status

MIB = 1 << 20
BLOCK = 64 << 10
SPEC = BlockSpec(model="any", block_bytes=None)

Open = Callable[..., kvstore.Store]


def block(name: str, length: int = BLOCK) -> bytes:
    """Bytes that follow from the name."""
    return random.Random(name).randbytes(length)


def names(count: int, first: int = 0) -> list[str]:
    return [f"block {number}" for number in range(first, first + count)]


def put(store: kvstore.Store, wanted: list[str], length: int = BLOCK) -> None:
    for name in wanted:
        assert store.put([name], [block(name, length)])[0] in (Status.OK, Status.EXISTS)


def held(store: kvstore.Store, wanted: list[str], length: int = BLOCK) -> list[str]:
    """Which of them can be read; all that can must be right."""
    found = []
    for name in wanted:
        out = bytearray(length)
        if store.get([name], [out]).ok:
            assert out == block(name, length), f"wrong bytes under {name}"
            found.append(name)
    return found
