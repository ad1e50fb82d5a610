"""Finds the nodes whose objects a removal by regex cannot see. Any thread may call this module."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import kvstore
from kvstore import _core
from kvstore.arguments import resolve_keys
from kvstore.config import parse_token
from kvstore.errors import NodeUnavailable
from kvstore.integrations.connection import Connection


def nodes_away(store: kvstore.Store, connection: Connection) -> set[str]:
    """Returns the nodes that may come back with objects that `store.list` omits.

    Raises KvstoreError, also if a node is silent.
    """
    if store._native.look_at_nodes(resolve_keys(store.spec, [])[0]) is None:
        return set()  # This is a single node, whose silence makes the list itself fail.
    store._native.check_nodes()
    token = parse_token(connection.options.token)
    nodes, _ = _core.nodes_at(connection.address, token, store._timeout_ns(None))
    return {node["address"] for node in nodes if _hides_objects(node, store.spec, connection)}


def _hides_objects(node: dict[str, Any], spec: kvstore.BlockSpec, connection: Connection) -> bool:
    """Returns whether a node, as the master describes it, may have unlisted objects."""
    # An absent node may be only cut off, and still have its DRAM. A restarted node's disk is
    # "off" until the node has applied the removals that it missed.
    if node["absent"] or node["restarting"] or node["disk"] == "off" or node["disks_off"]:
        return True
    if node["disk"] == "none":
        return False
    # The master notices a crash only after seconds, so ask the node itself.
    return bool(node["suspect"]) or not _is_up(node, spec, connection)


def _is_up(node: dict[str, Any], spec: kvstore.BlockSpec, connection: Connection) -> bool:
    direct = replace(connection, address=",".join(node["paths"]) or node["reached_at"])
    try:
        with direct.connect(spec, transport="tcp", connections=1) as store:
            store.usage()
    except NodeUnavailable:
        return False
    return True
