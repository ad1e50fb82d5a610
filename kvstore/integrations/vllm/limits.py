"""What one request may load and save, by the names of vLLM's offloading in `kv_transfer_params`.

The parameters come from clients, so anything may stand in them. Pure values.
"""

from __future__ import annotations

import difflib
from dataclasses import dataclass, field
from typing import Final

LOAD: Final = "max_load_tokens"
OFFLOAD: Final = "max_offload_tokens"
SLIP: Final = 0.9  # A name at least this similar to a limit's is a typo, and counts as 0.


@dataclass(frozen=True, slots=True)
class Limits:
    """`given` has the limits that the request names. Those in `invalid` count as 0 there."""

    given: dict[str, int] = field(default_factory=dict)
    invalid: tuple[str, ...] = ()

    def load_end(self, computed: int, end: int) -> int:
        """Where a load up to `end` must stop, if vLLM's own cache has `computed` tokens."""
        return min(end, computed + self.given.get(LOAD, end))

    def save_end(self, end: int) -> int:
        """Where a save up to `end` must stop."""
        return min(end, self.given.get(OFFLOAD, end))


def read_limits(params: object) -> Limits:
    """A scheduler cannot refuse a request, and a mistyped limit must not let a prompt in."""
    if not isinstance(params, dict):
        return Limits()
    given = {name: params[name] for name in (LOAD, OFFLOAD) if params.get(name) is not None}
    for name in params.keys() - {LOAD, OFFLOAD}:
        if isinstance(name, str) and name.startswith("max_"):
            meant = difflib.get_close_matches(name[:64], (LOAD, OFFLOAD), 1, SLIP)
            given = dict.fromkeys(meant) | given
    invalid = tuple(name for name, value in given.items() if type(value) is not int or value < 0)
    return Limits(given | dict.fromkeys(invalid, 0), invalid)
