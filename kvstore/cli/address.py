"""How a command is told which store to use: by --connect, else by KVSTORE_ADDRESS.

The variable counts where a command cannot work without a running store, and takes the place of the
master on this host. A command that does something else without an address, such as starting a
store of its own, ignores it: a host that sets it for its engines must not get a benchmark's blocks.
"""

from __future__ import annotations

import os
from typing import Annotated, Any, Final

import typer

from kvstore.cli.shared import note
from kvstore.config import show
from kvstore.errors import InvalidArgument
from kvstore.master.cluster import PORT

VARIABLE: Final = "KVSTORE_ADDRESS"
LOCAL_MASTER: Final = f"127.0.0.1:{PORT}"
ANY_STORE: Final = "A running node (HOST:PORT, or its unix socket), or masters separated by commas."
MASTERS: Final = "The master; several are separated by commas."


def _needed(what: str) -> Any:
    default = f"{VARIABLE}, else {LOCAL_MASTER}"
    return typer.Option("--connect", metavar="ADDRESS", help=what, show_default=default)


def optional(what: str, without: str) -> Any:
    """Returns --connect for a command that ignores the variable; `without` is its default."""
    text = f"{what} {VARIABLE} is not read."
    return typer.Option("--connect", metavar="ADDRESS", help=text, show_default=without)


Connect = Annotated[str | None, _needed(ANY_STORE)]
ConnectMasters = Annotated[str | None, _needed(MASTERS)]
ConnectOrOwn = Annotated[str | None, optional(ANY_STORE, "a store of its own")]

# Releases up to 0.3 took the address in these ways.
AsArgument = Annotated[
    str | None, typer.Argument(metavar="[ADDRESS]", help="The same as --connect.")
]
AsMaster = Annotated[
    str | None, typer.Option("--master", metavar="ADDRESS", help="The same as --connect.")
]


def given_address(connect: str | None, other: str | None) -> str | None:
    """Returns the address on the command line, where `other` is that of AsArgument or AsMaster.
    Raises InvalidArgument.
    """
    if connect is not None and other is not None and connect != other:
        raise InvalidArgument(
            f"two addresses are given, {show(other)} and --connect {show(connect)}; give one"
        )
    given = other if connect is None else connect
    if given is not None and not given.strip():  # A script's unset variable must choose no cluster.
        raise InvalidArgument("the address is empty; give HOST:PORT, or leave it out")
    return given


def store_address(connect: str | None, other: str | None = None, *, changes: bool = False) -> str:
    """Returns the given address, else the variable's, else the local master's. A command that
    `changes` the cluster says so when the variable has chosen it. Raises InvalidArgument.
    """
    if (given := given_address(connect, other)) is not None:
        return given
    named = os.environ.get(VARIABLE, "").strip()
    if named and changes:
        note(f"kvstore: using {show(named)} from {VARIABLE}")
    return named or LOCAL_MASTER
