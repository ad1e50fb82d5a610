"""This version beside a release, over one path: `python bench/release.py FOLDER`.

FOLDER has the release's package: `pip install --no-deps --target FOLDER SOURCE`. Each version has
a node and a client of its own. They take turns, 15 rounds of 512 MiB each way, and all bytes are
compared. The last line is this version's shared memory beside memcpy, both with one thread.
"""

import itertools
import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import numpy as np
from limits import memcpy_blocks

import kvstore
from kvstore.replay.bench import process_cpu_s
from kvstore.replay.processes import running_node

ROUNDS, BYTES = 15, 512 << 20
BATCHES = ((1 << 20, 32), (64 << 10, 64))  # bytes of a block, blocks in a batch
IN_PAGE = {"PyTorch": 64, "NumPy": 16}  # where in a page their large arrays begin


def one_round(
    node, pid: int, transport: str, block_bytes: int, batch: int, in_page: int
) -> dict[str, float]:
    """Returns seconds."""
    spec = kvstore.BlockSpec("release", block_bytes=block_bytes)
    source = np.random.default_rng().integers(0, 1 << 63, BYTES // 8).view(np.uint8)
    source = source.reshape(-1, block_bytes)
    memory, keys = np.ones(BYTES + 8192, np.uint8), [str(n) for n in range(len(source))]
    target = memory[-memory.ctypes.data % 4096 + in_page :][:BYTES].reshape(source.shape)
    options = {"transport": transport, "copy_threads": 1, "timeout_s": 30, "token": node.token}
    took = {}
    with kvstore.connect(node.address, spec, **options) as store:
        store.settle(60)
        for _ in range(2):  # The first pass maps the pool.
            store.clear()
            for call, blocks in ((store.put, source), (store.get, target)):
                began, cpu_s = time.perf_counter(), process_cpu_s(pid)
                for first in range(0, len(keys), batch):
                    assert call(keys[first : first + batch], blocks[first : first + batch]).ok
                took[call.__name__] = time.perf_counter() - began
                took["node's CPU in gets"] = process_cpu_s(pid) - cpu_s
        assert (source == target).all()
        store.clear()
    order = list(range(len(source)))
    return took | {"memcpy": memcpy_blocks(target, source, order, order)}


def work() -> None:
    with (
        tempfile.TemporaryDirectory() as folder,
        running_node(Path(folder), "--dram", "768MiB") as (node, child),
    ):
        for line in sys.stdin:
            print(json.dumps(one_round(node, child.process.pid, *json.loads(line))), flush=True)


def main(release: str) -> None:
    def start(environment: dict[str, str]) -> subprocess.Popen[str]:
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        words = [sys.executable, str(Path(__file__).resolve()), "--work"]
        return subprocess.Popen(words, env=os.environ | environment, cwd="/", **pipes)

    def ask(side: subprocess.Popen[str], *case: object) -> dict[str, float]:
        print(json.dumps(case), file=side.stdin, flush=True)
        return json.loads(side.stdout.readline())

    with start({}) as new, start({"PYTHONPATH": str(Path(release).resolve())}) as old:
        for (size, batch), (library, in_page) in itertools.product(BATCHES, IN_PAGE.items()):
            print(f"TCP, {size >> 10} KiB x {batch}, targets aligned as by {library}:")
            rounds = [
                {
                    side: ask(side, "tcp", size, batch, in_page)
                    for side in (new, old)[:: (-1) ** turn]
                }
                for turn in range(ROUNDS)
            ]
            for what in ("put", "get", "node's CPU in gets"):
                ratio = statistics.median(each[new][what] / each[old][what] for each in rounds)
                print(f"  {what}: {ratio:.2f} of the release's time")
        rounds = [ask(new, "shm", 2 << 20, 16, IN_PAGE["NumPy"]) for _ in range(ROUNDS)]
        for what in ("put", "get"):
            ratio = statistics.median(each["memcpy"] / each[what] for each in rounds)
            print(f"shared memory, 2 MiB x 16, {what}: {ratio:.2f} of memcpy's speed")


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["--work"]:
            work()
        case [folder] if Path(folder, "kvstore").is_dir():
            main(folder)
        case _:
            sys.exit(__doc__)
