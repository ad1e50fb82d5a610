"""Tests the metrics pages by parsing them with the Prometheus client library."""

from __future__ import annotations

import io
import json
import re
import subprocess
import sys
import urllib.error
import urllib.request
from pathlib import Path

import pytest
from builders import same_package
from nodes import MasterProcess, NodeProcess, until
from prometheus_client.parser import text_string_to_metric_families
from typer.testing import CliRunner

import kvstore
from kvstore.cli.main import app
from kvstore.daemon.log import Log
from kvstore.daemon.metrics import serving
from kvstore.errors import CannotListen


def figures(log: str) -> dict[str, float]:
    """Scrapes the metrics URL found in `log`. Returns the last sample of each metric name."""
    page = re.search(r"page=(\S+)", log)
    assert page is not None
    with urllib.request.urlopen(page[1], timeout=10) as answer:
        families = list(text_string_to_metric_families(answer.read().decode()))
    assert all(family.documentation for family in families)
    return {sample.name: sample.value for family in families for sample in family.samples}


def test_a_cluster_tells_its_figures(tmp_path: Path) -> None:
    master = MasterProcess(tmp_path, "--metrics", "127.0.0.1:0")
    node = NodeProcess(tmp_path, by_command=True, master=master.address, metrics="127.0.0.1:0")
    spec = kvstore.BlockSpec("any", block_bytes=4096)
    try:
        with kvstore.connect(master.address, spec, timeout_s=10) as store:
            until(lambda: store.put(["a", "b"], bytes(2 * 4096)).ok)
            assert store.get(["a"], bytearray(4096)).ok
        seen = figures(node.log())
        assert (seen["kvstore_node_slots"], seen["kvstore_node_commits_total"]) == (2, 2)
        assert seen["kvstore_node_hits_total"] >= 1
        until(lambda: figures(master.log()).get("kvstore_member_blocks") == 2)
        seen |= figures(master.log())
        assert seen["kvstore_index_keys"] == 2
    finally:
        node.kill()
        master.kill()


def test_a_single_node_is_looked_at_as_a_cluster_is(tmp_path: Path) -> None:
    node = NodeProcess(tmp_path, by_command=True, dram=8 << 20)
    with kvstore.connect(node.address, kvstore.BlockSpec("any", block_bytes=None)) as store:
        assert store.put(["a", "b"], [b"x", b"y"]).ok
        result = CliRunner().invoke(app, ["stat", node.address, "--json"])
    told = json.loads(result.output)
    assert (told["keys"], told["nodes"][0]["capacity_bytes"]) == (2, 8 << 20)
    node.kill()


def test_a_port_that_is_taken_is_named() -> None:
    log = Log(io.StringIO(), "text")
    with serving("127.0.0.1:0", list, log=log) as page:
        assert page is not None
        with pytest.raises(CannotListen, match=page), serving(page, list, log=log):
            pass
    with serving(None, list, log=log) as nowhere:
        assert nowhere is None


SCRAPES = """
import http.client, subprocess, sys
from kvstore.daemon.log import Log
from kvstore.daemon.metrics import serving
addresses = "PATH=$PATH:/usr/sbin; ip link set lo up; ip addr add 192.0.2.1/24 dev lo"
subprocess.run(["sh", "-ec", addresses], check=True)
token = {"Authorization": "Bearer secret"}
with serving("0.0.0.0:9400", list, log=Log(sys.stdout, "json")):
    for peer, headers in (("127.0.0.1", token), ("192.0.2.1", {}), *[("192.0.2.2", token)] * 2):
        link = http.client.HTTPConnection("127.0.0.1", 9400, source_address=(peer, 0))
        link.request("GET", "/metrics", headers=headers)
        assert link.getresponse().status == 200
"""


def test_a_host_that_sends_a_token_in_clear_is_named_once() -> None:
    command = ["unshare", "-rn", sys.executable, "-c", SCRAPES]
    said = subprocess.check_output(command, env=same_package(), text=True)
    [line] = map(json.loads, said.splitlines())
    assert (line["event"], line["peer"]) == ("token sent in clear", "192.0.2.2")
    assert "secret" not in said


def probe(log: str, path: str) -> tuple[int, str]:
    page = re.search(r"page=(\S+)/metrics", log)
    assert page is not None
    try:
        answer = urllib.request.urlopen(page[1] + path, timeout=10)
    except urllib.error.HTTPError as refused:
        answer = refused
    with answer:
        return answer.status, answer.read().decode().strip()


def test_probes_latencies_and_the_link_to_the_master(tmp_path: Path) -> None:
    master = MasterProcess(tmp_path, "--metrics", "127.0.0.1:0")
    with NodeProcess(tmp_path, master=master.address, metrics="127.0.0.1:0") as node:
        until(lambda: "page=" in master.log() and probe(master.log(), "/readyz") == (200, "ok"))
        until(lambda: probe(node.log(), "/readyz") == (200, "ok"))
        spec = kvstore.BlockSpec("m", block_bytes=None)
        with kvstore.connect(master.address, spec, timeout_s=10, match_timeout_s=10) as store:
            assert store.put(["a"], [b"a"]).ok
            for _ in range(5):
                with store.match_prefix(["a"]) as hit:
                    assert hit.read([bytearray(1)]).ok
        seen = figures(node.log())
        assert (seen["kvstore_node_hits_total"], seen["kvstore_node_master_up"]) == (5, 1)
        page = probe(node.log(), "/metrics")[1]
        assert 'kvstore_node_request_seconds_count{kind="get"} 5.0' in page
        assert f'kvstore_node_build_info{{version="{kvstore.__version__}"}} 1.0' in page
        master.kill()
        until(lambda: probe(node.log(), "/readyz") == (503, "the master does not answer"))
        assert probe(node.log(), "/healthz") == (200, "ok")
        assert figures(node.log())["kvstore_node_master_up"] == 0
