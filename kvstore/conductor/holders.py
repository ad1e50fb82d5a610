"""How much of a prompt lies beside each engine, by the master of the engines' cluster.

model's name → namespace → BlockSpec → keys → the run that each node holds → engines by host
"""

from __future__ import annotations

import asyncio
import socket
import time
from collections.abc import Sequence
from pathlib import Path, PurePosixPath
from typing import Any, Final
from urllib.parse import urlsplit

import grpc
import numpy as np

import kvstore.master.kvstore_pb2 as pb
import kvstore.master.kvstore_pb2_grpc as pb_grpc
from kvstore.config import show
from kvstore.errors import InvalidArgument
from kvstore.keys import Keys, make_keys
from kvstore.log import Log
from kvstore.spec import BlockSpec

ANSWER_S: Final = 0.25  # a master that takes longer is away: routing goes on without it
LOOK_S: Final = 5.0  # nodes and namespaces are as old as that
LOOK_MOST_S: Final = 1.0  # names of hosts included
UNKNOWN_MAX: Final = 16  # models that the log names
TROUBLE: Final = (grpc.aio.AioRpcError, asyncio.TimeoutError)


class Holders:
    """Made within an event loop. `master`: where it serves gRPC. `ca`: who signed its certificate;
    None: it has none. `world_size`: ranks of each engine. `log` is told when the master is of no
    use, and when it is again."""

    def __init__(
        self,
        master: str,
        engines: Sequence[str],
        *,
        ca: Path | None = None,
        block_tokens: int = 16,
        world_size: int = 1,
        log: Log,
    ) -> None:
        self._engines, self._log = engines, log
        self._block_tokens, self._world_size = block_tokens, world_size
        self._channel = _connect(master, ca)
        self._master = pb_grpc.MasterStub(self._channel)
        self._trouble = ""
        self._next_look_s = 0.0
        self._unknown: set[str] = set()  # models that were asked for in vain
        self._specs: dict[str, BlockSpec] = {}  # by the model's name
        self._beside: dict[int, list[int]] = {}  # node → engines on its host

    async def close(self) -> None:
        """Ends the connection."""
        await self._channel.close()

    async def greet(self) -> None:
        """At the start: the log says if the master does not answer."""
        try:
            await asyncio.wait_for(self._look(), LOOK_MOST_S)
        except TROUBLE as error:
            self._lose(error)

    async def find(self, model: str, tokens: Any) -> tuple[Keys, list[int]] | None:
        """A prompt's keys, and of its blocks the leading run beside each engine. None: the master
        does not answer, or no node has such blocks of this model."""
        try:
            if time.monotonic() >= self._next_look_s:
                self._next_look_s = time.monotonic() + LOOK_S
                await asyncio.wait_for(self._look(), LOOK_MOST_S)
            if not self._beside:
                return None
            spec = self._spec_of(model)
            if spec is None:
                return None
            keys = make_keys(spec, tokens)
            asked = pb.MatchPrefixRequest(keys=keys.array.tobytes())
            answer = await self._master.MatchPrefix(asked, timeout=ANSWER_S)
        except TROUBLE as error:
            self._lose(error)
            return None
        self._tell("")
        held = np.zeros(len(self._engines), dtype=int)
        for run in answer.runs:
            beside = self._beside.get(run.node, [])
            held[beside] = np.maximum(held[beside], run.blocks)
        return keys, held.tolist()

    def _lose(self, error: BaseException) -> None:
        self._beside = {}  # until the next look, nobody waits for it
        why = error.details() if isinstance(error, grpc.aio.AioRpcError) else "it took too long"
        if "http" in why.lower():  # something else has answered
            why += "; this must be the master's port for gRPC, 7501 by default"
        self._tell(f"the master does not answer, routing by history: {why}")

    def _tell(self, trouble: str) -> None:
        if trouble != self._trouble:
            level = "warning" if trouble else "info"
            self._log.write(level, trouble or "routing by the master's answers", {})
        self._trouble = trouble

    def _name(self, model: str) -> None:
        """Once, and not all that clients make up."""
        if model not in self._unknown and len(self._unknown) < UNKNOWN_MAX:
            self._unknown.add(model)
            known = ", ".join(sorted(self._specs))
            self._log.write(
                "warning",
                f"the master knows no model {show(model)}, routing its prompts by history; "
                f"known: {known}",
                {},
            )

    def _spec_of(self, model: str) -> BlockSpec | None:
        """By the model's name; without one, it is the only model. Another name may be an
        adapter's, whose blocks differ."""
        name = PurePosixPath(model).name
        spec = self._specs.get(name)
        if not name and len(self._specs) == 1:
            (spec,) = self._specs.values()
        if not self._specs:
            self._tell(
                "the master knows no model, routing by history. It learns of one from engines that "
                "are connected by the master's address"
            )
        elif spec is None:
            self._name(name)
        elif spec.block_tokens != self._block_tokens:
            self._tell(
                f"blocks of {spec.model} have {spec.block_tokens} tokens, not "
                f"{self._block_tokens}, routing by history; use --block-tokens {spec.block_tokens}"
            )
            return None
        return spec

    async def _look(self) -> None:
        """Which nodes there are, and whose blocks they hold."""
        nodes = await self._master.ListNodes(pb.ListNodesRequest(), timeout=ANSWER_S)
        namespaces = await self._master.ListNamespaces(pb.ListNamespacesRequest(), timeout=ANSWER_S)
        hosts = [await _resolve(urlsplit(url).hostname or "") for url in self._engines]
        beside = {}
        for node in nodes.nodes:
            own = await _resolve(node.address.rpartition(":")[0].strip("[]"))
            beside[node.number] = [i for i, host in enumerate(hosts) if own & host]
        by_size = sorted(namespaces.namespaces, key=lambda each: len(each.nodes))
        specs = [_readable(each, self._world_size) for each in by_size]
        self._beside = beside  # at once: others ask meanwhile
        self._specs = {spec.model: spec for spec in specs if spec is not None}


async def _resolve(host: str) -> frozenset[str]:
    """Its addresses; an unknown name stands for itself."""
    try:
        found = await asyncio.get_running_loop().getaddrinfo(host, None)
    except (socket.gaierror, UnicodeError):
        return frozenset([host])
    return frozenset(str(each[4][0]) for each in found)


def _connect(master: str, ca: Path | None) -> grpc.aio.Channel:
    if ca is None:
        return grpc.aio.insecure_channel(master)
    try:
        signed_by = ca.read_bytes()
    except OSError as error:
        raise InvalidArgument(f"{ca}: {error.strerror}") from None
    return grpc.aio.secure_channel(master, grpc.ssl_channel_credentials(signed_by))


def _readable(namespace: pb.Namespace, world_size: int) -> BlockSpec | None:
    """None where its keys cannot be made: it has a salt, or heads for another number of ranks."""
    try:
        spec = BlockSpec.described(namespace.spec, world_size)
    except (InvalidArgument, TypeError):
        return None
    return spec if spec.namespace_id == namespace.id else None
