"""Blocks read from another process over UCX: the store, NIXL, UCXX, and UCX's own calls.

    python bench/ucx.py [--json]

Over TCP on one machine: no RDMA card is needed. The extra [ucx] is, since ucx.cc is built with its
headers ($CXX or g++). NIXL is left out where nixl-cu12 is not installed, and UCXX, the Python
binding that took ucx-py's place, without ucxx-cu12. The sides take turns; figures are medians over
rounds, and all blocks are compared. NIXL and UCXX compute no checksums, the others do.
"""

from __future__ import annotations

import argparse
import asyncio
import importlib.util
import json
import multiprocessing
import os
import shlex
import statistics
import subprocess
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, Protocol

import numpy as np

import kvstore
from kvstore.replay.processes import running_node

SIZES = ((1 << 20, 32), (64 << 10, 64))  # bytes of a block, blocks in a batch
TOTAL = 256 << 20
BATCHES = 8  # in a turn
ROUNDS = 7
HERE = Path(__file__).parent


class Side(Protocol):
    def read(self, numbers: np.ndarray) -> float:
        """Seconds to have these blocks here; they are compared after that."""


def blocks_of(numbers: np.ndarray, block_bytes: int) -> np.ndarray:
    words = np.arange(block_bytes // 8, dtype=np.uint64)
    places = numbers.astype(np.uint64)[:, None] * np.uint64(len(words)) + words
    return ((places + np.uint64(1)) * np.uint64(0x9E3779B97F4A7C15)).view(np.uint8)


class Ours:
    def __init__(self, stack: ExitStack, folder: Path, block_bytes: int, batch: int) -> None:
        node, _ = stack.enter_context(running_node(folder, "--dram", str(2 * TOTAL), "--ucx"))
        spec = kvstore.BlockSpec("bench", block_bytes=block_bytes)
        self.store = stack.enter_context(
            kvstore.connect(node.address, spec, token=node.token, transport="ucx", timeout_s=60)
        )
        self.target = np.zeros((batch, block_bytes), np.uint8)
        for some in np.arange(TOTAL // block_bytes).reshape(-1, batch):
            assert self.store.put(self.names(some), blocks_of(some, block_bytes)).ok

    def names(self, numbers: np.ndarray) -> list[str]:
        return [f"block {number}" for number in numbers]

    def read(self, numbers: np.ndarray) -> float:
        self.target.fill(0)
        names = self.names(numbers)
        began = time.perf_counter()
        assert self.store.get(names, self.target).ok
        took = time.perf_counter() - began
        assert np.array_equal(self.target, blocks_of(numbers, self.target.shape[1]))
        return took


class Raw:
    """ucx.cc"""

    def __init__(self, stack: ExitStack, folder: Path, block_bytes: int) -> None:
        found = importlib.util.find_spec("libucx")
        if found is None or found.origin is None:
            raise SystemExit("UCX is missing: pip install '.[ucx]'")
        ucx, program = Path(found.origin).parent, str(folder / "ucx")
        command = [
            *(*shlex.split(os.environ.get("CXX", "g++")), "-O3", "-std=c++20"),
            *(f"-I{HERE.parent / 'cpp'}", f"-I{ucx / 'include'}", str(HERE / "ucx.cc")),
            *(str(HERE.parent / f"cpp/values/{name}.cc") for name in ("crc32c", "copy_loop")),
            *("-o", program, f"-L{ucx / 'lib'}"),
            *("-lucp", "-lucs", f"-Wl,-rpath,{ucx / 'lib'}"),
        ]
        subprocess.run(command, check=True)
        where = stack.enter_context(talking(program, "serve", str(TOTAL)))("").split()
        self.ask = stack.enter_context(talking(program, "read", *where, str(TOTAL)))
        assert self.ask("") == "ready"
        self.block_bytes = block_bytes

    def read(self, numbers: np.ndarray) -> float:
        words = (self.block_bytes, len(numbers), *numbers)
        return float(self.ask(" ".join(map(str, words)) + "\n"))


@contextmanager
def talking(*command: str) -> Iterator[Any]:
    """Yields a call that says a line to it, if any, and returns the next of its own."""
    child = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
    assert child.stdin is not None
    assert child.stdout is not None
    told, said = child.stdin, child.stdout

    def ask(line: str) -> str:
        told.write(line)
        told.flush()
        answer = said.readline().strip()
        assert answer, f"{command[0]} ended"
        return answer

    try:
        yield ask
    finally:
        child.kill()
        child.wait()


def start(stack: ExitStack, task: Any, *given: Any) -> Connection:
    """Runs `task(pipe, *given)` in another process; the pipe's other end."""
    spawning = multiprocessing.get_context("spawn")
    here, there = spawning.Pipe()
    child = spawning.Process(target=task, args=(there, *given), daemon=True)
    child.start()
    there.close()  # if it ends, so does the wait for it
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

    def read(self, numbers: np.ndarray) -> float:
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
    await asyncio.Event().wait()  # it is killed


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
    """In processes of its own: it brings another UCX."""

    def __init__(self, stack: ExitStack, block_bytes: int, batch: int) -> None:
        port = start(stack, run_ucxx, serve_ucxx, block_bytes, batch).recv()
        self.pipe = start(stack, run_ucxx, read_ucxx, port, block_bytes, batch)

    def read(self, numbers: np.ndarray) -> float:
        self.pipe.send(numbers)
        return float(self.pipe.recv())


def measure(block_bytes: int, batch: int) -> dict[str, float]:
    """GB/s by side."""
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="kvstore-ucx-")))
        sides: dict[str, Side] = {
            "kvstore": Ours(stack, folder, block_bytes, batch),
            "UCX's own calls": Raw(stack, folder, block_bytes),
        }
        if importlib.util.find_spec("nixl_cu12"):
            sides["NIXL"] = Nixl(stack, block_bytes, batch)
        if importlib.util.find_spec("ucxx"):
            sides["UCXX"] = Ucxx(stack, block_bytes, batch)
        random = np.random.default_rng(1)
        spent: dict[str, list[float]] = {name: [] for name in sides}
        for turn in range(-1, ROUNDS):  # the first does not count: connections are made
            order = random.permutation(TOTAL // block_bytes)[: BATCHES * batch]
            names = list(sides)
            for name in names[turn % len(names) :] + names[: turn % len(names)]:
                took = sum(sides[name].read(some) for some in order.reshape(-1, batch))
                if turn >= 0:
                    spent[name].append(took)
        amount = BATCHES * batch * block_bytes / 1e9
        return {name: amount / statistics.median(times) for name, times in spent.items()}


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--json", action="store_true")
    given = parser.parse_args()
    os.environ["UCX_TLS"] = "tcp"
    results = {f"{size >> 10} KiB x {batch}": measure(size, batch) for size, batch in SIZES}
    if given.json:
        print(json.dumps(results), flush=True)
    else:
        show(results)
    os._exit(0)  # NIXL brings a UCX of its own, and two of them crash as a process ends


def show(results: dict[str, dict[str, float]]) -> None:
    for title, speeds in results.items():
        for name, speed in speeds.items():
            share = speeds["kvstore"] / speed
            print(
                f"{title:13} {name:16} {speed:5.2f} GB/s   kvstore / this {share:.2f}", flush=True
            )


if __name__ == "__main__":
    main()
