"""Sends sd_notify(3) messages from a daemon to systemd."""

from __future__ import annotations

import socket
from collections.abc import Mapping

from kvstore import _core
from kvstore.daemon.log import Log


def notify_address(environment: Mapping[str, str]) -> str:
    """Returns the address of systemd's notification socket, or "" if there is none."""
    address = environment.get("NOTIFY_SOCKET", "")
    if address.startswith("@"):
        return "\0" + address[1:]
    return address if address.startswith("/") else ""


def notify(address: str, message: str, *descriptors: int) -> None:
    """Sends systemd a notification with optional file descriptors. Raises OSError."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as connection:
        connection.settimeout(_core.timing_s("pool_holder"))
        connection.connect(address)
        socket.send_fds(connection, [message.encode()], descriptors)


def notify_ready(environment: Mapping[str, str], log: Log) -> None:
    """Reports readiness to systemd, as Type=notify units must. Does nothing without systemd."""
    if address := notify_address(environment):
        try:
            notify(address, "READY=1")
        except OSError as error:
            log.write("warning", "systemd not notified", {"why": error.strerror or error})
