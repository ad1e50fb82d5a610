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
from kvstore.spec import CHAIN_BYTES
from kvstore.types import KEY_BYTES

ABSENT, DRAM, SSD = 0, 1, 2  # `Store.watch` returns these tier numbers.
BLOCKS_MAX: Final = 1 << 18
# We keep watching a block that is absent from this host, because a replica may still arrive.
# At most 1/8 of the tracking table may be used for blocks that this host does not have.
ABSENT_SHARE: Final = 8


@dataclass(slots=True, eq=False)
class Block:
    """Records whether this host stores a KV block in DRAM, on SSD, or not at all."""

    name: Hashable
    keys: bytes  # This field holds the block's keys back to back, one for each rank.
    # The caller can keep its own data in `about` and `index`.
    about: Any
    index: int
    tier: int = ABSENT
    reported_tier: int = ABSENT

    def chains(self) -> set[bytes]:
        """Returns the block's keys without their rank and world size suffixes."""
        return {self.keys[at : at + CHAIN_BYTES] for at in range(0, len(self.keys), KEY_BYTES)}


class HostBlocks:
    """Tracks which storage tier of this host holds each block.

    The table is limited to `blocks_max` entries. When it overflows, the oldest blocks are forgotten
    and reported as removed.
    """

    def __init__(self, store: kvstore.Store, blocks_max: int = BLOCKS_MAX) -> None:
        self._store, self._blocks_max = store, blocks_max
        self._blocks: dict[Hashable, Block] = {}  # The blocks are ordered from oldest to newest.
        self._by_chain: dict[bytes, tuple[Block, ...]] = {}
        # `_absent` is an ordered set of the blocks that were not found on this host.
        self._absent: dict[Block, None] = {}
        # The next `poll()` will look up the tiers of these blocks. The dict is an ordered set.
        self._to_recheck: dict[Block, None] = {}
        # `_unreported` holds the blocks that have changed tier since the last `take_changes()`.
        self._unreported: dict[Hashable, Block] = {}
        self._node_reachable = True
        # `_resyncing` is true while all blocks are rechecked, for example after a node has left.
        self._resyncing = False

    def __len__(self) -> int:
        return len(self._blocks)

    def add(self, block: Block) -> None:
        """Starts tracking a block, and replaces any older block with the same name."""
        if (known := self._blocks.get(block.name)) is not None:
            # This block is already tracked. Copy its tier, to avoid reporting a false change.
            block.tier = known.tier
            self._forget(known)
        if (pending := self._unreported.pop(block.name, None)) is not None:
            block.reported_tier = pending.reported_tier
        self._blocks[block.name] = block
        for chain in block.chains():
            self._by_chain[chain] = (*self._by_chain.get(chain, ()), block)
        self._set_tier(block, block.tier)
        self._to_recheck[block] = None

    def touch(self, names: Iterable[Hashable]) -> None:
        """Marks blocks as recently used, so that they stay tracked for longer."""
        # To save time, maintain the LRU order only when we track over half of `blocks_max` blocks.
        for name in names if 2 * len(self._blocks) > self._blocks_max else ():
            if name in self._blocks:
                self._blocks[name] = self._blocks.pop(name)

    def _forget(self, block: Block) -> None:
        del self._blocks[block.name]
        for chain in block.chains():
            if others := tuple(each for each in self._by_chain.pop(chain) if each is not block):
                self._by_chain[chain] = others
        self._absent.pop(block, None)
        self._to_recheck.pop(block, None)
        self._set_tier(block, ABSENT)

    def forget_all(self) -> None:
        """Forgets every block, and reports each one as removed.

        Call this when the engine has lost access to its stored blocks.
        """
        for block in list(self._blocks.values()):
            self._forget(block)

    def report_again(self) -> None:
        """Makes the next `take_changes()` report every stored block as new.

        Call this when the receiver has discarded the earlier reports.
        """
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
            # Ask the node twice: first which blocks have moved, and then which tier they are in.
            for _ in range(2):
                self._ask()
                if not self._to_recheck:
                    break
            self._node_reachable = True
        except (kvstore.NodeUnavailable, kvstore.InvalidArgument, kvstore.NodeRefused) as error:
            for block in self._blocks.values() if self._node_reachable else ():
                self._set_tier(block, ABSENT)
                self._to_recheck[block] = None
            self._node_reachable = False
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
        # The last poll failed, so send a cheap empty query first to see whether the node is back.
        if not self._node_reachable:
            self._queue_rechecks(self._store.watch([]).changed)
        blocks = list(self._to_recheck)
        joined = np.frombuffer(b"".join(block.keys for block in blocks), np.uint8)
        keys, step = joined.reshape(-1, KEY_BYTES), kvstore.BATCH_BLOCKS_MAX
        answers = [self._store.watch(keys[at : at + step]) for at in range(0, len(keys) or 1, step)]
        tiers, at = b"".join(answer.tiers.tobytes() for answer in answers), 0
        for block in blocks:
            shards = tiers[at : at + len(block.keys) // KEY_BYTES]
            at += len(shards)
            self._set_tier(block, ABSENT if ABSENT in shards else max(shards))
            if block.tier != ABSENT:
                self._absent.pop(block, None)
            # During a resync, keep tracking missing blocks, because their node may soon return.
            elif not self._resyncing:
                self._absent[block] = None
        self._to_recheck.clear()
        self._resyncing = False
        for answer in answers:
            self._queue_rechecks(answer.changed)

    def _queue_rechecks(self, changed: kvstore.Keys | None) -> None:
        if changed is None:
            self._to_recheck, self._resyncing = dict.fromkeys(self._blocks.values()), True
            return
        keys = changed.array.tobytes()
        for at in range(0, len(keys), KEY_BYTES):
            for block in self._by_chain.get(keys[at : at + CHAIN_BYTES], ()):
                self._to_recheck[block] = None

    def take_changes(self) -> list[tuple[Block, int]]:
        """Returns the blocks that have changed tier since the last call, each with its old tier."""
        changes = [(block, block.reported_tier) for block in self._unreported.values()]
        for block, _ in changes:
            block.reported_tier = block.tier
        self._unreported.clear()
        return changes
