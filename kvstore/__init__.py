"""A store for the KV cache of LLM inference: put, get, prefix match.

    import kvstore
    spec = kvstore.BlockSpec(model="llama-3-8b", layers=32, kv_heads=8, head_dim=128)
    with kvstore.open(spec, dram="4GiB") as store:
        keys = store.keys(token_ids)                 # a key names a block and all before it
        match = store.match_prefix(keys)             # how many leading blocks are held: a hint
        with match as hit:                           # leases: their memory is not reused
            held = hit.read(kv).blocks               # checked while it is copied
        ...                                          # compute the others, kv[held:]
        store.put(keys, kv[held:], skip_blocks=held)

`kvstore.connect(address, spec)` offers the same calls on a `kvstore node` or a cluster.

A read returns exactly what was put under the key, or reports why it cannot. A block becomes visible
only when it is committed. Leased memory is not reused. Every wait for a node or a disk has a
deadline. `store.audit()` checks the store's bookkeeping. docs/python-reference.md lists the whole
API.
"""

import importlib.util

try:
    from kvstore import _core
except ImportError as error:
    if "GLIBCXX_" in str(error) or "CXXABI_" in str(error):
        raise ImportError(
            f"{error}. This process has loaded an older libstdc++ than the one that kvstore was "
            "built with. In a conda environment, run `conda install -c conda-forge "
            "'libstdcxx-ng>=VERSION'` with the major version of your g++. Elsewhere, take the "
            "older library out of LD_LIBRARY_PATH, or build kvstore on this host",
            name="kvstore._core",
        ) from error
    # The C++ extension may exist but fail to load. In that case, show the original error.
    if importlib.util.find_spec("kvstore._core") is not None:
        raise
    raise ImportError(
        f"{__path__[0]} is kvstore's source tree without its built extension: run from another "
        "folder, where the installed package is found, or `pip install -e .` in the tree",
        name="kvstore._core",
    ) from error
from kvstore.config import ConnectOptions, StoreOptions
from kvstore.demand import Demand, Explanation
from kvstore.errors import (
    AuditFailed,
    BlockTooLarge,
    BufferBusy,
    CannotListen,
    DeviceFailed,
    DiskUnavailable,
    ForkedStore,
    InvalidArgument,
    KvstoreError,
    LeaseRevoked,
    NodeRefused,
    NodeUnavailable,
    NotEnoughMemory,
    SpecMismatch,
    StaleKeys,
    StoreClosed,
    ViewsRefused,
)
from kvstore.feedback import Feedback
from kvstore.hit import Hit, Match, Writing
from kvstore.keys import Keys, make_keys
from kvstore.paged.cache import Drained, PagedCache
from kvstore.paged.group_cache import GroupCache
from kvstore.paged.group_match import GroupMatch, PendingMatch
from kvstore.paged.groups import GroupKeys, GroupSpec, KVGroup, Span
from kvstore.paged.layers import LayerLoad, LayerSave
from kvstore.pinning import pin_pool, pinned_memory
from kvstore.spec import BlockSpec
from kvstore.store import Store, connect, open  # noqa: A004 - `kvstore.open` is the name
from kvstore.transfer import Transfer
from kvstore.types import BlockKey, GetResult, Listed, NetworkPath, PutResult, Status, Usage

__version__: str = _core.__version__
BATCH_BLOCKS_MAX: int = _core.BATCH_BLOCKS_MAX  # One call handles at most this many blocks.

__all__ = [
    "BATCH_BLOCKS_MAX",
    "AuditFailed",
    "BlockKey",
    "BlockSpec",
    "BlockTooLarge",
    "BufferBusy",
    "CannotListen",
    "ConnectOptions",
    "Demand",
    "DeviceFailed",
    "DiskUnavailable",
    "Drained",
    "Explanation",
    "Feedback",
    "ForkedStore",
    "GetResult",
    "GroupCache",
    "GroupKeys",
    "GroupMatch",
    "GroupSpec",
    "Hit",
    "InvalidArgument",
    "KVGroup",
    "Keys",
    "KvstoreError",
    "LayerLoad",
    "LayerSave",
    "LeaseRevoked",
    "Listed",
    "Match",
    "NetworkPath",
    "NodeRefused",
    "NodeUnavailable",
    "NotEnoughMemory",
    "PagedCache",
    "PendingMatch",
    "PutResult",
    "Span",
    "SpecMismatch",
    "StaleKeys",
    "Status",
    "Store",
    "StoreClosed",
    "StoreOptions",
    "Transfer",
    "Usage",
    "ViewsRefused",
    "Writing",
    "__version__",
    "connect",
    "make_keys",
    "open",
    "pin_pool",
    "pinned_memory",
]
