"""Benchmarks a node in another process against memcpy and raw sockets (native/probe.cc)."""

from __future__ import annotations

import itertools
import os
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial

import numpy as np
from harness import (
    GIB,
    LARGE,
    MEDIUM,
    MIB,
    SMALL,
    TRANSPORTS,
    Array,
    Blocks,
    Memcpy,
    Ours,
    Run,
    aligned,
    connect,
    latency_us,
    shape_name,
    spec_of,
    talking,
    timed,
)
from native_build import compiled
from nodes import NodeProcess, until

import kvstore
from kvstore.replay.processes import NodeAddress, running_node
from workloads.embedded import prompts_in, viewer

# Each pair is the approximate size of a request and of its reply.
MATCH_BYTES, VIEW_BYTES = (256 * 32 + 70, 56), (300, 300)
BASES = {"shm": "shared memory, times memcpy", "tcp": "TCP, times the bare stream"}
TARGETS = {  # Each pair is the minimum put and get throughput, as a fraction of the baseline.
    LARGE: {"shm": (0.75, 0.85), "tcp": (0.75, 0.75)},
    MEDIUM: {"shm": (0.7, 0.7), "tcp": (0.5, 0.5)},
    SMALL: {"tcp": (0.4, 0.4)},
}


class Node:
    def __init__(self, place: NodeAddress, socket: str, pid: int) -> None:
        self.places, self.pid = {"tcp": place, "shm": NodeAddress(socket, place.token)}, pid

    def connect(self, size: int, transport: str, **options: object) -> kvstore.Store:
        return connect(self.places[transport], spec_of(size), transport=transport, **options)


@contextmanager
def node_for(run: Run, payload_bytes: int) -> Iterator[Node]:
    socket = str(run.folder / "node.sock")
    flags = ("--dram", str(payload_bytes + 64 * MIB), "--reserve-blocks", "1", "--socket", socket)
    with running_node(run.folder, *flags) as (place, child):
        yield Node(place, socket, child.process.pid)


class Probe:
    """Measures raw sockets between two processes, by running bench/native/probe.cc."""

    def __init__(self, stack: ExitStack, run: Run, total: int) -> None:
        program, path = compiled(run.folder, "probe"), run.folder / "probe.sock"
        self.server, said = stack.enter_context(talking(program, "serve", path, total))
        self.driver, self.ask = stack.enter_context(talking(program, "drive", said(), path, total))
        assert self.ask() == "ready"

    def stream(self, blocks: Blocks, seconds: dict[str, float], numbers: Array) -> None:
        """Sends the blocks once per kind of stream, and adds each duration to `seconds`."""
        words = (blocks.source.shape[1], blocks.batch, len(numbers))
        for kind in seconds:
            places = blocks.random.permutation(numbers)
            seconds[kind] += float(self.ask("stream", kind, *words, *numbers, *places))

    def trips_us(self, socket: str, sizes: tuple[int, int], count: int) -> Array:
        """Returns the p50 and p99 round-trip latency."""
        nanoseconds = np.array(self.ask("trips", socket, *sizes, count).split(), float)
        return np.percentile(nanoseconds / 1e3, (50, 99))


def transfers(run: Run, probe: Probe, blocks: Blocks, transport: str) -> None:
    size = blocks.source.shape[1]
    shape = shape_name(size, blocks.batch)
    with node_for(run, blocks.source.nbytes) as node, node.connect(size, transport) as store:
        sides = {"store": Ours(store, pid=node.pid)}
        sides |= {"memcpy": Memcpy(run, blocks)} if transport == "shm" else {}
        for _ in run.rounds():
            bare = {"acked": 0.0, "free": 0.0} if transport == "tcp" else {}
            spent = blocks.round(run.in_turn(sides), beside=partial(probe.stream, blocks, bare))
            ours, base = spent["store"], bare.get("acked") or spent["memcpy"].wall
            run.record("put / get", shape, {BASES[transport]: base / ours.wall})
            details = {
                "ratio": base / ours.wall,
                "target, at least": TARGETS[size, blocks.batch][transport],
                "GB/s": blocks.gb / ours.wall,
                "the base's GB/s": blocks.gb / base,
                "client's CPU s/GB": ours.client / blocks.gb,
                "node's CPU s/GB": ours.server / blocks.gb,
            }
            details |= {"bare GB/s without acks": blocks.gb / bare["free"]} if bare else {}
            run.record("in detail, put / get", f"{shape}, {TRANSPORTS[transport]}", details)


def first_passes(run: Run, blocks: Blocks, transport: str) -> None:
    """Times the first transfers of a new node, writer and reader, using pre-faulted buffers."""
    for _ in run.rounds(warm=0):
        with (
            node_for(run, blocks.source.nbytes) as node,
            node.connect(MIB, transport) as writer,
            node.connect(MIB, transport) as reader,
        ):
            first, second = (blocks.round([("", Ours(writer, reader))])[""].wall for _ in range(2))
        figures = {"ratio": second / first, "target, at least": 0.5, "GB/s": blocks.gb / first}
        run.record("the first pass ÷ the second, put / get", TRANSPORTS[transport], figures)


def pin(cores: set[int], *pids: int) -> None:
    for pid in pids:
        for task in os.listdir(f"/proc/{pid}/task"):
            with suppress(ProcessLookupError):  # The thread may have exited since it was listed.
                os.sched_setaffinity(int(task), cores)


def trips(
    run: Run, probe: Probe, node: Node, transport: str, what: str, call: Callable[[], object]
) -> None:
    """Compares a call's latency with a raw round trip. All processes are pinned to cores, because a
    round trip across two cores takes ten times as long as on one.
    """
    sizes, target = (VIEW_BYTES, 3.0) if "view" in what else (MATCH_BYTES, 2.5)
    everywhere, way = os.sched_getaffinity(0), TRANSPORTS[transport]
    first, *others = sorted(everywhere)
    layouts = {**({"a core each": others[0]} if others else {}), "one core": first}
    socket, count = "unix" if transport == "shm" else "tcp", run.scaled(500, 20)
    for layout, core in layouts.items():
        pin({first}, os.getpid(), probe.driver)
        pin({core}, node.pid, probe.server)
        for _ in run.rounds():
            turns = [
                (latency_us(call, count), probe.trips_us(socket, sizes, count)) for _ in range(4)
            ]
            ours, bare = np.median(turns, axis=0)
            details = {"µs": ours, "bare µs": bare, "ratio at p50": ours[0] / bare[0]}
            if core != first:
                details["target, at most"] = target
                run.record("p50, µs / round trips", what, {way: (ours[0], ours[0] / bare[0])})
            run.record("in detail, p50 / p99", f"{what}, {way}, {layout}", details)
    pin(everywhere, os.getpid(), node.pid)


def wire(run: Run, gib: float = 1.0, keys: int = 1_000_000) -> None:
    """Compares a node with single-threaded memcpy and with raw sockets.

    The run needs a compiler, and 7 times --gib of memory. A missed performance target is reported,
    but does not fail the run.
    """
    total, keys = run.scaled(gib * GIB, 32 * MIB), run.scaled(keys)
    with ExitStack() as stack:
        probe = Probe(stack, run, total)
        for shape, targets in TARGETS.items():
            blocks = Blocks(*shape, total, scattered=True)
            for transport in targets:
                transfers(run, probe, blocks, transport)
                if shape == LARGE:
                    first_passes(run, blocks, transport)
        with node_for(run, 64 * MIB) as node, node.connect(16 * MIB, "shm") as store:
            trips(run, probe, node, "shm", "opening and closing a view of 16 MiB", viewer(store))
        node = stack.enter_context(node_for(run, keys * 64))
        prompts = prompts_in(stack.enter_context(node.connect(64, "shm")), keys)
        for transport in TRANSPORTS:
            store = stack.enter_context(node.connect(64, transport))

            def match(store: kvstore.Store = store) -> bool:
                return store.match_prefix(next(prompts)).blocks == 256

            trips(run, probe, node, transport, f"`match_prefix` of 256 among {keys:,} keys", match)


def release(run: Run) -> None:
    """Compares two commits on one TCP path with one copy thread. The word --against is optional.

    A node sends zero-copy to targets that have PyTorch's alignment. The last table compares shared
    memory with memcpy. The run needs 2 GiB per commit.
    """
    total = run.scaled(512 * MIB, 32 * MIB)
    with node_for(run, total) as node:
        ways = {"sent without a copy": 64, "sent as a copy": 16}
        for (size, batch), (way, in_page) in itertools.product((LARGE, MEDIUM), ways.items()):
            blocks = Blocks(size, batch, total)
            blocks.target = aligned(blocks.source.shape, in_page=in_page)
            with node.connect(size, "tcp", copy_threads=1) as store:
                for _ in run.rounds():
                    spent = blocks.round([("", Ours(store, pid=node.pid))])[""]
                    put, get = spent.wall
                    figures = {
                        "put": put,
                        "get": get,
                        "the node's CPU time in gets": spent.server[1],
                    }
                    run.record("seconds", f"{shape_name(size, batch)}, {way}", figures)
        blocks = Blocks(2 * MIB, 16, total, scattered=True)
        with node.connect(2 * MIB, "shm", copy_threads=1) as store:
            sides = {"store": Ours(store), "memcpy": Memcpy(run, blocks)}
            for _ in run.rounds():
                spent = blocks.round(run.in_turn(sides))
                ratio = spent["memcpy"].wall / spent["store"].wall
                run.record("times memcpy", "2 MiB x 16, shared memory", {"put / get": ratio})


def restart(run: Run) -> None:
    """Times a client's first match after its node, with 2 GiB mapped, is killed and restarted."""
    with (
        NodeProcess(run.folder, dram=run.scaled(2 * GIB, 8 * MIB)) as node,
        kvstore.connect(node.address, spec_of(64), transport="shm", timeout_s=30) as store,
    ):
        answers: list[bool] = []
        for _ in run.rounds(warm=0):
            # The client backs off after a refused connection, so wait until it has reconnected.
            until(lambda: bool(store.match_prefix(["a"]).by_node))
            assert store.settle(60)
            time.sleep(1)  # The client maps the pages in the background.
            node.restart()
            seconds = timed(lambda: answers.append(bool(store.match_prefix(["a"]).by_node)))
            figures = {"ms": 1e3 * seconds, "answered by the new node": answers[-1]}
            run.record("after a restart", "the first match", figures)
