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
    """Lets TP ranks with identical KV share one stored block.

    For example, with 2 KV heads at TP 8, ranks 0 to 3 share one block and ranks 4 to 7 share
    another. This class handles only the primary KV group.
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
        """Converts this rank's own keys to the keys that it shares with other TP ranks.

        Any key that belongs to a different rank is returned unchanged.
        """
        own = Keys(keys).with_rank(self._spec.rank, self._spec.world_size).array
        shared = Keys(keys).with_rank(self._shard, self._size).array
        return np.where((keys == own).all(axis=1, keepdims=True), shared, keys)

    def stored(self, keys: KeyArray) -> KeyArray:
        """Returns the key to read for each block.

        The result is this rank's own key if the store has it, and otherwise the key that several
        ranks share. Per-rank keys are written by `put` and by kvstore 0.4.
        """
        found = self.aliases(keys)
        # If the node is down, let the next store call report the error.
        with contextlib.suppress(NodeUnavailable):
            held = np.fromiter(self._native.exists(keys), np.bool_, len(keys))
            found[held] = keys[held]
        return found

    def matched(self, chain: KeyArray, skip: int, ranks: int) -> tuple[KeyArray, int]:
        """Returns the keys and the number of ranks to use for a prefix lookup.

        A block is stored under either per-rank keys or shared keys. A lookup across TP ranks can
        use only one kind, so it uses the kind of its first block, `chain[skip]`.
        """
        found = self.stored(chain)
        if ranks == 1:
            return found, ranks
        is_held = np.array_equal(found[skip : skip + 1], chain[skip : skip + 1])
        return (chain, ranks) if is_held else (self.aliases(chain), self._size)
