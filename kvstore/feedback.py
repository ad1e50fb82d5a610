"""Defines `Feedback`, through which an engine tells the store what only the engine knows.

The hit statistics and the adaptive eviction policy normally learn from the store's own lookups.
They cannot see an engine's own cache, or what became of a hit. No call here waits for a server.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final

import numpy as np
import numpy.typing as npt

from kvstore import _core
from kvstore.arguments import KeysLike
from kvstore.errors import InvalidArgument
from kvstore.paged.group_match import GroupMatch, GroupMatcher
from kvstore.spec import check_int
from kvstore.types import Status

_COUNT_MAX: Final = 1 << 40


class Feedback:
    """Reports an engine's side of a request to the hit statistics and to the eviction policy.

    `Store.feedback` returns this object. Its calls do not block, change no block, and may come from
    any thread. They raise InvalidArgument and StoreClosed.
    """

    def __init__(
        self,
        native: _core.Store,
        resolve: Callable[[KeysLike], npt.NDArray[np.uint8]],
        matcher: Callable[[], GroupMatcher],
    ) -> None:
        self._native, self._resolve, self._matcher = native, resolve, matcher

    def count_prompt(self, *, engine: int, loaded: int, computed: int) -> None:
        """Says where the tokens of one prompt came from. Call it when the request starts to run.
        Without it, the store gets credit for hits that the engine had too.

        engine: the tokens that the engine's own cache held.
        loaded: the tokens that were loaded from the store.
        computed: the tokens that the engine computes.
        """
        named = {"engine": engine, "loaded": loaded, "computed": computed}
        self._native.count_prompts(*(check_int(*each, 0, _COUNT_MAX) for each in named.items()))

    def count_hit(self, keys: KeysLike, match: GroupMatch, tokens: int) -> None:
        """Says that the engine can use `tokens` tokens of a match. Call it once for a lookup that
        was made with `counts_hit=False`, if the engine's rules for a hit differ from the store's.
        """
        tokens = check_int("tokens", tokens, 0, _COUNT_MAX)
        self._matcher().count_hit(self._resolve(keys), _checked(match), tokens)

    def count_match(self, keys: KeysLike, match: GroupMatch) -> None:
        """Adds a match to the hit statistics. Use it for a match that the engine has combined from
        several lookups with `again=True`, which the store does not count.
        """
        self._matcher().count(self._resolve(keys), _checked(match))

    def count_lookup(self, keys: KeysLike, held: Sequence[bool], *, chain: bool) -> None:
        """Adds a lookup by `exists` to the hit statistics. `held` says which keys were found.

        chain: True if the keys form one prompt. Hits then count only up to the first miss.
        """
        array, most = self._resolve(keys), _core.BATCH_BLOCKS_MAX
        if len(held) != len(array):
            raise InvalidArgument(f"held has {len(held)} entries for {len(array)} keys")
        codes = bytes(Status.OK if each else Status.MISS for each in held[:most])
        self._native.count_lookup(array[:most], codes, chain, were_read=False)

    def count_failed_load(self, blocks: int) -> None:
        """Says that the engine computes this many matched blocks again, because a load failed."""
        self._native.count_unread("load_failed", check_int("blocks", blocks, 0, _COUNT_MAX))

    def name_prompt(
        self, keys: KeysLike, skip: int = 0, *, saved: bool = False, needs_tail: bool = False
    ) -> None:
        """Reports a prompt's keys to the adaptive eviction policy. The policy normally learns about
        prompts from lookups, but some engines look up only part of a prompt.

        skip: the number of leading blocks that the engine has reported or holds already.
        saved: True if the engine has appended blocks to an earlier prompt, for example by decoding.
            The new blocks start at index `skip`.
        needs_tail: True if a hit needs the prompt's last blocks, as with a sliding window.
        """
        array = self._resolve(keys)[: _core.BATCH_BLOCKS_MAX]
        skip = check_int("skip", skip, 0, _COUNT_MAX)
        self._native.name_prompt(
            array[max(0, skip - 1) :] if saved else array, skip, saved, needs_tail
        )

    def evict_by_lru(self) -> None:
        """Asks the store to evict this client's blocks by LRU. Use it if a hit needs several chains
        of keys, which the adaptive policy would evict independently.
        """
        self._native.evict_by_lru()


def _checked(match: GroupMatch) -> GroupMatch:
    if not isinstance(match, GroupMatch):
        raise InvalidArgument(f"match is {type(match).__name__}; pass a kvstore.GroupMatch")
    return match
