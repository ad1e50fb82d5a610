"""Defines and validates the options of `kvstore.open` and `kvstore.connect`."""

from __future__ import annotations

import ipaddress
import operator
import os
import re
import resource
import socket
import stat
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field, fields
from pathlib import Path
from typing import Any, Final

from kvstore._core import NODE_DEFAULTS
from kvstore.errors import InvalidArgument
from kvstore.text import encoding_of

# Each unit maps to a power of 2: for example, 1 KiB is 2**10 bytes.
_UNITS = {"": 0, "b": 0, "kib": 10, "mib": 20, "gib": 30, "tib": 40, "pib": 50}
_DRAM_MIN = 1 << 20
_DRAM_MAX = 1 << 50
_SSD_MIN = 16 << 20
_SECONDS_MAX = 365 * 86400
_THREADS_MAX = 256
_TOKEN_BYTES_MAX = 4096
_FILES_SPARE = 64
_NUMA = re.compile(r"auto|local|[0-9]+(-[0-9]+)?(,[0-9]+(-[0-9]+)?)*")
CONNECTIONS_MAX: Final = 64  # A client opens at most this many data connections to one node.
REPLICAS_MAX: Final = 64
PLACEMENTS: Final = ("age", "local")
HUGE_PAGES: Final = ("auto", "on", "off")
POLICIES: Final = ("lru", "2q", "lfu", "adaptive")
# `NODE_POLICY` is the default eviction policy for `kvstore node` and for nodes that engines start.
NODE_POLICY: Final = "adaptive"
TRANSPORTS: Final = ("auto", "shm", "tcp", "ucx")


def show(value: object) -> str:
    """Formats a value for an error message, summarising it if it is very long."""
    if isinstance(value, int) and abs(value) >> 64:
        return f"an integer of {value.bit_length()} bits"
    text = repr(value)
    return text if len(text) <= 100 else f"a {type(value).__name__} of {len(text)} characters"


def as_int(value: Any) -> Any:
    """Converts a NumPy or torch integer to a Python int, which cannot overflow. Other values are
    returned unchanged.
    """
    if isinstance(value, int) or not hasattr(value, "__index__"):
        return value
    if getattr(value, "ndim", 0) or "bool" in str(getattr(value, "dtype", "")):
        return value
    try:
        return operator.index(value)
    except TypeError:  # A float array has __index__, but cannot be converted to an int.
        return value


def set_ints(options: Any) -> None:
    """Applies `as_int` in place to every constructor field of a frozen dataclass."""
    for each in fields(options):
        if each.init:
            object.__setattr__(options, each.name, as_int(getattr(options, each.name)))


def parse_bytes(value: int | str, name: str) -> int:
    """Parses a size, given as an int or as text such as "512MiB". Raises InvalidArgument."""
    if isinstance(value, str):
        found = re.fullmatch(r"\s*(\d+(?:\.\d+)?)\s*([A-Za-z]*)\s*", value)
        unit = "" if found is None else found[2]
        if re.fullmatch("[kmgt]b?", unit.lower()):
            wanted = f"{unit[0].upper()}iB"
            raise InvalidArgument(
                f"{name}={value!r}: {unit} is not accepted, as it may mean 1000 or 1024; "
                f"write {wanted}"
            )
        if found is None or found[2].lower() not in _UNITS:
            raise InvalidArgument(f'{name}={value!r} is no size; write "512MiB", "4GiB" or an int')
        amount = float(found[1]) * 2.0 ** _UNITS[found[2].lower()]
        # Cap the amount first, because int() raises on infinity.
        value = int(amount) if amount <= _DRAM_MAX else _DRAM_MAX + 1
    if isinstance(value, bool) or not isinstance(value, int):
        raise InvalidArgument(f'{name}={value!r} is no size; write "512MiB", "4GiB" or an int')
    if not 1 <= value <= _DRAM_MAX:
        raise InvalidArgument(f"{name}={show(value)} bytes is out of range; use 1 byte to 1 PiB")
    return value


def size_text(num_bytes: int) -> str:
    """Formats a byte count for display, such as "64 KiB" or "1.4 GiB"."""
    size = float(num_bytes)
    for unit in ("B", "KiB", "MiB", "GiB"):
        if size < 1024 or unit == "GiB":
            break
        size /= 1024
    return f"{size:,.0f} {unit}" if size >= 10 or size == int(size) else f"{size:.1f} {unit}"


def parse_seconds(value: float, name: str, *, zero: bool = False) -> float:
    """Validates a duration in seconds, of up to a year. It may be 0 only if `zero` is true."""
    value = as_int(value)
    if isinstance(value, bool) or not isinstance(value, (int, float)):
        raise InvalidArgument(f"{name}={value!r} is no number of seconds")
    # Check the range first, because float() overflows on a huge int. NaN fails this check.
    if not 0 <= value <= _SECONDS_MAX or (value == 0 and not zero):
        least = "0" if zero else "more than 0"
        raise InvalidArgument(f"{name}={show(value)}; use {least} to {_SECONDS_MAX} seconds")
    return float(value)


def check_count(value: int, name: str, least: int, most: int) -> int:
    """Returns `value`. Raises InvalidArgument unless it is an int from `least` to `most`."""
    if isinstance(value, bool) or not isinstance(value, int) or not least <= value <= most:
        raise InvalidArgument(f"{name}={show(value)}; use an int from {least} to {most}")
    return value


def split_address(text: str, name: str) -> tuple[str, int]:
    """Splits "127.0.0.1:7400" or "[::1]:7400" into host and port. Raises InvalidArgument."""
    found = re.fullmatch(r"(?:\[([^\[\]\s]+)\]|([^:\[\]\s/]+)):(\d{1,5})", text)
    if found is None or int(found[3]) > 65535:
        raise InvalidArgument(
            f'{name}={show(text)} is no address; write HOST:PORT, "127.0.0.1:7400" or "[::1]:7400"'
        )
    return found[1] or found[2], int(found[3])


def split_addresses(text: str, name: str) -> list[str]:
    """Splits "HOST:PORT,HOST:PORT" into validated addresses. Raises InvalidArgument."""
    addresses = [address.lstrip(" ") for address in text.split(",")]
    for address in addresses:
        split_address(address, name)
    return addresses


def is_loopback(address: str) -> bool:
    """Returns whether the host is "localhost" or a loopback address, without a DNS lookup."""
    host, _ = split_address(address, "listen")
    if host == "localhost":
        return True
    try:
        return ipaddress.ip_address(host.partition("%")[0]).is_loopback
    except ValueError:
        return False


def is_wildcard(host: str) -> bool:
    """Returns whether listening on `host` means listening on all local addresses."""
    return host in ("0.0.0.0", "::")


def check_reach(listen: Iterable[str], token_file: object) -> None:
    """Raises InvalidArgument if other machines could connect and no token is configured."""
    for address in listen:
        if not is_loopback(address) and token_file is None:
            raise InvalidArgument(
                f"{address} is reachable from other machines, and there is no token; listen on "
                "127.0.0.1, or make a token: (umask 077; openssl rand -hex 32 > FILE) and give "
                "--token-file FILE here and to the clients"
            )


def connections_within_limit(wanted: int) -> int:
    """Maximises the open-file limit. Returns how many connections it allows, up to `wanted`."""
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))
    # Keep some descriptors spare, so that a full server can still send an error to new clients.
    return min(wanted, most - min(_FILES_SPARE + most // 8, most // 2))


def parse_token(token: str | bytes | Path | None) -> bytes:
    """Returns a token's bytes without surrounding whitespace, or b"" for None. A Path names a token
    file, which only its owner and group may read. Raises InvalidArgument.
    """
    if token is None:
        return b""
    where = "token"
    if isinstance(token, Path):
        where = f"token file {token}"
        try:
            with token.open("rb") as file:
                mode = stat.S_IMODE(os.fstat(file.fileno()).st_mode)
                if mode & 0o037:
                    raise InvalidArgument(
                        f"{where} has mode {mode:04o}: others may read or change it; chmod 600 it"
                    )
                token = _without_bom(file.read(_TOKEN_BYTES_MAX + 1))
        except OSError as error:
            raise InvalidArgument(f"{where}: {error.strerror or error}") from None
    if not isinstance(token, (str, bytes)):
        raise InvalidArgument(
            f"token is {type(token).__name__}; pass str, bytes, or the pathlib.Path of its file"
        )
    try:
        stripped = (token.encode() if isinstance(token, str) else token).strip()
    except UnicodeEncodeError:
        raise InvalidArgument(f"{where} has no UTF-8 form; use plain characters") from None
    if not stripped:
        raise InvalidArgument(f"{where} is empty; put a secret there (openssl rand -hex 32)")
    if len(stripped) > _TOKEN_BYTES_MAX:
        raise InvalidArgument(f"{where} is longer than {_TOKEN_BYTES_MAX} bytes")
    return stripped


def bearer(token: bytes) -> str:
    """Returns the `authorization` header. A token that is not printable ASCII is hex-encoded."""
    printable = token.isascii() and token.decode().isprintable()
    return f"Bearer {token.decode() if printable else token.hex()}"


def _without_bom(saved: bytes) -> bytes:
    """Converts a token file's text to UTF-8 without a byte-order mark. Binary tokens are returned
    unchanged.
    """
    if len(saved) > _TOKEN_BYTES_MAX:
        return saved
    try:
        text = saved.decode(encoding_of(saved))
    except UnicodeDecodeError:
        return saved
    return text.encode() if text.strip().isprintable() and _mostly_ascii(text) else saved


def _mostly_ascii(text: str) -> bool:
    return 2 * sum(character.isascii() for character in text) > len(text)


@dataclass(frozen=True, slots=True)
class StoreOptions:
    """The options of `kvstore.open`. An invalid value raises InvalidArgument.

    dram: the size of the memory pool, in bytes or as text ("4GiB"). The pool is made of whole 2 MiB
        pieces.
    timeout_s: the default timeout of a call, including its wait for space. The default is about the
        time it takes to recompute a prefix.
    lease_s: after this time a lease may be revoked if its memory is needed, unless it is a view.
    copy_threads: the threads that copy one large batch, including the caller's. 0 chooses by the
        number of cores, up to 4, which saturate a socket's memory bandwidth.
    reserve_blocks: the free slots of each block size that background eviction keeps ready. 0
        chooses up to 256, and at most a sixteenth of that size's slots, since a reserve costs hits.
    view_fraction: the share of the pool that zero-copy views may hold; the rest stays evictable.
    lock_memory: keeps the pool from being swapped out. It needs a sufficient memlock limit.
    grow: allocates memory as blocks arrive, and not at the start. It is never given back. While
        memory is short, the pool warns and stops growing.
    policy: the eviction policy. "lru" evicts the least recently used block. "2q" first evicts
        blocks that were never reused, while they fill over half of the pool. "adaptive" evicts the
        suffix of the prompt with the fewest expected hits, which it learns from traffic. "lfu" is
        for studies. docs/eviction.md compares them.
    log_evictions: records the keys of evicted blocks for `Store.evicted`, to study policies.
    ssd: a folder on each disk of the SSD tier, which takes evicted blocks. It is created if it is
        missing, and its blocks outlive a restart.
    ssd_capacity: the space on each disk, which is allocated at the start.
    ssd_admission: what a full SSD tier writes: "all" blocks, or only "reused" ones, which it has
        seen twice. That reduces wear, and loses the hit of each block's first reuse.
    ssd_write_budget: the most drive writes per day, in units of `ssd_capacity`; reused blocks go
        first. 0 sets no bound.
    huge_pages: "auto" takes reserved huge pages (hugetlb) if there are enough for the whole pool,
        "on" raises NotEnoughMemory if there are not, and "off" takes none.
    numa: "auto" interleaves the pool over the sockets that the cpuset and the process's memory
        policy allow. "local" leaves it to the kernel, and "0" or "0,2-3" names NUMA nodes.
    """

    dram: int | str = "1GiB"
    timeout_s: float = 1.0
    lease_s: float = NODE_DEFAULTS["lease_ns"] / 1e9
    copy_threads: int = NODE_DEFAULTS["copy_threads"]
    reserve_blocks: int = NODE_DEFAULTS["reserve_blocks"]
    view_fraction: float = NODE_DEFAULTS["view_fraction"]
    lock_memory: bool = NODE_DEFAULTS["lock_memory"]
    grow: bool = NODE_DEFAULTS["grow"]
    policy: str = NODE_DEFAULTS["policy"]
    log_evictions: bool = NODE_DEFAULTS["log_evictions"]
    ssd: str | Path | Sequence[str | Path] = ()
    ssd_capacity: int | str | None = None
    huge_pages: str = NODE_DEFAULTS["huge_pages"]
    numa: str = NODE_DEFAULTS["numa"]
    ssd_admission: str = NODE_DEFAULTS["ssd_admission"]
    ssd_write_budget: float = NODE_DEFAULTS["ssd_write_budget"]

    def __post_init__(self) -> None:
        set_ints(self)
        if self.dram_bytes < _DRAM_MIN:
            raise InvalidArgument(f"dram={show(self.dram)}; use at least 1MiB, with a unit: 64GiB")
        if bool(self.ssd_folders) != (self.ssd_capacity is not None):
            raise InvalidArgument(
                "ssd and ssd_capacity belong together; "
                "give both, --ssd FOLDER --ssd-capacity SIZE, or neither"
            )
        if self.ssd_capacity is not None and self.ssd_bytes < _SSD_MIN:
            raise InvalidArgument(f"ssd_capacity={show(self.ssd_capacity)}; use at least 16MiB")
        if self.ssd_admission not in ("all", "reused"):
            raise InvalidArgument(f"ssd_admission={show(self.ssd_admission)}; use all or reused")
        budget = self.ssd_write_budget
        if isinstance(budget, bool) or not isinstance(budget, int | float) or not 0 <= budget < 1e9:
            raise InvalidArgument(
                f"ssd_write_budget={show(budget)}; use drive writes a day, such as 3, or 0"
            )
        if self.policy not in POLICIES:
            raise InvalidArgument(f"policy={show(self.policy)}; use one of {', '.join(POLICIES)}")
        if self.huge_pages not in HUGE_PAGES:
            raise InvalidArgument(
                f"huge_pages={show(self.huge_pages)}; use one of {', '.join(HUGE_PAGES)}"
            )
        if not isinstance(self.numa, str) or not _NUMA.fullmatch(self.numa):
            raise InvalidArgument(
                f'numa={show(self.numa)}; use "auto", "local", or NUMA nodes as text: "0", "0,2-3"'
            )
        parse_seconds(self.timeout_s, "timeout_s", zero=True)
        parse_seconds(self.lease_s, "lease_s")
        check_count(self.copy_threads, "copy_threads", 0, _THREADS_MAX)
        check_count(self.reserve_blocks, "reserve_blocks", 0, 1 << 40)
        fraction = self.view_fraction
        if isinstance(fraction, bool) or not isinstance(fraction, (int, float)):
            raise InvalidArgument(f"view_fraction={fraction!r} is no number")
        if not 0 <= fraction <= 1:
            raise InvalidArgument(f"view_fraction={show(fraction)}; use 0 to 1")

    @property
    def dram_bytes(self) -> int:
        """Returns `dram` in bytes."""
        return parse_bytes(self.dram, "dram")

    @property
    def ssd_folders(self) -> tuple[Path, ...]:
        """Returns the absolute folder of each disk, or an empty tuple if there is no SSD tier."""
        given = (self.ssd,) if isinstance(self.ssd, (str, Path)) else tuple(self.ssd)
        folders = tuple(Path(folder).absolute() for folder in given)
        if any(str(folder) == "" or "\0" in str(folder) for folder in given):
            raise InvalidArgument(f"ssd={show(self.ssd)}; name a folder on each disk")
        if len({str(folder) for folder in folders}) < len(folders):
            raise InvalidArgument(f"ssd={show(self.ssd)} names a folder twice")
        return folders

    @property
    def ssd_bytes(self) -> int:
        """Returns `ssd_capacity` in bytes, or 0 if there is no SSD tier."""
        return 0 if self.ssd_capacity is None else parse_bytes(self.ssd_capacity, "ssd_capacity")


@dataclass(frozen=True, slots=True)
class ConnectOptions:
    """The options of `kvstore.connect`. An invalid value raises InvalidArgument.

    token: the access token of the cluster or of a tenant. Pass str, bytes, or the pathlib.Path of a
        token file. The file is reread every second. Only its owner and group may have read access.
    timeout_s: the default timeout of a call. The connect timeout is the same, but at least 5 s.
    match_timeout_s: the deadline of `match_prefix` and `exists`. It is short, since a scheduler
        cannot wait for a node that hangs. A node that misses it is skipped until it answers.
    transport: "shm" maps the memory of a node on this host, "tcp" works everywhere, and "ucx" is
        for RDMA and needs UCX on both sides. "auto" takes "shm" where it works, else "tcp".
    connections: the most connections that one transfer uses to a node, and at most one for every
        two CPUs. 0 chooses 16, or down to 4 under a CPU quota, and 4 for a node before 0.6.
    copy_threads: the threads that copy one large batch over "shm", including the caller's. 0
        chooses by the cores.
    wait: False returns even if the node or master has not started, so that all can start in any
        order. Until it answers, matches miss and puts are UNAVAILABLE.
    replicas: the replication factor of puts in a cluster. Replicas go to different hosts where
        possible, and the cluster restores them when a node is lost.
    placement: in a cluster, "age" keeps puts on this host only while its node evicts about as late
        as the others, so that all memory is one pool. "local" always prefers this host.
    send_salt: whether the spec's secret salt may be sent to a node or master of release 0.1, which
        needs it. That is logged as a warning. Later releases never get it.
    nics: the NICs to prefer for connections to nodes, as in "eth1,mlx5_0". None uses KVSTORE_NICS,
        or else the NICs nearest to this process's GPU or socket.
    """

    token: str | bytes | Path | None = field(default=None, repr=False)
    timeout_s: float = 1.0
    match_timeout_s: float = 0.1
    transport: str = "auto"
    connections: int = 0
    copy_threads: int = 0
    wait: bool = True
    replicas: int = 1
    placement: str = "age"
    send_salt: bool = True
    nics: str | None = None

    @property
    def nic_names(self) -> list[str]:
        """Returns the NIC names from `nics` or KVSTORE_NICS. Raises InvalidArgument for an unknown
        NIC.
        """
        given = os.environ.get("KVSTORE_NICS", "") if self.nics is None else self.nics
        name = "KVSTORE_NICS" if self.nics is None else "nics"
        if not isinstance(given, str):
            raise InvalidArgument(f'{name}={show(given)}; use text such as "eth1,eth2"')
        wanted = [nic.strip() for nic in given.split(",") if nic.strip()]
        there = [nic for _, nic in socket.if_nameindex()] if wanted else []
        there += sorted(rdma.name for rdma in Path("/sys/class/infiniband").glob("*"))
        # An RDMA NIC's name may include a port, as in "mlx5_0:1".
        if not {nic.partition(":")[0] for nic in wanted} <= set(there):
            raise InvalidArgument(f"{name}={show(given)}; this host has {', '.join(there)}")
        return wanted

    def __post_init__(self) -> None:
        set_ints(self)
        if not isinstance(self.token, Path):  # A token file is validated later, when it is read.
            parse_token(self.token)
        parse_seconds(self.timeout_s, "timeout_s")
        parse_seconds(self.match_timeout_s, "match_timeout_s")
        if self.transport not in TRANSPORTS:
            raise InvalidArgument(
                f"transport={show(self.transport)}; use one of {', '.join(TRANSPORTS)}"
            )
        check_count(self.connections, "connections", 0, CONNECTIONS_MAX)
        for name in ("wait", "send_salt"):
            if not isinstance(getattr(self, name), bool):
                raise InvalidArgument(f"{name}={show(getattr(self, name))}; use True or False")
        check_count(self.copy_threads, "copy_threads", 0, _THREADS_MAX)
        check_count(self.replicas, "replicas", 1, REPLICAS_MAX)
        if self.placement not in PLACEMENTS:
            raise InvalidArgument(
                f"placement={show(self.placement)}; use one of {', '.join(PLACEMENTS)}"
            )
