"""Which of an engine's blocks are on its own host, in which tier, and what has not been told yet.

The host's nodes name the keys that have changed, and are then asked for the tiers of those that
the engine knows. A block is in the lowest tier of any of its shards. One thread; no clock.
"""

from __future__ import annotations

import itertools
from collections.abc import Hashable, Iterable
from dataclasses import dataclass
from typing import Any, Final

import numpy as np

import kvstore
from kvstore import _core
from kvstore.spec import CHAIN_BYTES
from kvstore.types import KEY_BYTES

ABSENT, DRAM, SSD = 0, 1, 2  # as `Store.watch` has them
BLOCKS_MAX: Final = 1 << 18
ABSENT_SHARE: Final = 8  # Of that bound; absent blocks may still arrive, as replicas do.


@dataclass(slots=True, eq=False)
class Block:
    """`keys` are those of all its shards. `about` and `index` are the caller's."""

    name: Hashable
    keys: bytes
    about: Any
    index: int
    tier: int = ABSENT
    told: int = ABSENT

    def chains(self) -> set[bytes]:
        """Its keys without their ranks."""
        return {self.keys[at : at + CHAIN_BYTES] for at in range(0, len(self.keys), KEY_BYTES)}


class HostBlocks:
    """Beyond `blocks_max`, the blocks that were added longest ago count as absent."""

    def __init__(self, store: kvstore.Store, blocks_max: int = BLOCKS_MAX) -> None:
        self._store, self._blocks_max = store, blocks_max
        self._blocks: dict[Hashable, Block] = {}  # the oldest first
        self._by_chain: dict[bytes, tuple[Block, ...]] = {}
        # These two are sets that keep their order.
        self._absent: dict[Block, None] = {}
        self._unsure: dict[Block, None] = {}
        self._untold: dict[Hashable, Block] = {}  # by name, also if it is forgotten
        self._answers = True
        self._anew = False  # A node has come or gone, and what is absent now may return with it.

    def __len__(self) -> int:
        return len(self._blocks)

    def add(self, block: Block) -> None:
        """It takes the place of a block of its name, and what was told of that."""
        if (known := self._blocks.get(block.name)) is not None:
            block.tier = known.tier
            self._forget(known)
        if (told := self._untold.pop(block.name, None)) is not None:
            block.told = told.told
        self._blocks[block.name] = block
        for chain in block.chains():
            self._by_chain[chain] = (*self._by_chain.get(chain, ()), block)
        self._set_tier(block, block.tier)
        self._unsure[block] = None

    def touch(self, names: Iterable[Hashable]) -> None:
        """They count as added now. Far below the bound the order is not worth the time."""
        for name in names if 2 * len(self._blocks) > self._blocks_max else ():
            if name in self._blocks:
                self._blocks[name] = self._blocks.pop(name)

    def _forget(self, block: Block) -> None:
        del self._blocks[block.name]
        for chain in block.chains():
            if others := tuple(each for each in self._by_chain.pop(chain) if each is not block):
                self._by_chain[chain] = others
        self._absent.pop(block, None)
        self._unsure.pop(block, None)
        self._set_tier(block, ABSENT)

    def forget_all(self) -> None:
        """None of them can be loaded any more."""
        for block in list(self._blocks.values()):
            self._forget(block)

    def tell_again(self) -> None:
        """Whoever listens has forgotten everything."""
        self._untold.clear()
        for block in self._blocks.values():
            block.told = ABSENT
            self._set_tier(block, block.tier)

    def _set_tier(self, block: Block, tier: int) -> None:
        block.tier = tier
        if tier == block.told:
            self._untold.pop(block.name, None)
        else:
            self._untold[block.name] = block

    def poll(self) -> None:
        """Brings the tiers up to date. While the node does not answer, all blocks are absent.

        Raises InvalidArgument if the node is too old, and NodeRefused.
        """
        try:
            for _ in range(2):  # The first answer names what the second is asked about.
                self._ask()
                if not self._unsure:
                    break
            self._answers = True
        except (kvstore.NodeUnavailable, kvstore.InvalidArgument, kvstore.NodeRefused) as error:
            for block in self._blocks.values() if self._answers else ():
                self._set_tier(block, ABSENT)
                self._unsure[block] = None
            self._answers = False
            if not isinstance(error, kvstore.NodeUnavailable):
                raise
        finally:
            for kept, most in (
                (self._absent, self._blocks_max // ABSENT_SHARE),
                (self._blocks.values(), self._blocks_max),
            ):
                for block in list(itertools.islice(kept, max(0, len(kept) - most))):
                    self._forget(block)

    def _ask(self) -> None:
        if not self._answers:  # Their keys are not gathered for a node that is still away.
            self._note(self._store.watch([]).changed)
        blocks = list(self._unsure)
        keys = np.frombuffer(b"".join(block.keys for block in blocks), np.uint8)
        keys, step = keys.reshape(-1, KEY_BYTES), _core.BATCH_BLOCKS_MAX
        answers = [self._store.watch(keys[at : at + step]) for at in range(0, len(keys) or 1, step)]
        tiers, at = b"".join(answer.tiers.tobytes() for answer in answers), 0
        for block in blocks:
            shards = tiers[at : at + len(block.keys) // KEY_BYTES]
            at += len(shards)
            self._set_tier(block, ABSENT if ABSENT in shards else max(shards))
            if block.tier != ABSENT:
                self._absent.pop(block, None)
            elif not self._anew:
                self._absent[block] = None
        self._unsure.clear()
        self._anew = False
        for answer in answers:
            self._note(answer.changed)

    def _note(self, changed: kvstore.Keys | None) -> None:
        if changed is None:
            self._unsure, self._anew = dict.fromkeys(self._blocks.values()), True
            return
        keys = changed.array.tobytes()
        for at in range(0, len(keys), KEY_BYTES):
            for block in self._by_chain.get(keys[at : at + CHAIN_BYTES], ()):
                self._unsure[block] = None

    def take_changes(self) -> list[tuple[Block, int]]:
        """The blocks whose tier is not the one that was told, each with that one."""
        changes = [(block, block.told) for block in self._untold.values()]
        for block, _ in changes:
            block.told = block.tier
        self._untold.clear()
        return changes
