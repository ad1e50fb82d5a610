"""Tests the conductor's proxy in front of separate prefill and decode engines."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from typing import Any

import pytest
from aiohttp import ClientSession
from fake_engine import PROMPT, FakeEngine, ask, figures_of, run, soon

from kvstore.conductor import fleet, planner
from kvstore.conductor.admission import Objectives
from kvstore.conductor.health import Event
from kvstore.conductor.learn import UNKNOWN
from kvstore.conductor.serve import Proxy


def test_one_engine_computes_and_another_streams() -> None:
    async def test(client: ClientSession, url: str, engines: list[FakeEngine], p: Proxy) -> None:
        own = {"stream": True, "max_tokens": 5, "min_tokens": 2, "n": 2, "stream_options": {}}
        assert await ask(client, url, PROMPT, **own) == (200, "data: b\n\n" * 5)
        (_, first), (_, second) = engines[0].seen + engines[1].seen
        sent = {"model": "m", "prompt": PROMPT}
        params = {"do_remote_decode": True, "do_remote_prefill": False, "kvstore_node": ""}
        assert first == sent | {"max_tokens": 1, "stream": False, "kv_transfer_params": params}
        params = {"do_remote_prefill": True, "remote_engine_id": "a"}
        assert second == sent | own | {"kv_transfer_params": params}
        assert figures_of(p)["disaggregated_total"] == 1

    assert not run(test, roles="pd")


@pytest.mark.parametrize(
    ("prompt", "more"),
    [
        ([1] * 255, {}),
        ([*PROMPT, *[1] * 200], {}),
        ([[1] * 640, [2] * 640], {}),
        ([1] * 640, {"prompt_logprobs": 0}),
        ([1] * 640, {"kv_transfer_params": {"of": "another router"}}),
        ([1] * 640, {"max_tokens": 0}),
        ([1] * 640, {"max_completion_tokens": 361}),
        ([1] * 640, {"truncate_prompt_tokens": 255}),
    ],
    ids=["short", "cached", "several", "logprobs", "directed", "empty", "too long", "cut"],
)
def test_what_skips_the_prefill_engines(prompt: Any, more: dict[str, Any]) -> None:
    async def test(client: ClientSession, url: str, engines: list[FakeEngine], _: Proxy) -> None:
        await ask(client, url, PROMPT)
        assert (await ask(client, url, prompt, **more))[0] == 200
        assert [len(engine.seen) for engine in engines] == [1, 2]
        assert engines[1].seen[1][1] == {"model": "m", "prompt": prompt, **more}

    run(test, roles="pd", prepare=lambda engines: engines[1].card.update(max_model_len=1000))


@pytest.mark.parametrize("broken", ["cuts", "refuses"])
@pytest.mark.parametrize(
    ("roles", "lost", "prefills", "answers"),
    [("ppd", 0, "b", "c"), ("pd", 0, "", "b"), ("pdd", 1, "a", "c"), ("pd", 1, "a", "a")],
)
def test_a_request_goes_on_where_an_engine_is_left(
    broken: str, roles: str, lost: int, prefills: str, answers: str
) -> None:
    async def test(client: ClientSession, url: str, engines: list[FakeEngine], p: Proxy) -> None:
        engines[lost].broken = broken
        assert await ask(client, url, PROMPT, stream=True) == (200, f"data: {answers}\n\n" * 3)
        last = engines["abc".index(answers)].seen[-1][1]
        assert last.get("kv_transfer_params", {}).get("remote_engine_id", "") == prefills
        figures = figures_of(p)
        assert figures["disaggregated_total"] == len(prefills)  # No prompt is prefilled twice.
        assert (figures["retried_total"], figures["wasted_tokens_total"]) == (1, 0)
        conductor = p.fleet._conductor
        await soon(
            lambda: (
                not any(
                    conductor._assigned_requests + conductor._decoding + conductor._context_tokens
                )
            )
        )

    run(test, roles=roles)


def test_what_the_prefill_engine_turns_down_is_the_decode_engines_to_judge() -> None:
    async def test(client: ClientSession, url: str, engines: list[FakeEngine], _: Proxy) -> None:
        engines[0].broken = "404"
        engines[1].broken = "404"
        assert (await ask(client, url, PROMPT))[0] == 404
        engines[1].broken = ""
        for number in range(2):
            assert (await ask(client, url, [number] * 640))[0] == 200
        assert not any("kv_transfer_params" in body for _, body in engines[1].seen)

    assert run(test, roles="pd").count("answers 404 to a request that a decode engine takes") == 1


@pytest.mark.parametrize(
    ("params", "why"),
    [
        (None, "does it have the kvstore connector?"),
        ({"kvstore_trouble": "its last save has failed"}, "its last save has failed"),
        ({"kvstore_namespace": "aa"}, "its namespace is not the decode engine's"),
    ],
)
def test_a_prefill_engine_that_hands_nothing_over_is_only_tried_now_and_then(
    monkeypatch: pytest.MonkeyPatch, params: Any, why: str
) -> None:
    monkeypatch.setattr(fleet, "GREET_S", 30.0)
    monkeypatch.setattr(planner, "HANDOVER_COOLDOWN_S", 3600.0)

    def prepare(engines: list[FakeEngine]) -> None:
        engines[0].announces = {"kv_transfer_params": params}
        engines[1].metrics = 'vllm:kvstore_info{namespace="bb"} 1\n'

    async def test(client: ClientSession, url: str, engines: list[FakeEngine], _: Proxy) -> None:
        for number in range(3):
            assert (await ask(client, url, [number] * 640))[0] == 200
        assert [engine.served for engine in engines] == [1, 3]
        monkeypatch.setattr(planner, "HANDOVER_COOLDOWN_S", 0.0)
        assert (await ask(client, url, PROMPT))[0] == 200
        assert [engine.served for engine in engines] == [2, 4]

    assert run(test, roles="pd", prepare=prepare).count(why) == 1


def test_a_prefill_engine_of_another_split_feeds_the_decode_engine_that_names_it(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(fleet, "GREET_S", 30.0)
    monkeypatch.setattr(planner, "HANDOVER_COOLDOWN_S", 3600.0)

    def prepare(engines: list[FakeEngine]) -> None:
        engines[0].announces = {"kv_transfer_params": {"kvstore_namespace": "aa"}}
        engines[1].metrics = engines[2].metrics = 'vllm:kvstore_info{namespace="bb"} 1\n'
        # A value of 0 marks this metric's labels as outdated.
        engines[1].metrics += 'vllm:kvstore_splits_info{namespaces="aa"} 0\n'
        engines[2].metrics += 'vllm:kvstore_splits_info{namespaces="cc aa"} 1\n'

    async def test(client: ClientSession, url: str, engines: list[FakeEngine], p: Proxy) -> None:
        for number in range(6):
            assert (await ask(client, url, [number] * 640))[0] == 200
            await soon(lambda: not p.answers)
        handed = [["kv_transfer_params" in body for _, body in each.seen] for each in engines[1:]]
        assert handed == [[True, False, False], [True] * 3]

    assert run(test, roles="pdd", prepare=prepare).count("name both splits") == 1


@pytest.mark.parametrize("how", ["removed", "away"])
def test_a_decode_engine_that_goes_during_the_prefill_gets_no_request(how: str) -> None:
    async def test(client: ClientSession, url: str, engines: list[FakeEngine], p: Proxy) -> None:
        engines[0].gate.clear()
        asked = asyncio.create_task(ask(client, url, PROMPT))
        await soon(lambda: engines[0].served)
        if how == "removed":
            p.fleet.engines[1].removed_s = 0.0
        else:
            p.fleet.observe(p.fleet.engines[1], Event.FAILED, "it hangs")
        engines[0].gate.set()
        assert await asked == (200, "data: c\n\n" * 3)
        assert [engine.served for engine in engines] == [1, 0, 1]
        assert engines[2].seen[0][1]["kv_transfer_params"]["remote_engine_id"] == "a"

    run(test, roles="pdd")


@pytest.mark.parametrize(
    ("admission", "statuses", "wasted"),
    [
        ("none", [200] * 4, 0),
        ("baseline", [200, 200, 429, 429], 2 * 640),
        ("early", [200] * 4, 0),  # No request is decoding yet when the burst arrives.
        ("predictive", [200, 200, 429, 429], 0),
    ],
)
def test_a_burst_that_decode_cannot_take(admission: str, statuses: list[int], wasted: int) -> None:
    """Only two requests can decode within the latency target. Four arrive while prefill is
    blocked.
    """
    cost = replace(UNKNOWN, step_s=0.0, step_request_s=0.04)

    async def test(client: ClientSession, url: str, engines: list[FakeEngine], p: Proxy) -> None:
        for engine in engines:
            engine.gate.clear()
        asked = []
        for number in range(4):
            asked.append(asyncio.create_task(ask(client, url, [number] * 640, stream=True)))
            await soon(lambda: engines[0].served + figures_of(p)["refused_total"] == len(asked))
        engines[0].gate.set()
        await soon(lambda: engines[1].served + figures_of(p)["refused_total"] == 4)
        engines[1].gate.set()
        assert sorted(status for status, _ in await asyncio.gather(*asked)) == statuses
        assert figures_of(p)["wasted_tokens_total"] == wasted

    objectives = None if admission == "none" else Objectives(ttft_s=1000, tbt_s=0.1)
    cost = replace(cost, prefill_token_s=0.05)
    run(test, roles="pd", admission=admission, cost=cost, objectives=objectives)


def test_nothing_is_refused_by_a_guess() -> None:
    async def test(client: ClientSession, url: str, engines: list[FakeEngine], _: Proxy) -> None:
        engines[0].gate.clear()
        asked = [asyncio.create_task(ask(client, url, [n] * 50_000)) for n in range(4)]
        await soon(lambda: engines[0].served == 4)
        engines[0].gate.set()
        assert [status for status, _ in await asyncio.gather(*asked)] == [200] * 4

    run(test, roles="pd", admission="early", objectives=Objectives(ttft_s=0.5, tbt_s=0.001))


def test_a_prompt_that_is_cut_to_fit_is_computed_for_the_decode_engine() -> None:
    said: list[str] = []

    async def test(client: ClientSession, url: str, engines: list[FakeEngine], _: Proxy) -> None:
        await ask(client, url, [1] * 2000, truncate_prompt_tokens=-1, max_tokens=10)
        assert [engine.served for engine in engines] == [1, 1]

    run(test, said, roles="pd", prepare=lambda engines: engines[1].card.update(max_model_len=1000))
    assert "990 tokens" in said[0]


@pytest.mark.parametrize("by_nixl", [False, True])
def test_a_decode_engine_with_a_private_node_keeps_no_other_from_its_prefills(
    monkeypatch: pytest.MonkeyPatch, by_nixl: bool
) -> None:
    monkeypatch.setattr(fleet, "GREET_S", 30.0)
    monkeypatch.setattr(planner, "HANDOVER_COOLDOWN_S", 3600.0)

    def prepare(engines: list[FakeEngine]) -> None:
        params = {"kvstore_namespace": "aa"} | ({"remote_block_ids": [1]} if by_nixl else {})
        engines[0].announces = {"kv_transfer_params": params}
        engines[1].metrics = 'vllm:kvstore_info{namespace=""} 1\n'
        engines[2].metrics = 'vllm:kvstore_info{namespace="aa"} 1\n'

    async def test(client: ClientSession, url: str, engines: list[FakeEngine], p: Proxy) -> None:
        for number in range(6):
            assert (await ask(client, url, [number] * 640))[0] == 200
            await soon(lambda: not p.answers)
        handed = [["kv_transfer_params" in body for _, body in each.seen] for each in engines[1:]]
        assert handed == [[True, by_nixl, by_nixl], [True] * 3]

    assert ("has a private node" in run(test, roles="pdd", prepare=prepare)) != by_nixl


@pytest.mark.parametrize("choices", [1, 2])
def test_only_one_choice_is_told_of_the_pages_that_nixl_holds(choices):
    own = {"kvstore_tokens": 640}
    params = own | {"remote_block_ids": [1], "do_remote_prefill": True}

    def prepare(engines):
        engines[0].announces = {"kv_transfer_params": params}

    async def test(client, url, engines, _):
        assert (await ask(client, url, PROMPT, n=choices))[0] == 200
        assert engines[1].seen[0][1]["kv_transfer_params"] == (params if choices == 1 else own)

    run(test, roles="pd", prepare=prepare)
