"""Implements the routing memory, an index of which instances cache which blocks.

A key can be any hashable value that identifies a block together with its whole prefix.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Hashable, Sequence


class Prefixes:
    """Maps each block key to a bitmask of the instances that cache the block.

    The map holds up to `keys_max` keys (0 means unlimited). When full, it drops the least recently
    added key.
    """

    def __init__(self, instances: int, keys_max: int = 0) -> None:
        self._all = (1 << instances) - 1
        self._instances, self._keys_max = instances, keys_max
        self._holders: OrderedDict[Hashable, int] = OrderedDict()

    def grow(self) -> None:
        """Makes room in the prefix index for one more engine instance."""
        self._instances += 1
        self._all = (1 << self._instances) - 1

    def add(self, instance: int, keys: Sequence[Hashable]) -> None:
        """Records that this instance caches these blocks."""
        bit = 1 << instance
        # Keys are added in reverse, so that LRU evicts a prompt's last blocks before its first.
        for key in reversed(keys):
            self._holders[key] = self._holders.get(key, 0) | bit
            self._holders.move_to_end(key)
        while self._keys_max and len(self._holders) > self._keys_max:
            self._holders.popitem(last=False)

    def remove(self, instance: int, keys: Sequence[Hashable]) -> None:
        """Records that this instance has dropped these blocks."""
        bit = 1 << instance
        for key in keys:
            left = self._holders.get(key, 0) & ~bit
            if left:
                self._holders[key] = left
            else:
                self._holders.pop(key, None)

    def forget(self, instance: int) -> None:
        """Records that this instance caches nothing."""
        self.remove(instance, [key for key, bits in self._holders.items() if bits >> instance & 1])

    def match(self, keys: Sequence[Hashable]) -> list[int]:
        """Returns how many of the prompt's leading blocks each instance has cached."""
        runs = [0] * self._instances
        alive = self._all
        for depth, key in enumerate(keys):
            still = alive & self._holders.get(key, 0)
            if still != alive:
                _set_all(runs, alive & ~still, depth)
                alive = still
                if not alive:
                    return runs
        _set_all(runs, alive, len(keys))
        return runs


def _set_all(runs: list[int], bits: int, depth: int) -> None:
    while bits:
        lowest = bits & -bits
        runs[lowest.bit_length() - 1] = depth
        bits ^= lowest
