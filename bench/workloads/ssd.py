"""The SSD tier beside what the disk gives."""

from __future__ import annotations

import inspect
import itertools
import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
from harness import LARGE, MEDIUM, MIB, Array, Run, repeating, shape_name, spec_of
from nodes import NodeProcess

import kvstore
from kvstore.replay.replay import ReplayOptions, replay
from kvstore.replay.workload import make_trace, summarize
from workloads.stores import MOONCAKE_MASTER, mooncake_client, mooncake_master


def record(run: Run, row: str, values: object) -> None:
    run.record("the SSD tier", row, {"measured": values})


def tiered(folder: Path, size: int, dram: int, capacity: int) -> kvstore.Store:
    tier = {"ssd": folder / "tier", "ssd_capacity": capacity}
    return kvstore.open(spec_of(size), dram=dram, timeout_s=60, **tier)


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


def rows(numbers: Array, block_bytes: int) -> Array:
    """Blocks that tell their number in every 8 bytes."""
    words = np.arange(block_bytes // 8, dtype=np.uint64)
    return (numbers[:, None].astype(np.uint64) * 0x9E3779B97F4A7C15 + words).view(np.uint8)


def names(numbers: Array) -> list[str]:
    return [f"block {number}" for number in numbers]


def beside_fio(run: Run, folder: Path, size: int, batch: int) -> None:
    share = 32 * MIB * run.scaled(16, 2)  # read in a round
    new = 32 * MIB * run.scaled(24, 12)  # written in a round; it must exceed the DRAM
    count, spare, shape = run.count * share // size, 256 * MIB // size, shape_name(size, batch)
    with tiered(folder, size, 128 * MIB, run.count * (share + new) + 1280 * MIB) as store:
        fio(folder / "fio", "write", 4 * MIB, 8, run.count * share)
        put_blocks(store, np.arange(-spare, count + spare), size, batch)
        get_blocks(store, np.arange(-spare, 0), size, batch)  # Nothing is left to write.
        time.sleep(1)
        order = np.split(np.random.default_rng(1).permutation(count), run.count)
        speeds = []
        for turn in run.rounds(warm=0):  # Each block is read once, so it is cold.
            speeds.append(fio(folder / "fio", "randread", size, batch, share, turn * share))
            ratio = get_blocks(store, order[turn], size, batch) / speeds[-1]
            record(run, f"cold gets of {shape} ÷ fio's random read", ratio)
        extremes = np.divide((min(speeds), max(speeds)), 1e9)
        record(run, f"fio's slowest / fastest read of {shape}, GB/s", extremes)
        for turn in run.rounds(warm=0):
            disk = fio(folder / f"fio{turn}", "write", 4 * MIB, 8, new)  # new, as the tier's file
            numbers = count + spare + turn * (new // size) + np.arange(new // size)
            ratio = written_by_puts(store, numbers, size, batch) / disk
            record(run, f"demotion of {shape} ÷ fio's sequential write", ratio)


def prompt(run: Run, folder: Path, transport: str) -> None:
    """A prompt of 512 MiB has the blocks of a 70B model at TP 8, and comes from a node."""
    size = 2560 << 10
    count = run.scaled(205, 8)
    total, dram = count * size, 5 * count * size
    chains = np.arange((2 * run.count + 5) * count).reshape(-1, count)
    tier = {"ssd": [str(folder / "tier")], "ssd_capacity": chains.size * size + 512 * MIB}
    node = NodeProcess(folder, dram=dram, **tier)
    target = np.ones((count, size), np.uint8)

    def load(chain: Array) -> float:
        began = time.perf_counter()
        assert store.get(names(chain), target).ok
        took = time.perf_counter() - began
        assert all(
            np.array_equal(target[i : i + 1], rows(chain[i : i + 1], size)) for i in range(count)
        )
        return took

    with kvstore.connect(node.address, spec_of(size), transport=transport, timeout_s=60) as store:
        put_blocks(store, chains.ravel(), size, 8)
        fio(folder / "fio", "write", 4 * MIB, 8, run.count * total)
        store.remove(names(chains[-5:].ravel()))  # No demotion shares the disk with the reads.
        for turn in run.rounds(warm=0):
            cold, queued = chains[2 * turn : 2 * turn + 2]
            disk = fio(folder / "fio", "read", size, 16, total, turn * total)
            read_s = load(cold)
            record(run, f"a cold prompt ÷ fio's read, {transport}", total / read_s / disk)
            if (
                "wait" in inspect.signature(store.prefetch).parameters
            ):  # Releases before 0.5 lack it.
                store.prefetch(names(queued), wait=False)
            time.sleep(read_s)
            waited = f"its load after a wait of that time ÷ a load from DRAM, {transport}"
            record(run, waited, load(queued) / load(cold))
    node.kill()


def beside_mooncake(run: Run, folder: Path, block_bytes: int, batch: int) -> None:
    """Both have blocks that memory has no room for. Of Mooncake's, only the right ones count."""
    source, target = (np.zeros((batch, block_bytes), np.uint8) for _ in range(2))
    count, shape = 768 * MIB // block_bytes // batch * batch, shape_name(block_bytes, batch)
    os.environ |= {
        "MOONCAKE_OFFLOAD_STORAGE_BACKEND_DESCRIPTOR": "bucket_storage_backend",
        "MOONCAKE_OFFLOAD_HEARTBEAT_INTERVAL_SECONDS": "1",
        "MOONCAKE_OFFLOAD_USE_URING": "1",
        # It writes only full buckets, and its default one is as large as this pool.
        "MOONCAKE_OFFLOAD_BUCKET_SIZE_LIMIT_BYTES": str(16 * MIB),
        "GLOG_minloglevel": "3",
        "MOONCAKE_OFFLOAD_LOCAL_BUFFER_SIZE_BYTES": str(256 * MIB),
    }
    flags = ("--enable_offload=true", "--default_kv_lease_ttl=0")
    pool, disk = 256 * MIB, folder / "mooncake"
    disk.mkdir()
    with ExitStack() as stack:
        where = mooncake_master(stack, folder, *flags)
        ours = stack.enter_context(tiered(folder, block_bytes, pool, 2560 * MIB))
        theirs = mooncake_client(stack, where, source, target, pool=pool, ssd=str(disk))
        places = [[row.ctypes.data for row in memory] for memory in (source, target)]
        sizes = [block_bytes] * batch

        def read(numbers: Array) -> tuple[float, int]:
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
        turns, had = np.array_split(old.reshape(-1, batch), run.count), 0
        for turn in run.rounds(warm=0):
            speed, held = read(turns[turn].ravel())
            had += held
            if held:  # It drops what it evicts before its offload has come to it.
                ratio = get_blocks(ours, turns[turn].ravel(), block_bytes, batch) / speed
                record(run, f"cold gets of {shape} ÷ Mooncake's", ratio)
    record(run, f"the share of those that Mooncake gave right, {shape}", had / len(old))


def written_by_puts(store: kvstore.Store, numbers: Array, block_bytes: int, batch: int) -> float:
    """Bytes a second that puts of new blocks make eviction write; making them does not count."""
    parts = np.array_split(numbers, len(numbers) // batch)
    made = [(names(some), rows(some, block_bytes)) for some in parts]
    for i, (keys, blocks) in enumerate(made):
        if i == len(made) // 2:  # what is in memory on its way has its steady size now
            before = store.usage().ssd_written_bytes
            began = time.perf_counter()
        assert store.put(keys, blocks).ok
    return (store.usage().ssd_written_bytes - before) / (time.perf_counter() - began)


def put_blocks(store: kvstore.Store, numbers: Array, block_bytes: int, batch: int) -> None:
    for first in range(0, len(numbers), batch):
        some = numbers[first : first + batch]
        assert store.put(names(some), rows(some, block_bytes)).ok


def get_blocks(store: kvstore.Store, numbers: Array, block_bytes: int, batch: int) -> float:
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


def memory_beside_disk(run: Run, folder: Path) -> None:
    hot, numbers = np.tile(np.arange(64), run.scaled(20)), itertools.count(1000, 4)
    with tiered(folder, MIB, 512 * MIB, run.scaled(10240, 256) * MIB) as store:

        def write() -> None:
            put_blocks(store, next(numbers) + np.arange(4), MIB, 4)
            time.sleep(0.01)

        put_blocks(store, hot[:64], MIB, 32)
        for _ in run.rounds(warm=0):
            quiet = get_blocks(store, hot, MIB, 32)
            with repeating(write):
                time.sleep(0.5)
                busy = get_blocks(store, hot, MIB, 32)
            record(run, "DRAM hits beside a busy disk ÷ alone", busy / quiet)


def wear(run: Run, folder: Path) -> None:
    """The tier has room for a third of a synthetic trace's blocks."""
    trace = make_trace(1, run.scaled(6000, 400))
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
    record(run, "bytes written ÷ bytes admitted, at a third of a working set", written / admitted)
    record(run, "the block hit ratio of that trace", report.block_hit_ratio)


def start(run: Run, folder: Path) -> None:
    opened = partial(tiered, folder, 4096, 32 * MIB, 1024 * MIB)
    every = np.arange(run.scaled(100_000, 10_000))
    with opened() as store:
        put_blocks(store, every, 4096, 1000)
    began = time.perf_counter()
    with opened() as store:
        assert all(store.exists(names(some)).all() for some in np.array_split(every, 2))
        took = time.perf_counter() - began
        get_blocks(store, every[::100], 4096, 100)
    record(run, f"seconds from a start until {len(every):,} blocks are served", took)


def ssd(run: Run, folder: Path, only: str = "") -> None:
    """The tier in a folder on the disk to measure. --only is a pattern for these parts' names.

    fio       Cold gets and demotions beside fio (io_uring, direct, the same sizes and depth).
    prompt    A cold prompt from a node beside fio, and one that was prefetched while it waited.
    Mooncake  Cold gets beside Mooncake Store's SSD offload, where that is installed.
    memory    Gets from DRAM while the disk works, beside the same gets alone.
    wear      The bytes that are written for each that was admitted.
    start     How soon 100,000 blocks are served after a start.
    """
    parts: list[Any] = [("fio", beside_fio, shape) for shape in (LARGE, MEDIUM)]
    parts += [("prompt", prompt, (transport,)) for transport in ("shm", "tcp")]
    if MOONCAKE_MASTER.exists():
        parts += [("Mooncake", beside_mooncake, shape) for shape in (LARGE, MEDIUM)]
    parts += [("memory", memory_beside_disk, ()), ("wear", wear, ()), ("start", start, ())]
    if any(re.search(only, name) for name in ("fio", "prompt")) and shutil.which("fio") is None:
        sys.exit("fio is not installed; Debian, Ubuntu: apt-get install fio")
    for name, measure, shape in parts:
        if re.search(only, name):
            with tempfile.TemporaryDirectory(dir=folder.absolute()) as own:
                measure(run, Path(own), *shape)
