"""Tests what the status page, `stat` and `explain` show of given statistics."""

import re
import shutil
import subprocess
from types import SimpleNamespace

import pytest
from builders import write_private
from nodes import NodeProcess

import kvstore
from kvstore.cli.explain import demand_at, summary_lines
from kvstore.demand import CAUSES, CurvePoint, Demand, LiveCurve, NamespaceDemand
from kvstore.facts import facts_spec
from kvstore.master.status import History, status_page
from kvstore.tokens import tenant_token

SIZE = 1000 << 30
MEASURE = """<script>document.title = [...document.querySelectorAll(".list")]
.map(list => list.scrollWidth - list.clientWidth)</script>"""


def demand_with(real_hit_ratio):
    points = (CurvePoint(1, SIZE, 0.5, True), CurvePoint(2, 2 * SIZE, 0.7, True))
    space = NamespaceDemand("00", "", "m", {}, 16, {"dram": 16, "ssd": 0}, dict.fromkeys(CAUSES, 0))
    return Demand((space,), LiveCurve(SIZE, 0, "lru", points, 9, 9, 1e6, 1, real_hit_ratio))


def page_of(demand):
    """Renders the page of a cluster with long names and large numbers."""
    node = {
        "address": "kvstore-node-12.kvstore-nodes.inference.svc.cluster.local:7400",
        "version": "0.5.0",
        "copied_bytes": dict.fromkeys(("repair", "drain", "hot"), SIZE),
        **dict.fromkeys(("suspect", "absent", "disks_off"), 0),
        **dict.fromkeys(("blocks", "short_blocks"), 12_345_678),
        **dict.fromkeys(
            ("used_bytes", "capacity_bytes", "disk_bytes", "disk_capacity_bytes"), SIZE
        ),
    }
    quota = dict.fromkeys(("dram", "ssd", "pinned"), SIZE)
    tenant = {"tenant": "research" * 8, "quota": quota, "hit_ratio": 0.5}
    summary = {
        "tenants": [tenant | {f"{kind}_bytes": SIZE for kind in quota}],
        "namespaces": [tenant | {"model": "meta-llama/Llama-4-Maverick-17B-128E-Instruct-FP8"}],
    }
    watch = SimpleNamespace(problems=[], masters=list, nodes=lambda: [node])
    return status_page(watch, summary, demand, History(), names=True)


@pytest.mark.parametrize(("real_hit_ratio", "is_trusted"), [(0.5, True), (0.3, False)])
def test_a_forecast_that_is_not_to_be_trusted_is_not_shown(real_hit_ratio, is_trusted):
    demand = demand_with(real_hit_ratio)
    for shown in (page_of(demand), "".join(summary_lines(demand))):
        assert ("+20.0 points" in shown) == is_trusted != ("not to be trusted" in shown)


@pytest.mark.slow
def test_the_pages_tables_show_every_column_at_1200_pixels(tmp_path):
    browser = shutil.which("chromium-headless-shell")
    if browser is None:
        pytest.skip("no browser is installed: apt install chromium-headless-shell")
    (page := tmp_path / "page.html").write_text(page_of(demand_with(0.5)) + MEASURE)
    flags = ["--no-sandbox", "--window-size=1200,900", f"--user-data-dir={tmp_path / 'profile'}"]
    shown = subprocess.run(
        [browser, *flags, "--dump-dom", page.as_uri()], capture_output=True, text=True, timeout=90
    ).stdout
    assert re.search("<title>(.*?)</title>", shown)[1] == "0,0,0"


def test_a_salted_tenants_engine_settings_are_found(tmp_path):
    secret = b"the token of this node"
    spec = kvstore.BlockSpec("m", block_bytes=64, tenant="alice", salt=b"hers")
    options = {"token": tenant_token(secret, "alice"), "timeout_s": 30}
    with (
        NodeProcess(
            tmp_path, token_file=str(write_private(tmp_path / "token", secret.decode()))
        ) as node,
        kvstore.connect(node.address, spec, **options),
        kvstore.connect(node.address, facts_spec(spec, {"a setting": "on"}), **options),
    ):
        (space,) = (of for of in demand_at(node.address, secret).namespaces if of.model == "m")
    assert space.id != spec.namespace_id.hex()
    assert list(space.facts) == ["a setting"]
