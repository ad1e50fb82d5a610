"""Which instances hold which blocks. Keys are whatever names a block with all before it."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Hashable, Sequence


class Prefixes:
    """For each key the set of its holders, as bits of one number: a match of a chain against all
    instances is one pass over the chain. `keys_max`: beyond that the keys added longest ago are
    forgotten; 0: no limit."""

    def __init__(self, instances: int, keys_max: int = 0) -> None:
        self._all = (1 << instances) - 1
        self._instances, self._keys_max = instances, keys_max
        self._holders: OrderedDict[Hashable, int] = OrderedDict()

    def grow(self) -> None:
        """Makes room for one more instance."""
        self._instances += 1
        self._all = (1 << self._instances) - 1

    def add(self, instance: int, keys: Sequence[Hashable]) -> None:
        """Records that this instance caches these blocks."""
        bit = 1 << instance
        for key in reversed(keys):  # so that the head of a chain goes last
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
        """The leading run of blocks that each instance holds."""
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
