"""What the conductor keeps of a request while it is served: its prompt, and its attempts.

A request may be what crashes engines, so it is given up once REACHED_MAX have failed with it.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import Final

import numpy as np
import numpy.typing as npt
from aiohttp import web

from kvstore.conductor.bodies import Body
from kvstore.conductor.endpoint import EngineFailed, Failure
from kvstore.conductor.fleet import Engine
from kvstore.conductor.holders import Held

REACHED_MAX: Final = 2


class FailedAttempts:
    """The engines that have not answered one request."""

    def __init__(self) -> None:
        self.errors: dict[Engine, EngineFailed] = {}  # in the order of the attempts

    @property
    def reached(self) -> list[Engine]:
        """Those that failed while they had the request."""
        return [engine for engine, error in self.errors.items() if error.reached]

    @property
    def exhausted(self) -> bool:
        """Whether no further engine may be tried."""
        return len(self.reached) >= REACHED_MAX

    def add(self, engine: Engine, error: EngineFailed) -> None:
        """An engine that has fallen asleep may be tried again, if all others sleep too."""
        if error.kind is not Failure.RECALLED:
            self.errors[engine] = error


@dataclass(frozen=True, slots=True, kw_only=True)
class ParsedPrompt:
    """What the scheduler must know of a request's body."""

    base_model: str  # whose times apply; empty if no engine lists the model
    tokens: npt.NDArray[np.uint32]  # an engine's, as far as one has tokenised; then estimates
    media_tokens: int  # of these, the estimate for pictures, sounds and files
    keys: Sequence[bytes]  # of its blocks in the routing memory
    held: Held
    streamed: bool
    splittable: bool  # One engine can compute it for another.
    answer_tokens_max: int | None


@dataclass(slots=True, kw_only=True)
class RequestContext:
    """One request on a scheduled route."""

    request: web.Request
    body: bytes
    prompt: ParsedPrompt
    failures: FailedAttempts
    engines: Sequence[Engine]  # that have its model, or the response that it continues
    find_engines: Callable[[], Awaitable[Sequence[Engine]]]  # gives these again for a failover
    recall_for: str | None  # its model; None if it continues a response, which one engine holds
    on_first_bytes: Callable[[Engine, bytes], None]
    attempts: int = 0
    prefill_engine: Engine | None = None  # that was asked for the prompt alone, and has answered
    prefill_refusal: int = 0  # the status of its answer, if that was an error
    prefill_usage: Body | None = None
    prefill_tokens: int = 0  # that it has computed
    transfer_params: Body | None = None  # its `kv_transfer_params`, for the decode engine
    answered: bool = False  # The client has the first bytes of an answer.
