"""The proxy and a master: what it is asked, and what is remembered without it."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from aiohttp import ClientSession
from fake_engine import HOSTS, PROMPT, FakeEngine, ask, run
from nodes import MasterProcess, NodeProcess, until

import kvstore
from kvstore.conductor import holders
from kvstore.conductor.serve import Proxy

SPEC = kvstore.BlockSpec("m", layers=2, kv_heads=2, head_dim=32)


@pytest.fixture
def master(tmp_path: Path) -> Iterator[MasterProcess]:
    found = MasterProcess(tmp_path)
    yield found
    found.kill()


def put_prompt(store: kvstore.Store, cluster: kvstore.Store) -> None:
    """Into one node; the master knows of it afterwards."""
    keys = store.keys(PROMPT)
    assert store.put(keys, [bytes(SPEC.block_bytes or 0)] * len(keys)).ok
    until(lambda: cluster.match_prefix(keys).blocks == len(keys))


def test_a_master_is_asked_only_what_it_can_know(
    tmp_path: Path, master: MasterProcess, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Not of adapters, nor of text that no engine can tokenise: these are remembered."""
    monkeypatch.setattr(holders, "ANSWER_S", 30.0)
    monkeypatch.setattr(holders, "LOOK_MOST_S", 30.0)
    said: list[str] = []
    with (
        NodeProcess(tmp_path, listen=[f"{HOSTS[0]}:0"], master=master.address) as node,
        kvstore.connect(node.address, SPEC, timeout_s=10) as store,
        kvstore.connect(master.address, SPEC, timeout_s=10) as cluster,
    ):
        put_prompt(store, cluster)

        async def test(
            client: ClientSession, url: str, engines: list[FakeEngine], _: Proxy
        ) -> None:
            async def cached(prompt: Any, **more: Any) -> int:
                assert (await ask(client, url, prompt, **more))[0] == 200
                return int(said[-1].partition(" tokens, ")[2].partition(" cached")[0])

            assert await cached(PROMPT) == 640
            assert await cached(PROMPT, model="") == 640
            assert [await cached(PROMPT, model="my-lora") for _ in range(3)] == [0, 640, 640]
            for engine in engines:
                engine.broken = "wordless"
            assert [await cached("word " * 200) for _ in range(3)] == [0, 240, 240]

        log = run(test, said, master=master.addresses[1])
    assert log.count("the master knows no model 'my-lora'") == 1


def test_a_master_knows_what_no_request_has_told(tmp_path: Path, master: MasterProcess) -> None:
    """Blocks that others have put, beside one engine; then they are gone; then the master is."""
    said: list[str] = []
    with (
        NodeProcess(tmp_path, listen=[f"{HOSTS[0]}:0"], master=master.address),
        NodeProcess(tmp_path, listen=[f"{HOSTS[1]}:0"], master=master.address) as second,
        kvstore.connect(second.address, SPEC, timeout_s=10) as store,
        kvstore.connect(master.address, SPEC, timeout_s=10) as cluster,
    ):
        put_prompt(store, cluster)

        async def test(client: ClientSession, url: str, _: list[FakeEngine], __: Proxy) -> None:
            for _ in range(3):
                assert "data: b" in (await ask(client, url, PROMPT))[1]
            assert all("640 tokens, 640 cached" in line for line in said)
            store.clear()
            for _ in range(100):  # until the node has reported it
                await ask(client, url, PROMPT)
                if "640 tokens, 0 cached" in said[-1]:
                    break
                await asyncio.sleep(0.05)
            assert "640 tokens, 0 cached" in said[-1]
            master.kill()
            for _ in range(2):  # the second finds what the first has left
                assert (await ask(client, url, PROMPT))[0] == 200
            assert "640 tokens, 640 cached" in said[-1]

        log = run(test, said, master=master.addresses[1])
        assert log.count("the master does not answer") == 1


def test_the_masters_own_port_is_not_the_one_for_grpc(master: MasterProcess) -> None:
    async def test(client: ClientSession, url: str, _: list[FakeEngine], __: Proxy) -> None:
        assert (await ask(client, url, PROMPT))[0] == 200

    assert "the master's port for gRPC, 7501 by default" in run(test, master=master.addresses[0])
