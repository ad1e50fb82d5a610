"""Chooses the store that a command uses: --connect if given, otherwise KVSTORE_ADDRESS.

Commands that need a running store read the variable before they fall back to the local master.
Commands that can run without one, for example by starting their own, ignore it. Otherwise a host
that sets the variable for its engines would send benchmark blocks to the production store.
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
    """Builds the --connect option for a command that ignores KVSTORE_ADDRESS.

    The `what` argument is the help text. The `without` argument is the default that --help shows.
    """
    text = f"{what} {VARIABLE} is not read."
    return typer.Option("--connect", metavar="ADDRESS", help=text, show_default=without)


Connect = Annotated[str | None, _needed(ANY_STORE)]
ConnectMasters = Annotated[str | None, _needed(MASTERS)]
ConnectOrOwn = Annotated[str | None, optional(ANY_STORE, "a store of its own")]

# Scripts written for releases up to 0.3 give the address as an argument or with --master.
AsArgument = Annotated[
    str | None, typer.Argument(metavar="[ADDRESS]", help="The same as --connect.")
]
AsMaster = Annotated[
    str | None, typer.Option("--master", metavar="ADDRESS", help="The same as --connect.")
]


def given_address(connect: str | None, other: str | None) -> str | None:
    """Returns the store address from the command line, or None if there is none.

    The `other` parameter holds the positional address or --master, which are older forms of
    --connect. Raises InvalidArgument for an empty address or for conflicting addresses.
    """
    if connect is not None and other is not None and connect != other:
        raise InvalidArgument(
            f"two addresses are given, {show(other)} and --connect {show(connect)}; give one"
        )
    given = other if connect is None else connect
    # An empty address is rejected, because it may come from an unset shell variable.
    if given is not None and not given.strip():
        raise InvalidArgument("the address is empty; give HOST:PORT, or leave it out")
    return given


def store_address(connect: str | None, other: str | None = None, *, changes: bool = False) -> str:
    """Picks the store's address: the command line first, then KVSTORE_ADDRESS, then localhost.

    Pass `changes=True` if the command modifies the cluster. The user then sees a notice whenever
    KVSTORE_ADDRESS is used. Raises InvalidArgument.
    """
    if (given := given_address(connect, other)) is not None:
        return given
    named = os.environ.get(VARIABLE, "").strip()
    if named and changes:
        note(f"kvstore: using {show(named)} from {VARIABLE}")
    return named or LOCAL_MASTER
