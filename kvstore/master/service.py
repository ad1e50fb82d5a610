"""The master's gRPC API, which translates requests into calls to the C++ master.

One event loop serves all calls. A bad argument fails the call with INVALID_ARGUMENT and a message
that names the argument.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator
from typing import Any, Final, TypeAlias

import grpc

import kvstore.master.kvstore_pb2 as pb
import kvstore.master.kvstore_pb2_grpc as pb_grpc
from kvstore import _core
from kvstore.config import show, split_address
from kvstore.daemon.metrics import master_figures, slow_figure
from kvstore.errors import InvalidArgument
from kvstore.master.access import CALLER
from kvstore.master.cluster import Node, members
from kvstore.master.state import StateUnavailable
from kvstore.master.tenants import COUNTS, Tenants
from kvstore.types import KEY_BYTES

KEYS_MAX: Final = 65536
REPLICAS_MAX: Final = 64
# The master reserves the last 0.1 s of a gRPC call's timeout for sending the reply.
ANSWER_S: Final = 0.1
POLL_S: Final = 0.02
Context: TypeAlias = Any  # This alias stands for grpc.aio.ServicerContext, which is untyped.


class Service(pb_grpc.MasterServicer):
    """Implements the master's gRPC API. Any thread may call the `figures` method."""

    def __init__(self, master: _core.Master, tenants: Tenants) -> None:
        self._master, self._tenants = master, tenants
        self._ready = False

    def figures(self) -> Iterator[Any]:
        """Yields the master's Prometheus metrics about its nodes and its index."""
        keys, index_bytes = self._master.usage()
        requested, hits = self._master.matched()
        sums = {"keys": keys, "index_bytes": index_bytes, "requested": requested, "hits": hits}
        nodes = members(self._master)
        aged = {
            node.address: node.state for node in nodes if node.state["eviction_age_s"] is not None
        }
        yield from master_figures(nodes, sums, aged)
        yield slow_figure({node.address: node.slow for node in nodes})

    def unready(self) -> str:
        """Returns why the master is not ready yet, or "" if it is. Once ready, the master stays
        ready even while new nodes join.
        """
        self._ready = self._ready or self._master.settled()
        return "" if self._ready else "it waits for the nodes' first reports"

    async def Register(self, request: Any, context: Context) -> Any:
        """Adds a new or returning node to the cluster."""
        try:
            split_address(request.address, "address")
        except InvalidArgument as error:
            await _refuse(context, str(error))
        if not request.epoch:
            await _refuse(context, "epoch is 0; a node draws one at its start")
        if not request.host:
            await _refuse(context, "host is empty; name the machine")
        number = self._master.join(
            request.epoch, request.address, request.host, request.capacity_bytes
        )
        found = [_to_message(node) for node in members(self._master) if node.number == number]
        if not found:
            await context.abort(grpc.StatusCode.ABORTED, "another node has taken this address")
        return pb.RegisterReply(node=found[0])

    async def ListNodes(self, request: Any, context: Context) -> Any:
        """Returns the cluster's nodes and the version of that list."""
        version = self._master.member_changes()
        return pb.ListNodesReply(nodes=map(_to_message, members(self._master)), version=version)

    async def Report(self, requests: AsyncIterator[Any], context: Context) -> AsyncIterator[Any]:
        """Applies a node's stream of block reports to the index, and acknowledges each report."""
        taken = 0
        async for reported in requests:
            node, used_bytes = reported.node, reported.used_bytes
            if not self._master.on_counts(node, used_bytes, reported.blocks):
                await context.abort(
                    grpc.StatusCode.NOT_FOUND, f"node {reported.node} is not known; register again"
                )
            for stripe in reported.stripes:
                try:
                    needs_resync = self._master.on_stripe(
                        node, stripe.stripe, stripe.whole, stripe.keys, stripe.held
                    )
                except InvalidArgument as error:
                    await _refuse(context, f"stripe {stripe.stripe}: {error}")
                if needs_resync:
                    await context.abort(
                        grpc.StatusCode.FAILED_PRECONDITION,
                        f"stripe {stripe.stripe}: report it whole first",
                    )
            taken += 1
            yield pb.ReportReply(reports=taken)

    async def MatchPrefix(self, request: Any, context: Context) -> Any:
        """Returns how many leading blocks of the requested prefix each node holds."""
        await _check_keys(context, request.keys)
        runs = self._master.match(request.keys)
        return pb.MatchPrefixReply(
            runs=[pb.MatchPrefixReply.Run(node=node, blocks=blocks) for node, blocks in runs]
        )

    async def Locate(self, request: Any, context: Context) -> Any:
        """Returns the nodes that hold each key."""
        await _check_keys(context, request.keys)
        located = self._master.locate(request.keys)
        return pb.LocateReply(
            keys=[pb.LocateReply.Holders(nodes=nodes, on_disk=last) for nodes, last in located]
        )

    async def Place(self, request: Any, context: Context) -> Any:
        """Returns the nodes on which a new prompt's blocks should be stored."""
        if len(request.key) != KEY_BYTES:
            await _refuse(context, f"key has {len(request.key)} bytes, not {KEY_BYTES}")
        if request.replicas > REPLICAS_MAX:
            await _refuse(context, f"replicas={request.replicas}; use 0 to {REPLICAS_MAX}")
        return pb.PlaceReply(
            nodes=self._master.place(request.key, max(1, request.replicas), request.host)
        )

    async def Replicate(self, request: Any, context: Context) -> Any:
        """Schedules copies of blocks between nodes, without waiting for them to finish."""
        await _check_keys(context, request.keys)
        if request.replicas > REPLICAS_MAX or bool(request.node) == bool(request.replicas):
            await _refuse(context, f"give either node, or replicas from 1 to {REPLICAS_MAX}")
        ordered, refusal = await asyncio.to_thread(
            self._master.replicate, request.keys, request.node, request.replicas
        )
        if refusal:
            await _refuse(context, f"node={show(request.node)} {refusal}")
        return pb.ReplicateReply(ordered=ordered)

    async def ListNamespaces(self, request: Any, context: Context) -> Any:
        """Returns the namespaces that the caller may see, with their usage."""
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
        """Removes a namespace's blocks from all nodes. An offline node removes its blocks when it
        comes back.
        """
        within_s = (context.time_remaining() or _core.timing_s("admin_clear")) - ANSWER_S
        try:
            version, behind = await self._tenants.clear(request.id, CALLER.get(), within_s)
        except InvalidArgument as error:
            await _refuse(context, str(error))
        except StateUnavailable as error:
            await context.abort(grpc.StatusCode.UNAVAILABLE, str(error))
        return pb.ClearNamespaceReply(version=version, behind=behind)

    async def Events(self, request: Any, context: Context) -> AsyncIterator[Any]:
        """Streams a snapshot of the index and then every change, until the client disconnects."""
        follower = self._master.follow()
        while True:
            changes = follower.take()
            if changes is None:  # A new or lagging subscriber needs a snapshot of the whole index.
                yield pb.Change(anew=True)
                for table in range(_core.INDEX_TABLES):
                    for change in self._master.list_table(table):
                        yield _to_change(*change)
                    await asyncio.sleep(0)
                yield pb.Change(whole=True)
                continue
            for change in changes:
                yield _to_change(*change)
            await asyncio.sleep(POLL_S)

    async def GetStatistics(self, request: Any, context: Context) -> Any:
        """Returns cluster-wide totals of keys, memory and nodes."""
        keys, index_bytes = self._master.usage()
        nodes = members(self._master)
        return pb.GetStatisticsReply(
            keys=keys,
            index_bytes=index_bytes,
            capacity_bytes=sum(node.capacity_bytes for node in nodes),
            used_bytes=sum(node.used_bytes for node in nodes),
            nodes=len(nodes),
            suspects=sum(node.suspect for node in nodes),
        )


def _to_message(node: Node) -> Any:
    return pb.Node(
        number=node.number,
        epoch=node.epoch,
        address=node.address,
        host=node.host,
        capacity_bytes=node.capacity_bytes,
        used_bytes=node.used_bytes,
        blocks=node.blocks,
        suspect=node.suspect,
        eviction_age_s=node.state["eviction_age_s"],
        free_bytes=node.state["free_bytes"],
        draining=node.state["draining"],
        short_blocks=node.state["short_blocks"],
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
