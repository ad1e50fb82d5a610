"""Defines `Store`, with put, get, match_prefix and all other calls. Start reading here.

    put: reserve → write → commit | abort          get: lookup → read → release

Each call converts its arguments to keys and descriptions of memory, and passes them to the C++
core, which releases the GIL for waits and long copies. Many threads may use one store at once.
"""

from __future__ import annotations

import functools
import logging
import time
from collections.abc import Mapping, Sequence
from dataclasses import fields, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
import numpy.typing as npt

from kvstore import _core
from kvstore.arguments import (
    KeysLike,
    buffers_of,
    check_shared_by,
    check_skip,
    fixed_length,
    resolve_keys,
    sources,
)
from kvstore.config import ConnectOptions, StoreOptions, as_int, parse_seconds, show
from kvstore.demand import Demand, Explanation, demand_of, other_namespaces
from kvstore.errors import AuditFailed, InvalidArgument, NodeUnavailable
from kvstore.feedback import Feedback
from kvstore.finalize import Finalizer
from kvstore.hit import Hit, Match, Writing
from kvstore.keys import Extra, Keys, TokenIds, make_keys
from kvstore.local import make_node
from kvstore.notices import log_notices
from kvstore.paged.cache import PagedCache
from kvstore.paged.group_cache import GroupCache
from kvstore.paged.group_match import GroupMatch, GroupMatcher, PendingMatch
from kvstore.paged.groups import GroupKeys, GroupSpec
from kvstore.paged.shared_shard import SharedShard
from kvstore.remote import Remote
from kvstore.spec import BlockSpec
from kvstore.transfer import Transfer, Transfers
from kvstore.types import (
    BlockKey,
    GetResult,
    Listed,
    NetworkPath,
    PutResult,
    Usage,
    shown_text,
)

if TYPE_CHECKING:
    from kvstore.journal import Journal

_log = logging.getLogger("kvstore")
ADDRESS_BYTES_MAX = 1024
# Addresses with these prefixes are on the local host.
_LOCAL_PREFIXES = ("/", "unix:", "127.", "localhost:", "[::1]:")
_DEFAULT = StoreOptions()


def open(  # noqa: A001 - users expect this name, and the builtin is not used here
    spec: BlockSpec,
    *,
    dram: int | str = _DEFAULT.dram,
    timeout_s: float = _DEFAULT.timeout_s,
    lease_s: float = _DEFAULT.lease_s,
    copy_threads: int = _DEFAULT.copy_threads,
    reserve_blocks: int = _DEFAULT.reserve_blocks,
    view_fraction: float = _DEFAULT.view_fraction,
    lock_memory: bool = _DEFAULT.lock_memory,
    grow: bool = _DEFAULT.grow,
    policy: str = _DEFAULT.policy,
    log_evictions: bool = _DEFAULT.log_evictions,
    ssd: str | Path | Sequence[str | Path] = (),
    ssd_capacity: int | str | None = None,
    huge_pages: str = _DEFAULT.huge_pages,
    numa: str = _DEFAULT.numa,
    ssd_admission: str = _DEFAULT.ssd_admission,
    ssd_write_budget: float = _DEFAULT.ssd_write_budget,
) -> Store:
    """Opens an embedded store: it lives in this process, and needs no daemon. Its memory is
    populated in the background.

    The options are those of `StoreOptions`. Raises InvalidArgument, DiskUnavailable,
    NotEnoughMemory.
    """
    options = StoreOptions(
        dram=dram,
        timeout_s=timeout_s,
        lease_s=lease_s,
        copy_threads=copy_threads,
        reserve_blocks=reserve_blocks,
        view_fraction=view_fraction,
        lock_memory=lock_memory,
        grow=grow,
        policy=policy,
        log_evictions=log_evictions,
        ssd=ssd,
        ssd_capacity=ssd_capacity,
        huge_pages=huge_pages,
        numa=numa,
        ssd_admission=ssd_admission,
        ssd_write_budget=ssd_write_budget,
    )
    _check_spec(spec)
    node, journal = make_node(options, _log.warning)
    _log.info("a pool of %s in %s pages; NUMA: %s", dram, node.pages(), node.numa())
    return Store(spec, _attach(node, spec), options, "local", journal)


def connect(
    address: str,
    spec: BlockSpec,
    *,
    token: str | bytes | Path | None = None,
    timeout_s: float = 1.0,
    match_timeout_s: float = 0.1,
    transport: str = "auto",
    connections: int = 0,
    copy_threads: int = 0,
    wait: bool = True,
    replicas: int = 1,
    placement: str = "age",
    send_salt: bool = True,
    nics: str | None = None,
) -> Store:
    """Connects to a node, or to a whole cluster if the address is a master's. The store has the
    same calls as an embedded one.

    address: "10.0.0.5:7400", "[::1]:7400", or the path of a node's unix socket. Several masters are
        separated by commas, or share one DNS name.

    The options are those of `ConnectOptions`. Raises InvalidArgument, NodeUnavailable (no answer in
    time) and NodeRefused (a wrong token, no common protocol version, or a server that is stopping).
    With `wait=False` the server may start later; if it refuses then, `match_prefix` raises
    NodeRefused.
    """
    options = ConnectOptions(
        token=token,
        timeout_s=timeout_s,
        match_timeout_s=match_timeout_s,
        transport=transport,
        connections=connections,
        copy_threads=copy_threads,
        wait=wait,
        replicas=replicas,
        placement=placement,
        send_salt=send_salt,
        nics=nics,
    )
    _check_spec(spec)
    if not isinstance(address, str) or not address or "://" in address:
        raise InvalidArgument(
            f'address={show(address)}; use text: "HOST:PORT", or the path of a unix socket'
        )
    remote = Remote(address, spec, options)
    store = Store(spec, remote.native, options, address, remote=remote)
    if why := store.transport_reason:
        # A node on this host should be reachable through shared memory, so warn if it is not.
        log = (
            _log.warning
            if transport == "auto" and address.startswith(_LOCAL_PREFIXES)
            else _log.info
        )
        log("%s: transport %s: %s", address, store.transport, why)
    return store


class Watched(NamedTuple):
    """Holds the result of `Store.watch`."""

    tiers: npt.NDArray[np.uint8]  # Each key's tier is 0 (not on this host), 1 (DRAM) or 2 (SSD).
    changed: Keys | None  # These keys have changed tier. None means that any key may have changed.


class Store:
    """A client for the KV blocks of one namespace, from `kvstore.open` or `kvstore.connect`. It is
    a context manager.
    """

    def __init__(
        self,
        spec: BlockSpec,
        native: _core.Store,
        options: StoreOptions | ConnectOptions,
        place: str,
        journal: Journal | None = None,
        remote: Remote | None = None,
    ) -> None:
        self.spec = spec
        self.options = options
        self._native = native
        self._native.set_block_tokens(_stats_block_tokens(spec))
        self._remote = remote
        self._place = place  # `_place` is the server's address, or "local" for an in-process store.
        self._shared = SharedShard.of(spec, self._native)
        self._transfers = Transfers(self._native)
        self._close = Finalizer(self, functools.partial(_close_native, native, journal, remote))
        self._journal = None if journal is None else journal.join(native)

    def attach(self, spec: BlockSpec) -> Store:
        """Returns a second Store that uses the same cache for another model, adapter or tenant.

        If the cache is in this process (`kvstore.open`), it lives until all its Stores are closed.
        If it is remote (`kvstore.connect`), the new Store opens its own connection.
        """
        _check_spec(spec)
        if isinstance(self.options, ConnectOptions):
            remote = Remote(self._place, spec, self.options)
            return Store(spec, remote.native, self.options, self._place, remote=remote)
        native = _attach(self._native.node(), spec)
        return Store(spec, native, self.options, self._place, self._journal)

    def close(self) -> None:
        """Stops this client's transfers, and releases its leases and reserved space.

        Zero-copy views of blocks stay valid until they are dropped. If the call is interrupted, as
        by Ctrl-C, another call finishes it; so does the garbage collector, or the program's exit.
        """
        self._close()
        log_notices()

    def __enter__(self) -> Store:  # noqa: PYI034 - Self needs Python 3.11
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    # ---- keys

    def keys(self, token_ids: TokenIds, *, salt: bytes = b"", extra: Extra | None = None) -> Keys:
        """Returns one key for each full block of a prompt. The keys are chained hashes.

        salt: prompts with different salts share no blocks.
        extra: additional data that affects the KV, such as an image's digest. Give one entry per
            block. An entry is bytes, a list of bytes, or None.
        """
        return make_keys(
            self.spec, token_ids, salt=salt, extra=extra, version=self._native.version()
        )

    def _resolve(self, keys: KeysLike) -> tuple[npt.NDArray[np.uint8], int, list[str | bytes]]:
        if self._remote is not None:
            self._remote.warn_of_salt()
        return resolve_keys(self.spec, keys)

    def _storage_keys(self, keys: KeysLike) -> npt.NDArray[np.uint8]:
        """Translates this rank's keys into the keys that the store uses.

        They are usually the same. The exception is a KV head that several TP ranks share, because
        it is stored only once.
        """
        array = self._resolve(keys)[0]
        return array if self._shared is None else self._shared.stored(array)

    def _match_arguments(
        self, keys: KeysLike, skip_blocks: int, ranks: int
    ) -> tuple[npt.NDArray[np.uint8], int, int]:
        """Validates the arguments of a prefix lookup, and converts them for the C++ core.

        At most BATCH_BLOCKS_MAX keys are kept.
        """
        array, most = self._resolve(keys)[0], _core.BATCH_BLOCKS_MAX
        skip_blocks = min(check_skip(skip_blocks, len(array)), most)
        array, ranks = array[:most], self._ranks(ranks)
        if self._shared is not None:
            array, ranks = self._shared.matched(array, skip_blocks, ranks)
        return array, skip_blocks, ranks

    # ---- put

    def put(
        self,
        keys: KeysLike,
        blocks: Any,
        *,
        skip_blocks: int = 0,
        chain: bool = True,
        timeout: float | None = None,
        node: str = "",
    ) -> PutResult:
        """Stores a prompt's blocks. Pass the keys of the whole prompt. To skip a cached prefix, set
        `skip_blocks` and pass only the remaining blocks.

        A block that is already cached gets EXISTS, and is not sent. If space runs out, or the
        prompt has more than 65,536 blocks, only a prefix is stored.

        blocks: an array, tensor or buffer of shape (n, ...), or a list of n items. An item is an
            array, a buffer, or a list of arrays and (pointer, length) pairs. Arrays may be strided.
            A block with as many axes as `BlockSpec.block_shape` must have that shape.
        chain: False says that the keys are independent, and not one prompt's.
        timeout: seconds for the wait for space and the copy; the default is `timeout_s`. The prefix
            that is complete by then is kept, and the rest is TIMED_OUT.
        node: the address of a cluster's node to try first, as in `Match.by_node`.
        Raises InvalidArgument, SpecMismatch, BlockTooLarge, StaleKeys, BufferBusy.
        """
        array, version, texts = self._resolve(keys)
        skip_blocks = check_skip(skip_blocks, len(array))
        count = len(array) - skip_blocks
        buffers = sources(self.spec, blocks, count, skip_blocks)
        timeout_ns = self._timeout_ns(timeout)
        return PutResult(
            *self._native.put(array, buffers, skip_blocks, chain, version, texts, timeout_ns, node)
        )

    def writing(
        self,
        keys: KeysLike,
        *,
        skip_blocks: int = 0,
        block_bytes: int | None = None,
        chain: bool = True,
        timeout: float | None = None,
        node: str = "",
    ) -> Writing:
        """Starts a put that receives its data piece by piece.

        For example: `with store.writing(keys) as writing: writing.part(i, blocks)`.

        This call reserves the space. The blocks become readable when the `with` statement ends. If
        it ends with an exception, nothing is stored.

        `block_bytes` is required if the spec has no block size. `node` is as in `put`.
        """
        array, version, texts = self._resolve(keys)
        skip_blocks = check_skip(skip_blocks, len(array))
        count = len(array) - skip_blocks
        length = fixed_length(self.spec, block_bytes)
        timeout_ns = self._timeout_ns(timeout)
        grants = self._native.reserve(
            array, [length] * count, skip_blocks, chain, version, texts, timeout_ns, node
        )
        return Writing(self.spec, grants, count, length, timeout_ns)

    # ---- get

    def match_prefix(self, keys: KeysLike, *, skip_blocks: int = 0, ranks: int = 1) -> Match:
        """Finds the longest cached prefix of a prompt.

        The lookup does not change the eviction order or protect the blocks. To lease them, use the
        result in a `with` statement.

        skip_blocks: the number of blocks to skip at the start of the prompt.
        ranks: pass the world size to match only the blocks that are cached for every rank.
        """
        array, skip_blocks, ranks = self._match_arguments(keys, skip_blocks, ranks)
        return self._match(array, skip_blocks, self._native.match(array, skip_blocks, ranks))

    def _match(self, array: npt.NDArray[np.uint8], skip_blocks: int, found: _core.Matched) -> Match:
        blocks, by_node, on_disk = found or (0, {}, 0)
        if found and self.transport != "cluster":
            by_node = {self._place: blocks}
        timeout_ns, native = self._timeout_ns(None), self._native
        return Match(
            self.spec, native, array, skip_blocks, blocks, by_node, on_disk, timeout_ns, bool(found)
        )

    @property
    def feedback(self) -> Feedback:
        """Returns the calls by which an engine reports its own hits, failed loads and prompts."""
        return Feedback(self._native, lambda keys: self._resolve(keys)[0], lambda: self._matcher)

    def explain(self, keys: KeysLike, *, ranks: int = 1) -> Explanation:
        """Says where the cached prefix of these keys ends, and why: `print(store.explain(keys))`.
        It changes neither the eviction order nor the hit counts. `ranks` is as in `match_prefix`.

        Raises NodeUnavailable, and InvalidArgument if the node or master is older than 0.3.
        """
        array, _, ranks = self._match_arguments(keys, 0, ranks)
        found = self._native.explain(array, ranks)
        blocks, on_disk, cause = found[:3]
        named = _core.CAUSES[cause] if blocks < len(array) else ""
        why = Explanation(blocks, on_disk, named, *found[3:])
        if why.blocks or why.cause != "not_stored":
            return why
        return replace(why, other_namespaces=other_namespaces(self.spec, self.demand()))

    def redeem(self, ticket: bytes) -> Hit | None:
        """Takes another client's `Hit.ticket`, and leases the same blocks for this client.

        Returns None if the other client's lease has ended.
        """
        if not isinstance(ticket, bytes):
            raise InvalidArgument(f"a ticket is 16 bytes, not {type(ticket).__name__}")
        leases = self._native.redeem(ticket)
        return None if leases is None else Hit(self.spec, leases, self._timeout_ns(None))

    def get(
        self,
        keys: KeysLike,
        out: Any,
        *,
        timeout: float | None = None,
        shared_by: tuple[int, int] | None = None,
    ) -> GetResult:
        """Loads the blocks of `keys` into `out`, and verifies their checksums.

        `out` accepts the same types as the blocks of `put`. Its buffers must be writable and must
        not overlap. If a block fails after its copy has begun, its buffer is zeroed.

        Pass `shared_by=(i, n)` if this process is number `i` of `n` that get the same blocks at the
        same time, as the ranks of an MLA model do. If their host has a node of the cluster, a
        remote block then crosses the network only once.

        Raises InvalidArgument, SpecMismatch, BufferBusy. A missing block raises nothing.
        """
        array = self._storage_keys(keys)
        readers = None if shared_by is None else check_shared_by(shared_by)
        buffers = buffers_of(self.spec, out, len(array), writable=True)
        return GetResult(*self._native.get(array, buffers, self._timeout_ns(timeout), readers))

    # ---- in the background

    def put_async(
        self,
        keys: KeysLike,
        blocks: Any,
        *,
        skip_blocks: int = 0,
        chain: bool = True,
        timeout: float | None = None,
    ) -> Transfer[PutResult]:
        """Starts a `put` in the background. Do not change `blocks` until the transfer is done."""
        array, version, texts = self._resolve(keys)
        skip_blocks = check_skip(skip_blocks, len(array))
        count = len(array) - skip_blocks
        buffers = sources(self.spec, blocks, count, skip_blocks)
        timeout_ns = self._timeout_ns(timeout)
        transfer = Transfer(self._transfers, buffers, lambda done: PutResult(*done.put_result()))
        self._native.put_async(
            array, buffers, skip_blocks, chain, version, texts, timeout_ns, transfer
        )
        return transfer

    def get_async(
        self, keys: KeysLike, out: Any, *, timeout: float | None = None
    ) -> Transfer[GetResult]:
        """Starts a `get` in the background. Do not use `out` until the transfer is done."""
        array = self._storage_keys(keys)
        buffers = buffers_of(self.spec, out, len(array), writable=True)
        transfer = Transfer(
            self._transfers, buffers, lambda done: GetResult(*done.get_result(buffers))
        )
        self._native.get_async(array, buffers, self._timeout_ns(timeout), transfer)
        return transfer

    def match_async(
        self, keys: KeysLike, *, skip_blocks: int = 0, ranks: int = 1
    ) -> Transfer[Match]:
        """Starts a `match_prefix` in the background. It does not queue behind puts and gets."""
        array, skip_blocks, checked_ranks = self._match_arguments(keys, skip_blocks, ranks)
        transfer = Transfer(
            self._transfers, None, lambda done: self._match(array, skip_blocks, done.matched)
        )
        self._native.match_async(array, skip_blocks, checked_ranks, transfer)
        return transfer

    def exists_async(self, keys: KeysLike) -> Transfer[npt.NDArray[np.bool_]]:
        """Starts an `exists` in the background. It does not queue behind puts and gets. If no
        server answers within `match_timeout_s`, waiting for the result raises NodeUnavailable.
        """
        array = self._storage_keys(keys)
        transfer = Transfer(self._transfers, None, _exists_result)
        self._native.exists_async(array, transfer)
        return transfer

    def event_fd(self) -> int:
        """Returns a file descriptor that becomes readable when a transfer finishes. `drain` resets
        it.
        """
        return self._native.event_fd()

    def drain(self) -> list[Transfer[Any]]:
        """Returns the finished transfers that were not waited for, in order of completion."""
        finished = self._native.drain()
        for transfer in finished:
            transfer._collect()
        return finished

    def register_paged(self, layers: Any) -> PagedCache:
        """Registers an engine's paged KV cache, so that you can save and load by page number.

        Each layer is a tensor of shape (pages, 2, heads, tokens, head_dim). Alternatively, it is a
        (K, V) pair of tensors, each of shape (pages, heads, tokens, head_dim).

        The token axis may be split into two axes: (kernel blocks, tokens). If the spec describes
        blocks as plain bytes, any shape (pages, ...) is accepted.

        Raises InvalidArgument, SpecMismatch.
        """
        timeout_s = self.options.timeout_s
        return PagedCache(self.spec, self._native, self._transfers, timeout_s, layers)

    # ---- KV groups

    def match_groups(self, keys: Keys) -> GroupMatch:
        """Finds the cached prefixes of a prompt when the model has several KV cache groups.

        The store must use a `GroupSpec`. Pass the keys of the whole prompt. A prefix matches if it
        is cached for every group, rank and pipeline stage. It may have been saved at a different
        tensor-parallel size.
        """
        return self.match_groups_async(keys).wait()

    def match_groups_async(
        self, keys: Keys, *, again: bool = False, gaps: bool = False, counts_hit: bool = True
    ) -> PendingMatch:
        """Runs `match_groups` in the background.

        again: pass True when you repeat a lookup, so that the statistics count it only once.
        gaps: pass True to keep searching after the first missing block.
        counts_hit: pass False to report the hit's length yourself, by `Feedback.count_hit`.
        """
        chain = self._resolve(keys)[0]
        return self._matcher.start(chain, again=again, gaps=gaps, counts_hit=counts_hit)

    @functools.cached_property
    def _matcher(self) -> GroupMatcher:
        return GroupMatcher(GroupKeys(self.spec), self._native, self._transfers)

    def register_groups(
        self, layers: Mapping[int, Any], *, beside: GroupCache | None = None
    ) -> GroupCache:
        """Registers a paged KV cache whose pages are shared by several KV groups.

        layers: maps each KV group's number to its layers, in the form that `register_paged` takes.
        beside: if another store has registered the same pages, pass its `GroupCache` here. Calling
            `fence` or `drain` on one cache then applies to both.

        A pipeline stage that only loads blocks may pass None for the layers of other stages. Its
        own layers must then be consecutive, and all layers of the group must have the same size.

        With a `GroupSpec`, a KV head that several ranks hold is stored once. Calls such as `get`
        and `match_async` then first ask the store under which key it is held.

        Raises InvalidArgument, SpecMismatch.
        """
        keys, timeout_s = GroupKeys(self.spec), self.options.timeout_s
        return GroupCache(keys, self._native, self._transfers, timeout_s, layers, beside)

    # ---- operations on keys

    def exists(self, keys: KeysLike) -> npt.NDArray[np.bool_]:
        """Returns whether each key's block is cached, without changing the eviction order."""
        array = self._storage_keys(keys)
        return np.frombuffer(self._native.exists(array), np.bool_)

    def watch(self, keys: KeysLike) -> Watched:
        """Reports where this host stores each block: in DRAM, on SSD, or nowhere.

        The result includes a list of all blocks in the namespace that have moved since the last
        call. Only one thread may use this method. The eviction order is not affected.

        Raises NodeUnavailable. A direct connection to a node older than 0.3 raises InvalidArgument.
        """
        tiers, changed, resync = self._native.watch(self._resolve(keys)[0])
        return Watched(np.frombuffer(tiers, np.uint8), None if resync else Keys(changed))

    def remove(self, keys: KeysLike) -> int:
        """Removes blocks, even pinned ones, and returns how many were cached. Open leases stay
        valid.
        """
        removed = self._native.remove(self._storage_keys(keys))
        if self._shared is not None:
            # A KV head that TP ranks share may be stored under an alias key, so remove both keys.
            array = self._resolve(keys)[0]
            for other in (array, self._shared.aliases(array)):
                self._native.remove(other)
        return removed

    def touch(self, keys: KeysLike) -> int:
        """Marks a prompt's blocks as recently used, and returns how many are cached. Eviction will
        start from the end of the prompt.
        """
        return self._native.touch(self._match_arguments(keys, 0, 1)[0])

    def begin_handovers(self) -> None:
        """Tells the store that this client is a prefill engine, which hands KV to decode engines.

        From now on, the store protects every block that this client gets or puts. The protection
        lasts until a decode engine reads the block, or for a minute at most. Only the "adaptive"
        eviction policy needs this call.
        """
        self._native.begin_handovers()

    def pin(self, keys: KeysLike, *, keep: bool = False, ttl_s: float | None = None) -> int:
        """Protects blocks from eviction, and returns how many of them are cached.

        A pin normally lasts until you call `unpin`. It ends early if this client closes, dies or
        loses its TCP connection. Pins are reference-counted, up to 65,535 per block.

        Pass `keep=True` for a persistent pin, which outlives this client. Any client can release
        such a pin.

        Pass `ttl_s` for a timed pin. The node ends it after that many seconds, even if this client
        is gone by then. This client's `unpin` ends it earlier, and so does the exit of the node's
        process. A second timed pin by this client replaces the first, so one `unpin` is enough.
        Timed pins raise InvalidArgument if the node is older than 0.5.
        """
        if ttl_s is None:
            return self._native.pin(self._storage_keys(keys), keep)
        if keep:
            raise InvalidArgument("a pin with keep has no time limit; give keep or ttl_s")
        ttl_ns = int(parse_seconds(ttl_s, "ttl_s") * 1e9)
        return self._native.pin_for(self._storage_keys(keys), ttl_ns, False)

    def unpin(self, keys: KeysLike) -> int:
        """Releases one pin on each block, and returns the number of pins released.

        This client's own pins go first. If it has none, the call releases the block's persistent
        pin (`keep=True`), no matter who set it.

        A client can lose a pin when its connection breaks or another client removes the block.
        Releasing a lost pin does nothing.

        Releasing this client's own pins never fails, so do not repeat the call. If a node does not
        answer, its pins count as released, and the client keeps telling it until `close`.
        """
        return self._native.unpin(self._storage_keys(keys))

    def prefetch(self, keys: KeysLike, *, wait: bool = True) -> int:
        """Loads blocks from the SSD tier into DRAM, as space allows. Returns how many of the keys
        are cached.

        Pass `wait=False` to load in the background, for example while a request is queued. Blocks
        loaded this way normally fill up to 25% of the node's DRAM until they are read. Further
        loads wait for room. Nodes older than 0.5 ignore background prefetches.
        """
        prefetch = self._native.prefetch if wait else self._native.prefetch_later
        return prefetch(self._storage_keys(keys))

    def replicate(self, keys: KeysLike, *, node: str = "", timeout: float | None = None) -> int:
        """Copies blocks to other nodes, and returns how many blocks are replicated as requested.

        A replica counts only if its node confirms it to this client within the timeout. If the
        destination loses copies, they are repeated once. Further losses end the call early.

        node: the address of the node to copy to. By default, the store chooses enough nodes to
            satisfy its `replicas` option.
        timeout: how long to wait, in seconds. Unfinished copies continue in the background.

        Raises InvalidArgument (no cluster, no such node), NodeUnavailable.
        """
        if not isinstance(node, str) or len(node.encode(errors="replace")) > ADDRESS_BYTES_MAX:
            raise InvalidArgument(f"node={show(node)}; use an address as `match.by_node` has it")
        return self._native.replicate(self._storage_keys(keys), node, self._timeout_ns(timeout))

    def wait(self, keys: KeysLike, timeout: float | None = None) -> bool:
        """Waits until all keys are cached, by any client. Returns False after `timeout` seconds."""
        deadline = time.monotonic() + self._timeout_ns(timeout) / 1e9
        pause = 0.0002
        while True:
            left = deadline - time.monotonic()
            try:
                if (held := all(self._native.exists(self._storage_keys(keys)))) or left <= 0:
                    return held
            except NodeUnavailable:  # Keep retrying until the deadline.
                if left <= 0:
                    raise
            time.sleep(min(pause, left))
            pause = min(2 * pause, 0.01)

    def clear(self) -> int:
        """Removes all blocks of the namespace, and returns the namespace's new version number.

        Puts that are in progress fail with STALE. Recompute your `Keys` after this call, because an
        embedded store or a standalone node rejects puts that use the old ones.
        """
        return self._native.clear()

    # ---- inspection

    @property
    def transport(self) -> str:
        """Returns how this client reaches its node: "local", "shm", "tcp" or "ucx". Before the node
        has answered, it returns "none yet". A cluster's client returns "cluster", since the
        transport can differ by node.
        """
        return self._native.transport()

    @property
    def transport_reason(self) -> str:
        """Returns diagnostic text about this client's transport, or "" if there is none.

        The text explains why shared memory is not in use. With UCX, it lists the transports that
        UCX chose, and says whether RDMA reads are emulated. After the first GPU transfer, it has a
        "GPU: " section that says how GPU buffers are copied.
        """
        return self._native.reason()

    def paths(self) -> tuple[NetworkPath, ...]:
        """Returns the state and traffic of each network path.

        A path connects a local NIC to one address of a node. By default, only nodes with several
        addresses are listed. Using UCX or the `nics` option lifts that restriction.
        """
        return tuple(NetworkPath(*path) for path in self._native.paths())

    def list(self) -> list[Listed]:
        """Lists the namespace's blocks, in no particular order."""
        return [
            Listed(BlockKey(key), length, shown_text(text), pinned, kept)
            for key, length, text, pinned, kept in self._native.list()
        ]

    def usage(self) -> Usage:
        """Returns the current memory use and counters."""
        counts = self._native.usage()  # A node of another release may have different counters.
        return Usage(**{field.name: counts.get(field.name, 0) for field in fields(Usage)})

    def demand(self) -> Demand:
        """Returns the cache's hit statistics.

        They include the hit ratio, the causes of misses, and predicted hit ratios for other cache
        sizes. They normally cover all namespaces. A client that uses a tenant's token sees only
        that tenant's data.
        """
        return demand_of(self._native.demand())

    def audit(self) -> None:
        """Checks that the index, allocator, eviction policy and counters agree. Raises AuditFailed.

        The check is reliable only while the store is idle.
        """
        problem = self._native.audit()
        if problem:
            raise AuditFailed(problem)

    def settle(self, timeout: float = 10.0) -> bool:
        """Waits for the store to finish allocating memory and evicting blocks in the background.
        Returns False on timeout.
        """
        return self._native.settle(int(parse_seconds(timeout, "timeout", zero=True) * 1e9))

    def evicted(self) -> Keys:
        """Returns the keys evicted since the last call, in order. It needs `log_evictions=True`."""
        if isinstance(self.options, ConnectOptions):
            raise InvalidArgument("a node does not log its evictions; an embedded store can")
        if not self.options.log_evictions:
            raise InvalidArgument("evictions are not logged; open with log_evictions=True")
        return Keys(self._native.evicted())

    def __repr__(self) -> str:
        state = "open" if self._close.alive else "closed"
        if isinstance(self.options, ConnectOptions):
            where = f"{self._place!r}, {self.transport if self._close.alive else '-'}"
        else:
            where = f"dram={self.options.dram!r}"
        return f"Store({self.spec.model!r}, {where}, {state})"

    # ---- arguments

    def _timeout_ns(self, timeout: float | None) -> int:
        if timeout is None:
            return int(self.options.timeout_s * 1e9)
        return int(parse_seconds(timeout, "timeout", zero=True) * 1e9)

    def _ranks(self, ranks: int) -> int:
        ranks = as_int(ranks)
        if not isinstance(ranks, int) or ranks not in (1, self.spec.world_size):
            raise InvalidArgument(
                f"ranks={ranks!r}; use 1, or the spec's world_size ({self.spec.world_size})"
            )
        return ranks


def _exists_result(done: _core.Transfer) -> npt.NDArray[np.bool_]:
    if done.held is None:
        raise NodeUnavailable("nobody answered within match_timeout_s")
    return np.frombuffer(done.held, np.bool_)


def _attach(node: _core.Node, spec: BlockSpec) -> _core.Store:
    node.describe(spec.namespace_id, spec.public_record())
    return _core.Store(node, spec.namespace_id, spec.parts.part_bytes)


def _stats_block_tokens(spec: BlockSpec) -> int:
    """Returns the block size, in tokens, that the hit statistics use."""
    if not isinstance(spec, GroupSpec):
        return spec.block_tokens
    return spec.groups[GroupKeys(spec).primary].block_tokens


def _check_spec(spec: BlockSpec) -> None:
    if not isinstance(spec, BlockSpec):
        raise InvalidArgument(f"spec is {type(spec).__name__}; pass a kvstore.BlockSpec")


def _close_native(native: _core.Store, journal: Journal | None, remote: Remote | None) -> None:
    """Closes a store. Each step can be repeated, as `Finalizer` requires."""
    if remote is not None:
        remote.close()
    native.close()
    if journal is not None:
        journal.leave(native)
