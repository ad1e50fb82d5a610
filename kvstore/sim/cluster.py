"""Simulates a serving cluster on virtual time, using the production scheduler.

`serve` models a disaggregated cluster. Prefill instances compute one prompt at a time, cache its
blocks in DRAM, and stream its KV to a decode instance during the prefill. Decode instances run
continuous batches. Each link carries one copy of blocks at a time.

`serve_colocated` models colocated instances. Only the random router uses randomness.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, field
from heapq import heappop, heappush
from typing import Final

from kvstore import _core
from kvstore.conductor.admission import Objectives
from kvstore.conductor.conductor import Conductor, ConductorOptions, Decision
from kvstore.conductor.cost import A800_LLAMA_70B_SERVED, CostModel
from kvstore.errors import InvalidArgument
from kvstore.replay.replay import due_times_s
from kvstore.replay.workload import Request
from kvstore.sim.engine import MODES, Engine, Served

SAMPLE_S: Final = 15.0  # SAMPLE_S is the interval between samples of the cluster's load.
DRAM_BLOCKS: Final = 5_859  # At 160 MiB per block, each instance caches about 1 TB.


@dataclass(slots=True)
class Run:
    """Holds a simulation's results."""

    served: list[Served]
    # `loads` holds samples of (prefill load, decode load). A load above 1.0 violates the SLO.
    loads: list[tuple[float, float]] = field(default_factory=list)
    copied_blocks: int = 0
    # In a real-time run, `late_s` is the total time by which the requests fell behind schedule.
    late_s: float = 0.0


class _PrefillInstances:
    """Simulates the queues, DRAM caches and network links of the prefill instances."""

    def __init__(self, options: ConductorOptions, dram_blocks: int) -> None:
        count = options.prefill_instances
        self.options = options
        self.caches = [_core.PolicyCache("lru", dram_blocks) for _ in range(count)]
        self.free_s = [0.0] * count
        self.sending_s = [0.0] * count
        self.receiving_s = [0.0] * count
        # `ready_s[instance][block]` is the time at which the block's KV will have been computed.
        self.ready_s: list[dict[int, float]] = [{} for _ in range(count)]
        self.copied_blocks = 0

    def prefill(self, now: float, request: Served, decision: Decision) -> tuple[float, list[int]]:
        """Queues a prefill. Returns its completion time, and the blocks that it evicts."""
        options, route = self.options, decision.route
        instance = route.instance
        own_blocks, evicted = self.caches[instance].use(request.keys)
        begin_s = max(now, self.free_s[instance])
        if route.source is not None:
            begin_s = max(begin_s, self._copy(now, request, decision, own_blocks))
        cached = min(route.cached_blocks * options.block_tokens, request.tokens)
        request.cached_tokens = cached
        request.prefill_s = options.cost.prefill(request.tokens, cached)
        latency_s, busy_s = options.prefill_times(
            request.prefill_s, request.tokens, route.cached_blocks
        )
        self.free_s[instance] = begin_s + busy_s
        ready_s = self.ready_s[instance]
        ready_s.update(dict.fromkeys(request.keys[own_blocks:], begin_s + latency_s))
        for key in evicted:
            ready_s.pop(key, None)
        return begin_s + latency_s, evicted

    def _copy(self, now: float, request: Served, decision: Decision, own_blocks: int) -> float:
        """Simulates fetching a cached prefix from another instance. Returns the completion time."""
        route = decision.route
        assert route.source is not None
        last = request.keys[route.cached_blocks - 1]
        begin_s = max(
            now,
            self.ready_s[route.source].get(last, 0.0),
            self.sending_s[route.source],
            self.receiving_s[route.instance],
        )
        missing = route.cached_blocks - own_blocks
        end_s = begin_s + self.options.cost.transfer(missing * self.options.block_tokens)
        self.sending_s[route.source] = self.receiving_s[route.instance] = end_s
        self.copied_blocks += missing
        return end_s


def requests_of(trace: Sequence[Request], speed: float = 1.0) -> list[Served]:
    """Converts a trace to simulated requests, spreading out those with equal timestamps."""
    return [
        Served(number, due_s, row.input_length, max(1, row.output_length), tuple(row.hash_ids))
        for number, (row, due_s) in enumerate(zip(trace, due_times_s(trace, speed), strict=True))
    ]


def serve(
    requests: Sequence[Served], options: ConductorOptions, dram_blocks: int = DRAM_BLOCKS
) -> Run:
    """Simulates serving the requests on disaggregated prefill and decode instances."""
    conductor = Conductor(options)
    prefills = _PrefillInstances(options, dram_blocks)
    engines = [Engine(options.cost) for _ in range(options.decode_instances)]
    decisions: dict[int, Decision] = {}
    run = Run(list(requests))
    # An event is (time, sequence number, request, decode engine).
    # If an event's request is None, the event just wakes the engine.
    events: list[tuple[float, int, Served | None, int]] = []
    arrivals = iter(requests)
    arrival = next(arrivals, None)
    order, sampled_s = 0, 0.0
    while arrival is not None or events:
        now = events[0][0] if events else math.inf
        if arrival is not None and arrival.arrived_s <= now:
            now = arrival.arrived_s
            while sampled_s <= now:
                run.loads.append(conductor.loads(sampled_s))
                sampled_s += SAMPLE_S
            decision = conductor.arrive(now, arrival.tokens, arrival.keys)
            arrival.refused = decision.refused
            if decision.refused is None:
                decisions[arrival.number] = decision
                done_s, evicted = prefills.prefill(now, arrival, decision)
                conductor.evicted(decision.route.instance, evicted)
                heappush(events, (done_s, order, arrival, decision.decode))
                order += 1
            arrival = next(arrivals, None)
            continue
        _, _, computed, number = heappop(events)
        engine = engines[number]
        if computed is not None:
            computed.first_token_s = now
            computed.refused = conductor.prefilled(decisions[computed.number], computed.tokens)
            if computed.refused is None:
                engine.join(now, computed)
        elif engine.next_s == now:
            for request in engine.wake(now):
                conductor.finished(decisions.pop(request.number), request.tokens)
        else:
            continue  # The engine's wake-up time has changed since this event was queued.
        if engine.next_s < math.inf:
            heappush(events, (engine.next_s, order, None, number))
            order += 1
    run.copied_blocks = prefills.copied_blocks
    return run


def serve_colocated(
    requests: Sequence[Served],
    instances: int,
    mode: str = "whole",
    cost: CostModel = A800_LLAMA_70B_SERVED,
) -> Run:
    """Simulates a cluster in which every engine does both prefill and decode.

    Each request goes to the engine with the fewest unfinished requests.
    """
    if instances < 1 or mode not in MODES:
        raise InvalidArgument(f"use 1 instance or more, in one of the modes {', '.join(MODES)}")
    engines = [Engine(cost, mode) for _ in range(instances)]
    events: list[tuple[float, int]] = []  # An event is (wake-up time, engine number).
    arrivals = iter(requests)
    arrival = next(arrivals, None)
    while arrival is not None or events:
        if arrival is not None and (not events or arrival.arrived_s <= events[0][0]):
            number = min(range(instances), key=lambda i: engines[i].requests)
            engines[number].submit(arrival.arrived_s, arrival)
            arrival = next(arrivals, None)
        else:
            now, number = heappop(events)
            if engines[number].next_s != now:
                continue  # The engine's wake-up time has changed since this event was queued.
            engines[number].wake(now)
        if engines[number].next_s < math.inf:
            heappush(events, (engines[number].next_s, number))
    return Run(list(requests))


def within(served: Sequence[Served], objectives: Objectives) -> float:
    """Returns the fraction of requests that were admitted and met the TTFT and TBT objectives."""
    met = [
        each.refused is None and each.ttft_s <= objectives.ttft_s and each.tbt_s <= objectives.tbt_s
        for each in served
    ]
    return sum(met) / len(met)
