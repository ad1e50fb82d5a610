"""Tests how the operator tools report the store's benefit, and that they hide irrelevant detail."""

import io
import json
from dataclasses import replace

import pytest
from nodes import until
from pool import SPEC, Pool, put, read
from test_misses import run
from test_status import fetch, page_of

import kvstore
from kvstore.config import bearer
from kvstore.daemon import log
from kvstore.spec import CHECK_MODEL, DOCTOR_MODEL
from kvstore.tokens import Token, tenant_token


@pytest.mark.slow
def test_every_tool_splits_the_prompts_or_says_that_it_cannot(tmp_path):
    with Pool(tmp_path, "--metrics", "127.0.0.1:0") as pool:
        pool.node("")
        store, at = pool.store(), pool.master.address
        put(store, 1)
        until(lambda: read(store, 1) and store.demand().curve.points)

        def shown():
            tools = (run(tool, "--connect", at) for tool in ("stat", "explain", "plan"))
            return [*tools, fetch(f"{page_of(pool)}/status")]

        assert all("do not report their engines' own hits" in each for each in shown())
        store._native.count_prompts(engine=600_000, loaded=100_000, computed=300_000)
        until(lambda: store.demand().recent.shares)
        for each in shown():
            assert ("10.0%" in each, "60.0%" in each, "do not report" in each) == (
                True,
                True,
                False,
            )
        assert 'prompt_tokens_total{source="store"} 100000' in fetch(f"{page_of(pool)}/metrics")
        plan = json.loads(run("plan", "--connect", at, "--json").splitlines()[-1])
        assert plan["recent"]["shares"] == {"store": 0.1, "engine": 0.6, "computed": 0.3}
        assert [size["store_share"] for size in plan["sizes"] if size["today"]] == [0.1]


def test_the_split_forgets_earlier_prompts_and_the_totals_do_not(set_timing):
    with kvstore.open(SPEC, dram="4MiB") as store:
        set_timing(recent_period=0.05)
        store._native.count_prompts(engine=1, loaded=2, computed=3)
        until(lambda: not store.demand().recent.shares)
        store._native.count_prompts(engine=0, loaded=0, computed=5)
        set_timing(recent_period=3600)
        assert store.demand().recent.shares["computed"] == 1
        assert store.demand().prompt_tokens == {"engine": 1, "store": 2, "computed": 8}


def test_lists_are_cut_and_leave_out_the_tools_namespaces(tmp_path):
    with Pool(tmp_path) as pool:
        pool.node("")
        for model in (DOCTOR_MODEL, CHECK_MODEL, *"abcdefghijkl"):
            store = pool.store(spec=replace(SPEC, model=model))
            until(lambda of=store: read(of, 1) == 0)
        at = ("--connect", pool.master.address)
        assert "And 2 more" in run("explain", *at)
        assert "kvstore" not in run("namespaces", "list", *at)


@pytest.mark.slow
def test_blocks_under_a_tools_model_name_count_and_can_be_cleared(tmp_path):
    with Pool(tmp_path) as pool:
        pool.node("")
        store = pool.store(spec=(spec := replace(SPEC, model=DOCTOR_MODEL)))
        at = ("--connect", pool.master.address)
        put(store, 1)
        until(lambda: read(store, 1))
        assert store.demand().tokens
        until(lambda: "doctor" in run("namespaces", "list", *at))
        assert json.loads(run("tenants", "list", "--json", *at))["tenants"][0]["blocks"]
        run("namespaces", "clear", spec.namespace_id.hex(), *at)


@pytest.mark.parametrize("name", ["team a/b:c", "équipe\n\x1b[2J", "x" * 1024], ids=len)
def test_commands_take_every_tenant_that_a_spec_takes(tmp_path, name):
    with Pool(tmp_path, "--state", str(tmp_path / "state")) as pool:
        at = ("--connect", pool.master.address)
        assert "\n" not in run("tenants", "quota", name, "--dram", "1GiB", *at).strip()
        (listed,) = json.loads(run("tenants", "list", "--json", *at))["tenants"]
    assert (listed["tenant"], listed["quota"]["dram"]) == (name, 1 << 30)
    header = bearer(tenant_token(b"secret", name))
    assert Token(b"secret", print, server=False).tenant_of(header) == name


def test_sessions_do_not_flood_the_log(monkeypatch):
    lines = log.Log(written := io.StringIO(), "text")
    lines.write_events([("info", "session opened", {})] * 50 + [("warning", "session ended", {})])
    monkeypatch.setattr(log, "SESSION_PERIOD_S", 0)
    lines.write_events([("info", "session opened", {})])
    counts = [written.getvalue().count(words) for words in ("opened", "ended", "count=30")]
    assert counts == [21, 1, 1]
