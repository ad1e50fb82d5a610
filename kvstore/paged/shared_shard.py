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
    """Finds the keys of blocks that several TP ranks have in common.

    For example, 8 ranks with 2 KV heads hold only 2 distinct versions of each block. Each version
    is stored once, under the key that it would have at TP 2. This class translates a rank's own
    keys to those keys. It handles only one KV group, `GroupKeys.primary`.
    """

    def __init__(self, keys: GroupKeys, native: _core.Store) -> None:
        self._spec, self._native = keys.spec, native
        self._shard, self._size = keys.own_shard(keys.primary), keys.own_size(keys.primary)

    @classmethod
    def of(cls, spec: BlockSpec, native: _core.Store) -> SharedShard | None:
        """Returns a SharedShard if several TP ranks share the same stored blocks, or else None."""
        if not isinstance(spec, GroupSpec):
            return None
        keys = GroupKeys(spec)
        return cls(keys, native) if keys.own_size(keys.primary) < spec.world_size else None

    def aliases(self, keys: KeyArray) -> KeyArray:
        """Translates this rank's keys to the keys that it shares with other ranks.

        Ranks with identical KV store each block only once, under a shared key. Any key that belongs
        to another rank is returned unchanged.
        """
        own = Keys(keys).with_rank(self._spec.rank, self._spec.world_size).array
        shared = Keys(keys).with_rank(self._shard, self._size).array
        return np.where((keys == own).all(axis=1, keepdims=True), shared, keys)

    def stored(self, keys: KeyArray) -> KeyArray:
        """Returns the key under which to read each block.

        Ranks with identical KV normally store a block once, under a common key. However, a plain
        `put` writes under the rank's own key, and so did release 0.4. The rank's own key is
        preferred if the store has it.
        """
        found = self.aliases(keys)
        # If the node is unavailable, the caller's next request reports the error.
        with contextlib.suppress(NodeUnavailable):
            held = np.fromiter(self._native.exists(keys), np.bool_, len(keys))
            found[held] = keys[held]
        return found

    def matched(self, chain: KeyArray, skip: int, ranks: int) -> tuple[KeyArray, int]:
        """Returns the keys and the number of ranks to use for a prefix lookup.

        Ranks with identical KV may have stored one copy each, or a single common copy. A lookup
        across ranks can search for only one of these forms. This checks which form the block at
        index `skip` has, and assumes the same for the whole prompt.
        """
        found = self.stored(chain)
        if ranks == 1:
            return found, ranks
        is_held = np.array_equal(found[skip : skip + 1], chain[skip : skip + 1])
        return (chain, ranks) if is_held else (self.aliases(chain), self._size)
