"""Runs the proxy as a process, with graceful shutdown.

1. The proxy serves until it gets SIGTERM or SIGINT.
2. The proxy then refuses new requests, and waits for the open responses to finish.
3. After `drain_s` or a second signal, it aborts the remaining responses and stops.
"""

from __future__ import annotations

import asyncio
import logging
import resource
import signal
from typing import Final, TextIO

from aiohttp import web
from aiohttp.http import HttpProcessingError

from kvstore.conductor.options import ServeOptions
from kvstore.conductor.serve import Proxy
from kvstore.config import parse_seconds, split_address
from kvstore.daemon.log import Log
from kvstore.daemon.metrics import serving
from kvstore.errors import CannotListen

TICK_S: Final = 0.1
# During shutdown, the conductor logs the number of unfinished responses at this interval.
DRAIN_LOG_S: Final = 10.0
# In the last stage of shutdown, aiohttp waits this long and then aborts any open responses.
CUT_S: Final = 0.5


def run_conductor(
    options: ServeOptions, *, listen: str, metrics: str | None, drain_s: float, err: TextIO
) -> None:
    """Serves until SIGTERM or SIGINT, then waits up to `drain_s` for open responses to finish.

    Raises InvalidArgument or CannotListen if the proxy cannot start.
    """
    parse_seconds(drain_s, "drain_s", zero=True)
    split_address(listen, "listen")
    _raise_file_limit()
    asyncio.run(_run(options, listen, metrics, drain_s, Log(err, "text", "conductor")))


async def _run(
    options: ServeOptions, listen: str, metrics: str | None, drain_s: float, log: Log
) -> None:
    signals = asyncio.Queue[int]()
    for number in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(number, signals.put_nowait, number)
    proxy = Proxy(options, log)
    logging.getLogger("aiohttp.server").addFilter(_should_log)
    runner = web.AppRunner(
        proxy.app,
        access_log=None,
        handler_cancellation=True,  # If a client disconnects, cancel its request at the engine.
        shutdown_timeout=CUT_S,
    )
    with serving(metrics, proxy.figures, log=log) as page:
        await runner.setup()
        try:
            host, port = split_address(listen, "listen")
            try:
                await web.TCPSite(runner, host, port).start()
            except OSError as error:
                raise CannotListen(f"cannot listen on {listen}: {error.strerror}") from None
            where = {"metrics": f"http://{page}/metrics"} if page else {}
            address = f"{listen.rpartition(':')[0]}:{runner.addresses[0][1]}"
            known = {
                "address": address,
                "engines": len(proxy.fleet.engines),
                "router": options.router,
            }
            log.write("info", "listening", {**known, **where})
            await signals.get()
            cut = await _drain(proxy, signals, drain_s, log)
        finally:
            await runner.cleanup()
    log.write("warning" if cut else "info", "stopped", {"answers_cut": cut})


async def _drain(proxy: Proxy, signals: asyncio.Queue[int], drain_s: float, log: Log) -> int:
    """Refuses new requests and waits for the open ones. Returns how many are still unfinished."""
    proxy.closing = True
    loop = asyncio.get_running_loop()
    begun_s, logged_s = loop.time(), -DRAIN_LOG_S
    while proxy.answers and signals.empty():
        waited_s = loop.time() - begun_s
        if waited_s >= drain_s:
            break
        if waited_s - logged_s >= DRAIN_LOG_S:
            logged_s = waited_s
            what = "1 answer" if proxy.answers == 1 else f"{proxy.answers} answers"
            fields = {"at_most_s": round(drain_s - waited_s)}
            log.write("info", f"waiting for {what}; another signal cuts them", fields)
        await asyncio.sleep(TICK_S)
    return proxy.answers


def _should_log(record: logging.LogRecord) -> bool:
    """Hides aiohttp's messages about malformed requests, so that a client cannot flood the log."""
    error = record.exc_info[1] if record.exc_info else None
    return not isinstance(error, HttpProcessingError | web.RequestPayloadError)


def _raise_file_limit() -> None:
    """Increases the limit on file descriptors, because each request needs at least two."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft != hard:
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
