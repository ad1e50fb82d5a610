"""Tests the alerts and dashboard queries on synthetic series with `promtool test rules`."""

import json
import re
import subprocess
from pathlib import Path

import pytest
import yaml
from fake_host import Object
from test_deploy import DEPLOY, need

from kvstore.daemon import health

[GROUP] = yaml.safe_load((DEPLOY / "alerts.yaml").read_text())["groups"]
STEP_MINUTES = 4
# The phases are counted in steps, and DURING exceeds the longest window of any alert rule.
BEFORE, DURING, AFTER = 6, 95, 60

NODE, OF_NODE = '{job="cache",instance="node"}', '{job="cache",instance="master",node="n"}'
# Maps each alert to its series, each with a healthy value and a value that fires the alert.
# A counter's value is its increase per step, and None means that the series is absent.
CAUSES: dict[str, dict[str, tuple[float | None, float | None]]] = {
    "KvstoreNoLeader": {"kvstore_master_leads": (1, 0)},
    "KvstoreDaemonDown": {f"up{NODE}": (1, 0), f"kvstore_node_build_info{NODE}": (1, None)},
    "KvstoreStateUnavailable": {"kvstore_master_state_up": (1, 0)},
    "KvstoreNodeWithoutMaster": {"kvstore_node_master_up": (1, 0)},
    "KvstoreDiskOff": {"kvstore_node_ssd_disks_off": (0, 1)},
    "KvstoreCorruptBlocks": {"kvstore_node_corrupt_total": (0, 1)},
    "KvstoreDisksBehind": {"kvstore_node_ssd_passed_over_total": (0, 1)},
    "KvstorePinsRefused": {"kvstore_node_pins_refused_total": (0, 1)},
    "KvstoreCallersRefused": {"kvstore_master_refused_total": (1, 60)},
    "KvstoreNodeMissesAMaster": {
        "kvstore_node_masters_up": (2, 1),
        'kvstore_master_leads{instance="standby"}': (0, 0),
    },
    "KvstoreSsdTierOff": {"kvstore_node_ssd_disks": (1, 1), "kvstore_node_ssd_on": (1, 0)},
    "KvstoreSsdWear": {
        "kvstore_node_ssd_written_bytes_total": (1, 16),
        "kvstore_node_ssd_capacity_bytes": (1000, 1000),
    },
    "KvstorePathDown": {'kvstore_node_path_down{path="a"}': (0, 1)},
    "KvstoreEvictsYoungBlocks": {
        'kvstore_missed_tokens_total{cause="evicted_dram"}': (50, 50),
        "kvstore_hit_tokens_total": (100, 100),
        f"kvstore_member_eviction_age_seconds{OF_NODE}": (3600, 60),
    },
}
for _name, _cause in health.CAUSES.items():
    CAUSES.setdefault(_cause.alert, {f'kvstore_health_problem{{cause="{_name}"}}': (None, 1)})


def promtool(folder: Path, series: dict[str, str], answers: list[Object]) -> None:
    need("promtool", "prometheus")
    test = {
        "interval": f"{STEP_MINUTES}m",
        "input_series": [{"series": name, "values": values} for name, values in series.items()],
        "promql_expr_test": answers,
    }
    whole = {
        "rule_files": [str(DEPLOY / "alerts.yaml")],
        "evaluation_interval": f"{STEP_MINUTES}m",
        "tests": [test],
    }
    (folder / "test.json").write_text(json.dumps(whole))
    command = ["promtool", "test", "rules", folder / "test.json"]
    done = subprocess.run(command, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr


def answer(query: str, step: int, samples: dict[str, float]) -> Object:
    expected = [{"labels": labels, "value": value} for labels, value in samples.items()]
    return {"expr": query, "eval_time": f"{step * STEP_MINUTES}m", "exp_samples": expected}


def course(name: str, well: float | None, ill: float | None) -> str:
    values = [well] * BEFORE + [ill] * DURING + [well] * AFTER
    if name.partition("{")[0].endswith("_total"):
        values = [sum(filter(None, values[:step])) for step in range(len(values))]
    return " ".join("stale" if value is None else str(value) for value in values)


@pytest.mark.parametrize("alert", [rule["alert"] for rule in GROUP["rules"]])
def test_an_alert_fires_alone_for_as_long_as_its_cause_and_then_resolves(
    alert: str, tmp_path: Path
) -> None:
    causes = {"kvstore_master_leads": (1, 1), **CAUSES[alert]}
    firing = 'count by (alertname) (ALERTS{alertstate="firing"})'
    promtool(
        tmp_path,
        {name: course(name, *values) for name, values in causes.items()},
        [
            answer("ALERTS", BEFORE - 1, {}),
            answer(firing, BEFORE + DURING - 1, {f'{{alertname="{alert}"}}': 1}),
            answer("ALERTS", BEFORE + DURING + AFTER - 1, {}),
        ],
    )


def test_unreachable_nodes_give_one_warning(tmp_path: Path) -> None:
    name = 'kvstore_health_problem{{cause="node_unreachable",subject="{}"}}'
    alerts = 'count by (severity) (ALERTS{alertname="KvstoreNodeUnreachable"})'
    series = {name.format(node): "1x5" for node in "abc"}
    promtool(tmp_path, series, [answer(alerts, 5, {'{severity="warning"}': 1})])


# The master exports these two causes as gauges of their own, which the test above covers.
@pytest.mark.parametrize("cause", sorted(health.CAUSES.keys() - {"no_leader", "state_unavailable"}))
def test_each_cause_of_the_verdict_fires_its_alert_and_ends_it_at_once(
    cause: str, tmp_path: Path
) -> None:
    name = f'kvstore_health_problem{{cause="{cause}",subject="n"}}'
    series = {name: course(name, None, 1), "kvstore_master_leads": course("", 1, 1)}
    firing = 'count by (alertname) (ALERTS{alertstate="firing"})'
    own = {f'{{alertname="{health.CAUSES[cause].alert}"}}': 1.0}
    end = BEFORE + DURING
    over = end + 2 * (cause == "removals_failing")  # That alert bridges the gaps between failures.
    promtool(tmp_path, series, [answer(firing, end - 1, own), answer("ALERTS", over, {})])


def test_a_node_that_only_a_standby_misses_is_not_called_silent(tmp_path: Path) -> None:
    series = {
        'kvstore_master_leads{instance="leader"}': "1x5",
        'kvstore_master_leads{instance="standby"}': "0x5",
        'kvstore_health_problem{instance="standby",cause="node_silent",subject="a"}': "1x5",
        'kvstore_health_problem{instance="leader",cause="node_silent",subject="b"}': "1x5",
    }
    promtool(tmp_path, series, [answer("count by (node) (ALERTS)", 5, {'{node="b"}': 1})])


def test_a_dead_target_is_ours_by_its_job_or_by_what_it_has_served(tmp_path: Path) -> None:
    series = {'up{job="serving/kvstore-monitoring",instance="never-up"}': "0x45"}
    for instance, metric in (
        ("master", "kvstore_master_build_info"),
        ("conductor", "kvstore_conductor_requests_total"),
        ("database", "database_build_info"),
    ):
        target = f'{{job="pods",instance="{instance}"}}'
        series |= {f"up{target}": "1 0x44", f"{metric}{target}": "1 stale"}
    down = 'count by (instance) (ALERTS{alertname="KvstoreDaemonDown",alertstate="firing"})'
    ours = {f'{{instance="{name}"}}': 1.0 for name in ("never-up", "master", "conductor")}
    promtool(tmp_path, series, [answer(down, 45, ours)])


def test_the_dashboard_counts_each_node_once_beside_three_masters(tmp_path: Path) -> None:
    series = {}
    for master in "123":
        series[f'kvstore_index_keys{{instance="{master}"}}'] = "7"
        for name, tokens in (("hit", 6), ("unread", 2), ("missed", 2)):
            series[f'kvstore_{name}_tokens_total{{instance="{master}"}}'] = str(tokens)
        for node, suspect, used in (("a", 0, 25), ("b", 1, 50)):
            labels = f'{{instance="{master}",node="{node}"}}'
            series[f"kvstore_member_suspect{labels}"] = str(suspect)
            series[f"kvstore_member_used_bytes{labels}"] = str(used)
            series[f"kvstore_member_capacity_bytes{labels}"] = "100"
    shown: dict[str, list[dict[str, float]]] = {
        "Hit ratio": [{}, {"{}": 0.5}],  # One sample gives no rate.
        "Memory taken by blocks": [{'{node="a"}': 0.25, '{node="b"}': 0.5}],
        "Nodes the master has not heard of": [{"{}": 1}, {"{}": 2}],
        "Blocks known to the master": [{"{}": 7}],
    }
    panels = json.loads((DEPLOY / "grafana.json").read_text())["panels"]
    targets = {panel["title"]: panel["targets"] for panel in panels}
    answers = [
        answer(target["expr"].replace("$__rate_interval", "4m"), 0, samples)
        for title, lines in shown.items()
        for target, samples in zip(targets[title], lines, strict=True)
    ]
    promtool(tmp_path, series, answers)


def test_the_dashboards_rates_span_several_scrapes_at_the_default_of_one_a_minute() -> None:
    ranges = re.findall(r"[\w}]\[(.*?)\]", (DEPLOY / "grafana.json").read_text())
    assert set(ranges) == {"$__rate_interval", "5m"}
