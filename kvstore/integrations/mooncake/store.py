"""Implements Mooncake's client class.

This module checks and converts the arguments, while objects.py and upserts.py call the store. Any
thread may use the client.
"""

from __future__ import annotations

import itertools
import os
import re
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final

import kvstore.integrations.mooncake.tensors as tensors
from kvstore.errors import InvalidArgument, KvstoreError
from kvstore.integrations.mooncake.buffers import Buffers
from kvstore.integrations.mooncake.objects import Key, Objects, log
from kvstore.integrations.mooncake.ranges import Ranges, Rows
from kvstore.integrations.mooncake.upserts import Upserts
from kvstore.integrations.mooncake.values import (
    INVALID,
    OK,
    TRANSFER_FAILED,
    UNAVAILABLE,
    BufferHandle,
    ExistOptions,
    ReplicaDescriptor,
    ReplicateConfig,
)
from kvstore.integrations.options import AdapterOptions

_DEFAULT: Final = ReplicateConfig()
_HEALTHY, _NOT_SET_UP, _UNREACHABLE = 0, 1, 2
# `_Write` is the type of the put and upsert functions, which take (keys, values, config).
# A write function returns INVALID for every key if its `values` argument is None.
_Write = Callable[[Sequence[Key], list[Any] | None, ReplicateConfig | None], list[int]]


class MooncakeDistributedStore:
    """A Mooncake-compatible client.

    Before `setup` and after `close`, puts, gets and removals fail with the code -600.
    """

    def __init__(self) -> None:
        self._hostname = ""
        self._buffers = Buffers()
        self._objects: Objects | None = None
        self._ranges: Ranges | None = None
        self._upserts: Upserts | None = None

    if not TYPE_CHECKING:

        def __getattr__(self, name):
            raise AttributeError(
                f"kvstore's MooncakeDistributedStore has no {name!r}. It has put, upsert, get, "
                "exists and remove, also of whole tensors, but no shards of tensors, tasks or "
                "segments; see docs/mooncake.md"
            )

    def setup(
        self,
        local_hostname: str | Mapping[str, Any] = "",
        metadata_server: str = "",
        global_segment_size: int | str = 0,
        local_buffer_size: int = 0,
        protocol: str = "tcp",
        rdma_devices: str = "",
        master_server_addr: str = "",
        engine: object = None,
        enable_ssd_offload: bool = False,
        ssd_offload_path: str = "",
        tenant_id: str = "default",
        enable_client_http_server: bool = False,
        client_http_port: int = 9300,
        enable_embedded_master: bool = False,
        *,
        config: Mapping[str, Any] | None = None,
    ) -> int:
        """Connects to the kvstore master or node at `master_server_addr`.

        The server does not have to be running yet. The arguments may also be passed as a single
        dict.
        """
        if isinstance(local_hostname, Mapping):
            config, local_hostname = local_hostname, ""
        if config is not None:
            local_hostname = config.get("local_hostname", "")
            global_segment_size = config.get("global_segment_size", 0)
            master_server_addr = config.get("master_server_addr", "")
            enable_ssd_offload = str(config.get("enable_ssd_offload")).lower() in ("true", "1")
            tenant_id = config.get("tenant_id", "default")
        try:
            if self._objects is not None:
                raise InvalidArgument("this client is set up already; close it first")
            if not local_hostname or not master_server_addr:
                raise InvalidArgument(
                    "give local_hostname and master_server_addr; no master is embedded"
                )
            given = {"address": master_server_addr, **_options_of_environment()}
            if tenant_id not in ("", "default"):
                given["tenant"] = tenant_id
            connection = AdapterOptions(given, "Mooncake's setup").connection()
            self._objects = Objects(connection)
        except KvstoreError as error:
            log.error("kvstore at %s: setup failed: %s", master_server_addr or "no address", error)
            return INVALID if isinstance(error, InvalidArgument) else UNAVAILABLE
        self._hostname, self._ranges = str(local_hostname), Ranges(self._objects, self._buffers)
        self._upserts = Upserts(self._objects, connection)
        if str(global_segment_size) != "0" or enable_ssd_offload:
            self._objects.warnings.say(
                "segment",
                "global_segment_size and enable_ssd_offload have no effect, since a client stores "
                "nothing; `kvstore node --dram ... --ssd ...` does",
            )
        return OK

    def setup_dummy(self, mem_pool_size: int, local_buffer_size: int, server_address: str) -> int:
        """Connects to `server_address`, just as `setup` does.

        In Mooncake, a "dummy" client contributes no storage. That is true of every kvstore client.
        """
        return self.setup("localhost", master_server_addr=server_address)

    def close(self) -> int:
        objects, self._objects, self._ranges = self._objects, None, None
        self._upserts, self._buffers = None, Buffers()
        if objects is not None:
            objects.close()
        return OK

    def health_check(self) -> int:
        if self._objects is None:
            return _NOT_SET_UP
        return _HEALTHY if self._objects.answers() else _UNREACHABLE

    def get_hostname(self) -> str:
        return self._hostname

    def register_buffer(self, buffer_ptr: int, size: int) -> int:
        return self._buffers.register(int(buffer_ptr), int(size)) if self._objects else INVALID

    def unregister_buffer(self, buffer_ptr: int) -> int:
        return self._buffers.unregister(int(buffer_ptr))

    def _buffer_lists(self, count: int, addresses: Rows, sizes: Rows) -> list[Any] | None:
        """Converts raw addresses and sizes into one list of buffers per object.

        `count` is the number of objects. Returns None if either input has a different length.
        """
        if not count == len(addresses) == len(sizes):
            return None
        rows = zip(addresses, sizes, strict=True)
        return [self._buffers.pieces(*row) if len(row[0]) == len(row[1]) else [] for row in rows]

    def _single_buffers(self, count: int, addresses: Sequence[int], sizes: Sequence[int]) -> Any:
        fits = count == len(addresses) == len(sizes)
        return self._buffers.pieces(addresses, sizes) if fits else None

    # ---- put

    def _put(
        self, keys: Sequence[Key], blocks: list[Any] | None, config: ReplicateConfig | None
    ) -> list[int]:
        if self._objects is None or blocks is None:
            return [INVALID] * len(keys)
        return self._objects.put(keys, blocks, config or _DEFAULT)

    def put(self, key: Key, value: Any, config: ReplicateConfig | None = None) -> int:
        return self._put([key], [memoryview(value)], config)[0]

    def put_parts(self, key: Key, *parts: Any, config: ReplicateConfig | None = None) -> int:
        return _write_parts(self._put, key, parts, config)

    def put_batch(
        self, keys: Sequence[Key], values: Sequence[Any], config: ReplicateConfig | None = None
    ) -> int:
        return _write_batch(self._put, keys, values, config)

    def put_from(
        self, key: Key, buffer_ptr: int, size: int, config: ReplicateConfig | None = None
    ) -> int:
        return self.batch_put_from([key], [buffer_ptr], [size], config)[0] if size else OK

    def put_from_with_metadata(
        self,
        key: Key,
        buffer_ptr: int,
        metadata_buffer_ptr: int,
        size: int,
        metadata_size: int,
        config: ReplicateConfig | None = None,
    ) -> int:
        pieces = self._buffers.pieces([metadata_buffer_ptr, buffer_ptr], [metadata_size, size])
        return self._put([key], [pieces], config)[0] if size else OK

    def batch_put_from(
        self,
        keys: Sequence[Key],
        buffer_ptrs: Sequence[int],
        sizes: Sequence[int],
        config: ReplicateConfig | None = None,
    ) -> list[int]:
        return self._put(keys, self._single_buffers(len(keys), buffer_ptrs, sizes), config)

    def batch_put_from_multi_buffers(
        self,
        keys: Sequence[Key],
        all_buffer_ptrs: Rows,
        all_sizes: Rows,
        config: ReplicateConfig | None = None,
    ) -> list[int]:
        return self._put(keys, self._buffer_lists(len(keys), all_buffer_ptrs, all_sizes), config)

    def batch_put_session_start(
        self, keys: Sequence[Key], sizes: Sequence[int], config: ReplicateConfig | None = None
    ) -> list[int]:
        if self._ranges is None:
            return [INVALID] * len(keys)
        return self._ranges.start_puts(keys, sizes, config or _DEFAULT)

    def batch_put_from_multi_buffer_ranges(
        self, keys: Sequence[Key], all_buffer_ptrs: Rows, all_sizes: Rows, all_dst_offsets: Rows
    ) -> list[int]:
        if self._ranges is None:
            return [INVALID] * len(keys)
        return self._ranges.write(keys, all_buffer_ptrs, all_sizes, all_dst_offsets)

    def batch_put_session_end(self, keys: Sequence[Key]) -> list[int]:
        return self._ranges.end_puts(keys) if self._ranges else [INVALID] * len(keys)

    def batch_put_session_revoke(self, keys: Sequence[Key]) -> list[int]:
        return self._ranges.revoke_puts(keys) if self._ranges else [INVALID] * len(keys)

    # ---- upsert

    def _upsert(
        self, keys: Sequence[Key], blocks: list[Any] | None, config: ReplicateConfig | None
    ) -> list[int]:
        if self._upserts is None or blocks is None:
            return [INVALID] * len(keys)
        return self._upserts.upsert(keys, blocks, config or _DEFAULT)

    def upsert(self, key: Key, value: Any, config: ReplicateConfig | None = None) -> int:
        return self._upsert([key], [memoryview(value)], config)[0]

    def upsert_parts(self, key: Key, *parts: Any, config: ReplicateConfig | None = None) -> int:
        return _write_parts(self._upsert, key, parts, config)

    def upsert_batch(
        self, keys: Sequence[Key], values: Sequence[Any], config: ReplicateConfig | None = None
    ) -> int:
        return _write_batch(self._upsert, keys, values, config)

    def upsert_from(
        self, key: Key, buffer_ptr: int, size: int, config: ReplicateConfig | None = None
    ) -> int:
        return self.batch_upsert_from([key], [buffer_ptr], [size], config)[0] if size else OK

    def batch_upsert_from(
        self,
        keys: Sequence[Key],
        buffer_ptrs: Sequence[int],
        sizes: Sequence[int],
        config: ReplicateConfig | None = None,
    ) -> list[int]:
        return self._upsert(keys, self._single_buffers(len(keys), buffer_ptrs, sizes), config)

    # ---- get

    def is_exist(self, key: Key, options: ExistOptions | None = None) -> int:
        return self.batch_is_exist([key], options)[0]

    def batch_is_exist(self, keys: Sequence[Key], options: ExistOptions | None = None) -> list[int]:
        if (objects := self._objects) is None:
            return [0] * len(keys)
        held = objects.look_up(keys)
        found = list(itertools.compress(keys, held))
        objects.touch(found)
        if options is not None and options.prefetch_to_memory:
            objects.prefetch(found)
        return held

    def probe_key(self, key: Key) -> int:
        return self.batch_probe_key([key])[0]

    def batch_probe_key(
        self, keys: Sequence[Key], policy: str = "none", candidate_size: int = 1
    ) -> list[int]:
        """Checks which keys exist, without counting that as a use.

        With "LastHitOnly", each `candidate_size` consecutive keys form a candidate. The last
        candidate whose keys all exist does count as used.
        """
        if policy not in ("none", "LastHitOnly"):
            raise ValueError(f'the policy is {policy!r}; give "none" or "LastHitOnly"')
        if policy == "LastHitOnly" and (candidate_size < 1 or len(keys) % candidate_size):
            return [INVALID] * len(keys)
        if (objects := self._objects) is None:
            return [0] * len(keys)
        held = objects.look_up(keys)
        if policy == "LastHitOnly":
            for end in range(len(keys), 0, -candidate_size):
                if all(held[end - candidate_size : end]):
                    objects.touch(keys[end - candidate_size : end])
                    break
        return held

    def get_size(self, key: Key) -> int:
        return self._objects.size(key) if self._objects else INVALID

    def get(self, key: Key) -> bytes:
        return bytes(self.get_buffer(key) or b"")

    def get_batch(self, keys: Sequence[Key]) -> list[bytes]:
        return [bytes(value or b"") for value in self.batch_get_buffer(keys)]

    def get_buffer(self, key: Key) -> BufferHandle | None:
        return self.batch_get_buffer([key])[0]

    def batch_get_buffer(self, keys: Sequence[Key]) -> list[BufferHandle | None]:
        if self._objects is None:
            return [None] * len(keys)
        return [None if isinstance(value, int) else value for value in self._objects.get(keys)]

    def _get_into(self, keys: Sequence[Key], targets: list[Any] | None) -> list[int]:
        if self._objects is None or targets is None:
            return [INVALID] * len(keys)
        return self._objects.get_into(keys, targets)

    def get_into(self, key: Key, buffer_ptr: int, size: int) -> int:
        return self.batch_get_into([key], [buffer_ptr], [size])[0]

    def batch_get_into(
        self, keys: Sequence[Key], buffer_ptrs: Sequence[int], sizes: Sequence[int]
    ) -> list[int]:
        return self._get_into(keys, self._single_buffers(len(keys), buffer_ptrs, sizes))

    def batch_get_into_multi_buffers(
        self,
        keys: Sequence[Key],
        all_buffer_ptrs: Rows,
        all_sizes: Rows,
        prefer_alloc_in_same_node: bool = False,
    ) -> list[int]:
        found = self._get_into(keys, self._buffer_lists(len(keys), all_buffer_ptrs, all_sizes))
        # Reject an object that is smaller than its buffers, since it has a different KV shape.
        for i, (count, sizes) in enumerate(zip(found, all_sizes, strict=False)):
            if self._objects and 0 <= count < sum(sizes):
                self._objects.warnings.say("short", f"{keys[i]!r} does not fill its buffers")
                found[i] = TRANSFER_FAILED
        return found

    def get_into_ranges(
        self,
        buffer_ptrs: Sequence[int],
        all_keys: Sequence[Sequence[Key]],
        all_dst_offsets: Sequence[Rows],
        all_src_offsets: Sequence[Rows],
        all_sizes: Sequence[Rows],
    ) -> list[list[list[int]]]:
        if self._ranges is None:
            return [[[INVALID]] for _ in buffer_ptrs]
        tables = all_dst_offsets, all_src_offsets, all_sizes
        return self._ranges.gather(buffer_ptrs, all_keys, *tables)

    def batch_get_session_start(self, keys: Sequence[Key]) -> list[int]:
        return self._ranges.start_gets(keys) if self._ranges else [INVALID] * len(keys)

    def batch_get_into_multi_buffer_ranges(
        self, keys: Sequence[Key], all_buffer_ptrs: Rows, all_sizes: Rows, all_src_offsets: Rows
    ) -> list[int]:
        if self._ranges is None:
            return [INVALID] * len(keys)
        return self._ranges.read(keys, all_buffer_ptrs, all_sizes, all_src_offsets)

    def batch_get_session_end(self, keys: Sequence[Key]) -> int:
        return self._ranges.end_gets(keys) if self._ranges else INVALID

    def get_replica_desc(self, key: Key) -> list[ReplicaDescriptor]:
        return self._objects.replicas([key])[0] if self._objects else []

    def batch_get_replica_desc(self, keys: Sequence[Key]) -> dict[Key, list[ReplicaDescriptor]]:
        if self._objects is None:
            return {}
        pairs = zip(keys, self._objects.replicas(keys), strict=True)
        return {key: found for key, found in pairs if found}

    # ---- tensors

    def _or_none(self, convert: Callable[..., Any], *arguments: Any) -> Any:
        """Returns `convert(*arguments)`. On InvalidArgument, logs a warning and returns None.

        This matches Mooncake, which raises no exception for an invalid tensor.
        """
        try:
            return convert(*arguments)
        except InvalidArgument as error:
            if self._objects is not None:
                self._objects.warnings.say("tensor", str(error))
            return None

    def _host_memory(self, address: int, size: int) -> Any:
        if self._buffers.on_gpu(int(address)):
            raise InvalidArgument("the zero-copy calls for tensors take no GPU memory")
        return tensors.memory_at(int(address), int(size))

    def _write_tensors(
        self,
        write: _Write,
        keys: Sequence[Key],
        values: Sequence[Any],
        config: ReplicateConfig | None,
    ) -> list[int]:
        if len(keys) != len(values):
            return [INVALID] * len(keys)
        # Replace an invalid tensor with an empty value, so that the other tensors are still stored.
        return write(
            keys, [self._or_none(tensors.pieces_of, each) or [] for each in values], config
        )

    def _tensor_buffers(self, count: int, addresses: Sequence[int], sizes: Sequence[int]) -> Any:
        """Returns the buffers for a put if they all hold serialized tensors, and None otherwise."""

        def checked() -> Any:
            for address, size in zip(addresses, sizes, strict=False):
                tensors.layout_of(self._host_memory(address, size))
            return self._single_buffers(count, addresses, sizes)

        return self._or_none(checked)

    def put_tensor(self, key: Key, tensor: Any) -> int:
        return self.pub_tensor(key, tensor)

    def pub_tensor(self, key: Key, tensor: Any, config: ReplicateConfig | None = None) -> int:
        return self.batch_pub_tensor([key], [tensor], config)[0]

    def batch_put_tensor(self, keys: Sequence[Key], tensors_list: Sequence[Any]) -> list[int]:
        return self.batch_pub_tensor(keys, tensors_list)

    def batch_pub_tensor(
        self,
        keys: Sequence[Key],
        tensors_list: Sequence[Any],
        config: ReplicateConfig | None = None,
    ) -> list[int]:
        return self._write_tensors(self._put, keys, tensors_list, config)

    def put_tensor_from(self, key: Key, buffer_ptr: int, size: int) -> int:
        return self.batch_put_tensor_from([key], [buffer_ptr], [size])[0]

    def batch_put_tensor_from(
        self, keys: Sequence[Key], buffer_ptrs: Sequence[int], sizes: Sequence[int]
    ) -> list[int]:
        return self._put(keys, self._tensor_buffers(len(keys), buffer_ptrs, sizes), None)

    def upsert_tensor(self, key: Key, tensor: Any) -> int:
        return self.upsert_pub_tensor(key, tensor)

    def upsert_pub_tensor(
        self, key: Key, tensor: Any, config: ReplicateConfig | None = None
    ) -> int:
        return self.batch_upsert_pub_tensor([key], [tensor], config)[0]

    def batch_upsert_tensor(self, keys: Sequence[Key], tensors_list: Sequence[Any]) -> list[int]:
        return self.batch_upsert_pub_tensor(keys, tensors_list)

    def batch_upsert_pub_tensor(
        self,
        keys: Sequence[Key],
        tensors_list: Sequence[Any],
        config: ReplicateConfig | None = None,
    ) -> list[int]:
        return self._write_tensors(self._upsert, keys, tensors_list, config)

    def upsert_tensor_from(self, key: Key, buffer_ptr: int, size: int) -> int:
        return self.batch_upsert_tensor_from([key], [buffer_ptr], [size])[0]

    def batch_upsert_tensor_from(
        self, keys: Sequence[Key], buffer_ptrs: Sequence[int], sizes: Sequence[int]
    ) -> list[int]:
        return self._upsert(keys, self._tensor_buffers(len(keys), buffer_ptrs, sizes), None)

    def get_tensor(self, key: Key) -> Any:
        return self.batch_get_tensor([key])[0]

    def batch_get_tensor(self, keys: Sequence[Key]) -> list[Any]:
        values = self.batch_get_buffer(keys)
        return [value and self._or_none(tensors.tensor_in, value) for value in values]

    def get_tensor_into(self, key: Key, buffer_ptr: int, size: int) -> Any:
        found = self.batch_get_tensor_into([key], [buffer_ptr], [size])[0]
        return None if isinstance(found, int) else found

    def batch_get_tensor_into(
        self, keys: Sequence[Key], buffer_ptrs: Sequence[int], sizes: Sequence[int]
    ) -> list[Any]:
        """Reads each tensor into its buffer, and returns tensors that share the buffers' memory.

        If the arguments are invalid, the result is an error code for each key.
        """
        pairs = zip(buffer_ptrs, sizes, strict=False)
        memories = [self._or_none(self._host_memory, *pair) for pair in pairs]
        if (
            self._objects is None
            or any(each is None for each in memories)
            or not len(keys) == len(buffer_ptrs) == len(sizes)
        ):
            return [INVALID] * len(keys)
        return [
            self._or_none(tensors.tensor_in, memory[:count]) if count > 0 else None
            for memory, count in zip(
                memories, self.batch_get_into(keys, buffer_ptrs, sizes), strict=True
            )
        ]

    # ---- remove
    # `force` is ignored, because kvstore can safely remove an object that is being read.

    def remove(self, key: Key, force: bool = False) -> int:
        return self.batch_remove([key])[0]

    def batch_remove(self, keys: Sequence[Key], force: bool = False) -> list[int]:
        return self._objects.remove(keys) if self._objects else [INVALID] * len(keys)

    def remove_by_regex(self, regex_pattern: str, force: bool = False) -> int:
        try:
            pattern = re.compile(regex_pattern)
        except re.error as error:
            log.warning("kvstore: %r is not a valid regular expression: %s", regex_pattern, error)
            return INVALID
        return self._objects.remove_matching(pattern) if self._objects else INVALID

    def remove_all(self, force: bool = False) -> int:
        return self._objects.remove_matching(None) if self._objects else INVALID


def _write_parts(
    write: _Write, key: Key, parts: Sequence[Any], config: ReplicateConfig | None
) -> int:
    views = [view for part in parts if (view := memoryview(part)).nbytes]
    # If every buffer in `parts` is empty, the call succeeds and stores nothing, as in Mooncake.
    return write([key], [views], config)[0] if views else OK


def _write_batch(
    write: _Write, keys: Sequence[Key], values: Sequence[Any], config: ReplicateConfig | None
) -> int:
    views = [memoryview(value) for value in values]
    if len(keys) != len(views) or not all(view.nbytes for view in views):
        return INVALID
    return next(filter(None, write(keys, views, config)), OK)


def _options_of_environment() -> dict[str, Any]:
    """Reads the transport and timeout from the environment, since `setup` has no such arguments.

    Raises InvalidArgument.
    """
    options: dict[str, Any] = {"transport": os.environ.get("KVSTORE_MOONCAKE_TRANSPORT", "auto")}
    if seconds := os.environ.get("KVSTORE_MOONCAKE_TIMEOUT_S"):
        try:
            options["timeout_s"] = float(seconds)
        except ValueError:
            raise InvalidArgument(
                f"KVSTORE_MOONCAKE_TIMEOUT_S is {seconds!r}; give a number"
            ) from None
    return options
