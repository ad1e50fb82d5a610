"""The flags, config file and help text of `kvstore node`.

In order of precedence, an option comes from its flag, its KVSTORE_* variable, the --config file, or
the default in `StoreOptions` or `NodeOptions`.
"""

from __future__ import annotations

import os
import sys
from pathlib import Path
from typing import Annotated, Any, Final

import typer

from kvstore.cli.shared import Metrics, Policy, StopOnEof, exits
from kvstore.config import StoreOptions, show
from kvstore.errors import InvalidArgument
from kvstore.node.options import NodeOptions
from kvstore.node.process import run_node
from kvstore.text import plain_name, read_toml

NODE: Final = NodeOptions()
MEMORY: Final = NODE.memory


def read_config(context: typer.Context, path: Path | None) -> Path | None:
    """Reads the --config file and makes its values the defaults of the other flags."""
    if path is not None:
        with exits():
            known = {str(each.name): each for each in context.command.params}
            del known["config"]
            context.default_map = {
                name: _as_flag(path, name, value, known[name])
                for name, value in _options_in(path, set(known)).items()
            }
    return path


def _options_in(path: Path, known: set[str]) -> dict[str, Any]:
    """Returns the options in the config file's [node] table. Option names are case-insensitive, and
    may be spelled with hyphens like the flags.
    """
    tables = read_toml(path)
    given: object = next(iter(tables.values()), {})
    if [plain_name(name) for name in tables] not in ([], ["node"]) or not isinstance(given, dict):
        raise InvalidArgument(f"{path}: all options belong in one table, below a line [node]")
    options = {}
    for written, value in given.items():
        name = plain_name(written)
        if name not in known:
            raise InvalidArgument(
                f"{path}: unknown option {show(written)}; known: {', '.join(sorted(known))}"
            )
        if name in options:
            raise InvalidArgument(f"{path}: {show(written)} sets {name} a second time")
        options[name] = value
    return options


def _as_flag(path: Path, name: str, value: object, flag: Any) -> str | list[str]:
    """Converts a config file value to a string, so that the command-line parser can validate it."""
    texts = []
    for each in value if flag.multiple and isinstance(value, list) else [value]:
        if not isinstance(each, str | int | float):
            raise InvalidArgument(
                f"{path}: {name} is {show(each)}; give one text, number or boolean"
            )
        whole = isinstance(each, float) and each.is_integer()
        if isinstance(each, float) and not whole and not isinstance(flag.default, float):
            raise InvalidArgument(f"{path}: {name} is {each}; it takes no fraction")
        texts.append(str(int(each) if whole else each))
    return texts if flag.multiple else texts[0]


Listen = Annotated[
    list[str],
    typer.Option(
        metavar="HOST:PORT",
        help="Where to listen; it may be given several times. Port 0 takes a free one; an empty "
        "value leaves only the unix socket.",
    ),
]
Socket = Annotated[
    str | None,
    typer.Option(
        metavar="PATH",
        help="A unix socket, by which clients on this host share the node's memory.",
        show_default="PORT.sock in $XDG_RUNTIME_DIR/kvstore/ or /tmp/kvstore-UID/",
    ),
]
NoSocket = Annotated[
    bool, typer.Option("--no-socket", help="Open no unix socket, so that all clients use TCP.")
]
Dram = Annotated[
    str, typer.Option(metavar="SIZE", help="The size of the DRAM pool for blocks, such as 64GiB.")
]
TokenFile = Annotated[
    str | None,
    typer.Option(
        metavar="PATH",
        help="The file of the token that clients must know; others may not read it. It is "
        "required beyond loopback.",
    ),
]
LockMemory = Annotated[
    bool, typer.Option(help="Lock the pool in memory, so that it is never swapped out.")
]
Grow = Annotated[
    bool,
    typer.Option(
        help="Take memory as blocks need it and while there is some, not all at the start. "
        "It has no effect with --ucx."
    ),
]
ViewFraction = Annotated[
    float, typer.Option(help="The share of the pool that zero-copy views may hold.")
]
PinFraction = Annotated[
    float, typer.Option(help="The share of the pool that any one tenant may pin.")
]
LeaseS = Annotated[
    float, typer.Option(help="Seconds after which a lease may be revoked if its memory is needed.")
]
CopyThreads = Annotated[
    int, typer.Option(help="Threads that copy one large batch; 0 chooses by the CPUs.")
]
ReserveBlocks = Annotated[
    int, typer.Option(help="Free slots that background eviction keeps ready; 0 chooses.")
]
Ssd = Annotated[
    list[str],
    typer.Option(
        metavar="FOLDER",
        help="A folder for the SSD tier, to which evicted blocks are offloaded; they outlive a "
        "restart. Give it once for each disk.",
        show_default=False,
    ),
]
SsdCapacity = Annotated[
    str | None,
    typer.Option(metavar="SIZE", help="The size that is preallocated in each --ssd folder."),
]
SsdAdmission = Annotated[
    str,
    typer.Option(
        metavar="all|reused",
        help="What a full SSD tier writes: every evicted block, or only those that it has seen "
        "twice.",
    ),
]
SsdWriteBudget = Annotated[
    float,
    typer.Option(
        metavar="DWPD",
        help="The most drive writes a day, counted in --ssd-capacity; reused blocks go first. "
        "0 has no bound.",
    ),
]
KeepPool = Annotated[
    str | None,
    typer.Option(
        metavar="systemd|SOCKET",
        help="Keep DRAM across a restart. At SIGTERM the node does not drain, but leaves its pool "
        "with systemd's fd store, or with the `kvstore hold` at this socket, for the next process.",
    ),
]
KeepPoolS = Annotated[
    float,
    typer.Option(help="Seconds for which a kept pool waits, and the master puts off repairs."),
]
IoThreads = Annotated[
    int, typer.Option(help="Threads that serve connections; 0 chooses by the CPUs.")
]
ConnectionsMax = Annotated[
    int, typer.Option(help="The most connections at once; further clients are refused.")
]
NumaNode = Annotated[
    int | None,
    typer.Option(
        help="Run on the CPUs of this NUMA node, and keep the pool beside them.", show_default="all"
    ),
]
Numa = Annotated[
    str,
    typer.Option(
        metavar="auto|local|NODES",
        help="The pool's NUMA nodes. auto interleaves it over the sockets of the cpuset, unless "
        "the process has a memory policy; local leaves it to the kernel; NODES is a list: 0,1.",
    ),
]
HugePages = Annotated[
    str,
    typer.Option(
        metavar="auto|on|off",
        help="Whether the pool takes reserved huge pages (hugetlb). auto does if this process can "
        "have enough; on refuses to start without them.",
    ),
]
OomScoreAdj = Annotated[
    int,
    typer.Option(
        help="The process's oom_score_adj. At 1000 the kernel kills the node before an engine."
    ),
]
Master = Annotated[
    str | None,
    typer.Option(
        metavar="HOST:PORT",
        help="Join this master's cluster, and report all blocks to it. Several masters "
        "are separated by commas, or share one name. KVSTORE_ADDRESS is not read: without a "
        "master the node stands alone.",
    ),
]
Advertise = Annotated[
    str | None,
    typer.Option(
        metavar="HOST:PORT",
        help="The address at which the cluster's clients reach this node. Give several, with "
        "commas between them, and transfers use all of these NICs and fail over between them. "
        "A NIC (eth1) or a subnet (10.1.0.0/16) stands for this host's addresses there.",
        show_default="each --listen beyond loopback; for 0.0.0.0, the IP towards the master",
    ),
]
CopyRate = Annotated[
    str,
    typer.Option(
        metavar="SIZE",
        help="Bytes a second for copies to and from other nodes (repair, drain, hot prefixes); 0 "
        "sets no bound.",
    ),
]
HotFraction = Annotated[
    float,
    typer.Option(help="The share of the pool that further replicas of hot prefixes may take."),
]
Ucx = Annotated[
    bool,
    typer.Option(
        "--ucx",
        help="Serve clients over UCX (RDMA) too. Its ports check no token, so use it only on a "
        "trusted network.",
    ),
]
StopS = Annotated[
    float,
    typer.Option(
        help="Seconds that a stop gives to draining into the cluster and to running requests; "
        "as many again (at least 5) go to writing the pool to the SSD tier."
    ),
]
LogFormat = Annotated[
    str, typer.Option(metavar="text|json", help="The format of the log on stderr.")
]
Config = Annotated[
    Path | None,
    typer.Option(
        metavar="FILE.toml",
        help="A file with more options, in a table [node].",
        is_eager=True,
        callback=read_config,
    ),
]


HELP: Final = """\
Serve a store to other processes: kvstore.connect("127.0.0.1:7400", spec). Ends on
Ctrl-C or SIGTERM, when the running requests are done and, without --keep-pool, it has drained
into its cluster; a second one ends it at once.

\b
Examples:
  kvstore node --dram 4GiB
  kvstore node --dram 64GiB --ssd /mnt/nvme0/kvstore --ssd-capacity 1TiB
  (umask 077; openssl rand -hex 32 > token)
  kvstore node --dram 64GiB --listen 0.0.0.0:7400 --token-file token
  kvstore node --master 10.0.0.1:7500 --listen 0.0.0.0:7400 --token-file token
  kvstore node --config /etc/kvstore.toml --log-format json

\b
An option is taken from the flag, else from the environment (KVSTORE_DRAM),
else from the file of --config or KVSTORE_CONFIG:
  [node]
  dram = "64GiB"

Exit code 0: stopped; 1: cut short; 2: could not start, or could not get its memory.
Events go to stderr, one a line.
"""


def node_command(
    listen: Listen = list(NODE.listen),  # noqa: B006 - typer copies it
    socket: Socket = None,
    no_socket: NoSocket = False,
    dram: Dram = str(MEMORY.dram),
    token_file: TokenFile = None,
    lock_memory: LockMemory = MEMORY.lock_memory,
    grow: Grow = MEMORY.grow,
    view_fraction: ViewFraction = MEMORY.view_fraction,
    lease_s: LeaseS = MEMORY.lease_s,
    copy_threads: CopyThreads = MEMORY.copy_threads,
    reserve_blocks: ReserveBlocks = MEMORY.reserve_blocks,
    policy: Policy = MEMORY.policy,
    ssd: Ssd = [],  # noqa: B006 - typer copies it
    ssd_capacity: SsdCapacity = None,
    io_threads: IoThreads = NODE.io_threads,
    connections_max: ConnectionsMax = NODE.connections_max,
    numa_node: NumaNode = None,
    master: Master = None,
    advertise: Advertise = None,
    metrics: Metrics = None,
    ucx: Ucx = NODE.ucx,
    stop_s: StopS = NODE.stop_s,
    log_format: LogFormat = NODE.log_format,
    config: Config = None,  # noqa: ARG001 - read by its callback
    stop_on_eof: StopOnEof = False,
    copy_rate: CopyRate = str(NODE.copy_rate),
    hot_fraction: HotFraction = NODE.hot_fraction,
    pin_fraction: PinFraction = NODE.pin_fraction,
    huge_pages: HugePages = MEMORY.huge_pages,
    numa: Numa = MEMORY.numa,
    oom_score_adj: OomScoreAdj = NODE.oom_score_adj,
    ssd_admission: SsdAdmission = MEMORY.ssd_admission,
    ssd_write_budget: SsdWriteBudget = MEMORY.ssd_write_budget,
    keep_pool: KeepPool = None,
    keep_pool_s: KeepPoolS = NODE.keep_pool_s,
) -> None:
    """Serve a store to other processes."""
    with exits():
        if no_socket and socket:
            raise InvalidArgument(f"--socket {socket} and --no-socket; give one of them")
        options = NodeOptions(
            memory=StoreOptions(
                dram=dram,
                lease_s=lease_s,
                copy_threads=copy_threads,
                reserve_blocks=reserve_blocks,
                policy=policy,
                view_fraction=view_fraction,
                lock_memory=lock_memory,
                grow=grow,
                ssd=tuple(ssd),
                ssd_capacity=ssd_capacity,
                huge_pages=huge_pages,
                numa=numa,
                ssd_admission=ssd_admission,
                ssd_write_budget=ssd_write_budget,
            ),
            listen=tuple(address for address in listen if address),
            socket="" if no_socket else socket,
            token_file=token_file,
            io_threads=io_threads,
            connections_max=connections_max,
            numa_node=numa_node,
            master=master,
            advertise=advertise,
            metrics=metrics,
            ucx=ucx,
            stop_s=stop_s,
            log_format=log_format,
            copy_rate=copy_rate,
            hot_fraction=hot_fraction,
            pin_fraction=pin_fraction,
            oom_score_adj=oom_score_adj,
            keep_pool=keep_pool or None,
            keep_pool_s=keep_pool_s,
        )
        streams = {"out": sys.stdout, "err": sys.stderr}
        code = run_node(options, environment=os.environ, until_eof=stop_on_eof, **streams)
    raise typer.Exit(code)
