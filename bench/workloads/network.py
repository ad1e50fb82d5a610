"""Benchmarks rate-limited links between two network namespaces. Needs `ip` and `tc`."""

from __future__ import annotations

import itertools
import random
import sys
import time

import numpy as np
from fabric import ROUTINGS, Fabric
from harness import MIB, Array, Blocks, Ours, Run, spec_of, talking, timed
from links import FAR, TOKEN, Links
from links import run as command
from nodes import until
from pool import BLOCK_BYTES, SPEC, on_host, put, read

import kvstore
from kvstore import _core

MASTER = "10.9.0.1:7500"
BLOCKS = 8  # Each request of the `slow_node` workload has this many blocks.


def paths(run: Run, mbit: float = 400.0, routing: str = ROUTINGS[0]) -> None:
    """Measures puts and gets over four links of --mbit each. Pick a rate the CPUs can saturate.

    --routing is "by destination", "by source", "flat" or "flat, by source".
    """
    if routing not in ROUTINGS:
        raise SystemExit(f"--routing is one of {ROUTINGS}")
    blocks, spec = Blocks(MIB, run.scaled(64, 4)), spec_of(MIB)
    with Fabric(run.folder, routing) as links:
        for link in range(4):
            links.limit(link, mbit)
        node = links.node(dram=4 * blocks.source.nbytes)
        one = links.connect(node.address, spec, timeout_s=60, nics="near0")
        four = links.connect(node.address, spec, timeout_s=60)
        until(lambda: all(path.state == "active" for path in four.paths()))
        for row, change in (
            ("four links", lambda: None),
            ("one of them at a tenth of the rate", lambda: links.limit(3, mbit / 10)),
            ("one of them drops all packets", lambda: command("ip -n between link set far3 down")),
        ):
            change()
            for _ in run.rounds(warm=0):
                spent = blocks.round(run.in_turn({"one": Ours(one), "four": Ours(four)}))
                puts, gets = spent["one"].wall / spent["four"].wall
                run.record("times one link's speed", row, {"put": puts, "get": gets})


def slow_node(run: Run) -> None:
    """Measures how one slow node out of four affects a client that uses two replicas.

    A request puts a new 512 KiB chain and reads an earlier one. Each round starts with healthy
    nodes. Then one node's link is throttled to 1% of the put throughput for 15 s, of which the last
    5 s are measured.
    """
    chains = itertools.count()

    def requests(store: kvstore.Store, seconds: float) -> Array:
        """Returns the latency of each put and each read, in milliseconds."""
        took, end = [], time.monotonic() + seconds * run.scale
        while not took or time.monotonic() < end:
            chain = next(chains)
            earlier = max(0, chain - random.randrange(100))
            took.append((timed(put, store, chain, BLOCKS), timed(read, store, earlier, BLOCKS)))
            time.sleep(0.005)
        return 1e3 * np.array(took)

    with Links(run.folder, 1) as links:
        flags = (f"--listen={MASTER}", "--grpc=", f"--token-file={run.folder / 'token'}")
        log = links.enter_context((run.folder / "master.log").open("w"))
        master = talking(sys.executable, "-m", "kvstore", "master", *flags, log=log)
        _, said = links.enter_context(master)
        said()
        for number in range(4):
            before, host = (FAR, 2) if number == 3 else ((), 1)
            words = [*before, *on_host(run.folder, f"host{number}")]
            options = {"master": MASTER, "dram": "128MiB", "hot_fraction": 0}
            links.node(listen=[f"10.9.0.{host}:0"], host=words, **options)
        until(lambda: len(_core.nodes_at(MASTER, TOKEN.encode(), 10**10)[0]) == 4)

        def shape(verb: str, how: str = "") -> None:
            for side in ("near", "far"):
                command(f"tc qdisc {verb} dev {side}0 root {how}", far=side == "far")

        for _ in run.rounds(warm=0):
            with kvstore.connect(MASTER, SPEC, token=TOKEN, replicas=2, timeout_s=5) as store:
                requests(store, 3)
                healthy = requests(store, 5)
                bits = 8 * BLOCKS * BLOCK_BYTES / (np.median(healthy[:, 0]) / 2e3) / 100
                shape("add", f"tbf rate {bits:.0f} burst 64k latency 1s")
                requests(store, 10)
                slow = requests(store, 5)
                shape("del")
            before, after = (np.percentile(each, 90, axis=0) for each in (healthy, slow))
            figures = {"healthy, ms": before, "slow, ms": after, "ratio": after / before}
            run.record(
                "p90, put / read", "two replicas", figures | {"slow link, Mbit/s": bits / 1e6}
            )
