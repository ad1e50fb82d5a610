"""Defines and validates the options of `kvstore node`."""

from __future__ import annotations

import os
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Final

from kvstore._core import NODE_DEFAULTS
from kvstore.config import (
    NODE_POLICY,
    StoreOptions,
    check_count,
    parse_bytes,
    parse_seconds,
    set_ints,
    show,
    split_address,
    split_addresses,
)
from kvstore.errors import InvalidArgument
from kvstore.node.advertise import expand

PORT: Final = 7400
CONNECTIONS_DEFAULT: Final = 65536  # This serves 128 hosts with eight ranks each.
SOCKET_PATH_BYTES_MAX: Final = 107  # Linux allows at most 107 bytes in a unix socket's path.
PATHS_MAX: Final = 16
COPY_RATE_MIN: Final = 1 << 20
# By default the master drops a node after 600 s of silence, so a restart must finish by then.
KEEP_POOL_S_MAX: Final = 600.0
LOG_FORMATS: Final = ("text", "json")


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeOptions:
    """The options of `kvstore node`. An invalid value raises InvalidArgument.

    memory: the options of the DRAM pool and the SSD tier.
    listen: the TCP addresses. Port 0 picks a free port. If empty, only the unix socket is used.
    socket: the path of the unix socket through which local clients get shared memory. None picks a
        path in a private folder, and an empty string disables the socket.
    token_file: the file with the token that clients need, required for non-loopback addresses.
    io_threads: the number of threads that serve connections. 0 chooses by the CPU count.
    connections_max: the connection limit. A client uses up to 33 connections.
    numa_node: the NUMA node to run on. The pool is allocated there unless `memory.numa` is set.
    master: the masters to join, separated by commas. A DNS name with several IP addresses counts as
        one master per address.
    advertise: the addresses at which clients reach this node, one per NIC and separated by commas.
        The first identifies the node. A NIC name or a subnet expands to this host's addresses
        there, with the port from `listen`. None derives the address from the non-loopback entries
        of `listen`; for a wildcard, it is the local address of the route to the master.
    copy_rate: the limit for copies between nodes, in bytes per second. 0 means unlimited.
    hot_fraction: the share of the pool that extra replicas of hot blocks may use.
    pin_fraction: the share of the pool that one tenant may pin.
    metrics: the address of the Prometheus endpoint, or None to disable it.
    ucx: whether clients may read over UCX (RDMA). UCX's ports check no token and expose this
        process's memory, so use it only on a trusted network.
    stop_s: the shutdown timeout for draining and for running requests. Writing the pool to the SSD
        tier then gets at least the same time again.
    oom_score_adj: the process's OOM score adjustment, from -1000 to 1000. At 1000 the kernel kills
        the node rather than an engine when memory runs out.
    keep_pool: the holder of the pool during a warm restart: "systemd", or the socket of `kvstore
        hold`. With None, the node drains on SIGTERM instead.
    keep_pool_s: how long the pool is held, and how long the master postpones repairs.
    """

    memory: StoreOptions = field(default_factory=lambda: StoreOptions(policy=NODE_POLICY))
    listen: tuple[str, ...] = (f"127.0.0.1:{PORT}",)
    socket: str | None = None
    token_file: str | None = None
    io_threads: int = 0
    connections_max: int = CONNECTIONS_DEFAULT
    numa_node: int | None = None
    master: str | None = None
    advertise: str | None = None
    metrics: str | None = None
    ucx: bool = False
    stop_s: float = 5.0
    log_format: str = "text"
    copy_rate: int | str = "256MiB"
    hot_fraction: float = 0.1
    pin_fraction: float = NODE_DEFAULTS["pin_fraction"]
    oom_score_adj: int = 1000
    keep_pool: str | None = None
    keep_pool_s: float = 300.0

    @property
    def pool(self) -> StoreOptions:
        """Returns the DRAM pool's options, adjusted for the NUMA and UCX settings.

        With UCX the pool cannot grow on demand, because all of its memory is registered for RDMA at
        startup.
        """
        near_cpus = self.numa_node is not None and self.memory.numa == "auto"
        numa = "local" if near_cpus else self.memory.numa
        return replace(self.memory, numa=numa, grow=self.memory.grow and not self.ucx)

    @property
    def in_cluster(self) -> bool:
        """Returns whether the node is configured to join a master."""
        return self.master is not None

    @property
    def advertised(self) -> list[str]:
        """Returns the comma-separated `advertise` addresses as a list."""
        return split_addresses(self.advertise, "advertise") if self.advertise else []

    @property
    def keep_pool_ns(self) -> int:
        """Returns `keep_pool_s` in nanoseconds, or 0 if warm restart is disabled."""
        return int(self.keep_pool_s * 1e9) if self.keep_pool else 0

    @property
    def copy_rate_bytes(self) -> int:
        """Returns `copy_rate` in bytes per second, where 0 means unlimited."""
        return 0 if self.copy_rate in (0, "0") else parse_bytes(self.copy_rate, "copy_rate")

    def __post_init__(self) -> None:
        set_ints(self)
        for address in self.listen:
            split_address(address, "listen")
        if self.master is not None:
            split_addresses(self.master, "master")
            if not self.listen:
                raise InvalidArgument("a node of a cluster needs an address; give listen")
        if self.advertise:
            object.__setattr__(self, "advertise", ",".join(expand(self.advertise, self.listen)))
        paths = self.advertised
        if len(set(paths)) < len(paths) or len(paths) > PATHS_MAX:
            raise InvalidArgument(
                f"advertise={show(self.advertise)}; give up to {PATHS_MAX} addresses, each once"
            )
        if self.metrics is not None:
            split_address(self.metrics, "metrics")
        for name in ("socket", "token_file", "keep_pool"):
            path = getattr(self, name) or ""
            if "\0" in path:
                raise InvalidArgument(f"{name}={show(path)} is no path: a zero byte is in it")
            if name != "token_file" and len(os.fsencode(path)) > SOCKET_PATH_BYTES_MAX:
                raise InvalidArgument(
                    f"{name}={show(path)} is longer than {SOCKET_PATH_BYTES_MAX} bytes; "
                    "use a shorter path"
                )
        if parse_seconds(self.keep_pool_s, "keep_pool_s") > KEEP_POOL_S_MAX:
            raise InvalidArgument(
                f"keep_pool_s={show(self.keep_pool_s)}; use at most {KEEP_POOL_S_MAX:.0f}"
            )
        if not self.listen and self.socket == "":
            raise InvalidArgument("neither an address nor a socket; give one of listen and socket")
        check_count(self.io_threads, "io_threads", 0, 256)
        check_count(self.connections_max, "connections_max", 1, 1 << 20)
        if self.numa_node is not None:
            check_count(self.numa_node, "numa_node", 0, 1 << 16)
        check_count(self.oom_score_adj, "oom_score_adj", -1000, 1000)
        parse_seconds(self.stop_s, "stop_s", zero=True)
        if 0 < self.copy_rate_bytes < COPY_RATE_MIN:
            raise InvalidArgument(f"copy_rate={show(self.copy_rate)}; use 1MiB or more, or 0")
        for name in ("hot_fraction", "pin_fraction"):
            if not isinstance(share := getattr(self, name), int | float) or not 0 <= share <= 1:
                raise InvalidArgument(f"{name}={show(share)}; use 0 to 1")
        if self.log_format not in LOG_FORMATS:
            raise InvalidArgument(
                f"log_format={show(self.log_format)}; use one of {', '.join(LOG_FORMATS)}"
            )


# ---- CPU affinity --------------------------------------------------------------------------------


def numa_cpus(number: int, nodes: Path = Path("/sys/devices/system/node")) -> set[int]:
    """Returns the CPUs that this process may use on the given NUMA node. Raises InvalidArgument if
    there are none.
    """
    known = sorted(int(path.name[4:]) for path in nodes.glob("node[0-9]*"))
    if number not in known:
        there = ", ".join(map(str, known)) or "none that this system names"
        raise InvalidArgument(f"numa_node={number} does not exist; there is {there}")
    cpus: set[int] = set()
    for part in filter(None, (nodes / f"node{number}" / "cpulist").read_text().strip().split(",")):
        first, _, last = part.partition("-")
        cpus.update(range(int(first), int(last or first) + 1))
    allowed = os.sched_getaffinity(0)
    if not cpus & allowed:
        raise InvalidArgument(
            f"numa_node={number} has none of the CPUs this process may use, {sorted(allowed)}"
        )
    return cpus & allowed
