"""Compares the conductor's decisions on random states with naive versions of the papers'
algorithms.
"""

import json
import math
import random
import re
import time
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

import pytest
from nodes import until
from typer.testing import CliRunner

from kvstore.cli.main import app
from kvstore.conductor.admission import ADMISSIONS, DecodeForecast, Objectives, refuse_on_arrival
from kvstore.conductor.conductor import Conductor, ConductorOptions
from kvstore.conductor.cost import A800_LLAMA_70B, pipelined, preset
from kvstore.conductor.fit import LENGTHS_MIN, OFF_MAX, SAMPLES_MIN
from kvstore.conductor.options import ServeOptions
from kvstore.conductor.prefixes import Prefixes
from kvstore.conductor.router import ROUTERS, Candidate, Prompt, route
from kvstore.errors import InvalidArgument

COST = A800_LLAMA_70B


def algorithm_1(
    prompt: Prompt, candidates: list[Candidate], threshold: float
) -> tuple[float, int, int]:
    """Implements the Mooncake paper's Algorithm 1. Returns (best TTFT, instance, blocks copied)."""
    best_blocks, best_holder = 0, 0
    for i, candidate in enumerate(candidates):
        if candidate.own_blocks > best_blocks:
            best_blocks, best_holder = candidate.own_blocks, i
    best = (float("inf"), -1, 0)
    for i, candidate in enumerate(candidates):
        own = candidate.own_blocks
        ratio = 1.0 if not best_blocks else best_blocks / own if own else float("inf")
        if ratio <= threshold:
            copied, ttft_s = 0, candidate.queue_s
            ttft_s += COST.prefill(prompt.tokens, min(prompt.tokens, own * 512))
        else:
            copied = best_blocks - own
            ttft_s = candidate.queue_s + candidates[best_holder].sending_s
            ttft_s += COST.transfer(copied * 512)
            ttft_s += COST.prefill(prompt.tokens, min(prompt.tokens, best_blocks * 512))
        if ttft_s < best[0] - 1e-12:
            best = (ttft_s, i, copied)
    return best


def test_the_router_agrees_with_algorithm_1_on_random_states() -> None:
    rng = random.Random(1)
    copies = 0
    for _ in range(10_000):
        prompt = Prompt(rng.randint(1, 60_000), 512)
        blocks = -(-prompt.tokens // 512)
        candidates = [
            Candidate(rng.choice((0.0, rng.random() * 3)), rng.choice((0, rng.randint(0, blocks))))
            for _ in range(rng.randint(1, 12))
        ]
        candidates = [replace(each, sending_s=rng.choice((0.0, 0.5))) for each in candidates]
        threshold = rng.choice((1.0, 2.0, 5.0))
        chosen = route(
            "kvcache_centric", prompt, candidates, COST, balancing_threshold=threshold, rng=rng
        )
        ttft_s, instance, copied = algorithm_1(prompt, candidates, threshold)
        assert chosen.ttft_s == pytest.approx(ttft_s, abs=1e-9)
        assert chosen.instance == instance
        assert chosen.cached_blocks == candidates[instance].own_blocks + copied
        assert (chosen.source is not None) == (copied > 0)
        copies += copied > 0
    assert copies > 1_000


def test_each_router_looks_at_what_it_should() -> None:
    prompt = Prompt(8_192, 512)
    candidates = [Candidate(0.5, 16), Candidate(0.0, 0), Candidate(3.0, 16)]
    chosen = {
        router: route(router, prompt, candidates, COST, balancing_threshold=2, rng=random.Random(0))
        for router in ROUTERS
    }
    assert chosen["load_balancing"].instance == 1
    assert chosen["cache_aware"].instance == 0
    assert (chosen["kvcache_centric"].instance, chosen["kvcache_centric"].source) == (1, 0)
    assert chosen["random"].source is None


def test_prefixes_match_like_sets() -> None:
    rng = random.Random(2)
    prefixes, held = Prefixes(5), [set[int]() for _ in range(5)]
    for _ in range(3_000):
        instance, keys = rng.randrange(5), rng.sample(range(30), rng.randint(0, 8))
        if rng.random() < 0.6:
            prefixes.add(instance, keys)
            held[instance] |= set(keys)
        else:
            prefixes.remove(instance, keys)
            held[instance] -= set(keys)
        chain = rng.sample(range(30), 6)
        runs = [
            next((depth for depth, key in enumerate(chain) if key not in keys_held), 6)
            for keys_held in held
        ]
        assert prefixes.match(chain) == runs


def test_cached_prefills_cost_what_was_measured() -> None:
    """The times (FAST paper, Figure 14, 95% cached) were not used to fit the cost model."""
    measured_s = {8_000: 0.134, 16_000: 0.227, 32_000: 0.406, 64_000: 0.882, 128_000: 2.329}
    for tokens, seconds in measured_s.items():
        assert COST.prefill(tokens, tokens * 95 // 100) == pytest.approx(seconds, rel=0.15)


def test_a_group_shares_long_prompts_and_pipelines_short_ones() -> None:
    assert pipelined(12.0, 1, 1) == (12.0, 12.0)
    assert pipelined(12.0, 1, 3) == (12.0, 4.0)
    assert pipelined(12.0, 4, 3) == (6.0, 4.0)


def test_the_forecast_counts_who_will_decode() -> None:
    rng = random.Random(3)
    forecast, starts = DecodeForecast(5.0), list[float]()
    for _ in range(2_000):
        if starts and rng.random() < 0.4:
            forecast.finish(starts.pop(rng.randrange(len(starts))))
        else:
            starts.append(rng.random() * 20)
            forecast.start(starts[-1])
        when_s = rng.random() * 25
        assert forecast.at(when_s) == sum(when_s - 5.0 <= start <= when_s for start in starts)


def test_each_admission_policy_refuses_by_what_it_looks_at() -> None:
    objectives = Objectives(ttft_s=10, tbt_s=0.1)

    def refused(**times_s: float) -> list[str]:
        usual = {"ttft_s": 1.0, "tbt_now_s": 0.05, "tbt_then_s": 0.05}
        return [
            name for name in ADMISSIONS if refuse_on_arrival(name, objectives, **usual | times_s)
        ]

    assert refused() == []
    assert refused(ttft_s=11) == ["baseline", "early", "predictive"]
    assert refused(tbt_now_s=0.2) == ["early"]
    assert refused(tbt_then_s=0.2) == ["predictive"]


def test_a_hot_prefix_spreads_and_evicted_blocks_are_forgotten() -> None:
    conductor = Conductor(ConductorOptions(prefill_instances=4, decode_instances=1))
    chains = [[*range(12), 100 + number] for number in range(8)]
    places = [conductor.arrive(0.0, 13 * 512, chain).route.instance for chain in chains]
    assert set(places) == {0, 1, 2, 3}
    assert min(conductor.prefixes.match(chains[0])) == 12
    conductor.evicted(2, [5])
    assert conductor.prefixes.match(range(12)) == [12, 12, 5, 12]


@pytest.mark.long
def test_a_decision_takes_under_a_millisecond() -> None:

    def best_s():
        conductor = Conductor(ConductorOptions(prefill_instances=64, decode_instances=64))
        keys = [number.to_bytes(32, "big") for number in range(500)]
        for instance in range(64):
            conductor.prefixes.add(instance, keys[: instance * 7])
        took_s = []
        for _ in range(30):
            begun_s = time.perf_counter()
            conductor.arrive(0.0, 500 * 512, keys)
            took_s.append(time.perf_counter() - begun_s)
        return min(took_s)

    # A shared host's core can run at half its speed for seconds on end.
    until(lambda: best_s() < 1e-3, 60)


def test_wrong_options_are_refused() -> None:
    with pytest.raises(InvalidArgument, match="use random, load_balancing"):
        ConductorOptions(prefill_instances=1, decode_instances=1, router="best")
    with pytest.raises(InvalidArgument, match="needs instances"):
        ConductorOptions(prefill_instances=0, decode_instances=1)
    with pytest.raises(InvalidArgument, match="a800-llama-70b"):
        preset("abacus")


@pytest.mark.parametrize("value", [-1.0, 0.0, math.nan, math.inf])
@pytest.mark.parametrize("option", ["ttft-s", "tbt-s", "drain-s"])
def test_seconds_that_make_no_sense_are_refused_by_name(option: str, value: float) -> None:
    if (option, value) == ("drain-s", 0.0):
        return  # A drain time of 0 is valid and means not to wait.
    serve = ["conductor", "serve", "--engine", "http://127.0.0.1:1", "--listen", "no address"]
    refused = CliRunner().invoke(app, [*serve, f"--{option}={value}"])
    assert refused.exit_code == 2
    assert f"error: {option.replace('-', '_')}={value}; use" in refused.output


def test_a_router_that_needs_a_master_says_so() -> None:
    serve = ["conductor", "serve", "--engine", "http://127.0.0.1:1", "--listen", "no address"]
    refused = CliRunner().invoke(app, [*serve, "--router", "kvcache_centric"])
    assert refused.exit_code == 2
    assert "--master HOST:PORT" in refused.output
    engines = ("http://127.0.0.1:1",)
    assert ServeOptions(engines=engines).router == "cache_aware"
    assert ServeOptions(engines=engines, master="a:1").router == "kvcache_centric"


@pytest.mark.parametrize(
    "options", [["--ttft-s=30"], ["--tbt-s=1"], ["--master-ca=ca.pem"], ["--engine=http://A:80/"]]
)
def test_options_without_effect_are_refused(options: list[str]) -> None:
    serve = ["conductor", "serve", "--engine", "http://a", "--listen", "no address"]
    refused = CliRunner().invoke(app, [*serve, *options])
    assert refused.exit_code == 2
    assert re.search("have an effect only|has an effect only|is given twice", refused.output)


@pytest.mark.parametrize("url", ["http://user:secret@a:1", "user:secret@a:1"])
def test_a_password_in_a_url_is_refused_and_not_shown(url: str) -> None:
    with pytest.raises(InvalidArgument, match="leave it out") as refused:
        ServeOptions(engines=(url,))
    assert "secret" not in str(refused.value)


@pytest.mark.parametrize(
    "wrong", [{"prefill_s": math.nan}, {"step_s": -1.0}, {"link_bytes_per_s": 0}, {"step_s": "1"}]
)
def test_cost_models_that_make_no_sense_are_refused(wrong: dict[str, Any], tmp_path: Path) -> None:
    file = tmp_path / "mine.json"
    file.write_text(json.dumps({**asdict(COST), **wrong}))
    with pytest.raises(InvalidArgument, match=next(iter(wrong))):
        preset(str(file))


def test_samples_that_make_no_model_are_refused(tmp_path: Path) -> None:
    rng = random.Random(4)
    told = " ".join(CliRunner().invoke(app, ["conductor", "fit", "--help"]).output.split())
    assert f"more than {OFF_MAX:.0%} in the median" in told
    assert f"needs {SAMPLES_MIN} samples or more, with prompts of {LENGTHS_MIN} lengths" in told
    for lengths, reason in (((1000,), "different lengths"), ((1, 1000, 100_000), "no model fits")):
        rows = [f"{rng.choice(lengths)},0,{10 ** rng.uniform(-2, 2)}" for _ in range(50)]
        (tmp_path / "p.csv").write_text("\n".join(["tokens,cached_tokens,seconds", *rows]))
        refused = CliRunner().invoke(app, ["conductor", "fit", str(tmp_path / "p.csv")])
        assert refused.exit_code == 2
        assert not refused.stdout
        assert reason in refused.stderr


def test_a_cost_model_is_found_again_from_its_own_times(tmp_path: Path) -> None:
    rng = random.Random(3)
    prefill = ["tokens,cached_tokens,seconds"]
    for _ in range(60):
        tokens = rng.randint(500, 100_000)
        cached = rng.choice((0, rng.randint(0, tokens)))
        prefill.append(
            f"{tokens},{cached},{COST.prefill(tokens, cached) * rng.uniform(0.98, 1.02)}"
        )
    decode = ["requests,context_tokens,seconds"]
    for _ in range(60):
        batch = rng.randint(1, 64)
        decode.append(f"{batch},{batch * 5000},{COST.step(batch, batch * 5000)}")
    (tmp_path / "p.csv").write_text("\n".join(prefill))
    (tmp_path / "d.csv").write_text("\n".join(decode))
    told = CliRunner().invoke(
        app,
        ["conductor", "fit", str(tmp_path / "p.csv"), "--decode", str(tmp_path / "d.csv")],
    )
    (tmp_path / "mine.json").write_text(told.stdout)
    mine = preset(str(tmp_path / "mine.json"))
    said = f"a prompt of 1,000 tokens takes {mine.prefill(1000, 0):.3f} s"
    # The printed example lets a user notice times given in milliseconds by mistake.
    assert said in told.stderr
    for tokens, cached in ((1000, 0), (50_000, 0), (50_000, 40_000)):
        assert mine.prefill(tokens, cached) == pytest.approx(COST.prefill(tokens, cached), rel=0.03)
    assert mine.step(20, 100_000) == pytest.approx(COST.step(20, 100_000), rel=0.01)
    for wrong in ("10,20,1", "10,0,nan", "10,0,0", "-1,0,1"):
        (tmp_path / "p.csv").write_text("\n".join([*prefill, wrong]))
        refused = CliRunner().invoke(app, ["conductor", "fit", str(tmp_path / "p.csv")])
        assert refused.exit_code == 2
        assert "line 62, column" in refused.output
    (tmp_path / "p.csv").write_text("tokens,seconds\n1,2\n")
    refused = CliRunner().invoke(app, ["conductor", "fit", str(tmp_path / "p.csv")])
    assert refused.exit_code == 2
    assert "cached_tokens" in refused.output
