"""Tests which engines each HTTP route reaches, and the `usage` field of disaggregated requests."""

from __future__ import annotations

import json
from typing import Any

import pytest
from aiohttp import ClientSession
from fake_engine import PROMPT, FakeEngine, ask, figures_of, run

from kvstore.conductor import endpoint, fleet
from kvstore.conductor.serve import Proxy
from kvstore.conductor.usage import UsageRewriter


def test_a_call_that_changes_state_reaches_every_engine() -> None:
    calls = [
        ("POST", "/reset_prefix_cache"),
        ("GET", "/flush_cache"),
        ("POST", "/update_weights"),
        ("POST", "/abort_request"),
        ("DELETE", "/adapters/mine"),
    ]

    async def test(client: ClientSession, url: str, engines: list[FakeEngine], _: Proxy) -> None:
        for method, path in calls:
            async with client.request(method, f"{url}{path}?level=2") as answer:
                assert (answer.status, await answer.json()) == (200, {"success": True})
            assert [engine.paths.count(path) for engine in engines] == [1, 1, 1]

    run(test, roles="pdd")


@pytest.mark.parametrize(("broken", "status"), [("declines", 200), ("404", 404), ("cuts", 502)])
def test_a_call_names_the_engines_that_it_missed(broken: str, status: int) -> None:
    async def test(client: ClientSession, url: str, engines: list[FakeEngine], p: Proxy) -> None:
        engines[1].broken = broken
        async with client.post(f"{url}/reset_prefix_cache") as answer:
            said = await answer.json()
        assert (answer.status, said["success"]) == (status, False)
        assert [each["engine"] for each in said["missed"]] == [p.fleet.engines[1].url]

    run(test, count=3)


def test_the_conductor_knows_what_its_own_calls_have_done(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(endpoint, "PAGE_S", 3600.0)
    said: list[str] = []

    async def test(client: ClientSession, url: str, _: list[FakeEngine], p: Proxy) -> None:
        await ask(client, url, PROMPT)
        for path, up in (("/sleep", 0), ("/reset_prefix_cache", 0), ("/wake_up", 1)):
            async with client.post(url + path) as answer:
                assert (answer.status, figures_of(p)["up@0"]) == (200, up)
        await ask(client, url, PROMPT)

    monkeypatch.setattr(fleet, "WATCH_S", 3600.0)
    run(test, said, count=1, prepare=lambda e: setattr(e[0], "shows_sleep", "is_sleeping"))
    assert "640 tokens, 0 cached" in said[-1]


@pytest.mark.parametrize(
    ("path", "role"),
    [
        ("/inference/v1/generate", 1),
        ("/v1/chat/completions/batch", 1),
        ("/generate", 1),
        ("/a/route/of/next/year", 1),
        ("/v1/embeddings", 0),
        ("/rerank", 0),
    ],
)
def test_what_may_generate_goes_to_a_decode_engine_while_there_is_one(path: str, role: int) -> None:
    async def test(client: ClientSession, url: str, engines: list[FakeEngine], _: Proxy) -> None:
        for engines[role].broken, reached in (("", 0), ("", 0), ("refuses", 1)):
            async with client.post(url + path, json={"model": "m"}) as answer:
                assert answer.status == 200
            assert engines[1 - role].paths.count(path) == reached

    run(test, roles="pd")


def chat(cached: int, created: int, generated: int = 9, prompt: int = 100) -> dict[str, Any]:
    details = {"cached_tokens": cached, "created_cache_tokens": created}
    return {
        "prompt_tokens": prompt,
        "completion_tokens": generated,
        "prompt_tokens_details": details,
    }


def response(cached: int, written: int, generated: int = 9) -> dict[str, Any]:
    details = {"cached_tokens": cached, "cache_write_tokens": written}
    return {"input_tokens": 100, "output_tokens": generated, "input_tokens_details": details}


def message(cached: int, created: int, generated: int = 9) -> dict[str, Any]:
    shares = {"cache_read_input_tokens": cached, "cache_creation_input_tokens": created}
    return {"input_tokens": 100 - cached - created, "output_tokens": generated, **shares}


@pytest.mark.parametrize("step", [1, 7, 10_000])
@pytest.mark.parametrize("streamed", [False, True])
@pytest.mark.parametrize(("usage", "holder"), [(chat, ""), (response, "response"), (message, "")])
def test_usage_has_the_prefill_engines_counts_however_the_answer_is_cut(
    usage: Any, holder: str, streamed: bool, step: int
) -> None:
    def answer(counts: dict[str, Any]) -> bytes:
        whole = {"text": 'the "usage" of a cache', "usage": counts}
        if not streamed:
            return json.dumps(whole, separators=(",", ":")).encode()
        start = {"message": {"usage": {"input_tokens": 100}}, "text": "cache"}
        events = (start, {holder: whole} if holder else whole)
        lines = [json.dumps(each, separators=(",", ":")) for each in events] + ["[DONE]"]
        return "".join(f"event: e\ndata: {line}\r\n\r\n" for line in lines).encode()

    rewriter, text = UsageRewriter(usage(32, 64, 1), streamed=streamed), answer(usage(32, 0))
    sent = [rewriter.feed(text[at : at + step]) for at in range(0, len(text), step)]
    assert b"".join(sent) + (rest := rewriter.feed(b"")) == answer(usage(32, 64))
    # In a streamed response, the rewriter never holds back a complete line.
    assert bool(rest) != streamed


@pytest.mark.parametrize("stream", [False, True])
@pytest.mark.parametrize(
    ("prompt", "wanted"), [(100, chat(32, 64)), (150, chat(96, 0, prompt=150))], ids=["", "tools"]
)
def test_a_client_gets_that_usage_if_both_engines_count_one_prompt(
    stream: bool, prompt: int, wanted: dict[str, Any]
) -> None:
    async def test(client: ClientSession, url: str, engines: list[FakeEngine], _: Proxy) -> None:
        engines[0].announces = {"usage": chat(32, 64, 1)}
        engines[0].announces["usage"]["prompt_tokens_details"]["multimodal_tokens"] = None
        engines[1].usage = chat(96, 0, prompt=prompt)
        text = (await ask(client, url, PROMPT, stream=stream))[1]
        assert json.loads(text.rpartition("data: ")[2]) == {"usage": wanted}

    run(test, roles="pd")


def test_the_last_of_several_choices_is_counted_by_the_decode_engine() -> None:
    async def test(client: ClientSession, url: str, engines: list[FakeEngine], _: Proxy) -> None:
        params = {"do_remote_prefill": True, "remote_prefill_cached_tokens": 32}
        engines[0].announces = {"usage": chat(32, 64, 1), "kv_transfer_params": params}
        engines[1].usage = chat(96, 0)
        assert json.loads((await ask(client, url, PROMPT, n=2))[1]) == {"usage": chat(96, 0)}
        assert engines[1].seen[0][1]["kv_transfer_params"] == {"do_remote_prefill": True}

    run(test, roles="pd")
