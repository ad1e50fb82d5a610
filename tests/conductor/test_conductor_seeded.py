"""Sends 2,000 seeded requests through the proxy, with engine faults, bad requests and large media.

No valid request may fail, since one healthy engine always has room. A chat must stay on its engine,
unless that engine has a fault or has restarted.

The proxy runs on a virtual clock, and probes only when the test or a failure triggers it. It is not
notified when a fault begins. When one ends, it is given time to notice.
"""

from __future__ import annotations

import asyncio
import io
import json
import random
from collections import Counter
from dataclasses import dataclass, field
from typing import Any

import pytest
from aiohttp import ClientSession
from fake_engine import FakeEngine, chat_body, probed, run, soon

from kvstore.conductor import endpoint, fleet, health, prompts
from kvstore.conductor.admission import Objectives
from kvstore.conductor.cost import A800_LLAMA_70B_SERVED
from kvstore.conductor.health import State
from kvstore.conductor.serve import Proxy

REQUESTS = 2000
PATHS = ("/v1/chat/completions", "/v1/messages", "/v1/responses")
# The proxy gives up after two such failures, so only one engine at a time may have one.
CRASHES = ("refuses", "regrets", "cuts")
FAULTS = (*CRASHES, "429", "503", "regrets 503", "sleeps", "unreachable", "restarts")
BAD_REQUESTS = ("refuses", "regrets", "cuts", "400", "no JSON")
SLEEP_SIGNS = ("metrics", "is_sleeping", "is_paused", "metrics")


@dataclass
class Chat:
    path: str
    turns: list[dict[str, Any]] = field(default_factory=list)
    engine: str = ""  # This engine served the chat's last turn.


class Scene:
    def __init__(self, seed: int) -> None:
        self.random, self.now = random.Random(seed), 0.0
        self.faults: dict[str, str] = {}  # Maps an engine's name to its current fault.
        self.chats = [Chat(self.random.choice(PATHS)) for _ in range(12)]
        self.counts = Counter[str]()
        self.said: list[str] = []  # Collects the proxy's routing decisions.

    async def play(
        self, client: ClientSession, url: str, engines: list[FakeEngine], proxy: Proxy
    ) -> None:
        self.client, self.url, self.engines, self.proxy = client, url, engines, proxy
        for _ in range(REQUESTS):
            self.now += 0.02
            if self.random.random() < 0.05:
                await self.change(self.random.randrange(len(engines)))
            await (self.bad_request() if self.random.random() < 0.1 else self.turn())

    async def change(self, number: int) -> None:
        engine = self.engines[number]
        self.said.append(f"engine {engine.name} changes")
        if fault := self.faults.pop(engine.name, ""):
            return await self.heal(number, fault)
        fault = self.random.choice(FAULTS)
        second_crash = fault in CRASHES and set(CRASHES) & set(self.faults.values())
        if second_crash or len(self.faults) == len(self.engines) - 1:
            return None
        self.faults[engine.name] = fault
        self.counts[f"fault: {fault}"] += 1
        if fault == "sleeps":
            engine.gate.clear()
        elif fault in ("unreachable", "restarts"):
            await engine.stop_listening()
        else:
            engine.broken = fault
        return None

    async def heal(self, number: int, fault: str) -> None:
        engine = self.engines[number]
        if fault == "restarts":
            engine.metrics = f"process_start_time_seconds {self.counts.total() * 10}\n"
            for chat in self.chats:
                chat.engine = "" if chat.engine == engine.name else chat.engine
        if fault in ("unreachable", "restarts"):
            await engine.listen_again()
        engine.broken = ""
        engine.gate.set()
        await probed(self.proxy, number)
        self.now += health.DOWN_S
        await probed(self.proxy, number)

    async def post(self, path: str, body: bytes) -> tuple[int, str]:
        """Posts a request. If it reaches a sleeping engine, that engine is probed to unblock it."""
        for engine, seen in zip(self.engines, self.proxy.fleet.engines, strict=True):
            engine.on_wait = seen.suspected.set
        async with self.client.post(self.url + path, data=io.BytesIO(body)) as answer:
            return answer.status, await answer.text()

    async def bad_request(self) -> None:
        effect = self.random.choice(BAD_REQUESTS)
        self.counts[f"bad: {effect}"] += 1
        body = {"model": "m", "prompt": [self.random.randrange(999)] * 40, "causes": effect}
        text = json.dumps(body).encode()
        status, _ = await self.post("/v1/completions", text[:-1] if effect == "no JSON" else text)
        assert status >= 400
        if effect == "cuts":  # Engines that cut off the request stay suspect until they are probed.
            watched = self.proxy.fleet
            await soon(lambda: State.SUSPECT not in map(watched.state, watched.engines))

    async def turn(self) -> None:
        chat = self.random.choice(self.chats)
        if len(chat.turns) == 6:
            chat.turns, chat.engine = [], ""
        words = " ".join("x" * self.random.randint(1, 9) for _ in range(40))
        parts: list[dict[str, Any]] = [{"type": "text", "text": words}]
        if self.random.random() < 0.03:
            size = self.random.choice([100, 100, 400_000, 400_000, 400_000, 4_500_000])
            self.counts[f"media: {size}"] += 1
            data = self.random.randbytes(8).hex() + "A" * size
            parts.insert(self.random.randrange(2), {"type": "image", "source": {"data": data}})
        chat.turns.append({"role": "user", "content": parts})
        body = chat_body(chat.path, chat.turns) | {"max_tokens": 0, "stream": len(words) % 2 == 0}
        status, text = await self.post(chat.path, json.dumps(body).encode())
        assert status == 200, (text, self.faults)
        name = json.loads(text.rpartition("data: ")[2])["usage"]["engine"]
        assert name not in self.faults
        if chat.engine and chat.engine not in self.faults:
            assert name == chat.engine, "\n".join([str(self.faults), *self.said[-8:]])
            self.counts["kept"] += 1
        chat.engine = name


@pytest.mark.slow
@pytest.mark.timeout(660)  # The scene needs much CPU time, and has its own limit of 600 s.
@pytest.mark.parametrize("seed", [1, *(pytest.param(n, marks=pytest.mark.long) for n in (2, 3, 4))])
def test_no_request_is_refused_while_an_engine_has_room_and_chats_keep_theirs(
    monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    for module, names in (
        (fleet, ("WATCH_S", "GREET_S", "TOKENIZE_S", "FORGET_S")),
        (endpoint, ("PAGE_S", "SILENCE_S")),
        (prompts, ("TOKENIZE_S",)),
    ):
        for name in names:
            monkeypatch.setattr(module, name, 3600.0)
    monkeypatch.setattr(fleet, "REPROBE_S", 0.0)

    def prepare(engines: list[FakeEngine]) -> None:
        for engine, sign in zip(engines, SLEEP_SIGNS, strict=True):
            engine.shows_sleep, engine.usage = sign, {"engine": engine.name}
            engine.metrics, engine.holds_responses = "process_start_time_seconds 0\n", False

    scene = Scene(seed)
    run(
        lambda *arguments: asyncio.wait_for(scene.play(*arguments), 600),
        scene.said,
        count=4,
        prepare=prepare,
        clock=lambda: scene.now,
        admission="early",
        cost=A800_LLAMA_70B_SERVED,
        objectives=Objectives(ttft_s=5.0),
    )
    print(sorted(scene.counts.items()))
    assert scene.counts["kept"] > REQUESTS // 2
    # Every kind of fault and bad request occurred at least once.
    assert len(scene.counts) == len(FAULTS) + len(BAD_REQUESTS) + 4
