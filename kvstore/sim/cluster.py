"""A serving cluster on virtual time, around the conductor that a real one uses.

Prefill instances compute prompts one after the other and keep the blocks in their DRAM; decode
instances run continuous batches. The KV of a prompt streams to its decode instance while it is
computed. Or instances do both, as engines do that are not taken apart. Blocks copied between
instances share their links, one transfer after the other. Nothing is random but the router's draws.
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

SAMPLE_S: Final = 15.0  # between two looks at the loads
DRAM_BLOCKS: Final = 5_859  # of 160 MiB: 1 TB in each instance


@dataclass(slots=True)
class Run:
    """What a simulation did. `loads`: of prefill and decode, each 15 seconds."""

    served: list[Served]
    loads: list[tuple[float, float]] = field(default_factory=list)
    copied_blocks: int = 0
    late_s: float = 0.0  # what a live run took longer than meant, all requests together


class _PrefillInstances:
    """Their queues, memories and links."""

    def __init__(self, options: ConductorOptions, dram_blocks: int) -> None:
        count = options.prefill_instances
        self.options = options
        self.caches = [_core.PolicyCache("lru", dram_blocks) for _ in range(count)]
        self.free_s = [0.0] * count
        self.sending_s = [0.0] * count
        self.receiving_s = [0.0] * count
        self.ready_s: list[dict[int, float]] = [{} for _ in range(count)]  # blocks being computed
        self.copied_blocks = 0

    def prefill(self, now: float, request: Served, decision: Decision) -> tuple[float, list[int]]:
        """When the prompt will be computed, and which blocks its instance evicts for it."""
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
        """When the missing blocks have come from who holds them."""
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
    """A trace as requests to serve; those of one tick are spread over it."""
    return [
        Served(number, due_s, row.input_length, max(1, row.output_length), tuple(row.hash_ids))
        for number, (row, due_s) in enumerate(zip(trace, due_times_s(trace, speed), strict=True))
    ]


def serve(
    requests: Sequence[Served], options: ConductorOptions, dram_blocks: int = DRAM_BLOCKS
) -> Run:
    """Serves requests by a conductor with prefill and decode instances apart."""
    conductor = Conductor(options)
    prefills = _PrefillInstances(options, dram_blocks)
    engines = [Engine(options.cost) for _ in range(options.decode_instances)]
    decisions: dict[int, Decision] = {}
    run = Run(list(requests))
    # (when, order, the request whose prompt is done or None, engine to wake)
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
            continue  # it was told to wake earlier since
        if engine.next_s < math.inf:
            heappush(events, (engine.next_s, order, None, number))
            order += 1
    run.copied_blocks = prefills.copied_blocks
    return run


def serve_coupled(
    requests: Sequence[Served],
    instances: int,
    mode: str = "whole",
    cost: CostModel = A800_LLAMA_70B_SERVED,
) -> Run:
    """Serves requests by instances that do both; each goes to the one with the fewest."""
    if instances < 1 or mode not in MODES:
        raise InvalidArgument(f"use 1 instance or more, in one of the modes {', '.join(MODES)}")
    engines = [Engine(cost, mode) for _ in range(instances)]
    events: list[tuple[float, int]] = []  # when, which engine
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
                continue  # it was told to wake earlier since
            engines[number].wake(now)
        if engines[number].next_s < math.inf:
            heappush(events, (engines[number].next_s, number))
    return Run(list(requests))


def within(served: Sequence[Served], objectives: Objectives) -> float:
    """Share of requests that met both objectives."""
    met = [
        each.refused is None and each.ttft_s <= objectives.ttft_s and each.tbt_s <= objectives.tbt_s
        for each in served
    ]
    return sum(met) / len(met)
