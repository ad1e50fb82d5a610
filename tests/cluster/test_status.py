"""Tests the master's status page in a real browser, and who may see tenant names in the metrics."""

import re
import shutil
import subprocess
import urllib.error
import urllib.request
from base64 import b64encode

import pytest
from etcd import DIRECT
from nodes import until
from pool import put, read
from test_tenants import BOB, SECRET, Shared

NAME = '<script>document.title="run"</script><img src=x>'


def page_of(pool):
    return re.search(r"page=(\S+)/metrics", pool.master.log())[1]


def fetch(url, **headers):
    with DIRECT.open(urllib.request.Request(url, headers=headers), timeout=10) as answer:
        return answer.read().decode()


def test_names_are_shown_only_with_the_clusters_token(tmp_path):
    with Shared(tmp_path, "--metrics", "127.0.0.1:0") as pool:
        pool.node("")
        put(pool.of("alice", model="her-model"), 1)
        page, token = page_of(pool), f"Bearer {SECRET.decode()}"
        line = 'kvstore_tenant_dram_bytes{model="her-model",tenant="alice"} 1.048576e+06'
        until(lambda: line in fetch(f"{page}/metrics", Authorization=token))
        password = "Basic " + b64encode(b"anybody:" + SECRET).decode()
        assert "alice" in fetch(f"{page}/status?names", Authorization=password)
        for wrong in ("", "Bearer another", f"Bearer {BOB.decode()}", "Basic !", "Bearer \xff"):
            shown = fetch(f"{page}/metrics", Authorization=wrong)
            shown += fetch(f"{page}/status", Authorization=wrong)
            assert ("kvstore_index_keys" in shown, "tenant 1" in shown) == (True, True)
            assert not re.search("alice|her-model", shown)
        with pytest.raises(urllib.error.HTTPError, match="401") as refused:
            fetch(f"{page}/status?names")
        refused.value.close()
        # The root URL serves the status page only to browsers, and metrics to other clients.
        assert "kvstore_index_keys" in fetch(f"{page}/")


def test_a_browser_shows_nodes_charts_and_names_as_text(tmp_path, set_timing):
    set_timing(recent_period=5)
    browser = shutil.which("chromium-headless-shell")
    if browser is None:
        pytest.skip("no browser is installed: apt install chromium-headless-shell")
    with Shared(tmp_path, "--metrics", "127.0.0.1:0", "--metrics-tenants") as pool:
        node = pool.node("", ssd=str(tmp_path / "ssd"), ssd_capacity="32MiB")
        store, page = pool.of(NAME, model=NAME), page_of(pool)
        put(store, 1)
        until(lambda: read(store, 1) and ">100.0%</b>" in fetch(f"{page}/status"), 20)
        until(lambda: read(store, 1) and fetch(f"{page}/status").count("stroke-linecap") == 6, 30)
        flags = ["--no-sandbox", "--no-proxy-server", f"--user-data-dir={tmp_path / 'profile'}"]
        shown = subprocess.run(
            [browser, *flags, "--dump-dom", page], capture_output=True, text=True, timeout=90
        ).stdout
    assert "<title>kvstore</title>" in shown
    assert shown.count("&lt;script&gt;") == 2
    assert not re.search("<(script|img|link)", shown)
    assert (shown.count("stroke-linecap"), shown.count("<meter")) == (6, 2)
    headings = re.findall("<h2>(.*?)</h2>", shown)[:3]
    assert headings == ["What the store adds", "Hit ratio", "What twice the memory would give"]
    assert {"50%", "today", "now"} <= set(re.findall(">([^<]*)</text>", shown))
    assert node.address in shown
    assert "<h1>kvstore is healthy</h1>" in shown
    assert "1 MiB of 16 MiB" in shown
