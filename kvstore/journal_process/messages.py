"""Encodes the messages between a node and its journal process. A message is a list of parts.

A request's first part is its verb. Its reply is any number of MORE messages, and then one of DONE,
FAILED or BROKEN. Numbers travel as decimal text, and entries as alternating keys and values.

    request                          MORE                  DONE
    OPEN room_bytes                  entries of the head   checksum, or None if it is wrong
    REOPEN room_bytes checksum...                          nothing
    WIPE room_bytes                                        nothing
    PIECE disk step piece_bytes                            entries, or nothing after the last piece
    WRITE checksum checksum entries  the new checksum      nothing
    READ                             entries               nothing
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterable, Sequence

OPEN, REOPEN, WIPE, PIECE, WRITE, READ = b"open", b"reopen", b"wipe", b"piece", b"write", b"read"
# FAILED and BROKEN carry the reason. After BROKEN, only a new process can use the journal.
MORE, DONE, FAILED, BROKEN = b"more", b"done", b"failed", b"broken"

Part = bytes | memoryview | None

# The header holds the number of parts and the size of the rest: the parts' lengths, then the parts.
_HEADER = struct.Struct("=QQ")
_LENGTH_BYTES = 8


def encode(parts: Sequence[Part]) -> list[bytes | memoryview]:
    """Returns the buffers that make up a message, without copying the parts."""
    lengths = struct.pack(f"={len(parts)}q", *(-1 if part is None else len(part) for part in parts))
    bodies = [part for part in parts if part is not None]
    return [_HEADER.pack(len(parts), len(lengths) + sum(map(len, bodies))), lengths, *bodies]


def receive(
    read_into: Callable[[memoryview], int], room: memoryview | None = None
) -> list[memoryview | None]:
    """Reads one message, into `room` if it fits. Raises EOFError if the other process has ended."""
    count, size = _HEADER.unpack(_fill(read_into, memoryview(bytearray(_HEADER.size))))
    if room is None or len(room) < size:
        room = memoryview(bytearray(size))
    body, at = _fill(read_into, room[:size]), count * _LENGTH_BYTES
    parts: list[memoryview | None] = []
    for length in struct.unpack_from(f"={count}q", body):
        parts.append(None if length < 0 else body[at : at + length])
        at += max(length, 0)
    return parts


def flatten(entries: Iterable[tuple[bytes, Part]]) -> list[Part]:
    """Converts entries into parts."""
    return [part for entry in entries for part in entry]


def entries_of(parts: Sequence[memoryview | None]) -> list[tuple[bytes, memoryview | None]]:
    """Converts parts back into entries."""
    return [(bytes(key or b""), value) for key, value in zip(parts[::2], parts[1::2], strict=True)]


def _fill(read_into: Callable[[memoryview], int], whole: memoryview) -> memoryview:
    left = whole
    while left:
        if not (count := read_into(left)):
            raise EOFError
        left = left[count:]
    return whole
