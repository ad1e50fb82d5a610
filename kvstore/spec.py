"""Defines `BlockSpec`, which describes a store's blocks and determines their namespace.

    BlockSpec ──canonical record──SHA-256──> namespace_id ──> root, where the chains of keys start

`docs/block-format.md` specifies the formats. The classes are immutable and thread-safe.
"""

from __future__ import annotations

import hashlib
import struct
from collections.abc import Mapping
from dataclasses import KW_ONLY, dataclass, field, replace
from typing import Any, Final

from kvstore import _core
from kvstore.config import as_int, set_ints
from kvstore.errors import InvalidArgument

# A key is a 28-byte prefix hash, followed by 4 bytes for the rank and world size.
CHAIN_BYTES: Final = 28
FIELD_BYTES_MAX: Final = 1024  # This is the maximum length of a salt or a BlockSpec string field.
BLOCK_BYTES_MAX: Final = 1 << 40
COUNT_MAX: Final = 1 << 20  # COUNT_MAX limits `layers`, `kv_heads`, `head_dim` and `block_tokens`.
WORLD_SIZE_MAX: Final = (1 << 16) - 1  # The world size must fit in two bytes of the key.
OPAQUE_PART_BYTES: Final = 1 << 20
# If a KV head has less than 2 KiB of data, it shares a checksum with adjacent heads where possible.
PART_BYTES_MIN: Final = 2 << 10

_DTYPES_BY_BYTES: Final = {
    1: "bool int8 uint8 float8_e4m3fn float8_e4m3fnuz float8_e5m2 float8_e5m2fnuz",
    2: "bfloat16 float16 int16 uint16",
    4: "float32 int32 uint32",
    8: "float64 int64 uint64 complex64",
    16: "complex128",
}
DTYPE_BYTES: Final = {name: n for n, names in _DTYPES_BY_BYTES.items() for name in names.split()}
_DTYPE_ALIASES: Final = {
    "float16": "fp16 f16 half",
    "bfloat16": "bf16",
    "float32": "fp32 f32 float single",
    "float64": "fp64 f64 double",
    "float8_e4m3fn": "fp8 float8 fp8_e4m3 float8_e4m3",
    "float8_e5m2": "fp8_e5m2",
}
_DTYPE_BY_ALIAS: Final = {
    called: name for name, others in _DTYPE_ALIASES.items() for called in others.split()
}
HASHES: Final = ("sha256", "xxh3-128")

# A serialised BlockSpec starts with this tag, whose last byte is the format version.
_RECORD_TAG: Final = b"kvstore.namespace\x01"
_RECORD_FIELDS: Final = (
    *("model", "weights", "adapter", "dtype", "layout", "layers", "kv_heads", "head_dim"),
    *("block_tokens", "tenant", "salt", "hash", "block_bytes"),
)
_NUMBERS: Final = ("layers", "kv_heads", "head_dim", "block_tokens", "block_bytes")
_ROOT_TAG: Final = b"kvstore.root.v1"
# A node uses this reserved namespace id for its internal requests.
OWN_NAMESPACE: Final = bytes(32)
# Nodes and admin tools use these namespace ids for their own requests, never to store blocks.
OWN_NAMESPACES: Final = (OWN_NAMESPACE, hashlib.sha256(b"look").digest())
# Diagnostic tools use these fake model names. Most reports hide them.
DOCTOR_MODEL: Final = "kvstore doctor"
CHECK_MODEL: Final = "kvstore connection check"
OWN_MODELS: Final = (DOCTOR_MODEL, CHECK_MODEL)
_FROM_GEOMETRY: Final = -1


@dataclass(frozen=True, slots=True)
class PartLayout:
    """Describes how a block is split into parts, each with its own checksum.

    A part holds K or V data for one layer, and `heads` is the number of adjacent heads in it. The
    parts are ordered by layer, then K before V, then head.

    If the block is just plain bytes, `heads` is 0 and the last part may be shorter than the rest.
    """

    part_bytes: int
    heads: int

    def count(self, block_bytes: int) -> int:
        """Returns how many checksummed parts a block has, given its size."""
        return -(-block_bytes // self.part_bytes)


@dataclass(frozen=True, slots=True)
class BlockSpec:
    """Describes the model and layout of a store's KV blocks.

    Clients share a namespace, and thus cached blocks, only if their specs match. Only `rank` and
    `world_size` may differ.

    model, adapter: the names of the model and of its LoRA adapter.
    weights: a fingerprint of the weights, so that a fine-tune of the same name does not match.
    dtype: the element type of the KV.
    layout: a name for the order of bytes in a block, if it is not the default (layer, K | V, head,
        token, element).
    layers, kv_heads, head_dim: the geometry of the whole model.
    block_tokens: the tokens in a block.
    rank, world_size: the tensor-parallel rank and size. Each rank holds its share of the heads, or
        one head if there are more ranks than heads.
    tenant, salt: they isolate users who must not share blocks.
    hash: the hash of the keys: "sha256", or "xxh3-128" if all prompts are trusted. The latter is
        refused with a tenant or a salt.
    block_bytes: the bytes of one rank's block. The default, -1, derives them from the geometry.
        Without a geometry, blocks are opaque and have this size, or any size if it is None.
    namespace_id: the 32 bytes that identify the namespace (derived).
    block_shape: the shape of one rank's block, or None if it is opaque or has a `layout` (derived).

    Raises InvalidArgument naming field, value and remedy.
    """

    model: str
    _: KW_ONLY
    weights: str = ""
    adapter: str = ""
    dtype: str = "bfloat16"
    layout: str = ""
    layers: int = 0
    kv_heads: int = 0
    head_dim: int = 0
    block_tokens: int = 16
    rank: int = 0
    world_size: int = 1
    tenant: str = ""
    salt: bytes = b""
    hash: str = "sha256"
    block_bytes: int | None = _FROM_GEOMETRY
    namespace_id: bytes = field(init=False, repr=False, compare=False)
    # This 28-byte value serves as the parent hash of a prompt's first block.
    root: bytes = field(init=False, repr=False, compare=False)
    # `block_shape` is (layers, 2 for K and V, KV heads per rank, tokens, head_dim).
    block_shape: tuple[int, ...] | None = field(init=False, repr=False, compare=False)

    def __post_init__(self) -> None:
        set_ints(self)
        _check_dtype(self.dtype)
        for name in ("model", "weights", "adapter", "dtype", "layout", "tenant", "hash"):
            _check_string(name, getattr(self, name))
        if not self.model:
            raise InvalidArgument("model is empty; name the model these blocks belong to")
        check_salt(self.salt)
        if self.hash not in HASHES:
            raise InvalidArgument(f"hash is {self.hash!r}; use one of {', '.join(HASHES)}")
        if self.hash != "sha256" and (self.tenant or self.salt):
            raise InvalidArgument(
                f"hash is {self.hash!r} with a tenant or a salt; only sha256 keeps tenants apart"
            )
        check_int("block_tokens", self.block_tokens, 1, COUNT_MAX)
        check_shard(self.rank, self.world_size)
        object.__setattr__(self, "block_bytes", self._checked_block_bytes())
        object.__setattr__(self, "namespace_id", _core.sha256(self.canonical()))
        root = _core.sha256(_ROOT_TAG + self.namespace_id)[:CHAIN_BYTES]
        object.__setattr__(self, "root", root)
        shape = (self.layers, 2, self.heads_per_rank, self.block_tokens, self.head_dim)
        object.__setattr__(self, "block_shape", None if self.opaque or self.layout else shape)

    def _checked_block_bytes(self) -> int | None:
        for name in ("layers", "kv_heads", "head_dim"):
            check_int(name, getattr(self, name), 0 if self.opaque else 1, COUNT_MAX)
        given = self.block_bytes
        if self.opaque:
            if given is None:
                return None
            if given == _FROM_GEOMETRY:
                raise InvalidArgument(
                    "the spec gives no block size; give layers, kv_heads and head_dim, "
                    "or block_bytes (None: blocks of any size)"
                )
            return check_int("block_bytes", given, 1, BLOCK_BYTES_MAX)
        if self.kv_heads % self.world_size and self.world_size % self.kv_heads:
            raise InvalidArgument(
                f"kv_heads is {self.kv_heads} and world_size {self.world_size}; "
                "one must divide the other, so that every rank holds as many heads"
            )
        block_bytes = 2 * self.layers * self.heads_per_rank * self._head_bytes
        check_int("the size of a block in bytes", block_bytes, 1, BLOCK_BYTES_MAX)
        if given not in (_FROM_GEOMETRY, block_bytes):
            raise InvalidArgument(
                f"block_bytes is {given}, but layers, kv_heads, head_dim, block_tokens, dtype and "
                f"world_size make {block_bytes}; leave block_bytes out"
            )
        return block_bytes

    @property
    def opaque(self) -> bool:
        """Returns whether the spec has no layers or heads, so that blocks are plain bytes."""
        return not (self.layers or self.kv_heads or self.head_dim)

    @property
    def heads_per_rank(self) -> int:
        """Returns the number of KV heads in one rank's block, or 0 if blocks are plain bytes."""
        if self.opaque:
            return 0
        return max(1, self.kv_heads // self.world_size)

    @property
    def _head_bytes(self) -> int:
        return self.block_tokens * self.head_dim * DTYPE_BYTES[self.dtype]

    @property
    def parts(self) -> PartLayout:
        """Returns how a block is split into parts, each with its own checksum.

        A part normally holds the K or V data of one head in one layer. If that is under 2 KiB,
        adjacent heads share a part. If the spec has no layers or heads, each part is 1 MiB.
        """
        if self.opaque:
            return PartLayout(OPAQUE_PART_BYTES, heads=0)
        heads = self.heads_per_rank
        for divisor in range(1, heads):
            if heads % divisor == 0 and divisor * self._head_bytes >= PART_BYTES_MIN:
                heads = divisor
                break
        return PartLayout(heads * self._head_bytes, heads)

    def canonical(self) -> bytes:
        """Serialises the fields that define the namespace. The SHA-256 of the result is
        `namespace_id` (docs/block-format.md).
        """
        record = _RECORD_TAG
        for number, name in enumerate(_RECORD_FIELDS, 1):
            value = getattr(self, name)
            if name == "block_bytes" and not self.opaque:
                # Leave out the size of a rank's block, so that all TP sizes share one namespace.
                value = b""
            elif value is None:
                value = b"any"
            elif isinstance(value, int):
                value = value.to_bytes(8, "little")
            elif isinstance(value, str):
                value = value.encode()
            record += struct.pack("<BI", number, len(value)) + value
        return record

    def public_record(self) -> bytes:
        """Serialises the spec like `canonical`, but replaces a secret salt with "?"."""
        return (replace(self, salt=b"?") if self.salt else self).canonical()

    @staticmethod
    def describe(record: bytes) -> dict[str, str]:
        """Parses a serialised BlockSpec, and returns its non-empty fields as text. Returns {} if
        `record` is not in a known format.
        """
        fields: dict[str, str] = {}
        rest = record.removeprefix(_RECORD_TAG)
        if rest == record:
            return fields
        for name in _RECORD_FIELDS:
            size = int.from_bytes(rest[1:5], "little")
            value, rest = rest[5 : 5 + size], rest[5 + size :]
            if name == "salt":
                fields |= {name: "(secret)"} if value else {}
            elif name in _NUMBERS and value != b"any":
                number = int.from_bytes(value[:8], "little")
                fields |= {name: str(number)} if number else {}
            elif value:
                fields[name] = value.decode(errors="replace")
        return fields

    @staticmethod
    def described(told: Mapping[str, str], world_size: int = 1) -> BlockSpec:
        """Rebuilds a spec from the output of `describe`.

        That output hides the salt. A spec that had a salt therefore comes back without it, and with
        a different namespace.
        """
        fields: dict[str, Any] = {
            name: int(text) if name in _NUMBERS else text
            for name, text in told.items()
            if name != "salt" and (name, text) != ("block_bytes", "any")
        }
        if "layers" not in fields:
            fields.setdefault("block_bytes", None)
        return BlockSpec(**fields, world_size=world_size)

    def with_rank(self, rank: int, world_size: int) -> BlockSpec:
        """Returns the spec of the same namespace for another rank or tensor-parallel size."""
        size = self.block_bytes if self.opaque else _FROM_GEOMETRY
        return replace(self, rank=rank, world_size=world_size, block_bytes=size)


# ---- checks --------------------------------------------------------------------------------------


def check_int(name: str, value: object, lowest: int, highest: int) -> int:
    """Returns the value as an int. Raises InvalidArgument unless it is an integer in range."""
    value = as_int(value)
    if isinstance(value, bool) or not isinstance(value, int):
        raise InvalidArgument(f"{name} is {value!r}; pass an int")
    if not lowest <= value <= highest:
        raise InvalidArgument(f"{name} is {value}; it must be from {lowest} to {highest}")
    return value


def check_shard(rank: int, world_size: int) -> None:
    """Raises InvalidArgument if `world_size` or `rank` is out of range."""
    check_int("world_size", world_size, 1, WORLD_SIZE_MAX)
    check_int("rank", rank, 0, world_size - 1)


def utf8(name: str, text: str) -> bytes:
    """Encodes the text as UTF-8. Raises InvalidArgument if it contains a lone surrogate."""
    try:
        return text.encode()
    except UnicodeEncodeError as error:
        raise InvalidArgument(
            f"{name} {text!r} has no UTF-8 form: a lone surrogate at {error.start}"
        ) from None


def _check_dtype(dtype: object) -> None:
    if isinstance(dtype, str):
        if dtype in DTYPE_BYTES:
            return
        meant = dtype.lower().removeprefix("torch.")
        meant = _DTYPE_BY_ALIAS.get(meant, meant)
        hint = f"did you mean {meant!r}? " if meant in DTYPE_BYTES else ""
        raise InvalidArgument(f"dtype is {dtype!r}; {hint}use one of {', '.join(DTYPE_BYTES)}")
    # NumPy dtypes have `name`, NumPy scalar types have `__name__`, and torch dtypes need str().
    name = getattr(dtype, "name", None) or getattr(dtype, "__name__", None) or str(dtype)
    name = str(name).removeprefix("torch.")
    hint = f"its name, {name!r}" if name in DTYPE_BYTES else "a str"
    raise InvalidArgument(f"dtype is {dtype!r}; pass {hint}")


def _check_string(name: str, value: object) -> None:
    if not isinstance(value, str):
        raise InvalidArgument(f"{name} is {value!r}; pass a str")
    if (num_bytes := len(utf8(name, value))) > FIELD_BYTES_MAX:
        raise InvalidArgument(f"{name} has {num_bytes} bytes; at most {FIELD_BYTES_MAX} fit")


def check_salt(salt: object) -> None:
    """Raises InvalidArgument unless the salt is a bytes object of at most FIELD_BYTES_MAX."""
    if not isinstance(salt, bytes):
        raise InvalidArgument(f"salt is {salt!r}; pass bytes")
    if len(salt) > FIELD_BYTES_MAX:
        raise InvalidArgument(f"salt has {len(salt)} bytes; at most {FIELD_BYTES_MAX} fit")
