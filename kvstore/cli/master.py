"""`kvstore master` and `kvstore stat`: serving a cluster's map and index, and looking at them."""

from __future__ import annotations

import os
import sys
import time
from collections import Counter
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Final

import typer
from rich.console import Group
from rich.live import Live
from rich.table import Table

from kvstore import _core
from kvstore.cli.address import AsArgument, Connect, store_address
from kvstore.cli.explain import (
    demand_at,
    demand_fields,
    hit_ratio_fields,
    split_warnings,
    summary_lines,
)
from kvstore.cli.shared import (
    ClusterToken,
    Json,
    Metrics,
    StopOnEof,
    counted,
    exits,
    note,
    print_json,
    print_table,
)
from kvstore.cli.tenants import call, masters_trouble, tenants_table
from kvstore.config import parse_token, size_text
from kvstore.demand import Demand, duration_text, period_text, policy_text
from kvstore.errors import InvalidArgument, NodeRefused, NodeUnavailable
from kvstore.master.cluster import ETCD_PREFIX, GRPC_PORT, PORT, REPAIR_S, STRIKE_OFF_S, SUSPECT_S
from kvstore.node.options import PORT as NODE_PORT

if TYPE_CHECKING:
    from kvstore.master.etcd_client import EtcdUser

STAT_TIMEOUT_S: Final = 2


def master_command(
    listen: Annotated[
        list[str],
        typer.Option(
            metavar="HOST:PORT",
            help="Where clients and nodes connect; it may be given several times.",
        ),
    ] = [f"127.0.0.1:{PORT}"],  # noqa: B006 - typer copies it
    token_file: ClusterToken = None,
    grpc: Annotated[
        str,
        typer.Option(
            metavar="HOST:PORT",
            help="Where routers and tools use gRPC; an empty value turns it off.",
        ),
    ] = f"127.0.0.1:{GRPC_PORT}",
    tls_cert: Annotated[
        Path | None,
        typer.Option(metavar="PEM", help="The TLS certificate that gRPC needs beyond loopback."),
    ] = None,
    tls_key: Annotated[
        Path | None, typer.Option(metavar="PEM", help="The private key of that certificate.")
    ] = None,
    suspect_s: Annotated[
        float,
        typer.Option(help="Seconds of silence after which a node is suspect, and used last."),
    ] = SUSPECT_S,
    strike_off_s: Annotated[
        float, typer.Option(help="Seconds of silence after which a node expires from the node map.")
    ] = STRIKE_OFF_S,
    metrics: Metrics = None,
    stop_on_eof: StopOnEof = False,
    repair_s: Annotated[
        float,
        typer.Option(help="Seconds of silence after which a suspect's replicas are restored."),
    ] = REPAIR_S,
    tls_client_ca: Annotated[
        Path | None,
        typer.Option(
            metavar="PEM",
            help="Who signs the certificates of gRPC's callers. Every caller then needs one, and "
            "no token.",
        ),
    ] = None,
    grpc_auth_loopback: Annotated[
        bool,
        typer.Option("--grpc-auth-loopback", help="gRPC wants the token from this host too."),
    ] = False,
    grpc_open: Annotated[
        bool,
        typer.Option(
            "--grpc-open", help="gRPC wants no token: whoever reaches it can clear every namespace."
        ),
    ] = False,
    metrics_tenants: Annotated[
        bool,
        typer.Option(
            "--metrics-tenants",
            help="The metrics and the status page show tenants' names also without the token.",
        ),
    ] = False,
    state: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE",
            help="Where a single master keeps quotas, revocations and what was cleared.",
        ),
    ] = None,
    etcd: Annotated[
        list[str],
        typer.Option(
            metavar="URL",
            help="An endpoint of the etcd in which several masters keep that, and elect their "
            "leader; it may be given several times.",
        ),
    ] = [],  # noqa: B006 - typer copies it
    etcd_prefix: Annotated[
        str, typer.Option(metavar="KEY", help="Each cluster in one etcd needs its own.")
    ] = ETCD_PREFIX,
    etcd_ca: Annotated[
        Path | None, typer.Option(metavar="PEM", help="Who has signed etcd's certificate.")
    ] = None,
    etcd_cert: Annotated[
        Path | None, typer.Option(metavar="PEM", help="This master's certificate for etcd.")
    ] = None,
    etcd_key: Annotated[
        Path | None, typer.Option(metavar="PEM", help="The private key of that certificate.")
    ] = None,
    etcd_user: Annotated[
        str | None,
        typer.Option(
            metavar="NAME",
            help="This master's user in an etcd with authentication.",
            show_default="ETCDCTL_USER, as NAME:PASSWORD or with ETCDCTL_PASSWORD",
        ),
    ] = None,
    etcd_password_file: Annotated[
        Path | None,
        typer.Option(
            metavar="PATH", help="The file of that user's password; others may not read it."
        ),
    ] = None,
) -> None:
    """Serve a cluster's node map and index. Clients use the cluster by its address:
    kvstore.connect("127.0.0.1:7500", spec). Ends on Ctrl-C or SIGTERM. It holds no block: what
    it forgets, the nodes report again.

    \b
    Examples:
      kvstore master
      kvstore node --listen 127.0.0.1:0 --master 127.0.0.1:7500
      kvstore stat
      kvstore master --listen 0.0.0.0:7500 --token-file token
      kvstore master --etcd http://10.0.0.9:2379     on each of three hosts
    """
    with exits():
        from kvstore.master.process import MasterOptions, run_master  # gRPC is for this alone

        options = MasterOptions(
            listen=tuple(listen),
            token_file=token_file,
            grpc=grpc,
            tls_cert=tls_cert,
            tls_key=tls_key,
            suspect_s=suspect_s,
            strike_off_s=strike_off_s,
            metrics=metrics,
            repair_s=repair_s,
            tls_client_ca=tls_client_ca,
            grpc_auth_loopback=grpc_auth_loopback,
            grpc_open=grpc_open,
            metrics_tenants=metrics_tenants,
            state=state,
            etcd=tuple(url for given in etcd for url in given.split(",")),
            etcd_prefix=etcd_prefix,
            etcd_tls=(etcd_ca, etcd_cert, etcd_key),
            etcd_user=_etcd_user(etcd_user, etcd_password_file, bool(etcd)),
        )
        run_master(
            options, environment=os.environ, out=sys.stdout, err=sys.stderr, until_eof=stop_on_eof
        )


def _etcd_user(name: str | None, password_file: Path | None, has_etcd: bool) -> EtcdUser | None:
    """Without flags it is the user that etcdctl would take."""
    from kvstore.master.etcd_client import EtcdUser

    if name is None and password_file is None:
        name, _, password = os.environ.get("ETCDCTL_USER", "").partition(":")
        password = password or os.environ.get("ETCDCTL_PASSWORD", "")
        return EtcdUser(name, password) if name and password else None
    if not name or ":" in name or password_file is None or not has_etcd:
        raise InvalidArgument(
            "--etcd-user NAME and --etcd-password-file PATH go together, and need --etcd"
        )
    return EtcdUser(name, password_file.absolute())


def stat_command(
    master: AsArgument = None,
    connect: Connect = None,
    token_file: ClusterToken = None,
    watch: Annotated[
        bool, typer.Option("--watch", help="Refresh each second, until Ctrl-C.")
    ] = False,
    as_json: Json = False,
) -> None:
    """Show the usage and the hit ratio of a cluster, or of one node.

    \b
    Examples:
      kvstore stat
      kvstore stat --connect 10.0.0.1:7500 --token-file token --watch
      kvstore stat --connect 127.0.0.1:7400
    """
    with exits(as_json=as_json):
        address, token = store_address(connect, master), parse_token(token_file)

        def look() -> tuple[list[dict[str, Any]], dict[str, int]]:
            try:
                return _core.nodes_at(address, token, STAT_TIMEOUT_S * 10**9)
            except NodeUnavailable as error:
                raise NodeUnavailable(
                    f"{error}; a node without a master is asked by its own address: "
                    f"kvstore stat 127.0.0.1:{NODE_PORT}"
                ) from None

        def tenants() -> list[dict[str, Any]]:
            try:
                return list(call(address, token, {"do": "list"})["tenants"])
            except InvalidArgument:  # A node, or a master of wire 1, knows none.
                return []

        def demand() -> Demand | None:
            try:
                return demand_at(address, token)
            except NodeRefused:  # It is older than 0.3.
                return None

        nodes, sums = look()
        asked = demand()
        for warning in split_warnings(asked) if asked else ():
            note(f"warning: {warning}")
        for about, trouble in masters_trouble(address, token).items():
            if trouble:
                note(f"warning: {about}: {trouble}")
        if as_json:
            more = {"tenants": tenants(), "demand": asked and demand_fields(asked)}
            ratio = hit_ratio_fields(asked) if asked else _older_hit_ratio(sums)
            print_json({"nodes": nodes, **sums, **ratio, **more})
            return
        table = _with_tenants(_nodes_table(nodes, sums, None), sums, tenants(), asked)
        if not watch:
            print_table(table)
            return
        with Live(table, auto_refresh=False) as live:
            while True:
                time.sleep(1)
                before = {node["number"]: node["requested"] for node in nodes}
                nodes, sums = look()
                live.update(
                    _with_tenants(_nodes_table(nodes, sums, before), sums, tenants(), demand()),
                    refresh=True,
                )


def _older_hit_ratio(sums: dict[str, int]) -> dict[str, float | None]:
    """A server before 0.3 counts only the blocks that it was asked for, and found."""
    ratio = sums["hits"] / sums["requested"] if sums["requested"] else None
    return {"hit_ratio": ratio, "hit_ratio_period_s": None}


def _with_tenants(
    nodes: Table, sums: dict[str, int], tenants: list[dict[str, Any]], demand: Demand | None
) -> Group:
    named = any(each["tenant"] for each in tenants)
    lines = summary_lines(demand) if demand else []
    if demand is None and (ratio := _older_hit_ratio(sums)["hit_ratio"]) is not None:
        lines = [f"hit ratio: {ratio:.1%} {period_text(0)}"]
    if demand and (policy := policy_text(demand)):
        lines.append(f"eviction: {policy}")
    return Group(nodes, *lines, *(("", tenants_table(tenants)) if named else ()))


def _nodes_table(
    nodes: list[dict[str, Any]], sums: dict[str, int], before: dict[int, int] | None
) -> Table:
    """`before`: blocks asked for a second ago, by node."""
    caption = counted(sums["keys"], "block") + ("" if sums["index_bytes"] else " in memory")
    if sums["index_bytes"]:
        caption += f" in an index of {size_text(sums['index_bytes'])}"
    if short := sum(node["short_blocks"] for node in nodes):
        caption += f"\n{counted(short, 'block is', 'blocks are')} short of replicas"
    copied = sum((Counter(node["copied_bytes"]) for node in nodes), Counter[str]())
    if copied:
        reasons = ", ".join(f"{size_text(size)} ({reason})" for reason, size in copied.items())
        caption += f"\ncopied between nodes: {reasons}"
    if not nodes:
        caption = "no node yet; kvstore node --listen HOST:PORT --master ADDRESS adds one"
    table = Table(box=None, caption=caption, caption_justify="left")
    table.add_column("node")
    table.add_column("address", min_width=max((len(node["address"]) for node in nodes), default=0))
    for title in (
        "used",
        "of",
        "blocks",
        "SSD",
        "evicts at",
        *(["asked/s"] if before else []),
    ):
        table.add_column(title, justify="right")
    table.add_column("")
    for node in sorted(nodes, key=lambda each: each["address"]):
        asked = node["requested"]
        table.add_row(
            str(node["number"]),
            node["address"],
            size_text(node["used_bytes"]),
            size_text(node["capacity_bytes"]),
            f"{node['blocks']:,}",
            {"none": "", "off": "off", "on": size_text(node["disk_bytes"])}[node["disk"]],
            _age_text(node),
            *([f"{asked - before.get(node['number'], asked):,}"] if before else []),
            _state_text(node),
        )
    return table


def _state_text(node: dict[str, Any]) -> str:
    if node["restarting"]:
        return "restarting"
    if node["absent"]:
        return "absent"
    if node["suspect"] or node["draining"]:
        return "suspect" if node["suspect"] else "draining"
    if node["slow"]:
        return "slow"
    return "a disk is off" if node["disks_off"] and node["disk"] != "off" else ""


def _age_text(node: dict[str, Any]) -> str:
    """The eviction age, which is unbounded while the node has free space."""
    age_s = node["eviction_age_s"]
    if age_s is None:
        return ""
    if node["free_bytes"]:
        return "has room"
    return duration_text(age_s)
