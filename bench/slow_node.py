"""What one slow node of four costs a client with two replicas: `python bench/slow_node.py`.

It runs in network namespaces of its own, and needs `ip`, `tc` and `nsenter`. A request puts a new
chain of 512 KiB and reads an earlier one. Healthy rounds alternate with rounds in which the fourth
node's link has a hundredth of a healthy put's speed; those are measured after 10 s.
"""

import itertools
import os
import random
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import numpy as np

sys.path.insert(0, str(Path(__file__).parents[1] / "tests" / "support"))
from builders import write_private
from nodes import NodeProcess, until
from pool import BLOCK_BYTES, SPEC, on_host, put, read

import kvstore
from kvstore import _core

BLOCKS = 8
MASTER = "10.9.0.1:7500"
_chains = itertools.count()


def shell(*lines: str) -> None:
    subprocess.run(" && ".join(lines), shell=True, check=True)


def requests(store: kvstore.Store, seconds: float) -> np.ndarray:
    """The seconds of each put and of each read."""
    took, end = [], time.monotonic() + seconds
    while time.monotonic() < end:
        chain, began = next(_chains), time.perf_counter()
        put(store, chain, BLOCKS)
        stored = time.perf_counter()
        read(store, max(0, chain - random.randrange(100)), BLOCKS)
        took.append((stored - began, time.perf_counter() - stored))
        time.sleep(0.005)
    return np.array(took)


def main(folder: Path, running: list[subprocess.Popen]) -> None:
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    far = subprocess.Popen(["unshare", "-n", "sh", "-c", "echo; exec cat"], **pipes)
    running.append(far), far.stdout.readline()
    there = f"nsenter -t {far.pid} -n"
    shell("ip link set lo up", f"ip link add near type veth peer name far netns {far.pid}")
    for before, link, number in (("", "near", 1), (there, "far", 2)):
        shell(
            f"{before} ip addr add 10.9.0.{number}/24 dev {link}", f"{before} ip link set {link} up"
        )
    token = write_private(folder / "token", "secret")
    words = ["master", f"--listen={MASTER}", "--grpc=", f"--token-file={token}"]
    running.append(subprocess.Popen([sys.executable, "-m", "kvstore", *words], **pipes))
    running[-1].stdout.readline()
    options = {"master": MASTER, "token_file": str(token), "dram": "128MiB", "hot_fraction": 0}
    nodes = []
    for number in range(4):
        before, host = (there.split(), 2) if number == 3 else ([], 1)
        words = [*before, *on_host(folder, f"host{number}")]
        nodes.append(NodeProcess(folder, listen=[f"10.9.0.{host}:0"], host=words, **options))
        running.append(nodes[-1].process)
    until(lambda: len(_core.nodes_at(MASTER, b"secret", 10**10)[0]) == 4)
    ratios = []
    for _ in range(5):
        with kvstore.connect(MASTER, SPEC, token=token, replicas=2, timeout_s=5) as store:
            requests(store, 3)
            healthy = requests(store, 5)
            bits = 8 * BLOCKS * BLOCK_BYTES / (np.median(healthy[:, 0]) / 2) / 100
            ends = ("tc qdisc {} dev near root", f"{there} tc qdisc {{}} dev far root")
            shell(
                *(f"{end.format('add')} tbf rate {bits:.0f} burst 64k latency 1s" for end in ends)
            )
            requests(store, 10)
            slow = requests(store, 5)
            shell(*(end.format("del") for end in ends))
        before, after = (np.percentile(each, 90, axis=0) * 1000 for each in (healthy, slow))
        ratios.append(after / before)
        print(f"p90 in ms: {before.round(1)}, and {after.round(1)} at {bits / 1e6:.0f} Mbit/s")
    puts, reads = (statistics.median(column) for column in zip(*ratios, strict=True))
    print(f"median ratio: puts {puts:.2f}, reads {reads:.2f}")


if __name__ == "__main__":
    if sys.argv[1:] != ["inside"]:
        os.execvp("unshare", ["unshare", "-rnm", sys.executable, __file__, "inside"])
    processes: list[subprocess.Popen] = []
    with tempfile.TemporaryDirectory() as made:
        try:
            main(Path(made), processes)
        finally:
            for process in processes:
                process.kill(), process.wait()
