"""Watches the free space on the file systems of a node's SSD folders, for the health report.

The check runs in its own thread, so that a hanging file system cannot block the node.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Final

LOOK_S: Final = 1.0
# The SSD tier's data file is preallocated, but its journal needs free space to grow.
FREE_BYTES_MIN: Final = 1 << 20


@contextmanager
def watching_space(folders: Sequence[Path], report: Callable[[int], None]) -> Iterator[None]:
    """Calls `report` every second with the number of folders whose file system is full."""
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
    except OSError:  # The SSD tier already reports missing and failed disks.
        return False
    return space.f_blocks > 0 and space.f_bavail * space.f_frsize < FREE_BYTES_MIN
