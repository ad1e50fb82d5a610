"""`kvstore stat`: shows a store's health, hit statistics, daemons and tenants."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Iterator
from dataclasses import asdict
from typing import Annotated, Any, Final, NamedTuple

import typer
from rich.console import Group, RenderableType
from rich.live import Live
from rich.padding import Padding
from rich.table import Table
from rich.text import Text

from kvstore.cli.address import AsArgument, Connect, store_address
from kvstore.cli.explain import (
    demand_at,
    demand_fields,
    headline_fields,
    split_warnings,
    summary_lines,
)
from kvstore.cli.health import Health, health_after_restarts, health_at
from kvstore.cli.shared import ClusterToken, Json, counted, exits, note, print_json, print_table
from kvstore.cli.tenants import call, plain, tenants_table
from kvstore.config import parse_seconds, parse_token, size_text
from kvstore.daemon.health import by_cause, headline, node_state
from kvstore.demand import Demand
from kvstore.demand_text import period_text, policy_text
from kvstore.errors import InvalidArgument, NodeRefused, NodeUnavailable
from kvstore.node.options import PORT as NODE_PORT
from kvstore.text import NAMES_SHOWN, ROWS_SHOWN, duration_text

EXIT_UNHEALTHY: Final = 1


class _Snapshot(NamedTuple):
    health: Health
    demand: Demand | None
    tenants: list[dict[str, Any]]


def stat_command(
    master: AsArgument = None,
    connect: Connect = None,
    token_file: ClusterToken = None,
    watch: Annotated[
        bool, typer.Option("--watch", help="Refresh each second, until Ctrl-C.")
    ] = False,
    as_json: Json = False,
    check: Annotated[
        bool,
        typer.Option(
            "--check", help="Exit with 1 unless the store is healthy, and with 2 without an answer."
        ),
    ] = False,
    wait: Annotated[
        float | None,
        typer.Option(
            metavar="SECONDS",
            help="With --check, wait up to this long until no node is restarting and the store is "
            "healthy. Mixed versions do not count then, so that an upgrade can go on.",
        ),
    ] = None,
    nodes: Annotated[
        int,
        typer.Option(
            metavar="COUNT",
            min=0,
            show_default=False,
            help="With --wait, also wait until the cluster has this many nodes. The verdict does "
            "not miss a node that has left it on stopping.",
        ),
    ] = 0,
) -> None:
    """Show the health and usage of a cluster or a node. Also show what share of prompt tokens came
    from the store, from the engines' own caches, and from prefill.

    \b
    Examples:
      kvstore stat
      kvstore stat --check
      kvstore stat --check --wait 300 --nodes 8
      kvstore stat --connect 10.0.0.1:7500 --token-file token --watch
      kvstore stat --connect 127.0.0.1:7400
    """
    with exits(as_json=as_json):
        if check and watch:
            raise InvalidArgument("--check looks once, and --watch does not end; give one of them")
        if wait is not None and not check:
            raise InvalidArgument("--wait needs --check")
        if nodes and wait is None:
            raise InvalidArgument("--nodes needs --wait")
        wait_s = None if wait is None else parse_seconds(wait, "--wait", zero=True)
        address, token = store_address(connect, master), parse_token(token_file)
        look = _take_snapshot(address, token, wait_s, nodes)
        if as_json:
            _warn_of_splits(look.demand)
            print_json(_fields(look))
        elif watch:
            _warn_of_splits(look.demand)
            _watch(look, address, token)
        else:
            print_table(Group(*_parts(look, None)))
            _warn_of_splits(look.demand)
    if check and (look.health.problems if wait is None else not look.health.lets_rollout_go_on):
        raise typer.Exit(EXIT_UNHEALTHY)


def _take_snapshot(
    address: str, token: bytes, wait_s: float | None = None, nodes: int = 0
) -> _Snapshot:
    try:
        if wait_s is None:
            health = health_at(address, token)
        else:
            health = health_after_restarts(address, token, wait_s, nodes)
    except NodeUnavailable as error:
        if "refused" not in str(error) or address.endswith(f":{NODE_PORT}"):
            raise
        raise NodeUnavailable(
            f"{error}; a node without a master is asked by its own address: "
            f"kvstore stat 127.0.0.1:{NODE_PORT}"
        ) from None
    try:
        demand = demand_at(health.servers, token)
    except NodeRefused:  # Servers older than release 0.3 reject the request for hit statistics.
        demand = None
    tenants = call(health.servers, token, {"do": "list"})["tenants"] if health.masters else []
    return _Snapshot(health, demand, tenants)


def _watch(look: _Snapshot, address: str, token: bytes) -> None:
    with Live(Group(*_parts(look, None)), auto_refresh=False) as live:
        while True:
            time.sleep(1)
            before = {node["address"]: node["requested"] for node in look.health.nodes}
            look = _take_snapshot(address, token)
            live.update(Group(*_parts(look, before)), refresh=True)


def _warn_of_splits(demand: Demand | None) -> None:
    warnings = split_warnings(demand) if demand else []
    for warning in warnings[:NAMES_SHOWN]:
        note(f"warning: {warning}")
    if rest := warnings[NAMES_SHOWN:]:
        note(f"warning: and {len(rest):,} more; kvstore explain --json has all")


def _fields(look: _Snapshot) -> dict[str, Any]:
    health, demand, tenants = look
    return {
        "health": health.fields(),
        "masters": [asdict(each) for each in health.masters],
        "nodes": health.nodes,
        **health.sums,
        **(headline_fields(demand) if demand else _older_hit_ratio(health.sums)),
        "tenants": tenants,
        "demand": demand and demand_fields(demand),
    }


def _older_hit_ratio(sums: dict[str, int]) -> dict[str, float | None]:
    """Computes the hit ratio in blocks, because servers older than 0.3 do not count tokens."""
    ratio = sums["hits"] / sums["requested"] if sums["requested"] else None
    return {"hit_ratio": ratio, "hit_ratio_period_s": None, "recent": None}


def _parts(look: _Snapshot, before: dict[str, int] | None) -> Iterator[RenderableType]:
    health, demand, tenants = look
    yield Text(headline(health.problems), "bold red" if health.problems else "bold green")
    for number, (sentence, problem) in enumerate(by_cause(health.problems), 1):
        yield plain(f"{number}. {sentence}")
        yield Padding.indent(plain(f"{problem.cost} {problem.remedy}"), 3)
    lines = summary_lines(demand) if demand else []
    if demand is None and (ratio := _older_hit_ratio(health.sums)["hit_ratio"]) is not None:
        lines = [f"hit ratio: {ratio:.1%} {period_text(0)}"]
    if demand and (policy := policy_text(demand)):
        lines.append(f"eviction: {policy}")
    yield from map(Text, ["", *lines, ""] if lines else [""])
    if health.masters:
        masters = Table("master", "version", "role", box=None, pad_edge=False)
        for each in health.masters:
            masters.add_row(*map(plain, (each.address, each.version, each.role)))
        yield from (masters, "")
    if health.nodes:
        yield _nodes_table(health.nodes, before)
    yield from _totals(health.nodes, health.sums)
    if any(each["tenant"] for each in tenants):
        largest = sorted(tenants, key=lambda each: -each["dram_bytes"] - each["ssd_bytes"])
        yield from ("", tenants_table(largest[:ROWS_SHOWN]))
        if rest := largest[ROWS_SHOWN:]:
            yield f"and {len(rest):,} more; kvstore tenants list has all"


def _nodes_table(nodes: list[dict[str, Any]], before: dict[str, int] | None) -> Table:
    """Builds the table of nodes.

    With --watch, the table shows request rates. They are computed from the previous refresh's
    counters, which the caller passes as `before`.
    """
    table = Table("node", box=None, padding=(0, 1, 0, 0))
    table.add_column("address", min_width=max(len(node["address"]) for node in nodes), no_wrap=True)
    for title in ("used", "of", "blocks", "SSD", "evicts at", *(["asked/s"] if before else [])):
        table.add_column(title, justify="right")
    for title in ("version", "state"):
        table.add_column(title, overflow="fold")
    for node in sorted(nodes, key=lambda of: (node_state(of) == "up", of["address"]))[:ROWS_SHOWN]:
        asked = node["requested"]
        table.add_row(
            str(node["number"]),
            plain(node["address"]),
            size_text(node["used_bytes"]),
            size_text(node["capacity_bytes"]),
            f"{node['blocks']:,}",
            {"none": "", "off": "off", "on": size_text(node["disk_bytes"])}[node["disk"]],
            _age_text(node),
            *([f"{max(0, asked - before.get(node['address'], asked)):,}"] if before else []),
            plain(node["version"]),
            node_state(node),
        )
    return table


def _totals(nodes: list[dict[str, Any]], sums: dict[str, int]) -> Iterator[str]:
    if not nodes:
        yield "no node yet; kvstore node --listen HOST:PORT --master ADDRESS adds one"
        return
    if rest := nodes[ROWS_SHOWN:]:
        yield f"and {len(rest):,} more; --json has all"
    where = f"an index of {size_text(sums['index_bytes'])}" if sums["index_bytes"] else "memory"
    yield f"{counted(sums['keys'], 'block')} in {where}"
    if copies := sum(node["short_blocks"] for node in nodes):
        yield f"{counted(copies, 'copy of a block is', 'copies of blocks are')} under-replicated"
    if copied := sum((Counter(node["copied_bytes"]) for node in nodes), Counter[str]()):
        reasons = ", ".join(f"{size_text(size)} ({reason})" for reason, size in copied.items())
        yield f"copied between nodes: {reasons}"


def _age_text(node: dict[str, Any]) -> str:
    """Formats how long a node keeps an unused block. Returns "has room" if the node is not full."""
    if node["eviction_age_s"] is None or node["suspect"] or node["absent"] or node["restarting"]:
        return ""
    # Eviction always keeps a little space free, so a node counts as full at 95%.
    has_room = node["free_bytes"] > node["capacity_bytes"] // 20
    return "has room" if has_room else duration_text(node["eviction_age_s"])
