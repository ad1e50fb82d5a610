"""Tests the `kvstore conductor serve` process: its log, its shutdown and its argument checks."""

from __future__ import annotations

import asyncio
import re
import signal
import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from urllib.parse import urlsplit

import pytest
from aiohttp import ClientError, ClientSession
from builders import same_package
from fake_engine import FakeEngine, ask, start

PROMPT = list(range(100))
WAIT_S = 60.0


class Conductor:
    """A conductor process in front of one engine. `lines` holds the log lines read so far."""

    def __init__(self, process: asyncio.subprocess.Process) -> None:
        self.process = process
        self.lines: list[str] = []

    async def says(self, text: str) -> str:
        """Returns the next log line that contains `text`."""
        assert self.process.stderr is not None
        while True:
            line = (await asyncio.wait_for(self.process.stderr.readline(), WAIT_S)).decode()
            assert line, f"it has not said {text!r}: {self.lines}"
            self.lines.append(line.strip())
            if text in line:
                return line


Test = Callable[[ClientSession, str, FakeEngine, Conductor], Awaitable[None]]


@asynccontextmanager
async def conductor(*arguments: str) -> AsyncIterator[Conductor]:
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "kvstore", "conductor", "serve", "--listen", "127.0.0.1:0"),
        *arguments,
        env=same_package(),
        stderr=asyncio.subprocess.PIPE,
    )
    try:
        yield Conductor(process)
    finally:
        with suppress(ProcessLookupError):
            process.kill()
        await process.wait()


def run(test: Test, *arguments: str) -> None:
    async def scene() -> None:
        engine = FakeEngine("a")
        runner, engine_url = await start(engine.app)
        try:
            async with conductor("--engine", engine_url, *arguments) as found, ClientSession() as c:
                line = await found.says("listening")
                address = re.search(r"address=(\S+)", line)
                assert address
                await test(c, f"http://{address[1]}", engine, found)
        finally:
            await runner.cleanup()

    asyncio.run(scene())


async def answer_begun(client: ClientSession, url: str, engine: FakeEngine) -> asyncio.Task[str]:
    """Starts a streaming request and waits for its first token. `engine.gate` blocks the rest."""
    first = asyncio.Event()

    async def read() -> str:
        body = {"prompt": PROMPT, "stream": True}
        async with client.post(f"{url}/v1/completions", json=body) as answer:
            text = (await answer.content.readany()).decode()
            first.set()
            return text + await answer.text()

    engine.eager = True
    engine.gate.clear()
    task = asyncio.create_task(read())
    await asyncio.wait_for(first.wait(), WAIT_S)
    return task


def test_running_answers_are_waited_for_and_new_requests_refused() -> None:
    async def test(client: ClientSession, url: str, engine: FakeEngine, found: Conductor) -> None:
        answer = await answer_begun(client, url, engine)
        found.process.send_signal(signal.SIGTERM)
        await found.says("waiting for 1 answer;")
        status, text = await ask(client, url, PROMPT)
        assert status == 503
        assert "being stopped" in text
        engine.gate.set()
        assert (await answer).count("data:") == 4
        await found.says("stopped answers_cut=0")
        assert await found.process.wait() == 0

    run(test)


@pytest.mark.parametrize("end", ["the limit", "a second signal"])
def test_answers_that_are_cut_are_counted(end: str) -> None:
    async def test(client: ClientSession, url: str, engine: FakeEngine, found: Conductor) -> None:
        answer = await answer_begun(client, url, engine)
        found.process.send_signal(signal.SIGTERM)
        if end == "a second signal":
            await found.says("waiting for 1 answer;")
            found.process.send_signal(signal.SIGINT)
        with pytest.raises(ClientError):  # The client can tell that the response was truncated.
            await answer
        await found.says("stopped answers_cut=1")
        assert await found.process.wait() == 0

    run(test, "--drain-s", "0.2" if end == "the limit" else "3600")


def test_what_is_no_http_leaves_no_traceback() -> None:
    async def test(client: ClientSession, url: str, _: FakeEngine, found: Conductor) -> None:
        address = urlsplit(url)
        for sent in (b"GET / HTTP/1.1\r\nContent-Length: -1\r\n\r\n", b"\0" * 1000, b"GET\r\n\r\n"):
            reader, writer = await asyncio.open_connection(address.hostname, address.port)
            writer.write(sent)
            assert b" 400 " in await reader.read()
            writer.close()
        packed = {"Content-Encoding": "gzip"}
        async with client.post(f"{url}/v1/completions", data=b"no gzip", headers=packed) as answer:
            assert answer.status == 400
            assert "cannot be read" in (await answer.json())["error"]["message"]
        found.process.send_signal(signal.SIGTERM)
        await found.says("stopped")
        assert len(found.lines) == 2, found.lines

    run(test)


def test_a_master_that_does_not_answer_is_named_at_the_start() -> None:
    async def test(client: ClientSession, url: str, _: FakeEngine, found: Conductor) -> None:
        assert "the master does not answer" in found.lines[0]
        assert "router=kvcache_centric" in found.lines[1]
        assert (await ask(client, url, PROMPT))[0] == 200

    run(test, "--master", "127.0.0.1:1")
