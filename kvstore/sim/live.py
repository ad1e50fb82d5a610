"""Validates the cluster simulator against a real-time run with real nodes and emulated engines.

The production scheduler routes the requests, and the engines (`live_engine`) sleep instead of
computing. The trace runs `speed` times faster than real time. Results are in trace seconds, so they
can be compared with `cluster.serve` on the same requests.
"""

from __future__ import annotations

import json
import secrets
import selectors
import tempfile
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import asdict, dataclass
from pathlib import Path
from statistics import fmean
from typing import Any, Final

from kvstore.conductor.conductor import Conductor, ConductorOptions, Decision
from kvstore.errors import InvalidArgument, KvstoreError
from kvstore.replay.processes import Child, NodeAddress, running, running_node
from kvstore.replay.replay import ReplayOptions, pool_size
from kvstore.replay.workload import Request, Workload, make_trace, summarize
from kvstore.sim.cluster import Run, requests_of, serve
from kvstore.sim.engine import Served
from kvstore.sim.live_engine import BLOCK_BYTES

ROUTERS: Final = ("random", "load_balancing", "kvcache_centric")
# A run is invalid if a slow benchmark machine adds more than 10% to the mean TTFT.
LATE_MAX: Final = 0.1
# Only a few chats run at once, so that even a short trace contains follow-up turns.
OPEN_CHATS: Final = 20


@dataclass(frozen=True, slots=True, kw_only=True)
class LiveOptions:
    """Configures a comparison of the simulator with emulated engines on real store nodes.

    The constructor raises InvalidArgument for invalid options.
    """

    engines: int = 4
    requests: int = 200
    # `rate_per_s` is the whole cluster's request rate, per second of simulated time.
    rate_per_s: float = 4.0
    speed: float = 10.0  # At a `speed` of 10, ten seconds of the trace take one real second.
    seeds: int = 1

    def __post_init__(self) -> None:
        if min(self.engines, self.requests, self.seeds) < 1:
            raise InvalidArgument("use 1 engine, 1 request and 1 seed or more")
        if not 0.01 <= self.speed <= 1000:
            raise InvalidArgument(f"speed={self.speed}; use 0.01 to 1000")


@dataclass(frozen=True, slots=True)
class Compared:
    """Holds the measured and the simulated mean TTFT for one routing policy and seed.

    The real run is sped up, so its TTFT is scaled back to normal speed for the comparison.
    """

    router: str
    seed: int
    measured_s: float
    simulated_s: float
    cached_share: float  # `cached_share` is the token hit ratio measured on real nodes.
    copied_blocks: int
    # A slow benchmark machine delays requests. `late_s` is the mean delay per request.
    late_s: float

    @property
    def in_time(self) -> bool:
        """Returns whether the host kept up with the trace. If not, the measurement is invalid."""
        return self.late_s <= LATE_MAX * self.simulated_s


def compare(options: LiveOptions, progress: Callable[[], None] = lambda: None) -> list[Compared]:
    """Runs each routing policy both on real nodes and in the simulator, once per seed.

    The seed determines the trace and the random router's choices. Calls `progress` after each
    comparison. Raises KvstoreError if a node or an engine fails.
    """
    shape = Workload(rate_per_s=options.rate_per_s, open_chats=OPEN_CHATS)
    traces = [make_trace(seed, options.requests, shape) for seed in range(options.seeds)]
    found = []
    with _running_nodes(options.engines, traces) as nodes:
        for seed, trace in enumerate(traces):
            for router in ROUTERS:
                settings = ConductorOptions(
                    prefill_instances=options.engines,
                    decode_instances=options.engines,
                    router=router,
                    seed=seed,
                )
                live = serve_live(requests_of(trace), settings, nodes, options.speed)
                # Like the real nodes, the simulated caches are large enough for every block.
                room = summarize(trace).distinct_blocks
                simulated = serve(requests_of(trace), settings, room)
                found.append(
                    Compared(
                        router,
                        seed,
                        fmean(each.ttft_s for each in live.served),
                        fmean(each.ttft_s for each in simulated.served),
                        sum(e.cached_tokens for e in live.served)
                        / sum(r.input_length for r in trace),
                        live.copied_blocks,
                        live.late_s / len(trace),
                    )
                )
                progress()
    return found


@contextmanager
def _running_nodes(count: int, traces: Sequence[Sequence[Request]]) -> Iterator[list[NodeAddress]]:
    """Starts the store nodes. Each has enough memory for all blocks of the largest trace."""
    largest = max(map(summarize, traces), key=lambda summary: summary.distinct_blocks)
    size = pool_size(ReplayOptions(block_bytes=BLOCK_BYTES), largest)
    memory = ("--dram", str(size.dram_bytes), "--reserve-blocks", str(size.reserve_blocks))
    with ExitStack() as stack:
        nodes = []
        for _ in range(count):
            folder = stack.enter_context(tempfile.TemporaryDirectory(prefix="kvstore-live-"))
            nodes.append(stack.enter_context(running_node(Path(folder), *memory))[0])
        yield nodes


def serve_live(
    requests: Sequence[Served],
    options: ConductorOptions,
    nodes: Sequence[NodeAddress],
    speed: float,
) -> Run:
    """Prefills the requests with one emulated engine per node. Raises KvstoreError on failure."""
    setup = {
        "nodes": [(node.address, node.token.hex()) for node in nodes],
        "cost": asdict(options.cost),
        "speed": speed,
        "salt": secrets.token_hex(16),  # A new salt prevents hits on the blocks of earlier runs.
    }
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="kvstore-live-")))
        selector = stack.enter_context(selectors.DefaultSelector())
        engines = []
        for number in range(len(nodes)):
            child = running(f"engine {number}", folder, "kvstore.sim.live_engine")
            engines.append(stack.enter_context(child))
            engines[-1].write([{**setup, "engine": number}])
            selector.register(engines[-1], selectors.EVENT_READ, engines[-1])
        _wait_for_all(selector, len(engines))
        run = _drive(list(requests), Conductor(options), engines, selector, speed)
        for engine in engines:
            engine.write([None])
        run.late_s += sum(each["late_s"] for each in _wait_for_all(selector, len(engines)))
    return run


def _drive(
    requests: list[Served],
    conductor: Conductor,
    engines: Sequence[Child],
    selector: selectors.BaseSelector,
    speed: float,
) -> Run:
    """Sends each request at its arrival time, and records the time of its first token."""
    run, arrivals = Run(requests), deque(requests)
    waiting: dict[int, tuple[Served, Decision]] = {}
    start_s = time.perf_counter()
    while arrivals or waiting:
        now = (time.perf_counter() - start_s) * speed
        if arrivals and arrivals[0].arrived_s <= now:
            request = arrivals.popleft()
            run.late_s += now - request.arrived_s
            decision = conductor.arrive(now, request.tokens, request.keys)
            waiting[request.number] = request, decision
            route = decision.route
            prompt = (request.tokens, request.keys, route.source, route.cached_blocks)
            engines[route.instance].write([(request.number, *prompt)])
            continue
        pause_s = (arrivals[0].arrived_s - now) / speed if arrivals else None
        for message in _messages(selector, pause_s):
            request, decision = waiting.pop(message["done"])
            request.first_token_s = (time.perf_counter() - start_s) * speed
            cached = message["cached_blocks"] * conductor.options.block_tokens
            request.cached_tokens = min(cached, request.tokens)
            run.copied_blocks += message["copied_blocks"]
            # Decoding is not emulated, so the request ends after its prefill.
            conductor.given_up(decision)
    return run


def _wait_for_all(selector: selectors.BaseSelector, count: int) -> list[dict[str, Any]]:
    """Waits for one message from each of `count` engines, and returns the messages."""
    found: list[dict[str, Any]] = []
    while len(found) < count:
        found += _messages(selector, None)
    return found


def _messages(selector: selectors.BaseSelector, pause_s: float | None) -> list[dict[str, Any]]:
    """Waits up to `pause_s` for messages from engines. Raises KvstoreError if one has failed."""
    found = []
    for key, _ in selector.select(pause_s):
        for line in key.data.lines():
            found.append(json.loads(line))
            if "error" in found[-1]:
                raise KvstoreError(f"{key.data.name}: {found[-1]['error']}")
    return found
