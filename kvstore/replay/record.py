"""Records the prefix lookups of a running store as an anonymous trace.

Servers send only a hash of each key. The trace replaces the hashes with sequential ids, so it
contains neither tokens nor real keys.
"""

from __future__ import annotations

import heapq
import itertools
import time
from collections.abc import Callable, Iterator, Sequence
from typing import Final

import numpy as np

from kvstore import _core
from kvstore.demand import demand_of
from kvstore.errors import KvstoreError
from kvstore.replay.workload import BLOCK_TOKENS, Request

POLL_S: Final = 0.1
RETRY_S: Final = 2.0
ASK_NS: Final = 3 * 10**9
PROMPT_TOKENS_MAX: Final = 1 << 24


class Recording:
    """Builds a trace from the prefix lookups that the servers receive.

    Recording stops when `over()` returns True. If a server fails, the recorder warns once and keeps
    retrying.
    """

    def __init__(
        self,
        servers: Sequence[str],
        token: bytes,
        over: Callable[[], bool],
        warn: Callable[[str], None],
    ) -> None:
        self._token, self._over, self._warn = token, over, warn
        self._links: dict[str, _core.DemandLink] = {}
        # `_retry_s` maps each failed server to its next retry time.
        self._retry_s: dict[str, float] = {}
        self._ids: dict[tuple[int, int], int] = {}
        self._block_tokens: dict[bytes, int] = {}
        self._arrivals = itertools.count()
        self._began_s: float | None = None
        self._last_ms = 0
        self.lost = 0  # `lost` counts the lookups that could not be recorded.
        for server in servers:
            self._connect(server)

    def _connect(self, server: str) -> None:
        link = _core.DemandLink(server, self._token, ASK_NS)
        if all(link.epoch() != other.epoch() for other in self._links.values()):
            link.record()
            self._links[server] = link

    def __iter__(self) -> Iterator[Request]:
        waiting: list[tuple[float, int, int, bytes]] = []
        last = False
        while not last:
            last, polled_s = self._over(), time.monotonic()
            for server in [*self._links, *self._retry_s]:
                for match in self._poll_or_retry(server):
                    heapq.heappush(waiting, match)
            # To keep the trace in time order, yield only lookups from before this round of polls.
            while waiting and (last or waiting[0][0] <= polled_s):
                at_s, _, block_tokens, names = heapq.heappop(waiting)
                yield self._request(at_s, block_tokens, names)
            time.sleep(0 if last else POLL_S)

    def _poll_or_retry(self, server: str) -> list[tuple[float, int, int, bytes]]:
        try:
            if server in self._links:
                return list(self._poll(self._links[server]))
            if time.monotonic() >= self._retry_s[server]:
                self._connect(server)
                del self._retry_s[server]
        except KvstoreError as error:
            if self._links.pop(server, None) is not None:
                self._warn(f"{error}; its matches are missing until it is back")
            self._retry_s[server] = time.monotonic() + RETRY_S
        return []

    def _poll(self, link: _core.DemandLink) -> Iterator[tuple[float, int, int, bytes]]:
        matches, lost = link.record()
        self.lost += lost
        if any(digest not in self._block_tokens for _, digest, _ in matches):
            for space in demand_of(link.demand()).namespaces:
                self._block_tokens[bytes.fromhex(space.id)] = space.block_tokens
        for at_s, digest, names in matches:
            if 0 < len(names) // 8 * self._block_tokens.get(digest, 0) <= PROMPT_TOKENS_MAX:
                yield at_s, next(self._arrivals), self._block_tokens[digest], names
            else:
                self.lost += 1

    def _request(self, at_s: float, block_tokens: int, hashes: bytes) -> Request:
        """Converts a recorded prefix lookup to a trace request with 512-token blocks."""
        names = np.frombuffer(hashes, "<u8")
        tokens = len(names) * block_tokens
        ends = [*range(BLOCK_TOKENS, tokens, BLOCK_TOKENS), tokens]
        # Two trace blocks get the same id if they end at the same token with the same prefix hash.
        ids = (
            self._ids.setdefault((int(names[(end - 1) // block_tokens]), end), len(self._ids))
            for end in ends
        )
        if self._began_s is None:
            self._began_s = at_s
        self._last_ms = max(self._last_ms, round((at_s - self._began_s) * 1000))
        return Request(self._last_ms, tokens, 0, tuple(ids))
