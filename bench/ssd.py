"""The SSD tier beside what the disk gives: `python bench/ssd.py FOLDER [--json]`, with fio.

FOLDER is on the disk to measure. fio (io_uring, direct, the same sizes and depth) and the store
take turns, medians over rounds, all payloads compared:

- cold gets of a batch beside fio's random reads;
- what eviction writes, beside fio's writes in order;
- gets from memory while the disk reads and writes, beside the same gets alone;
- the same gets beside Mooncake Store with its SSD offload, where that is installed (compare.py);
- bytes written for each that came, where blocks come and go (a synthetic trace at a third of its
  blocks), and how soon 100,000 blocks are served after a start.
"""

from __future__ import annotations

import argparse
import json
import os
import re
import shutil
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
from compare import MOONCAKE_MASTER, Mooncake, mooncake_master

import kvstore
from kvstore.replay.replay import ReplayOptions, replay
from kvstore.replay.workload import make_trace, summarize

MIB = 1 << 20
SIZES = ((MIB, 32), (64 << 10, 64))  # bytes of a block, blocks in a batch
ON_DISK = 2560 * MIB
NEW = 768 * MIB  # written in a turn
ROUNDS = 5


def fio(name: Path, kind: str, block_bytes: int, depth: int, size: int, offset: int = 0) -> float:
    """Bytes a second, each moved once: a virtual disk has a cache of its own."""
    said = subprocess.run(
        [
            *("fio", "--name=beside", f"--filename={name}", f"--size={size}", "--direct=1"),
            *("--ioengine=io_uring", f"--iodepth={depth}", f"--rw={kind}", f"--bs={block_bytes}"),
            *(f"--offset={offset}", "--output-format=json"),
        ],
        check=True,
        capture_output=True,
    )
    job = json.loads(said.stdout)["jobs"][0]
    return float(job["write" if "write" in kind else "read"]["bw_bytes"])


def rows(numbers: np.ndarray, block_bytes: int) -> np.ndarray:
    """Blocks that tell their number in every 8 bytes."""
    words = np.arange(block_bytes // 8, dtype=np.uint64)
    return (numbers[:, None].astype(np.uint64) * 0x9E3779B97F4A7C15 + words).view(np.uint8)


def names(numbers: np.ndarray) -> list[str]:
    return [f"block {number}" for number in numbers]


def beside_fio(folder: Path, block_bytes: int, batch: int) -> dict[str, float]:
    """Reads and writes as shares of fio's."""
    spec = kvstore.BlockSpec(model="bench", block_bytes=block_bytes)
    count = ON_DISK // block_bytes
    reads, writes = [], []
    with kvstore.open(
        spec, dram="128MiB", ssd=folder / "tier", ssd_capacity=3 * ON_DISK, timeout_s=60
    ) as store:
        fio(folder / "fio", "write", 4 * MIB, 8, ON_DISK)
        spare = 256 * MIB // block_bytes
        put_blocks(store, np.arange(-spare, count + spare), block_bytes, batch)
        get_blocks(store, np.arange(-spare, 0), block_bytes, batch)  # nothing is left to write
        time.sleep(1)
        order = np.random.default_rng(1).permutation(count)
        share = ON_DISK // ROUNDS
        for turn, mine in enumerate(np.split(order, ROUNDS)):  # each is read once: cold
            disk = fio(folder / "fio", "randread", block_bytes, batch, share, turn * share)
            reads.append((get_blocks(store, mine, block_bytes, batch), disk))
        for turn in range(ROUNDS):
            disk = fio(folder / f"fio{turn}", "write", 4 * MIB, 8, NEW)  # new, as the tier's file
            new = 2 * count + np.arange(NEW // block_bytes) + turn * (NEW // block_bytes)
            writes.append((written_by_puts(store, new, block_bytes, batch), disk))
    return {
        "get / random read": statistics.median(ours / disk for ours, disk in reads),
        "demotion / write": statistics.median(ours / disk for ours, disk in writes),
        "fio's slowest read, GB/s": min(disk for _, disk in reads) / 1e9,
        "fio's fastest read, GB/s": max(disk for _, disk in reads) / 1e9,
    }


def beside_mooncake(folder: Path, block_bytes: int, batch: int) -> dict[str, float]:
    """Both have blocks on the disk that memory has no room for. Of Mooncake's only those count that
    came back right.
    """
    spec = kvstore.BlockSpec(model="bench", block_bytes=block_bytes)
    source, target = (np.zeros((batch, block_bytes), np.uint8) for _ in range(2))
    count = 768 * MIB // block_bytes // batch * batch
    os.environ |= {
        "MOONCAKE_OFFLOAD_STORAGE_BACKEND_DESCRIPTOR": "bucket_storage_backend",
        "MOONCAKE_OFFLOAD_HEARTBEAT_INTERVAL_SECONDS": "1",
        "MOONCAKE_OFFLOAD_USE_URING": "1",
        "GLOG_minloglevel": "3",
        "MOONCAKE_OFFLOAD_LOCAL_BUFFER_SIZE_BYTES": str(256 * MIB),
    }
    flags = ("--enable_offload=true", "--default_kv_lease_ttl=0")
    pool, disk = 256 * MIB, folder / "mooncake"
    disk.mkdir()
    with (
        mooncake_master(folder, *flags) as where,
        kvstore.open(
            spec, dram=pool, ssd=folder / "tier", ssd_capacity=ON_DISK, timeout_s=60
        ) as ours,
    ):
        other = Mooncake(where, [source, target], pool, str(disk))
        theirs = other.store
        places = [[row.ctypes.data for row in memory] for memory in (source, target)]
        sizes = [block_bytes] * batch

        def read(numbers: np.ndarray) -> tuple[float, int]:
            """Bytes a second inside the calls, and how many blocks it had."""
            spent, had = 0.0, 0
            for some in numbers.reshape(-1, batch):
                began = time.perf_counter()
                got = np.array(theirs.batch_get_into(names(some), places[1], sizes)) > 0
                spent += time.perf_counter() - began
                had += int((got & (target == rows(some, block_bytes)).all(axis=1)).sum())
            return had * block_bytes / spent, had

        numbers = np.arange(count)
        for some in numbers.reshape(-1, batch):
            source[:] = rows(some, block_bytes)
            assert ours.put(names(some), source).ok
            while any(theirs.batch_put_from(names(some), places[0], sizes)):
                time.sleep(0.1)  # no room: until its next heartbeat
            if some[0] * block_bytes % (pool // 4) == 0:
                time.sleep(1.1)  # it offloads once a second
        time.sleep(3)
        old = numbers[: count // 2 // batch * batch]  # memory has the newest
        shares, had = [], 0
        for turn in np.array_split(old.reshape(-1, batch), ROUNDS):
            speed, held = read(turn.ravel())
            had += held
            if held:  # it drops what it evicts before its offload has come to it
                shares.append(get_blocks(ours, turn.ravel(), block_bytes, batch) / speed)
        theirs.close()
    share = statistics.median(shares or [float("nan")])
    return {"get / Mooncake's": share, "right from Mooncake": had / len(old)}


def written_by_puts(
    store: kvstore.Store, numbers: np.ndarray, block_bytes: int, batch: int
) -> float:
    """Bytes a second that puts of new blocks make eviction write; making them does not count."""
    parts = np.array_split(numbers, len(numbers) // batch)
    made = [(names(some), rows(some, block_bytes)) for some in parts]
    for i, (keys, blocks) in enumerate(made):
        if i == len(made) // 2:  # what is in memory on its way has its steady size now
            before = store.usage().ssd_written_bytes
            began = time.perf_counter()
        assert store.put(keys, blocks).ok
    return (store.usage().ssd_written_bytes - before) / (time.perf_counter() - began)


def put_blocks(store: kvstore.Store, numbers: np.ndarray, block_bytes: int, batch: int) -> None:
    for first in range(0, len(numbers), batch):
        some = numbers[first : first + batch]
        assert store.put(names(some), rows(some, block_bytes)).ok


def get_blocks(store: kvstore.Store, numbers: np.ndarray, block_bytes: int, batch: int) -> float:
    """Bytes a second, inside the calls."""
    spent, moved = 0.0, 0
    out = np.zeros((batch, block_bytes), np.uint8)
    for first in range(0, len(numbers) - batch + 1, batch):
        some = numbers[first : first + batch]
        began = time.perf_counter()
        result = store.get(names(some), out)
        spent += time.perf_counter() - began
        moved += out.nbytes
        assert result.ok
        assert np.array_equal(out, rows(some, block_bytes))
    return moved / spent


def memory_beside_disk(folder: Path) -> dict[str, float]:
    """Hits in memory keep this share of their speed while the disk works."""
    spec = kvstore.BlockSpec(model="bench", block_bytes=MIB)
    with kvstore.open(
        spec, dram="512MiB", ssd=folder / "tier", ssd_capacity=4 * ON_DISK, timeout_s=60
    ) as store:
        hot = np.arange(64)
        put_blocks(store, hot, MIB, 32)
        shares = []
        for turn in range(ROUNDS):
            quiet = get_blocks(store, np.tile(hot, 20), MIB, 32)
            over = threading.Event()

            def work(first: int, over: threading.Event = over) -> None:
                number = first
                while not over.is_set():
                    put_blocks(store, np.arange(number, number + 4), MIB, 4)
                    number += 4
                    time.sleep(0.01)

            busy = threading.Thread(target=work, args=(1_000_000 * (turn + 1),))
            busy.start()
            time.sleep(0.5)
            shares.append(get_blocks(store, np.tile(hot, 20), MIB, 32) / quiet)
            over.set()
            busy.join()
    return {"memory beside disk / alone": statistics.median(shares)}


def wear(folder: Path) -> dict[str, float]:
    """Written for each byte that came, when the tier has room for a third of the blocks."""
    trace = make_trace(1, 6000)
    summary = summarize(trace)
    third = summary.distinct_blocks // 3
    usage: list[Any] = []

    class Opened(kvstore.Store):
        def close(self) -> None:
            usage.append(self.usage())
            super().close()

    def opened(*arguments: Any, **options: Any) -> kvstore.Store:
        store = kvstore.open(*arguments, **options)
        store.__class__ = Opened
        return store

    options = ReplayOptions(block_bytes=64 << 10, capacity_blocks=third // 10)
    tier = {"ssd": folder / "tier", "ssd_capacity": max(16 * MIB, third * (64 << 10))}
    report = replay(trace, options, open_store=partial(opened, **tier))
    assert report.ok
    written, admitted = usage[0].ssd_written_bytes, usage[0].ssd_admitted_bytes
    return {"written / admitted": written / admitted, "block hit ratio": report.block_hit_ratio}


def start(folder: Path) -> dict[str, float]:
    """Seconds until 100,000 blocks are served."""
    spec = kvstore.BlockSpec(model="bench", block_bytes=4096)
    opened = partial(
        kvstore.open, spec, dram="32MiB", ssd=folder / "tier", ssd_capacity="1GiB", timeout_s=60
    )
    every = np.arange(100_000)
    with opened() as store:
        put_blocks(store, every, 4096, 1000)
    began = time.perf_counter()
    with opened() as store:
        assert all(store.exists(names(some)).all() for some in np.array_split(every, 2))
        took = time.perf_counter() - began
        get_blocks(store, every[::100], 4096, 100)
    return {"100,000 blocks served, s": took}


def main() -> None:
    """The command."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("folder", type=Path)
    parser.add_argument("--json", action="store_true")
    parser.add_argument("--only", default="", help="a pattern of the rows' first column")
    arguments = parser.parse_args()
    if shutil.which("fio") is None:
        sys.exit("fio is not installed; Debian, Ubuntu: apt-get install fio")
    figures: dict[str, dict[str, float]] = {}
    parts = {
        **{
            f"{size >> 10} KiB x {batch}": partial(beside_fio, block_bytes=size, batch=batch)
            for size, batch in SIZES
        },
        **{
            f"{size >> 10} KiB, Mooncake": partial(beside_mooncake, block_bytes=size, batch=batch)
            for size, batch in SIZES
            if MOONCAKE_MASTER.exists()
        },
        "memory": memory_beside_disk,
        "wear": wear,
        "start": start,
    }
    for name, measure in parts.items():
        if not re.search(arguments.only, name):
            continue
        with tempfile.TemporaryDirectory(dir=arguments.folder) as folder:
            figures[name] = measure(Path(folder))
        if not arguments.json:
            for what, value in figures[name].items():
                print(f"{name:18} {what:28} {value:.2f}", flush=True)
    if arguments.json:
        print(json.dumps(figures, indent=2))


if __name__ == "__main__":
    main()
