"""Adapts Redis, Mooncake Store and kvstore's Mooncake-compatible module to the benchmark harness.

A store that is not installed is reported and skipped. Redis needs redis-server and the packages
redis and hiredis. Mooncake needs mooncake-transfer-engine-non-cuda, libibverbs1, librdmacm1 and
libnuma1.
"""

from __future__ import annotations

import os
import socket
import subprocess
import sys
import time
from contextlib import ExitStack
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import numpy as np
from harness import (
    GIB,
    KIB,
    LARGE,
    MEDIUM,
    MIB,
    TRANSPORTS,
    Array,
    Batch,
    Blocks,
    Ours,
    Run,
    Side,
    connect,
    shape_name,
    spec_of,
    talking,
    token_file,
)
from tables import MISSING

from kvstore.replay.processes import NodeAddress, running_cluster

PASSES = 8  # Each store moves this many batches per round.
THEIRS = "Mooncake Store, TCP"
_WHEEL = find_spec("mooncake")
MOONCAKE_MASTER = Path(_WHEEL.origin if _WHEEL else sys.executable).with_name("mooncake_master")
MOONCAKE_SERVER = """
import sys
from mooncake.store import MooncakeDistributedStore
store = MooncakeDistributedStore()
name, metadata, master, size = sys.argv[1:]
assert store.setup(name, metadata, int(size), 64 << 20, "tcp", "", master) == 0
print("ready", flush=True)
sys.stdin.read()
store.close()
"""


class Redis(Side):
    def __init__(self, port: int) -> None:
        import redis.backoff
        import redis.retry

        # The retries cover the time that the Redis server takes to start.
        retry = redis.retry.Retry(redis.backoff.ConstantBackoff(0.1), 50)
        self.writer, self.reader = (redis.Redis(port=port, retry=retry) for _ in range(2))
        assert self.writer.ping()

    def put(self, batch: Batch) -> bool:
        return self.writer.mset(dict(zip(batch.keys, map(memoryview, batch.blocks), strict=True)))

    def get(self, batch: Batch) -> bool:
        for row, block in zip(batch.blocks, self.reader.mget(batch.keys), strict=True):
            row[:] = np.frombuffer(block, np.uint8)
        return True

    def clear(self) -> None:
        self.writer.flushall()


class Api(Side):
    """Drives Mooncake's API, on either Mooncake's clients or kvstore's compatible ones."""

    def __init__(self, *stores: Any, config: tuple[object, ...] = ()) -> None:
        self.writer, self.reader, self.config = stores[0], stores[-1], config

    def put(self, batch: Batch) -> bool:
        codes = self.writer.batch_put_from(batch.keys, batch.addresses, batch.sizes, *self.config)
        return not any(codes)

    def get(self, batch: Batch) -> bool:
        return self.reader.batch_get_into(batch.keys, batch.addresses, batch.sizes) == batch.sizes

    def clear(self) -> None:
        assert self.writer.remove_all(True) >= 0


class OneByOne(Api):
    def put(self, batch: Batch) -> bool:
        return not any(map(self.writer.put, batch.keys, batch.blocks))

    def get(self, batch: Batch) -> bool:
        for key, row in zip(batch.keys, batch.blocks, strict=True):
            row[:] = np.frombuffer(self.reader.get(key), np.uint8)
        return True


class Upsert(Api):
    def put(self, batch: Batch) -> bool:
        upsert = self.writer.batch_upsert_from
        return not any(upsert(batch.keys, batch.addresses, batch.sizes, *self.config))


class Replace(Upsert):
    def prepare(self, batch: Batch) -> None:
        assert self.put(batch)


def free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as probe:
        return int(probe.getsockname()[1])


def start(stack: ExitStack, folder: Path, *command: str | Path) -> None:
    with (folder / "peers.log").open("ab") as log:
        stack.callback(stack.enter_context(subprocess.Popen(command, stdout=log, stderr=log)).kill)


def redis_server(stack: ExitStack, folder: Path) -> int:
    port = free_port()
    start(
        stack,
        folder,
        "redis-server",
        "--bind",
        "127.0.0.1",
        "--port",
        str(port),
        "--save",
        "",
        "--dir",
        folder,
    )
    return port


def mooncake_master(stack: ExitStack, folder: Path, *flags: str) -> tuple[str, str]:
    """Starts Mooncake's master, and returns its metadata address and its RPC address."""
    os.environ.setdefault("MC_LOG_LEVEL", "ERROR")
    # Without the connection pool, Mooncake opens a new connection for every transfer.
    os.environ.setdefault("MC_TCP_ENABLE_CONNECTION_POOL", "1")
    ports = [free_port() for _ in range(3)]
    told = (f"--port={ports[0]}", "--enable_http_metadata_server=true")
    told += (f"--http_metadata_server_port={ports[1]}", f"--metrics_port={ports[2]}")
    start(stack, folder, MOONCAKE_MASTER, *told, *flags)
    time.sleep(2)
    return f"http://127.0.0.1:{ports[1]}/metadata", f"127.0.0.1:{ports[0]}"


def registered(stack: ExitStack, store: Any, *memories: Array) -> Any:
    stack.callback(store.close)
    for memory in memories:
        assert store.register_buffer(memory.ctypes.data, memory.nbytes) == 0
    return store


def mooncake_client(
    stack: ExitStack, where: tuple[str, str], *memories: Array, pool: int = 0, ssd: str = ""
) -> Any:
    from mooncake.store import MooncakeDistributedStore

    store = MooncakeDistributedStore()
    told = (f"127.0.0.1:{free_port()}", where[0], pool, 64 * MIB, "tcp", "", where[1])
    assert store.setup(*told, None, bool(ssd), ssd) == 0
    return registered(stack, store, *memories)


def mooncake_servers(stack: ExitStack, run: Run, pool: int, *flags: str) -> tuple[str, str]:
    """Starts Mooncake's master and storage server, and pre-faults the pool as kvstore does."""
    where = mooncake_master(stack, run.folder, *flags)
    server = (sys.executable, "-c", MOONCAKE_SERVER, f"127.0.0.1:{free_port()}", *where)
    log = stack.enter_context((run.folder / "peers.log").open("a"))
    _, ask = stack.enter_context(talking(*server, pool, log=log))
    while "ready" not in ask():
        pass
    # Filling more than 85% of the pool would trigger eviction.
    filler = Blocks(*LARGE, passes=int(0.85 * pool) // (32 * MIB))
    with ExitStack() as own:
        filler.round([("", Api(mooncake_client(own, where, filler.source, filler.target)))])
    return where


def mooncake(stack: ExitStack, run: Run, blocks: Blocks) -> dict[str, Api]:
    """Starts Mooncake Store and returns its clients by label, or {} if it is not installed."""
    if not MOONCAKE_MASTER.exists():
        run.record(MISSING, THEIRS, {})
        return {}
    where = mooncake_servers(stack, run, pool_bytes(run))
    writer = mooncake_client(stack, where, blocks.source)
    return {THEIRS: Api(writer, mooncake_client(stack, where, blocks.target))}


def module(stack: ExitStack, run: Run, place: NodeAddress, transport: str, *memories: Array) -> Any:
    from kvstore.integrations.mooncake import MooncakeDistributedStore

    os.environ["KVSTORE_TOKEN_FILE"] = token_file(run.folder, place)
    os.environ["KVSTORE_MOONCAKE_TRANSPORT"] = transport
    store = MooncakeDistributedStore()
    assert store.setup("127.0.0.1", "", 0, 64 * MIB, "tcp", "", place.address) == 0
    return registered(stack, store, *memories)


def native(stack: ExitStack, place: NodeAddress, transport: str, size: int) -> Ours:
    spec = spec_of(size, transport)
    return Ours(*(stack.enter_context(connect(place, spec, transport=transport)) for _ in range(2)))


def pool_bytes(run: Run) -> int:
    return run.scaled(2 * GIB, 256 * MIB)


def mooncake_api(run: Run) -> None:
    """Compares Mooncake Store, kvstore's compatible module and native calls. Needs 6 GiB."""
    for size, batch in (MEDIUM, LARGE):
        blocks, shape = Blocks(size, batch, passes=run.scaled(PASSES)), shape_name(size, batch)
        with ExitStack() as stack:
            cluster = running_cluster(run.folder, 1, "--dram", str(pool_bytes(run)))
            place, _ = stack.enter_context(cluster)
            sides: dict[str, Any] = mooncake(stack, run, blocks)
            pairs = [("the module, TCP", THEIRS)]
            pairs += [("the module, TCP, one by one", f"{THEIRS}, one by one")]
            for transport, way in TRANSPORTS.items():
                memories = (blocks.source, blocks.target)
                stores = [module(stack, run, place, transport, each) for each in memories]
                sides[f"the module, {way}"] = Api(*stores)
                sides[f"native calls, {way}"] = native(stack, place, transport, size)
                pairs += [(f"the module, {way}", f"native calls, {way}")]
            for name in filter(sides.get, pairs[0]):
                sides[f"{name}, one by one"] = OneByOne(sides[name].writer, sides[name].reader)
            for _ in run.rounds():
                spent = blocks.round(run.in_turn(sides))
                rows = {f"{name}, GB/s": blocks.gb / spent[name].wall for name in sides}
                rows |= {
                    f"{a} ÷ {b}": spent[b].wall / spent[a].wall for a, b in pairs if b in sides
                }
                for name, values in rows.items():
                    run.record("put / get", name, {shape: values})


def mooncake_upserts(run: Run, replicas: int = 1, hard_pin: bool = False) -> None:
    """Compares upserts with puts in the Mooncake-compatible module, on two nodes. Needs 1 GiB."""
    from kvstore.integrations.mooncake import ReplicateConfig

    config = (ReplicateConfig(replica_num=replicas, with_hard_pin=hard_pin),)
    with running_cluster(run.folder, 2, "--dram", "256MiB") as (place, _), ExitStack() as stack:
        time.sleep(3)  # Wait for the master's index to be complete.
        for transport, way in TRANSPORTS.items():
            store = module(stack, run, place, transport)
            kinds = {"put": Api, "new": Upsert, "existing": Replace}
            sides = {name: kind(store, config=config) for name, kind in kinds.items()}
            for size, batch in ((64 * KIB, 1), MEDIUM, LARGE):
                blocks, shape = Blocks(size, batch), shape_name(size, batch)
                for _ in run.rounds():
                    # Single calls are noisy, so each round records the median of several.
                    calls = [blocks.round(run.in_turn(sides)) for _ in range(run.scaled(PASSES))]
                    took = np.median([[each[name].wall[0] for name in sides] for each in calls], 0)
                    title = "times a put's speed, new keys / existing keys"
                    run.record(title, way, {shape: took[0] / took[1:]})
                    run.record(
                        "GB/s, put / new keys / existing keys", way, {shape: blocks.gb / took}
                    )
