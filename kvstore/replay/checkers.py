"""Verifies a replay: every byte must match what was put, and no block may outlive its parent.

Payloads are deterministic, so equal ids give equal bytes on every machine.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Final

import numpy as np
import numpy.typing as npt

from kvstore.errors import InvalidArgument
from kvstore.types import Status

Uint8Array = npt.NDArray[np.uint8]
Uint64Array = npt.NDArray[np.uint64]

# Each 64-bit word of test data is the previous word plus `_STEP`. An odd step prevents repeats.
_STEP: Final = 0x9E3779B97F4A7C15
_PIECE_WORDS: Final = 8_192  # A block's payload is generated 64 KiB at a time.
# The scratch buffer has this many 8-byte words (256 KiB), so that it fits in the L2 cache.
_SCRATCH_WORDS: Final = 32_768
_WORD: Final = np.dtype("<u8")


@dataclass(frozen=True, slots=True)
class Difference:
    """Describes a corrupt block.

    `offset` is the first wrong byte, and `expected` and `got` show up to 8 bytes from there in hex.
    `wrong_bytes` counts all wrong bytes of the block.
    """

    offset: int
    expected: str
    got: str
    wrong_bytes: int


def make_payload(
    ids: npt.ArrayLike, block_bytes: int, *, generation: int = 0, out: Uint8Array | None = None
) -> Uint8Array:
    """Generates test data as a uint8 array of shape (len(ids), block_bytes).

    Every 64-bit word depends on its block and position, so misplaced or lost data is detected.

    ids: the 64-bit block ids.
    generation: the random seed.
    out: an optional array for the result.

    Raises InvalidArgument for invalid arguments.

    Word j is mix(id, generation, block_bytes) + (j + 1) * step modulo 2^64, in little endian. The
    last word is cut to fit the block.
    """
    mixed = _mix(ids, generation, block_bytes)
    if out is None:
        out = np.empty((len(mixed), block_bytes), dtype=np.uint8)
    elif out.dtype != np.uint8 or out.shape != (len(mixed), block_bytes):
        raise InvalidArgument(
            f"out must be uint8 of shape {(len(mixed), block_bytes)}, not {out.dtype} {out.shape}"
        )
    for rows, columns, expected in _pieces(mixed, block_bytes):
        out[rows, columns] = expected
    return out


def check_payload(
    got: Uint8Array, ids: npt.ArrayLike, *, generation: int = 0
) -> npt.NDArray[np.intp]:
    """Returns the indices of the blocks in `got` that differ from the payload of their id.

    Every byte is compared. Raises InvalidArgument unless `got` has one uint8 row per id.
    """
    if got.dtype != np.uint8 or got.ndim != 2:
        raise InvalidArgument(f"got must be uint8 of two dimensions, not {got.dtype} {got.shape}")
    mixed = _mix(ids, generation, got.shape[1])
    if len(mixed) != len(got):
        raise InvalidArgument(f"{len(got)} blocks for {len(mixed)} ids")
    wrong = np.zeros(len(got), dtype=np.bool_)
    for rows, columns, expected in _pieces(mixed, got.shape[1]):
        differs = got[rows, columns] != expected
        if differs.any():
            wrong[rows] |= differs.any(axis=1)
    return np.flatnonzero(wrong)


def first_difference(got: Uint8Array, block_id: int, *, generation: int = 0) -> Difference | None:
    """Returns where one block first differs from its expected payload, or None if it matches."""
    expected = make_payload([block_id], len(got), generation=generation)[0]
    wrong = np.flatnonzero(got != expected)
    if len(wrong) == 0:
        return None
    offset = int(wrong[0])
    piece = slice(offset, offset + 8)
    return Difference(offset, bytes(expected[piece]).hex(), bytes(got[piece]).hex(), len(wrong))


def _mix(ids: npt.ArrayLike, generation: int, block_bytes: int) -> Uint64Array:
    """Hashes each block id to a distinct 64-bit seed, using SplitMix64.

    The seed also depends on the block size, so that a truncated block fails verification.
    """
    if block_bytes < 1:
        raise InvalidArgument(f"block_bytes must be at least 1, not {block_bytes}")
    if not 0 <= generation < 1 << 32:
        raise InvalidArgument(f"generation must be within 0..2^32-1, not {generation}")
    mixed = np.array(ids, dtype=np.uint64)
    if mixed.ndim != 1:
        raise InvalidArgument(f"ids must have one dimension, not {mixed.ndim}")
    salt = generation * 0xD1B54A32D192ED03 + block_bytes * 0xA0761D6478BD642F
    mixed ^= np.uint64(salt & 0xFFFF_FFFF_FFFF_FFFF)
    mixed ^= mixed >> np.uint64(30)
    mixed *= np.uint64(0xBF58476D1CE4E5B9)
    mixed ^= mixed >> np.uint64(27)
    mixed *= np.uint64(0x94D049BB133111EB)
    mixed ^= mixed >> np.uint64(31)
    return mixed


def _pieces(mixed: Uint64Array, block_bytes: int) -> Iterator[tuple[slice, slice, Uint8Array]]:
    """Yields the expected test data piece by piece, as (block range, byte range, data).

    All pieces share one buffer, so each is valid only until the next is requested.
    """
    words = min(-(-block_bytes // 8), _PIECE_WORDS)
    rows_max = max(1, min(len(mixed), _SCRATCH_WORDS // words))
    ramp = np.arange(1, words + 1, dtype=np.uint64) * np.uint64(_STEP)
    scratch = np.empty((rows_max, words), dtype=_WORD)
    scratch_bytes = scratch.view(np.uint8)
    for column in range(0, block_bytes, 8 * words):
        columns = slice(column, min(column + 8 * words, block_bytes))
        shift = np.uint64(column // 8 * _STEP & 0xFFFF_FFFF_FFFF_FFFF)
        for row in range(0, len(mixed), rows_max):
            rows = slice(row, min(row + rows_max, len(mixed)))
            starts = mixed[rows] + shift
            np.add(starts[:, None], ramp[None, :], out=scratch[: len(starts)])
            yield rows, columns, scratch_bytes[: len(starts), : columns.stop - column]


class OrphanCounter:
    """Counts the evictions that leave a hole in a cached prefix.

    This class keeps its own list of stored blocks. The caller must therefore report every put and
    eviction to it, in order.
    """

    def __init__(self) -> None:
        self.orphaned = 0
        # `_held` maps each stored key to its parent in the prefix tree. The root is b"".
        self._held: dict[bytes, bytes] = {}
        # `_num_children` counts each block's stored children in the prefix tree.
        self._num_children: Counter[bytes] = Counter()

    def stored(self, chain: Sequence[bytes], first: int, statuses: Iterable[Status]) -> None:
        """Notes the outcome of a put. `statuses[i]` is the result for block `chain[first + i]`."""
        for place, status in enumerate(statuses, first):
            if status is Status.OK:
                parent = chain[place - 1] if place else b""
                self._held[chain[place]] = parent
                self._num_children[parent] += 1

    def evicted(self, keys: Iterable[bytes]) -> None:
        """Records evictions. `keys` must be in eviction order."""
        for key in keys:
            self._num_children[self._held.pop(key)] -= 1
            self.orphaned += self._num_children[key] > 0
