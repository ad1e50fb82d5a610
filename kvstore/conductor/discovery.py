"""Builds the current list of engines from the command line, the engines file and DNS.

A line of the file is `URL`, `prefill URL` or `decode URL`, and `#` begins a comment. With
`dns+http://NAME:PORT`, each address of NAME is an engine, which suits a headless Kubernetes
service.
"""

from __future__ import annotations

import asyncio
import socket
from pathlib import Path
from urllib.parse import urlsplit

from kvstore.conductor.options import DNS, ROLES, ServeOptions, check_engines
from kvstore.daemon.log import Log
from kvstore.errors import InvalidArgument
from kvstore.text import read_text


class Discovery:
    """Finds the current engines by reading the engines file and resolving DNS names.

    If a read or a lookup fails, this class warns once and uses the previous result. At startup, an
    unusable file raises InvalidArgument.
    """

    def __init__(self, options: ServeOptions, log: Log) -> None:
        self._options, self._log = options, log
        self._named = self._read()
        self._resolved: dict[str, list[str]] = {}
        # The last error for each DNS name or file is remembered, so that it is logged only once.
        self._last_errors: dict[str, str] = {}

    async def engines(self) -> dict[str, str]:
        """Returns a map from each current engine's URL to its role."""
        if self._options.engines_file is not None:
            try:
                self._named = await asyncio.to_thread(self._read)
                self._report("file", "")
            except InvalidArgument as error:
                self._report("file", str(error))
        names = [url for _, url in self._named if url.startswith(DNS)]
        found = await asyncio.gather(*map(self._resolve, names))
        self._resolved = dict(zip(names, found, strict=True))
        return {url: role for role, name in self._named for url in self._resolved.get(name, [name])}

    def _read(self) -> list[tuple[str, str]]:
        named = self._options.named
        if self._options.engines_file is not None:
            named += _listed(self._options.engines_file)
        check_engines(named)
        return named

    async def _resolve(self, name: str) -> list[str]:
        parts = urlsplit(name.removeprefix(DNS))
        try:
            found = await asyncio.get_running_loop().getaddrinfo(
                parts.hostname, None, type=socket.SOCK_STREAM
            )
        # The lookup can fail with a DNS error, or because no file descriptor is free.
        except OSError as error:
            self._report(name, f"{parts.hostname}: {error.strerror}")
            return self._resolved.get(name, [])
        self._report(name, "")
        # IPv4 addresses take precedence, so that a dual-stack host does not count as two engines.
        four = [str(each[4][0]) for each in found if each[0] == socket.AF_INET]
        hosts = sorted(set(four or (f"[{each[4][0]}]" for each in found)))
        port = f":{parts.port}" if parts.port else ""
        return [parts._replace(netloc=host + port).geturl() for host in hosts]

    def _report(self, source: str, trouble: str) -> None:
        if trouble and trouble != self._last_errors.get(source):
            self._log.write("warning", "the engines stay as they were", {"reason": trouble})
        self._last_errors[source] = trouble


def _listed(file: Path) -> list[tuple[str, str]]:
    named = []
    for number, line in enumerate(read_text(file).splitlines(), 1):
        match line.partition("#")[0].split():
            case []:
                pass
            case [url]:
                named.append((ROLES[0], url))
            case [role, url] if role.lower() in ROLES:
                named.append((role.lower(), url))
            case _:
                raise InvalidArgument(f"{file}, line {number}: use URL, prefill URL or decode URL")
    return named
