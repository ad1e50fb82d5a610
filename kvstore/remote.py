"""Connects to a node or a master, and manages the connection's token and secret salt."""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import TypeVar

from kvstore import _core
from kvstore.config import ConnectOptions
from kvstore.errors import NodeUnavailable
from kvstore.spec import BlockSpec
from kvstore.tokens import Token
from kvstore.ucx import look_for_clients_ucx

_log = logging.getLogger("kvstore")
T = TypeVar("T")


class Remote:
    """Holds a store's connection to a node or cluster, and watches the token file for changes."""

    def __init__(self, address: str, spec: BlockSpec, options: ConnectOptions) -> None:
        if options.transport == "ucx":
            look_for_clients_ucx()
        self._address, nics = address, options.nic_names
        self._token = Token(options.token, _report, server=False)
        self._salted = None
        if spec.salt:
            public = spec.public_record()
            self._salted = _core.SaltedNamespace(spec.namespace_id, public, options.send_salt)
        self.native = _core.connect(
            address,
            self._token.native,
            spec.canonical(),
            spec.parts.part_bytes,
            options.transport,
            options.connections,
            options.copy_threads,
            int(options.timeout_s * 1e9),
            int(options.match_timeout_s * 1e9),
            options.wait,
            options.replicas,
            self._salted,
            options.placement == "local",
            nics,
        )
        self.warn_of_salt()

    def close(self) -> None:
        """Stops watching the token file. The store calls this when it closes."""
        self._token.close()
        self.warn_of_salt()

    def warn_of_salt(self) -> None:
        """Warns once if the client has sent its secret hash salt unencrypted to an old server.

        That can happen whenever the client connects to a new node, so this check runs repeatedly.
        """
        if self._salted is not None and self._salted.salt_sent():
            self._salted = None
            _log.warning(
                "%s: the spec's secret salt was sent unencrypted to a node or master that speaks "
                "only wire 1; upgrade it, or connect with send_salt=False",
                self._address,
            )


def first_answer(addresses: str, ask: Callable[[str], T]) -> T:
    """Calls `ask` on each address of "HOST:PORT,HOST:PORT", and returns the first answer. Raises
    NodeUnavailable if no server answers.
    """
    reasons = []
    for address in [addresses] if "/" in addresses else addresses.split(","):
        try:
            return ask(address.lstrip(" "))
        except NodeUnavailable as error:  # noqa: PERF203 - each is a round trip
            reasons.append(str(error))
    raise NodeUnavailable("; ".join(reasons))


def _report(level: str, words: str) -> None:
    _log.log(logging.WARNING if level == "warning" else logging.INFO, "%s", words)
