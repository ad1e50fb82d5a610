"""Tests the proxy in front of engines that stop responding, entirely or only on some routes."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, nullcontext
from dataclasses import replace
from typing import Any

import pytest
from aiohttp import ClientError, ClientSession
from fake_engine import HOSTS, PROMPT, FakeEngine, ask, figures_of, run, soon

from kvstore.conductor import endpoint, fleet
from kvstore.conductor.cost import A800_LLAMA_70B
from kvstore.conductor.serve import Proxy


def test_an_engine_that_freezes_holds_nobody(monkeypatch: pytest.MonkeyPatch) -> None:
    """A frozen engine must block neither a partly streamed response nor requests on other
    routes.
    """
    monkeypatch.setattr(fleet, "WATCH_S", 0.1)
    monkeypatch.setattr(endpoint, "SILENCE_S", 0.3)

    async def test(client: ClientSession, url: str, engines: list[FakeEngine], _: Proxy) -> None:
        engines[0].broken = engines[1].broken = "freezes"
        with pytest.raises(ClientError):
            await asyncio.wait_for(ask(client, url, PROMPT, stream=True), 10)
        for engine in engines:
            engine.broken = "hangs" if engine.broken == "hangs" else ""
        answer = await asyncio.wait_for(client.get(f"{url}/v1/models"), 10)
        assert answer.status == 200

    run(test)


def test_sglang_does_not_hang_while_its_health_waits_for_a_prefill(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The engine counts as hung only once its other endpoints stop responding too."""
    monkeypatch.setattr(fleet, "WATCH_S", 0.1)
    monkeypatch.setattr(endpoint, "SILENCE_S", 0.3)

    async def test(client: ClientSession, url: str, engines: list[FakeEngine], _: Proxy) -> None:
        engines[0].gate.clear()
        asked = asyncio.ensure_future(ask(client, url, PROMPT))
        await asyncio.sleep(1.5)
        engines[0].gate.set()
        assert ((await asked)[0], engines[0].asked) == (200, 1)
        engines[0].broken = "hangs"
        assert (await asyncio.wait_for(ask(client, url, PROMPT), 20))[0] == 502

    run(test, count=1, prepare=lambda engines: engines[0].card.update(owned_by="sglang"))


def test_an_engine_that_does_not_tokenise_in_time_gets_no_request(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    tokenize = endpoint.Endpoint.tokenize
    # Count attempts in the proxy, because they may time out before they reach the engine.
    tried: list[str] = []

    async def impatient(self: endpoint.Endpoint, asked: Any, *_: Any) -> list[int] | None:
        tried.append(self._url)
        return await tokenize(self, asked, 0.01 if HOSTS[0] in self._url else 3600.0, ())

    async def never(*_: object) -> None:
        await asyncio.sleep(3600)

    monkeypatch.setattr(endpoint.Endpoint, "tokenize", impatient)
    monkeypatch.setattr(endpoint.Endpoint, "probe", never)
    said: list[str] = []

    async def test(client: ClientSession, url: str, engines: list[FakeEngine], _: Proxy) -> None:
        engines[0].broken = "hangs"
        for number in range(4):
            assert (await ask(client, url, f"{number} " * 100))[0] == 200
        assert sum(HOSTS[0] in each for each in tried) == 1
        assert engines[0].asked <= 1
        assert engines[1].asked == 8

    run(test, said)
    assert sum("100 tokens" in line for line in said) == 4


@pytest.mark.parametrize("alive", [True, False])
def test_an_engine_that_still_answers_does_not_hang(alive: bool) -> None:
    """The health probe gets no answer. If `alive`, a token arrives while the probe waits."""

    class Answer:
        closed = False
        content = property(lambda self: self)

        async def readany(self) -> bytes:
            return b"token"

        def close(self) -> None:
            self.closed = True

    class Session:
        @asynccontextmanager
        async def get(self, *_: Any, **__: Any) -> AsyncIterator[None]:
            if alive:
                await engine.more(answer)  # type: ignore[arg-type]
            raise asyncio.TimeoutError
            yield

    answer = Answer()
    engine = endpoint.Endpoint("http://a:1", Session())  # type: ignore[arg-type]
    engine._answering.add(answer)  # type: ignore[arg-type]
    with nullcontext() if alive else pytest.raises(endpoint.EngineFailed, match="it hangs"):
        asyncio.run(engine.probe(1, list))
    assert answer.closed != alive


def test_an_engine_that_gives_no_token_is_named_once_and_left_out() -> None:
    """The engine answers everything except prompts, so its clients disconnect one by one."""
    timeless = replace(A800_LLAMA_70B, prefill_s=0, prefill_token_s=0, prefill_pair_s=0, step_s=0)

    async def test(client: ClientSession, url: str, engines: list[FakeEngine], p: Proxy) -> None:
        frozen, well = engines
        frozen.gate.clear()
        for number in range(16):
            asked = asyncio.create_task(ask(client, url, [number] * 100, stream=True))
            while not asked.done() and frozen.served == frozen.left:
                await asyncio.sleep(0.01)
            if not asked.done():
                # Wait until the token is overdue, as an earlier disconnect blames no engine.
                due_s = max(f.due_s for each in p.fleet.engines for f in each.queue.flights)
                await soon(lambda due_s=due_s: time.monotonic() >= due_s)
                asked.cancel()
                while frozen.served > frozen.left:
                    await asyncio.sleep(0.01)
        assert (frozen.served, well.served) == (3, 13)
        figures = figures_of(p)
        assert [figures[name] for name in ("abandoned_total", "up@0", "up@1")] == [3, 0, 1]
        frozen.gate.set()
        well.broken = "refuses"  # Force the proxy to try the formerly frozen engine.
        assert (await ask(client, url, PROMPT))[0] == 200
        assert figures_of(p)["up@0"] == 1

    log = run(test, cost=replace(timeless, step_request_s=0, step_token_s=0))
    assert log.count("gives no first tokens") == log.count("engine is back") == 1


def test_an_engine_that_takes_its_time_is_avoided_before_it_counts_as_away(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(fleet, "WATCH_S", 0.01)
    monkeypatch.setattr(fleet, "TOKENIZE_S", 0.01)
    monkeypatch.setattr(endpoint, "SILENCE_S", 3600.0)

    async def test(_: ClientSession, __: str, engines: list[FakeEngine], p: Proxy) -> None:
        engines[0].broken = "hangs"
        while p.fleet.choose(p.fleet.engines) != p.fleet.engines[1:]:
            await asyncio.sleep(0.001)
        assert figures_of(p)["up@0"] == 1

    run(test)


@pytest.mark.parametrize("max_tokens", [None, 100_000, 1])
def test_clients_that_leave_a_whole_answer_in_the_making_blame_no_engine(
    monkeypatch: pytest.MonkeyPatch, max_tokens: int | None
) -> None:
    """The wait is excused because the response is long or the engine's token counter advances."""
    monkeypatch.setattr(fleet, "WATCH_S", 0.01)
    quick = replace(A800_LLAMA_70B, prefill_s=0, prefill_token_s=0, step_s=0.001, step_request_s=0)

    async def test(client: ClientSession, url: str, engines: list[FakeEngine], p: Proxy) -> None:
        (engine,), (seen,) = engines, p.fleet.engines
        engine.gate.clear()
        engine.metrics = "vllm:generation_tokens_total 0\n"
        for number in range(1, 4):
            asked = asyncio.create_task(ask(client, url, [number], max_tokens=max_tokens))
            await soon(lambda: engine.served > engine.left)
            if max_tokens == 1:
                await soon(lambda: seen.metrics.generated is not None)
                engine.metrics = f"vllm:generation_tokens_total {number}\n"
                await soon(lambda: seen.metrics.generated == engine.served)
            await asyncio.sleep(0.01)
            asked.cancel()
            await soon(lambda: engine.served == engine.left)

    assert not run(test, count=1, cost=quick)
