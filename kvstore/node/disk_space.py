"""Watches the free space beside a node's SSD folders, for the verdict on health.

Threads: it has its own, since a file system that hangs must not hold up the node.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Final

LOOK_S: Final = 1.0
FREE_BYTES_MIN: Final = 1 << 20  # The blocks' file is allocated at the start, but a journal grows.


@contextmanager
def watching_space(folders: Sequence[Path], report: Callable[[int], None]) -> Iterator[None]:
    """Reports each second how many of the folders are on a full file system."""
    over = threading.Event()

    def watch() -> None:
        while not over.wait(LOOK_S):
            report(sum(map(_is_full, folders)))

    if folders:
        threading.Thread(target=watch, name="kvstore-disk-space", daemon=True).start()
    try:
        yield
    finally:
        over.set()


def _is_full(folder: Path) -> bool:
    try:
        space = os.statvfs(folder)
    except OSError:  # The SSD tier reports a disk that is missing or has failed.
        return False
    return space.f_blocks > 0 and space.f_bavail * space.f_frsize < FREE_BYTES_MIN
