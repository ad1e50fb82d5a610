"""Assigns each block of a trace an id that identifies its whole prefix.

The prompts form a radix tree whose edges are runs of consecutive ids. A request stores only where
its prompt ends in the tree, so memory grows with the number of distinct blocks.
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
    """Represents an edge of the prefix tree: a run of blocks with consecutive ids.

    The run starts at block index `depth` of a prompt, and `parent` contains the block before it.
    """

    parent: _Run | None
    depth: int
    first: int  # `first` is the id of the run's first block.


class Chain(Sequence[int]):
    """Represents one prompt's block ids compactly, and compares equal to the tuple of these ids.

    Indexing takes linear time, so convert the chain to a tuple for repeated access.
    """

    __slots__ = ("_length", "last_run")

    def __init__(self, run: _Run | None, length: int) -> None:
        while run is not None and run.depth >= length:
            run = run.parent
        self.last_run, self._length = run, length

    def runs(self) -> Iterator[tuple[_Run, int]]:
        """Yields (run, number of its blocks in this prompt), from the last run to the first."""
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
    """Counts the distinct blocks in one trace's prompts, without expanding `Chain` objects."""
    read = [chain for chain in chains if isinstance(chain, Chain)]
    if len(read) < len(chains):
        return len(set(itertools.chain.from_iterable(chains)))
    used: dict[_Run, int] = {}
    for chain in read:
        for run, count in chain.runs():
            before = used.get(run, 0)
            used[run] = max(before, count)
            if before:  # This run was visited earlier, so its ancestors are already counted.
                break
    return sum(used.values())


class Chains:
    """Numbers blocks from 0 in the order of their first use, so equal traffic gets equal ids."""

    def __init__(self, name: str, block_tokens: int) -> None:
        self._name, self._block_tokens = name, block_tokens
        self._num_blocks = 0
        # The edges of the prefix tree are keyed by (parent block's number, next id in the file).
        self._forks: dict[tuple[int, int], tuple[_Run, bytes]] = {}
        # `_sessions` maps each session to (first id in the file, full blocks, token count).
        self._sessions: dict[str | None, tuple[Sequence[int], Chain, int]] = {}

    def next(self, turn: Turn) -> tuple[int, Chain]:
        """Returns the length and block ids of a turn's full prompt, including session history.

        REQUIRES: Turns are passed in the order of their arrival.
        """
        first_id, chain, tokens = self._sessions.get(turn.session, ((), Chain(None, 0), 0))
        ids = turn.ids or ()
        # A row that repeats its session's first block is a full prompt, even if it has a delay.
        if turn.adds and tokens and not (ids and ids[:1] == first_id):
            tokens += turn.input_length
        else:
            chain = self._follow(-1 - turn.scope, np.asarray(ids, np.int64))
            first_id, tokens = ids[:1], turn.input_length
        num_blocks = -(-tokens // self._block_tokens)
        if num_blocks > CHAIN_BLOCKS_MAX:
            raise InvalidArgument(
                f"{self._name}:{turn.line}: a prompt of over {CHAIN_BLOCKS_MAX} blocks"
            )
        if num_blocks > len(chain):  # Blocks without an id in the file are treated as new.
            chain = Chain(self._append(chain.last_run, len(chain), num_blocks), num_blocks)
        if turn.session is not None:
            whole = Chain(chain.last_run, tokens // self._block_tokens)
            self._sessions[turn.session] = first_id, whole, tokens + (turn.output_length or 0)
        return tokens, chain

    def _follow(self, parent: int, ids: npt.NDArray[np.int64]) -> Chain:
        """Returns the chain for the file ids `ids`, and adds any missing blocks to the tree.

        The walk starts after the block `parent`. A negative `parent` is the root of an id scope.
        """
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
