"""`kvstore doctor --gpu`: runs the GPU checks and compares each measurement with its target."""

from __future__ import annotations

import itertools
import os
import tempfile
from collections.abc import Callable, Generator, Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Final

from kvstore import _core
from kvstore.cli.doctor_links import examine_links
from kvstore.cli.doctor_memory import EXAMPLE_BYTES, Finding
from kvstore.config import size_text
from kvstore.errors import InvalidArgument, KvstoreError
from kvstore.qualify.processes import ask, populated_node, running_ranks
from kvstore.qualify.rank import LAYOUTS
from kvstore.replay.processes import Child

_MIB: Final = 1 << 20
_GIB: Final = 1 << 30
_POOL_BYTES_MAX: Final = 16 * _GIB
# Each rank's test buffer must be large enough for one block in every tested KV layout.
_RANK_BYTES_MIN: Final = 8 * _MIB
_RANK_BYTES_MAX: Final = _GIB
_SHARE_OF_PLAIN_MIN: Final = 0.9
_SLOWDOWN_PERCENT_MAX: Final = 5.0
_PIN_S_PER_GIB_MAX: Final = 0.25
# Kernel launches can stall while memory is being pinned. Tolerate about one decode step of delay.
_STALL_MS_MAX: Final = 10.0
_BUDGET: Final = "KVSTORE_GPU_PIN_BUDGET_MIB"
_LIMIT: Final = "KVSTORE_GPU_PIN_MIB"
_CHECKS: Final = "KVSTORE_GPU_CHECK_THREADS"
_PIN_ADVICE: Final = f"Give the pool huge pages, or pin less of it with {_LIMIT}."
_DRIVER_ADVICE: Final = "Look for Xid errors in dmesg, and reset the GPU or change the driver."
_STAGED_ADVICE: Final = "Try again with KVSTORE_GPU_PATH=staged, and please report it."
_MISSING_FEATURE_ADVICE: Final = {
    "kernel": "The CPU copies and reorders all blocks. The kernel needs a driver for CUDA 12.0.",
    "batches": "Each DMA copy is a call of the driver. Try another driver.",
    "pins": "The CPU copies all blocks. Check that the container or hypervisor lets CUDA pin.",
}


@dataclass(frozen=True, slots=True)
class Figure(Finding):
    """A check result with one measured value per GPU. The terminal shows only the worst value, and
    the JSON report has all of them.
    """

    unit: str = ""
    values: Sequence[float] = ()
    targets: Sequence[float] = ()


def at_most(about: str, values: list[float], target: float, unit: str, advice: str) -> Figure:
    """Checks one value per GPU against an upper limit, and adds `advice` if any exceeds it."""
    worst = max(values)
    found = f"{worst:,.1f} {unit} on GPU {values.index(worst)}; target: at most {target:,.1f}"
    figure = Figure(about, "ok", found, "", unit, values, [target] * len(values))
    return figure if worst <= target else replace(figure, state="note", advice=advice)


def beside_plain(about: str, speeds: list[float], plain: list[float], advice: str) -> Figure:
    """Checks that each GPU's transfer speed is close to that of a plain pinned-memory copy."""
    targets = [_SHARE_OF_PLAIN_MIN * each for each in plain]
    gpu = min(range(len(speeds)), key=lambda number: speeds[number] / plain[number])
    found = f"{speeds[gpu]:.1f} GB/s on GPU {gpu}; target: at least {targets[gpu]:.1f}"
    found += f", beside a plain copy's {plain[gpu]:.1f}"
    figure = Figure(about, "ok", found, "", "GB/s", speeds, targets)
    return figure if speeds[gpu] >= targets[gpu] else replace(figure, state="note", advice=advice)


def examine_gpus(
    dram_bytes: int | None, progress: Callable[[str], None]
) -> Generator[Finding, None, None]:
    """Runs the GPU checks and yields their findings.

    If a check fails or hangs, the rest are skipped, except for the PCIe checks.
    Raises InvalidArgument if the DRAM pool is too small.
    """
    names, version, error = _core.devices()
    if not names:
        first = "Install NVIDIA's driver" if error else "Check CUDA_VISIBLE_DEVICES"
        advice = f"{first}; start a container with --gpus all."
        yield Finding("CUDA", "broken", error or "a driver, but no GPU", advice)
        return
    driver = f"driver for CUDA {version // 1000}.{version % 1000 // 10}"
    yield Finding("CUDA", "ok", f"{', '.join(names)}; {driver}")
    with (
        tempfile.TemporaryDirectory(prefix="kvstore-doctor-") as folder,
        running_ranks(Path(folder), len(names)) as ranks,
    ):
        steps = _Steps(Path(folder), ranks, dram_bytes or EXAMPLE_BYTES, progress)
        try:
            yield from steps.run()
        except KvstoreError as failure:
            yield Finding(steps.name, "broken", str(failure), steps.advice)
        yield from examine_links(_core.gpu_bus_ids())


class _Steps:
    """Runs the GPU checks in order.

    After an exception, `self.name` says which check failed, and `self.advice` says how to fix it.
    """

    def __init__(
        self, folder: Path, ranks: list[Child], planned_bytes: int, progress: Callable[[str], None]
    ) -> None:
        self._folder, self._ranks, self._progress = folder, ranks, progress
        self._planned_bytes, self.name, self.advice = planned_bytes, "", ""
        # Leave enough RAM for the ranks' buffers, and for a second pool during a node restart.
        self._pool_bytes = min(
            planned_bytes, _POOL_BYTES_MAX, _core.host_memory()["available"] // 6
        )
        self._rank_bytes = min(_RANK_BYTES_MAX, self._pool_bytes // (2 * len(ranks)) // _MIB * _MIB)
        if self._rank_bytes < _RANK_BYTES_MIN:
            least = size_text(2 * len(ranks) * _RANK_BYTES_MIN)
            raise InvalidArgument(f"--gpu needs a pool of {least}; raise --dram, or free memory")

    def _begin(self, name: str, advice: str = _STAGED_ADVICE) -> None:
        self.name, self.advice = name, advice
        self._progress(name)

    def run(self) -> Iterator[Finding]:
        yield from self._abilities()
        flags = [f"--dram={self._pool_bytes}"]
        self._begin("pinning a node's pool", _PIN_ADVICE)
        with populated_node(self._folder, *flags) as address:
            yield from self._pinning(ask(self._ranks, "connect", address, "shm"))
            yield self._bytes("bytes behind queued kernels")
            yield from self._speeds("one GPU", in_turn=True)
            if len(self._ranks) > 1:
                yield from self._speeds("all GPUs")
            yield from self._other_settings(address)
        self._begin("a node's restart")
        gpudirect = os.environ.get("KVSTORE_GPUDIRECT") == "1"
        with populated_node(self._folder, *flags, *["--ucx"] * gpudirect):
            ask(self._ranks, "await_node")
            yield self._bytes("bytes after a node's restart")
            for transport in ("tcp", *["ucx"] * gpudirect):
                self._begin(f"connecting by {transport}")
                ask(self._ranks, "connect", address, transport)
                yield self._bytes(f"bytes by {transport}")
            ask(self._ranks, "disconnect")
        sockets = _core.host_memory()["sockets"]
        for socket in sockets if len(sockets) > 1 else ():
            self._begin(f"a pool on socket {socket}", "Free memory there.")
            with populated_node(self._folder, *flags, f"--numa={socket}"):
                ask(self._ranks, "connect", address, "shm")
                yield from self._speeds(f"socket {socket}", in_turn=True, of_socket=True)
                ask(self._ranks, "disconnect")
        self._begin("torch beside transfers", "Check that torch and NCCL work without kvstore.")
        with populated_node(self._folder, *flags):
            ask(self._ranks, "connect", address, "shm")
            yield from self._compute_slowdowns()
            # This copy wakes the PCIe links from power saving before their speed is checked.
            ask(self._ranks, "plain_speed", True)

    def _abilities(self) -> Iterator[Finding]:
        settings = _gpu_settings()
        self._begin("GPU memory", "Free the GPUs, or hide busy ones with CUDA_VISIBLE_DEVICES.")
        ask(self._ranks, "open", self._rank_bytes, settings)
        self._begin("a plain copy", _DRIVER_ADVICE)
        ask(self._ranks, "plain_copy", True)
        self._begin("a kernel of the driver", _DRIVER_ADVICE)
        ask(self._ranks, "launch")
        self._begin("pinning a page", _DRIVER_ADVICE)
        yield _combine_gpu_results(
            self.name, ask(self._ranks, "try_pin"), _MISSING_FEATURE_ADVICE["pins"]
        )
        self._begin("the self-test", f"Correct a variable that it names. {_STAGED_ADVICE}")
        tests = ask(self._ranks, "self_test")
        self._has_kernel = not any(test["kernel"] for test in tests)
        if settings.get("KVSTORE_GPU_PATH") == "staged":
            yield Finding(self.name, "note", "KVSTORE_GPU_PATH allows only plain copies")
            return
        for ability, advice in _MISSING_FEATURE_ADVICE.items():
            yield _combine_gpu_results(
                f"self-test: {ability}", [test[ability] for test in tests], advice
            )

    def _pinning(self, costs: list[dict[str, float]]) -> Iterator[Finding]:
        if not all(cost["pinned_bytes"] for cost in costs):
            paths = "; ".join(sorted(set(ask(self._ranks, "path"))))
            yield Finding(self.name, "note", f"not measured: {paths}")
            return
        planned = self._planned_bytes
        if limit_mib := os.environ.get(_LIMIT):  # The ranks have refused an invalid value by now.
            planned = min(planned, int(limit_mib) * _MIB)
        size = size_text(planned)
        sample = size_text(int(min(cost["pinned_bytes"] for cost in costs)))
        yield Finding(self.name, "ok", f"each GPU has pinned {sample}, which is scaled to {size}")
        seconds = [cost["seconds"] * planned / cost["pinned_bytes"] for cost in costs]
        # The measured time includes connecting to the node, so the limit is at least 1 s.
        most_s = max(1.0, _PIN_S_PER_GIB_MAX * planned / _GIB)
        yield at_most(f"time to pin {size}", seconds, most_s, "s", _PIN_ADVICE)
        mib = [cost["gpu_bytes"] * planned / cost["pinned_bytes"] / _MIB for cost in costs]
        advice = (
            f"The rest would be staged. To pin all, leave {max(mib):,.0f} MiB more of each GPU "
            f"free (vLLM: --gpu-memory-utilization), and set {_BUDGET}={max(mib) + 8:.0f}."
        )
        budget_mib = float(os.environ.get(_BUDGET) or _core.PIN_BUDGET_BYTES / _MIB)
        yield at_most(f"GPU memory to pin {size}", mib, budget_mib, "MiB", advice)
        stalls = [1e3 * cost["stall_s"] for cost in costs]
        yield at_most("longest launch while pinning", stalls, _STALL_MS_MAX, "ms", _PIN_ADVICE)

    def _bytes(self, name: str) -> Finding:
        self._begin(name)
        wrong = [" and ".join(each) for each in ask(self._ranks, "wrong_layouts")]
        whys = [each and f"pages of {each} came back with wrong bytes" for each in wrong]
        return _combine_gpu_results(name, whys, _STAGED_ADVICE)

    def _speeds(
        self, where: str, *, in_turn: bool = False, of_socket: bool = False
    ) -> Iterator[Finding]:
        def measure(*call: Any) -> list[float]:
            groups = [[rank] for rank in self._ranks] if in_turn else [self._ranks]
            return [speed for group in groups for speed in ask(group, *call)]

        self._begin(f"speeds: {where}")
        advice = "If it is fast without checksums, add CPUs or raise KVSTORE_GPU_CHECK_THREADS."
        if of_socket:
            advice = "If all engines are on one socket, name that one in the node's --numa."
        for layout in LAYOUTS:
            for verb, to_gpu in (("save", False), ("load", True)):
                about, plain = f"{verb} {layout}, {where}", measure("plain_speed", to_gpu)
                yield beside_plain(about, measure("store_speed", to_gpu, layout), plain, advice)
                if self._has_kernel and not of_socket:
                    bare = measure("unchecked_speed", to_gpu, layout)
                    mend = (
                        "Raise KVSTORE_GPU_SMS for the kernel, or use a CUDA 12.8 driver for DMA."
                    )
                    yield beside_plain(f"{about}, no checksums", bare, plain, mend)

    def _other_settings(self, address: str) -> Iterator[Finding]:
        """Times all GPUs at once with a pool that is not pinned, and with the other setting for the
        check of loads. A process reads these settings only once, so each gets new ranks.
        """
        checks = os.environ.get(_CHECKS) != "0"
        staged = f"The part of a pool beyond the budget moves this slowly. Raise {_BUDGET}."
        unchecked = "The GPU's copy limits it. Raise KVSTORE_GPU_SMS, or change the driver."
        variants = [
            ("pool not pinned", {_LIMIT: "0"}, ("save", "load"), staged),
            ("CPU's check off", {_CHECKS: "0"}, ("load",), unchecked)
            if checks
            else ("CPU's check on", {_CHECKS: ""}, ("load",), f"Add CPUs, or keep {_CHECKS}=0."),
        ]
        for name, changed, verbs, advice in variants:
            self._begin(f"speeds: {name}")
            with running_ranks(self._folder, len(self._ranks)) as ranks:
                ask(ranks, "open", self._rank_bytes, _gpu_settings() | changed)
                ask(ranks, "connect", address, "shm")
                for layout, verb in itertools.product(LAYOUTS, ("save", "load")):
                    speeds = ask(ranks, "store_speed", verb == "load", layout)
                    if verb in verbs:
                        plain = ask(ranks, "plain_speed", verb == "load")
                        yield beside_plain(f"{verb} {layout}, {name}", speeds, plain, advice)

    def _compute_slowdowns(self) -> Iterator[Finding]:
        found = ask(self._ranks, "slowdowns", len(self._ranks), str(self._folder / "meeting"))
        if not all(found):
            advice = "Run the doctor in the engine's environment."
            yield Finding(self.name, "note", "not measured: there is no torch with CUDA", advice)
            return
        for work in found[0]:
            about, percents = f"{work} beside transfers", [each[work] for each in found]
            advice = "Lower KVSTORE_GPU_SMS."
            yield at_most(about, percents, _SLOWDOWN_PERCENT_MAX, "% slower", advice)


def _gpu_settings() -> dict[str, str]:
    return {name: value for name, value in os.environ.items() if name.startswith("KVSTORE_GPU")}


def _combine_gpu_results(about: str, whys: Sequence[str], advice: str) -> Finding:
    """Combines the results of all GPUs into one finding.

    `whys[i]` says why GPU i failed the check. It is empty if that GPU passed.
    """
    if failed := [f"GPU {number}: {why}" for number, why in enumerate(whys) if why]:
        return Finding(about, "broken", "; ".join(failed), advice)
    return Finding(about, "ok", "no GPU has failed")
