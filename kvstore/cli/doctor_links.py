"""Checks what limits GPU transfers: PCIe links, the IOMMU, confidential computing and CPUs."""

from __future__ import annotations

import ctypes
from collections import defaultdict
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

from kvstore import _core
from kvstore.cli.doctor_memory import Finding

# This table maps a link speed in GT/s to its PCIe generation.
_GENERATIONS: Final = {"2.5": 1, "5": 2, "8": 3, "16": 4, "32": 5, "64": 6}
_NVML_SETTINGS_V1: Final = 0x1000014  # NVML puts a structure's version above its size.
# Each GPU needs five checksum threads, at about 10 GB/s each, to keep up with a PCIe 5 link.
_CHECKERS_MIN: Final = 5


def examine_links(bus_ids: Sequence[str], root: str = "") -> Iterator[Finding]:
    """Checks the GPUs' PCIe links and related host settings. Call it right after a transfer,
    because an idle GPU lowers its link speed. Tests pass a fake file system as `root`.
    """
    devices = [Path(f"{root}/sys/bus/pci/devices/{bus_id}") for bus_id in bus_ids]
    for number, device in enumerate(devices):
        yield _link(f"GPU {number}'s link", device)
    if all(device.exists() for device in devices):
        yield _uplinks(devices)
        yield _iommu(devices)
    yield _confidential_computing()
    yield _cpus(len(devices), root)


def _link(about: str, device: Path) -> Finding:
    def read(which: str) -> str:
        speed = (device / f"{which}_link_speed").read_text().split()[0].removesuffix(".0")
        width = (device / f"{which}_link_width").read_text().strip()
        return f"PCIe {_GENERATIONS[speed]} x{width}"

    try:
        now, most = read("current"), read("max")
    except (OSError, LookupError):
        advice = "Ask nvidia-smi -q, and nvidia-smi topo -m for shared uplinks."
        return Finding(about, "note", "sysfs does not show it", advice)
    if now == most:
        return Finding(about, "ok", f"{now}, which is the GPU's best")
    advice = "Check the slot, the riser and the BIOS's link settings."
    return Finding(about, "note", f"{now}; target: {most}", advice)


def _uplinks(devices: Sequence[Path]) -> Finding:
    by_port = defaultdict(list)
    for number, device in enumerate(devices):
        root_port = next(part for part in device.resolve().parts if part.count(":") == 2)
        by_port[root_port].append(str(number))
    if shared := [" and ".join(gpus) for gpus in by_port.values() if len(gpus) > 1]:
        advice = "They share its speed. Give an engine with fewer GPUs one of each such group."
        return Finding("uplinks", "note", f"one root port serves GPUs {'; '.join(shared)}", advice)
    return Finding("uplinks", "ok", "no two GPUs share a root port")


def _iommu(devices: Sequence[Path]) -> Finding:
    def mode(group: Path) -> str:
        if (group / "type").exists():
            return (group / "type").read_text().strip()
        return "on, in an unknown mode" if group.exists() else "off"

    modes = {mode(device / "iommu_group") for device in devices}
    found = f"{', '.join(sorted(modes))}; target: off or identity"
    if modes <= {"off", "identity"}:
        return Finding("IOMMU", "ok", found)
    return Finding("IOMMU", "note", found, "If pins or copies are slow, boot with iommu=pt.")


def _is_confidential() -> bool:
    """Returns whether the GPUs run in a confidential mode. Raises OSError and AttributeError."""
    nvml = ctypes.CDLL("libnvidia-ml.so.1")
    if failure := nvml.nvmlInit_v2():
        raise OSError(failure)
    # The fields are version, environment, on/off, developer mode, and the mode of several GPUs.
    # In the Protected PCIe mode of a host with eight GPUs, only the last field is set.
    settings = (ctypes.c_uint * 5)(_NVML_SETTINGS_V1)
    ask = getattr(nvml, "nvmlSystemGetConfComputeSettings", None)
    if ask is not None and not ask(settings):
        return bool(settings[2] or settings[4])
    # An older driver has only the state, whose fields are environment, on/off and developer mode.
    state = (ctypes.c_uint * 3)()
    if failure := nvml.nvmlSystemGetConfComputeState(state):
        raise OSError(failure)
    return bool(state[1])


def _confidential_computing() -> Finding:
    about = "confidential computing"
    try:
        confidential = _is_confidential()
    except (OSError, AttributeError) as error:
        advice = "Ask nvidia-smi conf-compute -f."
        return Finding(about, "note", f"NVML does not report it ({error})", advice)
    if confidential:
        advice = "The driver encrypts each copy, and pins no pool. Set KVSTORE_GPU_PATH=staged."
        return Finding(about, "note", "on; target: off", advice)
    return Finding(about, "ok", "off")


def _cpus(gpus: int, root: str) -> Finding:
    threads = _core.checking_threads(gpus, root)
    found = (
        f"quota and affinity allow {_core.usable_cpus(root)} CPUs, so by default {threads} check "
        f"the blocks of each GPU; target: at least {_CHECKERS_MIN}"
    )
    if threads >= _CHECKERS_MIN:
        return Finding("CPUs", "ok", found)
    return Finding("CPUs", "note", found, f"Give the engine {gpus * (_CHECKERS_MIN + 1)} CPUs.")
