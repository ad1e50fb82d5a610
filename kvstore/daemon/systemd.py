"""Messages from a daemon to the systemd that has started it, as sd_notify(3) describes them."""

from __future__ import annotations

import socket
from collections.abc import Mapping

from kvstore import _core
from kvstore.daemon.log import Log


def notify_address(environment: Mapping[str, str]) -> str:
    """The address of systemd's socket; empty if the unit has none."""
    address = environment.get("NOTIFY_SOCKET", "")
    if address.startswith("@"):
        return "\0" + address[1:]
    return address if address.startswith("/") else ""


def notify(address: str, message: str, *descriptors: int) -> None:
    """Raises OSError."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as connection:
        connection.settimeout(_core.timing_s("pool_holder"))
        connection.connect(address)
        socket.send_fds(connection, [message.encode()], descriptors)


def notify_ready(environment: Mapping[str, str], log: Log) -> None:
    """Ends the start of a unit with Type=notify. Without systemd it does nothing."""
    if address := notify_address(environment):
        try:
            notify(address, "READY=1")
        except OSError as error:
            log.write("warning", "systemd not notified", {"why": error.strerror or error})
