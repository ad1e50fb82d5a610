"""Tests that the proxy looks like one engine: models, state, headers, and changes of engines."""

from __future__ import annotations

import asyncio
import io
import json
import socket
from dataclasses import asdict
from pathlib import Path
from typing import Any

import pytest
from aiohttp import ClientResponse, ClientSession, FormData
from fake_engine import PROMPT, FakeEngine, ask, figures_of, run, soon, start

from kvstore import InvalidArgument
from kvstore.conductor import endpoint, fleet
from kvstore.conductor.cost import preset
from kvstore.conductor.discovery import Discovery
from kvstore.conductor.health import Event
from kvstore.conductor.options import ServeOptions
from kvstore.conductor.scrape import EngineMetrics, read_metrics
from kvstore.conductor.serve import Proxy
from kvstore.daemon.log import Log

WORDS = "some words of a long document " * 100


async def whole(send: Any, url: str, **more: Any) -> ClientResponse:
    async with send(url, **more) as answer:
        await answer.read()
        return answer


async def listed(client: ClientSession, url: str, **headers: str) -> list[str]:
    async with client.get(f"{url}/v1/models", headers=headers) as answer:
        return sorted(card["id"] for card in (await answer.json())["data"])


@pytest.mark.parametrize("key", ["", "secret"])
def test_each_model_goes_to_the_engines_that_have_it(key: str) -> None:
    def prepare(engines: list[FakeEngine]) -> None:
        engines[1].models, engines[2].models = {"m": None, "tuned": "m"}, {"other": None}
        for engine in engines:
            engine.key = key

    async def test(client: ClientSession, url: str, engines: list[FakeEngine], _: Proxy) -> None:
        headers = {"Authorization": f"Bearer {key}"}
        for path in ("completions", "embeddings"):
            for model, able in (("tuned", "b"), ("other", "c"), ("m", "ab")):
                answers = set()
                for number in range(4):
                    body = {"model": model, "prompt": "x" * (number + 1) + f" {WORDS}"}
                    answer = await whole(
                        client.post, f"{url}/v1/{path}", json=body, headers=headers
                    )
                    answers.add((await answer.text())[6])
                assert answers == set(able), (path, model)
        assert sum(len(engine.tokenized) for engine in engines) == 12
        assert await listed(client, url, **headers) == ["m", "other", "tuned"]
        assert (await whole(client.get, f"{url}/v1/models")).status == (401 if key else 200)

    run(test, count=3, prepare=prepare)


def test_an_adapter_is_loaded_on_all_engines_or_the_answer_says_so() -> None:
    async def test(client: ClientSession, url: str, engines: list[FakeEngine], p: Proxy) -> None:
        answer = await whole(client.post, f"{url}/v1/load_lora_adapter", json={"lora_name": "x"})
        assert (answer.status, await answer.text()) == (200, "loaded")
        assert all("x" in engine.models for engine in engines)
        engines[0].broken = "full"
        answer = await whole(client.post, f"{url}/v1/load_lora_adapter", json={"lora_name": "y"})
        assert answer.status == 400
        said = (await answer.json())["error"]["message"]
        assert said == f"1 of 2 engines failed, such as {p.fleet.engines[0].url}: no room"
        for number in range(4):
            assert "data: b" in (await ask(client, url, [number], model="y"))[1]

    run(test)


@pytest.mark.parametrize("forgotten", [False, True])
def test_a_response_is_continued_where_it_is_held(forgotten: bool) -> None:
    async def test(client: ClientSession, url: str, _: list[FakeEngine], proxy: Proxy) -> None:
        async def respond(**body: Any) -> str:
            answer = await whole(client.post, f"{url}/v1/responses", json={"model": "m", **body})
            assert answer.status == 200
            return str((await answer.json())["id"])

        names = [await respond(input=f"{'x' * n} {WORDS}") for n in range(1, 4)]
        assert {name[5] for name in names} == set("abc")
        if forgotten:  # Simulate a restart of the conductor.
            proxy._responses.clear()
        for name in names * 2:
            assert (await respond(input="and?", previous_response_id=name))[5] == name[5]
            assert (await whole(client.get, f"{url}/v1/responses/{name}")).status == 200
        assert (await whole(client.get, f"{url}/v1/responses/resp_none")).status == 404

    run(test, count=3)


@pytest.mark.parametrize(("path", "field"), [("responses", "input"), ("messages", "messages")])
def test_other_dialects_are_routed_by_cache(path: str, field: str) -> None:
    said: list[str] = []

    async def test(client: ClientSession, url: str, _: list[FakeEngine], __: Proxy) -> None:
        turns = [{"role": "user", "content": [{"type": "text", "text": WORDS}]}]
        for _turn in range(3):
            assert (await whole(client.post, f"{url}/v1/{path}", json={field: turns})).status == 200
            turns.append({"role": "user", "content": "and so on"})

    run(test, said)
    assert all("592 cached -> http://127.0.0.2" in line for line in said[1:])


def test_what_enters_the_template_is_tokenised_too() -> None:
    async def test(client: ClientSession, url: str, engines: list[FakeEngine], _: Proxy) -> None:
        body = {"messages": [{"content": "a"}], "reasoning_effort": "low", "documents": [{"a": 1}]}
        await whole(client.post, f"{url}/v1/chat/completions", json=body)
        assert engines[0].tokenized[0]["chat_template_kwargs"] == {
            "documents": [{"a": 1}],
            "reasoning_effort": "low",
            "enable_thinking": True,
        }

    run(test, count=1)


def test_headers_pass_both_ways_but_those_of_one_connection() -> None:
    async def test(client: ClientSession, url: str, engines: list[FakeEngine], _: Proxy) -> None:
        headers = [("X-Tag", "1"), ("X-Tag", "2"), ("X-Forwarded-For", "10.1.1.1")]
        headers += [("Connection", "x-private"), ("X-Private", "1"), ("User-Agent", "mine")]
        headers += [("Via", "1.1 before")]
        answer = await whole(
            client.post, f"{url}/v1/completions?a=b", json={"prompt": [1]}, headers=headers
        )
        assert answer.headers.getall("Set-Cookie") == ["a=1", "b=2"]
        assert answer.headers["X-Ratelimit-Remaining"] == "7"
        assert "X-Kvstore-Decode" not in answer.headers
        ((request, _body),) = engines[0].seen
        assert request.query_string == "a=b"
        assert request.headers.getall("X-Tag") == ["1", "2"]
        assert request.headers["User-Agent"] == "mine"
        assert request.headers["X-Forwarded-For"] == "10.1.1.1, 127.0.0.1"
        assert request.headers["X-Forwarded-Host"] == url.removeprefix("http://")
        assert "X-Private" not in request.headers
        theirs, ours = request.headers.getall("Via")
        assert (theirs, ours[:12]) == ("1.1 before", "1.1 kvstore-")

    run(test, count=1)


def test_the_load_of_other_clients_counts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(fleet, "GREET_S", 30.0)

    def prepare(engines: list[FakeEngine]) -> None:
        engines[0].metrics = 'vllm:num_requests_waiting{engine="0"} 9.0\n'

    async def test(client: ClientSession, url: str, _: list[FakeEngine], __: Proxy) -> None:
        for number in range(4):
            assert "data: b" in (await ask(client, url, [number] * 100))[1]

    run(test, prepare=prepare)


@pytest.mark.parametrize(
    "page",
    [
        *(b"", b"\xff", b"vllm:num_requests_running{ 1", b"vllm:num_requests_running NaN"),
        *(b"vllm:num_requests_running +Inf", b'vllm:kvstore_info{namespace="xyz"} 1'),
        *(b'vllm:kvstore_info{groups="0:0:1"} 1', b'vllm:kvstore_info{namespace="00"} 0'),
    ],
)
def test_metrics_that_make_no_sense_tell_nothing(page: bytes) -> None:
    assert read_metrics(page) == EngineMetrics()


def test_engines_of_a_file_come_and_go_and_no_answer_is_cut(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(fleet, "WATCH_S", 0.02)
    file = tmp_path / "engines.txt"

    def write(text: str) -> None:
        file.with_suffix(".new").write_text(text)
        file.with_suffix(".new").rename(file)

    async def test(client: ClientSession, url: str, _: list[FakeEngine], proxy: Proxy) -> None:
        assert (await ask(client, url, PROMPT))[0] == 502
        engines = [FakeEngine(name) for name in "xy"]
        (first, x), (second, y) = [await start(engine.app) for engine in engines]
        write(f"\ufeff# the first\r\n{x}\r\n")
        await soon(lambda: proxy.fleet.engines)
        engines[0].gate.clear()
        running = asyncio.create_task(ask(client, url, PROMPT, stream=True))
        await soon(lambda: engines[0].served)
        write(f"decode {y}\n")
        await soon(lambda: proxy.fleet.engines[0].url == y)
        write(f"{y}\n")
        await soon(lambda: proxy.fleet.engines[0].role == "engine")
        write("what is this line\n")
        await soon(lambda: proxy.fleet._discovery._last_errors["file"])
        assert "data: y" in (await ask(client, url, PROMPT))[1]
        engines[0].gate.set()
        assert await running == (200, "data: x\n\n" * 3)
        assert figures_of(proxy)["done_total@0"] == 1
        await first.cleanup()
        await second.cleanup()

    write("")
    log = run(test, count=0, engines_file=file)
    assert [log.count(f"engine {what}") for what in ("added", "removed", "has")] == [2, 1, 1]
    assert log.count("line 1: use URL, prefill URL or decode URL") == 1
    with pytest.raises(InvalidArgument, match="line 1"):
        run(test, count=0, engines_file=file)


@pytest.mark.parametrize("trouble", [socket.gaierror, OSError])
def test_each_address_of_a_name_is_an_engine(
    monkeypatch: pytest.MonkeyPatch, trouble: type[OSError]
) -> None:
    addresses = ["127.0.0.2", "127.0.0.3"]

    def resolve(*_: Any) -> list[Any]:
        if not addresses:
            raise trouble(socket.EAI_AGAIN, "try again")
        return [(socket.AF_INET, socket.SOCK_STREAM, 0, "", (each, 0)) for each in addresses]

    monkeypatch.setattr(socket, "getaddrinfo", resolve)
    log = io.StringIO()
    options = ServeOptions(prefill=("dns+http://pods:8000",), decode=("http://one:1",))
    discovery = Discovery(options, Log(log, "text"))
    wanted = {f"http://{each}:8000": "prefill" for each in addresses} | {"http://one:1": "decode"}
    assert asyncio.run(discovery.engines()) == wanted
    del wanted[f"http://{addresses.pop()}:8000"]
    assert asyncio.run(discovery.engines()) == wanted
    addresses.clear()
    assert [asyncio.run(discovery.engines()) for _ in range(2)] == [wanted] * 2
    assert log.getvalue().count("pods: try again") == 1


@pytest.mark.parametrize("role", ["prefill", "decode"])
def test_one_pool_alone_is_refused(role: str) -> None:
    with pytest.raises(InvalidArgument, match=f"--{role} needs"):
        ServeOptions(**{role: ("http://a:1",)})


GREETING = (
    b'event: response.created\ndata: {"response":{"id":"resp_1","background":false}}\n\n'
    b"event: response.in_progress\ndata: {}\n\n"
)
TOKEN = b'event: response.output_text.delta\ndata: {"delta":"a"}\n\n'
REGRET = b'event: error\ndata: {"type":"error","error":{"type":"internal_error"}}\n\n'


@pytest.mark.parametrize(
    ("path", "says", "broken"),
    [
        ("responses", GREETING, "dies"),
        ("responses", GREETING + REGRET, ""),
        ("messages", REGRET, ""),
    ],
    ids=["greets and dies", "greets and regrets", "regrets"],
)
def test_no_stream_is_lost_before_its_first_token(path: str, says: bytes, broken: str) -> None:
    async def test(client: ClientSession, url: str, engines: list[FakeEngine], _: Proxy) -> None:
        engines[0].says, engines[0].broken, engines[1].says = says, broken, GREETING + TOKEN
        async with client.post(f"{url}/v1/{path}", json={"stream": True}) as answer:
            assert await answer.read() == GREETING + TOKEN
        assert [engine.served for engine in engines] == [1, 1]

    run(test)


def test_a_background_response_gives_its_id_at_once() -> None:
    async def test(client: ClientSession, url: str, engines: list[FakeEngine], _: Proxy) -> None:
        engines[0].says = GREETING.replace(b"false", b"true")
        engines[0].gate.clear()
        asked = client.post(f"{url}/v1/responses", json={"stream": True, "background": True})
        async with await asyncio.wait_for(asked, 30) as answer:
            assert b"resp_1" in await answer.content.readuntil(b"\n\n")

    run(test, count=1)


def test_joined_answers_have_the_engines_headers_and_the_models_of_slow_ones() -> None:
    def prepare(engines: list[FakeEngine]) -> None:
        engines[1].models = {"other": None}

    async def test(client: ClientSession, url: str, engines: list[FakeEngine], p: Proxy) -> None:
        page = {"headers": {"Origin": "http://page"}}
        answers = [await whole(client.get, f"{url}/v1/models", **page)]
        for engines[0].broken in ("", "full"):
            loading = f"{url}/v1/load_lora_adapter"
            answers.append(await whole(client.post, loading, json={"lora_name": "x"}, **page))
        allowed = [each.headers.get("Access-Control-Allow-Origin") for each in answers]
        assert allowed == ["http://page"] * 3
        p.fleet.observe(p.fleet.engines[1], Event.NO_ANSWER)
        assert await listed(client, url) == ["m", "other", "x"]

    run(test, prepare=prepare)


def test_a_form_goes_to_the_engine_that_has_its_model() -> None:
    def prepare(engines: list[FakeEngine]) -> None:
        engines[1].models = {"whisper": None}

    async def test(client: ClientSession, url: str, _: list[FakeEngine], __: Proxy) -> None:
        for _turn in range(2):
            form = FormData({"file": io.BytesIO(b"\xff" * 100), "model": "whisper"})
            answer = await whole(client.post, f"{url}/v1/audio/transcriptions", data=form)
            assert await answer.text() == "b"

    run(test, prepare=prepare)


def test_a_prompt_that_was_not_computed_is_not_remembered() -> None:
    said: list[str] = []

    async def test(client: ClientSession, url: str, engines: list[FakeEngine], _: Proxy) -> None:
        await ask(client, url, PROMPT[:320])
        engines[0].broken = "404"
        await ask(client, url, PROMPT)
        await ask(client, url, PROMPT)

    run(test, said, count=1)
    assert "640 tokens, 320 cached" in said[-1]


@pytest.mark.parametrize("path", ["completions", "embeddings"])
def test_a_request_fails_over_to_an_engine_that_came_after_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, path: str
) -> None:
    monkeypatch.setattr(fleet, "WATCH_S", 0.02)
    monkeypatch.setattr(endpoint, "SILENCE_S", 3600.0)
    (file := tmp_path / "engines.txt").touch()

    async def test(client: ClientSession, url: str, engines: list[FakeEngine], p: Proxy) -> None:
        engines[0].gate.clear()
        asked = asyncio.create_task(whole(client.post, f"{url}/v1/{path}", json={"prompt": [1]}))
        await soon(lambda: engines[0].served)
        runner, address = await start(FakeEngine("x").app)
        file.write_text(address)
        await soon(lambda: len(p.fleet.engines) == 2)
        engines[0].seen[0][0].transport.close()
        assert await (await asked).text() == "data: x\n\n" * 3
        await runner.cleanup()

    run(test, count=1, engines_file=file)


def test_a_conductor_that_is_its_own_engine_says_so(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(fleet, "WATCH_S", 0.02)
    (file := tmp_path / "engines.txt").touch()

    async def test(client: ClientSession, url: str, _: list[FakeEngine], p: Proxy) -> None:
        file.write_text(url)
        await soon(lambda: p.fleet.engines and not figures_of(p)["up@0"])
        assert (await ask(client, url, PROMPT))[0] == 508
        assert figures_of(p)["requests_total"] == 1

    assert "leads back to this conductor" in run(test, count=0, engines_file=file)


@pytest.mark.parametrize("more", [{"token_file": Path("token")}, {"local_tokens": 5}])
def test_a_flag_without_an_effect_is_refused(more: dict[str, Any]) -> None:
    with pytest.raises(InvalidArgument, match="has an effect only with"):
        ServeOptions(engines=("http://a:1",), **more)


def test_a_cost_models_file_may_have_any_name(tmp_path: Path) -> None:
    (tmp_path / "mine").write_text(json.dumps(asdict(preset("a800-llama-70b"))))
    assert preset(str(tmp_path / "mine")) == preset("a800-llama-70b")
