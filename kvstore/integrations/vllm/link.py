"""Opens the store for the connector's scheduler, and logs the state of that connection.

1. At startup, the scheduler fingerprints the weights and starts a private node if needed.
2. In the first step, the workers describe their KV groups.
3. The scheduler derives the namespace, opens the store, and sends the workers a `Setup`.

Only the workers know the layers and their memory, and only the scheduler knows the weights. The
scheduler combines both, and all processes use the resulting namespace.
"""

from __future__ import annotations

import functools
import secrets
import shlex
import socket
from collections import Counter
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

from vllm.logger import init_logger

import kvstore
from kvstore.config import StoreOptions, size_text
from kvstore.errors import InvalidArgument, KvstoreError
from kvstore.integrations.capacity import (
    PRIVATE_BYTES_MIN,
    Capacities,
    advised_size,
    private_bytes,
    read_rooms,
)
from kvstore.integrations.connection import Throttle
from kvstore.integrations.private_node import PrivateNode
from kvstore.integrations.splits import HeldGroup, Splits, groups_of_split
from kvstore.integrations.vllm import internals
from kvstore.integrations.vllm.blocks import storage_summary
from kvstore.integrations.vllm.identity.keys import media_are_counted, weights_of, with_variables
from kvstore.integrations.vllm.options import Options
from kvstore.integrations.vllm.plan import Setup, WorkerGroups
from kvstore.integrations.weights import model_name

_log = init_logger("vllm.kvstore")  # vLLM only shows the output of loggers under "vllm".
# The scheduler waits at most this many steps for the workers to report their KV groups.
# The workers normally need only one engine step per pipeline stage to report their KV groups.
_DESCRIBE_STEPS_MAX: Final = 1000


class Link:
    """Owns the scheduler's connection to the store.

    The connection opens once all workers have described their KV groups. Only the scheduler's
    thread may use this class.
    """

    def __init__(self, vllm_config: Any, kv_cache_config: Any, options: Options) -> None:
        self._config, self._options = vllm_config, options
        self._storage_summary, self._num_pages = (
            storage_summary(vllm_config, kv_cache_config),
            kv_cache_config.num_blocks,
        )
        parallel = vllm_config.parallel_config
        self._ranks, self._stages = parallel.tensor_parallel_size, parallel.pipeline_parallel_size
        self.num_workers: int = self._ranks * self._stages
        self._weights = weights_of(vllm_config, options.weights, options.draft)
        self._memory = memory = self._private_memory(kv_cache_config)
        self._node = PrivateNode(memory) if memory else None
        # Contact the store at startup, so that a bad address or auth token is noticed early.
        self._store_bytes = (
            memory.dram_bytes + memory.ssd_bytes * len(memory.ssd_folders)
            if memory
            else options.connection.store_bytes()
        )
        self.node = options.node  # Saves try this node first.
        self.reads: bool = vllm_config.kv_transfer_config.is_kv_consumer
        self.writes: bool = vllm_config.kv_transfer_config.is_kv_producer
        self.unsafe = ""  # If hits could change this engine's answers, this field says why.
        self.engine = secrets.token_hex(8)
        self._steps_waited = 0
        self._workers: dict[tuple[int, int], WorkerGroups] = {}
        self._setup: Setup | None = None
        self._warnings = Throttle()
        self._node_checks = Throttle(1.0)
        self._answers = True
        self._described: kvstore.Store | None = None
        self.store: kvstore.Store | None = None
        # `groups` has one (vLLM block table index, group) pair for each KV cache group.
        self.groups: list[tuple[int, kvstore.KVGroup]] = []
        # These store clients look up KV that was saved with other pipeline-parallel layouts.
        self.others: list[kvstore.Store] = []
        # `splits` finds cached prefixes across engines with different pipeline-parallel layouts.
        self.splits: Splits | None = None

    def _private_memory(self, kv_cache_config: Any) -> StoreOptions | None:
        memory = self._options.private
        if memory is None or not self._options.sizes_private:
            return memory
        # Sleep mode moves the weights into host memory, so keep the store's DRAM pool small.
        if self._config.model_config.enable_sleep_mode:
            return replace(memory, dram=PRIVATE_BYTES_MIN)
        share = self._config.cache_config.gpu_memory_utilization or 1
        cache_bytes = internals.cache_bytes(self._config, kv_cache_config)
        rooms = read_rooms(huge_pages=memory.huge_pages == "on")
        return replace(memory, dram=private_bytes(cache_bytes, self.num_workers, rooms, share))

    @property
    def opened(self) -> kvstore.Store:
        """Returns the store. REQUIRES: it is open."""
        assert self.store is not None
        return self.store

    @functools.cached_property
    def group_keys(self) -> kvstore.GroupKeys:
        """Returns how the KV groups derive their keys. REQUIRES: the store is open."""
        return kvstore.GroupKeys(self.opened.spec)

    @property
    def has_state(self) -> bool:
        """Returns whether the model has recurrent layers."""
        return any(group.kind == "state" for _, group in self.groups)

    @property
    def ready(self) -> bool:
        """Returns whether the store is open and its `Setup` has been sent to the workers."""
        return self.store is not None and self._setup is None

    def on_report(self, workers: list[WorkerGroups]) -> None:
        """Records how each worker lays out its KV. Opens the store once all workers have reported.

        Raises InvalidArgument or NodeRefused.
        """
        self._workers |= {(worker.stage, worker.rank): worker for worker in workers}
        if self.store is not None or len(self._workers) < self.num_workers:
            return
        first_groups, own = [], list[HeldGroup]()
        for stage in range(self._stages):
            first_groups.append(len(own))
            own += self._workers[stage, 0].groups
        self.groups = [(held.table, held.group) for held in own]
        self._check_workers()
        variables = [each for worker in self._workers.values() for each in worker.variables]
        weights = with_variables(self._weights, variables)
        spec = kvstore.GroupSpec(
            self._options.model or model_name(self._config.model_config.model),
            weights=weights.fingerprint,
            groups=[group for _, group in self.groups],
            world_size=self._ranks,
            tenant=self._options.connection.tenant,
        )
        address = self._node.address if self._node else self._options.connection.address
        others = self._other_splits(spec, own)
        self.store = self._options.connect(address, spec)
        self._setup = Setup(address, spec, first_groups, list(others.values()), self.engine)
        self._announce(self.store, address)
        self.unsafe = max(worker.unsafe for worker in self._workers.values())
        if self.unsafe:
            _log.warning("nothing is loaded or saved, since %s", self.unsafe)
            self.reads = self.writes = False
        if self._node is None:
            facts = self._form_facts() | weights.facts
            self._described = self._options.connection.describe(spec, facts)
        for split, (other, _) in others.items():
            self.others.append(self.store.attach(other))
            _log.info(
                "it also loads what engines with the pipeline split %s have saved (namespace %s)",
                *(list(split), other.namespace_id[:4].hex()),
            )
        if others:
            groups = [own, *(groups for _, groups in others.values())]
            self.splits = Splits([self.store, *self.others], groups)

    def _form_facts(self) -> dict[str, str]:
        """Returns the settings that determine the KV groups, for `kvstore explain`."""
        groups = [group for _, group in self.groups]
        facts = {
            "--block-size": sorted({group.block_tokens for group in groups}),
            "--dtype": self._config.model_config.dtype,
            "--pipeline-parallel-size": self._stages,
            "context parallelism": internals.context_facts(self._config),
            "the opaque pages (backend, layout or --tensor-parallel-size)": sorted(
                {group.layout for group in groups}
            ),
        }
        return {name: str(value) for name, value in facts.items()}

    def _other_splits(
        self, spec: kvstore.GroupSpec, own: list[HeldGroup]
    ) -> dict[tuple[int, ...], tuple[kvstore.GroupSpec, list[HeldGroup]]]:
        """Works out how engines with other pipeline-parallel layouts store this model's KV.

        The layouts come from the "pipeline_splits" option. Returns {layout: (spec, KV groups)}.
        """
        others, known = {}, {spec.namespace_id}
        for split in self._options.pipeline_splits:
            groups = groups_of_split(own, split)
            other = replace(spec, groups=[held.group for held in groups])
            if other.namespace_id not in known:
                known.add(other.namespace_id)
                others[split] = other, groups
        return others

    def _check_workers(self) -> None:
        for (stage, rank), worker in self._workers.items():
            if worker.groups != self._workers[stage, 0].groups:
                raise InvalidArgument(
                    f"rank {rank} of stage {stage} keeps its KV in another form than rank 0; "
                    "kvstore needs ranks with the same hardware and an equal share of the heads"
                )
            if self._node and worker.host != socket.gethostname():
                raise InvalidArgument(
                    f"a worker runs on {worker.host}, where the engine's private node cannot be "
                    'reached; start `kvstore node` or a cluster, and name it by "address"'
                )

    def take_setup(self) -> Setup | None:
        """Returns the workers' `Setup` message if it is ready and not yet sent, or else None."""
        setup, self._setup = self._setup, None
        return setup

    def _capacities(self, spec: kvstore.BlockSpec) -> Capacities:
        """Estimates the capacities of the store and of the engine's own cache.

        Mamba snapshots are left out, because their number depends on the workload.
        """
        keys, of_tables = kvstore.GroupKeys(spec), Counter[int]()
        of_attention = of_all = 0.0
        for number, (table, group) in enumerate(self.groups):
            shard_bytes = group.block_spec(self._ranks).block_bytes
            assert shard_bytes is not None  # The blocks of a KV group always have a fixed size.
            block_bytes = shard_bytes * keys.own_size(number)
            of_tables[table] += block_bytes
            of_all += block_bytes / group.block_tokens
            if group.kind != "state":
                of_attention += block_bytes / group.block_tokens
        # Estimate the page size from attention layers. Per-rank Mamba states would inflate it.
        tables = {table for table, group in self.groups if group.kind != "state"} or of_tables
        # A vLLM page must be big enough for the largest block of any KV group.
        page_bytes = max(of_tables[table] for table in tables)
        return Capacities(self._store_bytes, self._num_pages * page_bytes, of_attention or of_all)

    def _warn_of_sizes(self, capacities: Capacities) -> None:
        if small := capacities.warning(private=self._node is not None):
            _log.warning("%s", small)
        # A nonzero DP index implies several replicas. vLLM hides the DP size for dense models.
        if self._node is not None and self._config.parallel_config.data_parallel_index:
            _log.warning(
                "each data-parallel replica has a private node, so none hits what another has "
                "computed; run `kvstore node --dram SIZE`, with %s for each replica, and start "
                "vLLM with KVSTORE_ADDRESS=127.0.0.1:7400",
                advised_size(capacities.engine_bytes),
            )

    def _announce(self, store: kvstore.Store, address: str) -> None:
        kinds = Counter(
            f"{group.kind}{f' of {group.window_tokens} tokens' if group.window_tokens else ''}"
            for _, group in self.groups
        )
        if memory := self._memory:
            where = f"a private node with up to {size_text(memory.dram_bytes)} of DRAM"
            if memory.ssd_folders:
                where += f" and {memory.ssd_capacity} in {', '.join(map(str, memory.ssd_folders))}"
        else:
            where = f"the {'cluster' if store.transport == 'cluster' else 'store'} at {address}"
        self._answers = store.transport != "none yet"
        capacities = self._capacities(store.spec)
        _log.info(
            "kvstore caches %s (KV groups: %s; blocks of %d tokens; %s; namespace %s) in %s "
            "(%s); %s. To watch it, run: %s",
            store.spec.model,
            ", ".join(f"{count} {kind}" for kind, count in kinds.items()),
            max(group.block_tokens for _, group in self.groups),
            self._storage_summary,
            store.spec.namespace_id[:4].hex(),
            where,
            self._transport_text() if self._answers else "not reached yet",
            capacities,
            self._stat_command(address),
        )
        if self._node is not None:
            _log.info("the private node's pool: %s", self._node.placement())
        self._warn_of_sizes(capacities)
        if self._answers and store.transport_reason:
            _log.info("the transport is %s: %s", store.transport, store.transport_reason)
        if self._config.kv_transfer_config.kv_load_failure_policy != "recompute":
            _log.warning(
                "a request whose blocks cannot be loaded will fail; "
                'set "kv_load_failure_policy": "recompute"'
            )
        if media_are_counted(self._config):
            _log.warning(
                "nothing is cached from a request's first image on, since vLLM does not hash media "
                "with --no-enable-prefix-caching and --mm-processor-cache-gb 0; drop one of the two"
            )

    def _transport_text(self) -> str:
        """Says how blocks move. A cluster's client chooses that for each node."""
        used, wanted = self.opened.transport, self._options.connection.options.transport
        if used == "cluster" and wanted == "auto":
            return "transport shm to a node on this host, else tcp"
        return f"transport {wanted if used == 'cluster' else used}"

    def _stat_command(self, address: str) -> str:
        token = self._options.connection.options.token
        flags = ["--token-file", str(token.absolute())] if isinstance(token, Path) else []
        return shlex.join(["kvstore", "stat", address, *flags])

    def identity(self) -> dict[str, str]:
        """Returns the metric labels that tell the request router how to find this engine's blocks.

        docs/conductor.md describes the router.
        """
        keys = self.group_keys
        numbers = sorted(range(len(keys.groups)), key=lambda number: number != keys.primary)
        groups = [f"{i}:{keys.groups[i].block_tokens}:{keys.own_size(i)}" for i in numbers]
        return {
            "namespace": self.opened.spec.namespace_id.hex(),
            "node": self._options.node,
            "host": _boot_id(),
            "groups": " ".join(groups),
        }

    def note_match(self, *, answered: bool, why: str = "") -> None:
        """Logs when the store stops answering prefix matches, and when it recovers."""
        assert self.store is not None
        if answered and not self._answers:
            _log.info("the store answers, by %s", self._transport_text())
            self._answers = True
        elif not answered and self._warnings.due("silent"):
            if self.store.transport == "none yet":
                why = why or self.store.transport_reason
            _log.warning(
                "no answer from the store at %s, so the request is computed%s",
                self._node.address if self._node else self._options.connection.address,
                f": {why}" if why else "",
            )
            self._answers = False

    def tend(self) -> None:
        """Does the housekeeping of each step, such as restarting a private node that has exited."""
        if self.store is not None:
            for store in (self.store, *self.others):
                store.drain()  # Discard the results of abandoned lookups.
        elif (steps := self._steps_waited + 1) < _DESCRIBE_STEPS_MAX:
            self._steps_waited = steps
        else:  # Some workers never replied. Raise an error, so that requests do not wait forever.
            raise KvstoreError(
                f"of {self.num_workers} workers only (stage, rank) {sorted(self._workers)} have "
                "described their KV; this executor does not pass their reports on, so use "
                "--distributed-executor-backend mp"
            )
        if self._node is not None and self._node_checks.due("log"):
            for line in self._node.warnings():
                _log.warning("the private node says: %s", line)
            if self._node.ended and self._warnings.due("ended"):
                _log.warning("the private node has ended, and is started again")
                try:
                    self._node.restart()
                except (KvstoreError, OSError) as error:  # Try again in a minute.
                    _log.warning("%s", error)

    def close(self) -> None:
        """Closes all store connections. If the engine started its own node, stops that node."""
        if self.store is not None:
            for store in (self.store, *self.others):
                store.close()
        if self._described is not None:
            self._described.close()
        if self._node is not None:
            self._node.close()


def _boot_id() -> str:
    """Returns the kernel's boot id, by which the master identifies this host.

    All containers on a host see the same boot id.
    """
    try:
        return Path("/proc/sys/kernel/random/boot_id").read_text().strip()
    except OSError:  # The local node cannot be detected, so the user must set the "node" option.
        return ""
