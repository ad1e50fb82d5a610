"""The ids of a trace's blocks, each of which stands for its whole prefix.

The prompts form a tree whose edges are runs of consecutive numbers. A request keeps only where its
prompt ends, so memory follows the distinct blocks.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any, Final

import numpy as np
import numpy.typing as npt

from kvstore.errors import InvalidArgument
from kvstore.replay.trace.forms import Turn

CHAIN_BLOCKS_MAX: Final = 1 << 20


@dataclass(slots=True, eq=False, repr=False)
class _Run:
    """It follows the first `depth` blocks of a prompt, which end in `parent`."""

    parent: _Run | None
    depth: int
    first: int  # the number of its first block


class Chain(Sequence[int]):
    """The ids of one prompt. It compares as their tuple; to index it often, make that first."""

    __slots__ = ("_length", "last_run")

    def __init__(self, run: _Run | None, length: int) -> None:
        while run is not None and run.depth >= length:
            run = run.parent
        self.last_run, self._length = run, length

    def runs(self) -> Iterator[tuple[_Run, int]]:
        """From the last to the first, each with how many of its blocks the prompt has."""
        run, end = self.last_run, self._length
        while run is not None:
            yield run, end - run.depth
            end, run = run.depth, run.parent

    def __len__(self) -> int:
        return self._length

    def __iter__(self) -> Iterator[int]:
        ranges = [range(run.first, run.first + count) for run, count in self.runs()]
        return itertools.chain.from_iterable(reversed(ranges))

    def __reversed__(self) -> Iterator[int]:
        return reversed(tuple(self))

    def __getitem__(self, index: Any) -> Any:
        return tuple(self)[index]

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Chain | tuple) and tuple(self) == tuple(other)

    def __hash__(self) -> int:
        return hash(tuple(self))

    def __repr__(self) -> str:
        return repr(tuple(self))

    def __reduce__(self) -> tuple[Any, ...]:
        return tuple, (tuple(self),)


def count_distinct(chains: Sequence[Iterable[int]]) -> int:
    """The blocks of these prompts of one trace. For a trace that was read it lists none."""
    read = [chain for chain in chains if isinstance(chain, Chain)]
    if len(read) < len(chains):
        return len(set(itertools.chain.from_iterable(chains)))
    used: dict[_Run, int] = {}
    for chain in read:
        for run, count in chain.runs():
            before = used.get(run, 0)
            used[run] = max(before, count)
            if before:  # The runs before it have been counted.
                break
    return sum(used.values())


class Chains:
    """Numbers blocks from 0 in the order of their first use, so equal traffic gets equal ids."""

    def __init__(self, name: str, block_tokens: int) -> None:
        self._name, self._block_tokens = name, block_tokens
        self._num_blocks = 0
        # By the number of the block before it and its first id in the file: a run and its ids.
        self._forks: dict[tuple[int, int], tuple[_Run, bytes]] = {}
        # Of each session: its first id in the file, its whole blocks, and its tokens so far.
        self._sessions: dict[str | None, tuple[Sequence[int], Chain, int]] = {}

    def next(self, turn: Turn) -> tuple[int, Chain]:
        """The whole prompt's tokens and ids. REQUIRES: turns come in the order of arrival."""
        head, chain, tokens = self._sessions.get(turn.session, ((), Chain(None, 0), 0))
        ids = turn.ids or ()
        # Some tools write delays beside whole prompts, which begin as their session did.
        if turn.adds and tokens and not (ids and ids[:1] == head):
            tokens += turn.input_length
        else:
            chain = self._follow(-1 - turn.scope, np.asarray(ids, np.int64))
            head, tokens = ids[:1], turn.input_length
        num_blocks = -(-tokens // self._block_tokens)
        if num_blocks > CHAIN_BLOCKS_MAX:
            raise InvalidArgument(
                f"{self._name}:{turn.line}: a prompt of over {CHAIN_BLOCKS_MAX} blocks"
            )
        if num_blocks > len(chain):  # No earlier request has a block that the file does not name.
            chain = Chain(self._append(chain.last_run, len(chain), num_blocks), num_blocks)
        if turn.session is not None:
            whole = Chain(chain.last_run, tokens // self._block_tokens)
            self._sessions[turn.session] = head, whole, tokens + (turn.output_length or 0)
        return tokens, chain

    def _follow(self, parent: int, ids: npt.NDArray[np.int64]) -> Chain:
        """These blocks after `parent`, which is negative for a scope's root."""
        run, depth, packed, width = None, 0, ids.tobytes(), ids.itemsize
        while depth < len(ids):
            fork = parent, ids.item(depth)
            if fork not in self._forks:
                self._forks[fork] = self._append(run, depth, len(ids)), packed[depth * width :]
            run, known = self._forks[fork]
            shared = min(len(known) // width, len(ids) - depth)
            if not packed.startswith(known[: shared * width], depth * width):
                equal = np.frombuffer(known, np.int64, shared) == ids[depth : depth + shared]
                shared = int(equal.argmin())
            parent, depth = run.first + shared - 1, depth + shared
        return Chain(run, depth)

    def _append(self, parent: _Run | None, depth: int, end: int) -> _Run:
        run = _Run(parent, depth, self._num_blocks)
        self._num_blocks += end - depth
        return run
