"""Parses the adapter options in an engine's configuration, for all adapters.

The options come from JSON or YAML, so any value may have the wrong type. Every error is an
InvalidArgument that names the option and says how to fix it.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Any, Final

from kvstore.config import ConnectOptions, parse_seconds, parse_token
from kvstore.errors import InvalidArgument
from kvstore.integrations.connection import (
    MATCH_TIMEOUT_S,
    TIMEOUT_S,
    Connection,
    token_of_environment,
)
from kvstore.tokens import tenant_in

CONNECTION_NAMES: Final = (
    "address",
    "token_file",
    "timeout_s",
    "transport",
    "replicas",
    "placement",
    "send_salt",
    "tenant",
)


class AdapterOptions:
    """Gives type-checked access to an engine adapter's options.

    The `where` argument is the name of the config section, for error messages. The `own` argument
    lists the options that are specific to this adapter.
    """

    def __init__(self, given: Mapping[str, Any], where: str, own: Collection[str] = ()) -> None:
        known = (*CONNECTION_NAMES, *own)
        if unknown := sorted(map(str, given.keys() - set(known))):
            raise InvalidArgument(f"{where} has {', '.join(unknown)}; known: {', '.join(known)}")
        self.given, self._where = dict(given), where

    def _refusal(self, name: str, advice: str) -> InvalidArgument:
        return InvalidArgument(f'"{name}" is {self.given[name]!r} in {self._where}; {advice}')

    def text(self, name: str, default: str = "") -> str:
        value = self.given.get(name, default)
        if not isinstance(value, str | Path):
            raise self._refusal(name, "pass text")
        return str(value)

    def flag(self, name: str, *, default: bool = False) -> bool:
        value = self.given.get(name, default)
        if not isinstance(value, bool):
            raise self._refusal(name, "pass true or false")
        return value

    def _number(self, name: str, default: float) -> float:
        """Reads a numeric option.

        Strings are accepted too, because templates and environment variables produce them.
        """
        if not isinstance(value := self.given.get(name, default), bool):
            with contextlib.suppress(TypeError, ValueError, OverflowError):
                return float(value)
        raise self._refusal(name, "pass a number")

    def count(self, name: str, default: int) -> int:
        value = self._number(name, default)
        if not value.is_integer():
            raise self._refusal(name, "pass a whole number")
        return int(value)

    def seconds(self, name: str, default: float, *, zero: bool = False) -> float:
        return parse_seconds(self._number(name, default), name, zero=zero)

    def address(self) -> str:
        """Returns the store's address from the options or KVSTORE_ADDRESS, or "" without one."""
        address = self.text("address") or os.environ.get("KVSTORE_ADDRESS", "").strip()
        if not address and "address" in self.given:
            raise self._refusal("address", "give HOST:PORT, or leave it out")
        return address

    def connection(
        self, *, match_timeout_s: float = MATCH_TIMEOUT_S, private_node: bool = False
    ) -> Connection:
        """Returns the connection settings.

        With `private_node`, the adapter starts its own node, so no address or token is needed.
        """
        address, token = self.address(), None
        if not private_node:
            if not address:
                raise InvalidArgument(
                    f'{self._where} has no "address"; give HOST:PORT of a `kvstore node` or '
                    "`kvstore master` there, or in KVSTORE_ADDRESS"
                )
            token = Path(file) if (file := self.text("token_file")) else token_of_environment()
        timeout_s = self.seconds("timeout_s", TIMEOUT_S)
        options = ConnectOptions(
            token=token,
            timeout_s=timeout_s,
            match_timeout_s=min(timeout_s, match_timeout_s),
            transport=self.text("transport", "auto"),
            replicas=self.count("replicas", 1),
            placement=self.text("placement", "age"),
            send_salt=self.flag("send_salt", default=True),
            wait=False,
        )
        return Connection(address, options, self.text("tenant", tenant_in(parse_token(token))))
