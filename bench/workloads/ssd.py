"""Benchmarks the SSD tier against the raw speed of the disk."""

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
    """Returns fio's bytes per second. Each byte moves only once, because virtual disks cache.

    A write ends with a sync, because the SSD tier syncs its writes too.
    """
    said = subprocess.run(
        [
            *("fio", "--name=beside", f"--filename={name}", f"--size={size}", "--direct=1"),
            *("--ioengine=io_uring", f"--iodepth={depth}", f"--rw={kind}", f"--bs={block_bytes}"),
            *(f"--offset={offset}", "--end_fsync=1", "--output-format=json"),
        ],
        check=True,
        capture_output=True,
    )
    job = json.loads(said.stdout)["jobs"][0]
    return float(job["write" if "write" in kind else "read"]["bw_bytes"])


def rows(numbers: Array, block_bytes: int) -> Array:
    """Returns blocks in which every 8-byte word depends on the block's number and the offset."""
    words = np.arange(block_bytes // 8, dtype=np.uint64)
    return (numbers[:, None].astype(np.uint64) * 0x9E3779B97F4A7C15 + words).view(np.uint8)


def names(numbers: Array) -> list[str]:
    return [f"block {number}" for number in numbers]


def beside_fio(run: Run, folder: Path, size: int, batch: int) -> None:
    share = 32 * MIB * run.scaled(16, 2)  # Each round reads this many bytes.
    # Each round writes this many bytes, which must exceed the DRAM size.
    new = 32 * MIB * run.scaled(24, 12)
    count, spare, shape = run.count * share // size, 256 * MIB // size, shape_name(size, batch)
    with tiered(folder, size, 128 * MIB, run.count * (share + new) + 1280 * MIB) as store:
        fio(folder / "fio", "write", 4 * MIB, 8, run.count * share)
        put_blocks(store, np.arange(-spare, count + spare), size, batch)
        # Filling DRAM with blocks that are already on SSD keeps writes out of the timed reads.
        get_blocks(store, np.arange(-spare, 0), size, batch)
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
            # fio writes a new file, because the SSD tier's file is new too.
            disk = fio(folder / f"fio{turn}", "write", 4 * MIB, 8, new)
            numbers = count + spare + turn * (new // size) + np.arange(new // size)
            ratio = written_by_puts(store, numbers, size, batch) / disk
            record(run, f"demotion of {shape} ÷ fio's sequential write", ratio)


def prompt(run: Run, folder: Path, transport: str) -> None:
    """Times reading a 512 MiB prompt from a node's SSD, in blocks of a 70B model at TP 8."""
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
        # Freeing the DRAM keeps demotions from competing with the reads for the disk.
        store.remove(names(chains[-5:].ravel()))
        for turn in run.rounds(warm=0):
            cold, queued = chains[2 * turn : 2 * turn + 2]
            disk = fio(folder / "fio", "read", size, 16, total, turn * total)
            read_s = load(cold)
            record(run, f"a cold prompt ÷ fio's read, {transport}", total / read_s / disk)
            # Before release 0.5, `prefetch` has no `wait` parameter.
            if "wait" in inspect.signature(store.prefetch).parameters:
                store.prefetch(names(queued), wait=False)
            time.sleep(read_s)
            waited = f"its load after a wait of that time ÷ a load from DRAM, {transport}"
            record(run, waited, load(queued) / load(cold))
    node.kill()


def beside_mooncake(run: Run, folder: Path, block_bytes: int, batch: int) -> None:
    """Compares cold SSD reads with Mooncake's. Only the blocks that it returns correctly count."""
    source, target = (np.zeros((batch, block_bytes), np.uint8) for _ in range(2))
    count, shape = 768 * MIB // block_bytes // batch * batch, shape_name(block_bytes, batch)
    os.environ |= {
        "MOONCAKE_OFFLOAD_STORAGE_BACKEND_DESCRIPTOR": "bucket_storage_backend",
        "MOONCAKE_OFFLOAD_HEARTBEAT_INTERVAL_SECONDS": "1",
        "MOONCAKE_OFFLOAD_USE_URING": "1",
        # Mooncake writes only full buckets, and its default bucket is as large as this pool.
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
            """Returns Mooncake's read rate in bytes per second, and the number of blocks found."""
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
                time.sleep(0.1)  # Mooncake stays full until its next heartbeat.
            if some[0] * block_bytes % (pool // 4) == 0:
                time.sleep(1.1)  # Mooncake offloads once per second.
        time.sleep(3)
        old = numbers[: count // 2 // batch * batch]  # The newest blocks are still in DRAM.
        turns, had = np.array_split(old.reshape(-1, batch), run.count), 0
        for turn in run.rounds(warm=0):
            speed, held = read(turns[turn].ravel())
            had += held
            if held:  # Mooncake loses the blocks that it evicts before offloading them.
                ratio = get_blocks(ours, turns[turn].ravel(), block_bytes, batch) / speed
                record(run, f"cold gets of {shape} ÷ Mooncake's", ratio)
    record(run, f"the share of those that Mooncake gave right, {shape}", had / len(old))


def written_by_puts(store: kvstore.Store, numbers: Array, block_bytes: int, batch: int) -> float:
    """Returns the SSD's write rate in bytes per second during puts of pre-generated blocks."""
    parts = np.array_split(numbers, len(numbers) // batch)
    made = [(names(some), rows(some, block_bytes)) for some in parts]
    for i, (keys, blocks) in enumerate(made):
        if i == len(made) // 2:  # By halfway, the backlog of SSD writes has reached a steady state.
            before = store.usage().ssd_written_bytes
            began = time.perf_counter()
        assert store.put(keys, blocks).ok
    return (store.usage().ssd_written_bytes - before) / (time.perf_counter() - began)


def put_blocks(store: kvstore.Store, numbers: Array, block_bytes: int, batch: int) -> None:
    for first in range(0, len(numbers), batch):
        some = numbers[first : first + batch]
        assert store.put(names(some), rows(some, block_bytes)).ok


def get_blocks(store: kvstore.Store, numbers: Array, block_bytes: int, batch: int) -> float:
    """Reads the blocks, and returns bytes per second, counting only the time inside the gets."""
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
    """Measures write amplification with an SSD tier that fits a third of a synthetic trace."""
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
    """Benchmarks the SSD tier in `folder`. --only is a pattern that selects among these parts:

    fio       Compares cold gets and demotions with fio (io_uring, direct, same sizes and depth).
    prompt    Compares reading a cold prompt from a node with fio, and times a prefetched prompt.
    Mooncake  Compares cold gets with Mooncake Store's SSD offload, if that is installed.
    memory    Compares gets from DRAM with a busy disk and with an idle disk.
    wear      Measures the bytes written per byte admitted.
    start     Measures how soon 100,000 blocks are served after a start.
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
