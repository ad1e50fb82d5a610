"""Tracks which of an engine's blocks are stored on its own host, and in which tier.

The host's nodes report the keys that have changed. `HostBlocks` then queries the tiers of the
changed blocks that it tracks, and queues each change for the caller. A block counts as being in the
slowest tier of any of its shards.

The classes are not thread-safe, and do not read the clock.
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

ABSENT, DRAM, SSD = 0, 1, 2  # `Store.watch` returns these tier numbers.
BLOCKS_MAX: Final = 1 << 18
# Blocks that are missing from this host stay tracked, because a replica may still arrive.
# Missing blocks may fill at most 1/ABSENT_SHARE of the table of tracked blocks.
ABSENT_SHARE: Final = 8


@dataclass(slots=True, eq=False)
class Block:
    """A tracked block, with its current storage tier and the tier that was last reported for it.

    `keys` concatenates the block's keys for all ranks. The fields `about` and `index` hold the
    caller's own data.
    """

    name: Hashable
    keys: bytes
    about: Any
    index: int
    tier: int = ABSENT
    reported_tier: int = ABSENT

    def chains(self) -> set[bytes]:
        """Returns the block's keys without their last bytes, which identify the rank."""
        return {self.keys[at : at + CHAIN_BYTES] for at in range(0, len(self.keys), KEY_BYTES)}


class HostBlocks:
    """Tracks which storage tier of this host holds each block.

    When there are more than `blocks_max` blocks, the oldest are dropped and reported as not stored.
    """

    def __init__(self, store: kvstore.Store, blocks_max: int = BLOCKS_MAX) -> None:
        self._store, self._blocks_max = store, blocks_max
        self._blocks: dict[Hashable, Block] = {}  # The blocks are ordered from oldest to newest.
        self._by_chain: dict[bytes, tuple[Block, ...]] = {}
        # `_absent` and `_unsure` are dicts that serve as ordered sets.
        self._absent: dict[Block, None] = {}
        self._unsure: dict[Block, None] = {}
        # `_unreported` holds the blocks whose tier change has not been reported yet.
        self._unreported: dict[Hashable, Block] = {}
        self._answers = True
        # `_resyncing` is true while all blocks are rechecked after a node has joined or left.
        # Missing blocks stay tracked during the recheck, because their node may come back.
        self._resyncing = False

    def __len__(self) -> int:
        return len(self._blocks)

    def add(self, block: Block) -> None:
        """Starts tracking a block.

        If one with the same name is already tracked, the new block replaces it and inherits its
        current and reported tiers.
        """
        if (known := self._blocks.get(block.name)) is not None:
            block.tier = known.tier
            self._forget(known)
        if (pending := self._unreported.pop(block.name, None)) is not None:
            block.reported_tier = pending.reported_tier
        self._blocks[block.name] = block
        for chain in block.chains():
            self._by_chain[chain] = (*self._by_chain.get(chain, ()), block)
        self._set_tier(block, block.tier)
        self._unsure[block] = None

    def touch(self, names: Iterable[Hashable]) -> None:
        """Marks the named blocks as the newest, so that a full table drops them last.

        To save time, this is skipped while the table is at most half full.
        """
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
        """Stops tracking all blocks, and reports them as no longer stored.

        Call this when the engine can no longer load any of them.
        """
        for block in list(self._blocks.values()):
            self._forget(block)

    def report_again(self) -> None:
        """Queues all stored blocks to be reported again, after the listener has lost its state."""
        self._unreported.clear()
        for block in self._blocks.values():
            block.reported_tier = ABSENT
            self._set_tier(block, block.tier)

    def _set_tier(self, block: Block, tier: int) -> None:
        block.tier = tier
        if tier == block.reported_tier:
            self._unreported.pop(block.name, None)
        else:
            self._unreported[block.name] = block

    def poll(self) -> None:
        """Asks the node for the blocks' current tiers.

        While the node is unreachable, all blocks count as not stored. Raises NodeRefused, or
        InvalidArgument if the node's release is too old.
        """
        try:
            # The first query lists the changed keys, and the second fetches their tiers.
            for _ in range(2):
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
        # After an outage, test the connection first, because the full query is costly to build.
        if not self._answers:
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
            elif not self._resyncing:
                self._absent[block] = None
        self._unsure.clear()
        self._resyncing = False
        for answer in answers:
            self._note(answer.changed)

    def _note(self, changed: kvstore.Keys | None) -> None:
        if changed is None:
            self._unsure, self._resyncing = dict.fromkeys(self._blocks.values()), True
            return
        keys = changed.array.tobytes()
        for at in range(0, len(keys), KEY_BYTES):
            for block in self._by_chain.get(keys[at : at + CHAIN_BYTES], ()):
                self._unsure[block] = None

    def take_changes(self) -> list[tuple[Block, int]]:
        """Returns (block, previously reported tier) for each tier change since the last call."""
        changes = [(block, block.reported_tier) for block in self._unreported.values()]
        for block, _ in changes:
            block.reported_tier = block.tier
        self._unreported.clear()
        return changes
