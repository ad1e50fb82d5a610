"""What a node in a process of its own is told, and what must hold before it listens."""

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
SOCKET_PATH_BYTES_MAX: Final = 107  # what an address of a unix socket holds
PATHS_MAX: Final = 16
COPY_RATE_MIN: Final = 1 << 20
KEEP_POOL_S_MAX: Final = 600.0  # By default a master forgets a silent node after this.
LOG_FORMATS: Final = ("text", "json")


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeOptions:
    """Options of `kvstore node`. Raises InvalidArgument naming the option, its value and the range.

    memory: what is kept, and how.
    listen: addresses; port 0 takes a free one. Without one, the unix socket alone.
    socket: path of a unix socket, by which clients on this machine share the memory. None: one in
        a folder of this user's own; empty: no socket.
    token_file: file of the secret that clients prove; required beyond loopback.
    io_threads: that serve connections; 0 chooses by the cores.
    connections_max: a client has a handful; the rest is refused.
    numa_node: run on its CPUs, and populate the pool beside them unless `numa` names nodes.
    master: address of the master to join; it hears what this node holds. Several are separated
        by commas, and a name with several IP addresses stands for as many.
    advertise: address by which the cluster's clients reach this node. None: the first of `listen`
        that other hosts can reach; for a wildcard, this machine's address on the way to the master.
        Several are separated by commas, one for each NIC, and the first is the node's name.
        A NIC's name or a subnet stands for this host's addresses there, with the port of `listen`.
    copy_rate: bytes a second for copies to and from other nodes; 0 has no bound.
    hot_fraction: share of the memory that further replicas of hot blocks may take.
    pin_fraction: share of the memory that one tenant may pin.
    metrics: address of a page for Prometheus. None: none.
    ucx: let clients read this node's memory over UCX, by RDMA say. Its ports know no token: whoever
        reaches them can read this process, so it is for networks of one's own.
    stop_s: how long a drain and the requests under way may take when it is told to stop; then, with
        an SSD, how long memory may take to be written there.
    oom_score_adj: the process's, from -1000 to 1000. At 1000 the kernel kills the node before an
        engine when memory runs out.
    keep_pool: who holds the pool after a SIGTERM, for the next process on this host: "systemd", or
        the socket of `kvstore hold`. None: nobody, and the node drains.
    keep_pool_s: how long the pool is held, and the master puts off repairs.
    """

    memory: StoreOptions = field(default_factory=lambda: StoreOptions(policy=NODE_POLICY))
    listen: tuple[str, ...] = (f"127.0.0.1:{PORT}",)
    socket: str | None = None
    token_file: str | None = None
    io_threads: int = 0
    connections_max: int = 1024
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
        """`memory` as the other options leave it. UCX registers the whole pool at the start."""
        near_cpus = self.numa_node is not None and self.memory.numa == "auto"
        numa = "local" if near_cpus else self.memory.numa
        return replace(self.memory, numa=numa, grow=self.memory.grow and not self.ucx)

    @property
    def in_cluster(self) -> bool:
        """Whether it has a master."""
        return self.master is not None

    @property
    def advertised(self) -> list[str]:
        """The addresses of `advertise`."""
        return split_addresses(self.advertise, "advertise") if self.advertise else []

    @property
    def keep_pool_ns(self) -> int:
        """It is 0 if the pool is not kept."""
        return int(self.keep_pool_s * 1e9) if self.keep_pool else 0

    @property
    def copy_rate_bytes(self) -> int:
        """A second; 0 has no bound."""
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


# ---- what must hold before it listens ------------------------------------------------------------


def numa_cpus(number: int, nodes: Path = Path("/sys/devices/system/node")) -> set[int]:
    """CPUs of a NUMA node, as far as this process may use them. Raises InvalidArgument."""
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
