"""`kvstore sessions`: lists the clients of a node, or of a cluster's masters and nodes."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from typing import Annotated, Any, Final

import typer
from rich.table import Table

from kvstore import _core
from kvstore.cli.address import AsArgument, Connect, store_address
from kvstore.cli.shared import (
    EXIT_COULD_NOT_RUN,
    ClusterToken,
    Json,
    exits,
    note,
    print_json,
    print_table,
)
from kvstore.cli.tenants import ASK_S, each_master, plain, table_of
from kvstore.config import parse_token
from kvstore.errors import InvalidArgument, KvstoreError
from kvstore.tokens import tenant_in

SERVERS_AT_ONCE: Final = 32
TIMEOUT_NS: Final = ASK_S * 10**9


def sessions_command(
    address: AsArgument = None,
    connect: Connect = None,
    tenant: Annotated[str | None, typer.Option(help="Only this tenant's sessions.")] = None,
    token_file: ClusterToken = None,
    as_json: Json = False,
) -> None:
    """List the client sessions of one node, or of all masters and nodes of a cluster.

    If a server's sessions cannot all be listed, that server is named and the exit code is 2.

    \b
    Examples:
      kvstore sessions --connect 10.0.0.1:7500 --token-file token
      kvstore sessions --connect 10.0.0.1:7500 --token-file token --tenant bob
    """
    with exits(as_json=as_json):
        address, token = store_address(connect, address), parse_token(token_file)
        if tenant_in(token):
            raise InvalidArgument("sessions are listed with the cluster's token, not a tenant's")
        nodes, _ = _core.nodes_at(address, token, TIMEOUT_NS)
        # A node lists itself as number 0. Skip that entry, so that the node is not queried twice.
        members = {node["reached_at"]: ",".join(node["paths"]) for node in nodes if node["number"]}
        servers = [*each_master(address), *sorted(members)]
        with ThreadPoolExecutor(SERVERS_AT_ONCE) as threads:
            answers = list(
                threads.map(lambda at: _sessions_at(at, members.get(at) or at, token), servers)
            )
    sessions = [each for some, _ in answers for each in some if tenant in (None, each["tenant"])]
    missing = {server: why for server, (_, why) in zip(servers, answers, strict=True) if why}
    if as_json:
        print_json({"sessions": sessions, "missing": missing})
    else:
        print_table(_table(sessions) if sessions else "No client is connected.")
    for why in missing.values():
        note(f"kvstore: error: {why}")
    if missing:
        raise typer.Exit(EXIT_COULD_NOT_RUN)


def _sessions_at(server: str, paths: str, token: bytes) -> tuple[list[dict[str, Any]], str]:
    """Returns (sessions, error) for one server, with the oldest client session first.

    The error text is empty if the list is complete.
    """
    try:
        sessions, whole = _core.sessions_at(paths, token, TIMEOUT_NS)
    except KvstoreError as error:
        return [], str(error)
    own = [
        {"server": server, **each}
        for each in sessions
        if not each.pop("tool") or each["token"] == "tenant"
    ]
    own.sort(key=lambda each: -each["age_s"])
    return own, "" if whole else f"{server} has more sessions than one answer holds"


def _table(sessions: list[dict[str, Any]]) -> Table:
    table = table_of(("server", "session", "peer", "tenant", "token", "model"), ("age",))
    for each in sessions:
        peer = f"pid {each['pid']}" if each["pid"] else each["peer"]
        names = (
            each["server"],
            each["session"],
            peer,
            each["tenant"],
            each["token"],
            each["model"],
        )
        minutes, seconds = divmod(int(each["age_s"]), 60)
        table.add_row(*map(plain, names), f"{minutes // 60}:{minutes % 60:02}:{seconds:02}")
    return table
