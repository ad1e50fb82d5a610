"""Summarises simulation runs as named metrics, with times in seconds and shares from 0 to 1."""

from __future__ import annotations

import random
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from statistics import correlation, fmean, pstdev, quantiles
from typing import Any, Final

from kvstore.conductor.admission import Objectives
from kvstore.conductor.conductor import ConductorOptions
from kvstore.conductor.cost import A800_LLAMA_70B_SERVED, preset
from kvstore.replay.workload import BLOCK_TOKENS
from kvstore.sim.cluster import Run, serve, serve_colocated, within
from kvstore.sim.engine import Served

Figures = dict[str, float]
# Blocks of shared prefixes get ids from SHARED_IDS upwards. Unshared blocks get lower ids.
SHARED_IDS: Final = 1 << 40


def simulate(requests: Sequence[Served], settings: Mapping[str, Any]) -> Run:
    """Runs one cluster simulation with the settings from an experiment file."""
    rest = dict(settings)
    cost = preset(rest.pop("cost", A800_LLAMA_70B_SERVED.name))
    cost = replace(cost, step_request_s=rest.pop("step_request_s", cost.step_request_s))
    # The "instances" setting selects a cluster whose engines do both prefill and decode.
    if "instances" in rest:
        return serve_colocated(requests, cost=cost, **rest)
    return serve(requests, ConductorOptions(cost=cost, **rest))


def figures_of(run: Run, objectives: Objectives) -> Figures:
    """Returns a run's metrics. The latencies cover only the requests that were not rejected."""
    done = [each for each in run.served if each.refused is None]
    late = sum(each.refused == "decode, late" for each in run.served)
    figures = {
        "refused": float(len(run.served) - len(done)),
        "refused_late": float(late),
        "copied_blocks": float(run.copied_blocks),
        "cached_share": sum(each.cached_tokens for each in done) / sum(e.tokens for e in done),
        "prefill_mean_s": fmean(each.prefill_s for each in done),
        "within_ttft": fmean(each.ttft_s <= objectives.ttft_s for each in done),
        "within_tbt": fmean(each.tbt_s <= objectives.tbt_s for each in done),
        "within_both": within(run.served, objectives),
        "within_mean_gap": fmean(each.mean_gap_s <= objectives.tbt_s for each in done),
    }
    for name in ("ttft", "tbt", "mean_gap"):
        values = [getattr(each, f"{name}_s") for each in done]
        hundredths = quantiles(values, n=100, method="inclusive")
        figures[f"{name}_mean_s"] = fmean(values)
        figures |= {f"{name}_p{each}_s": hundredths[each - 1] for each in (50, 90, 99)}
    return figures | _load_figures(run.loads)


def _load_figures(loads: Sequence[tuple[float, float]]) -> Figures:
    if len(loads) < 10:
        return {}
    prefill, decode = zip(*loads[4:], strict=True)  # The first minute is skipped as warm-up.
    varies = min(pstdev(prefill), pstdev(decode)) > 0
    return {
        "prefill_load_mean": fmean(prefill),
        "prefill_load_sd": pstdev(prefill),
        "decode_load_mean": fmean(decode),
        "decode_load_sd": pstdev(decode),
        "load_correlation": correlation(prefill, decode) if varies else 0.0,
    }


@dataclass(frozen=True, slots=True, kw_only=True)
class Prompts:
    """Describes a synthetic workload of equally long prompts with Poisson arrivals."""

    tokens: int
    output_tokens: int
    shared_tokens: int = 0  # `shared_tokens` is the length of each prompt's shared prefix.
    askers: int = 1  # `askers` is the mean number of requests that share one prefix.
    requests: int = 500

    def draw(self, rate_per_s: float, seed: int) -> list[Served]:
        """Generates the workload's requests at the given arrival rate."""
        rng = random.Random(seed)
        texts = max(1, self.requests // self.askers)
        shared, blocks = self.shared_tokens // BLOCK_TOKENS, -(-self.tokens // BLOCK_TOKENS)
        now, served = 0.0, []
        for number in range(self.requests):
            now += rng.expovariate(rate_per_s)
            text = SHARED_IDS + rng.randrange(texts) * blocks
            own = range(number * blocks, (number + 1) * blocks - shared)
            keys = (*range(text, text + shared), *own)
            served.append(Served(number, now, self.tokens, self.output_tokens, keys))
        return served


def highest_rates(
    systems: Mapping[str, Mapping[str, Any]], prompts: Prompts, rates: Sequence[float], seed: int
) -> Figures:
    """Finds the highest request rate at which each simulated cluster meets the SLOs.

    TTFT may rise to 10x its value at the lowest rate, and TBT to 5x. These SLOs come from
    Mooncake's arXiv report.
    """
    measured: dict[tuple[str, float], dict[str, float]] = {}
    for name, settings in systems.items():
        rest = {key: value for key, value in settings.items() if key != "judged_by"}
        for rate in rates:
            figures = figures_of(simulate(prompts.draw(rate, seed), rest), Objectives())
            measured[name, rate] = {
                "ttft": figures["ttft_p90_s"],
                "tbt": figures["mean_gap_p90_s"],
            }
    # All clusters get the same SLOs, based on their mean P90 latency at the lowest request rate.
    limits = {
        each: times * fmean(measured[name, rates[0]][each] for name in systems)
        for each, times in (("ttft", 10), ("tbt", 5))
    }
    result: Figures = {}
    for name, settings in systems.items():
        # The `judged_by` setting lists the SLOs that a cluster must meet: "ttft", "tbt" or both.
        judged_by = settings.get("judged_by", list(limits))
        for rate in rates:
            for each, limit in limits.items():
                result[f"{name}/{each}@{rate:g}"] = measured[name, rate][each] / limit
        late = [
            any(measured[name, rate][each] > limits[each] for each in judged_by) for rate in rates
        ]
        result[f"{name}/rate"] = max(rates[: [*late, True].index(True)], default=0.0)
    return result
