"""The network checks of `kvstore doctor`: the NICs near each GPU, and the paths to a node."""

from __future__ import annotations

import os
import socket
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from typing import Final

import kvstore
from kvstore import _core
from kvstore.cli.doctor_memory import Finding
from kvstore.errors import KvstoreError

PROBES_S: Final = 10.0
NEAR: Final = {
    "switch": "on its PCIe switch",
    "bus": "on its root bus",
    "socket": "on its socket",
    "": "not near it",
}


def nearest_nics(gpus: Sequence[str], root: str = "") -> Iterator[Finding]:
    """Lists the NICs nearest to each GPU, best first. The GPUs are given by PCI address."""
    for number, gpu in enumerate(gpus):
        groups = [f"{', '.join(nics)} {NEAR[near]}" for near, nics in _core.nics_near(gpu, root)]
        found = "; then ".join(groups) or "sysfs shows no physical NIC, so all paths count alike"
        yield Finding(f"NICs of GPU {number}", "ok" if groups else "note", found)


def tried_paths(addresses: str, spec: kvstore.BlockSpec, secret: bytes) -> list[Finding]:
    """Tests the TCP connection to each of a node's comma-separated `addresses`.

    A node with a single working address normally gives no findings.
    """
    try:
        with kvstore.connect(
            addresses, spec, token=secret or None, transport="tcp", timeout_s=PROBES_S / 2
        ) as store:
            return [*_probed(store), *_unused_nics(addresses.partition(",")[0], store.paths())]
    except KvstoreError as error:
        return [Finding(f"paths {addresses}", "broken", str(error), "None of them answers.")]


def tried_nics(address: str, spec: kvstore.BlockSpec, secret: bytes) -> list[Finding]:
    """Tests the UCX connection to a node through each RDMA NIC of this host."""
    try:
        with kvstore.connect(
            address, spec, token=secret or None, transport="ucx", timeout_s=PROBES_S
        ) as store:
            nics = [each for each in _probed(store) if each.about.startswith("path ucx:")]
            lanes = store.transport_reason
    except KvstoreError as error:
        return [Finding(f"UCX to {address}", "note", str(error), "Needed for RDMA only.")]
    return [Finding(f"UCX to {address}", "ok", f"answers, by {lanes}"), *nics]


def _probed(store: kvstore.Store) -> list[Finding]:
    deadline = time.monotonic() + PROBES_S
    while time.monotonic() < deadline and any(p.state == "probing" for p in store.paths()):
        time.sleep(0.05)
    return [_about(path) for path in store.paths()]


def _unused_nics(node: str, paths: Sequence[kvstore.NetworkPath]) -> Iterator[Finding]:
    nics = {path.address: path.nic for path in reversed(paths) if path.nic not in ("", "lo")}
    if shared := sorted(nic for nic, count in Counter(nics.values()).items() if count > 1):
        found = f"several paths share {', '.join(shared)}, and so its speed and its failure"
        advice = "Give this host's other NICs a route to the node, by destination or by source."
        yield Finding(f"NICs to {node}", "note", found, advice)
    chosen = {nic.strip() for nic in os.environ.get("KVSTORE_NICS", "").split(",")}
    if (
        chosen & {nic for _, nic in socket.if_nameindex()}
        and nics
        and not chosen & {*nics.values()}
    ):
        advice = "Check their links, addresses and routes."
        yield Finding(f"KVSTORE_NICS to {node}", "note", "none of them has a route there", advice)


def _about(path: kvstore.NetworkPath) -> Finding:
    about = f"path {path.address}"
    if path.state in ("active", "standby"):
        standby = ", on standby" * (path.state == "standby")
        return Finding(about, "ok", f"it answers, by {path.nic or 'an unknown NIC'}{standby}")
    if path.state == "probing" and path.address.startswith("ucx:"):
        return Finding(about, "note", "no answer yet; the node may still be registering its pool")
    advice = "Check that link and its MTU, this host's route to it, and the node's --advertise."
    if path.address.startswith("ucx:"):
        advice = f"Check the link of {path.nic}, or leave it out of UCX_NET_DEVICES."
    return Finding(about, "broken", "it does not answer, so clients use the node's others", advice)
