"""Leads a rank's keys to a replicated KV head that `register_groups` has stored once for all its
ranks, under the key of a smaller tensor-parallel size. Threads: any.
"""

from __future__ import annotations

import contextlib

import numpy as np
import numpy.typing as npt

from kvstore import _core
from kvstore.errors import NodeUnavailable
from kvstore.keys import Keys
from kvstore.paged.groups import GroupKeys, GroupSpec
from kvstore.spec import BlockSpec

KeyArray = npt.NDArray[np.uint8]


class SharedShard:
    """The shard of the primary group that a store's rank shares with others."""

    def __init__(self, keys: GroupKeys, native: _core.Store) -> None:
        self._spec, self._native = keys.spec, native
        self._shard, self._size = keys.own_shard(keys.primary), keys.own_size(keys.primary)

    @classmethod
    def of(cls, spec: BlockSpec, native: _core.Store) -> SharedShard | None:
        """None if the spec's ranks share no shard."""
        if not isinstance(spec, GroupSpec):
            return None
        keys = GroupKeys(spec)
        return cls(keys, native) if keys.own_size(keys.primary) < spec.world_size else None

    def aliases(self, keys: KeyArray) -> KeyArray:
        """The keys, with that of the shared shard in place of each that is this rank's."""
        own = Keys(keys).with_rank(self._spec.rank, self._spec.world_size).array
        shared = Keys(keys).with_rank(self._shard, self._size).array
        return np.where((keys == own).all(axis=1, keepdims=True), shared, keys)

    def stored(self, keys: KeyArray) -> KeyArray:
        """The same, but a key stays if it is held itself, as a `put` and 0.4 store it."""
        found = self.aliases(keys)
        with contextlib.suppress(NodeUnavailable):  # The call that follows reports that.
            held = np.fromiter(self._native.exists(keys), np.bool_, len(keys))
            found[held] = keys[held]
        return found

    def matched(self, chain: KeyArray, skip: int, ranks: int) -> tuple[KeyArray, int]:
        """The chain and the ranks for a match. One of all ranks has one size, that of its start."""
        found = self.stored(chain)
        if ranks == 1:
            return found, ranks
        is_held = np.array_equal(found[skip : skip + 1], chain[skip : skip + 1])
        return (chain, ranks) if is_held else (self.aliases(chain), self._size)
