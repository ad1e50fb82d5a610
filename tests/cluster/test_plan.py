"""Tests the live hit-ratio curve against real stores, `kvstore plan` and `kvstore trace record`."""

import json
import signal
import subprocess
import time
from dataclasses import replace
from xml.etree import ElementTree as ET

import numpy as np
import prompts
import pytest
from barrier import barrier
from command import COMMAND, environment
from nodes import MIB, MasterProcess, NodeProcess, until
from pool import Pool
from prompts import SPEC, hit_ratio, keys_of, serve
from test_misses import run
from test_standby import Replicated

import kvstore
from kvstore import _core
from kvstore.demand import demand_of
from kvstore.replay.record import Recording
from kvstore.replay.workload import Request, make_trace, read_trace, write_trace
from kvstore.sim.cache import replay_cache
from kvstore.sim.plan import plan_of_store, plan_of_trace

LLAMA = {"num_hidden_layers": 32, "num_attention_heads": 32, "hidden_size": 4096}
LLAMA |= {"num_key_value_heads": 8, "torch_dtype": "bfloat16", "model_type": "llama"}
PRICES = ("--dram-price", 1, "--gpu-price", 2, "--prefill-speed", 1000)


def chats(count, seed, requests):
    """Returns requests drawn uniformly from `count` 16-block prompts, so hits grow linearly
    with size.
    """
    lots = np.random.default_rng(seed).integers(0, count, requests)
    return [
        Request(at, 16 * 512, 1, tuple(range(16 * lot, 16 * lot + 16)))
        for at, lot in enumerate(lots.tolist())
    ]


def curve_after(store, trace):
    blocks = sum(len(request.hash_ids) for request in trace)
    until(lambda: store.demand().curve.blocks >= 0.97 * blocks, 30)
    time.sleep(2)  # The curve holds each request back for up to 1.5 s, to put them in order.
    return store.demand().curve


def assert_close(curve, trace, blocks, policy="lru", within=0.05):
    for factor in (0.25, 0.5, 1, 2, 4, 8):
        expected = replay_cache(trace, policy, int(factor * blocks)).block_hit_ratio
        assert curve.at(factor).hit_ratio == pytest.approx(expected, abs=within), factor


@pytest.mark.slow
def test_a_store_samples_its_keys_and_measures_its_size_beside_other_ranks():
    trace = chats(1200, 1, 6000)
    with (
        kvstore.open(SPEC, dram=64 * MIB) as store,
        store.attach(replace(SPEC, model="unmatched")) as other,
    ):
        assert store.demand().curve.points == ()
        for request in trace:
            keys = keys_of(request.hash_ids)
            serve(store, keys, step=16)
            assert other.put(keys, prompts.blocks_of(keys)).ok
        curve = curve_after(store, trace)
    assert (curve.dram_bytes, curve.policy, curve.sample > 1) == (64 * MIB, "lru", True)
    assert curve.held_blocks == pytest.approx(8192, rel=0.12)
    assert_close(curve, trace, 8192, within=0.06)
    assert [point.filled for point in curve.points] == [True] * 4 + [False] * 2


class InTurn:
    """Sends matches to several stores in round-robin order."""

    def __init__(self, stores):
        self.stores = stores

    def match_prefix(self, keys):
        self.stores.append(self.stores.pop(0))
        return self.stores[0].match_prefix(keys)

    def __getattr__(self, name):
        return getattr(self.stores[0], name)


def cluster(pool, masters, nodes, mib, **options):
    """Starts a cluster. Returns the masters' addresses and one store connected to each master."""
    addresses = [pool.master.address]
    for number in range(1, masters):
        (pool.folder / str(number)).mkdir()
        master = MasterProcess(pool.folder / str(number))
        pool.callback(master.kill)
        addresses.append(master.address)
    for _ in range(nodes):
        node = NodeProcess(pool.folder, dram=mib * MIB, master=",".join(addresses), **options)
        pool.callback(node.kill)
    patient = {"timeout_s": 10, "match_timeout_s": 2}
    stores = [pool.enter_context(kvstore.connect(at, SPEC, **patient)) for at in addresses]
    until(lambda: all(store.usage().pool_bytes == nodes * mib * MIB for store in stores))
    barrier(masters=addresses, copies=False)
    return addresses, stores


@pytest.mark.slow
def test_three_masters_have_one_curve_and_one_recording(tmp_path, set_timing):
    trace, file = chats(150, 2, 1200), tmp_path / "recorded.jsonl.gz"
    with Pool(tmp_path) as pool:
        addresses, stores = cluster(pool, 3, 2, 2)
        assert "no curve yet" in run("plan", "--connect", addresses[0], code=2)
        words = [*COMMAND, "trace", "record", str(file), "--connect", ",".join(addresses)]
        recorder = subprocess.Popen(words, env=environment(), stderr=subprocess.PIPE, text=True)
        pool.callback(recorder.kill)
        pool.enter_context(recorder.stderr)
        assert "recording" in recorder.stderr.readline()
        in_turn = InTurn(list(stores))
        for request in trace:
            serve(in_turn, keys_of(request.hash_ids), step=16)
        recorder.send_signal(signal.SIGINT)
        assert recorder.wait(30) == 0
        for store in stores:
            assert_close(curve_after(store, trace), trace, 960)
        plan = json.loads(run("plan", "--connect", addresses[1], "--json"))
        set_timing(recent_period=1)
        assert "twice the memory" in run("stat", addresses[2])
    assert [size["dram_bytes"] // MIB for size in plan["sizes"] if size["today"]] == [4]
    assert plan["token_bytes"] == pytest.approx(4096 / 16, rel=0.15)

    # One block of the recorded trace covers 16 store blocks of 16 tokens.
    recorded = list(read_trace(file))
    assert {(request.input_length, len(request.hash_ids)) for request in recorded} == {(256, 1)}
    lots = sorted(np.unique([each.hash_ids[0] for each in trace], return_counts=True)[1])
    ids, counts = np.unique([each.hash_ids[0] for each in recorded], return_counts=True)
    assert (ids.tolist(), sorted(counts)) == (list(range(len(lots))), lots)


@pytest.mark.slow
def test_a_master_counts_the_blocks_that_are_evicted_before_it_hears_of_them(tmp_path):
    with Pool(tmp_path) as pool:
        _, (idle, busy) = cluster(pool, 2, 1, 2, policy="lru")
        sizes = []
        for prompt in range(600):  # The node replaces its 512 blocks about twice a second.
            serve(busy, keys_of(range(16 * prompt, 16 * prompt + 16)), step=16)
            sizes.append(idle.demand().curve.held_blocks)
            time.sleep(0.01)
    assert 375 < np.median(sizes[300:]) < 1000  # On a busy machine, evictions are reported late.


@pytest.mark.parametrize("block_tokens", [16, 48, 1024])
def test_a_recording_keeps_the_shared_prefixes_whatever_a_blocks_size(tmp_path, block_tokens):
    spec, file = replace(SPEC, block_tokens=block_tokens), tmp_path / "t.jsonl"
    with (
        NodeProcess(tmp_path) as node,
        kvstore.connect(node.address, spec, match_timeout_s=9) as store,
    ):
        words = [*COMMAND, "trace", "record", str(file), "--connect", node.address]
        with subprocess.Popen(words, env=environment(), stderr=subprocess.PIPE) as recorder:
            recorder.stderr.readline()
            for tail in (2, 3):
                store.match_prefix(store.keys([1] * 3072 + [tail] * 3072))
            recorder.terminate()
    first, second = read_trace(file)
    assert first.hash_ids == tuple(range(12))
    assert second.hash_ids == (*range(6), *range(12, 18))
    with NodeProcess(tmp_path) as node:
        asked = ["trace", "record", file, "--connect", node.address, "--seconds", 0.1]
        assert "--force replaces it" in run(*asked, code=2)
        assert "no prefix was matched" in run(*asked, "--force", code=2)
    assert (len(list(read_trace(file))), list(tmp_path.glob("*.part"))) == (2, [])


def test_a_recording_outlives_a_servers_restart(tmp_path):
    with NodeProcess(tmp_path) as node:
        warnings, rounds = [], []

        def over():
            rounds.append(time.monotonic())
            if len(rounds) == 2:
                node.restart()
            with kvstore.connect(node.address, SPEC, timeout_s=9, match_timeout_s=9) as store:
                store.match_prefix(store.keys([1] * 16 * (1 if len(rounds) == 1 else 2)))
            return 32 in lengths or rounds[-1] - rounds[0] > 60

        lengths = []
        lengths.extend(
            each.input_length for each in Recording([node.address], b"", over, warnings.append)
        )
    assert (lengths[0], lengths[-1], len(warnings)) == (16, 32, 1)


@pytest.fixture
def trace(tmp_path):
    write_trace(
        tmp_path / "t.jsonl",
        [replace(each, timestamp_ms=each.timestamp_ms * 1000) for each in chats(64, 3, 2001)],
    )
    return tmp_path / "t.jsonl"


def test_a_plan_from_a_trace_names_the_cheapest_size(trace, tmp_path):
    (tmp_path / "config.json").write_text(json.dumps(LLAMA), encoding="utf-8-sig")
    asked = ["plan", trace, "--model", tmp_path, "--dram", "24GiB"]
    plan = json.loads(run(*asked, *PRICES, "--json").splitlines()[-1])
    assert plan["token_bytes"] == 128 << 10
    assert plan["hourly_tokens"] == pytest.approx(8192 * 3600, rel=0.001)
    (today,) = [size for size in plan["sizes"] if size["today"]]
    assert today["hit_ratio"] == replay_cache(list(read_trace(trace)), "lru", 384).token_hit_ratio
    gpus = 8.192 * (1 - today["hit_ratio"])
    assert today["monthly_cost"] == pytest.approx(24 + gpus * 2 * 730, rel=0.001)
    assert [size["dram_bytes"] >> 30 for size in plan["sizes"] if size["cheapest"]] == [64]

    shown = run(*asked, "--dram-price", 9000, *PRICES[2:], "--ssd-price", 1, "--json")
    plan = json.loads(shown.splitlines()[-1])
    assert (plan["sizes"][-1]["dram_bytes"] >> 30, plan["sizes"][-1]["ssd_bytes"] >> 30) == (24, 40)
    assert plan["sizes"][0]["cheapest"]

    shown = run(*asked, "--plot", tmp_path / "curve.svg")
    assert ("today" in shown, "cost" in shown.splitlines()[1]) == (True, False)
    words = [each.text for each in ET.parse(tmp_path / "curve.svg").iter()]
    assert {"today", "64 GiB", "100%"} <= set(words)


@pytest.mark.long
@pytest.mark.trace
@pytest.mark.parametrize(("name", "requests"), [("agent", 1500), ("conversation", 2000)])
def test_a_traces_plan_beside_a_real_ssd_tier(tmp_path, trace_dir, name, requests):
    trace, size = list(read_trace(trace_dir / f"{name}_trace.jsonl.gz"))[:requests], 32 << 10
    spec, dram, ssd = kvstore.BlockSpec("m", block_bytes=size, block_tokens=1), 32 << 20, 64 << 20
    blocks, hits = np.ones((64, size), np.uint8), 0
    with kvstore.open(spec, dram=dram, ssd=tmp_path, ssd_capacity=ssd, timeout_s=60) as store:
        for request in trace:
            keys = store.keys(request.hash_ids)
            hits += (held := store.match_prefix(keys).blocks)
            for first in range(0, held, len(blocks)):
                some = keys[first:held][: len(blocks)]
                store.get(some, blocks[: len(some)])
            for first in range(held, len(keys), 8):
                chain = keys[: first + 8]
                store.put(chain, blocks[: len(chain) - first], skip_blocks=first)
    plan = plan_of_trace(trace, "lru", size // trace[0].block_tokens, (dram, ssd), on_ssd=True)
    (today,) = [each.hit_ratio for each in plan.sizes if each.today]
    assert today == pytest.approx(hits / sum(len(each.hash_ids) for each in trace), abs=0.03)


def test_a_plan_prices_only_what_the_store_adds_to_the_engines_caches(trace):
    asked = ["plan", trace, "--token-bytes", "128KiB", *PRICES]
    assert "include the engines' own hits" in run(*asked)
    asked += ["--engine-cache", "16GiB"]
    assert "include the engines' own hits" not in run(*asked)
    plan = json.loads(run(*asked, "--json").splitlines()[-1])
    # These two sizes hold 8 and 32 of the 64 prompts.
    small, large = plan["sizes"][-4], plan["sizes"][-2]
    assert (small["store_share"], small["added_hourly_tokens"]) == (0, 0)
    shares = [large[f"{name}_share"] for name in ("engine", "store", "computed")]
    assert shares == pytest.approx([0.25, 0.25, 0.5], abs=0.03)
    saving = small["net_monthly_cost"] - 8 - (large["net_monthly_cost"] - 32)
    missed = 8.192 * (1 - small["hit_ratio"])
    assert small["monthly_cost"] == pytest.approx(8 + missed * 2 * 730, rel=0.001)
    assert saving == pytest.approx(8.192 * large["store_share"] * 2 * 730, rel=0.001)


def test_a_sample_of_the_blocks_gives_the_plan_of_all(monkeypatch):
    # The last request's only block is left out of every sample.
    requests = [*chats(64, 3, 400), Request(400, 512, 1, (1025,))]
    whole = plan_of_trace(requests, "lru", 1024, (0, 0), on_ssd=False)
    monkeypatch.setattr("kvstore.sim.sample.WHOLE_IDS_MAX", 0)
    monkeypatch.setattr("kvstore.sim.sample.PROMPT_BLOCKS_MIN", 4)
    sampled = plan_of_trace(requests, "lru", 1024, (0, 0), on_ssd=False)
    assert (whole.trace_sample, sampled.trace_sample) == (1, 3)
    for ours, right in zip(sampled.sizes, whole.sizes, strict=True):
        assert ours.hit_ratio == pytest.approx(right.hit_ratio, abs=0.01)


@pytest.mark.parametrize(
    "rows",
    [
        [{"timestamp_s": at, "prompt": "a"} for at in (0, 1, 2)],
        [{"timestamp_s": at, "prompt": "a"} for at in (0, 61, 62, 63)],
        [{"timestamp_s": 0, "messages": [{"role": "user"}, {"role": "assistant"}] * 20}],
    ],
    ids=["a burst", "a pause", "assumed gaps"],
)
def test_a_plan_forecasts_nothing_from_a_few_seconds(tmp_path, rows):
    (tmp_path / "t.jsonl").write_text(json.dumps(rows))
    asked = ["plan", tmp_path / "t.jsonl", "--token-bytes", "1KiB"]
    assert "saved/h" not in run(*asked)
    assert "costs are left out: a forecast needs 60 s" in run(*asked, *PRICES)


def live(prompts, recent):
    """Returns the hit statistics of a store that hit 800,000 of a million tokens in six hours."""
    missed = [200_000] + [0] * (len(_core.CAUSES) - 1)
    unread = [0] * len(_core.UNREAD_CAUSES)
    space = (b"id", b"", b"m", SPEC.canonical(), 1, 800_000, 0, missed, unread, prompts, recent)
    curve = (MIB, 0, "lru", [(MIB, 0.8, True)], 100, 10**6, 21_600, 0, 0.8, 0)
    return demand_of(([space], curve, 21_600, "lru", 0))


@pytest.mark.parametrize(
    ("prompts", "recent", "expected"),
    [
        ((10, 0, 0), (300, (10, 0, 0), 9000, 7000), (0.8, True, 8990)),
        ((600_000, 200_000, 200_000), (300, (0, 0, 0), 9000, 7000), (0.2, True, 9000)),
        ((600_000, 200_000, 200_000), (1, (0, 0, 90), 100, 0), (0.2, False, 0)),
    ],
    ids=["a mixed fleet", "a rollback", "one cold request"],
)
def test_a_live_plan_takes_its_shares_from_all_traffic(prompts, recent, expected):
    plan = plan_of_store(demand := live(prompts, recent), on_ssd=False)
    share = plan.sizes[0].store_share
    assert (share, plan.includes_engine_hits, demand.recent.unsplit_tokens) == expected


def test_a_live_plan_forecasts_nothing_from_a_burst_after_idle_hours():
    demand = live((0, 0, 0), (2, (0, 0, 0), 999_000, 800_000))
    assert plan_of_store(demand, on_ssd=False).hourly_tokens is None


@pytest.mark.slow
def test_a_pause_between_one_request_and_a_burst_is_no_traffic(set_timing):
    set_timing(recent_period=60)  # With this period, a forecast needs 12 s of traffic.
    with kvstore.open(SPEC, dram=16 * MIB) as store:
        serve(store, keys_of(range(8)))
        until(lambda: store.demand().curve.blocks == 8)
        time.sleep(13)
        for _ in range(5):
            serve(store, keys_of(range(8)))
        until(lambda: store.demand().curve.blocks > 40)
        demand = store.demand()
    assert demand.curve.window_s > 12
    assert plan_of_store(demand, on_ssd=False).hourly_tokens is None


def test_a_plan_shows_the_nodes_policy_beside_lru(tmp_path):
    requests = make_trace(1, 800)
    write_trace(tmp_path / "t.jsonl", requests)
    lru, adaptive = (
        replay_cache(requests, name, 128).token_hit_ratio for name in ("lru", "adaptive")
    )
    assert f"{lru:.1%}" != f"{adaptive:.1%}"
    asked = ["plan", tmp_path / "t.jsonl", "--token-bytes", "2KiB", "--dram", "128MiB"]
    assert f"{adaptive:.1%} today" in run(*asked)
    plan = json.loads(run(*asked, "--policy", "adaptive", "--json").splitlines()[-1])
    (today,) = [size for size in plan["sizes"] if size["today"]]
    assert (today["hit_ratio"], today["other_hit_ratio"]) == (adaptive, lru)


@pytest.mark.parametrize(
    ("words", "error"),
    [
        ("", "give either --model"),
        ("--token-bytes 1KiB --gpu-price 2", "needs all of"),
        ("--token-bytes 1KiB --dram-price nan --gpu-price 2 --prefill-speed 1", "above 0"),
        ("--token-bytes 1KiB --ssd 1GiB", "give --dram too"),
        ("--token-bytes 1KiB --dram 1MiB --ssd 1GiB " + " ".join(map(str, PRICES)), "--ssd-price"),
        ("--token-bytes 1KiB --connect 127.0.0.1:1", "not both"),
        ("--token-bytes 1KiB --policy best", "use one of lru"),
        ("--model nowhere", "No such file"),
    ],
)
def test_a_plan_assumes_nothing(trace, words, error):
    assert error in run("plan", trace, *words.split(), code=2)


@pytest.mark.long
@pytest.mark.trace
@pytest.mark.parametrize("policy", ["lru", "adaptive"])
@pytest.mark.parametrize(("name", "mib"), [("agent", 4), ("conversation", 12)])
def test_the_curve_beside_real_clusters_of_half_and_twice_the_size(
    tmp_path, trace_dir, name, mib, policy
):
    trace = list(read_trace(trace_dir / f"{name}_trace.jsonl.gz"))

    def replay(factor, masters):
        folder, patient = tmp_path / f"{factor}-{masters}", {"timeout_s": 10, "match_timeout_s": 2}
        folder.mkdir()
        with Replicated(folder, masters) as pool:
            for _ in range(2):
                pool.node("", int(mib * factor), policy=policy)
            pool.leader()
            barrier(masters=[each.address for each in pool.masters])
            stores = [kvstore.connect(each.address, SPEC, **patient) for each in pool.masters]
            stores = [pool.enter_context(store) for store in stores]
            # Keep puts small, as the adaptive policy falls back to LRU if they exceed free space.
            ratio = hit_ratio(InTurn(stores), trace, 1e6, step=64 if policy == "lru" else 12)
            return ratio, curve_after(stores[0], trace)

    real = {factor: replay(factor, 1)[0] for factor in (0.5, 2)}
    errors = []
    for masters in (1, 3):
        real[1], curve = replay(1, masters)
        found = {factor: (ratio, curve.at(factor).hit_ratio) for factor, ratio in real.items()}
        print(name, policy, masters, found)
        errors += [abs(ratio - told) for ratio, told in found.values()]
    assert max(errors) <= 0.04


@pytest.mark.slow
def test_a_curve_that_is_far_from_the_real_hits_says_so(tmp_path, set_timing):
    trace = chats(20, 3, 600)
    with NodeProcess(tmp_path, policy="lru") as node:
        with kvstore.connect(node.address, SPEC, timeout_s=10, match_timeout_s=10) as store:
            hit_ratio(store, trace[:200], 1e6)
            assert curve_after(store, trace[:200]).doubt == ""
            for request in trace[200:]:  # The simulated caches do not know of removals.
                store.remove(keys_of(request.hash_ids))
                serve(store, keys_of(request.hash_ids))
            assert curve_after(store, trace).real_hit_ratio == pytest.approx(0.3, abs=0.05)
        set_timing(recent_period=1)
        assert "not to be trusted" in run("plan", "--connect", node.address)
        assert "not to be trusted" in run("stat", node.address)
