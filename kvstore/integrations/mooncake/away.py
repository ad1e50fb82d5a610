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
    if store._native.usage().get("kept_pool_waits"):  # A cluster's figure sums those of its nodes.
        return {f"a kept pool at {connection.address}"}
    if store._native.look_at_nodes(resolve_keys(store.spec, [])[0]) is None:
        return {connection.address} if _has_disk_off(store) else set()  # This is a single node.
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
    if node["suspect"]:
        return True
    # The master notices a crash only after seconds, and the node may have restarted by then.
    direct = replace(connection, address=",".join(node["paths"]) or node["reached_at"])
    try:
        with direct.connect(spec, transport="tcp", connections=1) as store:
            return _has_disk_off(store)
    except NodeUnavailable:
        return True


def _has_disk_off(node: kvstore.Store) -> bool:
    """Asks a node whether a disk has failed, or still holds back its blocks after a restart."""
    usage = node.usage()
    return bool(usage.ssd_disks_off or (usage.ssd_capacity_bytes and not usage.ssd_on))
