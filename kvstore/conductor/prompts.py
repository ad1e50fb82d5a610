"""Tokenises a request's prompt, computes its block keys, and looks up where they are stored."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Sequence
from hashlib import sha256
from itertools import count
from typing import Final

import numpy as np
from aiohttp import web

from kvstore.conductor.bodies import (
    DIALECTS,
    Body,
    answer_tokens,
    can_split,
    kept_span,
    may_fit,
    to_tokenize,
    untokenized,
)
from kvstore.conductor.context import FailedAttempts, ParsedPrompt
from kvstore.conductor.endpoint import TOKENIZE_S, EngineFailed, Original, credentials_of
from kvstore.conductor.fleet import Engine, Fleet
from kvstore.conductor.health import Event
from kvstore.conductor.holders import Held, Holders
from kvstore.conductor.media import TOKEN_BYTES, estimate
from kvstore.conductor.options import ServeOptions
from kvstore.conductor.relay import Relay
from kvstore.keys import make_keys
from kvstore.spec import BlockSpec
from kvstore.types import KEY_BYTES

# A prompt above this size is not tokenised, because it exceeds the context length of most models.
PROMPT_BYTES_MAX: Final = 4 << 20
# A bad prompt could make /tokenize time out on every engine, so give up after this many timeouts.
TOKENIZERS_MAX: Final = 2
# The conductor remembers a limited number of blocks. One prompt may use at most 1/8 of that limit.
MEMORY_SHARES: Final = 8


class PromptReader:
    """Tokenises each request's prompt, and asks the master (if any) where its blocks are stored."""

    def __init__(self, fleet: Fleet, relay: Relay, options: ServeOptions) -> None:
        self._fleet, self._relay = fleet, relay
        self._spec = BlockSpec("proxy", block_tokens=options.block_tokens, block_bytes=None)
        self._keys_max = max(1, options.remembered_blocks // MEMORY_SHARES)
        self._turns = count()  # Tokenising is spread over the engines round-robin.
        self.holders: Holders | None = None  # The proxy sets this if a master is configured.

    async def read(
        self, request: web.Request, body: Body, engines: Sequence[Engine], failures: FailedAttempts
    ) -> ParsedPrompt:
        """Parses a request's prompt. Raises ValueError or RecursionError for a malformed body."""
        prefix, suffix = to_tokenize(request.path, body)
        # Do not tokenise media requests with /render, as that makes the engine download the media.
        renders = request.path in DIALECTS and not suffix and not body.get("previous_response_id")
        original = Original(request.path, json.dumps(body).encode()) if renders else None
        counted = await self._tokenize(request, prefix, original, engines, failures)
        if counted is None:
            counted, suffix = [], [*untokenized(prefix), *suffix]
        estimated, media_tokens = estimate(suffix, PROMPT_BYTES_MAX // TOKEN_BYTES)
        model, salt = (str(body.get(name) or "") for name in ("model", "cache_salt"))
        most = max(filter(None, (each.tokens_max(model) for each in engines)), default=None)
        whole = [*counted, *estimated.tolist()]
        span = kept_span(body, len(whole), most)
        tokens, counted = whole[span], counted[span]
        scope = sha256(json.dumps([model, salt]).encode()).digest()
        chain = make_keys(self._spec, tokens, salt=scope).array[: self._keys_max].tobytes()
        adapted = next(filter(None, (each.adapter_of(model) for each in engines)), "")
        listed = any(model in (each.models or ()) for each in engines)
        held = Held()
        # Skip the lookup for salted and LoRA requests, whose keys only the engine can compute.
        if self.holders is not None and counted and not salt and not adapted:
            held = await self.holders.find([each.identity for each in engines], counted)
        return ParsedPrompt(
            base_model=adapted or (model if listed else ""),
            tokens=np.array(tokens, np.uint32),
            media_tokens=min(media_tokens, len(tokens)),
            keys=[chain[at : at + KEY_BYTES] for at in range(0, len(chain), KEY_BYTES)],
            held=held,
            streamed=bool(body.get("stream")),
            splittable=can_split(body) and may_fit(body, len(counted), most),
            answer_tokens_max=answer_tokens(body),
        )

    async def _tokenize(
        self,
        request: web.Request,
        prefix: Body,
        original: Original | None,
        engines: Sequence[Engine],
        failures: FailedAttempts,
    ) -> list[int] | None:
        """Asks an engine to tokenise a text-only prompt. Returns None on failure."""
        if isinstance(prompt := prefix.get("prompt"), list):
            return prompt
        text = json.dumps(prefix, ensure_ascii=False).encode(errors="replace")
        chosen = self._fleet.choose(engines) if len(text) <= PROMPT_BYTES_MAX else []
        turn, late, trouble = next(self._turns), 0, "too long, or no engine answers"
        if original and len(original.body) > PROMPT_BYTES_MAX:
            original = None
        limit_s = TOKENIZE_S * (
            1 + max(len(text), len(original.body if original else b"")) / (1 << 20)
        )
        for i in range(len(chosen)):
            if failures.exhausted or late == TOKENIZERS_MAX:
                break
            engine = chosen[(turn + i) % len(chosen)]
            try:
                tokens = await engine.endpoint.tokenize(
                    text, limit_s, credentials_of(request), original
                )
            except asyncio.TimeoutError:
                late += 1
                self._fleet.observe(engine, Event.NO_ANSWER)
                self._relay.explain(f"{engine.url} does not tokenise in time")
            except EngineFailed as error:
                self._relay.record_failure(failures, engine, error)
            else:
                if tokens is not None:
                    return tokens
                trouble = f"{engine.url} does not tokenise"
                break  # If one engine rejects the prompt, the others would probably do the same.
        self._relay.explain(f"{trouble}: tokens are estimated from the text")
        return None
