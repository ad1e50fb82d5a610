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
    """Represents an edge of the prefix tree: a sequence of blocks with consecutive ids.

    `depth` is the position of the edge's first block within a prompt. `parent` is the edge that
    contains the preceding block.
    """

    parent: _Run | None
    depth: int
    # `first` is the id of the first block on this edge of the prefix tree.
    first: int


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
        """Walks the prefix tree from the end of this prompt to the root. Yields each edge, and how
        many of the edge's blocks belong to the prompt.
        """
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
    """Counts the distinct blocks in a trace's prompts."""
    read = [chain for chain in chains if isinstance(chain, Chain)]
    if len(read) < len(chains):
        return len(set(itertools.chain.from_iterable(chains)))
    used: dict[_Run, int] = {}
    for chain in read:
        for run, count in chain.runs():
            before = used.get(run, 0)
            used[run] = max(before, count)
            # An earlier prompt has already counted the rest of this prefix, so stop here.
            if before:
                break
    return sum(used.values())


class Chains:
    """Renumbers a trace's blocks from 0 in order of first use, so that the ids do not depend on the
    file format.
    """

    def __init__(self, name: str, block_tokens: int) -> None:
        self._name, self._block_tokens = name, block_tokens
        self._num_blocks = 0
        # `_forks` finds a prefix tree edge by its parent block and its first id in the trace file.
        self._forks: dict[tuple[int, int], tuple[_Run, bytes]] = {}
        # Each chat session maps to (id of its first block, blocks so far, tokens so far).
        self._sessions: dict[str | None, tuple[Sequence[int], Chain, int]] = {}

    def next(self, turn: Turn) -> tuple[int, Chain]:
        """Returns the length and block ids of a turn's full prompt, including session history.

        REQUIRES: Turns are passed in the order of their arrival.
        """
        first_id, chain, tokens = self._sessions.get(turn.session, ((), Chain(None, 0), 0))
        ids = turn.ids or ()
        # Append the row to the chat history, unless the row already starts with that history.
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
        if num_blocks > len(chain):  # Blocks that have no id in the trace file get new, unique ids.
            chain = Chain(self._append(chain.last_run, len(chain), num_blocks), num_blocks)
        if turn.session is not None:
            whole = Chain(chain.last_run, tokens // self._block_tokens)
            self._sessions[turn.session] = first_id, whole, tokens + (turn.output_length or 0)
        return tokens, chain

    def _follow(self, parent: int, ids: npt.NDArray[np.int64]) -> Chain:
        """Inserts a prompt into the prefix tree, and returns its renumbered block ids.

        `ids` are the block ids from the trace file. `parent` is a negative number that selects the
        tree's root. Prompts under different roots never share blocks.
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
