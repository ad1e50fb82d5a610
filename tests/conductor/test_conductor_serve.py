"""Tests the proxy in front of fake engines, which are real HTTP servers with injected failures."""

from __future__ import annotations

import asyncio
import json
import re
from typing import Any
from urllib.parse import urlsplit

import pytest
from aiohttp import ClientError, ClientSession
from fake_engine import HOSTS, PROMPT, FakeEngine, ask, figures_of, run, start

import kvstore
from kvstore.conductor import endpoint, fleet, health, prompts, serve
from kvstore.conductor.admission import Objectives
from kvstore.conductor.cost import A800_LLAMA_70B_SERVED as COST
from kvstore.conductor.options import ServeOptions
from kvstore.conductor.serve import Proxy


def test_the_same_beginning_goes_to_the_same_engine() -> None:
    said: list[str] = []

    async def test(client: ClientSession, url: str, engines: list[FakeEngine], _: Proxy) -> None:
        first = (await ask(client, url, PROMPT))[1]
        for i in range(5):
            assert (await ask(client, url, [*PROMPT, *[i] * 50]))[1] == first
        assert sorted(engine.served for engine in engines) == [0, 6]
        words = " ".join(["word"] * 100)
        assert (await ask(client, url, words))[0] == 200
        async with client.get(f"{url}/v1/models") as answer:
            assert (await answer.json())["data"] == [{"id": "m", "parent": None}]

    run(test, said)
    assert "690 tokens, 640 cached" in said[1]
    assert "100 tokens" in said[-1]


@pytest.mark.parametrize("router", ["load_balancing", "cache_aware"])
@pytest.mark.parametrize("stream", [True, False])
def test_many_prompts_spread_and_none_waits_for_another(router: str, stream: bool) -> None:
    async def test(client: ClientSession, url: str, engines: list[FakeEngine], _: Proxy) -> None:
        for engine in engines:
            engine.gate.clear()
        asked = [
            asyncio.create_task(ask(client, url, [number] * 100, stream=stream))
            for number in range(150)
        ]
        while sum(engine.served for engine in engines) < 150:
            await asyncio.sleep(0.01)
        assert min(engine.served for engine in engines) > 60
        for engine in engines:
            engine.gate.set()
        assert [status for status, _ in await asyncio.gather(*asked)] == [200] * 150

    # The queues are estimated by the clock, and would seem to drain if the prompts came slowly.
    run(test, router=router, clock=lambda: 0.0)


@pytest.mark.parametrize("broken", ["refuses", "cuts", "hangs", "regrets"])
@pytest.mark.parametrize("router", ["random", "cache_aware"])
def test_no_request_is_lost_before_its_first_token(
    monkeypatch: pytest.MonkeyPatch, broken: str, router: str
) -> None:
    monkeypatch.setattr(fleet, "WATCH_S", 0.1)
    monkeypatch.setattr(endpoint, "SILENCE_S", 0.3)

    async def test(client: ClientSession, url: str, engines: list[FakeEngine], p: Proxy) -> None:
        async def one(number: int) -> None:
            status, text = await ask(client, url, [number] * 100, max_tokens=5, stream=True)
            assert status == 200
            assert text.count("data:") == 5

        # The queues are estimated by the clock, so on a busy machine one engine may get few
        # requests. The test breaks the other one, and goes on until a request has met it.
        for end in range(10, 1000, 10):
            await asyncio.gather(*(one(number) for number in range(end - 10, end)))
            if end == 20:
                max(engines, key=lambda engine: engine.served).broken = broken
            figures = figures_of(p)
            if end >= 60 and figures["retried_total"] > 0:
                break
        assert figures["requests_total"] == end
        assert figures["failed_total"] == 0
        assert figures["retried_total"] > 0
        for engine in engines:
            engine.broken = broken
        status, text = await ask(client, url, PROMPT, stream=True)
        assert status == (500 if broken in ("refuses", "regrets") else 502)
        assert {"refuses": "too much", "regrets": "dead"}.get(broken, "given up") in text

    run(test, router=router)


@pytest.mark.parametrize("what", ["prompt", "text", "embeddings"])
def test_a_request_that_engines_die_of_does_not_take_them_all(what: str) -> None:
    async def test(client: ClientSession, url: str, engines: list[FakeEngine], p: Proxy) -> None:
        for engine in engines:
            engine.broken = "cuts"
        path = "embeddings" if what == "embeddings" else "completions"
        body = {"prompt": "some words" if what == "text" else PROMPT}
        async with client.post(f"{url}/v1/{path}", json=body) as answer:
            assert answer.status == 502
            assert answer.headers["x-should-retry"] == "false"
            error = (await answer.json())["error"]
        assert "2 engines, one after the other, failed" in error["message"]
        assert sum(engine.asked for engine in engines) == 2
        figures = figures_of(p)
        # The text prompt fails during tokenisation, before there is a request to retry.
        assert figures["retried_total"] == (what != "text")
        assert sum(figures[f"failed_total@{i}"] for i in range(3)) == 2

    log = run(test, count=3)
    assert log.count("request given up") == 1
    assert "engine is away" not in log  # The engines still pass their health probes.


def test_what_an_engine_says_of_its_end_is_passed_on_once() -> None:
    """vLLM answers with status 500 when its core dies."""

    async def test(client: ClientSession, url: str, engines: list[FakeEngine], p: Proxy) -> None:
        for engine in engines:
            engine.broken = "refuses"
        async with client.post(f"{url}/v1/completions", json={"prompt": PROMPT}) as answer:
            assert (answer.status, await answer.text()) == (500, "too much")
            assert answer.headers["x-should-retry"] == "false"
        assert sum(engine.asked for engine in engines) == 2

    run(test, count=3)


@pytest.mark.parametrize("broken", ["refuses", "regrets"])
@pytest.mark.parametrize("path", ["completions", "embeddings"])
def test_engines_that_refuse_everything_hide_no_healthy_one(
    monkeypatch: pytest.MonkeyPatch, broken: str, path: str
) -> None:
    """The failing engines pass their health checks. One request fails, as it might be the cause."""
    monkeypatch.setattr(health, "DOWN_S", 3600.0)

    async def test(client: ClientSession, url: str, engines: list[FakeEngine], p: Proxy) -> None:
        engines[0].broken = engines[1].broken = broken
        found = []
        for number in range(30):
            async with client.post(f"{url}/v1/{path}", json={"prompt": [number] * 100}) as answer:
                found.append(answer.status)
        assert found == [500] + [200] * 29
        assert [engine.asked for engine in engines] == [4, 4, 29]
        figures = figures_of(p)
        assert [figures[f"up@{i}"] for i in range(3)] == [0, 0, 1]

    assert run(test, count=3).count("engine is away") == 2


def test_engines_that_a_request_never_reached_do_not_count(monkeypatch: pytest.MonkeyPatch) -> None:
    async def unseen(*_: object) -> None:
        await asyncio.sleep(3600)

    # Block the probes, so that the proxy does not learn that the engines are down.
    monkeypatch.setattr(endpoint.Endpoint, "probe", unseen)

    async def test(client: ClientSession, url: str, _: list[FakeEngine], p: Proxy) -> None:
        assert await ask(client, url, PROMPT, model="") == (200, "data: a\n\n" * 3)
        assert figures_of(p)["retried_total"] == 3

    run(test, count=1, dead=3, router="load_balancing")


def test_engines_that_go_and_come_are_named_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(fleet, "WATCH_S", 0.01)
    monkeypatch.setattr(health, "DOWN_S", 0.0)

    async def test(client: ClientSession, url: str, engines: list[FakeEngine], p: Proxy) -> None:
        async def until(up: int) -> None:
            while figures_of(p)["up@1"] != up:
                await asyncio.sleep(0.01)

        for engine in engines:
            engine.gate.clear()
        asked = [asyncio.create_task(ask(client, url, [n] * 100, stream=True)) for n in range(2)]
        while sum(engine.served for engine in engines) < 2:
            await asyncio.sleep(0.01)
        assert [figures_of(p)[f"running@{i}"] for i in (1, 2)] == [1, 1]
        engines[0].broken = "unwell"
        await until(0)
        for engine in engines:
            engine.gate.set()
        # The requests in flight are not cut off.
        assert [status for status, _ in await asyncio.gather(*asked)] == [200, 200]
        for number in range(5):
            assert (await ask(client, url, [number]))[1].startswith("data: b")
        engines[0].broken = ""
        await until(1)
        figures = figures_of(p)
        assert [figures[f"done_total@{i}"] for i in range(3)] == [0, 1, 6]
        assert [figures[f"up@{i}"] for i in range(3)] == [0, 1, 1]

    lines = [line.partition(" engine=")[0] for line in run(test, dead=1).splitlines()]
    lines = [line.partition(" ")[2] for line in lines]  # Strip the timestamps.
    away, back = "kvstore conductor: warning: engine is away", "kvstore conductor: engine is back"
    assert lines == [away, away, back]


def test_an_answer_that_breaks_off_is_no_whole_answer() -> None:
    async def test(client: ClientSession, url: str, engines: list[FakeEngine], _: Proxy) -> None:
        for engine in engines:
            engine.broken = "dies"
        with pytest.raises(ClientError):
            await ask(client, url, PROMPT)

    run(test)


@pytest.mark.parametrize(
    "engine",
    [
        *("127.0.0.1:1", "http://", "http://a:99999", "http://a:b", "http://a:0", "http://a:1/v1"),
        *("http://a..b:1", f"http://{'a' * 64}:1", "http://a:1?x=1", "http://a:1?", "http://a:1#x"),
    ],
)
def test_what_is_no_engine_is_refused(engine: str) -> None:
    with pytest.raises(kvstore.InvalidArgument, match="engine"):
        ServeOptions(engines=(engine,))


def test_an_engine_that_cannot_be_looked_at_is_named_and_left_out(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    probe = endpoint.Endpoint.probe

    async def fails(self: endpoint.Endpoint, *arguments: Any) -> None:
        if HOSTS[0] in self._url:
            raise UnicodeError("label empty")
        await probe(self, *arguments)

    monkeypatch.setattr(endpoint.Endpoint, "probe", fails)

    async def test(client: ClientSession, url: str, engines: list[FakeEngine], p: Proxy) -> None:
        while figures_of(p)["up@0"]:
            await asyncio.sleep(0.01)
        for number in range(5):
            assert (await ask(client, url, [number] * 100))[0] == 200
        assert [engine.asked for engine in engines] == [0, 5]

    assert "UnicodeError('label empty')" in run(test)


@pytest.mark.parametrize("status", [404, 501])
def test_what_engines_turn_down_is_neither_counted_nor_their_fault(status: int) -> None:
    async def test(client: ClientSession, url: str, engines: list[FakeEngine], p: Proxy) -> None:
        engines[0].broken = str(status)
        for number in range(5):
            assert (await ask(client, url, [number] * 100))[0] == status
        figures = figures_of(p)
        assert [figures[name] for name in ("prompt_tokens_total", "failed_total@0")] == [0, 0]
        engines[0].broken = ""
        assert (await ask(client, url, PROMPT))[0] == 200
        assert figures_of(p)["prompt_tokens_total"] == len(PROMPT)

    run(test, count=1)


def test_who_leaves_is_not_computed_for() -> None:
    async def test(client: ClientSession, url: str, engines: list[FakeEngine], p: Proxy) -> None:
        for engine in engines:
            engine.gate.clear()
        asked = asyncio.create_task(ask(client, url, PROMPT))
        while not sum(engine.served for engine in engines):
            await asyncio.sleep(0.01)
        asked.cancel()
        while not sum(engine.left for engine in engines):
            await asyncio.sleep(0.01)
        figures = figures_of(p)
        assert figures["failed_total"] == 0

    run(test)


def test_who_takes_nothing_of_an_answer_is_let_go(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(serve, "STALLED_S", 0.2)

    async def test(client: ClientSession, url: str, engines: list[FakeEngine], p: Proxy) -> None:
        async def until(running: int) -> None:
            while figures_of(p)["running@0"] != running:
                await asyncio.sleep(0.01)

        # The long name makes the response overflow every buffer on its way to the client.
        engines[0].name = "a" * 100_000
        body = json.dumps({"prompt": PROMPT, "max_tokens": 100_000, "stream": True}).encode()
        address = urlsplit(url)
        _, writer = await asyncio.open_connection(address.hostname, address.port)
        head = f"POST /v1/completions HTTP/1.1\r\nHost: a\r\nContent-Length: {len(body)}\r\n\r\n"
        writer.write(head.encode() + body)
        await until(1)
        await until(0)
        writer.close()

    run(test, count=1)


def test_long_requests_are_not_tokenised(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(prompts, "PROMPT_BYTES_MAX", 1000)
    said: list[str] = []

    async def test(client: ClientSession, url: str, engines: list[FakeEngine], _: Proxy) -> None:
        for words, status in ((100, 200), (1000, 200), (3000, 413)):
            answer = await ask(client, url, "word " * words)
            assert answer[0] == status
        assert "larger than" in json.loads(answer[1])["error"]["message"]
        assert engines[0].asked == 3

    run(test, said, count=1, body_max=10_000)
    assert "100 tokens" in said[0]
    # The estimate is one token per four bytes, over the first 1,000 bytes.
    assert "250 tokens" in said[-1]


@pytest.mark.parametrize(
    "body",
    [
        *(b"{", b"[]", b"[" * 100_000, b'{"prompt": [-1]}', b'{"prompt": [1, "a"]}'),
        *(b'{"prompt": [1e99]}', b'{"prompt": [99999999999]}', b'{"prompt": [null]}'),
    ],
)
def test_what_is_no_request_is_refused(body: bytes) -> None:
    async def test(client: ClientSession, url: str, _: list[FakeEngine], __: Proxy) -> None:
        async with client.post(f"{url}/v1/completions", data=body) as answer:
            assert answer.status == 400
        assert (await ask(client, url, PROMPT))[0] == 200

    run(test)


def test_who_would_wait_too_long_is_refused_with_a_hint() -> None:
    async def test(client: ClientSession, url: str, engines: list[FakeEngine], _: Proxy) -> None:
        for engine in engines:
            engine.gate.clear()
        body = {"model": "m", "prompt": [7] * 30_000}  # This prefill is estimated at 4 s.
        first = [
            asyncio.create_task(ask(client, url, [number] * 30_000, stream=True))
            for number in range(2)
        ]
        while sum(engine.served for engine in engines) < 2:
            await asyncio.sleep(0.01)
        async with client.post(f"{url}/v1/completions", json=body) as answer:
            assert answer.status == 429
            assert int(answer.headers["Retry-After"]) >= 1
            assert "overloaded" in json.loads(await answer.text())["error"]["message"]
        for engine in engines:
            engine.gate.set()
        assert [status for status, _ in await asyncio.gather(*first)] == [200, 200]
        assert (await ask(client, url, [7] * 100))[0] == 200
        async with client.post(f"{url}/v1/completions", data=b"{") as answer:
            assert answer.status == 400

    run(test, admission="early", cost=COST, objectives=Objectives(ttft_s=5.0))


@pytest.mark.parametrize(
    ("objectives", "reason"),
    [
        (Objectives(ttft_s=5.0), "first token is expected after 18."),
        (Objectives(tbt_s=0.001), "between tokens is expected to be 0.027 s"),
    ],
)
def test_what_no_engine_can_meet_is_refused_for_good(objectives: Objectives, reason: str) -> None:
    async def test(client: ClientSession, url: str, _: list[FakeEngine], __: Proxy) -> None:
        body = {"model": "m", "prompt": [7] * 100_000}
        async with client.post(f"{url}/v1/completions", json=body) as answer:
            assert answer.status == 400
            assert answer.headers["x-should-retry"] == "false"
            assert "Retry-After" not in answer.headers
            assert reason in (await answer.json())["error"]["message"]

    log = run(test, admission="early", cost=COST, objectives=objectives)
    assert log.count("each request will be refused") == (objectives.tbt_s < 0.01)


def test_plain_http_where_tls_is_expected_is_named() -> None:
    async def probe() -> None:
        runner, url = await start(FakeEngine("a").app)
        async with ClientSession() as session:
            with pytest.raises(endpoint.EngineFailed, match="for plain HTTP write http://"):
                await endpoint.Endpoint(url.replace("http", "https"), session).probe(1, list)
        await runner.cleanup()

    asyncio.run(probe())


def test_a_decision_names_its_request_and_what_each_engine_would_do() -> None:
    said: list[str] = []

    async def test(client: ClientSession, url: str, engines: list[FakeEngine], _: Proxy) -> None:
        assert (await ask(client, url, PROMPT))[0] == 200
        engines[0].broken = "cuts"
        assert (await ask(client, url, PROMPT))[0] == 200

    run(test, said)
    assert [line.partition(":")[0] for line in said] == ["#1", "#2", "#2", "#2"]
    assert re.search(r"640 tokens, 640 cached -> http://127.0.0.2:\d+, first token ex", said[1])
    assert re.search(r"taken; http://127.0.0.3:\d+: 0 cached, 0\.\d\d s$", said[1])


def test_salts_and_models_are_kept_apart() -> None:
    said: list[str] = []

    async def test(client: ClientSession, url: str, _: list[FakeEngine], __: Proxy) -> None:
        for more in ({}, {"cache_salt": "a"}, {"cache_salt": "b" * 5000}, {"model": "my-lora"}):
            for cached in (0, 640):
                assert (await ask(client, url, PROMPT, **more))[0] == 200
                assert f"640 tokens, {cached} cached" in said[-1], more

    run(test, said)
