"""One script on Mooncake Store and on kvstore's module for it: `python bench/mooncake_api.py`.

Beside both stand kvstore's native calls. Sides, turns and checks are those of compare.py, and all
sides go through a master. It needs mooncake-transfer-engine-non-cuda, and 6 GiB of memory.
"""

from __future__ import annotations

import argparse
import os
import statistics
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path

import compare
import numpy as np

from kvstore.integrations.mooncake import MooncakeDistributedStore
from kvstore.replay.processes import running_cluster

SIZES = ((64 << 10, 64), (1 << 20, 32))
THEIRS, MODULE, NATIVE = "Mooncake, tcp", "the module, {}", "native calls, {}"


class Module(compare.Mooncake):
    """Its puts and gets are those that run on Mooncake."""

    def __init__(self, address: str, transport: str, memory: np.ndarray) -> None:
        os.environ["KVSTORE_MOONCAKE_TRANSPORT"] = transport
        self.store = MooncakeDistributedStore()
        assert self.store.setup("127.0.0.1", "", 0, 64 << 20, "tcp", "", address) == 0
        assert self.store.register_buffer(memory.ctypes.data, memory.nbytes) == 0


class OneByOne(compare.Side):
    """`put` and `get` of single `bytes`, on the client of another side."""

    def __init__(self, side: compare.Mooncake) -> None:
        self.store = side.store

    def put(self, keys: list[str], blocks: np.ndarray) -> None:
        assert not any(map(self.store.put, keys, blocks))

    def get(self, keys: list[str], out: np.ndarray) -> None:
        for key, row in zip(keys, out, strict=True):
            row[:] = np.frombuffer(self.store.get(key), np.uint8)


def open_sides(stack: ExitStack, folder: Path, memories: list[np.ndarray]) -> dict[str, tuple]:
    where = stack.enter_context(compare.mooncake_master(folder))
    server = (sys.executable, "-c", compare.MOONCAKE_SERVER, f"127.0.0.1:{compare.free_port()}")
    stack.enter_context(compare.process(folder, *server, *where, str(compare.POOL), ready="ready"))
    filler = np.ones((32, 1 << 20), np.uint8)
    writer = compare.Mooncake(where, [memories[0], filler])
    writer.populate(filler)
    sides = {THEIRS: (writer, compare.Mooncake(where, memories[1:]))}

    place, _ = stack.enter_context(running_cluster(folder, 1, "--dram", str(compare.POOL)))
    token = folder / "module.token"
    token.touch(0o600)
    token.write_bytes(place.token)
    os.environ["KVSTORE_TOKEN_FILE"] = str(token)
    stack.callback(os.environ.pop, "KVSTORE_TOKEN_FILE")
    for transport in ("tcp", "shm"):
        module = tuple(Module(place.address, transport, each) for each in memories)
        native = tuple(compare.Ours(place, transport, memories[0].shape[1]) for _ in memories)
        sides |= {MODULE.format(transport): module, NATIVE.format(transport): native}
    for pair in sides.values():
        for side in pair:
            stack.callback(side.store.close)
    for name in (THEIRS, MODULE.format("tcp")):
        sides[f"{name}, one by one"] = tuple(map(OneByOne, sides[name]))
    return sides


def measure(block_bytes: int, count: int, rounds: int) -> dict[str, np.ndarray]:
    """GB/s of put and of get in each round, by side."""
    source = np.random.default_rng(1).integers(0, 256, (count, block_bytes), np.uint8)
    target, spent = np.empty_like(source), {}
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="kvstore-compare-")))
        sides = open_sides(stack, folder, [source, target])
        names = list(sides)
        for number in range(-1, rounds):  # the first does not count: pages are new
            for name in names[
                :: 1 if number % 2 else -1
            ]:  # Who follows a side finds its pages warm.
                seconds = compare.turn(sides[name], f"{name}.{number}", source, target)
                spent.setdefault(name, []).append(seconds)
                if isinstance(sides[name][0], compare.Ours):  # No side has to evict.
                    sides[name][0].store.clear()
                else:
                    assert sides[name][0].store.remove_all(True) > 0
    amount = source.nbytes * compare.BATCHES / 1e9
    return {name: amount / np.array(spent[name][1:]) for name in names}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=6)
    rounds = parser.parse_args().rounds
    pairs = [(MODULE.format("tcp"), THEIRS)]
    pairs += [(MODULE.format(each), NATIVE.format(each)) for each in ("tcp", "shm")]
    pairs += [tuple(f"{name}, one by one" for name in pairs[0])]
    for size, count in SIZES:
        speeds = measure(size, count, rounds)
        rows = speeds | {f"{a} / {b}": speeds[a] / speeds[b] for a, b in pairs}
        print(f"\n{size >> 10} KiB x {count}: put and get, in GB/s or as the median of the ratios")
        for name, values in rows.items():
            print(*(f"{statistics.median(each):6.2f}" for each in values.T), "", name)


if __name__ == "__main__":
    os.environ.setdefault("MC_LOG_LEVEL", "ERROR")
    main()
