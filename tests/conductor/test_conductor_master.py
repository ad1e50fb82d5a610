"""Tests what the proxy looks up at a master, and what it tracks itself without one."""

from __future__ import annotations

import asyncio
import io
import signal
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
from aiohttp import ClientSession
from fake_engine import PROMPT, FakeEngine, ask, figures_of, run, soon
from nodes import MasterProcess, NodeProcess, until
from relay import Relay

import kvstore
from kvstore import _core
from kvstore.conductor import fleet, holders
from kvstore.conductor.serve import Proxy
from kvstore.daemon.log import Log

SPEC = kvstore.BlockSpec("m", layers=2, kv_heads=2, head_dim=32)


@pytest.fixture
def master(tmp_path: Path) -> Iterator[MasterProcess]:
    found = MasterProcess(tmp_path)
    yield found
    found.kill()


def put_prompt(node: NodeProcess, master: MasterProcess) -> None:
    """Puts `PROMPT` on one node, and waits until the master has indexed it."""
    with (
        kvstore.connect(node.address, SPEC, timeout_s=10) as store,
        kvstore.connect(master.address, SPEC, timeout_s=10) as cluster,
    ):
        keys = store.keys(PROMPT)
        assert store.put(keys, [bytes(SPEC.block_bytes or 0)] * len(keys)).ok
        until(lambda: cluster.match_prefix(keys).blocks == len(keys))


def beside(*nodes: NodeProcess | None, spec: kvstore.BlockSpec = SPEC, groups: str = "") -> Any:
    """Returns a function that makes each engine report its node, or only its host for None."""

    def prepare(engines: list[FakeEngine]) -> None:
        host = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
        for engine, node in zip(engines, nodes, strict=False):
            where = f'node="{node.address}"' if node else f'host="{host}"'
            labels = f'namespace="{spec.namespace_id.hex()}",groups="{groups}",{where}'
            engine.metrics = f"vllm:kvstore_info{{{labels}}} 1.0\n"
            engine.models = {"another name": None, "my-lora": "another name"}

    return prepare


def cached_in(line: str) -> int:
    return int(line.partition(" tokens, ")[2].partition(" cached")[0])


@pytest.fixture(autouse=True)
def _patient(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(holders, "ANSWER_S", 30.0)
    monkeypatch.setattr(holders, "LOOK_MOST_S", 30.0)
    monkeypatch.setattr(holders, "LOOK_S", 3600.0)
    monkeypatch.setattr(holders, "COMPARE_S", 3600.0)
    monkeypatch.setattr(fleet, "GREET_S", 30.0)


def test_a_master_is_asked_only_what_it_can_know(tmp_path: Path, master: MasterProcess) -> None:
    """The conductor itself tracks LoRA requests and untokenisable text, without asking the
    master.
    """
    said: list[str] = []
    with NodeProcess(tmp_path, master=master.address) as node:
        put_prompt(node, master)

        async def test(
            client: ClientSession, url: str, engines: list[FakeEngine], _: Proxy
        ) -> None:
            async def cached(prompt: Any, model: str = "another name", **more: Any) -> int:
                assert (await ask(client, url, prompt, model=model, **more))[0] == 200
                return cached_in(said[-1])

            assert await cached(PROMPT) == 640
            assert await cached(PROMPT, model="") == 640
            assert [await cached(PROMPT, model="my-lora") for _ in range(3)] == [0, 640, 640]
            assert [await cached(PROMPT, cache_salt="s") for _ in range(2)] == [0, 640]
            # No node holds this prompt, so the hit comes from the conductor's own records.
            assert [await cached([5] * 320) for _ in range(2)] == [0, 320]
            for engine in engines:
                engine.broken = "wordless"
            assert [await cached("word " * 200) for _ in range(3)] == [0, 240, 240]

        assert not run(test, said, prepare=beside(None, None), master=master.addresses[1])


def test_a_master_knows_what_no_request_has_told(tmp_path: Path, master: MasterProcess) -> None:
    """Another client puts blocks on one engine's node. Later the master goes down."""
    said: list[str] = []
    with (
        NodeProcess(tmp_path, master=master.address) as first,
        NodeProcess(tmp_path, master=master.address) as second,
    ):
        put_prompt(second, master)

        async def test(client: ClientSession, url: str, _: list[FakeEngine], __: Proxy) -> None:
            assert "data: b" in (await ask(client, url, PROMPT))[1]
            assert cached_in(said[-1]) == 640
            master.kill()
            assert "data: b" in (await ask(client, url, PROMPT))[1]
            assert cached_in(said[-1]) == 640

        log = run(test, said, prepare=beside(first, second), master=master.addresses[1])
        assert log.count("the master does not answer") == 1


@pytest.mark.parametrize("trouble", ["is dead", "hangs"])
def test_the_conductor_leaves_a_master_for_the_next(
    tmp_path: Path, master: MasterProcess, monkeypatch: pytest.MonkeyPatch, trouble: str
) -> None:
    """Only the second master has a node, so only it can know the prompt."""
    monkeypatch.setattr(holders, "LOOK_S", 0.0)
    (tmp_path / "first").mkdir()
    first, said = MasterProcess(tmp_path / "first"), list[str]()

    async def test(client: ClientSession, url: str, _: list[FakeEngine], p: Proxy) -> None:
        if trouble == "hangs":
            assert not p._prompts.holders._nodes
            first.process.send_signal(signal.SIGSTOP)
        await soon(lambda: p._prompts.holders._nodes)
        monkeypatch.setattr(holders, "LOOK_MOST_S", 30.0)
        monkeypatch.setattr(holders, "LOOK_S", 3600.0)
        await p._prompts.holders.look()
        await ask(client, url, PROMPT)
        assert cached_in(said[-1]) == 640

    with NodeProcess(tmp_path, master=master.address) as node, ExitStack() as stack:
        stack.callback(first.kill)
        put_prompt(node, master)
        monkeypatch.setattr(holders, "LOOK_MOST_S", 3.0)
        if trouble == "is dead":
            first.process.kill()
            first.process.wait()
        both = f"{first.addresses[1]},{master.addresses[1]}"
        log = run(test, said, count=1, prepare=beside(node), master=both)
    assert f"using a master master={master.addresses[1]}" in log


def test_the_conductor_leaves_a_master_that_is_cut_off_from_a_node(
    tmp_path: Path, master: MasterProcess, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The first master keeps answering, but no longer receives the node's reports."""
    monkeypatch.setattr(holders, "COMPARE_S", 0.05)
    (tmp_path / "first").mkdir()
    first, said = MasterProcess(tmp_path / "first", "--suspect-s", "1"), list[str]()

    async def test(client: ClientSession, url: str, _: list[FakeEngine], p: Proxy) -> None:
        asked = p._prompts.holders
        relay.freeze()
        await asyncio.to_thread(put_prompt, node, master)
        await soon(lambda: asked._masters.address == master.addresses[1] and asked._nodes)
        await ask(client, url, PROMPT)
        assert cached_in(said[-1]) == 640

    with ExitStack() as stack:
        stack.callback(first.kill)
        relay = stack.enter_context(Relay(first.address))
        node = stack.enter_context(
            NodeProcess(tmp_path, master=f"{relay.address},{master.address}")
        )
        until(lambda: node.log().count("joined") == 2)
        # Connecting registers the spec with the master.
        with kvstore.connect(master.address, SPEC, timeout_s=10) as store:
            assert store.put(store.keys([1] * 16), [bytes(SPEC.block_bytes or 0)]).ok
        both = f"{first.addresses[1]},{master.addresses[1]}"
        log = run(test, said, count=1, prepare=beside(node), master=both)
    assert "another master hears more of the nodes" in log


def test_the_token_goes_unencrypted_to_no_master_of_a_list(tmp_path: Path) -> None:
    log = Log(io.StringIO(), "text")
    with pytest.raises(kvstore.InvalidArgument, match="unencrypted"):
        holders.Holders("127.0.0.1:1,master.invalid:1", token_file=tmp_path / "token", log=log)


def test_the_primary_group_is_matched_in_its_own_blocks(
    tmp_path: Path, master: MasterProcess
) -> None:
    window = kvstore.KVGroup("window", window_tokens=32, block_bytes=64)
    full = kvstore.KVGroup(block_tokens=64, block_bytes=64)
    spec = kvstore.GroupSpec("m", groups=[window, full], world_size=2)
    said: list[str] = []
    with (
        NodeProcess(tmp_path, master=master.address) as node,
        kvstore.connect(master.address, spec, timeout_s=10) as store,
    ):
        cache = store.register_groups({1: [np.ones((4, 64), np.uint8)]})
        cache.save(store.keys(PROMPT), [kvstore.Span(1, 0, [0, 1, 2])], tag=0)
        cache.fence()
        assert not cache.drain().failed_saves

        async def test(client: ClientSession, url: str, _: list[FakeEngine], __: Proxy) -> None:
            await ask(client, url, PROMPT)
            assert cached_in(said[-1]) == 192

        prepare = beside(node, spec=spec, groups="1:64:2 0:16:2")
        run(test, said, count=1, prepare=prepare, master=master.addresses[1])


def test_a_chain_that_alternates_between_splits_is_found_and_replicated(
    tmp_path: Path, master: MasterProcess
) -> None:
    other = replace(SPEC, layout="another split")
    pieces = [(other, 0, 10), (SPEC, 10, 20), (other, 20, 30), (SPEC, 31, 40)]

    def prepare(engines: list[FakeEngine]) -> None:
        beside(first, second)(engines)
        for engine in engines:
            engine.metrics += (
                f'vllm:kvstore_splits_info{{namespaces="{other.namespace_id.hex()}"}} 1\n'
            )
        engines[0].metrics += "vllm:num_requests_waiting 50\n"

    async def test(client: ClientSession, url: str, _: list[FakeEngine], p: Proxy) -> None:
        held = await p._prompts.holders.find([each.identity for each in p.fleet.engines], PROMPT)
        assert [held.beside[each.identity] for each in p.fleet.engines] == [480, 0]
        assert "data: b" in (await ask(client, url, PROMPT))[1]
        await soon(lambda: figures_of(p)["replicated_total"] == 1)
        for spec, start, stop in pieces[:3]:
            with kvstore.connect(second.address, spec, timeout_s=10) as there:
                assert there.wait(there.keys(PROMPT)[start:stop], 30)

    with (
        NodeProcess(tmp_path, master=master.address) as first,
        NodeProcess(tmp_path, master=master.address) as second,
    ):
        until(lambda: len(_core.nodes_at(master.address, b"", 10**10)[0]) == 2)
        for spec, start, stop in pieces:
            with kvstore.connect(master.address, spec, timeout_s=10) as store:
                keys, blocks = (
                    store.keys(PROMPT)[:stop],
                    [bytes(spec.block_bytes or 0)] * (stop - start),
                )
                assert store.put(keys, blocks, skip_blocks=start, node=first.address).ok
                assert store.wait(keys[start:], 30)
        assert not run(test, prepare=prepare, master=master.addresses[1])


def test_engines_that_say_nothing_are_routed_as_without_a_master(
    tmp_path: Path, master: MasterProcess
) -> None:
    async def test(client: ClientSession, url: str, _: list[FakeEngine], __: Proxy) -> None:
        for chat in range(3):
            turns = [(await ask(client, url, [chat] * 800 * turn))[1] for turn in (1, 2, 3)]
            assert len(set(turns)) == 1

    with NodeProcess(tmp_path, master=master.address):
        until(lambda: len(_core.nodes_at(master.address, b"", 10**10)[0]) == 1)
        log = run(test, master=master.addresses[1])
    assert log.count("no engine names a namespace") == 1


def test_an_empty_store_is_no_reason_to_warn(tmp_path: Path, master: MasterProcess) -> None:
    async def test(client: ClientSession, url: str, _: list[FakeEngine], __: Proxy) -> None:
        assert (await ask(client, url, PROMPT))[0] == 200

    with NodeProcess(tmp_path, master=master.address):
        until(lambda: len(_core.nodes_at(master.address, b"", 10**10)[0]) == 1)
        assert not run(test, prepare=beside(None, None), master=master.addresses[1])


def test_kv_goes_to_the_decode_node_and_a_stored_prompt_skips_prefill(
    tmp_path: Path, master: MasterProcess
) -> None:
    with NodeProcess(tmp_path, master=master.address) as node:
        put_prompt(node, master)

        async def test(
            client: ClientSession, url: str, engines: list[FakeEngine], _: Proxy
        ) -> None:
            assert (await ask(client, url, PROMPT))[0] == 200
            assert not engines[0].seen
            assert (await ask(client, url, [1] * 640))[0] == 200
            assert engines[0].seen[0][1]["kv_transfer_params"]["kvstore_node"] == node.address

        run(test, roles="pd", prepare=beside(None, None), master=master.addresses[1])


def test_a_prefix_is_replicated_to_the_engine_that_is_less_busy(
    tmp_path: Path, master: MasterProcess
) -> None:
    with (
        NodeProcess(tmp_path, master=master.address) as first,
        NodeProcess(tmp_path, master=master.address) as second,
        kvstore.connect(second.address, SPEC, timeout_s=10) as there,
    ):
        put_prompt(first, master)
        until(lambda: len(_core.nodes_at(master.address, b"", 10**10)[0]) == 2)

        def prepare(engines: list[FakeEngine]) -> None:
            beside(first, second)(engines)
            engines[0].metrics += "vllm:num_requests_waiting 50\n"

        async def test(client: ClientSession, url: str, _: list[FakeEngine], p: Proxy) -> None:
            assert "data: b" in (await ask(client, url, PROMPT))[1]
            await soon(lambda: figures_of(p)["replicated_total"] == 1)
            assert there.wait(there.keys(PROMPT), 30)

        assert not run(test, prepare=prepare, master=master.addresses[1])


def test_the_masters_own_port_is_not_the_one_for_grpc(master: MasterProcess) -> None:
    async def test(client: ClientSession, url: str, _: list[FakeEngine], __: Proxy) -> None:
        assert (await ask(client, url, PROMPT))[0] == 200

    assert "the master's port for gRPC, 7501 by default" in run(test, master=master.addresses[0])


def test_no_kv_is_sent_to_a_node_that_drains_and_an_unknown_node_is_named(
    tmp_path: Path, master: MasterProcess
) -> None:
    async def test(client: ClientSession, url: str, engines: list[FakeEngine], p: Proxy) -> None:
        for number, draining in enumerate((False, True)):
            p._prompts.holders._nodes[0].draining = draining
            assert (await ask(client, url, [number] * 640))[0] == 200
        named = [body["kv_transfer_params"]["kvstore_node"] for _, body in engines[0].seen]
        assert named == [node.address, ""]

    with NodeProcess(tmp_path, master=master.address) as node:
        put_prompt(node, master)
        prepare = beside(SimpleNamespace(address="misspelt:7400"), node)
        log = run(test, roles="pd", prepare=prepare, master=master.addresses[1])
    assert log.count("names a node that the master lacks node=misspelt:7400") == 1


def test_a_ca_that_is_no_certificate_is_refused(tmp_path: Path, master: MasterProcess) -> None:
    (ca := tmp_path / "ca.pem").write_text("no certificate")
    with pytest.raises(kvstore.InvalidArgument, match=r"ca\.pem has no certificate"):
        holders.Holders(master.addresses[1], ca=ca, log=Log(io.StringIO(), "text"))
