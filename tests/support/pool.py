"""Provides a cluster whose nodes run on simulated hosts, and chains with verifiable contents.

A host is simulated by a fake boot id in a mount namespace. The host "" is the test's own.
"""

from contextlib import ExitStack
from pathlib import Path

import numpy as np
from barrier import await_report, barrier
from nodes import MIB, Holder, MasterProcess, NodeProcess, until
from timing import timing
from warm import OtherHost

import kvstore
from kvstore import _core

BLOCK_BYTES = 65536
CHAIN_BLOCKS = 16  # A chain has 1 MiB.
SPEC = kvstore.BlockSpec("pool", block_bytes=BLOCK_BYTES)


def on_host(folder: Path, host: str) -> list[str]:
    """Returns the command prefix that runs a program on the simulated `host`."""
    if not host:
        return []
    boot_id = folder / f"{host}.boot"
    boot_id.write_text(f"{host}\n")
    return OtherHost(boot_id)


class Pool(ExitStack):
    """Owns a master, and the nodes and stores that a test adds."""

    def __init__(self, folder: Path, *flags: str, token: bytes = b"") -> None:
        super().__init__()
        self.folder, self.token = folder, token
        with timing(settling=0):  # A new cluster has no existing nodes for the master to wait for.
            self.master = MasterProcess(folder, *flags)
        self.callback(self.master.kill)

    def node(self, host: str, mib: int = 16, **options) -> NodeProcess:
        """Starts a node, and waits until the master has answered it and it may use its disks."""
        node = NodeProcess(
            self.folder,
            master=self.master.address,
            dram=mib * MIB,
            host=on_host(self.folder, host),
            **options,
        )
        self.callback(node.kill)
        self.await_answer(options.get("advertise", node.address).partition(",")[0])
        if "ssd" in options:
            token = self.token.decode() or None
            with kvstore.connect(node.address, SPEC, transport="tcp", token=token) as probe:
                until(lambda: (usage := probe.usage()).ssd_on or usage.ssd_disks_off)
        return node

    def await_answer(self, address: str) -> None:
        """Waits until a node has the master's first reply. Before that, puts are not `visible`."""
        until(lambda: self.states().get(address, {}).get("eviction_age_s") is not None)
        await_report(self.master.address, self.token, address)

    def holder(self) -> str:
        """Starts `kvstore hold`, and returns the path of its socket."""
        return self.enter_context(Holder(self.folder)).path

    def restart(self, node: NodeProcess) -> None:
        """Restarts a node gracefully, and waits until it has rejoined with any preserved blocks."""
        assert node.stop() == 0
        before = node.log()
        node.start()
        kept = "pool kept" in before.rpartition("stopping")[2]
        until(lambda: ("kept pool" if kept else "joined") in node.log().removeprefix(before))

    def store(self, address: str = "", spec=SPEC, **options) -> kvstore.Store:
        options = {"timeout_s": 10, "match_timeout_s": 2, "transport": "tcp", **options}
        return self.enter_context(kvstore.connect(address or self.master.address, spec, **options))

    def barrier(self, *stores: kvstore.Store) -> None:
        """Waits until `stores`, the nodes and the master have caught up (barrier.py)."""
        barrier(*stores, masters=[self.master.address], token=self.token)

    def states(self) -> dict[str, dict]:
        """Returns the master's status of each node, keyed by address."""
        nodes, _ = _core.nodes_at(self.master.address, self.token, 10 * 10**9)
        return {node["address"]: node for node in nodes}

    def copied(self, reason: str) -> int:
        return sum(node["copied_bytes"][reason] for node in self.states().values())

    def blocks_at(self, node: NodeProcess) -> int:
        with kvstore.connect(node.address, SPEC, transport="tcp", timeout_s=10) as store:
            return len(store.list())


def keys_of(store: kvstore.Store, chain: int, blocks: int = CHAIN_BLOCKS) -> kvstore.Keys:
    return store.keys([chain + 1] * (16 * blocks))


def bytes_of(chain: int, blocks: int = CHAIN_BLOCKS) -> np.ndarray:
    words = np.arange(blocks * BLOCK_BYTES // 8, dtype=np.uint64) * 40503 + chain
    return words.view(np.uint8).reshape(blocks, -1)


def put(store: kvstore.Store, chain: int, blocks: int = CHAIN_BLOCKS, **options):
    result = store.put(keys_of(store, chain, blocks), bytes_of(chain, blocks), **options)
    assert result.ok, result
    return result


def read(store: kvstore.Store, chain: int, blocks: int = CHAIN_BLOCKS) -> int:
    """Reads and verifies the stored prefix of a chain, and returns its length in blocks."""
    out = np.zeros((blocks, BLOCK_BYTES), np.uint8)
    with store.match_prefix(keys_of(store, chain, blocks)) as hit:
        count = hit.read(out).blocks
    assert (out[:count] == bytes_of(chain, blocks)[:count]).all()
    return count
