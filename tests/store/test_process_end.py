"""Tests what a store leaves behind when its process exits or dumps core."""

import re
import subprocess
import sys
from pathlib import Path

import pytest
from builders import same_package
from nodes import NodeProcess

import kvstore

SPEC = kvstore.BlockSpec("model", block_bytes=4096)
LAST_PUT = """
import atexit, sys

@atexit.register
def save():
    assert store.put(["last"], [bytes(4096)]).ok
    if sys.argv[2] == "closed by the handler":
        store.close()
        assert "closed" in repr(store)

import kvstore
spec = kvstore.BlockSpec("model", block_bytes=4096)
store = kvstore.open(spec, dram="16MiB", ssd=sys.argv[1], ssd_capacity="16MiB", timeout_s=30)
"""


@pytest.mark.parametrize("how", ["left open", "closed by the handler"])
def test_an_earlier_atexit_handler_finds_the_store_open_and_its_put_is_kept(tmp_path, how):
    command = [sys.executable, "-c", LAST_PUT, tmp_path / "ssd", how]
    done = subprocess.run(command, env=same_package(), capture_output=True, cwd=tmp_path)
    assert (done.returncode, done.stderr) == (0, b"")
    with kvstore.open(SPEC, dram="16MiB", ssd=tmp_path / "ssd", ssd_capacity="16MiB") as store:
        # The block reaches the SSD only if the store was closed.
        assert store.exists(["last"]).all()


def test_neither_a_client_nor_a_node_would_dump_the_pool(tmp_path):
    with NodeProcess(tmp_path) as node, kvstore.connect(node.path, SPEC, timeout_s=10) as store:
        assert store.put(["one"], [bytes(4096)]).ok
        for process in ("self", node.pid):
            maps = Path(f"/proc/{process}/smaps").read_text()
            flags = re.findall(r"memfd:kvstore-data.*?VmFlags:([^\n]*)", maps, re.DOTALL)
            assert flags
            assert all("dd" in each.split() for each in flags)
