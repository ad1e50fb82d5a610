"""Tests prompts with images, audio and files, and the limits on prompt size."""

from __future__ import annotations

import json
import re
from typing import Any

import pytest
from aiohttp import ClientSession
from fake_engine import PROMPT, FakeEngine, ask, chat_body, run

from kvstore import InvalidArgument
from kvstore.conductor import media, prompts
from kvstore.conductor.admission import Objectives
from kvstore.conductor.bodies import to_tokenize
from kvstore.conductor.cost import A800_LLAMA_70B_SERVED as COST
from kvstore.conductor.options import ServeOptions
from kvstore.conductor.serve import Proxy

DATA = "QUJD" * 100_000
SOURCE = {"type": "base64", "media_type": "image/png", "data": DATA}
CHAT = "/v1/chat/completions"
ADMISSION = {"admission": "early", "cost": COST, "objectives": Objectives(ttft_s=5.0)}


def user(*parts: Any) -> dict[str, Any]:
    return {"role": "user", "content": list(parts)}


def picture(url: str) -> dict[str, Any]:
    return {"type": "image_url", "image_url": {"url": url}}


@pytest.fixture(autouse=True)
def _tokenising_is_never_late(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(prompts, "TOKENIZE_S", 3600.0)


@pytest.mark.parametrize(
    ("path", "turn", "kind"),
    [
        (CHAT, user(picture(f"data:image/png;base64,{DATA}")), "image"),
        (CHAT, user({"image_url": f"https://a.example/{DATA}"}), "image"),
        (CHAT, user({"type": "input_audio", "input_audio": {"data": DATA}}), "audio"),
        (CHAT, user({"type": "video_url", "video_url": {"url": DATA}}), "video"),
        (CHAT, user({"type": "file", "file": {"file_data": DATA}}), "file"),
        ("/v1/messages", user({"type": "image", "source": SOURCE}), "image"),
        ("/v1/messages", user({"type": "document", "source": SOURCE}), "file"),
        (
            "/v1/messages",
            user({"type": "tool_result", "content": [{"type": "image", "source": SOURCE}]}),
            "image",
        ),
        ("/v1/responses", user({"type": "input_file", "file_data": DATA}), "file"),
        (
            "/v1/responses",
            {"type": "function_call_output", "output": [{"type": "input_image", "url": DATA}]},
            "image",
        ),
        (
            "/v1/responses",
            {"type": "computer_call_output", "output": {"type": "computer_screenshot", "x": DATA}},
            "image",
        ),
    ],
)
def test_a_medium_counts_as_its_estimate_and_is_not_sent_to_be_tokenised(
    path: str, turn: dict[str, Any], kind: str
) -> None:
    head, tail = to_tokenize(path, chat_body(path, [user("before"), turn, user("after")]))
    assert "before" in json.dumps(head)
    assert "QUJD" not in json.dumps(head)
    tokens, of_media = media.estimate(tail, 1 << 20)
    assert of_media == media.TOKENS[kind] < len(tokens) < of_media + 20


def test_text_that_only_looks_like_a_medium_is_text() -> None:
    document = {"type": "document", "source": {"type": "text", "data": "some words"}}
    call = {"type": "tool_use", "input": {"type": "image", "image_url": "a.png"}}
    head, tail = to_tokenize("/v1/messages", {"messages": [user(document, call)]})
    assert ("some words" in json.dumps(head), tail) == (True, [])


@pytest.mark.parametrize("path", [CHAT, "/v1/messages", "/v1/responses"])
def test_a_chat_keeps_its_prefix_across_pictures_and_another_picture_ends_it(path: str) -> None:
    said: list[str] = []

    async def test(client: ClientSession, url: str, engines: list[FakeEngine], _: Proxy) -> None:
        async def counts(*turns: Any) -> list[int]:
            async with client.post(url + path, json=chat_body(path, list(turns))) as answer:
                assert answer.status == 200
                await answer.read()
            return [int(each) for each in re.findall(r"(\d+) (?:tokens|cached)", said[-1])[:2]]

        for engine in engines:
            engine.holds_responses = False
        text, cat = {"role": "user", "content": "word " * 160}, picture(DATA)
        assert await counts(text) == [160, 0]
        assert await counts(text, user(cat | {"cache_control": {}})) == [1184, 160]
        assert (await counts(text, user(cat), text))[1] == 1184
        assert await counts(text, user(picture("https://a.example/dog.png"))) == [1184, 160]
        assert sorted(engine.served for engine in engines) == [0, 4]
        assert "image_url" not in json.dumps([engine.tokenized for engine in engines])

    run(test, said, **ADMISSION)


def test_many_media_are_bounded_and_never_refused_for_good() -> None:
    said: list[str] = []

    async def test(client: ClientSession, url: str, _: list[FakeEngine], __: Proxy) -> None:
        body = chat_body(CHAT, [user(*(picture(str(number)) for number in range(1064)))])
        async with client.post(url + CHAT, json=body) as answer:
            assert answer.status == 200

    run(test, said, **ADMISSION)
    assert f" {media.MEDIA_TOKENS_MAX + 1000 * media.DIGEST_TOKENS} tokens" in said[0]


def test_the_routing_memory_has_its_size_and_no_prompt_fills_it() -> None:
    said: list[str] = []

    async def test(client: ClientSession, url: str, _: list[FakeEngine], __: Proxy) -> None:
        for prompt in (PROMPT, [1] * 10_000, PROMPT):
            await ask(client, url, prompt)
        assert "640 cached" in said[-1]
        for prompt in (*([number] * 640 for number in range(2, 10)), PROMPT):
            await ask(client, url, prompt)
        assert ", 0 cached" in said[-1]

    run(test, said, count=1, remembered_blocks=320)


@pytest.mark.parametrize("bound", [{"body_max": "lots"}, {"body_max": 0}, {"remembered_blocks": 0}])
def test_a_bound_that_is_none_is_refused(bound: dict[str, Any]) -> None:
    with pytest.raises(InvalidArgument, match=next(iter(bound))):
        ServeOptions(engines=("http://a:1",), **bound)
