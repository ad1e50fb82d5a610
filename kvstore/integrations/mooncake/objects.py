"""Stores Mooncake objects as kvstore blocks.

The calls take a batch of keys and return a Mooncake status code for each. Unless a method says
otherwise, a store failure is logged and becomes a negative code instead of an exception. Any thread
may use `Objects`.
"""

from __future__ import annotations

import contextlib
import hashlib
import itertools
import logging
import math
import re
import threading
import time
from collections.abc import Callable, Sequence
from typing import Any, Final, TypeAlias

import numpy as np

import kvstore
import kvstore.integrations.mooncake.values as codes
from kvstore.config import REPLICAS_MAX
from kvstore.errors import InvalidArgument, KvstoreError, NodeUnavailable
from kvstore.integrations.connection import Connection, Warnings
from kvstore.integrations.mooncake.away import nodes_away
from kvstore.integrations.mooncake.nodes import Nodes, Removed, put_for_upsert
from kvstore.integrations.mooncake.pins import SoftPins
from kvstore.integrations.mooncake.touches import Touches
from kvstore.integrations.mooncake.values import (
    BufferHandle,
    Descriptor,
    ReplicaDescriptor,
    ReplicateConfig,
)
from kvstore.keys import text_keys
from kvstore.types import Status, Statuses

Key: TypeAlias = str | bytes
NAME_BYTES_MAX: Final = 512  # The store accepts block names up to this length.
# An overlong key keeps its first and last 223 bytes, and a hash replaces the middle.
_END_BYTES: Final = 223
_DIGEST: Final = re.compile("\0[0-9a-f]{64}\0")
BATCH_MAX: Final = 65536  # The store accepts up to 65,536 blocks in one call.
# A get saves round trips by guessing the object's size. This only pays off up to 1 MiB.
GUESS_BYTES_MAX: Final = 1 << 20
# A removal waits up to REPORT_S for the master to update its index.
# The master's index lags because nodes report their changes only every 10 ms.
REPORT_S: Final = 1.0
ROOM_PAUSE_S: Final = 0.01  # A lease that finds no room in DRAM is repeated this often.
SOFT_PIN_S: Final = 1800.0  # Soft pins last 30 minutes by default, as in Mooncake.
SOFT_PIN_MS_MAX: Final = 2**42  # A pin's duration is converted to nanoseconds, and must fit int64.
# Nodes older than 0.5 never end a pin to make room, so soft pins may cover only 25% of their DRAM.
SOFT_PIN_FRACTION: Final = 0.25
_CODES: Final = {
    Status.OK: codes.OK,
    Status.EXISTS: codes.OK,
    Status.MISS: codes.NOT_FOUND,
    Status.OUT_OF_SPACE: codes.NO_SPACE,
    Status.CORRUPT: codes.CORRUPT,
    Status.UNAVAILABLE: codes.UNAVAILABLE,
    Status.TIMED_OUT: codes.TIMED_OUT,
    Status.OUTCOME_UNKNOWN: codes.UNAVAILABLE,
}
_CODE_OF: Final = [_CODES.get(each, codes.TRANSFER_FAILED) for each in Status]
_EXCLUSIVE_CODE_OF: Final = [
    codes.EXISTS if each is Status.EXISTS else _CODE_OF[each] for each in Status
]

log = logging.getLogger("kvstore.mooncake")


def soft_pin_ns(config: ReplicateConfig) -> int:
    """Returns the duration of the soft pin that `config` enables."""
    ttl_ms = config.soft_pin_ttl_ms
    return int(SOFT_PIN_S * 1e9 if ttl_ms is None else min(ttl_ms, SOFT_PIN_MS_MAX) * 1e6)


def names_of(keys: Sequence[Key]) -> list[Any]:
    """Converts Mooncake keys to block names, using a hash for any key that is empty or too long."""
    if isinstance(keys, str | bytes):
        raise TypeError(f"keys are one {type(keys).__name__}; pass a list")
    return [
        key if type(key) is str and 0 < len(key) <= NAME_BYTES_MAX and key.isascii() else _name(key)
        for key in keys
    ]


def _name(key: object) -> Key:
    if not isinstance(key, str | bytes):
        raise TypeError(f"a key is {type(key).__name__}; pass str or bytes")
    name = key.encode() if isinstance(key, str) else bytes(key)
    if not 0 < len(name) <= NAME_BYTES_MAX:
        digest = hashlib.sha256(name).hexdigest().encode()
        name = b"\0".join([name[:_END_BYTES], digest, name[-_END_BYTES:]])
    # Decode ASCII keys, so that b"abc" and "abc" compare as the same key.
    return name.decode() if name.isascii() else name


def check_keys(keys: Sequence[Key]) -> None:
    """Raises InvalidArgument if any key is empty."""
    if not all(keys):
        raise InvalidArgument("a key is empty")


class Objects:
    """Puts, gets and removes the Mooncake objects of one tenant.

    The constructor raises InvalidArgument, or NodeRefused if the token is wrong.
    """

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        spec = kvstore.BlockSpec("mooncake", block_bytes=None, tenant=connection.tenant)
        self.store = connection.connect(spec)
        self.warnings = Warnings(log, connection.address)
        self.warnings.connected(self.store, "Mooncake's objects")
        self._guess_bytes = 4096
        self._touches = Touches(self.store)
        self._lock = threading.Lock()  # The lock guards the fields below.
        # Puts with different replica counts or placement options need separate connections.
        self._writers = {(1, False): self.store}
        self._nodes = {self.store: Nodes(self.store)}
        self._soft_pins = SoftPins()
        # `_pending_removals` holds the keys whose removal failed and must be retried.
        self._pending_removals: set[Key] = set()
        # `_missed` holds the keys already counted as misses, so that none is counted twice.
        self._missed: set[Key] = set()
        # `_pending_pins` holds the keys that have been put but still need a pin.
        self._pending_pins: set[Key] = set()

    def close(self) -> None:
        self._touches.close()
        with self._lock:
            for store in self._writers.values():
                store.close()

    def batched(self, call: Callable[[slice], list[int]], first: int, end: int) -> list[int]:
        """Runs `call` on the objects [first, end), and returns a status code for each.

        As in Mooncake, an invalid object does not make the other objects fail.
        """
        if first == end:
            return []
        try:
            return call(slice(first, end))
        except InvalidArgument as error:
            if end - first == 1:
                self.warnings.say("invalid", str(error))
                return [codes.INVALID]
        except KvstoreError as error:
            return [self._code_of(error)] * (end - first)
        # kvstore rejected the whole batch. Retry each half to find the invalid objects.
        middle = (first + end) // 2
        return self.batched(call, first, middle) + self.batched(call, middle, end)

    def _code_of(self, error: KvstoreError) -> int:
        if isinstance(error, NodeUnavailable | kvstore.NodeRefused):
            self.warnings.away(error)
            return codes.UNAVAILABLE
        self.warnings.say(type(error).__name__, str(error))
        return codes.TRANSFER_FAILED

    # ---- put

    def put(self, keys: Sequence[Key], blocks: list[Any], config: ReplicateConfig) -> list[int]:
        """Stores one block per key, and returns a Mooncake status code for each."""
        names = names_of(keys)
        if not self.accepts(config, len(names)):
            return [codes.INVALID] * len(names)

        def put_part(part: slice) -> list[int]:
            check_keys(keys[part])
            # Retry any failed removals first, because a put cannot overwrite an old value.
            if self._pending_removals:
                self._remove([name for name in names[part] if name in self._pending_removals])
            return self._write(names[part], blocks[part], config, exclusive=False)

        return self.batched(put_part, 0, len(names))

    def accepts(self, config: ReplicateConfig, num_keys: int) -> bool:
        """Returns whether `config` is valid for `num_keys` keys, and logs the reason if not."""
        if fault := config.fault(num_keys):
            self.warnings.say("config", fault)
        return not fault

    def nodes(self, config: ReplicateConfig) -> Nodes:
        """Returns the helper that sends an upsert's requests to the nodes."""
        writer = self._writer(config)
        return self._nodes.get(writer) or self._nodes.setdefault(writer, Nodes(writer))

    def note_upserted(self, names: list[Key], nodes: Nodes) -> None:
        """Makes `self.store` aware of keys that were upserted through another connection.

        Otherwise, a later put could treat these keys as new and store duplicates.
        """
        if nodes is not self._nodes[self.store]:
            self.store.exists(names)  # We call `exists` only to refresh the client's lookup cache.

    def insert(self, names: list[Key], blocks: list[Any], config: ReplicateConfig) -> list[int]:
        """Puts the objects, and returns a status code for each. An existing key gets EXISTS.

        Raises KvstoreError.
        """
        return self._write(names, blocks, config, exclusive=True)

    def _write(
        self, names: list[Key], blocks: list[Any], config: ReplicateConfig, *, exclusive: bool
    ) -> list[int]:
        node = config.preferred_segment or next(iter(config.preferred_segments), "")
        writer = self._writer(config)
        if exclusive:
            result = put_for_upsert(writer, names, blocks, node)
        else:
            result = writer.put(names, blocks, chain=False, node=node)
        self.warnings.check("saved", result)
        with self._lock:
            self._missed.difference_update(names)
        found = _codes(result, _EXCLUSIVE_CODE_OF if exclusive else _CODE_OF)
        if config.with_hard_pin or config.with_soft_pin:
            stored = [names[i] for i in self._to_pin(names, result) if found[i] == codes.OK]
            gone, refused = self._pin(stored, config)
            with self._lock:
                # An object that seems gone may only be out of reach, so it still needs its pin.
                self._pending_pins -= set(stored) - set(gone)
            # EXISTS makes an upsert try again.
            failed = dict.fromkeys(gone, codes.EXISTS if exclusive else codes.NO_SPACE)
            failed |= dict.fromkeys(refused, codes.NO_SPACE)
            found = [failed.get(name, code) for name, code in zip(names, found, strict=True)]
        self._end_soft_pins(0 if codes.NO_SPACE in found else math.inf)
        return found

    def _writer(self, config: ReplicateConfig) -> kvstore.Store:
        """Returns the client that puts and pins with `config`. It knows which nodes have taken its
        puts, so its pins find the blocks even if no master has heard of them.
        """
        replicas, local = min(config.replica_num, REPLICAS_MAX), config.prefer_alloc_in_same_node
        with self._lock:
            if (replicas, local) not in self._writers:
                self._writers[replicas, local] = self._connection.connect(
                    self.store.spec, replicas=replicas, placement="local" if local else "age"
                )
            return self._writers[replicas, local]

    def _to_pin(self, names: list[Key], result: Statuses) -> list[int]:
        """Returns the indices of the objects that need a pin after a put.

        These are the new objects, plus any that an earlier put stored without managing to pin them.
        """
        with self._lock:
            for name, status in zip(names, result, strict=True):
                if status in (Status.OK, Status.OUTCOME_UNKNOWN):
                    self._pending_pins.add(name)
            return [
                i for i, status in enumerate(result) if status and names[i] in self._pending_pins
            ]

    def _pin(self, names: list[Key], config: ReplicateConfig) -> tuple[list[Key], list[Key]]:
        """Pins new objects, and returns those that lack their hard pin, as `pin_each` does."""
        if not config.with_hard_pin:
            if names:
                self.pin_softly(names, soft_pin_ns(config), config)
            return [], []
        writer = self._writer(config)
        gone, refused = self.pin_each(names, lambda some: writer.pin(some, keep=True), config)
        if gone or refused:
            self.warnings.say("pin", "a hard pin was refused, or its object was already gone")
        if refused:
            # The caller asked for pins that we cannot provide, so undo these puts.
            self.store.remove(refused)
        return gone, refused

    def pin_each(
        self, names: list[Key], pin: Callable[[list[Key]], int], config: ReplicateConfig
    ) -> tuple[list[Key], list[Key]]:
        """Pins the objects with `pin`, which returns a count. Raises KvstoreError.

        Returns the objects that were gone, and those that exist but were refused a pin.
        """
        gone: list[Key] = []
        # A full quota refuses the pins of objects that exist. A concurrent upsert can look the same
        # for a moment, so try four times.
        for _ in range(4):
            names = _failing(names, pin)
            missing = set(_failing(names, self._writer(config).touch))
            gone += missing
            names = [name for name in names if name not in missing]
        return gone, names

    def pin_softly(self, names: list[Key], ttl_ns: int, config: ReplicateConfig) -> int:
        """Gives the objects a soft pin, as far as the quota allows. Raises KvstoreError.

        Returns how many of them need no further attempt.
        """
        writer = self._writer(config)
        try:
            return writer._native.pin_for(writer._resolve(names)[0], ttl_ns, True)
        # A node older than release 0.5 does not support timed pins, so the client keeps the timer.
        except InvalidArgument:
            self._pin_until(names, time.monotonic() + ttl_ns / 1e9)
            return len(names)

    def _pin_until(self, names: list[Key], deadline: float) -> None:
        self.store.pin(names)
        with self._lease(names) as hit:
            lengths = hit.lengths + [0] * (len(names) - hit.blocks)
        with self._lock:
            for name, length in zip(names, lengths, strict=True):
                self._soft_pins.add(name, length, deadline)
        self._end_soft_pins(SOFT_PIN_FRACTION * self.store.usage().pool_bytes)

    def _end_soft_pins(self, bytes_max: float) -> None:
        with self._lock:
            ended = self._soft_pins.take_ended(time.monotonic(), bytes_max)
        for first in range(0, len(ended), BATCH_MAX):
            # `Store.unpin` could release a persistent pin by mistake, so call `unpin_own` instead.
            keys, _, _ = self.store._resolve(ended[first : first + BATCH_MAX])
            self.store._native.unpin_own(keys)

    # ---- get

    def exists(self, keys: Sequence[Key]) -> list[int]:
        """Returns 1 for each key that exists, and 0 for a missing key or an error."""
        # Turn error codes into 0, because callers would take any other value to mean "exists".
        return [max(code, 0) for code in self._held(names_of(keys))]

    def look_up(self, keys: Sequence[Key]) -> list[int]:
        """Checks which keys exist, and counts each missing key as a miss in the statistics.

        Misses must be counted here, because callers never read a key that they found missing. Hits
        are counted later, when the caller reads the objects.
        """
        names = names_of(keys)
        held = self._held(names)
        with self._lock:
            if len(self._missed) > BATCH_MAX:
                self._missed.clear()
            self._missed.difference_update(itertools.compress(names, held))
            new = {name for name, code in zip(names, held, strict=True) if code == 0} - self._missed
            self._missed |= new
        self._count_misses(list(new))
        return [max(code, 0) for code in held]

    def touch(self, keys: Sequence[Key]) -> None:
        """Marks the objects as used, in the background."""
        self._touches.add(names_of(keys))

    def prefetch(self, keys: Sequence[Key]) -> None:
        """Starts promoting the objects from SSD to DRAM.

        A failure is only logged, since gets work without a prefetch.
        """
        names = names_of(keys)
        self.batched(lambda part: [self.store.prefetch(names[part], wait=False)], 0, len(names))

    def _count_misses(self, names: list[Key]) -> None:
        for first in range(0, len(names), BATCH_MAX):
            some = names[first : first + BATCH_MAX]
            with contextlib.suppress(kvstore.StoreClosed):
                self.store.feedback.count_lookup(some, [False] * len(some), chain=False)

    def _get(self, names: list[Key], targets: list[Any]) -> kvstore.GetResult:
        """Reads the objects, and records the results in the hit statistics."""
        keys = kvstore.Keys(text_keys(self.store.spec, names))
        result = self.store.get(keys, targets)
        statuses = result.codes.tobytes()
        self.store._native.count_lookup(keys.array, statuses, chain=False, were_read=True)
        return result

    def _lease(self, names: list[Key]) -> kvstore.Hit:
        """Leases the objects in order, and stops at the first missing one."""
        store = self.store
        # Unlike `match_prefix`, this call does not affect the hit statistics.
        leases = store._native.lookup(store._resolve(names)[0], 0, True)
        return kvstore.Hit(store.spec, leases, store._timeout_ns(None))

    def _deadline(self) -> float:
        return time.monotonic() + self._connection.options.timeout_s

    def _lease_when_room(self, names: list[Key], deadline: float) -> kvstore.Hit:
        """Does a `_lease`, but waits until `deadline` if the first object exists and is not leased.

        An object on SSD needs room in DRAM, which other reads may hold for the moment.
        """
        while not (hit := self._lease(names)).blocks:
            if time.monotonic() >= deadline:
                self.warnings.say("room", "an object could not be brought into DRAM in time")
                break
            if not self.store.touch(names[:1]):
                break
            hit.close()
            time.sleep(ROOM_PAUSE_S)
        return hit

    def _held(self, names: list[Key]) -> list[int]:
        def ask(part: slice) -> list[int]:
            held: list[int] = self.store.exists_async(names[part]).wait().view(np.uint8).tolist()
            self.warnings.answered()
            return held

        return self.batched(ask, 0, len(names))

    def get_into(self, keys: Sequence[Key], targets: list[Any]) -> list[int]:
        """Reads each object into its target, and returns its size or a negative error code.

        `targets` has one entry per key, in any form that `Store.get` takes.
        """
        names = names_of(keys)

        def get_part(part: slice) -> list[int]:
            result = self._get(names[part], targets[part])
            sizes: list[int] = result.nbytes.tolist()
            if not any(result.codes.tobytes()):
                return sizes
            self.warnings.check("loaded", result)
            return [code or size for code, size in zip(_codes(result), sizes, strict=True)]

        found = self.batched(get_part, 0, len(names))
        # A missing key must return NOT_FOUND, even if the caller's buffer was invalid.
        if codes.INVALID in found:
            refused = [i for i, code in enumerate(found) if code == codes.INVALID]
            for i, held in zip(refused, self._held([names[i] for i in refused]), strict=True):
                found[i] = codes.NOT_FOUND if held == 0 else found[i]
        return found

    def get(self, keys: Sequence[Key]) -> list[BufferHandle | int]:
        """Returns each object in a newly allocated buffer, or an error code in its place."""
        names = names_of(keys)
        if len(names) == 1 and (guessed := self._get_guessing(names)) is not None:
            return [guessed]
        held = [1] if len(names) == 1 else self._held(names)
        found: list[BufferHandle | int] = [code if code < 0 else codes.NOT_FOUND for code in held]
        left = [i for i, code in enumerate(held) if code == 1]
        self._count_misses([name for name, code in zip(names, held, strict=True) if code == 0])
        deadline = self._deadline()
        try:
            # Each read stops at the first missing key, so skip that key and read the rest.
            while left:
                run = self._read_run([names[i] for i in left[:BATCH_MAX]], deadline)
                for i, value in zip(left, run, strict=False):
                    found[i] = value
                left = left[max(len(run), 1) :]
        except KvstoreError as error:
            for i in left:
                found[i] = self._code_of(error)
        return found

    def _get_guessing(self, names: list[Key]) -> BufferHandle | int | None:
        """Reads one object by guessing its size, which saves two round trips.

        Returns None if the guess was too small.
        """
        value = BufferHandle(self._guess_bytes)
        try:
            result = self._get(names, [value])
        except InvalidArgument:
            return None
        except KvstoreError as error:
            return self._code_of(error)
        self.warnings.check("loaded", result)
        del value[int(result.nbytes[0]) :]
        return _codes(result)[0] or value

    def _read_run(self, names: list[Key], deadline: float) -> list[BufferHandle | int]:
        if not (count := self._match(names).blocks):
            return []
        with self._lease_when_room(names[:count], deadline) as hit:
            values = [BufferHandle(length) for length in hit.lengths]
            result = hit.read(values)
        for value, size in zip(values, result.nbytes.tolist(), strict=True):
            # The data can be shorter than expected if the read fell back to another replica.
            del value[size:]
        if values and len(values[-1]) <= GUESS_BYTES_MAX:
            self._guess_bytes = max(self._guess_bytes, len(values[-1]))
        self.warnings.check("loaded", result)
        return [code or value for code, value in zip(_codes(result), values, strict=True)]

    def _match(self, names: list[Key]) -> kvstore.Match:
        match = self.store.match_prefix(names)
        if not match.answered:
            raise NodeUnavailable(self.store.transport_reason)
        return match

    def size(self, key: Key) -> int:
        """Returns the object's size in bytes, or a negative error code."""
        names = names_of([key])
        if (held := self._held(names)[0]) != 1:
            return held or codes.NOT_FOUND
        try:
            with self._lease_when_room(names, self._deadline()) as hit:
                return hit.lengths[0] if hit.blocks else codes.NOT_FOUND
        except KvstoreError as error:
            return self._code_of(error)

    def replicas(self, keys: Sequence[Key]) -> list[list[ReplicaDescriptor]]:
        """Returns each object's replicas, or an empty list if the object is not found."""
        deadline = self._deadline()
        return [self._replicas_of(key, deadline) for key in keys]

    def _replicas_of(self, key: Key, deadline: float) -> list[ReplicaDescriptor]:
        names = names_of([key])
        try:
            if not (match := self._match(names)).blocks:
                return []
            with self._lease_when_room(names, deadline) as hit:
                places = [Descriptor(size, node) for size in hit.lengths for node in match.by_node]
        except KvstoreError as error:
            self._code_of(error)
            return []
        return [ReplicaDescriptor(place, bool(match.on_disk)) for place in places]

    def answers(self) -> bool:
        """Returns whether the store is reachable right now."""
        return self._held(["health"])[0] >= 0

    # ---- remove

    def remove(self, keys: Sequence[Key]) -> list[int]:
        names = names_of(keys)

        def remove_part(part: slice) -> list[int]:
            held = self.store.exists_async(names[part]).wait()
            left = {name for name, there in zip(names[part], held, strict=True) if there}
            # The master may still list objects that are gone, so check with the nodes themselves.
            if left and self.store.touch(list(left)) < len(left):
                left = {name for name in left if self.store.touch([name])}
            self._remove(names[part])
            # The master's index lags behind the nodes, so wait until it has dropped all these keys.
            self._wait_until_unlisted(names[part])
            found = []
            # If a key is listed twice, only its first occurrence returns OK.
            for name in names[part]:
                found.append(codes.OK if name in left else codes.NOT_FOUND)
                left.discard(name)
            return found

        return self.batched(remove_part, 0, len(names))

    def _remove(self, names: list[Key]) -> None:
        if not names:
            return
        try:
            self.remove_everywhere(names, self._nodes[self.store])
        except NodeUnavailable:
            with self._lock:
                self._pending_removals.update(names)
            raise

    def remove_everywhere(self, names: list[Key], nodes: Nodes) -> Removed:
        """Removes the objects from every node, and returns the result of `Nodes.remove`.

        The master's index may still list the objects afterwards. Raises KvstoreError.
        """
        removed = nodes.remove(nodes.keys(names))
        with self._lock:
            self._pending_removals.difference_update(names)
            # Cancel the pin timers. A leftover timer could unpin a future object with the same key.
            self._soft_pins.forget(names)
        return removed

    def _wait_until_unlisted(self, names: list[Key]) -> None:
        """Waits until the master's index no longer lists the removed objects.

        Mooncake's callers expect a removal to be visible as soon as the call returns.
        """
        deadline = time.monotonic() + REPORT_S
        while names and self.store.exists(names).any() and time.monotonic() < deadline:
            # If a node has one of the removed keys, someone has stored it again. Stop waiting.
            if self.store.touch(names):
                return
            time.sleep(0.002)

    def remove_matching(self, pattern: re.Pattern[str] | None) -> int:
        """Removes the objects whose keys match `pattern`, or all objects if it is None.

        Returns the number of objects removed, or a negative error code.
        """
        try:
            # A node may leave or return while the objects are listed, so ask before and after.
            away = nodes_away(self.store, self._connection) if pattern else set()
            names = {each.text for each in self.store.list() if each.text}
            if pattern is None:
                self.store.clear()
                with self._lock:
                    self._soft_pins = SoftPins()
                self._wait_until_unlisted(list(names)[:BATCH_MAX])
                return len(names)
            away |= nodes_away(self.store, self._connection)
        except KvstoreError as error:
            return self._code_of(error)
        found = self.remove([name for name in names if pattern.search(_text(name))])
        failed = [code for code in found if code not in (codes.OK, codes.NOT_FOUND)]
        if away:
            why = f"objects that match may return with {', '.join(sorted(away))}; call again then"
            self.warnings.say("regex", why)
            return codes.UNAVAILABLE
        return failed[0] if failed else found.count(codes.OK)


def _failing(names: list[Key], call: Callable[[list[Key]], int]) -> list[Key]:
    """Returns the objects on which `call` fails. The nodes give only a count, so this bisects."""
    if not names or (count := call(names)) == len(names):
        return []
    if count == 0:
        return names
    half = len(names) // 2
    return _failing(names[:half], call) + _failing(names[half:], call)


def _codes(result: Statuses, code_of: list[int] = _CODE_OF) -> list[int]:
    # A plain loop is faster than numpy here, because the CPU caches are cold after a transfer.
    return [code_of[status] for status in result.codes.tobytes()]


def _text(name: Key) -> str:
    """Converts a stored key into the text that `remove_by_regex` searches.

    A very long key is stored with a hash in place of its middle. Strip that hash, so that a pattern
    cannot match it by accident.
    """
    return _DIGEST.sub("\0", name if isinstance(name, str) else name.decode(errors="replace"))
