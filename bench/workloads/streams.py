"""Measures a load over TCP when one stream is much slower than the link, as on a fast NIC."""

from __future__ import annotations

import os
from contextlib import ExitStack

from harness import KIB, Run
from native_build import ROOT, compiled
from tables import MISSING

from workloads.compare import contender, mooncakes, set_up_network
from workloads.contender import Load

OURS = {
    "kvstore, to host memory": "pages-host-0",
    "kvstore, to the fake GPU": "pages-gpu-0",
    "kvstore, connections=1": "pages-host-1",
}


def streams(run: Run, mb_per_s: float = 25.0) -> None:
    """Loads 160 MiB from a server whose connections each send at most --mb-per-s.

    The client sees 128 CPUs. kvstore loads pages in the background, with the adapters' defaults.
    Mooncake 0.3.14 comes from the folder KVSTORE_ENGINES. The run needs a compiler, the extra
    [test], and 8 GiB.
    """
    set_up_network()
    load = Load(640 * KIB, run.scaled(256, 4))
    preloaded = f"{os.environ.get('LD_PRELOAD', '')} {compiled(run.folder, 'large_host')}"
    host = {"LD_PRELOAD": preloaded, "SHOWN_CPUS": "128", "STREAM_RATE": f"{mb_per_s * 1e6:.0f}"}
    host["OPENBLAS_NUM_THREADS"] = "1"
    # Mooncake reads 85% of its pool once at its start, which would take minutes at this rate.
    small = Run(run.folder, run.count, run.scale / 4, run.pass_turn)
    peer = [own for name, own in mooncakes() if name.startswith("Mooncake 0.3.14")]
    with ExitStack() as stack:
        folders = (os.environ.get("PYTHONPATH"), str(ROOT / "tests/support"))
        own = host | {"PYTHONPATH": os.pathsep.join(filter(None, folders))}
        sides = {name: contender(stack, small, kind, **own) for name, kind in OURS.items()}
        if not peer:
            run.record(MISSING, "Mooncake Store 0.3.14", {})
        for lanes in (1, 4, 16) if peer else ():  # Mooncake's default is 4.
            own = peer[-1] | host | {"MC_TCP_LANES_PER_PEER": str(lanes)}
            name = f"Mooncake 0.3.14, lanes: {lanes}"
            sides[name] = contender(stack, small, "mooncake-slow", **own)
        for _ in run.rounds():
            for name, side in run.in_turn(sides):
                (_, get_s_per_gb), _ = side(load)
                run.record("a load", name, {"times one stream": 1e3 / get_s_per_gb / mb_per_s})
