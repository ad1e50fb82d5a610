"""Computes how large a store must be to help an engine, and how large a private node may grow.

An engine saves every block that it computes, but only asks for blocks that its own cache has
evicted. A store smaller than that cache has already evicted those blocks too. All sizes are in
bytes.
"""

from __future__ import annotations

import os
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from kvstore import _core
from kvstore.config import size_text

PRIVATE_BYTES_MIN: Final = 4 << 30
_GIB: Final = 1 << 30
_TIMES_OWN_CACHE: Final = 2
_NOT_KNOWN: Final = 2**64 - 1
_ASSUMED_GPUS: Final = 8  # We assume 8 GPUs per host when we cannot detect the real number.
# If any of the files below exists, this process is running in a container.
_CONTAINER_FILES: Final = (".dockerenv", "run/.containerenv", "sys/fs/cgroup/memory.max")
_CONTAINER_VARIABLES: Final = ("KUBERNETES_SERVICE_HOST", "container")


@dataclass(frozen=True, slots=True)
class Room:
    """The available memory of a host or cgroup, and the number of GPUs that share that memory."""

    spare_bytes: int
    gpus: int


def read_rooms(root: str = "", *, huge_pages: bool = False) -> list[Room]:
    """Returns how much memory is available on the host and in this process's cgroup.

    If `huge_pages` is true, the result covers only the memory that is reserved as huge pages. Tests
    can point `root` at a fake file system.
    """
    top, memory = Path(root or "/"), _core.host_memory(root)
    of_pod = len(list(top.glob("dev/nvidia[0-9]*")))
    of_host = len(list(top.glob("sys/bus/pci/drivers/nvidia/*:*"))) or of_pod or _ASSUMED_GPUS
    if huge_pages:
        return [Room(memory["huge_bytes"], of_pod or of_host)]
    host = Room(memory["of_machine"], of_host)
    if memory["of_cgroup"] != _NOT_KNOWN:
        return [host, Room(memory["of_cgroup"], of_pod or of_host)]
    contained = any((top / name).exists() for name in _CONTAINER_FILES)
    contained |= any(name in os.environ for name in _CONTAINER_VARIABLES)
    # In a container with an unknown memory limit, a large node could get the engine OOM-killed.
    # Report 0 bytes in such a container, and also if the host's available memory is unknown.
    return [Room(0, of_host) if contained or host.spare_bytes == _NOT_KNOWN else host]


def private_bytes(cache_bytes: int, gpus: int, rooms: list[Room], utilization: float = 1) -> int:
    """Returns the default DRAM size of the node that an engine starts for itself.

    The size is twice the engine's own cache if memory allows, and always at least 4 GiB.
    """
    # Guess how many engines share a GPU. For example, a memory utilization of 0.25 suggests four.
    engines = max(1, int(1 / utilization))
    # Keep half of the free memory as a safety margin, and split the rest evenly among the GPUs.
    shares = [
        room.spare_bytes // (2 * engines) * min(gpus, room.gpus) // room.gpus for room in rooms
    ]
    size = max(PRIVATE_BYTES_MIN, min(_TIMES_OWN_CACHE * cache_bytes, *shares))
    return size - size % _core.FRAME_BYTES


def advised_size(cache_bytes: int) -> str:
    """Returns the recommended store size, such as "64GiB", for `cache_bytes` of engine cache."""
    return f"{-(-_TIMES_OWN_CACHE * cache_bytes // _GIB)}GiB"


@dataclass(frozen=True, slots=True)
class Capacities:
    """Compares a store's capacity with that of an engine's own cache."""

    store_bytes: int  # `store_bytes` includes DRAM and SSD. It is 0 if the size is unknown.
    # `engine_bytes` is the space that the engine's whole cache would take up in the store.
    engine_bytes: int
    token_bytes: float

    def __str__(self) -> str:
        store, engine = (round(n / self.token_bytes) for n in (self.store_bytes, self.engine_bytes))
        if not self.store_bytes:
            return (
                f"the store's size is not known; the engine's cache has room for {engine:,} tokens"
            )
        return f"the store has room for {store:,} tokens, and the engine's own cache for {engine:,}"

    def warning(self, *, private: bool = False) -> str:
        """Returns a warning if the store is smaller than the engine's cache, and "" otherwise."""
        if not 0 < self.store_bytes < self.engine_bytes:
            return ""
        size = advised_size(self.engine_bytes)
        advice = f"give the nodes --dram {size} in all for each such engine, or add --ssd"
        if private:
            advice = f'set "dram": "{size}" in kv_connector_extra_config if that fits, or add "ssd"'
        return (
            f"with {size_text(self.store_bytes)}, {self}. What the engine evicts will hardly ever "
            f"hit; {advice}"
        )
