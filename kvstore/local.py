"""The memory of a store in this process, its threads and its SSD tier: what `kvstore.open` and
`kvstore node` have in common.
"""

from __future__ import annotations

import importlib.util
import os
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING

from kvstore import _core
from kvstore.config import StoreOptions

if TYPE_CHECKING:
    from kvstore.journal import Journal


def look_for_ucx() -> None:
    """The system's has RDMA; where there is none, the extra [ucx] brings one without."""
    os.environ.setdefault("UCX_LOG_FILE", "stderr")  # else its words stand among a program's own
    extra = importlib.util.find_spec("libucx")
    if extra is not None and extra.origin is not None:
        _core.look_for_ucx_at(str(Path(extra.origin).parent / "lib" / "libucp.so.0"))


def make_node(
    options: StoreOptions,
    say: Callable[[str], None],
    *,
    has_master: bool = False,
    pin_fraction: float = 1.0,
) -> tuple[_core.Node, Journal | None]:
    """Stores are attached to it, or a server serves it. With an SSD tier what stands there is found
    again, and kept known by a journal; `say` hears when its disks fail. What a cluster has cleared
    meanwhile is known once its master has answered: until then it is not served.
    """
    node = _core.Node(
        dram_bytes=options.dram_bytes,
        lock_memory=options.lock_memory,
        grow=options.grow,
        reserve_blocks=options.reserve_blocks,
        view_fraction=options.view_fraction,
        lease_ns=int(options.lease_s * 1e9),
        copy_threads=options.copy_threads,
        log_evictions=options.log_evictions,
        policy=options.policy,
        ssd=[str(folder) for folder in options.ssd_folders],
        ssd_bytes=options.ssd_bytes,
        in_cluster=has_master,
        pin_fraction=pin_fraction,
    )
    if not options.ssd_folders:
        return node, None
    if has_master:
        node.ssd_hold_back()
    from kvstore.journal import Journal

    return node, Journal(node, say)
