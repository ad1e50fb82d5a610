"""Resolves `--advertise` to this host's addresses."""

from __future__ import annotations

import ipaddress
from collections.abc import Sequence

from kvstore import _core
from kvstore.config import is_wildcard, show, split_address
from kvstore.errors import InvalidArgument


def expand(advertise: str, listen: Sequence[str]) -> list[str]:
    """Expands the NIC names and subnets in `advertise` to HOST:PORT addresses, one per NIC. Raises
    InvalidArgument.
    """
    addresses: list[str] = []
    for item in (each.lstrip(" ") for each in advertise.split(",")):
        if item and (":" not in item or "/" in item):
            addresses += [found for found in _own(item, listen) if found not in addresses]
        else:
            host, port = split_address(item, "advertise")
            if any(host == nic for nic, _ in _core.local_addresses()):
                addresses += _own(host, [f"{at.rpartition(':')[0]}:{port}" for at in listen])
            else:
                addresses.append(item)
    return addresses


def _own(item: str, listen: Sequence[str]) -> list[str]:
    try:
        subnet = ipaddress.ip_network(item, strict=False) if "/" in item else None
    except ValueError:
        raise InvalidArgument(
            f'advertise={show(item)} is no address or subnet; write HOST:PORT or "10.0.0.0/16"'
        ) from None
    local, by_nic = _core.local_addresses(), dict[str, str]()
    matching = [
        (nic, ip)
        for nic, ip in local
        if (nic == item if subnet is None else ipaddress.ip_address(ip) in subnet)
    ]
    if not matching:
        there = ", ".join(f"{nic} ({ip})" for nic, ip in local)
        raise InvalidArgument(
            f"advertise={show(item)} is no HOST:PORT, and no NIC or subnet in which this host has "
            f"an address; it has {there}"
        )
    for nic, ip in matching:
        for host, port in (split_address(address, "listen") for address in listen):
            if port and (host == ip or (is_wildcard(host) and (":" in host) == (":" in ip))):
                by_nic.setdefault(nic, f"[{ip}]:{port}" if ":" in ip else f"{ip}:{port}")
    if not by_nic:
        wildcard = "[::]" if ":" in matching[0][1] else "0.0.0.0"
        raise InvalidArgument(
            f"advertise={show(item)} is {matching[0][1]}, where the node has no fixed port; "
            f'give listen as "{wildcard}:7400"'
        )
    return list(by_nic.values())
