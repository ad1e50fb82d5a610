"""Parses the per-request load and save limits in `kv_transfer_params`.

The limits have the same names as in vLLM's own offloading. They come from clients, so they may
contain anything. This module does no I/O.
"""

from __future__ import annotations

import difflib
from dataclasses import dataclass, field
from typing import Final

LOAD: Final = "max_load_tokens"
OFFLOAD: Final = "max_offload_tokens"
# An unknown parameter counts as a typo if it is at least 90% similar to a known one.
SLIP: Final = 0.9


@dataclass(frozen=True, slots=True)
class Limits:
    """A request's limits on how many tokens are loaded and saved.

    A malformed limit is set to 0, and its name is recorded in the `invalid` field.
    """

    given: dict[str, int] = field(default_factory=dict)
    invalid: tuple[str, ...] = ()

    def load_end(self, computed: int, end: int) -> int:
        """Returns the token position at which a load must stop to respect `max_load_tokens`."""
        return min(end, computed + self.given.get(LOAD, end))

    def save_end(self, end: int, unit: int = 1) -> int:
        """Returns the token position `end`, capped at the request's `max_offload_tokens`. That
        limit is first rounded down to a multiple of `unit`.
        """
        return min(end, self.given[OFFLOAD] // unit * unit) if OFFLOAD in self.given else end


def read_limits(params: object) -> Limits:
    """Parses a request's limits on how many tokens to load and save.

    A limit may be malformed or misspelled, but it is too late to reject the request. Such a limit
    is treated as 0, so that a typo does not cause a private prompt to be stored.
    """
    if not isinstance(params, dict):
        return Limits()
    given = {name: params[name] for name in (LOAD, OFFLOAD) if params.get(name) is not None}
    for name in params.keys() - {LOAD, OFFLOAD}:
        if isinstance(name, str) and name.startswith("max_"):
            meant = difflib.get_close_matches(name[:64], (LOAD, OFFLOAD), 1, SLIP)
            given = dict.fromkeys(meant) | given
    invalid = tuple(name for name, value in given.items() if type(value) is not int or value < 0)
    return Limits(given | dict.fromkeys(invalid, 0), invalid)
