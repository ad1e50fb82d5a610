"""`kvstore tenants` and `kvstore namespaces`: manage tokens, quotas and namespaces."""

from __future__ import annotations

import json
import socket
import sys
from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import Annotated, Any, Final

import typer
from rich.table import Table
from rich.text import Text

from kvstore import _core
from kvstore.cli.address import AsMaster, ConnectMasters, given_address, optional, store_address
from kvstore.cli.shared import ClusterToken, Json, exits, note, print_json, print_table
from kvstore.config import parse_bytes, parse_token, show, size_text, split_address
from kvstore.errors import InvalidArgument, KvstoreError, NodeUnavailable
from kvstore.remote import first_answer
from kvstore.spec import OWN_MODELS
from kvstore.text import listed
from kvstore.tokens import check_tenant, tenant_token

ASK_S: Final = 3
CHANGE_S: Final = 15
ID_SHOWN: Final = 12
# A quota like `--dram 200` probably lacks its unit, so plain numbers below this limit are rejected.
BARE_BYTES_MIN: Final = 4096
TenantName = Annotated[str, typer.Argument(metavar="TENANT", help="As in BlockSpec(tenant=...).")]
NamespaceId = Annotated[
    str | None, typer.Argument(metavar="[ID]", help="A namespace's id, or its prefix.")
]
OfTenant = Annotated[str | None, typer.Option(help="Every namespace of this tenant.")]
OfModel = Annotated[str | None, typer.Option(help="Every namespace of this model.")]

tenants_app = typer.Typer(
    help="Show tenants, make and revoke their tokens, and set their quotas.",
    no_args_is_help=True,
    rich_markup_mode=None,
)
namespaces_app = typer.Typer(
    help="List, clear or unpin the namespaces of a cluster.",
    no_args_is_help=True,
    rich_markup_mode=None,
)


def call(masters: str, token: bytes, request: Mapping[str, Any], timeout_s: int = ASK_S) -> Any:
    """Sends an admin request to the comma-separated `masters`, and returns the first answer."""

    def ask(master: str) -> Any:
        answer = json.loads(
            _core.call_master(master, token, json.dumps(request), timeout_s * 10**9)
        )
        if answer.get("error") == "this is no request that the master knows":
            raise InvalidArgument(f"{master} does not know this request; is it older than 0.3?")
        if "error" in answer:
            raise (NodeUnavailable if "again" in answer else InvalidArgument)(answer["error"])
        return answer

    return first_answer(masters, ask)


def each_master(masters: str) -> list[str]:
    """Splits a comma-separated list of masters. A DNS name with several IP addresses expands to one
    master per address.
    """
    each: list[str] = []
    for master in (one.strip() for one in masters.split(",")):
        found = []
        # Ignore DNS errors here. They are reported later, when the command contacts the master.
        with suppress(OSError, UnicodeError, InvalidArgument):
            host, port = split_address(master, "master")
            ips = sorted({str(at[0]) for *_, at in socket.getaddrinfo(host, port)})
            found = [f"{ip}:{port}" for ip in ips if ":" not in ip]
            found = found or [f"[{ip}]:{port}" for ip in ips]
        each += found if len(found) > 1 else [master]
    return list(dict.fromkeys(each))


@tenants_app.command(name="list")
def list_tenants(
    connect: ConnectMasters = None,
    master: AsMaster = None,
    token_file: ClusterToken = None,
    as_json: Json = False,
) -> None:
    """Show each tenant's usage, quotas and hit ratio."""
    with exits(as_json=as_json):
        master = store_address(connect, master)
        tenants = call(master, parse_token(token_file), {"do": "list"})["tenants"]
    if as_json:
        print_json({"tenants": tenants})
    else:
        print_table(tenants_table(tenants) if tenants else "No block has been put.")


@tenants_app.command()
def token(
    tenant: TenantName,
    token_file: ClusterToken = None,
    connect: Annotated[
        str | None,
        optional(
            "The master, which knows how often the tenant's token was revoked.",
            "none: the tenant's first token",
        ),
    ] = None,
    master: AsMaster = None,
) -> None:
    """Print a token that gives access only to this tenant's namespaces. The token is derived from
    the cluster's token, and needs no registration. If you have ever revoked a token of this tenant,
    pass --connect to get a valid one.

    \b
    Example:
      (umask 077; kvstore tenants token alice --token-file token > alice.token)
    """
    with exits():
        if token_file is None:
            raise InvalidArgument("give --token-file with the cluster's token")
        master = given_address(connect, master)
        secret, generation = parse_token(token_file), 0
        if master is not None:
            request = {"do": "generation", "tenant": check_tenant(tenant), "least": 0}
            generation = call(master, secret, request, CHANGE_S)["generation"]
        print(tenant_token(secret, tenant, generation).decode())
        # Print the hint only on a terminal. A script might mistake it for part of the token.
        if master is None and sys.stderr.isatty():
            note(f"This is the first token of {plain(tenant)}. If it was revoked, give --connect.")


@tenants_app.command()
def revoke(
    tenant: TenantName,
    connect: ConnectMasters = None,
    master: AsMaster = None,
    token_file: ClusterToken = None,
) -> None:
    """Revoke a tenant's token on all masters and nodes, and close the tenant's connections. Its
    blocks are kept. The master needs --state or --etcd to store the revocation.

    If a node or master does not confirm the revocation, it is named and the exit code is 2.

    \b
    Example:
      kvstore tenants revoke bob
      (umask 077; kvstore tenants token bob --connect 127.0.0.1:7500 > bob.token)
    """
    with exits():
        if token_file is None:
            raise InvalidArgument("give --token-file with the cluster's token")
        master = store_address(connect, master, changes=True)
        secret, name = parse_token(token_file), plain(tenant)
        known = call(master, secret, {"do": "list"}, CHANGE_S)["tenants"]
        done = call(master, secret, {"do": "revoke", "tenant": check_tenant(tenant)}, CHANGE_S)
        if all(each["tenant"] != tenant for each in known):
            note(f"kvstore: warning: {name} has neither blocks nor a quota; is the name right?")
        behind = [f"node {node}: {why}" for node, why in done["behind"].items()]
        if not done["settled"]:
            behind.append("perhaps others: the master has not heard from all nodes")
        confirm = {"do": "generation", "tenant": tenant, "least": done["generation"]}
        for each in each_master(master):
            try:
                call(each, secret, confirm, CHANGE_S)
            except KvstoreError as error:  # noqa: PERF203 - each is a round trip
                behind.append(f"master {each}: {error}")
        if behind:
            raise NodeUnavailable(
                f"the revocation is stored, but the token of {name} may still work at these, "
                "until they are back or upgraded:\n  " + "\n  ".join(behind)
            )
    print(f"{name}: the token is revoked; kvstore tenants token --connect {master} prints the next")


def _quota_option(what: str) -> Any:
    return typer.Option(metavar="SIZE|none", help=f"The most {what}.", show_default="unchanged")


@tenants_app.command()
def quota(
    tenant: TenantName,
    dram: Annotated[str | None, _quota_option("in DRAM while others need room")] = None,
    ssd: Annotated[str | None, _quota_option("on SSDs that are full")] = None,
    pinned: Annotated[str | None, _quota_option("that may be pinned")] = None,
    connect: ConnectMasters = None,
    master: AsMaster = None,
    token_file: ClusterToken = None,
) -> None:
    """Set a tenant's cluster-wide quotas. Every replica counts towards them. The master needs
    --state or --etcd to store quotas.

    \b
    Examples:
      kvstore tenants quota alice --dram 200GiB --ssd 4TiB --pinned 10GiB
      kvstore tenants quota alice --ssd none
    """
    with exits():
        given = {"dram": dram, "ssd": ssd, "pinned": pinned}
        changes = {name: _size(text, name) for name, text in given.items() if text is not None}
        if not changes:
            raise InvalidArgument("give --dram, --ssd or --pinned; kvstore tenants list shows them")
        request = {"do": "set quota", "tenant": check_tenant(tenant), "quota": changes}
        master = store_address(connect, master, changes=True)
        bounds = call(master, parse_token(token_file), request, CHANGE_S)
    sizes = (
        f"{name} {'none' if most is None else size_text(most)}" for name, most in bounds.items()
    )
    print(f"{plain(tenant)}: {', '.join(sizes)}")


def _size(text: str, name: str) -> int | None:
    if text.lower() in ("none", "0"):
        return 0 if text == "0" else None
    size = parse_bytes(text, name)
    if size < BARE_BYTES_MIN and not text.rstrip()[-1].isalpha():
        raise InvalidArgument(f"--{name} {text} has no unit; write {size}GiB, or {size}B for bytes")
    return size


@namespaces_app.command(name="list")
def list_namespaces(
    connect: ConnectMasters = None,
    master: AsMaster = None,
    token_file: ClusterToken = None,
    as_json: Json = False,
) -> None:
    """Show each namespace's tenant, model, usage and hit ratio. The column "timed" has the part of
    the pinned bytes that timed pins hold. With a tenant's token, only that tenant's namespaces are
    listed.
    """
    with exits(as_json=as_json):
        master = store_address(connect, master)
        spaces = call(master, parse_token(token_file), {"do": "list"})["namespaces"]
    if as_json:
        print_json({"namespaces": spaces})
        return
    spaces = [of for of in spaces if of["blocks"] or of["model"] not in OWN_MODELS]
    table = table_of(
        ("id", "tenant", "model"), ("version", "DRAM", "SSD", "pinned", "timed", "hits")
    )
    for space in sorted(spaces, key=lambda each: (each["tenant"], each["model"])):
        table.add_row(
            space["id"][:ID_SHOWN],
            plain(space["tenant"]),
            plain(space["model"]),
            str(space["version"]),
            *(size_text(space[f"{kind}_bytes"]) for kind in ("dram", "ssd", "pinned")),
            size_text(space["timed_pin_bytes"]) if "timed_pin_bytes" in space else "",
            _hit_ratio(space),
        )
    print_table(table if spaces else "No block has been put.")


@namespaces_app.command()
def clear(
    name: NamespaceId = None,
    tenant: OfTenant = None,
    model: OfModel = None,
    connect: ConnectMasters = None,
    master: AsMaster = None,
    token_file: ClusterToken = None,
) -> None:
    """Remove all blocks of the selected namespaces from every node, including pinned blocks. An
    offline node removes them when it returns. The exit code is 2 if an unresponsive node might
    still serve the blocks.

    \b
    Examples:
      kvstore namespaces clear 3fa9c2d1b7e0
      kvstore namespaces clear --tenant bob --model llama-3-70b
    """
    with exits():
        _check_selection(name, tenant, model)
        master = store_address(connect, master, changes=True)
        secret = parse_token(token_file)
        spaces = _selected(master, secret, name, tenant, model)
        unheard, emptied = ([], []) if name else _unreported_nodes(master, secret)
        for node in emptied:
            print(
                f"the master does not know what the expired node {node} holds, so it begins empty"
            )
        if not spaces and not unheard and not emptied:
            raise InvalidArgument("no namespace matches; kvstore namespaces list shows them")
        unreached: dict[str, bool] = {}
        for space in spaces:
            done = call(master, secret, {"do": "clear", "id": space["id"]}, CHANGE_S)
            unreached |= done.get("unreached", {})
            late = (
                f"; nodes that clear when they are back: {len(done['behind'])}"
                if done["behind"]
                else ""
            )
            print(f"{space['id'][:ID_SHOWN]} is cleared, and at version {done['version']}{late}")
        if silent := [node for node, may in unreached.items() if not (may and _is_down(node))]:
            raise NodeUnavailable(
                f"no answer from {', '.join(silent)}; its blocks were not cleared, and it clears "
                "them when it is back; run this again after 30 s, or after kvstore forget if the "
                "master has neither --state nor --etcd"
            )
        if unheard:
            raise NodeUnavailable(
                f"the master has not heard from {', '.join(unheard)} since its start, so "
                "namespaces that are held only there were not cleared; run this again when that "
                "node is back, or with the cluster's token once it has expired"
            )


@namespaces_app.command()
def unpin(
    name: NamespaceId = None,
    tenant: OfTenant = None,
    model: OfModel = None,
    connect: ConnectMasters = None,
    master: AsMaster = None,
    token_file: ClusterToken = None,
) -> None:
    """End the timed pins of the selected namespaces, whichever client has set them. The blocks
    stay until they are evicted, and other kinds of pins stay too. The exit code is 2 if some timed
    pins may be left.

    \b
    Examples:
      kvstore namespaces unpin 3fa9c2d1b7e0
      kvstore namespaces unpin --tenant bob
    """
    with exits():
        _check_selection(name, tenant, model)
        master = store_address(connect, master, changes=True)
        secret = parse_token(token_file)
        if not (spaces := _selected(master, secret, name, tenant, model)):
            raise InvalidArgument("no namespace matches; kvstore namespaces list shows them")
        if "timed_pin_bytes" not in spaces[0]:
            raise InvalidArgument("this master is older than 0.6, and cannot end pins; upgrade it")
        left, untold = 0, set()
        for space in spaces:
            done = call(master, secret, {"do": "end timed pins", "id": space["id"]}, CHANGE_S)
            left += done["left"]
            untold.update(done["untold"])
            ended = size_text(max(0, done["before"] - done["left"]))
            print(f"{space['id'][:ID_SHOWN]}: the timed pins of {ended} have ended")
        if untold:
            raise NodeUnavailable(
                f"timed pins may be left on {listed(sorted(untold))}: silent, or older than 0.6"
            )
        if left:
            raise NodeUnavailable(
                f"timed pins still hold {size_text(left)}; stop the client that sets them, and "
                "run this again"
            )


def _check_selection(name: str | None, tenant: str | None, model: str | None) -> None:
    if not name and tenant is None and model is None:
        raise InvalidArgument("give an ID, --tenant or --model; kvstore namespaces list has them")


def _selected(
    master: str, secret: bytes, name: str | None, tenant: str | None, model: str | None
) -> list[dict[str, Any]]:
    """Returns the namespaces that match. Raises InvalidArgument if `name` matches several."""
    spaces = [
        space
        for space in call(master, secret, {"do": "list"})["namespaces"]
        if space["id"].startswith((name or "").lower())
        and tenant in (None, space["tenant"])
        and model in (None, space["model"])
    ]
    if name and len(spaces) > 1:
        raise InvalidArgument(f"{len(spaces)} ids begin with {show(name)}; give more of it")
    return spaces


def _unreported_nodes(master: str, secret: bytes) -> tuple[list[str], list[str]]:
    """Returns the nodes that have not contacted the master since the master started: those that it
    still lists, and the expired ones, which the cluster's token tells to begin empty.

    Such a node could hold blocks of any namespace. Masters before release 0.5 do not support this
    query, so both lists are then empty.
    """
    try:
        answer = call(master, secret, {"do": "unheard", "empties": True}, CHANGE_S)
    except InvalidArgument:
        return [], []
    return answer["nodes"], answer.get("emptied", [])


def _is_down(node: str) -> bool:
    """Returns True if the node refuses connections. A timeout does not prove that it is down."""
    try:
        socket.create_connection(split_address(node, "node"), ASK_S).close()
    except (OSError, UnicodeError, InvalidArgument) as error:
        return isinstance(error, ConnectionRefusedError)
    return False


def tenants_table(tenants: Iterable[Mapping[str, Any]]) -> Table:
    """Builds a table with each tenant's usage, quotas and hit ratio."""
    table = table_of(("tenant",), ("DRAM", "SSD", "pinned", "hits"))
    for each in tenants:
        uses = (
            size_text(each[f"{kind}_bytes"]) + ("" if most is None else f" of {size_text(most)}")
            for kind, most in each["quota"].items()
        )
        table.add_row(plain(each["tenant"] or "(none)"), *uses, _hit_ratio(each))
    return table


def table_of(names: Iterable[str], numbers: Iterable[str]) -> Table:
    """Returns an empty table with left-aligned text columns, then right-aligned numeric columns."""
    table = Table(box=None)
    for title in names:
        table.add_column(title, overflow="fold", min_width=ID_SHOWN if title == "id" else None)
    for title in numbers:
        table.add_column(title, justify="right")
    return table


def plain(name: str) -> Text:
    """Wraps a user-supplied name so that it cannot act as rich markup or a terminal escape."""
    return Text(name if name.isprintable() else repr(name))


def _hit_ratio(counts: Mapping[str, Any]) -> str:
    """Formats the token hit ratio, or the block hit ratio if the master is older than 0.4."""
    older = counts["hits"] / counts["requested"] if counts["requested"] else None
    return "" if (ratio := counts.get("hit_ratio", older)) is None else f"{ratio:.1%}"
