"""Tests engine health states on virtual time, and which failures the proxy blames on an engine."""

from __future__ import annotations

import asyncio
import errno
import time
from pathlib import Path
from typing import Any

import pytest
from aiohttp import ClientSession, TCPConnector
from fake_engine import PROMPT, FakeEngine, ask, figures_of, probed, run, soon, start

from kvstore.conductor import endpoint, fleet, health
from kvstore.conductor.health import BUSY_S, DOWN_S, STRIKES_MAX, TRIAL_S, Event, Health, State
from kvstore.conductor.serve import Proxy

TRANSCRIPTS = {  # Each step is (time, event or None, expected state).
    "busy": [(0, Event.NO_ROOM, State.BUSY), (BUSY_S, None, State.HEALTHY)],
    "late": [(0, Event.NO_ANSWER, State.SUSPECT), (0, Event.PROBE_PASSED, State.HEALTHY)],
    "down": [
        (0, Event.FAILED, State.DOWN),
        (5, Event.FAILED, State.DOWN),
        (6, Event.NO_ROOM, State.DOWN),
        (6, Event.AWAKE, State.DOWN),
        (DOWN_S, Event.PROBE_PASSED, State.DOWN),
        (5 + DOWN_S, None, State.DOWN),
        (5 + DOWN_S, Event.PROBE_PASSED, State.HEALTHY),
    ],
    "asleep": [
        (0, Event.SLEEPS, State.ASLEEP),
        (99, Event.PROBE_PASSED, State.ASLEEP),
        (99, Event.NO_TOKENS, State.ASLEEP),
        (99, Event.AWAKE, State.HEALTHY),
    ],
    "stalled": [
        (0, Event.NO_TOKENS, State.STALLED),
        (TRIAL_S - 1, Event.PROBE_PASSED, State.STALLED),
        (TRIAL_S, Event.NO_TOKENS, State.ON_TRIAL),
        (TRIAL_S, Event.SENT, State.STALLED),
        (2 * TRIAL_S - 1, None, State.STALLED),
        (2 * TRIAL_S - 1, Event.FIRST_TOKEN, State.HEALTHY),
    ],
}


@pytest.fixture(autouse=True)
def _probes_come_only_when_asked_for(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("WATCH_S", "GREET_S", "TOKENIZE_S"):
        monkeypatch.setattr(fleet, name, 3600.0)
    for name in ("PAGE_S", "SILENCE_S"):
        monkeypatch.setattr(endpoint, name, 3600.0)


async def engine_of(client: ClientSession, url: str, prompt: list[int]) -> str:
    status, text = await ask(client, url, prompt)
    assert status == 200, text
    return text[6]


@pytest.mark.parametrize("name", TRANSCRIPTS)
def test_events_and_time_lead_from_state_to_state(name: str) -> None:
    one = Health()
    for now, event, state in TRANSCRIPTS[name]:
        if event is not None:
            one.observe(event, now)
        assert one.state(now) is state, (now, event)


def test_only_strikes_in_a_row_are_a_failure() -> None:
    one, found = Health(), []
    for number in range(2 * STRIKES_MAX):
        one.count_error()
        if number == STRIKES_MAX - 1:
            one.count_answer()
        found.append(one.count_strike())
    assert found == [False] * (2 * STRIKES_MAX - 1) + [True]


@pytest.mark.parametrize("says", ["metrics", "is_sleeping", "is_paused"])
def test_a_sleeping_engine_is_passed_over_and_keeps_its_chats(says: str) -> None:
    async def test(client: ClientSession, url: str, engines: list[FakeEngine], p: Proxy) -> None:
        await ask(client, url, [1])
        assert await engine_of(client, url, PROMPT) == "b"
        engines[1].gate.clear()
        await probed(p, 1)
        assert [await engine_of(client, url, [n] * 100) for n in range(4)] == ["a"] * 4
        # Returning this engine's error is better than waiting forever for the sleeping engine.
        engines[0].broken = "refuses"
        assert (await ask(client, url, [9]))[0] == 500
        assert (figures_of(p)["up@1"], engines[1].asked) == (0, 1)
        engines[0].broken = ""
        engines[1].gate.set()
        await probed(p, 1)
        assert [await engine_of(client, url, PROMPT) for _ in range(2)] == ["b"] * 2

    log = run(test, prepare=lambda engines: setattr(engines[1], "shows_sleep", says))
    assert log.count("engine sleeps") == log.count("engine is back") == 1


@pytest.mark.parametrize("all_sleep", [False, True])
def test_a_request_at_an_engine_that_fell_asleep_moves_unless_all_sleep(all_sleep: bool) -> None:
    def prepare(engines: list[FakeEngine]) -> None:
        for engine in engines:
            engine.shows_sleep = "metrics"

    async def test(client: ClientSession, url: str, engines: list[FakeEngine], p: Proxy) -> None:
        if all_sleep:
            engines[1].gate.clear()
            await probed(p, 1)
        engines[0].gate.clear()
        asked = asyncio.create_task(engine_of(client, url, PROMPT))
        await soon(lambda: engines[0].served)
        await probed(p, 0)
        if all_sleep:
            engines[0].gate.set()
        assert await asyncio.wait_for(asked, 30) == ("a" if all_sleep else "b")
        assert engines[0].asked == 1

    run(test, prepare=prepare)


@pytest.mark.parametrize(
    ("path", "body"),
    [
        ("/v1/completions", {"model": "my-lora", "prompt": PROMPT}),
        ("/v1/embeddings", {"model": "my-lora", "input": "text"}),
        ("/v1/responses", {"model": "m", "input": "text", "previous_response_id": "resp_a"}),
    ],
    ids=["adapter", "embedding", "response"],
)
def test_a_request_that_only_a_sleeping_engine_can_serve_is_sent_once(path: str, body: Any) -> None:
    def prepare(engines: list[FakeEngine]) -> None:
        engines[0].shows_sleep, engines[0].holds_responses = "metrics", False
        engines[0].models["my-lora"] = "m"

    async def test(client: ClientSession, url: str, engines: list[FakeEngine], p: Proxy) -> None:
        p._remember("resp_a", p.fleet.engines[0])
        engines[0].gate.clear()
        asked = asyncio.ensure_future(client.post(url + path, json=body))
        await soon(lambda: engines[0].served)
        for _ in range(2):
            await probed(p, 0)
        assert p.fleet.state(p.fleet.engines[0]) is State.ASLEEP
        engines[0].gate.set()
        async with await asked as answer:
            assert "data: a" in await answer.text()
        assert [engine.served for engine in engines] == [1, 0]

    run(test, prepare=prepare)


def test_a_request_at_a_sleeping_engine_moves_when_another_gets_its_adapter() -> None:
    def prepare(engines: list[FakeEngine]) -> None:
        engines[0].shows_sleep, engines[0].models["my-lora"] = "metrics", "m"

    async def test(client: ClientSession, url: str, engines: list[FakeEngine], p: Proxy) -> None:
        engines[0].gate.clear()
        asked = asyncio.create_task(ask(client, url, PROMPT, model="my-lora"))
        await soon(lambda: engines[0].served)
        engines[1].models["my-lora"] = "m"
        await probed(p, 1)
        await probed(p, 0)
        assert "data: b" in (await asyncio.wait_for(asked, 30))[1]

    run(test, prepare=prepare)


@pytest.mark.parametrize("model", ["m", "only-a"])
def test_other_routes_leave_a_stalled_engines_trial_to_a_prompt(model: str) -> None:
    """Routes such as embeddings produce no first token, so they cannot show that an engine
    recovered.

    They go to a stalled engine only if no other engine has their model.
    """
    now = [0.0]

    async def test(client: ClientSession, url: str, _: list[FakeEngine], p: Proxy) -> None:
        stalled = p.fleet.engines[0]
        p.fleet.observe(stalled, Event.NO_TOKENS)
        for now[0] in (TRIAL_S / 2, TRIAL_S, TRIAL_S + 1):
            async with client.post(f"{url}/v1/embeddings", json={"model": model}) as answer:
                assert (await answer.text())[6] == ("b" if model == "m" else "a")
        assert p.fleet.state(stalled) is State.ON_TRIAL
        assert (await ask(client, url, PROMPT, model="only-a"))[0] == 200
        assert p.fleet.state(stalled) is State.HEALTHY

    run(test, prepare=lambda each: each[0].models.update({"only-a": None}), clock=lambda: now[0])


def test_a_page_that_an_engine_lacks_is_not_asked_for_again() -> None:
    async def test(_: ClientSession, __: str, engines: list[FakeEngine], p: Proxy) -> None:
        await probed(p, 0)
        engines[0].paths.clear()
        await probed(p, 0)
        assert set(engines[0].paths) == {"/health", "/metrics", "/v1/models"}

    run(test, count=1)


@pytest.mark.parametrize("busy", ["429", "503", "529", "regrets 429", "regrets 503"])
def test_busy_engines_are_passed_over_without_blame(
    monkeypatch: pytest.MonkeyPatch, busy: str
) -> None:
    monkeypatch.setattr(health, "BUSY_S", 3600.0)

    async def test(client: ClientSession, url: str, engines: list[FakeEngine], p: Proxy) -> None:
        engines[0].broken = engines[1].broken = busy
        assert [await engine_of(client, url, [n] * 100) for n in range(5)] == ["c"] * 5
        assert [engine.asked for engine in engines] == [1, 1, 5]
        engines[2].broken = busy
        assert (await ask(client, url, PROMPT))[0] == int(busy[-3:])
        engines[0].broken = ""  # An engine marked busy is still tried before a request is rejected.
        assert await engine_of(client, url, PROMPT) == "a"
        assert [figures_of(p)[f"up@{i}"] for i in range(3)] == [1, 1, 1]

    assert not run(test, count=3)


@pytest.mark.parametrize("effect", ["refuses", "regrets", "cuts"])
def test_requests_that_fail_everywhere_blame_no_engine(effect: str) -> None:
    async def test(client: ClientSession, url: str, _: list[FakeEngine], p: Proxy) -> None:
        chats = [[number] * 320 for number in range(6)]
        homes = [await engine_of(client, url, chat) for chat in chats]
        for number in range(12):
            assert (await ask(client, url, [99, number], causes=effect))[0] in (500, 502)
        await soon(lambda: {p.fleet.state(each) for each in p.fleet.engines} == {State.HEALTHY})
        assert [await engine_of(client, url, chat) for chat in chats[::-1]] == homes[::-1]

    assert "engine is away" not in run(test, count=3)


def test_a_conductor_without_descriptors_blames_no_engine(monkeypatch: pytest.MonkeyPatch) -> None:
    connect, refusals = TCPConnector.connect, []

    async def short(self: TCPConnector, request: Any, *more: Any, **named: Any) -> Any:
        if "Via" in request.headers:  # Only the conductor's requests have a Via header.
            refusals.append(request.url.path)
            raise OSError(errno.EMFILE, "Too many open files")
        return await connect(self, request, *more, **named)

    async def test(client: ClientSession, url: str, _: list[FakeEngine], p: Proxy) -> None:
        await probed(p, 0)
        with monkeypatch.context() as patched:
            patched.setattr(TCPConnector, "connect", short)
            status, text = await ask(client, url, PROMPT)
            assert (status, "conductor is overloaded: Too many open files" in text) == (503, True)
            p.fleet.engines[0].suspected.set()
            await soon(lambda: "/health" in refusals)
        await probed(p, 0)
        assert p.fleet.state(p.fleet.engines[0]) is State.HEALTHY
        assert figures_of(p)["failed_total@0"] == 0

    assert not run(test, count=1)


def test_a_conductor_that_stands_still_takes_no_engine_for_late() -> None:
    async def scene() -> bool:
        async def answer() -> None:
            time.sleep(0.3)  # Block the event loop, as parsing a large body would.
            for _ in range(8):  # Reading a response takes several event loop iterations.
                await asyncio.sleep(0)

        return await endpoint.finishes_within(asyncio.ensure_future(answer()), 0.2)

    assert asyncio.run(scene())


@pytest.mark.parametrize(
    ("forget_s", "later", "cached"),
    [
        (3600, "vllm:generation_tokens_total 9", 640),
        (3600, "vllm:generation_tokens_total 0", 0),
        (3600, "vllm:generation_tokens_total 9\nprocess_start_time_seconds 2000", 0),
        (0, "vllm:generation_tokens_total 9", 0),
    ],
    ids=["short", "counts again", "started again", "long"],
)
def test_only_a_restart_or_a_long_absence_erases_what_an_engine_has_cached(
    monkeypatch: pytest.MonkeyPatch, forget_s: int, later: str, cached: int
) -> None:
    monkeypatch.setattr(health, "DOWN_S", 0.0)
    monkeypatch.setattr(fleet, "FORGET_S", forget_s)
    said: list[str] = []

    async def test(client: ClientSession, url: str, engines: list[FakeEngine], p: Proxy) -> None:
        engines[0].metrics = "vllm:generation_tokens_total 5\nprocess_start_time_seconds 1000"
        await probed(p, 0)
        await ask(client, url, PROMPT)
        engines[0].broken = "unwell"
        p.fleet.engines[0].suspected.set()
        await soon(lambda: not figures_of(p)["up@0"])
        engines[0].broken, engines[0].metrics = "", later
        await probed(p, 0)
        await ask(client, url, PROMPT)

    run(test, said, count=1)
    assert f"640 tokens, {cached} cached" in said[-1]


def test_an_engine_that_is_briefly_off_the_list_keeps_what_it_has_cached(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(fleet, "WATCH_S", 0.02)
    (file := tmp_path / "engines.txt").touch()
    said: list[str] = []

    async def test(client: ClientSession, url: str, _: list[FakeEngine], p: Proxy) -> None:
        runner, address = await start(FakeEngine("x").app)
        for _turn in range(2):
            file.write_text(address)
            await soon(lambda: p.fleet.engines)
            await ask(client, url, PROMPT)
            file.write_text("")
            await soon(lambda: not p.fleet._watched)
        await runner.cleanup()

    run(test, said, count=0, engines_file=file)
    assert "640 tokens, 640 cached" in said[-1]
