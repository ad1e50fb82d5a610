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
    """Represents a range of consecutive blocks in a prompt. Each range is one edge of a radix tree.

    The blocks have the ids `first`, `first + 1` and so on.
    """

    # `parent` is the previous range of blocks in the prompt.
    parent: _Run | None
    # `depth` is the position in the prompt at which this range of blocks starts.
    depth: int
    first: int


class Chain(Sequence[int]):
    """Acts like a tuple of one prompt's block ids, but shares memory with other prompts.

    Indexing takes linear time, so convert it to a real tuple for repeated access.
    """

    __slots__ = ("_length", "last_run")

    def __init__(self, run: _Run | None, length: int) -> None:
        while run is not None and run.depth >= length:
            run = run.parent
        self.last_run, self._length = run, length

    def runs(self) -> Iterator[tuple[_Run, int]]:
        """Splits the prompt into ranges of consecutive block ids, and yields them from last to
        first. Each range comes with the number of its blocks that this prompt uses.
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
            # An earlier prompt shares this range, so the blocks before it are already counted.
            if before:
                break
    return sum(used.values())


class Chains:
    """Gives a trace's blocks the ids 0, 1, 2 and so on, in order of first use.

    Each file format numbers blocks in its own way. Renumbering makes all formats look alike.
    """

    def __init__(self, name: str, block_tokens: int) -> None:
        self._name, self._block_tokens = name, block_tokens
        self._num_blocks = 0
        # `_edges` holds the edges of a radix tree of all prompts.
        # An edge's key is (our id of the previous block, the trace file's id of the next block).
        self._edges: dict[tuple[int, int], tuple[_Run, bytes]] = {}
        # `_sessions` maps each chat to its history, as (first block id, full blocks, token count).
        self._sessions: dict[str | None, tuple[Sequence[int], Chain, int]] = {}

    def next(self, turn: Turn) -> tuple[int, Chain]:
        """Returns the token count and block ids of a request's prompt, including its chat history.

        REQUIRES: Requests are passed in the order of their arrival.
        """
        first_id, chain, tokens = self._sessions.get(turn.session, ((), Chain(None, 0), 0))
        ids = turn.ids or ()
        # Prepend the chat history, unless the row already starts with it.
        if turn.adds and tokens and not (ids and ids[:1] == first_id):
            tokens += turn.input_length
        else:
            chain = self._insert(-1 - turn.scope, np.asarray(ids, np.int64))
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

    def _insert(self, parent: int, ids: npt.NDArray[np.int64]) -> Chain:
        """Inserts a prompt into a radix tree, and returns the prompt's new block ids.

        Prompts that must not share blocks go into separate trees. `parent` is a negative number
        that selects the tree.
        """
        run, depth, packed, width = None, 0, ids.tobytes(), ids.itemsize
        while depth < len(ids):
            fork = parent, ids.item(depth)
            if fork not in self._edges:
                self._edges[fork] = self._append(run, depth, len(ids)), packed[depth * width :]
            run, known = self._edges[fork]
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
