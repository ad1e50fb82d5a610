"""`kvstore master`: parses the flags and runs a cluster's master."""

from __future__ import annotations

import os
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from kvstore.cli.shared import (
    ClusterToken,
    Metrics,
    StopOnEof,
    exits,
)
from kvstore.errors import InvalidArgument
from kvstore.master.cluster import ETCD_PREFIX, GRPC_PORT, PORT, REPAIR_S, STRIKE_OFF_S, SUSPECT_S

if TYPE_CHECKING:
    from kvstore.master.etcd_client import EtcdUser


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
            help="The CA for gRPC client certificates. Every caller then needs one, and no token.",
        ),
    ] = None,
    grpc_auth_loopback: Annotated[
        bool,
        typer.Option("--grpc-auth-loopback", help="Require the gRPC token from this host too."),
    ] = False,
    grpc_open: Annotated[
        bool,
        typer.Option(
            "--grpc-open", help="Require no token for gRPC: any caller can clear every namespace."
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
            help="Where a single master stores its membership, the removals that absent nodes "
            "have missed, quotas, revocations and what was cleared.",
        ),
    ] = None,
    etcd: Annotated[
        list[str],
        typer.Option(
            metavar="URL",
            help="An etcd endpoint where several masters keep their state and elect their "
            "leader; it may be given several times.",
        ),
    ] = [],  # noqa: B006 - typer copies it
    etcd_prefix: Annotated[
        str, typer.Option(metavar="KEY", help="The key prefix in etcd, unique to each cluster.")
    ] = ETCD_PREFIX,
    etcd_ca: Annotated[
        Path | None, typer.Option(metavar="PEM", help="The CA that signed etcd's certificate.")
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
    """Serve a cluster's node map and block index until Ctrl-C or SIGTERM. Clients connect to the
    cluster at the master's address: kvstore.connect("127.0.0.1:7500", spec). The master stores no
    blocks, and rebuilds its index from the nodes' reports after a restart.

    \b
    Examples:
      kvstore master
      kvstore node --listen 127.0.0.1:0 --master 127.0.0.1:7500
      kvstore stat
      kvstore master --listen 0.0.0.0:7500 --token-file token
      kvstore master --etcd http://10.0.0.9:2379     on each of three hosts
    """
    with exits():
        # The import is deferred so that other commands do not have to load gRPC.
        from kvstore.master.process import MasterOptions, run_master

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
    """Returns the etcd credentials from the flags, or else from etcdctl's environment variables."""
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
