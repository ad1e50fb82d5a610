"""What the scheduler must know of a request: its tokens, their keys, and who holds them."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Sequence
from dataclasses import dataclass
from hashlib import sha256
from itertools import count
from typing import Final

import numpy as np
import numpy.typing as npt
from aiohttp import web

from kvstore.conductor.bodies import Body, answer_tokens, can_split, may_fit, to_tokenize, truncated
from kvstore.conductor.endpoint import TOKENIZE_S, EngineFailed, credentials_of
from kvstore.conductor.fleet import Engine, Fleet
from kvstore.conductor.holders import Held, Holders
from kvstore.conductor.relay import Losses, Relay
from kvstore.keys import make_keys
from kvstore.spec import BlockSpec
from kvstore.types import KEY_BYTES

PROMPT_BYTES_MAX: Final = 4 << 20  # more than models read: only images are that long


@dataclass(frozen=True, slots=True)
class Asked:
    """What is kept of a request while its answer comes, besides its text."""

    engines: Sequence[Engine]  # that may serve it
    base: str  # the model whose times apply; empty if no engine lists it
    tokens: npt.NDArray[np.uint32]
    keys: Sequence[bytes]  # of its blocks, as the conductor remembers them
    held: Held
    timed: bool  # it is streamed, so its first token is seen
    splittable: bool
    answer_tokens: int | None  # at most


class Prompts:
    """`holders`: set once there is a master to ask."""

    def __init__(self, fleet: Fleet, relay: Relay, block_tokens: int) -> None:
        self._fleet, self._relay = fleet, relay
        self._spec = BlockSpec("proxy", block_tokens=block_tokens, block_bytes=None)
        self._turns = count()  # of who tokenises
        self.holders: Holders | None = None

    async def read(
        self, request: web.Request, body: Body, engines: Sequence[Engine], losses: Losses
    ) -> Asked:
        """Raises ValueError and RecursionError."""
        tokens, real = await self._tokenize(request, body, engines, losses)
        model, salt = (str(body.get(name) or "") for name in ("model", "cache_salt"))
        most = max(filter(None, (each.tokens_max(model) for each in engines)), default=None)
        tokens = truncated(body, tokens, most)
        apart = sha256(json.dumps([model, salt]).encode()).digest()
        chained = make_keys(self._spec, tokens, salt=apart).array.tobytes()
        adapted = next(filter(None, (each.adapter_of(model) for each in engines)), "")
        listed = any(model in (each.models or ()) for each in engines)
        held = Held()
        if self.holders is not None:
            await self.holders.look()
            if real and not salt and not adapted:  # these enter the keys in the engine's own way
                held = await self.holders.find([each.identity for each in engines], tokens)
        return Asked(
            engines,
            adapted or (model if listed else ""),
            np.array(tokens, np.uint32),
            [chained[at : at + KEY_BYTES] for at in range(0, len(chained), KEY_BYTES)],
            held,
            bool(body.get("stream")),
            can_split(body) and may_fit(body, len(tokens) if real else 0, most),
            answer_tokens(body),
        )

    async def _tokenize(
        self, request: web.Request, body: Body, engines: Sequence[Engine], losses: Losses
    ) -> tuple[list[int], bool]:
        """The prompt's tokens, and whether they are real: without an engine's help the text itself
        stands for them."""
        asked, length = to_tokenize(request.path, body), len(await request.read())
        if isinstance(asked.get("prompt"), list):
            return asked["prompt"], True
        there = self._fleet.present(engines) if length <= PROMPT_BYTES_MAX else []
        turn, trouble = next(self._turns), "too long, or no engine answers"
        limit_s = TOKENIZE_S * (1 + length / (1 << 20))
        for i in range(len(there)):
            engine = there[(turn + i) % len(there)]
            try:
                tokens = await engine.endpoint.tokenize(asked, limit_s, credentials_of(request))
            except asyncio.TimeoutError:
                engine.health.late()
                self._relay.say(f"{engine.url} does not tokenise in time")
                continue
            except EngineFailed as error:
                self._relay.lose(losses, engine, error)
                if losses.final:
                    break
                continue
            if tokens is not None:
                return tokens, True
            trouble = f"{engine.url} does not tokenise"
            break  # the next one would hardly do better
        self._relay.say(f"{trouble}: the text's own bytes stand for its tokens")
        text = json.dumps(asked.get("prompt") or asked.get("messages")).encode()
        return list(text[:PROMPT_BYTES_MAX:4]), False
