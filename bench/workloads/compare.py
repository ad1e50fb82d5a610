"""Compares kvstore with Redis and each Mooncake Store release. See stores.py for prerequisites."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from importlib.metadata import distributions
from pathlib import Path
from typing import Any

import numpy as np
from harness import KIB, LARGE, MEDIUM, SMALL, TRANSPORTS, Array, Run
from tables import MISSING

from workloads.contender import Load
from workloads.stores import MOONCAKE_MASTER

SHARD_70B = (2560 * KIB, 12)  # A 64-token block of a 70B model at TP 8 has this size per rank.
SIZES = [Load(*shape) for shape in (SMALL, MEDIUM, LARGE, SHARD_70B)]
LOADS = [*SIZES, Load(*SHARD_70B, clients=4), Load(*SHARD_70B, full=True)]
SPEED, CPU = "GB/s, put / get", "CPU seconds for a GB, put / get"
OURS, THEIRS, REDIS = (
    "kvstore, TCP, through a master",
    "Mooncake Store, TCP, its best",
    "Redis, TCP",
)
START = """
import sys
sys.path.append(sys.argv.pop())
from workloads.contender import main
main(*sys.argv[1:])
"""


def set_up_network() -> None:
    """Configures the workload's network namespace. Mooncake needs a NIC besides loopback.

    Some hosts default to BBR, which paces even loopback traffic. Reno is used instead: like CUBIC
    it does not pace, and it is available in every namespace.
    """
    commands = "link set lo up\nlink add v0 up type veth peer name v1\nlink set v1 up\n"
    commands += "address add 10.77.0.1/24 dev v0\n"
    subprocess.run(["ip", "-batch", "-"], input=commands, text=True, check=True)
    Path("/proc/sys/net/ipv4/tcp_congestion_control").write_text("reno")


def mooncakes() -> Iterator[tuple[str, dict[str, str]]]:
    """Yields a label and environment variables for each Mooncake release and thread count."""
    engines = os.environ.get("KVSTORE_ENGINES")
    folders = sorted(Path(engines).resolve().glob("mooncake*")) if engines else []
    if not folders and MOONCAKE_MASTER.exists():
        folders = [MOONCAKE_MASTER.parents[1]]
    for folder in folders:
        (version,) = (d.version for d in distributions(path=[str(folder)]) if "mooncake" in d.name)
        environment = {
            name: os.pathsep.join(filter(None, (str(path), os.environ.get(name))))
            for name, path in (("PYTHONPATH", folder), ("LD_LIBRARY_PATH", folder / "cuda"))
        }
        if version.startswith("0.3.13"):
            yield f"Mooncake {version}", environment
            continue
        for threads in (n for n in (1, 2, 4, 8) if n <= len(os.sched_getaffinity(0))):
            setting = {"MC_NUM_TCP_IO_THREADS": str(threads)}
            yield f"Mooncake {version}, I/O threads: {threads}", environment | setting


def contender(stack: ExitStack, run: Run, kind: str, **environment: str) -> Callable[[Load], Array]:
    """Starts a store. The returned function runs a round, and gives wall and CPU seconds per GB."""
    folder = Path(tempfile.mkdtemp(dir=run.folder))
    command = [sys.executable, "-c", START, kind, folder, str(run.scale), Path(__file__).parents[1]]
    with (folder / "log").open("w") as log:
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": log}
        child = subprocess.Popen(
            command, env=os.environ | environment, cwd=folder, text=True, **pipes
        )
    stack.enter_context(child)  # The child stops its servers when its stdin closes.

    def one_round(load: Load) -> Array:
        print(json.dumps(load), file=child.stdin, flush=True)
        if not (answer := child.stdout.readline()):
            sys.exit(f"{kind} failed at {load.name}:\n{(folder / 'log').read_text()[-3000:]}")
        *seconds, retries = json.loads(answer)
        if retries:
            run.record("calls of a round that were repeated", kind, {load.name: retries})
        return np.array(seconds)

    return one_round


def compare(run: Run, plot: Path | None = None) -> None:
    """Compares kvstore, Redis and Mooncake Store with one writer and one reader. Needs 12 GiB.

    Mooncake's releases come from the folder KVSTORE_ENGINES, which examples/setup_engines_cpu.sh
    fills, or else from this Python environment. --plot draws the TCP results into an SVG file.
    """
    set_up_network()
    with ExitStack() as stack:
        peers = {name: contender(stack, run, "mooncake", **own) for name, own in mooncakes()}
        if not peers:
            run.record(MISSING, "Mooncake Store", {})
        ours = {
            f"kvstore, {way}, {name}": contender(stack, run, f"{kind}-{transport}")
            for transport, way in reversed(TRANSPORTS.items())
            for name, kind in (("through a master", "cluster"), ("one node", "node"))
        }
        others = {"memcpy, one thread": contender(stack, run, "memcpy")}
        if shutil.which("redis-server"):
            others[REDIS] = contender(stack, run, "redis")
        else:
            run.record(MISSING, "Redis", {})
        for load in LOADS:
            sides = ours | peers | (others if load in SIZES else {})
            rounds = [{name: side(load) for name, side in run.in_turn(sides)} for _ in run.rounds()]
            seconds = {name: np.array([each[name] for each in rounds[1:]]) for name in sides}
            record(run, load, seconds, list(peers))
    if plot:
        rows = {
            name: row for name, row in run.tables[SPEED].items() if name in (OURS, THEIRS, REDIS)
        }
        draw(
            plot,
            {
                name: {load.name.split(" x")[0]: row[load.name] for load in SIZES}
                for name, row in rows.items()
            },
        )


def record(run: Run, load: Load, seconds: dict[str, Array], peers: list[str]) -> None:
    """Records one load's results. Arrays in `seconds` have the axes (round, wall/CPU, put/get)."""
    rows = {OURS: seconds[OURS]}
    if peers:  # Each Mooncake figure comes from the release and setting with the best median.
        each = [seconds[name] for name in peers]
        rows[THEIRS] = np.choose(np.median(each, axis=1).argmin(axis=0), each)
        rows["**the ratio of those two**"] = rows[OURS] / rows[THEIRS]
    for name, rounds in (rows | seconds).items():
        for wall, cpu in rounds:
            run.record(SPEED, name, {load.name: 1 / wall})
            if name not in peers:
                run.record(CPU, name, {load.name: cpu})


def draw(file: Path, rows: dict[str, dict[str, Any]]) -> None:
    from kvstore.daemon import charts

    places = [f"{call} {shape}" for call in ("put", "get") for shape in next(iter(rows.values()))]
    speeds = [np.median(list(row.values()), axis=1).T.ravel() for row in rows.values()]
    x, y = charts.categories(places), charts.from_zero(np.max(speeds), "{:g} GB/s".format)
    series = (list(enumerate(each)) for each in speeds)
    file.write_text(charts.chart(x, y, *series, names=list(rows), size=(820, 300)))
