"""A prompt's blocks in all of SGLang's pools as one chain, for the adaptive policy. Pure values.

Page by page, a chain has the blocks of each pool that a hit needs whole. The windows and states at
a page follow that page. Ranks that share blocks have one chain, which the first of them names;
other ranks each have their own.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import TypeAlias

from kvstore.integrations.sglang.pages import Pages

Tail: TypeAlias = tuple[Pages, Sequence[str]]  # a pool of windows or states, and pages of it


class Chains:
    """`whole` are the pools of which a hit needs every page, beginning with the KV's."""

    def __init__(self, whole: Sequence[Pages], rank: int) -> None:
        self._shared = whole[0].replicated
        self._tags = [tag for pages in whole for tag in self._tags_of(pages)]
        self.is_named_here = bool(self._tags) and not (self._shared and rank > 0)

    def _tags_of(self, pages: Pages) -> list[str]:
        if not pages.block_bytes:
            return []
        return pages.tags_of_ranks if self._shared else pages.tags

    def names(self, hashes: Sequence[str], tails: Iterable[Tail] = ()) -> list[str]:
        """The blocks of these pages, and of the windows and states at their end. A window's oldest
        page comes last, since the policy gives up a chain's end first."""
        names = [f"{tag}:{page}" for page in hashes for tag in self._tags]
        for pages, last in tails:
            names += [f"{tag}:{page}" for page in reversed(last) for tag in self._tags_of(pages)]
        return names
