"""Defines a prefix match (`Match`), its leased blocks (`Hit`), and a put in parts (`Writing`)."""

from __future__ import annotations

import contextlib
from typing import TYPE_CHECKING, Any, NoReturn

import numpy as np
import numpy.typing as npt

from kvstore import _core
from kvstore.arguments import check_shape
from kvstore.config import as_int
from kvstore.errors import InvalidArgument, NodeUnavailable, StoreClosed
from kvstore.spec import BlockSpec
from kvstore.types import GetResult, PutResult, Status

_TO_THE_END = (1 << 64) - 1


class Match:
    """The result of a prefix lookup, which says how much of a prompt is cached. To read the blocks,
    lease them using `with match as hit`.

    blocks: the length of the cached prefix in blocks, excluding the lookup's `skip_blocks`.
    by_node: maps each node's address to the prefix length on that node, longest first. Several
        nodes together may hold a longer prefix. An embedded store has the address "local".
    on_disk: how many of the blocks must first be read from an SSD.
    answered: False if no server could be reached, which counts as a miss.
    """

    __slots__ = (
        *("_array", "_hit", "_native", "_skip_blocks", "_spec", "_timeout_ns"),
        *("answered", "blocks", "by_node", "on_disk"),
    )

    def __init__(
        self,
        spec: BlockSpec,
        native: _core.Store,
        array: npt.NDArray[np.uint8],
        skip_blocks: int,
        blocks: int,
        by_node: dict[str, int],
        on_disk: int,
        timeout_ns: int,
        answered: bool = True,
    ) -> None:
        self._spec = spec
        self._native = native
        self._array = array[: skip_blocks + blocks]
        self._skip_blocks = skip_blocks
        self._timeout_ns = timeout_ns
        self._hit: Hit | None = None
        self.blocks = blocks
        self.by_node = by_node
        self.on_disk = on_disk
        self.answered = answered

    @property
    def tokens(self) -> int:
        """Returns the prefix length in tokens, assuming that the keys came from token ids."""
        return self.blocks * self._spec.block_tokens

    # Hide __getattr__ from type checkers, so that they still flag misspelled attributes.
    if not TYPE_CHECKING:

        def __getattr__(self, name):
            if name.startswith("_") or not hasattr(Hit, name):
                raise AttributeError(f"'Match' object has no attribute {name!r}")
            used = f"{name}(...)" if callable(getattr(Hit, name)) else name
            raise AttributeError(
                f"a match holds no blocks, a hit does: use `with match as hit: hit.{used}`"
            )

    async def __aenter__(self) -> NoReturn:
        raise TypeError("a match is entered without waiting: use plain `with match as hit`")

    async def __aexit__(self, *_: object) -> None:
        pass

    def __enter__(self) -> Hit:
        if self._hit is not None:
            raise InvalidArgument("this match is entered already; match again for another hit")
        leases = self._native.lookup(self._array, self._skip_blocks, True)
        self._hit = Hit(self._spec, leases, self._timeout_ns)
        return self._hit

    def __exit__(self, kind: object, *_: object) -> None:
        hit, self._hit = self._hit, None
        if hit is not None:
            hit._leave(quiet=kind is not None)

    def __repr__(self) -> str:
        tokens = "" if self._spec.opaque else f", {self.tokens} tokens"
        return f"Match({self.blocks} blocks{tokens})"


class Hit:
    """Holds a lease on the blocks that a lookup found, so that they are safe to read.

    Use it as a context manager. It may have fewer blocks than the lookup reported, because blocks
    can be evicted before the lease begins.

    held: None at first. `close` sets it to True if the lease was still valid, and False otherwise.
    """

    __slots__ = ("_leases", "_lengths", "_spec", "_timeout_ns", "_views", "held")

    def __init__(self, spec: BlockSpec, leases: _core.Leases, timeout_ns: int) -> None:
        self._spec = spec
        self._leases = leases
        self._lengths = leases.lengths()
        self._timeout_ns = timeout_ns
        self._views: list[memoryview] = []
        self.held: bool | None = None

    @property
    def blocks(self) -> int:
        """Returns the number of leased blocks."""
        return len(self._lengths)

    @property
    def tokens(self) -> int:
        """Returns the number of tokens in the leased blocks."""
        return self.blocks * self._spec.block_tokens

    @property
    def lengths(self) -> list[int]:
        """Returns the size of each block in bytes."""
        return list(self._lengths)

    def read(self, out: Any, *, first: int = 0) -> GetResult:
        """Copies the leased blocks into `out`, and verifies their checksums.

        `out` is a buffer or a list of buffers, as in `Store.get`. Copying starts at the block with
        index `first`, and stops when `out` is full. If there are more buffers than blocks, the
        extra buffers are untouched and get the status MISS.

        Raises SpecMismatch or LeaseRevoked.
        """
        check_shape(self._spec, out)
        return self._read(out, first, 0, _TO_THE_END, self._spec.block_bytes)

    def read_part(self, part: int, out: Any) -> GetResult:
        """Copies one part of every block. A part is a byte range with its own checksum (see
        `BlockSpec.parts`).
        """
        start, length = _part_range(self._spec, part, self._lengths)
        return self._read(out, 0, start, length, length)

    def read_layer(self, layer: int, out: Any) -> GetResult:
        """Copies one layer's KV from every block into `out`."""
        start, length = _layer_range(self._spec, layer)
        return self._read(out, 0, start, length, length)

    def _read(
        self, out: Any, first: int, start: int, length: int, block_bytes: int | None
    ) -> GetResult:
        first = as_int(first)
        if isinstance(first, bool) or not isinstance(first, int) or not 0 <= first <= self.blocks:
            raise InvalidArgument(f"first={first!r}; the hit has {self.blocks} blocks")
        room = _num_blocks(out, block_bytes)
        count = min(room, self.blocks - first)
        dtype = None if self._spec.opaque else self._spec.dtype
        buffers = _core.Buffers(
            _leading(out, count, room, block_bytes), count, block_bytes, True, dtype
        )
        codes, nbytes = self._leases.read(first, buffers, start, length, self._timeout_ns)
        buffers.release()
        rest = room - count
        codes += bytes([Status.MISS]) * rest
        nbytes += bytes(8 * rest)
        return GetResult(codes, nbytes)

    def views(self) -> list[list[memoryview]]:
        """Gives read-only access to the blocks without copying them.

        Each block is returned as a list of memoryviews, usually just one. The blocks stay leased
        while any view is in use. This method does not verify checksums; call `verify` for that.

        Using a view in a forked child causes a segfault.
        Raises ViewsRefused over TCP or UCX, or if views would exceed `view_fraction` of the pool.
        """
        views = self._leases.views()
        self._views += [view for block in views for view in block]
        return views

    def verify(self) -> list[Status]:
        """Verifies every block's checksums in place. A corrupt block is dropped from the store."""
        return [Status(code) for code in self._leases.verify()]

    def ticket(self) -> bytes:
        """Returns a 16-byte ticket that lets another client lease these blocks with `Store.redeem`.
        The ticket is valid until this lease ends. An embedded store's tickets work only within its
        process.
        """
        return self._leases.ticket()

    def close(self) -> bool:
        """Releases the lease, and returns whether it was still valid.

        Raises BufferError if an array still points into the leased memory (see `views`). In that
        case the lease lasts until the array is freed. An array from `np.ndarray(buffer=view)` keeps
        the lease too, but raises nothing. A tensor from `torch.frombuffer(view)` cannot be noticed,
        so drop it first, or make it with `torch.from_numpy(np.frombuffer(view))`.
        """
        return self._leave(quiet=False)

    def _leave(self, *, quiet: bool) -> bool:
        for view in self._views:
            # A memoryview cannot be released while an array still points into it.
            with contextlib.suppress(BufferError):
                view.release()
        self._views = []
        self.held = self._leases.release()
        # A slice of a memoryview outlives its release(), and keeps its block leased.
        alive = self._leases.num_exported()
        if alive and not quiet:
            raise BufferError(
                f"{alive} views are still used (by np.frombuffer, say); drop what was made from "
                "them before leaving the `with`. Their blocks stay leased until then"
            )
        return self.held

    def __enter__(self) -> Hit:  # noqa: PYI034 - Self needs Python 3.11
        return self

    def __exit__(self, kind: object, *_: object) -> None:
        self._leave(quiet=kind is not None)

    def __repr__(self) -> str:
        return f"Hit({self.blocks} blocks{'' if self.held is None else ', closed'})"


class Writing:
    """A put whose data arrives in parts, such as one layer at a time. `Store.writing` creates it.

    Every part must be written once. The blocks become readable together when the `with` block ends,
    and `result` then holds the outcome.
    """

    __slots__ = ("_count", "_grants", "_length", "_missing", "_spec", "_timeout_ns", "result")

    def __init__(
        self, spec: BlockSpec, grants: _core.Grants, count: int, length: int, timeout_ns: int
    ) -> None:
        self._spec = spec
        self._grants = grants
        self._count = count
        self._length = length
        self._missing = set(range(spec.parts.count(length)))
        self._timeout_ns = timeout_ns
        self.result: PutResult | None = None

    def part(self, part: int, blocks: Any) -> None:
        """Writes one part of every block. A part is a byte range with its own checksum (see
        `BlockSpec.parts`). Blocks that are already cached are skipped.
        """
        start, length = _part_range(self._spec, part, [self._length])
        self._write(start, length, blocks)

    def layer(self, layer: int, blocks: Any) -> None:
        """Writes one layer's KV into every block."""
        start, length = _layer_range(self._spec, layer)
        self._write(start, length, blocks)

    def _write(self, start: int, length: int, blocks: Any) -> None:
        dtype = None if self._spec.opaque else self._spec.dtype
        buffers = _core.Buffers(blocks, self._count, length, False, dtype)
        status = Status(self._grants.write(buffers, start, length, self._timeout_ns))
        buffers.release()
        if status is not Status.OK:
            self._grants.abort()
            if status is Status.UNAVAILABLE:
                raise NodeUnavailable("the node was lost during this put; put again")
            if status is Status.CANCELLED:
                raise StoreClosed("the store was closed while the part was written")
            raise TimeoutError(f"writing the part took longer than {self._timeout_ns / 1e9:g} s")
        part_bytes = self._spec.parts.part_bytes
        self._missing -= set(range(start // part_bytes, -(-(start + length) // part_bytes)))

    def commit(self) -> PutResult:
        """Makes the blocks readable. Leaving the `with` block calls this automatically."""
        if self._missing:
            self._grants.abort()
            missing = sorted(self._missing)
            raise InvalidArgument(
                f"{len(missing)} of {self._spec.parts.count(self._length)} parts were not written "
                f"(first: {missing[0]}); nothing was stored"
            )
        self.result = PutResult(*self._grants.commit())
        return self.result

    def abort(self) -> None:
        """Aborts the put, so that nothing is stored."""
        with contextlib.suppress(StoreClosed):  # If the store is closed, there is nothing to abort.
            self._grants.abort()
        self._missing = set()

    def __enter__(self) -> Writing:  # noqa: PYI034 - Self needs Python 3.11
        return self

    def __exit__(self, kind: object, *_: object) -> None:
        if kind is not None:
            self.abort()
        elif self.result is None:
            try:
                self.commit()
            except StoreClosed:
                if self._missing:
                    raise


def _part_range(spec: BlockSpec, part: int, lengths: list[int]) -> tuple[int, int]:
    shortest = min(lengths, default=0)
    most, part = spec.parts.count(shortest), as_int(part)
    if isinstance(part, bool) or not isinstance(part, int) or not 0 <= part < most:
        raise InvalidArgument(f"part={part!r}; the blocks have parts 0 to {most - 1}")
    start = part * spec.parts.part_bytes
    return start, min(spec.parts.part_bytes, max(lengths) - start)


def _layer_range(spec: BlockSpec, layer: int) -> tuple[int, int]:
    if spec.opaque or spec.block_bytes is None:
        raise InvalidArgument("the spec is opaque: its blocks have parts but no layers")
    layer = as_int(layer)
    if isinstance(layer, bool) or not isinstance(layer, int) or not 0 <= layer < spec.layers:
        raise InvalidArgument(f"layer={layer!r}; the spec has layers 0 to {spec.layers - 1}")
    length = spec.block_bytes // spec.layers
    return layer * length, length


def _num_blocks(out: Any, block_bytes: int | None) -> int:
    """Returns how many blocks fit in the output buffer `out`."""
    shape = getattr(out, "shape", None)
    if isinstance(out, (list, tuple)):
        return len(out)
    if isinstance(shape, tuple) and len(shape) > 1:
        return int(shape[0])
    if block_bytes is None:
        raise InvalidArgument(
            "the spec leaves the block size open; pass a list with one target per block"
        )
    nbytes = getattr(out, "nbytes", None)
    if isinstance(nbytes, int):
        return nbytes // block_bytes
    try:
        return memoryview(out).nbytes // block_bytes
    except TypeError:
        raise InvalidArgument(f"a {type(out).__name__} is not a buffer to read into") from None


def _leading(out: Any, count: int, room: int, block_bytes: int | None) -> Any:
    """Slices the output buffer `out` down to its first `count` blocks."""
    if count == room:
        return out
    shape = getattr(out, "shape", None)
    if isinstance(out, (list, tuple)) or (shape is not None and len(shape) > 1):
        return out[:count]
    assert block_bytes is not None
    if shape is not None:
        return out[: count * len(out) // room]
    return memoryview(out).cast("B")[: count * block_bytes]
