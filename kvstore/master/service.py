"""The master's decisions, carried out; and its gRPC face: messages to calls, and back.

Clients and nodes ask the directory, without the interpreter. What they say of who is there comes
here, to `Cluster`, and its decisions go back. One event loop serves everybody: nothing here needs a
lock. Wrong arguments end a call with INVALID_ARGUMENT and their name.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from dataclasses import asdict
from typing import Any, Final, TypeAlias

import grpc

import kvstore.master.kvstore_pb2 as pb
import kvstore.master.kvstore_pb2_grpc as pb_grpc
from kvstore import _core
from kvstore.config import show, split_address
from kvstore.daemon.metrics import master_figures, slow_figure
from kvstore.errors import InvalidArgument
from kvstore.master.access import CALLER
from kvstore.master.cluster import Cluster, Node
from kvstore.master.state import StateUnavailable
from kvstore.master.tenants import COUNTS, Tenants
from kvstore.types import KEY_BYTES

KEYS_MAX: Final = 65536
REPLICAS_MAX: Final = 64
SWEEPS_A_TICK: Final = 16
ANSWER_S: Final = 0.1  # left for the answer
POLL_S: Final = 0.02
Context: TypeAlias = Any  # grpc.aio.ServicerContext, which has no types


class Service(pb_grpc.MasterServicer):
    """`clock`: seconds of a monotonic clock."""

    def __init__(
        self,
        cluster: Cluster,
        directory: _core.Directory,
        tenants: Tenants,
        clock: Callable[[], float],
    ) -> None:
        self._cluster, self._directory, self._clock = cluster, directory, clock
        self._tenants = tenants
        self._heard: dict[int, float] = {}
        self._ready = False

    def tick(self) -> list[Node]:
        """Now and then: silence is noticed, the index forgets the dead. Who was struck off."""
        for number, heard_s, used_bytes, blocks in self._directory.heard():
            if heard_s > self._heard.get(number, 0.0):
                self._heard[number] = heard_s
                self._cluster.heard(heard_s, number, used_bytes, blocks)
        before = self._cluster.nodes()
        gone = self._cluster.tick(self._clock())
        self._tell(gone)
        self._directory.plan()
        for _ in range(SWEEPS_A_TICK):
            self._directory.sweep()
        return [node for node in before if node.number in gone]

    def figures(self) -> Iterator[Any]:
        """For Prometheus, from another thread: what is read here is replaced, never changed."""
        keys, index_bytes = self._directory.usage()
        requested, hits = self._directory.matched()
        sums = {"keys": keys, "index_bytes": index_bytes, "requested": requested, "hits": hits}
        nodes, states = self._cluster.nodes(), self._directory.states()
        told = {node.address: states.get(node.number, {}) for node in nodes}
        aged = {at: state for at, state in told.items() if state.get("eviction_age_s") is not None}
        yield from master_figures(nodes, sums, aged)
        slow = self._directory.slow_nodes()
        yield slow_figure({node.address: node.number in slow for node in nodes})

    def nodes(self) -> list[dict[str, Any]]:
        """For the status page, from another thread."""
        states, on_disk = self._directory.states(), self._directory.disk_bytes()
        return [
            {**asdict(node), **states[node.number], "disk_bytes": on_disk[node.number]}
            for node in self._cluster.nodes()
            if node.number in states and node.number in on_disk
        ]

    def unready(self) -> str:
        """Why the master is not ready yet. A node that joins later does not change that."""
        self._ready = self._ready or self._directory.settled()
        return "" if self._ready else "it waits for the nodes' first reports"

    def let_in(self) -> None:
        """Who has asked the directory to join, and out who leaves."""
        for name, epoch, address, host, capacity_bytes in self._directory.take_joining():
            node = self._join(epoch, address, host, capacity_bytes)
            self._directory.answer(name, node.number)
        for number in self._directory.take_leaving():
            self.strike_off(number)

    def strike_off(self, number: int) -> None:
        """Removes a node from the map, and its blocks from the index."""
        self._cluster.strike_off(number)
        self._tell([number])

    def _join(self, epoch: int, address: str, host: str, capacity_bytes: int) -> Node:
        node, over = self._cluster.register(self._clock(), epoch, address, host, capacity_bytes)
        self._tell(over)
        return node

    def _tell(self, gone: list[int]) -> None:
        """The directory hears who is in now."""
        for number in gone:
            self._directory.forget(number)
            self._heard.pop(number, None)
        for node in self._cluster.nodes():
            self._directory.admit(
                node.number,
                node.epoch,
                node.address,
                node.host,
                node.capacity_bytes,
                node.suspect,
            )

    async def Register(self, request: Any, context: Context) -> Any:
        """A node joins, or comes back."""
        try:
            split_address(request.address, "address")
        except InvalidArgument as error:
            await _refuse(context, str(error))
        if not request.epoch:
            await _refuse(context, "epoch is 0; a node draws one at its start")
        if not request.host:
            await _refuse(context, "host is empty; name the machine")
        node = self._join(request.epoch, request.address, request.host, request.capacity_bytes)
        return pb.RegisterReply(node=_to_message(node, {}))

    async def ListNodes(self, request: Any, context: Context) -> Any:
        """The node map."""
        states = self._directory.states()
        nodes = [_to_message(node, states.get(node.number, {})) for node in self._cluster.nodes()]
        return pb.ListNodesReply(nodes=nodes, version=self._cluster.version)

    async def Report(self, requests: AsyncIterator[Any], context: Context) -> AsyncIterator[Any]:
        """What a node holds, stripe by stripe, for as long as it lives."""
        taken = 0
        async for reported in requests:
            node, used_bytes = reported.node, reported.used_bytes
            if not self._directory.hear(node, used_bytes, reported.blocks):
                await context.abort(
                    grpc.StatusCode.NOT_FOUND, f"node {reported.node} is not known; register again"
                )
            for stripe in reported.stripes:
                try:
                    told = self._directory.take(
                        node, stripe.stripe, stripe.whole, stripe.keys, stripe.held
                    )
                except InvalidArgument as error:
                    await _refuse(context, f"stripe {stripe.stripe}: {error}")
                if told:
                    await context.abort(
                        grpc.StatusCode.FAILED_PRECONDITION,
                        f"stripe {stripe.stripe}: report it whole first",
                    )
            taken += 1
            yield pb.ReportReply(reports=taken)

    async def MatchPrefix(self, request: Any, context: Context) -> Any:
        """How far each node holds a chain."""
        await _check_keys(context, request.keys)
        runs = self._directory.match(request.keys)
        return pb.MatchPrefixReply(
            runs=[pb.MatchPrefixReply.Run(node=node, blocks=blocks) for node, blocks in runs]
        )

    async def Locate(self, request: Any, context: Context) -> Any:
        """The nodes of each key."""
        await _check_keys(context, request.keys)
        located = self._directory.locate(request.keys)
        return pb.LocateReply(
            keys=[pb.LocateReply.Holders(nodes=nodes, on_disk=last) for nodes, last in located]
        )

    async def Place(self, request: Any, context: Context) -> Any:
        """Where a new chain should go."""
        if len(request.key) != KEY_BYTES:
            await _refuse(context, f"key has {len(request.key)} bytes, not {KEY_BYTES}")
        if request.replicas > REPLICAS_MAX:
            await _refuse(context, f"replicas={request.replicas}; use 0 to {REPLICAS_MAX}")
        nodes = self._cluster.place(
            request.key, max(1, request.replicas), request.host, self._directory.states()
        )
        return pb.PlaceReply(nodes=[node.number for node in nodes])

    async def Replicate(self, request: Any, context: Context) -> Any:
        """Orders copies of blocks; it does not wait for them."""
        await _check_keys(context, request.keys)
        if request.replicas > REPLICAS_MAX or bool(request.node) == bool(request.replicas):
            await _refuse(context, f"give either node, or replicas from 1 to {REPLICAS_MAX}")
        ordered, refusal = await asyncio.to_thread(
            self._directory.replicate, request.keys, request.node, request.replicas
        )
        if refusal:
            await _refuse(context, f"node={show(request.node)} {refusal}")
        return pb.ReplicateReply(ordered=ordered)

    async def ListNamespaces(self, request: Any, context: Context) -> Any:
        """Whose blocks the nodes hold."""
        fields = ("spec", "version", "nodes", "tenant", "model", *COUNTS)
        return pb.ListNamespacesReply(
            namespaces=[
                pb.Namespace(
                    id=bytes.fromhex(space["id"]), **{name: space[name] for name in fields}
                )
                for space in self._tenants.namespaces(CALLER.get())
            ]
        )

    async def ClearNamespace(self, request: Any, context: Context) -> Any:
        """All nodes forget a namespace's blocks; those that do not answer, when they are back."""
        within_s = (context.time_remaining() or _core.timing_s("admin_clear")) - ANSWER_S
        try:
            version, behind = await self._tenants.clear(request.id, CALLER.get(), within_s)
        except InvalidArgument as error:
            await _refuse(context, str(error))
        except StateUnavailable as error:
            await context.abort(grpc.StatusCode.UNAVAILABLE, str(error))
        return pb.ClearNamespaceReply(version=version, behind=behind)

    async def Events(self, request: Any, context: Context) -> AsyncIterator[Any]:
        """What is held, and then every change, for as long as the client listens."""
        follower = self._directory.follow()
        while True:
            changes = follower.take()
            if changes is None:  # the first time, or it was too slow
                yield pb.Change(anew=True)
                for table in range(_core.INDEX_TABLES):
                    for change in self._directory.list_table(table):
                        yield _to_change(*change)
                    await asyncio.sleep(0)
                yield pb.Change(whole=True)
                continue
            for change in changes:
                yield _to_change(*change)
            await asyncio.sleep(POLL_S)

    async def GetStatistics(self, request: Any, context: Context) -> Any:
        """Sums over the cluster."""
        keys, index_bytes = self._directory.usage()
        nodes = self._cluster.nodes()
        return pb.GetStatisticsReply(
            keys=keys,
            index_bytes=index_bytes,
            capacity_bytes=sum(node.capacity_bytes for node in nodes),
            used_bytes=sum(node.used_bytes for node in nodes),
            nodes=len(nodes),
            suspects=sum(node.suspect for node in nodes),
        )


def _to_message(node: Node, state: Mapping[str, Any]) -> Any:
    return pb.Node(
        number=node.number,
        epoch=node.epoch,
        address=node.address,
        host=node.host,
        capacity_bytes=node.capacity_bytes,
        used_bytes=node.used_bytes,
        blocks=node.blocks,
        suspect=node.suspect,
        eviction_age_s=state.get("eviction_age_s"),
        free_bytes=state.get("free_bytes"),
        draining=state.get("draining"),
        short_blocks=state.get("short_blocks"),
    )


def _to_change(node: int, gone: bool, keys: bytes, held: bytes) -> Any:
    return pb.Change(node=node, gone=gone, keys=keys, held=held)


async def _check_keys(context: Context, keys: bytes) -> None:
    if len(keys) % KEY_BYTES or len(keys) > KEYS_MAX * KEY_BYTES:
        await _refuse(
            context, f"keys have {show(len(keys))} bytes; {KEY_BYTES} each, at most {KEYS_MAX} keys"
        )


async def _refuse(context: Context, message: str) -> None:
    await context.abort(grpc.StatusCode.INVALID_ARGUMENT, message)
