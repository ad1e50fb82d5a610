"""`kvstore mooncake`: runs a program that was written for Mooncake Store."""

from __future__ import annotations

import os
import sys
from pathlib import Path
from typing import Annotated

import typer

import kvstore
from kvstore.cli.shared import exits
from kvstore.errors import InvalidArgument


def mooncake_command(
    command: Annotated[
        list[str] | None,
        typer.Argument(metavar="COMMAND", help="The program, with its own arguments."),
    ] = None,
    path: Annotated[
        bool, typer.Option("--path", help="Print the folder to put first in PYTHONPATH, and exit.")
    ] = False,
) -> None:
    """Run a program with kvstore in place of the `mooncake.store` module. Give the program the
    address of a kvstore master or node instead of Mooncake's master. No other change or
    installation is needed.

    \b
    Examples:
      kvstore mooncake python my_program.py
      kvstore mooncake vllm serve MODEL --kv-transfer-config ...
      PYTHONPATH=$(kvstore mooncake --path) python my_program.py
    """
    folder = str(Path(kvstore.__file__).with_name("compat"))
    with exits():
        if path == bool(command):
            raise InvalidArgument("give a program, as in `kvstore mooncake python x.py`, or --path")
        if not command:
            print(folder)
            return
        paths = os.pathsep.join(filter(None, [folder, os.environ.get("PYTHONPATH")]))
        # kvstore does not need Mooncake's transfer engine, so tell SGLang not to start it.
        environment = {"SGLANG_HICACHE_MOONCAKE_REUSE_TE": "0", **os.environ, "PYTHONPATH": paths}
        sys.stdout.flush()
        try:
            os.execvpe(command[0], command, environment)
        except OSError as error:
            raise InvalidArgument(f"{command[0]}: {error.strerror}") from None
