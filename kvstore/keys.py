"""Computes block keys from tokens, ids or names, in the namespace of a `BlockSpec`.

    root ──chain over tokens──> Keys

A key hashes everything that its block depends on, so equal keys mean equal KV in any process, on
any machine and in any release. `docs/block-format.md` specifies the format, and golden vectors in
the tests pin it. Python's own `hash()` is never used. Everything here is thread-safe.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator, Sequence
from typing import Any, Final, overload

import numpy as np
import numpy.typing as npt

from kvstore import _core
from kvstore.config import as_int, show
from kvstore.errors import InvalidArgument
from kvstore.spec import CHAIN_BYTES, BlockSpec, check_int, check_salt, check_shard, utf8
from kvstore.types import KEY_BYTES, BlockKey

# This limits the encoded size of the extra data in a block's key, such as image hashes.
EXTRA_BYTES_MAX: Final = 1 << 20
ID_MAX: Final = (1 << 64) - 1

_SALT_TAG: Final = b"kvstore.salt.v1"
# This tag is hashed into block keys, and must match the one in cpp/values/chain.cc.
_BLOCK_TAG: Final = b"kvstore.block.v1"

TokenIds = Sequence[int] | npt.NDArray[Any] | Any
"""Token ids are integers from 0 to 2^32 - 1, in a sequence, an array or a CPU tensor."""

Extra = Sequence[bytes | Sequence[bytes] | None]
"""Each full block has None, one extra key, or a sequence of extra keys."""


# ---- keys ----------------------------------------------------------------------------------------


class Keys:
    """An immutable sequence of 32-byte block keys. `keys[i]` is a `BlockKey`; `keys[a:b]`,
    `keys[mask]` and `keys[[i, j]]` are Keys. `np.asarray(keys)` is an (n, 32) uint8 array.

    Keys remember their namespace, and a store refuses keys of another namespace. Keys built from
    raw bytes or an array have no `namespace_id`, so they work in any namespace.

    Keys also remember the namespace's `version`. Outside a cluster, a put refuses keys that were
    computed before the last `clear()`.
    """

    __slots__ = ("_array", "_namespace_id", "_version")
    _array: npt.NDArray[np.uint8]
    _version: int
    _namespace_id: bytes | None

    def __init__(
        self,
        keys: bytes | npt.NDArray[np.uint8] | Keys,
        version: int = 0,
        namespace_id: bytes | None = None,
    ) -> None:
        """Copies `keys`: n * 32 bytes, or an (n, 32) uint8 array."""
        if isinstance(keys, Keys):
            namespace_id = namespace_id or keys.namespace_id
        if not isinstance(keys, bytes):
            given = np.asarray(keys)
            if given.dtype != np.uint8 or given.ndim != 2 or given.shape[1] != KEY_BYTES:
                raise InvalidArgument(
                    f"keys are a {given.dtype} array of shape {given.shape}; pass (n, 32) uint8"
                )
            keys = given.tobytes()
        if len(keys) % KEY_BYTES:
            raise InvalidArgument(f"keys have {len(keys)} bytes; a key has {KEY_BYTES}")
        # The array is read-only because it is backed by a bytes object.
        self._array = np.frombuffer(keys, np.uint8).reshape(-1, KEY_BYTES)
        self._version = check_int("version", version, 0, ID_MAX)
        self._namespace_id = namespace_id

    @property
    def array(self) -> npt.NDArray[np.uint8]:
        """Returns the keys as a read-only (n, 32) uint8 array, without copying."""
        return self._array

    @property
    def version(self) -> int:
        """Returns the namespace version of these keys. Clearing a namespace changes its version."""
        return self._version

    @property
    def namespace_id(self) -> bytes | None:
        """Returns the id of the namespace that these keys were made for, or None if it is
        unknown.
        """
        return self._namespace_id

    def with_rank(self, rank: int, world_size: int) -> Keys:
        """Returns the keys of the same blocks for another rank, without hashing the tokens
        again.
        """
        check_shard(rank, world_size)
        keys = self._array.copy()
        keys[:, CHAIN_BYTES:] = np.frombuffer(_shard(rank, world_size), np.uint8)
        return Keys(keys, self._version, self._namespace_id)

    def __len__(self) -> int:
        return len(self._array)

    @overload
    def __getitem__(self, index: int | np.integer[Any]) -> BlockKey: ...
    @overload
    def __getitem__(self, index: slice | Sequence[int] | npt.NDArray[Any]) -> Keys: ...
    def __getitem__(self, index: Any) -> BlockKey | Keys:
        index = as_int(index)
        if isinstance(index, int):
            return BlockKey(self._array[int(index)].tobytes())
        return Keys(self._array[index], self._version, self._namespace_id)

    def __iter__(self) -> Iterator[BlockKey]:
        return (BlockKey(key.tobytes()) for key in self._array)

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, Keys):
            return NotImplemented
        return self._version == other._version and np.array_equal(self._array, other._array)

    # Keys compare by value and are unhashable, like NumPy arrays.
    __hash__ = None  # type: ignore[assignment]  # The stub of `object` does not allow None.

    def __array__(
        self, dtype: npt.DTypeLike | None = None, copy: bool | None = None
    ) -> npt.NDArray[Any]:
        return np.array(self._array, dtype) if copy else np.asarray(self._array, dtype)

    def __reduce__(self) -> tuple[Any, ...]:
        return Keys, (self._array.tobytes(), self._version, self._namespace_id)

    def __repr__(self) -> str:
        if not len(self):
            return f"Keys(none, version {self._version})"
        return f"Keys({len(self)}, version {self._version}, first {self[0].hex()})"


def make_keys(
    spec: BlockSpec,
    token_ids: TokenIds,
    *,
    salt: bytes = b"",
    extra: Extra | None = None,
    parent: bytes | None = None,
    version: int = 0,
) -> Keys:
    """Returns one key for each full block of `token_ids`. Key i is a hash of blocks 0 to i.

    Requests with different salts share no blocks. An empty `salt` means no salt.

    `extra[i]` is more data to hash into key i, such as an image or LoRA hash. It may be None, bytes
    or a list of bytes. None and [] add nothing, but b"" changes the key.

    To continue a prompt, pass the previous block's key (or its first 28 bytes) as `parent`. That
    key already includes the salt.

    Raises InvalidArgument with the position and value of an invalid token id.
    """
    tokens = _row("token", token_ids, np.uint32)
    num_blocks = len(tokens) // spec.block_tokens
    start = _chain_start(spec, salt, parent)
    packed = None if extra is None else _pack_extra(extra, num_blocks)
    if spec.hash == "sha256":
        shard = spec.rank, spec.world_size
        keys = _core.chain_keys(start, tokens, spec.block_tokens, packed, *shard)
    else:
        keys = _chain_keys_xxh3(spec, start, tokens, packed or [None] * num_blocks)
    return Keys(keys, version, spec.namespace_id)


def keys_from_ids(spec: BlockSpec, ids: TokenIds, *, version: int = 0) -> Keys:
    """Makes keys from unsigned 64-bit block ids, such as an engine's own block hashes. Each id must
    depend on both its block and all earlier blocks of the prompt.

    The keys always use SHA-256, and never collide with keys made from tokens or strings.
    """
    keys = _core.id_keys(spec.root, _row("id", ids, np.uint64), spec.rank, spec.world_size)
    return Keys(keys, version, spec.namespace_id)


def text_keys(spec: BlockSpec, names: list[Any]) -> bytes:
    """Returns the concatenated 32-byte keys for names of 1 to 512 bytes. A str is encoded as UTF-8.

    Names are always hashed with SHA-256, without normalisation or case folding.
    """
    try:
        return _core.text_keys(spec.root, names, spec.rank, spec.world_size)
    except UnicodeEncodeError as error:
        utf8("text key", error.object)
        raise


# ---- the chain -----------------------------------------------------------------------------------


def _chain_start(spec: BlockSpec, salt: bytes, parent: bytes | None) -> bytes:
    check_salt(salt)
    if salt and spec.hash != "sha256":
        raise InvalidArgument(f"hash is {spec.hash!r} with a salt; only sha256 keeps salts apart")
    if parent is None:
        if not salt:
            return spec.root
        return _core.sha256(_SALT_TAG + spec.root + _u32(len(salt)) + salt)[:CHAIN_BYTES]
    if salt:
        raise InvalidArgument("parent and salt: the parent's chain has its salt already, drop it")
    if not isinstance(parent, bytes) or len(parent) not in (CHAIN_BYTES, KEY_BYTES):
        raise InvalidArgument(f"parent is {parent!r}; pass the 32 bytes of the block before")
    return parent[:CHAIN_BYTES]


def _chain_keys_xxh3(
    spec: BlockSpec, parent: bytes, tokens: npt.NDArray[np.uint32], extra: list[bytes | None]
) -> bytes:
    import xxhash  # The import is deferred, because most specs use SHA-256.

    count, shard = _u32(spec.block_tokens), _shard(spec.rank, spec.world_size)
    words, step = tokens.tobytes(), 4 * spec.block_tokens
    keys = []
    for i, more in enumerate(extra):
        message = _BLOCK_TAG + parent + count + words[i * step : (i + 1) * step] + (more or b"")
        parent = xxhash.xxh3_128_digest(message).ljust(CHAIN_BYTES, b"\0")
        keys.append(parent + shard)
    return b"".join(keys)


def _row(what: str, values: TokenIds, dtype: type[Any]) -> npt.NDArray[Any]:
    """Converts a sequence, array or tensor of integers to a contiguous array of `dtype`."""
    if isinstance(values, list | tuple | range):
        pack = _core.pack_tokens if dtype is np.uint32 else _core.pack_ids
        return np.frombuffer(pack(values), dtype)
    return np.require(_integers(what, values, np.iinfo(dtype).max), dtype, ["C", "A"])


def _integers(what: str, values: Any, highest: int) -> npt.NDArray[Any]:
    """Returns `values` as a 1-D array of integers from 0 to `highest`, or raises
    InvalidArgument.
    """
    kind = type(values).__name__
    if isinstance(values, str | bytes | bytearray):
        raise InvalidArgument(f"{what}s are a {kind}; pass a list or array of integers")
    try:
        given = np.asarray(values)
    # NumPy cannot convert some inputs, such as GPU tensors.
    except (TypeError, ValueError, RuntimeError) as error:
        raise InvalidArgument(f"{what}s are a {kind} that numpy cannot read: {error}") from None
    if given.ndim == 0:  # NumPy turns None, a number or an iterator into a 0-D array.
        raise InvalidArgument(f"{what}s are a {kind}; pass a list or array of integers")
    if given.ndim != 1:
        raise InvalidArgument(f"{what}s are a {kind} of shape {given.shape}; pass one dimension")
    if given.dtype.kind in "iu":
        bad = np.flatnonzero((given < 0) | (given > highest))
    else:
        bad = np.arange(given.size)  # The values are not integers, so all of them are invalid.
    if bad.size:
        value = given[bad[0]]
        value = value.item() if isinstance(value, np.generic) else value
        raise InvalidArgument(
            f"{what} {bad[0]} is {show(value)} ({type(value).__name__}); "
            f"{what}s are integers from 0 to {highest}"
        )
    return given


def _pack_extra(extra: Extra, num_blocks: int) -> list[bytes | None]:
    """Serialises each block's extra keys for hashing, with a length prefix before each key."""
    given: object = extra
    if isinstance(given, str | bytes) or not isinstance(given, Sequence):
        raise InvalidArgument(f"extra is a {type(extra).__name__}; pass a list, an item per block")
    if len(extra) != num_blocks:
        raise InvalidArgument(f"extra has {len(extra)} items for {num_blocks} full blocks")
    return [_pack_extra_keys(block, keys) for block, keys in enumerate(extra)]


def _pack_extra_keys(block: int, keys: bytes | Sequence[bytes] | None) -> bytes | None:
    if keys is None:
        return None
    several = [keys] if isinstance(keys, bytes) else keys
    if not isinstance(several, list | tuple) or not all(isinstance(k, bytes) for k in several):
        raise InvalidArgument(
            f"extra of block {block} is {keys!r}; pass None, bytes, or a list of bytes"
        )
    packed = b"".join(_u32(len(key)) + key for key in several)
    if len(packed) > EXTRA_BYTES_MAX:
        raise InvalidArgument(
            f"extra of block {block} has {len(packed)} bytes; pass a digest, "
            f"at most {EXTRA_BYTES_MAX} bytes are allowed"
        )
    return packed


def _u32(value: int) -> bytes:
    return value.to_bytes(4, "little")


def _shard(rank: int, world_size: int) -> bytes:
    return struct.pack(">HH", rank, world_size)
