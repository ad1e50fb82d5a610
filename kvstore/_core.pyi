# The native core: arguments converted, outcomes as bytes. Use it through `kvstore`.

import builtins
from collections.abc import Sequence
from typing import Any, TypeAlias, TypedDict, overload

import numpy as np
import numpy.typing as npt

# Blocks, and in a cluster how many by node. None: nobody could be asked.
Matched: TypeAlias = tuple[int, dict[str, int], int] | None
Buffer: TypeAlias = bytes | memoryview | npt.NDArray[Any]

__version__: str
BATCH_BLOCKS_MAX: int  # blocks in one call
FRAME_BYTES: int

def slots_in(frames: int, block_bytes: int) -> int: ...
def frames_for(slots: int, block_bytes: int) -> int: ...
def crc32c(data: Buffer, crc: int = 0) -> int: ...
def crc32c_path() -> str: ...
def copy_loop() -> str: ...  # "streaming" or "cached"
def sha256(data: bytes) -> bytes: ...
def sha256_path() -> str: ...
def chain_keys(
    parent: bytes,
    tokens: Buffer,
    block_tokens: int,
    extra: Sequence[bytes | None] | None,
    rank: int,
    world_size: int,
) -> bytes: ...
def id_keys(root: bytes, ids: Buffer, rank: int, world_size: int) -> bytes: ...
def text_keys(root: bytes, names: list[Any], rank: int, world_size: int) -> bytes: ...
def pack_tokens(tokens: Sequence[Any]) -> bytes: ...
def pack_ids(ids: Sequence[Any]) -> bytes: ...

class Buffers:  # Memories of a call's blocks, and the hold on the objects they lie in.
    num_blocks: int
    def __init__(
        self,
        blocks: Any,
        num_blocks: int,
        block_bytes: int | None = None,
        writable: bool = False,
        dtype_name: str | None = None,
    ) -> None: ...
    def block_bytes(self, i: int) -> int: ...
    def gather(self, i: int) -> bytes: ...
    def overlaps(self, other: Buffers) -> bool: ...
    def release(self) -> None: ...

# GPUs' names, the driver's version (1000 * major + 10 * minor), and why there are none.
def devices() -> tuple[list[str], int, str]: ...

# Runs a GPU's self-test. Returns why it takes the staged path, or ""; raises DeviceFailed.
def test_device(number: int) -> str: ...

class Pages:  # An engine's paged KV memory.
    num_pages: int
    def __init__(
        self, layers: list[list[Any]], block_bytes: int, dtype_name: str | None
    ) -> None: ...
    def prepare(self, store: Store) -> bool: ...
    def buffers(self, pages: npt.NDArray[np.int64], writable: bool) -> Buffers: ...

POLICIES: tuple[str, ...]

class PolicyCache:  # A table without bytes: a node's policy over a node's uses.
    def __init__(self, policy: str, capacity: int) -> None: ...
    # A request with this chain: leading blocks that were held, and who was evicted after it.
    def use(self, names: Sequence[int], time_ms: int = 0) -> tuple[int, list[int]]: ...

NODE_DEFAULTS: dict[str, Any]  # The options of cpp/node/options.h, by name.

class HostMemory(TypedDict):  # What this process can have, in bytes.
    available: int
    words: str
    huge_bytes: int
    transparent_huge: bool
    lockable: int
    sockets: list[int]

def host_memory(root: str = "") -> HostMemory: ...
def take_notices() -> list[tuple[str, str]]: ...  # level and text
def note_engine_work() -> None: ...  # Pinning pauses for a second after it.

class Node:  # The memory, its table and its threads.
    def __init__(self, **options: object) -> None: ...  # of NODE_DEFAULTS
    def pages(self) -> str: ...
    def numa(self) -> str: ...
    def failure(self) -> str: ...  # why a pool that does not grow has not reached its size
    # A pool that outlives its process (kvstore/node/holders.py).
    def inherit(self) -> None: ...  # It comes after the journals are restored.
    def begin_handover(self) -> None: ...  # It comes before the server stops.
    def hand_over(self) -> tuple[int, int]: ...  # descriptors of the pool and of its manifest
    # The SSD tier's journal (kvstore/journal.py): changes have a key, and a value or None.
    def ssd_folders(self) -> list[str]: ...  # by disk
    def ssd_missing(self) -> list[str]: ...  # why each other folder could not be opened
    def ssd_news(
        self, disk: int, timeout_ns: int
    ) -> tuple[int, list[tuple[bytes, bytes | None]]]: ...
    def ssd_words(self, disk: int, timeout_ns: int) -> list[str]: ...  # for an operator
    def ssd_journaled(self, disk: int, number: int) -> None: ...
    def ssd_restore(self, tables: list[dict[bytes, bytes] | None]) -> list[str]: ...
    def ssd_save(self, timeout_ns: int) -> int: ...  # the pinned blocks that are lost
    def ssd_hold_back(self) -> None: ...  # until the first report to a master is answered
    def ssd_close(self) -> None: ...  # for good: another store may have the folders
    def ssd_wake(self) -> None: ...
    def ssd_way(self) -> str: ...  # "io_uring" or "threads"

JournalChange: TypeAlias = tuple[bytes, bytes | None]  # key and value; none: it goes
# In a region's table; of each block position, offset, key, namespace, version, length, text.
RegionBlock: TypeAlias = tuple[int, int, bytes, bytes, int, int, bytes]

def read_region(table: bytes) -> tuple[int, list[RegionBlock]] | None: ...  # first its life

Change: TypeAlias = tuple[int, bool, bytes, bytes]  # node, has it gone, keys, held: one byte a key
INDEX_TABLES: int

class Follower:  # Of the index's changes.
    def take(self) -> list[Change] | None: ...  # None: begin anew, with what is listed

class Directory:  # What a master knows. Keys stand one behind the other, 32 bytes each.
    def __init__(self, seed: int, repair_ns: int = ...) -> None: ...
    # Who is in, as decided by the caller.
    def admit(
        self,
        number: int,
        epoch: int,
        address: str,
        host: str,
        capacity_bytes: int,
        suspect: bool,
    ) -> None: ...
    def forget(self, number: int) -> None: ...
    # Who wants to be: a name to answer by, epoch, address, host, bytes.
    def take_joining(self) -> list[tuple[int, int, str, str, int]]: ...
    def answer(self, name: int, number: int) -> None: ...
    def take_leaving(self) -> list[int]: ...  # numbers of nodes that say goodbye
    def event_fd(self) -> int: ...  # readable while somebody waits
    # Number, monotonic seconds when last heard, bytes used, blocks.
    def heard(self) -> list[tuple[int, float, int, int]]: ...
    def hear(self, node: int, used_bytes: int, blocks: int) -> bool: ...  # False: a stranger
    # A stripe's news: 0 taken, 1 a stranger's, 2 it was never told whole.
    def take(self, node: int, stripe: int, whole: bool, keys: bytes, held: bytes) -> int: ...
    def match(self, keys: bytes) -> list[tuple[int, int]]: ...  # node, leading blocks
    def locate(self, keys: bytes) -> list[tuple[list[int], int]]: ...  # the last so many on a disk
    def matched(self) -> tuple[int, int]: ...  # blocks asked for by matches, and found
    def matched_in_cluster(self) -> tuple[int, int]: ...  # at all masters
    def plan(self) -> None: ...  # Notices nodes that are lost.
    def states(self) -> dict[int, dict[str, Any]]: ...  # as `Server.pool_state`, by number
    def replicate(self, keys: bytes, node: str, replicas: int) -> tuple[int, str]: ...  # or why not
    def sweep(self) -> bool: ...
    def settled(self) -> bool: ...  # it knows what every node holds
    def follow(self) -> Follower: ...
    def list_table(self, table: int) -> list[Change]: ...  # one of INDEX_TABLES
    # Id, record (empty: unknown), version; the nodes that know it, those that are behind.
    def namespaces(self) -> list[tuple[bytes, bytes, int, list[int], list[int]]]: ...
    def slow_nodes(self) -> list[int]: ...  # that clients have lately avoided
    def disk_bytes(self) -> dict[int, int]: ...
    # Tenants. A use is a namespace's id, tenant, model and counts.
    # With `own`, the matches are only those that this master has answered.
    def uses(self, own: bool = False) -> list[tuple[bytes, bytes, bytes, dict[str, int]]]: ...
    # Revocations: the generation of each tenant's token. None are known from await to merge.
    def await_revocations(self) -> None: ...
    def merge_revocations(self, generations: dict[str, int]) -> None: ...
    def revocations(self) -> tuple[int, dict[str, int]]: ...  # It counts their changes, too.
    def generation(self, tenant: str) -> int | None: ...
    def revocations_seen(self) -> dict[int, int | None]: ...  # by node; None before wire 3
    def set_quotas(self, quotas: dict[str, tuple[int | None, ...]]) -> None: ...
    # A call is its name, the caller's tenant and namespace, and its request.
    def calls_fd(self) -> int: ...
    def take_calls(self) -> list[tuple[int, bytes, bytes, bytes]]: ...
    def answer_call(self, name: int, text: str) -> None: ...
    # What is stored, and who leads.
    def version(self, digest: bytes) -> int: ...
    def raise_version(self, digest: bytes, version: int) -> None: ...
    def version_news(self, seen: int) -> tuple[int, dict[bytes, int]]: ...
    def stand(self, term: int, leads_until: int, knows_versions_until: int) -> None: ...
    def standing(self) -> tuple[int, bool, bool]: ...  # term, leads, knows versions
    def awake(self) -> None: ...
    def set_behind(self, behind: bool) -> None: ...
    def usage(self) -> tuple[int, int]: ...  # keys, bytes

# A cluster as its master sees it: nodes, and sums of its own.
def nodes_at(
    master: str, token: bytes, timeout_ns: int
) -> tuple[list[dict[str, Any]], dict[str, int]]: ...
def place(  # The nodes' indices, best first. A node is (epoch, capacity_bytes, host, suspect).
    key: bytes,
    nodes: list[tuple[int, int, str, bool]],
    host: str,
    loads: list[tuple[float, int] | None] = ...,  # eviction age in seconds, free bytes
) -> list[int]: ...

# The stage, and the blocks that were moved, that are left, and that only this node holds.
DrainProgress: TypeAlias = tuple[str, int, int, int]

def drain_at(node: str, token: bytes, action: str, timeout_ns: int) -> DrainProgress: ...

TENANTS_MAX: int

def call_master(master: str, token: bytes, request: str, timeout_ns: int) -> bytes: ...
def sessions_at(  # It also says whether these are all.
    server: str, token: bytes, timeout_ns: int
) -> tuple[list[dict[str, Any]], bool]: ...
def tenant_token(token: bytes, tenant: str, generation: int = 0) -> bytes: ...
def tenant_in(token: bytes) -> bytes: ...  # empty for a cluster's token

class Token:  # A secret that can be rotated; a server accepts `also` too.
    def __init__(self, current: bytes, also: bytes | None = None) -> None: ...
    def set(self, current: bytes, also: bytes | None = None) -> None: ...

class SaltedNamespace:  # What a client says in place of a record with a secret salt.
    def __init__(self, digest: bytes, public_record: bytes, may_send_salt: bool) -> None: ...
    def salt_sent(self) -> bool: ...  # to a peer of wire 1

LATENCY_BOUNDS_NS: list[int]

class Server:  # Serves a node, or a master's directory, to other processes.
    @overload
    def __init__(
        self, directory: Directory, *, listen: list[str], token: Token, connections_max: int = ...
    ) -> None: ...
    @overload
    def __init__(
        self,
        node: Node,
        *,
        listen: list[str],
        socket: str,
        token: Token,
        io_threads: int,
        connections_max: int,
        ucx: bool = False,
        hello_ns: int = 0,  # until both sides are known; 0: 5 s
        stall_ns: int = 0,  # without progress, in the middle of a message; 0: 30 s
        in_cluster: bool = False,  # Tenants' tokens wait for a master's revocations.
    ) -> None: ...
    # These four are a node's.
    def report_to(
        self,
        master: str,
        token: Token,
        advertise: str,
        copy_rate: int = 0,
        hot_fraction: float = 0.0,
    ) -> None: ...
    def drain(self, timeout_ns: int) -> DrainProgress: ...
    def masters_up(self) -> int: ...
    def look_again(self) -> None: ...  # A request that waits may have its answer now.
    def pool_state(self) -> dict[str, Any]: ...
    def addresses(self) -> list[str]: ...  # as bound
    def epoch(self) -> int: ...  # random, of this start
    def event_fd(self) -> int: ...  # readable while events wait
    def take_events(self) -> list[tuple[str, str, dict[str, str]]]: ...  # level, event, fields
    def counts(self) -> dict[str, int]: ...
    def latencies(self) -> dict[str, tuple[list[int], float]]: ...  # by kind: buckets, seconds
    def stop(self, timeout_ns: int) -> bool: ...  # whether all ended in time

def look_for_ucx_at(path: str) -> None: ...  # if the system has no UCX
def ucx_version() -> tuple[str, str]: ...  # or why there is none
def connect(
    address: str,
    token: Token,
    record: bytes,
    part_bytes: int,
    transport: str,
    connections: int,
    copy_threads: int,
    timeout_ns: int,
    match_timeout_ns: int,
    wait: bool,
    replicas: int,
    salted: SaltedNamespace | None,
    local: bool = False,  # the placement
) -> Store: ...

class Leases:  # Blocks under lease.
    def lengths(self) -> list[int]: ...
    def read(
        self,
        first: int,
        buffers: Buffers,
        range_first: int,
        range_bytes: int,
        timeout_ns: int,
        count: int | None = None,  # Only so many of the targets are filled.
    ) -> tuple[bytes, bytes]: ...  # statuses, byte counts as uint64
    def views(self) -> list[list[memoryview]]: ...
    def verify(self) -> bytes: ...
    def ticket(self) -> bytes: ...
    def release(self) -> bool: ...
    def num_exported(self) -> int: ...

class Grants:  # A put in parts.
    def statuses(self) -> bytes: ...
    def write(
        self, buffers: Buffers, range_first: int, range_bytes: int, timeout_ns: int
    ) -> int: ...
    def commit(self) -> tuple[bytes, bool, str, bool, int]: ...
    def abort(self) -> None: ...

class Transfer:  # A background call.
    id: int
    done: bool
    elapsed_ns: int  # from its submission to its end, or until now
    matched: Matched
    held: bytes | None  # of exists_async: one byte a key; None if nobody could be asked
    def put_result(
        self,
    ) -> tuple[
        bytes, bool, str, bool, int
    ]: ...  # statuses, parent held, message, visible, replicas
    def get_result(self, buffers: Buffers) -> tuple[bytes, bytes]: ...

class Store:  # One namespace's store. `keys`: n * 32 bytes; a version of 0 is the current one.
    def __init__(self, node: Node, digest: bytes, part_bytes: int) -> None: ...
    def close(self) -> None: ...
    def node(self) -> Node: ...
    def transport(self) -> str: ...  # "local", "shm", "tcp" or "none yet"
    def reason(self) -> str: ...  # that it is not shm
    def version(self) -> int: ...
    def put(
        self,
        keys: Buffer,
        buffers: Buffers,
        skip: int,
        chain: bool,
        version: int,
        texts: list[str | bytes],
        timeout_ns: int,
        node: str = "",
    ) -> tuple[bytes, bool, str, bool, int]: ...
    def get(self, keys: Buffer, buffers: Buffers, timeout_ns: int) -> tuple[bytes, bytes]: ...
    def match(self, keys: Buffer, skip: int, ranks: int) -> Matched: ...
    def exists(self, keys: Buffer) -> bytes: ...
    def lookup(self, keys: Buffer, skip: int, run: bool) -> Leases: ...
    def redeem(self, ticket: bytes) -> Leases | None: ...
    def replicate(self, keys: Buffer, node: str, timeout_ns: int) -> int: ...
    def reserve(
        self,
        keys: Buffer,
        lengths: list[int],
        skip: int,
        chain: bool,
        version: int,
        texts: list[str | bytes],
        timeout_ns: int,
        node: str,
    ) -> Grants: ...
    def remove(self, keys: Buffer) -> int: ...
    def touch(self, keys: Buffer) -> int: ...
    def begin_handovers(self) -> None: ...
    def pin(self, keys: Buffer, keep: bool) -> int: ...
    def unpin(self, keys: Buffer) -> int: ...
    def prefetch(self, keys: Buffer) -> int: ...
    def clear(self) -> int: ...
    def list(self) -> list[tuple[bytes, int, bytes, bool, bool]]: ...
    def usage(self) -> dict[str, Any]: ...
    def audit(self) -> str: ...
    def settle(self, timeout_ns: int) -> bool: ...
    def evicted(self) -> bytes: ...
    def put_async(
        self,
        keys: Buffer,
        buffers: Buffers,
        skip: int,
        chain: bool,
        version: int,
        texts: builtins.list[str | bytes],
        timeout_ns: int,
        owner: object,
        idle_timeout: bool = False,  # The timeout counts from the store's last progress.
        node: str = "",  # Of a cluster; it is asked first.
    ) -> Transfer: ...
    def get_async(
        self,
        keys: Buffer,
        buffers: Buffers,
        timeout_ns: int,
        owner: object,
        # (first, bytes, stride): only these bytes of each whole stride of a block, packed.
        strided: tuple[int, int, int] | None = None,
        idle_timeout: bool = False,
    ) -> Transfer: ...
    def match_async(self, keys: Buffer, skip: int, ranks: int, owner: object) -> Transfer: ...
    def exists_async(self, keys: Buffer, owner: object) -> Transfer: ...
    def drain(self) -> builtins.list[Any]: ...  # owners
    def wait(self, transfer: Transfer, timeout_ns: int) -> bool: ...
    def hurry(self, transfer: Transfer) -> None: ...  # A save then goes first, as if waited for.
    def cancel(self, transfer: Transfer) -> None: ...
    def abandon(self, transfer: Transfer) -> None: ...
    def event_fd(self) -> int: ...
    def await_fd(self) -> int: ...
    def set_awaiting(self, awaiting: bool) -> None: ...
