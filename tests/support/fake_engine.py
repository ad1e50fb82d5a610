"""Fakes an inference engine for the conductor's tests, as an HTTP server with fault injection."""

from __future__ import annotations

import asyncio
import io
import json
import socket
import time
from collections.abc import Awaitable, Callable
from typing import Any

from aiohttp import ClientSession, TCPConnector, web

from kvstore.conductor.options import ServeOptions
from kvstore.conductor.serve import Proxy
from kvstore.daemon.log import Log

PROMPT = list(range(1000, 1640))  # The prompt has 40 blocks.
HOSTS = ("127.0.0.2", "127.0.0.3", "127.0.0.4", "127.0.0.5")


class FakeEngine:
    """Implements the part of OpenAI's API that the proxy needs, and outputs its name as tokens."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.asked = self.served = 0
        # `broken` selects a fault, such as "refuses" (status 500), "cuts" (disconnects) or "hangs".
        self.broken = ""
        self.left = 0  # This many clients disconnected before their response was complete.
        self.gate = asyncio.Event()  # Responses are held back while this event is clear.
        self.gate.set()
        self.eager = False  # If true, the first token does not wait for `gate`.
        # `models` maps each served name to its base model, or to None if it is not a LoRA adapter.
        self.models: dict[str, str | None] = {"m": None}
        self.card: dict[str, Any] = {}  # /v1/models adds these fields to each model.
        self.metrics = ""  # /metrics returns this text.
        self.key = ""  # If set, this API key is required except for /health and /metrics.
        self.seen: list[tuple[web.Request, Any]] = []  # Requests are recorded with their bodies.
        self.tokenized: list[Any] = []
        self.says = b""  # If set, /v1/responses and /v1/messages return exactly these bytes.
        self.announces: dict[str, Any] = {}  # These fields override those of a prefill response.
        self.responses: list[str] = []  # These are the ids of the stored responses.
        self.holds_responses = True  # If false, /v1/responses is answered like a completion.
        self.usage: dict[str, Any] = {}  # If set, responses end with these usage counts.
        # `shows_sleep` names the endpoint, such as "metrics", that reports a closed gate as sleep.
        self.shows_sleep = ""
        # `on_wait` is called when a request has to wait for `gate`.
        self.on_wait: Callable[[], None] = lambda: None
        self.paths: list[str] = []  # The URL path of every request is recorded here.
        self.runner: web.AppRunner  # The runner is set when the server starts.
        # This socket reserves the port while the engine is not listening.
        self._port: socket.socket | None = None
        self.app = web.Application(middlewares=[self._let_in], client_max_size=64 << 20)
        for path in ("completions", "embeddings", "chat/completions", "messages"):
            self.app.router.add_post(f"/v1/{path}", self._complete)
        self.app.router.add_post("/v1/responses", self._respond)
        self.app.router.add_get("/v1/responses/{id}", self._respond)
        self.app.router.add_post("/v1/load_lora_adapter", self._load_adapter)
        self.app.router.add_post("/v1/audio/transcriptions", self._transcribe)
        self.app.router.add_get("/metrics", self._metrics)
        self.app.router.add_post("/tokenize", self._tokenize)
        self.app.router.add_get("/v1/models", self._models)
        self.app.router.add_get("/health", self._health)
        self.app.router.add_get("/{page:is_sleeping|is_paused}", self._sleep_page)
        self.app.router.add_route("*", "/{path:.*}", self._other)

    async def stop_listening(self) -> None:
        """Closes the engine's connections, and refuses new ones."""
        address = self.runner.addresses[0]
        for site in self.runner.sites:
            await site.stop()
        self._port = socket.socket()
        self._port.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        self._port.bind(address)
        assert self.runner.server is not None
        for connection in self.runner.server.connections:
            connection.force_close()

    async def listen_again(self) -> None:
        port, self._port = self._port, None
        assert port is not None
        await web.SockSite(self.runner, port).start()

    @web.middleware
    async def _let_in(self, request: web.Request, handler: Any) -> Any:
        self.paths.append(request.path)
        wrong = self.key and request.headers.get("Authorization") != f"Bearer {self.key}"
        if wrong and request.path not in ("/health", "/metrics"):
            return web.Response(status=401)
        if self.says and request.path in ("/v1/responses", "/v1/messages"):
            return await self._say(request)
        answer = await handler(request)
        if "Origin" in request.headers and not answer.prepared:
            answer.headers["Access-Control-Allow-Origin"] = request.headers["Origin"]
        return answer

    async def _say(self, request: web.Request) -> web.StreamResponse:
        self.served += 1
        answer = web.StreamResponse(headers={"Content-Type": "text/event-stream"})
        await answer.prepare(request)
        for event in self.says.split(b"\n\n")[:-1]:
            await answer.write(event + b"\n\n")
            await asyncio.sleep(0.01)
        await self.gate.wait()
        if self.broken == "dies":
            assert request.transport is not None
            request.transport.close()
        return answer

    async def _metrics(self, _: web.Request) -> web.Response:
        awake = f'vllm:engine_sleep_state{{sleep_state="awake"}} {int(self.gate.is_set())}\n'
        return web.Response(text=self.metrics + awake * (self.shows_sleep == "metrics"))

    async def _sleep_page(self, request: web.Request) -> web.Response:
        if request.match_info["page"] != self.shows_sleep:
            return web.Response(status=404)
        return web.json_response({self.shows_sleep: not self.gate.is_set()})

    async def _other(self, request: web.Request) -> web.Response:
        if request.path == "/sleep":
            self.gate.clear()
        elif request.path == "/wake_up":
            self.gate.set()
        failure = self._failure(request, self.broken)
        if failure is None:
            return web.json_response({"success": self.broken != "declines"})
        return failure

    def _failure(self, request: web.Request, broken: str) -> web.Response | None:
        if broken == "refuses":
            return web.Response(status=500, text="too much")
        if broken.isdigit():
            return web.Response(status=int(broken), text="no such thing")
        # Like vLLM, this reports an error inside a stream whose status 200 was already sent.
        if broken.startswith("regrets"):
            error = json.dumps({"error": {"message": "dead", "code": int(broken[8:] or 500)}})
            said = f"data: {error}\n\ndata: [DONE]\n\n"
            return web.Response(text=said, content_type="text/event-stream")
        if broken == "cuts":
            assert request.transport is not None
            request.transport.close()
            return web.Response()
        return None

    async def _transcribe(self, _: web.Request) -> web.Response:
        return web.Response(text=self.name)

    async def _load_adapter(self, request: web.Request) -> web.Response:
        if self.broken:
            return web.Response(status=400, text="no room")
        self.models[(await request.json())["lora_name"]] = "m"
        return web.Response(text="loaded")

    async def _respond(self, request: web.Request) -> web.StreamResponse:
        if not self.holds_responses:
            return await self._complete(request)
        name = request.match_info.get("id") or (await request.json()).get("previous_response_id")
        if name and name not in self.responses:
            return web.Response(status=404)
        if request.method == "POST":
            self.responses.append(name := f"resp_{self.name}{len(self.responses)}")
        return web.json_response({"id": name})

    async def _complete(self, request: web.Request) -> web.StreamResponse:
        self.asked += 1
        body = await request.json()
        self.seen.append((request, body))
        if (failure := self._failure(request, self.broken or body.get("causes", ""))) is not None:
            return failure
        if self.broken == "dies":  # The engine disconnects in the middle of its response.
            answer = web.StreamResponse()
            await answer.prepare(request)
            await answer.write(b"data: half")
            assert request.transport is not None
            request.transport.close()
            return answer
        if self.broken == "freezes":  # The whole engine hangs in the middle of its response.
            answer = web.StreamResponse()
            await answer.prepare(request)
            await answer.write(b"data: half")
            self.broken = "hangs"
            await asyncio.sleep(3600)
        if self.broken == "hangs":
            await asyncio.sleep(3600)
        self.served += 1
        if body.get("kv_transfer_params", {}).get("do_remote_decode"):
            await self.gate.wait()
            params = {"do_remote_prefill": True, "remote_engine_id": self.name}
            return web.json_response({"kv_transfer_params": params} | self.announces)
        own = [("Set-Cookie", "a=1"), ("Set-Cookie", "b=2"), ("X-Ratelimit-Remaining", "7")]
        answer = web.StreamResponse(headers=[("Content-Type", "text/event-stream"), *own])
        if body.get("stream"):
            await answer.prepare(request)
        if self.eager:
            await answer.write(f"data: {self.name}\n\n".encode())
        try:
            if not self.gate.is_set():
                self.on_wait()
            await self.gate.wait()
        except asyncio.CancelledError:
            self.left += 1
            raise
        if not body.get("stream"):
            if self.usage:
                return web.json_response({"usage": self.usage})
            await answer.prepare(request)
        for _ in range(body.get("max_tokens", 3)):
            await answer.write(f"data: {self.name}\n\n".encode())
            await asyncio.sleep(0.001)
        if self.usage:
            await answer.write(f"data: {json.dumps({'usage': self.usage})}\n\n".encode())
        await answer.write_eof()
        return answer

    async def _tokenize(self, request: web.Request) -> web.Response:
        self.asked += 1
        if self.broken == "wordless":
            return web.Response(status=404)
        if self.broken == "hangs":
            await asyncio.sleep(3600)
        self.tokenized.append(body := await request.json())
        contents = [message.get("content", "") for message in body.get("messages", ())]
        texts = [c if isinstance(c, str) else " ".join(p["text"] for p in c) for c in contents]
        words = (body.get("prompt") or " ".join(texts)).split()
        if self.broken == "cuts":
            assert request.transport is not None
            request.transport.close()
        return web.json_response({"tokens": [len(word) for word in words]})

    async def _health(self, _: web.Request) -> web.Response:
        await asyncio.sleep(3600 if self.broken == "hangs" else 0)
        if self.card.get("owned_by") == "sglang":  # SGLang's health check waits for a token.
            await self.gate.wait()
        return web.Response(status=503 if self.broken == "unwell" else 200)

    async def _models(self, _: web.Request) -> web.Response:
        await asyncio.sleep(3600 if self.broken == "hangs" else 0)
        return web.json_response(
            {"data": [{"id": n, "parent": p, **self.card} for n, p in self.models.items()]}
        )


async def start(app: web.Application, host: str = "127.0.0.1") -> tuple[web.AppRunner, str]:
    """Serves `app` on a free port, and returns its runner and URL."""
    runner = web.AppRunner(app, handler_cancellation=True)
    await runner.setup()
    site = web.TCPSite(runner, host, 0)
    await site.start()
    return runner, f"http://{host}:{runner.addresses[0][1]}"


async def ask(client: ClientSession, url: str, prompt: Any, **more: Any) -> tuple[int, str]:
    body = {"model": "m", "prompt": prompt, **more}
    async with client.post(f"{url}/v1/completions", json=body) as answer:
        return answer.status, await answer.text()


def chat_body(path: str, turns: list[Any]) -> dict[str, Any]:
    return {"model": "m", "input" if path == "/v1/responses" else "messages": turns}


Test = Callable[[ClientSession, str, list[FakeEngine], Proxy], Awaitable[None]]


def run(
    test: Test,
    said: list[str] | None = None,
    *,
    count: int = 2,
    dead: int = 0,
    roles: str = "",
    prepare: Callable[[list[FakeEngine]], None] = lambda _: None,
    clock: Callable[[], float] = time.monotonic,
    **options: Any,
) -> str:
    """Runs a test against a proxy in front of fake engines, and returns the proxy's log.

    Each engine has its own host, and `dead` unreachable engines are listed first. `roles` has one
    letter per engine: p for prefill or d for decode. `prepare` is called before the proxy starts.
    """
    log = io.StringIO()

    async def scene() -> None:
        engines = [FakeEngine(name) for name in "abcd"[: len(roles) or count]]
        prepare(engines)
        started = [await start(engine.app, HOSTS[i]) for i, engine in enumerate(engines)]
        for engine, (runner, _) in zip(engines, started, strict=True):
            engine.runner = runner
        explain = None if said is None else said.append
        urls = (*(f"http://127.0.0.1:{port + 1}" for port in range(dead)), *(u for _, u in started))
        named = {"engines": urls}
        if roles:
            by_role = list(zip(roles, urls, strict=True))
            named = {n: tuple(u for r, u in by_role if r == n[0]) for n in ("prefill", "decode")}
        proxy = Proxy(
            ServeOptions(**named, explain=explain, **options), Log(log, "text", "conductor"), clock
        )
        started.append(await start(proxy.app))
        try:
            async with ClientSession(connector=TCPConnector(limit=0)) as client:
                await test(client, started[-1][1], engines, proxy)
        finally:
            for runner, _ in reversed(started):
                await runner.cleanup()
            for engine in engines:
                if engine._port is not None:
                    engine._port.close()

    asyncio.run(scene())
    return log.getvalue()


async def soon(condition: Callable[[], Any]) -> None:
    deadline = time.monotonic() + 30
    while not condition():
        assert time.monotonic() < deadline, "waited in vain"
        await asyncio.sleep(0.005)


async def probed(proxy: Proxy, number: int) -> None:
    """Returns when the engine has passed a probe that began after this call."""
    engine = proxy.fleet.engines[number]
    for _ in range(2):  # The first probe may have started before this call.
        engine.passed_s = before = min(engine.passed_s, 1e18) - 1e-6
        engine.suspected.set()
        await soon(lambda before=before: engine.passed_s != before)


def figures_of(proxy: Proxy) -> dict[str, float]:
    """Returns the proxy's metrics. Per-engine names end in the engine's index, as in up@0."""
    urls = [engine.url for engine in proxy.fleet.engines]
    return {
        sample.name.removeprefix("kvstore_conductor_").removeprefix("engine_")
        + (
            f"@{urls.index(sample.labels['engine'])}" if "engine" in sample.labels else ""
        ): sample.value
        for family in proxy.figures()
        for sample in family.samples
    }
