"""Validates a call's arguments, and converts them to keys and descriptions of block memory.

The functions keep no state, and are thread-safe.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Any, TypeAlias

import numpy as np
import numpy.typing as npt

from kvstore import _core
from kvstore.config import as_int, show
from kvstore.errors import InvalidArgument, SpecMismatch
from kvstore.keys import Keys, text_keys
from kvstore.spec import DTYPE_BYTES, WORLD_SIZE_MAX, BlockSpec, check_int
from kvstore.types import KEY_BYTES, BlockKey

KeysLike: TypeAlias = Keys | npt.NDArray[np.uint8] | Sequence[BlockKey] | Sequence[str | bytes]
"""A call accepts `Keys`, a sequence of `BlockKey`, an (n, 32) uint8 array, or a sequence of names
(str or bytes of 1 to 512 bytes). Only `Keys` are checked against the namespace and its version.
"""

_NO_TEXTS: list[str | bytes] = []
_TOKEN_IDS = "token ids? make keys of them first: store.keys(ids)"
_SHOWN_NAME_MAX = 32


def resolve_keys(
    spec: BlockSpec, keys: KeysLike
) -> tuple[npt.NDArray[np.uint8], int, list[str | bytes]]:
    """Converts any supported form of `keys` to (key array, namespace version, strings).

    A version of 0 means the current version. If the caller gave the keys as strings, the third item
    lists them. Otherwise it is empty.
    """
    if isinstance(keys, Keys):
        if keys.namespace_id not in (None, spec.namespace_id):
            raise SpecMismatch(
                f"keys are of the namespace {keys.namespace_id[:4].hex()}..., the store's is "
                f"{spec.namespace_id[:4].hex()}...: another spec; make them by store.keys(ids) of "
                "this store, or use them in one of their own spec, store.attach(spec)"
            )
        return keys.array, keys.version, _NO_TEXTS
    if isinstance(keys, np.ndarray):
        if keys.ndim == 1 and keys.dtype.kind in "iu" and keys.dtype != np.uint8:
            raise InvalidArgument(f"keys are a row of {keys.dtype}; {_TOKEN_IDS}")
        return Keys(keys).array, 0, _NO_TEXTS
    names = _listed(keys)
    if any(issubclass(kind, BlockKey) for kind in set(map(type, names))):
        num_keys = sum(isinstance(name, BlockKey) for name in names)
        if num_keys < len(names):
            raise InvalidArgument(
                f"{num_keys} of {len(names)} keys are BlockKeys, the others names; pass one kind"
            )
        array = np.frombuffer(b"".join(names), np.uint8).reshape(-1, KEY_BYTES)
        return array, 0, _NO_TEXTS
    if names and hasattr(names[0], "__index__"):
        raise InvalidArgument(f"keys are a list of {type(names[0]).__name__}; {_TOKEN_IDS}")
    return np.frombuffer(text_keys(spec, names), np.uint8).reshape(-1, KEY_BYTES), 0, names


def _listed(keys: Any) -> list[Any]:
    kind = type(keys).__name__
    if isinstance(keys, BlockKey):
        raise InvalidArgument("keys are one BlockKey, as keys[i] gives; pass keys[i:i+1]")
    if isinstance(keys, (str, bytes, bytearray, memoryview)):
        shown = repr(keys) if len(keys) <= _SHOWN_NAME_MAX else "name"
        raise InvalidArgument(f"keys are one {kind}; pass a list of names, [{shown}]")
    if isinstance(keys, int):
        raise InvalidArgument(f"keys are one {kind}; {_TOKEN_IDS}")
    try:
        return list(keys)
    except TypeError:
        raise InvalidArgument(
            f"keys are {kind}; pass Keys, (n, 32) uint8, or a list of names"
        ) from None


def check_skip(skip_blocks: int, count: int) -> int:
    """Returns `skip_blocks` as an int. Raises InvalidArgument if it is outside [0, count]."""
    skip_blocks = as_int(skip_blocks)
    if isinstance(skip_blocks, bool) or not isinstance(skip_blocks, int):
        raise InvalidArgument(f"skip_blocks={skip_blocks!r} is not an int")
    if not 0 <= skip_blocks <= count:
        raise InvalidArgument(f"skip_blocks={show(skip_blocks)}, but the chain has {count} keys")
    return skip_blocks


def check_shared_by(shared_by: object) -> tuple[int, int]:
    """Returns a reader's number and the count of readers. Raises InvalidArgument."""
    if not isinstance(shared_by, tuple | list) or len(shared_by) != 2:
        raise InvalidArgument(f"shared_by={show(shared_by)}; pass (this reader, all readers)")
    readers = check_int("the count in shared_by", shared_by[1], 1, WORLD_SIZE_MAX)
    return check_int("the reader in shared_by", shared_by[0], 0, readers - 1), readers


def fixed_length(spec: BlockSpec, block_bytes: int | None) -> int:
    """Returns the block size in bytes, which comes from `spec` or from the `block_bytes` argument.

    Raises InvalidArgument if the size is missing or invalid, or if the two disagree.
    """
    fixed, block_bytes = spec.block_bytes, as_int(block_bytes)
    if block_bytes is None:
        if fixed is None:
            raise InvalidArgument("the spec leaves the block size open; give block_bytes=")
        return fixed
    if isinstance(block_bytes, bool) or not isinstance(block_bytes, int) or block_bytes < 1:
        raise InvalidArgument(f"block_bytes={block_bytes!r}; use an int of at least 1")
    if fixed not in (None, block_bytes):
        raise InvalidArgument(f"block_bytes={block_bytes}, but the spec says {fixed}")
    return block_bytes


def sources(spec: BlockSpec, blocks: Any, count: int, skip_blocks: int) -> _core.Buffers:
    """Validates the blocks passed to a put, and returns their buffers."""
    try:
        return buffers_of(spec, blocks, count, writable=False)
    except InvalidArgument as error:
        if skip_blocks or not _too_few(str(error)):
            raise
        raise type(error)(
            f"{error}; leave out leading blocks that are held by skip_blocks=match.blocks"
        ) from None


def buffers_of(spec: BlockSpec, blocks: Any, count: int, *, writable: bool) -> _core.Buffers:
    """Wraps the caller's buffers, so that the C++ core can access them.

    `count` is the number of blocks. Set `writable` if the core will write into the buffers.
    """
    if count == 0 and hasattr(blocks, "__len__") and len(blocks) == 0:
        blocks = ()
    check_shape(spec, blocks)
    dtype = None if spec.opaque else spec.dtype
    return _core.Buffers(blocks, count, spec.block_bytes, writable, dtype)


def _too_few(message: str) -> bool:
    found = re.match(
        r"source has (\d+) (?:blocks|bytes), expected (\d+)(?: blocks of (\d+))?$", message
    )
    return found is not None and int(found[1]) < int(found[2]) * int(found[3] or 1)


def check_shape(spec: BlockSpec, blocks: Any) -> None:
    """Compares each block's shape with `spec`, and raises SpecMismatch if they differ.

    A block with a different number of dimensions is not checked.
    """
    expected = spec.block_shape
    if expected is None:
        return
    try:
        if isinstance(blocks, (list, tuple)):
            for block in blocks:
                shape = getattr(block, "shape", None)
                if shape is not None and shape != expected and len(shape) == len(expected):
                    _compare(spec, tuple(shape), expected)
            return
        shape = getattr(blocks, "shape", None)
        if shape is not None and shape[1:] != expected and len(shape) == len(expected) + 1:
            _compare(spec, tuple(shape), (shape[0], *expected))
    except (TypeError, RuntimeError):
        # The tensor's shape could not be read. The C++ core will reject this tensor later.
        return


def _compare(spec: BlockSpec, given: tuple[int, ...], expected: tuple[int, ...]) -> None:
    in_bytes = (*expected[:-1], expected[-1] * DTYPE_BYTES[spec.dtype])
    if given != in_bytes:
        raise SpecMismatch(
            f"blocks have shape {given}, the spec says {expected}: layer, K | V, head, token, "
            "element; transpose them (a view will do), pass fewer axes, or name your order by "
            "BlockSpec's layout="
        )
