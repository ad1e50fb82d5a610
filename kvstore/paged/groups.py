"""Defines the KV groups, keys and hit rules of models that have several kinds of KV.

A group is a set of layers with one kind of KV and one page table. A hit of T tokens needs:

    full, latent   every block below T
    window         the blocks that cover the last `window_tokens` - 1 tokens
    chunk          the blocks since the last multiple of `window_tokens`
    state          the one snapshot that ends at T

All groups of a model share one namespace and one chain of keys, so one connection and one match
request serve them all. The primary group, which is the first full or latent group or else group 0,
uses the chain's keys directly. `docs/block-format.md` describes the layouts.

The objects in this module do not change after construction, so any thread may use them.
"""

from __future__ import annotations

import functools
import json
import math
from collections.abc import Sequence
from dataclasses import KW_ONLY, astuple, dataclass, field, replace
from typing import Any, Final

import numpy as np
import numpy.typing as npt

from kvstore import _core
from kvstore.config import set_ints
from kvstore.errors import InvalidArgument
from kvstore.spec import (
    CHAIN_BYTES,
    DTYPE_BYTES,
    OPAQUE_PART_BYTES,
    PART_BYTES_MIN,
    WORLD_SIZE_MAX,
    BlockSpec,
    PartLayout,
    check_int,
)
from kvstore.types import KEY_BYTES

KINDS: Final = ("full", "latent", "window", "chunk", "state")
GROUPS_MAX: Final = 1024
_GROUP_TAG: Final = b"kvstore.group.v1"


@dataclass(frozen=True, slots=True)
class KVGroup:
    """The equivalent of a KV cache group in vLLM: a set of layers that have the same kind of KV and
    share a page table. Each pipeline stage has its own groups.

    kind: "full" (full attention), "latent" (MLA), "window" (sliding window), "chunk" (chunked
        attention) or "state" (recurrent). Latent KV is the same on all ranks, and is stored once.
    window_tokens: the size of the window or chunk, including the current token.
    layers, kv_heads, head_dim, dtype, layout: the geometry of these layers across all ranks, as in
        `BlockSpec`. A group with a geometry and no `layout` can be read at other tensor-parallel
        sizes.
    block_bytes: the size of one rank's block, given instead of a geometry. The block is then
        opaque. Latent and state groups are always opaque.
    name: distinguishes otherwise equal groups, for example by their layer names.
    shards: the maximum number of distinct shards per block. With more ranks than that, adjacent
        ranks hold the same shard, which is stored once. The default is the number of KV heads, or
        the number of ranks for opaque blocks. This field does not affect the namespace.

    Raises InvalidArgument with the field, its value and a remedy.
    """

    kind: str = "full"
    _: KW_ONLY
    block_tokens: int = 16
    window_tokens: int = 0
    layers: int = 0
    kv_heads: int = 0
    head_dim: int = 0
    dtype: str = "bfloat16"
    layout: str = ""
    block_bytes: int = 0
    name: str = ""
    shards: int = 0

    def __post_init__(self) -> None:
        set_ints(self)
        if self.kind not in KINDS:
            raise InvalidArgument(f"kind is {self.kind!r}; use one of {', '.join(KINDS)}")
        if self.kind in ("window", "chunk"):
            check_int("window_tokens", self.window_tokens, 1, 1 << 40)
        elif self.window_tokens != 0:
            raise InvalidArgument(f"a {self.kind} group has no window; leave window_tokens out")
        if not isinstance(self.name, str):
            raise InvalidArgument(f"name is {self.name!r}; pass a str")
        has_geometry = bool(self.layers or self.kv_heads or self.head_dim)
        if has_geometry and self.kind in ("latent", "state"):
            raise InvalidArgument(f"a {self.kind} group has no heads; give block_bytes alone")
        if has_geometry == bool(self.block_bytes):
            raise InvalidArgument("give either layers, kv_heads and head_dim, or block_bytes")
        if self.shards:
            check_int("shards", self.shards, max(1, self.kv_heads), WORLD_SIZE_MAX)
        self.block_spec(1)

    def block_spec(self, world_size: int) -> BlockSpec:
        """Returns a BlockSpec that describes the shape of one rank's blocks. Its model name is a
        placeholder, so do not derive keys from it.
        """
        size: dict[str, Any] = {"block_bytes": self.block_bytes} if self.block_bytes else {}
        return BlockSpec(
            "group",
            dtype=self.dtype,
            layout=self.layout,
            layers=self.layers,
            kv_heads=self.kv_heads,
            head_dim=self.head_dim,
            block_tokens=self.block_tokens,
            world_size=world_size,
            **size,
        )

    @property
    def whole_prefix(self) -> bool:
        """Returns whether these layers need the KV of every earlier token, as in full attention."""
        return self.kind in ("full", "latent")

    @property
    def head_bytes(self) -> int:
        """Returns the size of one head's K or V within a block. Returns 0 if the group has a custom
        `layout` or gives only `block_bytes`.
        """
        return 0 if self.layout else self.block_tokens * self.head_dim * DTYPE_BYTES[self.dtype]

    def first_needed(self, tokens: Any) -> Any:
        """Returns the index of the first block to load for a cache hit of length `tokens`.

        Full attention starts at block 0, whereas a sliding window skips the older blocks. `tokens`
        may be an int or an array.
        """
        if self.kind == "window":
            return np.maximum(tokens - self.window_tokens + 1, 0) // self.block_tokens
        if self.kind == "chunk":
            return (tokens - tokens % self.window_tokens) // self.block_tokens
        if self.kind == "state":
            return np.maximum(tokens - 1, 0) // self.block_tokens
        return tokens * 0


@dataclass(frozen=True, slots=True)
class GroupSpec(BlockSpec):
    """Describes the blocks of a model with several kinds of KV, such as full and sliding-window
    attention. Use it in place of a `BlockSpec`: `GroupSpec("gemma-3", groups=[...])`.

    `weights`, `adapter`, `rank`, `world_size`, `tenant`, `salt` and `hash` work as in `BlockSpec`.
    The other fields are derived from `groups`, a sequence of `KVGroup`. `block_tokens` is the
    greatest common divisor of the groups' block sizes. A spec with a single full-attention group
    has the same namespace and keys as a plain `BlockSpec` of that geometry.
    """

    _: KW_ONLY
    groups: Sequence[KVGroup]
    dtype: str = field(init=False)
    layout: str = field(init=False)
    layers: int = field(init=False)
    kv_heads: int = field(init=False)
    head_dim: int = field(init=False)
    # `block_tokens` is the greatest common divisor of the KV groups' block sizes.
    block_tokens: int = field(init=False)
    block_bytes: int | None = field(init=False)

    def __post_init__(self) -> None:
        given: object = self.groups
        if not isinstance(given, list | tuple) or not all(isinstance(g, KVGroup) for g in given):
            raise InvalidArgument(f"groups is {given!r}; pass a list of kvstore.KVGroup")
        check_int("the number of groups", len(given), 1, GROUPS_MAX)
        object.__setattr__(self, "groups", tuple(given))
        forms = [group.block_spec(self.world_size) for group in given]
        form = forms[0]
        if len(given) > 1 or given[0].kind != "full" or form.opaque:
            record = json.dumps([astuple(group)[:-1] for group in given], separators=(",", ":"))
            form = BlockSpec(
                "groups",
                dtype="uint8",
                layout="groups-" + _core.sha256(record.encode())[:16].hex(),
                block_tokens=math.gcd(*(group.block_tokens for group in given)),
                block_bytes=None,
            )
        for name in ("dtype", "layout", "layers", "kv_heads", "head_dim", "block_tokens"):
            object.__setattr__(self, name, getattr(form, name))
        object.__setattr__(self, "block_bytes", form.block_bytes)
        BlockSpec.__post_init__(self)

    @property
    def parts(self) -> PartLayout:
        """Returns how a block is divided into parts. Each part has its own checksum.

        Parts align with KV heads where possible. A TP rank can then load and verify just its own
        heads.
        """
        if not self.opaque:
            return self.groups[0].block_spec(self.world_size).parts
        common = math.gcd(*(group.head_bytes for group in self.groups))
        if not common or not all(g.head_bytes or g.kind == "latent" for g in self.groups):
            return PartLayout(OPAQUE_PART_BYTES, heads=0)
        return PartLayout(-(-PART_BYTES_MIN // common) * common, heads=0)

    def with_rank(self, rank: int, world_size: int) -> GroupSpec:
        """Returns a copy of this spec for another rank and world size, in the same namespace."""
        return replace(self, rank=rank, world_size=world_size)


@dataclass(frozen=True, slots=True)
class Span:
    """A range of blocks to save or load in one KV group. `pages[i]` holds block `first + i`.

    For a load, `writers` says how many TP ranks wrote each block. `GroupMatch.spans` fills it in.
    By default, the blocks are assumed to be sharded as in this engine.
    """

    group: int
    first: int
    pages: Sequence[int]
    writers: Sequence[int] = ()

    def __post_init__(self) -> None:
        set_ints(self)

    @property
    def end(self) -> int:
        """Returns the block index just past the end of the span."""
        return self.first + len(self.pages)


class GroupKeys:
    """Derives each KV group's block keys from the prompt's block hashes. A plain BlockSpec is
    treated as a single full-attention group.
    """

    def __init__(self, spec: BlockSpec) -> None:
        self.spec = spec
        self.groups = tuple(spec.groups) if isinstance(spec, GroupSpec) else (_only_group(spec),)
        # `unit` is the smallest number of tokens that fills whole blocks in every KV group.
        self.unit = math.lcm(*(group.block_tokens for group in self.groups))
        # `primary` is the KV group with unmodified keys. `match_prefix` searches only this group.
        self.primary = next((i for i, g in enumerate(self.groups) if g.whole_prefix), 0)

    def own_size(self, group: int) -> int:
        """Returns the number of distinct TP shards in each block of the KV group.

        For example, a model with 2 KV heads has only 2 distinct shards, even at TP 8.
        """
        about, ranks = self.groups[group], self.spec.world_size
        most = 1 if about.kind == "latent" else about.shards or about.kv_heads or ranks
        return ranks if ranks % most else most

    def own_shard(self, group: int) -> int:
        """Returns which shard of a block this TP rank holds. For example, with 8 ranks and 2 KV
        heads, ranks 0 to 3 hold shard 0 and ranks 4 to 7 hold shard 1.
        """
        return self.spec.rank * self.own_size(group) // self.spec.world_size

    def stores(self, group: int) -> bool:
        """Returns whether this rank saves the KV group's blocks. If several ranks hold identical
        data, only the first of them saves it.
        """
        return self.spec.rank * self.own_size(group) % self.spec.world_size == 0

    def step(self, group: int) -> int:
        """Returns the KV group's block size as a multiple of `spec.block_tokens`."""
        return self.groups[group].block_tokens // self.spec.block_tokens

    def mask(self, group: int) -> bytes:
        """Returns the XOR mask that turns a prompt's keys into the keys of this KV group.

        The mask does not change a key's last bytes, which hold the TP rank and TP size.
        """
        return _mask(None if group == self.primary else group).ljust(KEY_BYTES, b"\0")

    def of(
        self,
        chain: npt.NDArray[np.uint8],
        group: int,
        ranks: Sequence[int],
        size: int,
        blocks: slice = slice(None),
    ) -> npt.NDArray[np.uint8]:
        """Returns the keys under which the given TP ranks store a prompt's blocks of one KV group.
        `size` is the TP size. The result has the shape (ranks, blocks, 32).
        """
        step = self.step(group)
        number = None if group == self.primary else group
        return shard_keys(chain[step - 1 :: step][blocks], number, ranks, size)


def shard_keys(
    ends: npt.NDArray[np.uint8], group: int | None, ranks: Sequence[int], size: int
) -> npt.NDArray[np.uint8]:
    """Returns a KV group's block keys as an array of shape (ranks, blocks, 32).

    `ends` holds the prefix hash of each block. `group` is the group's number, or None for the
    primary group. `size` is the TP size.
    """
    words = ends.copy()
    words.view(np.uint32)[:, -1] = 0
    shards = (rank.to_bytes(2, "big") + size.to_bytes(2, "big") for rank in ranks)
    masks = np.frombuffer(b"".join(_mask(group) + shard for shard in shards), np.uint64)
    keys: npt.NDArray[np.uint64] = words.view(np.uint64)[None] ^ masks.reshape(-1, 1, 4)
    return keys.view(np.uint8)


@functools.lru_cache(GROUPS_MAX)
def _mask(group: int | None) -> bytes:
    if group is None:
        return bytes(CHAIN_BYTES)
    return _core.sha256(_GROUP_TAG + group.to_bytes(4, "little"))[:CHAIN_BYTES]


def _only_group(spec: BlockSpec) -> KVGroup:
    if spec.block_bytes is None:
        raise InvalidArgument(
            "the spec has no groups and no block size; open the store with a kvstore.GroupSpec"
        )
    return KVGroup(
        block_tokens=spec.block_tokens,
        layers=spec.layers,
        kv_heads=spec.kv_heads,
        head_dim=spec.head_dim,
        dtype=spec.dtype,
        layout=spec.layout,
        block_bytes=spec.block_bytes if spec.opaque else 0,
        # Give every TP rank its own shard, to be compatible with `Store.put`.
        shards=max(spec.world_size, spec.kv_heads),
    )
