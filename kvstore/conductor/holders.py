"""Asks the store's master how much of a prompt is stored on each engine's node.

1. An engine's metrics name its namespace and its node (see `Identity`).
2. The namespace's BlockSpec, fetched from the master, turns the prompt's tokens into block keys.
3. The master returns the length of the prefix that each node holds.
4. Each engine is credited with the prefix on its own node.

All code runs on the event loop.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

import grpc

import kvstore.master.kvstore_pb2 as pb
from kvstore.conductor.masters import Masters
from kvstore.conductor.scrape import Identity
from kvstore.config import bearer, is_loopback, split_addresses
from kvstore.daemon.log import Log
from kvstore.errors import InvalidArgument
from kvstore.keys import make_keys
from kvstore.paged.groups import shard_keys
from kvstore.spec import BlockSpec
from kvstore.tokens import Token

# Routing waits at most this long for the master to answer a prefix lookup.
ANSWER_S: Final = 0.25
LOOK_S: Final = 5.0  # The lists of nodes and namespaces are refreshed at this interval.
LOOK_MOST_S: Final = 1.0
# Every COMPARE_S seconds, the conductor switches to the master that sees the most live nodes.
COMPARE_S: Final = 5.0
RETRY_S: Final = 0.5  # While no master answers, the conductor retries at this interval.
REPLICATE_S: Final = 10.0  # `REPLICATE_S` is the timeout of a Replicate call to the master.
# The conductor skips replicating a prefix if this many replications are already running.
REPLICATING_MAX: Final = 16
TROUBLE: Final = (grpc.aio.AioRpcError, asyncio.TimeoutError)


@dataclass(frozen=True, slots=True)
class Held:
    """Says how many leading tokens of a prompt are cached in the store."""

    # For each engine, `beside` says how many of the prompt's tokens its local store node has.
    beside: dict[Identity, int] = field(default_factory=dict)
    # `anywhere` is the length of the cached prefix that every engine can load, in tokens.
    anywhere: int = 0


class Holders:
    """Looks up and replicates prefixes through the master. Must be created on an event loop.

    master: the masters' gRPC addresses, separated by commas.
    ca: the masters' CA certificate file.
    world_size: the TP size to assume if an engine does not report its own.
    """

    def __init__(
        self,
        master: str,
        *,
        ca: Path | None = None,
        world_size: int = 1,
        log: Log,
        token_file: Path | None = None,
    ) -> None:
        self._log, self._world_size = log, world_size
        addresses = split_addresses(master, "master")
        if token_file is not None and ca is None and not all(map(is_loopback, addresses)):
            raise InvalidArgument("the token would go to the master unencrypted; give --master-ca")
        self._token = Token(
            token_file,
            lambda level, words: log.write(level, "token", {"says": words}),
            server=False,
        )
        self._masters = Masters(addresses, ca, REPLICATE_S, log)
        self._trouble = self._copy_trouble = ""
        self._master_up = False  # `_master_up` is True if the last call to the master succeeded.
        self._background: list[asyncio.Future[None]] = []
        # `_specs` maps each namespace id to the settings needed to compute its block keys.
        self._specs: dict[bytes, BlockSpec] = {}
        self._nodes: list[pb.Node] = []
        # `_unknown_nodes` has the node addresses that were already logged as unknown to the master.
        self._unknown_nodes: set[str] = set()
        self._replicating: dict[tuple[str, bytes], asyncio.Future[None]] = {}
        # `replicated` counts the prefixes for which the master has ordered at least one copy.
        self.replicated = 0

    def _call_options(self, timeout_s: float) -> dict[str, Any]:
        """Returns the keyword arguments of a gRPC call: its timeout and any auth token."""
        secret = self._token.secrets[0]
        metadata = [("authorization", bearer(secret))] if secret else None
        return {"timeout": timeout_s, "metadata": metadata}

    async def start(self) -> None:
        """Fetches the nodes and namespaces, then refreshes them in the background."""
        await self.look()
        self._background.append(asyncio.ensure_future(self._follow()))
        if len(self._masters.addresses) > 1:
            self._background.append(asyncio.ensure_future(self._compare()))

    async def close(self) -> None:
        """Cancels the background tasks and closes the channels to the masters."""
        for task in (*self._background, *self._replicating.values()):
            task.cancel()
        await self._masters.close()

    async def _follow(self) -> None:
        waited_s = 0.0
        while True:
            await asyncio.sleep(RETRY_S)
            waited_s += RETRY_S
            if waited_s >= LOOK_S or not self._master_up:
                waited_s = 0.0
                await self.look()

    async def _compare(self) -> None:
        """Periodically switches to the master that sees the most live nodes.

        Failing over on errors is not enough: a master that is cut off from the nodes still answers,
        but its index is stale.
        """
        while True:
            await asyncio.sleep(COMPARE_S)
            stub = self._masters.stub
            better = await self._masters.find_better(self._call_options(LOOK_MOST_S))
            if better is not None and stub is self._masters.stub:
                fields = {"left": self._masters.address}
                self._log.write("warning", "another master hears more of the nodes", fields)
                self._switch_master(better)
                await self.look()

    def _switch_master(self, index: int | None = None) -> None:
        """Switches to another master. Prefix lookups are skipped until its node list arrives."""
        self._masters.fail_over(index)
        self._nodes, self._master_up = [], False

    async def look(self) -> None:
        """Fetches the lists of nodes and namespaces from the first master that answers."""
        for left in reversed(range(len(self._masters.addresses))):
            stub, within = self._masters.stub, self._call_options(LOOK_MOST_S)
            try:
                nodes = await stub.ListNodes(pb.ListNodesRequest(), **within)
                namespaces = await stub.ListNamespaces(pb.ListNamespacesRequest(), **within)
            except TROUBLE as error:
                self._on_call_failed(stub, error, quiet=left > 0)
            else:
                if stub is self._masters.stub:
                    self._learn(nodes, namespaces)
                    return

    def _learn(self, nodes: Any, namespaces: Any) -> None:
        if not self._master_up and len(self._masters.addresses) > 1:
            self._log.write("info", "using a master", {"master": self._masters.address})
        self._master_up = True
        specs = {each.id: _spec_of(each) for each in namespaces.namespaces}
        self._specs = {name: spec for name, spec in specs.items() if spec is not None}
        self._nodes = list(nodes.nodes)

    def node_of(self, engine: Identity) -> str:
        """Returns the address of the engine's local store node.

        Returns "" if that node is draining or is suspected to be down.
        """
        nodes = self._nodes_of(engine)
        well = [node.address for node in nodes if not (node.suspect or node.draining)]
        return next(iter(well), "") if nodes else engine.node

    async def find(self, engines: Sequence[Identity | None], tokens: Any) -> Held:
        """Asks the master how much of a prompt the engines could load from the store.

        The result is empty if the master does not answer, or if a failover happens during the call.
        """
        if not self._nodes:
            return Held()
        known = {each for each in engines if each and self._sources(each, engines)}
        if not any(each and each.namespace for each in engines):
            self._report(
                "no engine names a namespace, routing by history. Engines need the kvstore "
                "connector with the master's address, and their metrics on"
            )
        # Block keys can be computed only for engines with a known namespace.
        if not known:
            return Held()
        self._warn_of_unknown_nodes(known)
        sources = {each: self._sources(each, engines) for each in known}
        kind_of = {e: tuple((s.namespace, s.groups[:1]) for s in sources[e]) for e in known}
        kinds = {kind_of[each]: sources[each] for each in known}
        stub = self._masters.stub
        try:
            found = await asyncio.gather(*(self._match(stub, s, tokens) for s in kinds.values()))
        except TROUBLE as error:
            self._on_call_failed(stub, error)
        # After a failover, drop the old master's reply. Its node numbers are no longer valid.
        if stub is not self._masters.stub:
            return Held()
        self._report("")
        runs = dict(zip(kinds, found, strict=True))
        beside = {
            each: max(runs[kind_of[each]].get(node.number, 0) for node in nodes)
            for each in known
            if (nodes := self._nodes_of(each))
        }
        return Held(beside, min(max(each.values(), default=0) for each in found))

    def _sources(self, engine: Identity, engines: Sequence[Identity | None]) -> list[Identity]:
        """Returns the namespaces that `engine` can load blocks from, each with its KV layout."""
        # A namespace's block keys depend on the KV layout of the engine that writes to it.
        # If no known engine writes to a namespace, assume that it has the KV layout of `engine`.
        writers = {each.namespace: each for each in (*engines, engine) if each}
        return [
            writers.get(name) or Identity(name, "", "", engine.groups[:1])
            for name in engine.readable
            if name in self._specs
        ]

    def replicate(self, engine: Identity, engines: Sequence[Identity | None], tokens: Any) -> None:
        """Asks the master, in the background, to copy the prefix `tokens` to `engine`'s node."""
        node, sources = self.node_of(engine), self._sources(engine, engines)
        if not node or not sources:
            return
        groups = [group for source in sources for group in self._keys(source, tokens)]
        chains = [row.tobytes() for group in groups for row in group]
        name = node, chains[0][-32:]
        if chains[0] and name not in self._replicating and len(self._replicating) < REPLICATING_MAX:
            task = asyncio.ensure_future(self._replicate(chains, node))
            self._replicating[name] = task
            task.add_done_callback(lambda _: self._replicating.pop(name))

    async def _replicate(self, chains: list[bytes], node: str) -> None:
        ordered = 0
        try:
            for keys in chains:
                asked = pb.ReplicateRequest(keys=keys, node=node)
                ordered += (
                    await self._masters.stub.Replicate(asked, **self._call_options(REPLICATE_S))
                ).ordered
        except grpc.aio.AioRpcError as error:
            if error.code().name != self._copy_trouble:
                fields = {"node": node, "reason": error.details()}
                self._log.write("warning", "a prefix is not replicated", fields)
            self._copy_trouble = error.code().name
        else:
            self._copy_trouble = ""
            self.replicated += ordered > 0

    def _groups(self, engine: Identity) -> tuple[tuple[int, int, int], ...]:
        plain = (0, self._specs[engine.namespace].block_tokens, self._world_size)
        return engine.groups or (plain,)

    def _keys(self, engine: Identity, tokens: Any, primary: bool = False) -> list[Any]:
        """Returns the prompt's block keys, as one array per KV cache group.

        Each array has the shape (TP ranks, blocks, 32 bytes). `primary=True` limits the result to
        rank 0 of the first group.
        """
        spec, found = self._specs[engine.namespace], []
        chain = make_keys(spec, tokens).array
        for place, (number, size, shards) in enumerate(self._groups(engine)[: primary or None]):
            step, ranks = max(1, size // spec.block_tokens), range(1 if primary else shards)
            found.append(
                shard_keys(chain[step - 1 :: step], number if place else None, ranks, shards)
            )
        return found

    async def _match(self, stub: Any, sources: Sequence[Identity], tokens: Any) -> dict[int, int]:
        """Asks the master how many of the prompt's leading tokens each node has cached.

        The search covers all namespaces in `sources`. The result is keyed by node number.
        """
        # Skip any namespace that has disappeared from the master's list since the lookup began.
        sources = [each for each in sources if each.namespace in self._specs]
        if not sources:
            return {}
        size, within = self._groups(sources[0])[0][1], self._call_options(ANSWER_S)
        chains = [
            self._keys(each, tokens, primary=True)[0].tobytes()
            for each in sources
            if self._groups(each)[0][1] == size
        ]
        if len(chains) == 1:
            answer = await stub.MatchPrefix(pb.MatchPrefixRequest(keys=chains[0]), **within)
            return {run.node: run.blocks * size for run in answer.runs}
        asked = (stub.Locate(pb.LocateRequest(keys=keys), **within) for keys in chains)
        runs = _leading_runs([answer.keys for answer in await asyncio.gather(*asked)])
        return {node: blocks * size for node, blocks in runs.items()}

    def _nodes_of(self, engine: Identity) -> list[pb.Node]:
        if engine.node:
            return [node for node in self._nodes if node.address == engine.node]
        return [node for node in self._nodes if engine.host and node.host == engine.host]

    def _warn_of_unknown_nodes(self, engines: Collection[Identity]) -> None:
        """Warns once if the master does not know an engine's configured store node.

        Block placement and routing both ignore an unknown node.
        """
        for node in {each.node for each in engines if each.node and not self._nodes_of(each)}:
            if node not in self._unknown_nodes:
                self._unknown_nodes.add(node)
                fields = {"node": node, "known": " ".join(each.address for each in self._nodes)}
                self._log.write("warning", "an engine names a node that the master lacks", fields)

    def _on_call_failed(self, stub: Any, error: BaseException, quiet: bool = False) -> None:
        """Switches to the next master after a failed call, if no other call has done so yet."""
        if stub is not self._masters.stub:
            return
        self._switch_master()
        if quiet:
            return
        why = error.details() if isinstance(error, grpc.aio.AioRpcError) else "it took too long"
        refused = isinstance(error, grpc.aio.AioRpcError) and error.code().name == "UNAUTHENTICATED"
        if refused and self._token.secrets[0]:
            why = "it refuses the token of --token-file"
        # If the error mentions HTTP, the user probably gave --master an HTTP port by mistake.
        if "http" in why.lower():
            why += "; this must be the master's port for gRPC, 7501 by default"
        self._report(f"the master does not answer, routing by history: {why}")

    def _report(self, trouble: str) -> None:
        if trouble.partition(":")[0] != self._trouble.partition(":")[0]:
            level = "warning" if trouble else "info"
            self._log.write(level, trouble or "routing by the master's answers", {})
        self._trouble = trouble


def _leading_runs(chains: Sequence[Any]) -> dict[int, int]:
    """Returns how many of the prompt's leading blocks each node holds, in any namespace.

    `chains` has one list of block locations for each namespace.
    """
    runs: dict[int, int] = {}
    for block, located in enumerate(zip(*chains, strict=True)):
        going_on = {node for each in located for node in each.nodes if runs.get(node, 0) == block}
        if not going_on:
            break
        runs |= dict.fromkeys(going_on, block + 1)
    return runs


def _spec_of(namespace: pb.Namespace) -> BlockSpec | None:
    """Returns a namespace's BlockSpec, or None if the conductor cannot compute the namespace's
    block keys, for example because they use a secret salt.
    """
    try:
        spec = BlockSpec.described(namespace.spec)
    except (InvalidArgument, TypeError):
        return None
    return spec if spec.namespace_id == namespace.id else None
