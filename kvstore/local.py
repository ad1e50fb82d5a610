"""Creates a node in this process, with its pool, threads and SSD tier. Both `kvstore.open` and
`kvstore node` use this module.
"""

from __future__ import annotations

import gc
import importlib.util
import os
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING

from kvstore import _core
from kvstore.config import StoreOptions
from kvstore.errors import DiskUnavailable

if TYPE_CHECKING:
    from kvstore.journal import Journal


def look_for_ucx() -> None:
    """Tells the C++ core where pip has installed UCX, as a fallback for the system's UCX.

    The system's UCX is preferred because pip's build lacks RDMA.
    """
    # Send UCX's log to stderr, so that it does not mix with the program's output.
    # Once UCX is loaded, setting UCX_LOG_FILE has no effect and triggers a warning.
    if b"/libucs" not in Path("/proc/self/maps").read_bytes():
        os.environ.setdefault("UCX_LOG_FILE", "stderr")
    extra = importlib.util.find_spec("libucx")
    if extra is not None and extra.origin is not None:
        _core.look_for_ucx_at(str(Path(extra.origin).parent / "lib" / "libucp.so.0"))


def make_node(
    options: StoreOptions,
    say: Callable[[str], None],
    daemon: object = None,
    claim_pool: Callable[[], list[int]] | None = None,
) -> tuple[_core.Node, Journal | None]:
    """Creates a storage node, and restores its SSD tier if it has one.

    - `say` is called to report disk failures.
    - `daemon` holds the options of `kvstore node`, or None if the node runs inside a client.
    - `claim_pool` returns file descriptors for the memory that the node used before a restart.
      The node takes ownership of them.

    In a cluster, namespaces may have been invalidated while the node was down. The node waits for a
    master to list them before it serves any restored block.
    """
    given = {
        name: getattr(source, name)
        for source in (options, daemon)
        for name in _core.NODE_DEFAULTS
        if hasattr(source, name)
    }
    given["lease_ns"] = int(options.lease_s * 1e9)
    given["timeout_ns"] = int(options.timeout_s * 1e9)
    given["ssd"] = [str(folder) for folder in options.ssd_folders]
    if not options.ssd_folders:
        return _core.Node(claim_pool, **given), None
    from kvstore.journal import Journal
    from kvstore.journal_process.handle import JournalFailed

    left_out: dict[Path, str] = {}
    while True:
        node = _core.Node(claim_pool, **given)
        if dead := ". ".join(node.dead_disks()):
            if daemon is None:
                raise DiskUnavailable(dead)
            say(f"ssd: no disk works, so the node serves from DRAM until its next start: {dead}")
            return node, None
        if given.get("in_cluster"):
            node.ssd_hold_back()
        try:
            return node, Journal(node, say, needed=daemon is None, left_out=left_out)
        except JournalFailed as error:
            left_out[error.folder] = error.with_path()
        # A node that knows only some of a disk's blocks cannot remove the others, which would
        # return at the next start. So we start over without that disk.
        del node
        gc.collect()  # The error's traceback holds the first node in a reference cycle.
        claim_pool = None  # A kept pool can be claimed only once, so its blocks are lost.
