"""`kvstore node`: flags, and what its help teaches.

An option is taken from its flag, else from KVSTORE_*, else from the file of --config, else it is
the default of `StoreOptions` or `NodeOptions`.
"""

from __future__ import annotations

import os
import sys
from pathlib import Path
from typing import Annotated, Any, Final

if sys.version_info >= (3, 11):
    import tomllib
else:
    import tomli as tomllib

import typer

from kvstore.cli.shared import Metrics, Policy, StopOnEof, exits
from kvstore.config import StoreOptions, show
from kvstore.errors import InvalidArgument
from kvstore.node.options import NodeOptions
from kvstore.node.process import run_node

MEMORY: Final = StoreOptions()
NODE: Final = NodeOptions()


def read_config(context: typer.Context, path: Path | None) -> Path | None:
    """The file's options become the defaults of the others."""
    if path is not None:
        with exits():
            known = {str(each.name) for each in context.command.params} - {"config"}
            lists = {each.name for each in context.command.params if each.multiple}
            context.default_map = {
                name: [value] if name in lists and isinstance(value, str) else value
                for name, value in _options_in(path, known).items()
            }
    return path


def _options_in(path: Path, known: set[str]) -> dict[str, Any]:
    try:
        with path.open("rb") as file:
            table = tomllib.load(file)
    except OSError as error:
        raise InvalidArgument(f"{path}: {error.strerror or error}") from None
    except ValueError as error:  # not TOML, not UTF-8
        raise InvalidArgument(f"{path} is no TOML: {error}") from None
    options = table.get("node", {})
    if set(table) - {"node"} or not isinstance(options, dict):
        raise InvalidArgument(f"{path}: options stand in one table, [node]")
    for name in options:
        if name not in known:
            raise InvalidArgument(
                f"{path}: unknown option {show(name)}; known: {', '.join(sorted(known))}"
            )
    return options


Listen = Annotated[
    list[str],
    typer.Option(
        metavar="HOST:PORT",
        help="Where to listen; may be given several times. Port 0: any free one. Empty: only "
        "on the unix socket.",
    ),
]
Socket = Annotated[
    str | None,
    typer.Option(
        metavar="PATH",
        help="A unix socket, by which clients on this machine share the node's memory.",
        show_default="PORT.sock in $XDG_RUNTIME_DIR/kvstore/ or /tmp/kvstore-UID/",
    ),
]
NoSocket = Annotated[bool, typer.Option("--no-socket", help="No unix socket.")]
Dram = Annotated[str, typer.Option(metavar="SIZE", help="Memory for blocks.")]
TokenFile = Annotated[
    str | None,
    typer.Option(
        metavar="PATH",
        help="The secret that clients must know; a file only its owner can read. Required "
        "beyond loopback.",
    ),
]
LockMemory = Annotated[bool, typer.Option(help="Never swap the memory out.")]
Grow = Annotated[bool, typer.Option(help="Take memory as blocks need it, not all at the start.")]
ViewFraction = Annotated[float, typer.Option(help="Share of the memory that views may hold.")]
LeaseS = Annotated[
    float, typer.Option(help="After this a lease may be revoked, if its memory is needed.")
]
CopyThreads = Annotated[int, typer.Option(help="For one large batch; 0 chooses.")]
ReserveBlocks = Annotated[int, typer.Option(help="Free slots kept by eviction; 0 chooses.")]
Ssd = Annotated[
    list[str],
    typer.Option(
        metavar="FOLDER",
        help="On a fast disk, for blocks that memory has no room for; they outlive a restart. "
        "Several times: one on each disk.",
        show_default=False,
    ),
]
SsdCapacity = Annotated[
    str | None, typer.Option(metavar="SIZE", help="Preallocated in each --ssd folder.")
]
IoThreads = Annotated[int, typer.Option(help="That serve connections; 0 chooses by the CPUs.")]
ConnectionsMax = Annotated[int, typer.Option(help="Beyond, clients are refused.")]
NumaNode = Annotated[
    int | None, typer.Option(help="Run on the CPUs of this NUMA node.", show_default="all")
]
Master = Annotated[
    str | None,
    typer.Option(metavar="HOST:PORT", help="Join its cluster: the master hears what is held here."),
]
Advertise = Annotated[
    str | None,
    typer.Option(
        metavar="HOST:PORT",
        help="Where the cluster's clients reach this node.",
        show_default="the first --listen",
    ),
]
Ucx = Annotated[
    bool,
    typer.Option(
        "--ucx",
        help="Serve clients over UCX (RDMA) too. Its ports know no token: only on a network of "
        "your own.",
    ),
]
StopS = Annotated[
    float,
    typer.Option(
        help="When it stops: seconds for requests under way, and as many again (at least 5) "
        "to write memory to the SSD tier."
    ),
]
LogFormat = Annotated[str, typer.Option(metavar="text|json", help="Of the log.")]
Config = Annotated[
    Path | None,
    typer.Option(
        metavar="FILE.toml",
        help="More options, in a table [node].",
        is_eager=True,
        callback=read_config,
    ),
]


HELP: Final = """\
Serve a store to other processes: kvstore.connect("127.0.0.1:7400", spec). Ends on
Ctrl-C or SIGTERM, when the requests under way are done; a second one ends it at once.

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

Exit code 0: stopped; 1: cut short; 2: could not start. Events go to stderr, one a line.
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
        )
        streams = {"out": sys.stdout, "err": sys.stderr}
        code = run_node(options, environment=os.environ, until_eof=stop_on_eof, **streams)
    raise typer.Exit(code)
