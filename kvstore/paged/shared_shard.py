"""Maps a rank's keys to the shard that it shares with other ranks.

When several ranks hold the same KV head, a `GroupCache` stores it once, under the key of a smaller
tensor-parallel size. Calls such as `get` use this module to find that key, from any thread.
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
    """Maps per-rank block keys to shared keys, so that KV replicated across ranks is stored once.

    Only the primary KV group's keys are mapped.
    """

    def __init__(self, keys: GroupKeys, native: _core.Store) -> None:
        self._spec, self._native = keys.spec, native
        self._shard, self._size = keys.own_shard(keys.primary), keys.own_size(keys.primary)

    @classmethod
    def of(cls, spec: BlockSpec, native: _core.Store) -> SharedShard | None:
        """Returns the SharedShard for `spec`, or None if no two ranks hold identical KV."""
        if not isinstance(spec, GroupSpec):
            return None
        keys = GroupKeys(spec)
        return cls(keys, native) if keys.own_size(keys.primary) < spec.world_size else None

    def aliases(self, keys: KeyArray) -> KeyArray:
        """Converts this rank's block keys to shared keys, and leaves all other keys unchanged."""
        own = Keys(keys).with_rank(self._spec.rank, self._spec.world_size).array
        shared = Keys(keys).with_rank(self._shard, self._size).array
        return np.where((keys == own).all(axis=1, keepdims=True), shared, keys)

    def stored(self, keys: KeyArray) -> KeyArray:
        """Returns each block's per-rank key if the store has it, and its shared key otherwise.

        Blocks have per-rank keys if they were written by a plain `put` or by release 0.4.
        """
        found = self.aliases(keys)
        # If the node is unavailable, the caller's next request reports the error.
        with contextlib.suppress(NodeUnavailable):
            held = np.fromiter(self._native.exists(keys), np.bool_, len(keys))
            found[held] = keys[held]
        return found

    def matched(self, chain: KeyArray, skip: int, ranks: int) -> tuple[KeyArray, int]:
        """Returns the keys and the rank count to use for a prefix match.

        A match across ranks must use either per-rank keys or shared keys throughout. The choice
        follows how the first block after `skip` is stored.
        """
        found = self.stored(chain)
        if ranks == 1:
            return found, ranks
        is_held = np.array_equal(found[skip : skip + 1], chain[skip : skip + 1])
        return (chain, ranks) if is_held else (self.aliases(chain), self._size)
