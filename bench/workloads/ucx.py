"""Compares reads from another process over UCX by kvstore, NIXL, UCXX and raw UCX calls.

Each class's `read` returns the transfer time in seconds, and verifies the blocks untimed.
"""

from __future__ import annotations

import asyncio
import importlib.util
import multiprocessing
import os
import time
from contextlib import ExitStack, suppress
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

import numpy as np
from harness import LARGE, MEDIUM, MIB, Array, Run, connect, shape_name, spec_of, talking
from native_build import compiled

from kvstore.replay.processes import running_node

TOTAL = 256 * MIB


def blocks_of(numbers: Array, block_bytes: int) -> Array:
    words = np.arange(block_bytes // 8, dtype=np.uint64)
    places = numbers.astype(np.uint64)[:, None] * np.uint64(len(words)) + words
    return ((places + np.uint64(1)) * np.uint64(0x9E3779B97F4A7C15)).view(np.uint8)


class Ours:
    def __init__(self, stack: ExitStack, folder: Path, block_bytes: int, batch: int) -> None:
        node, _ = stack.enter_context(running_node(folder, "--dram", str(2 * TOTAL), "--ucx"))
        self.store = stack.enter_context(connect(node, spec_of(block_bytes), transport="ucx"))
        self.target = np.zeros((batch, block_bytes), np.uint8)
        for some in np.arange(TOTAL // block_bytes).reshape(-1, batch):
            assert self.store.put(self.names(some), blocks_of(some, block_bytes)).ok

    def names(self, numbers: Array) -> list[str]:
        return [f"block {number}" for number in numbers]

    def read(self, numbers: Array) -> float:
        self.target.fill(0)
        names = self.names(numbers)
        began = time.perf_counter()
        assert self.store.get(names, self.target).ok
        took = time.perf_counter() - began
        assert np.array_equal(self.target, blocks_of(numbers, self.target.shape[1]))
        return took


class Raw:
    """Reads with raw UCX calls, by running the program in bench/native/ucx.cc."""

    def __init__(self, stack: ExitStack, program: str, block_bytes: int) -> None:
        _, said = stack.enter_context(talking(program, "serve", TOTAL))
        _, self.ask = stack.enter_context(talking(program, "read", *said().split(), TOTAL))
        assert self.ask() == "ready"
        self.block_bytes = block_bytes

    def read(self, numbers: Array) -> float:
        return float(self.ask(self.block_bytes, len(numbers), *numbers))


def start(stack: ExitStack, task: Any, *given: Any) -> Connection:
    """Runs `task(pipe, *given)` in another process, and returns the parent's end of the pipe."""
    spawning = multiprocessing.get_context("spawn")
    here, there = spawning.Pipe()
    child = spawning.Process(target=task, args=(there, *given), daemon=True)
    child.start()
    there.close()  # Closing this copy lets the parent see EOF if the child exits.
    stack.callback(child.kill)
    return here


def nixl_agent(name: str) -> Any:
    from nixl_cu12 import _api

    return _api.nixl_agent(name, _api.nixl_agent_config(backends=["UCX"]))


def serve_nixl(pipe: Connection) -> None:
    agent = nixl_agent("target")
    memory = blocks_of(np.arange(1), TOTAL)
    agent.register_memory([(memory.ctypes.data, TOTAL, 0, "")], "DRAM")
    pipe.send((agent.get_agent_metadata(), memory.ctypes.data))
    with suppress(EOFError):
        pipe.recv()


class Nixl:
    def __init__(self, stack: ExitStack, block_bytes: int, batch: int) -> None:
        self.pipe = start(stack, serve_nixl)
        self.agent = nixl_agent("reader")
        self.target = np.zeros((batch, block_bytes), np.uint8)
        here = (self.target.ctypes.data, self.target.nbytes, 0, "")
        self.agent.register_memory([here], "DRAM")
        metadata, self.begin = self.pipe.recv()
        self.agent.add_remote_agent(metadata)

    def read(self, numbers: Array) -> float:
        self.target.fill(0)
        size = self.target.shape[1]
        began = time.perf_counter()
        to = [(row.ctypes.data, size, 0) for row in self.target]
        of = [(self.begin + int(number) * size, size, 0) for number in numbers]
        descriptors = (self.agent.get_xfer_descs(each, "DRAM") for each in (to, of))
        transfer = self.agent.initialize_xfer("READ", *descriptors, "target")
        state = self.agent.transfer(transfer)
        while state == "PROC":
            state = self.agent.check_xfer_state(transfer)
        took = time.perf_counter() - began
        assert state == "DONE", state
        self.agent.release_xfer_handle(transfer)
        assert np.array_equal(self.target, blocks_of(numbers, size))
        return took


async def serve_ucxx(pipe: Connection, block_bytes: int, batch: int) -> None:
    import ucxx

    blocks = blocks_of(np.arange(1), TOTAL).reshape(-1, block_bytes)

    async def answer(endpoint: Any) -> None:
        numbers = np.zeros(batch, np.int64)
        while True:
            await endpoint.recv(numbers)
            await asyncio.gather(*(endpoint.send(blocks[number]) for number in numbers))

    listener = ucxx.create_listener(answer)
    pipe.send(listener.port)
    await asyncio.Event().wait()  # Serve until the parent kills this process.


async def read_ucxx(pipe: Connection, port: int, block_bytes: int, batch: int) -> None:
    import ucxx

    endpoint = await ucxx.create_endpoint("127.0.0.1", port)
    target = np.zeros((batch, block_bytes), np.uint8)
    while True:
        numbers = pipe.recv()
        target.fill(0)
        began = time.perf_counter()
        await endpoint.send(numbers)
        await asyncio.gather(*(endpoint.recv(row) for row in target))
        took = time.perf_counter() - began
        assert np.array_equal(target, blocks_of(numbers, block_bytes))
        pipe.send(took)


def run_ucxx(pipe: Connection, task: Any, *given: int) -> None:
    asyncio.run(task(pipe, *given))


class Ucxx:
    """Reads with UCXX, which runs in separate processes because it loads its own copy of UCX."""

    def __init__(self, stack: ExitStack, block_bytes: int, batch: int) -> None:
        port = start(stack, run_ucxx, serve_ucxx, block_bytes, batch).recv()
        self.pipe = start(stack, run_ucxx, read_ucxx, port, block_bytes, batch)

    def read(self, numbers: Array) -> float:
        self.pipe.send(numbers)
        return float(self.pipe.recv())


def ucx(run: Run) -> None:
    """Reads over UCX's TCP transport. It needs the extra [ucx] and a compiler, but no RDMA NIC.

    NIXL (nixl-cu12) and UCXX (ucxx-cu12) are measured where they are installed. They compute no
    checksums, and the others do.
    """
    os.environ["UCX_TLS"] = "tcp"
    if (found := importlib.util.find_spec("libucx")) is None:
        raise SystemExit("UCX is missing: pip install '.[ucx]'")
    home, random = Path(found.origin).parent, np.random.default_rng(1)
    program, ours = compiled(run.folder, "ucx", KVSTORE_UCX_FOLDER=home), '`transport="ucx"`'
    for size, batch in (LARGE, MEDIUM):
        with ExitStack() as stack:
            sides: dict[str, Any] = {ours: Ours(stack, run.folder, size, batch)}
            sides["UCX's own calls"] = Raw(stack, program, size)
            for name, package, kind in (("NIXL", "nixl_cu12", Nixl), ("UCXX", "ucxx", Ucxx)):
                if importlib.util.find_spec(package):
                    sides[name] = kind(stack, size, batch)
            for _ in run.rounds():
                order = random.permutation(TOTAL // size).reshape(-1, batch)[: run.scaled(8)]
                took = {name: sum(map(side.read, order)) for name, side in run.in_turn(sides)}
                rows = {name: order.size * size / 1e9 / took[name] for name in sides}
                rows |= {f"ours ÷ {name}": took[name] / took[ours] for name in [*sides][1:]}
                for name, value in rows.items():
                    run.record("GB/s", name, {shape_name(size, batch): value})
