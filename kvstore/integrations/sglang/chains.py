"""Orders a prompt's blocks from all SGLang pools into one chain for adaptive eviction.

For each page, the chain lists the blocks of the pools that a hit needs in full. Sliding windows and
recurrent states follow the page at which they end.

Ranks that share blocks have one chain, which the first rank reports. Otherwise each rank has its
own chain. This module does no I/O.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import TypeAlias

from kvstore.integrations.sglang.pages import Pages

# A `Tail` is a (pool, page hashes) pair. It describes one sliding window or recurrent state.
Tail: TypeAlias = tuple[Pages, Sequence[str]]


class Chains:
    """Builds the list of a prompt's blocks for the eviction policy.

    `whole` lists the full-attention pools, starting with the pool named "kv".
    """

    def __init__(self, whole: Sequence[Pages], rank: int) -> None:
        self._shared = whole[0].replicated
        self._tags = [tag for pages in whole for tag in self._tags_of(pages)]
        self.is_reported_here = bool(self._tags) and not (self._shared and rank > 0)

    def _tags_of(self, pages: Pages) -> list[str]:
        if not pages.block_bytes:
            return []
        return pages.tags_of_ranks if self._shared else pages.tags

    def names(self, hashes: Sequence[str], tails: Iterable[Tail] = ()) -> list[str]:
        """Returns a prompt's block names, ordered so that the last one should be evicted first.

        The list starts with the full-attention pages. It ends with the pages of sliding windows and
        recurrent states, from newest to oldest.
        """
        names = [f"{tag}:{page}" for page in hashes for tag in self._tags]
        for pages, last in tails:
            names += [f"{tag}:{page}" for page in reversed(last) for tag in self._tags_of(pages)]
        return names
