"""Holds the state of a request while the conductor serves it: its prompt and its attempts.

A request may itself crash engines, so retries stop once REACHED_MAX engines have failed on it.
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
    """Records the engines that have failed to answer one request."""

    def __init__(self) -> None:
        # `errors` maps each failed engine to its error, in the order that the engines were tried.
        self.errors: dict[Engine, EngineFailed] = {}

    @property
    def reached(self) -> list[Engine]:
        """Returns the engines that failed after they had received the request."""
        return [engine for engine, error in self.errors.items() if error.reached]

    @property
    def exhausted(self) -> bool:
        """Returns whether the request has used up its retries."""
        return len(self.reached) >= REACHED_MAX

    def add(self, engine: Engine, error: EngineFailed) -> None:
        """Records a failure, so that the request is not retried on this engine."""
        # Keep a sleeping engine eligible for retries, because all the others may be asleep too.
        if error.kind is not Failure.RECALLED:
            self.errors[engine] = error


@dataclass(frozen=True, slots=True, kw_only=True)
class ParsedPrompt:
    """Holds the facts about a request's prompt that the scheduler needs."""

    # `base_model` is the name of the requested model without its LoRA adapter, or "" if unknown.
    # A base model and its LoRA adapters all share one cost model.
    base_model: str
    # `tokens` has the prompt's token ids. Untokenised parts, such as images, get made-up ids.
    tokens: npt.NDArray[np.uint32]
    # `media_tokens` is the estimated number of prompt tokens for images, audio and other media.
    media_tokens: int
    # These keys identify the prompt's blocks in the scheduler's prefix index.
    keys: Sequence[bytes]
    held: Held
    streamed: bool
    splittable: bool  # A splittable request may run its prefill and decode on different engines.
    answer_tokens_max: int | None


@dataclass(slots=True, kw_only=True)
class RequestContext:
    """Holds the state of one generation request across all attempts to serve it."""

    request: web.Request
    body: bytes
    prompt: ParsedPrompt
    failures: FailedAttempts
    # `engines` lists the engines that are able to serve this request.
    engines: Sequence[Engine]
    # Before a retry, `find_engines` looks up which engines can serve the request now.
    find_engines: Callable[[], Awaitable[Sequence[Engine]]]
    # `recall_for` names the requested model, for rerouting the request if its engine sleeps.
    # If `recall_for` is None, the request waits for a sleeping engine to wake up.
    recall_for: str | None
    on_first_bytes: Callable[[Engine, bytes], None]
    attempts: int = 0
    # In disaggregated serving, `prefill_engine` is the engine that answered the prefill request.
    prefill_engine: Engine | None = None
    # `prefill_refusal` is the prefill engine's HTTP error status, or 0 for no error.
    prefill_refusal: int = 0
    prefill_usage: Body | None = None
    # `prefill_tokens` is the number of prompt tokens that the prefill engine had to compute.
    prefill_tokens: int = 0
    # The prefill engine's `kv_transfer_params` are passed on to the decode engine.
    transfer_params: Body | None = None
    # `answered` becomes True when the first response bytes go to the client.
    answered: bool = False
