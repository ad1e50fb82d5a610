"""`kvstore hold`: keeps a node's DRAM pool alive during a warm restart."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Annotated

import typer

from kvstore.cli.node import LogFormat
from kvstore.cli.shared import StopOnEof, exits
from kvstore.daemon.log import Log
from kvstore.node.hold import run_holder
from kvstore.node.options import NodeOptions


def hold_command(
    socket: Annotated[
        Path, typer.Argument(metavar="SOCKET", help="The path that the node's --keep-pool names.")
    ],
    log_format: LogFormat = "text",
    stop_on_eof: StopOnEof = False,
) -> None:
    """Hold a node's DRAM pool while the node restarts, so that its blocks survive.

    Run one holder per node, on the same host and as the same user, and leave it running during
    upgrades. Under systemd no holder is needed: start the node with --keep-pool systemd.

    \b
    Example:
      kvstore hold /run/kvstore-node/hold.sock &
      kvstore node --dram 64GiB --keep-pool /run/kvstore-node/hold.sock
    """
    with exits():
        checked = NodeOptions(keep_pool=str(socket.absolute()), log_format=log_format)
        log = Log(sys.stderr, checked.log_format, "hold")
        run_holder(socket.absolute(), out=sys.stdout, log=log, until_eof=stop_on_eof)
