"""Tests that the master's index matches the nodes' contents, whichever process dies."""

from __future__ import annotations

import itertools
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from itertools import compress
from pathlib import Path
from typing import Any

import grpc
import numpy as np
import pytest
from grpc_reflection.v1alpha import reflection_pb2, reflection_pb2_grpc
from nodes import MasterProcess, NodeProcess, until

import kvstore
import kvstore.master.kvstore_pb2 as pb
import kvstore.master.kvstore_pb2_grpc as pb_grpc
from kvstore import _core
from kvstore.errors import InvalidArgument
from kvstore.keys import keys_from_ids
from kvstore.master.process import MasterOptions

ANY = kvstore.BlockSpec("any", block_bytes=None)
KIB = 1 << 10


class Master(MasterProcess):
    """A master process with methods that call its gRPC API."""

    def ask(self, call: Callable[[Any], Any]) -> Any:
        with grpc.insecure_channel(self.addresses[1]) as channel:
            return call(pb_grpc.MasterStub(channel))

    def nodes(self) -> list[Any]:
        return list(self.ask(lambda stub: stub.ListNodes(pb.ListNodesRequest(), timeout=5)).nodes)

    def holders(self, keys: bytes) -> list[set[str]]:
        """Returns, for each key, the addresses of the nodes that hold it."""
        where = {node.number: node.address for node in self.nodes()}
        located = self.ask(lambda stub: stub.Locate(pb.LocateRequest(keys=keys), timeout=5))
        return [{where[number] for number in each.nodes} for each in located.keys]


def keys_in(joined: bytes) -> list[bytes]:
    return [joined[at : at + 32] for at in range(0, len(joined), 32)]


@pytest.fixture
def master(tmp_path: Path) -> Iterator[Master]:
    running = Master(tmp_path)
    yield running
    running.kill()


def joined(folder: Path, master: Master, **options: Any) -> NodeProcess:
    node = NodeProcess(folder, master=master.address, **options)
    until(lambda: node.address in [each.address for each in master.nodes()])
    return node


@pytest.mark.parametrize(
    "seconds",
    [
        pytest.param(30, marks=[pytest.mark.long, pytest.mark.timeout(240)]),
        pytest.param(300, marks=pytest.mark.long),
    ],
)
def test_the_index_is_what_the_nodes_hold_whoever_dies(
    tmp_path: Path, master: Master, seconds: int
) -> None:
    """The workload mixes puts, evictions, removals and clears with kills, pauses and restarts."""
    random = np.random.default_rng(5)
    names = [f"block {number}" for number in range(400)]
    named = kvstore.arguments.resolve_keys(ANY, names)[0].tobytes()
    nodes = [joined(tmp_path, master), joined(tmp_path, master)]
    stores = [kvstore.connect(node.address, ANY, timeout_s=10) for node in nodes]

    def agree() -> bool:
        truth = [store.exists(names) for store in stores]
        wanted = [
            {node.address for node, held in zip(nodes, truth, strict=True) if held[number]}
            for number in range(len(names))
        ]
        return master.holders(named) == wanted

    end = time.monotonic() + seconds
    for number in itertools.takewhile(lambda _: time.monotonic() < end, itertools.count()):
        for store in stores:
            chosen = [names[i] for i in random.choice(len(names), 100, replace=False)]
            blocks = [bytes(60 * KIB)] * len(chosen)  # An 8 MiB pool holds about 130 such blocks.
            assert store.put(chosen, blocks, chain=False, timeout=10).ok
            store.remove(chosen[:10])
        disturbance = number % 9
        if disturbance == 2:
            # Wait for the clear to reach the other node, where it would make a put stale.
            stores[1].clear()
            until(lambda: len({store.usage().version for store in stores}) == 1)
        elif disturbance == 4:
            master.kill()
            master.start()
        elif disturbance == 6:
            # The node is paused until the master marks it suspect, but keeps its blocks.
            with nodes[0].paused():
                until(lambda: any(each.suspect for each in master.nodes()))
        elif disturbance == 8:
            nodes[1].restart()  # The node returns empty, at the same address.
            until(lambda: stores[1].match_prefix(names[:1]).by_node != {})
        until(lambda: [each.suspect for each in master.nodes()] == [False, False])
        until(agree)
    assert stores[0].usage().evictions > 0
    for store in stores:
        store.close()
    for node in nodes:
        node.kill()


@pytest.mark.long
def test_a_master_knows_a_million_blocks_again_in_seconds(tmp_path: Path, master: Master) -> None:
    """Run with `-s` to print the measurements."""
    spec, blocks, batch = kvstore.BlockSpec("any", block_bytes=64), 1_000_000, 50_000
    node = joined(tmp_path, master, dram=512 << 20)

    def whole_after(count: int, timeout_s: float) -> float:
        began = time.monotonic()
        until(lambda: _core.nodes_at(master.address, b"", 10**10)[1]["keys"] == count, timeout_s)
        return time.monotonic() - began

    with kvstore.connect(node.address, spec, timeout_s=60) as store:
        assert store.settle(60)
        for first in range(0, blocks, batch):
            keys = keys_from_ids(spec, np.arange(first, first + batch, dtype=np.uint64))
            assert store.put(keys, np.zeros((batch, 64), np.uint8), chain=False).ok
        whole_after(blocks, 30)
        master.kill()
        began = time.monotonic()
        master.start()
        whole_after(blocks, 30)
        print(f"\nrestarted: whole after {time.monotonic() - began:.1f} s")
        with master.paused():
            for name in ("first", "second"):
                began = time.monotonic()
                assert not store.put([name], [bytes(64)]).visible
                print(f"frozen: {name} put {(time.monotonic() - began) * 1e3:.1f} ms")
        print(f"thawed: whole after {whole_after(blocks + 2, 30):.1f} s")
    node.kill()


def test_a_node_is_where_it_says_it_is(tmp_path: Path, master: Master) -> None:
    node = NodeProcess(tmp_path, master=master.address, advertise="127.0.0.2:77")
    until(lambda: [each.address for each in master.nodes()] == ["127.0.0.2:77"])
    node.kill()


def test_a_prefix_is_matched_and_a_chain_placed(tmp_path: Path, master: Master) -> None:
    node = joined(tmp_path, master)
    with kvstore.connect(node.address, ANY, timeout_s=10) as store:
        keys = store.keys(range(160))
        assert store.put(keys[:7], [b"x"] * 7).ok
    chain = keys.array.tobytes()

    def runs() -> list[tuple[int, int]]:
        request = pb.MatchPrefixRequest(keys=chain)
        reply = master.ask(lambda stub: stub.MatchPrefix(request, timeout=5))
        return [(run.node, run.blocks) for run in reply.runs]

    (number,) = [each.number for each in master.nodes()]
    until(lambda: runs() == [(number, 7)])
    placed = master.ask(lambda stub: stub.Place(pb.PlaceRequest(key=chain[:32]), timeout=5))
    assert list(placed.nodes) == [number]
    sums = master.ask(lambda stub: stub.GetStatistics(pb.GetStatisticsRequest(), timeout=5))
    assert (sums.keys, sums.nodes, sums.suspects) == (7, 1, 0)
    node.kill()


def test_who_follows_the_events_knows_what_every_node_holds(tmp_path: Path, master: Master) -> None:
    first, second = joined(tmp_path, master), joined(tmp_path, master)
    copy: set[tuple[int, bytes]] = set()
    whole = threading.Event()

    def follow(stub: Any) -> None:
        with suppress(grpc.RpcError):  # The stream fails when the master stops.
            for change in stub.Events(pb.EventsRequest()):
                keys = [(change.node, key) for key in keys_in(change.keys)]
                held = set(compress(keys, change.held))
                if change.anew:
                    copy.clear()
                if change.gone:
                    copy.difference_update([pair for pair in copy if pair[0] == change.node])
                copy.difference_update(set(keys) - held)
                copy.update(held)
                if change.whole:
                    whole.set()

    def agrees() -> bool:
        numbers = {node.address: node.number for node in master.nodes()}
        wanted = {
            (numbers[node.address], bytes(each.key))
            for node, store in ((first, one), (second, other))
            if node.address in numbers
            for each in (store.list() if node.process.poll() is None else [])
        }
        return copy == wanted

    with (
        kvstore.connect(first.address, ANY, timeout_s=10) as one,
        kvstore.connect(second.address, ANY, timeout_s=10) as other,
    ):
        assert one.put([f"old {i}" for i in range(100)], [b"x"] * 100, chain=False).ok
        thread = threading.Thread(target=lambda: master.ask(follow))
        thread.start()
        assert whole.wait(10)
        until(agrees)
        assert other.put([f"new {i}" for i in range(50)], [b"x"] * 50, chain=False).ok
        one.remove([f"old {i}" for i in range(0, 100, 2)])
        until(agrees)
        assert len(copy) == 100
    first.stop()
    # The stopped node has drained its blocks to the other node.
    until(lambda: len(copy) == 100 and len({node for node, _ in copy}) == 1)
    second.stop()
    master.kill()
    thread.join(10)
    assert not thread.is_alive()


@pytest.mark.slow
def test_a_namespace_is_cleared_at_every_node_also_one_that_was_away(
    tmp_path: Path, master: Master
) -> None:
    nodes = [joined(tmp_path, master), joined(tmp_path, master)]
    # This client gives the master the namespace's spec, and keeps the empty namespace from ending.
    naming = kvstore.connect(master.address, ANY, timeout_s=10)
    stores = [kvstore.connect(node.address, ANY, timeout_s=10) for node in nodes]

    def known() -> list[Any]:
        request = pb.ListNamespacesRequest()
        return list(master.ask(lambda stub: stub.ListNamespaces(request, timeout=5)).namespaces)

    def clear() -> Any:
        request = pb.ClearNamespaceRequest(id=ANY.namespace_id)
        return master.ask(lambda stub: stub.ClearNamespace(request, timeout=3))

    def settled() -> bool:  # A master refuses to clear a namespace just after it starts.
        try:
            return bool(clear())
        except grpc.RpcError as error:
            return error.code() is not grpc.StatusCode.UNAVAILABLE

    until(lambda: [len(each.nodes) for each in known()] == [2])
    assert known()[0].spec["model"] == "any"
    until(settled)
    for store in stores:
        assert store.put(["a"], [b"x"]).ok
    assert not clear().behind
    assert not any(store.exists(["a"])[0] for store in stores)
    for store in stores:
        assert store.put(["b"], [b"x"]).ok
    naming.close()
    with nodes[1].paused():
        assert len(clear().behind) == 1
        # The new master learns of the clear from the other node, and informs the paused one.
        master.kill()
        master.start()
        until(lambda: len(master.nodes()) == 1)
        assert not stores[0].exists(["b"])[0]
    until(lambda: not stores[1].exists(["b"])[0])
    assert stores[1].put(["b"], [b"x"]).ok
    for store in stores:
        store.close()
    for node in nodes:
        node.kill()


def test_a_master_that_hangs_keeps_no_node_from_ending(tmp_path: Path, master: Master) -> None:
    node = joined(tmp_path, master)
    with master.paused():
        assert node.stop() == 0


@pytest.mark.parametrize(
    ("method", "request_", "word"),
    [
        ("Register", pb.RegisterRequest(epoch=1, address="nowhere", host="h"), "address="),
        ("Register", pb.RegisterRequest(address="a:1", host="h"), "epoch"),
        ("Register", pb.RegisterRequest(epoch=1, address="a:1"), "host"),
        ("MatchPrefix", pb.MatchPrefixRequest(keys=b"x" * 33), "33 bytes"),
        ("Locate", pb.LocateRequest(keys=b"x" * 31), "31 bytes"),
        ("Place", pb.PlaceRequest(key=b"short"), "key has 5 bytes"),
        ("ClearNamespace", pb.ClearNamespaceRequest(id=b"none"), "is no namespace's"),
        ("Place", pb.PlaceRequest(key=bytes(32), replicas=65), "replicas=65"),
    ],
)
def test_a_wrong_argument_is_named(master: Master, method: str, request_: Any, word: str) -> None:
    with pytest.raises(grpc.RpcError) as caught:
        master.ask(lambda stub: getattr(stub, method)(request_, timeout=5))
    assert caught.value.code() is grpc.StatusCode.INVALID_ARGUMENT
    assert word in caught.value.details()


def test_reports_of_strangers_and_of_half_a_stripe_are_refused(master: Master) -> None:
    def report(**fields: Any) -> grpc.StatusCode:
        with pytest.raises(grpc.RpcError) as caught:
            master.ask(lambda stub: list(stub.Report(iter([pb.Reported(**fields)]), timeout=5)))
        return caught.value.code()  # type: ignore[no-any-return]

    assert report(node=99) is grpc.StatusCode.NOT_FOUND
    request = pb.RegisterRequest(epoch=1, address="a:1", host="h", capacity_bytes=1)
    node = master.ask(lambda stub: stub.Register(request, timeout=5)).node
    part = pb.StripeReport(stripe=3, keys=bytes(32), held=b"\1")
    assert report(node=node.number, stripes=[part]) is grpc.StatusCode.FAILED_PRECONDITION
    odd = pb.StripeReport(stripe=3, whole=True, keys=bytes(33), held=b"\1")
    assert report(node=node.number, stripes=[odd]) is grpc.StatusCode.INVALID_ARGUMENT


def test_generic_clients_find_the_service_by_reflection(master: Master) -> None:
    with grpc.insecure_channel(master.addresses[1]) as channel:
        stub = reflection_pb2_grpc.ServerReflectionStub(channel)
        asked = reflection_pb2.ServerReflectionRequest(list_services="")
        (reply,) = stub.ServerReflectionInfo(iter([asked]), timeout=5)
    names = {service.name for service in reply.list_services_response.service}
    assert {"kvstore.v1.Master", "grpc.health.v1.Health"} <= names


def test_beyond_loopback_only_with_tls_or_a_token(tmp_path: Path) -> None:
    with pytest.raises(InvalidArgument, match="give --tls-cert and"):
        MasterOptions(grpc="0.0.0.0:1")
    with pytest.raises(InvalidArgument, match="there is no token"):
        MasterOptions(listen=("0.0.0.0:1",))
    with pytest.raises(InvalidArgument, match="give both"):
        MasterOptions(tls_cert=tmp_path)
