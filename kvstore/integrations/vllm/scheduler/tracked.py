"""Defines what the scheduler remembers about one request, with one part for each of its jobs.

Lengths and positions are in tokens. Page 0 is vLLM's null page, which marks a freed block in a
block table. A *tail* is a partial last block (see hits.py).
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

import kvstore
from kvstore.integrations.vllm.identity.trust import NO_PERMIT
from kvstore.integrations.vllm.scheduler import hits
from kvstore.integrations.vllm.scheduler.handover_params import Handover
from kvstore.integrations.vllm.scheduler.limits import Limits
from kvstore.integrations.vllm.scheduler.lora import Adapter


@dataclass(slots=True)
class Chain:
    """A request's keys under the current weights. request_keys.py computes them."""

    blocks: kvstore.Keys  # There is one key for each full block that is hashed so far.
    tails: kvstore.Keys | None  # These keys let a hit end in the middle of a block.


@dataclass(slots=True)
class Lookup:
    """The state of a request's prefix lookups, which lookups.py keeps."""

    pending: hits.PendingHits | None = None
    # If true, a lookup has ended. From then on, the request never waits for a later one.
    answered: bool = False
    match: hits.Hits | None = None  # This is the latest answer. It is None for a failed lookup.
    match_asked_s: float = 0.0  # The lookup that gave the latest answer began at this time.
    match_asked_at: int = 0  # This was `request.num_preemptions` at that time.
    asked_s: float = 0.0
    asked_at: int = 0  # This was `request.num_preemptions` when the latest lookup began.
    counted: bool = False  # If true, the store's hit statistics already include this request.
    on_disk: int = 0  # The first lookup found this many tokens on SSD.


@dataclass(slots=True)
class Load:
    """Where a request's leading KV comes from, which loads.py keeps."""

    local: int = 0  # This is the length of the hit in vLLM's own prefix cache.
    end: int = 0  # The load ends at this position. It is 0 if nothing is loaded.
    at: int = -1  # This was `request.num_preemptions` when the latest load began.
    # If true, the load gives all KV up to `end`: it began at 0, and has neither failed nor expired.
    is_whole: bool = False
    pages: Sequence[int] = ()  # These are the load's pages in the primary KV group.
    reported: bool = False  # If true, the store's statistics have this request's token counts.


@dataclass(slots=True)
class Saved:
    """How much of a request is stored or being saved, which saves.py keeps."""

    tokens: int = 0
    waiting: int = 0  # Decoded blocks from `tokens` up to here wait for a larger save.
    snapshot: int = 0  # This is the last position in the prompt whose recurrent state is saved.
    last_state: int = 0  # This is the position of the most recently saved recurrent state.


@dataclass(slots=True)
class Tracked:
    """The connector's state for one unfinished request."""

    request: Any
    handover: Handover
    limits: Limits
    arrived_s: float
    awaits_handover: bool
    adapter: Adapter | None = None
    # The keys are None until the first lookup, and after a change of weights until the next one.
    keys: Chain | None = None
    ran_at: int = -1  # This was `request.num_preemptions` in the request's latest step.
    permit: int = NO_PERMIT  # See identity/trust.py.
    lookup: Lookup = field(default_factory=Lookup)
    load: Load = field(default_factory=Load)
    saved: Saved = field(default_factory=Saved)

    @property
    def name(self) -> str:
        return str(self.request.request_id)

    @property
    def runs(self) -> bool:
        """Returns whether vLLM has computed the request since it last preempted it."""
        return bool(self.ran_at == self.request.num_preemptions)

    @property
    def has_loaded(self) -> bool:
        """Returns whether a load has begun since vLLM last preempted the request."""
        return bool(self.load.at == self.request.num_preemptions)

    @property
    def has_keys(self) -> bool:
        """Returns whether the request's block keys can be computed.

        The keys of a LoRA request need an up-to-date hash of its adapter, which the workers supply.
        """
        return self.adapter is None or bool(self.adapter.digest)

    @property
    def lora(self) -> str:
        """Returns a short hash of the request's LoRA adapter, or "" if there is no hash.

        Prefill and decode engines compare this hash to check that they loaded the same adapter.
        """
        return self.adapter.digest[:8].hex() if self.adapter and self.adapter.digest else ""
