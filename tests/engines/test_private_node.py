"""Tests that an engine's private node starts in restricted environments. No engine is needed."""

import os
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest
from builders import ANY
from forbid import forbid

import kvstore
from kvstore.config import StoreOptions
from kvstore.integrations.private_node import PrivateNode


def assert_starts_and_stops():
    with closing(PrivateNode(StoreOptions(dram="16MiB"))) as node:
        with kvstore.connect(node.address, ANY, timeout_s=30) as store:
            assert store.put(["a"], [b"x"]).ok
        assert not node.ended
    assert not os.path.exists(node.address)
    return node.address


def test_in_a_sandbox_without_pidfds():
    # Use a separate thread, so that the seccomp filter ends with it.
    with ThreadPoolExecutor(1) as sandbox:
        sandbox.submit(forbid, "pidfd_open", "pidfd_send_signal").result()
        sandbox.submit(assert_starts_and_stops).result()


@pytest.mark.parametrize("kind", ["too long", "another user's"])
def test_with_a_runtime_folder_that_takes_no_socket(tmp_path_factory, monkeypatch, kind):
    folder = tmp_path_factory.mktemp("x" * 100 if kind == "too long" else "r")
    if kind == "another user's" and os.getuid() == 0:
        os.chown(folder, 65534, 65534)
    elif kind == "another user's":
        folder = "/"
    monkeypatch.setenv("XDG_RUNTIME_DIR", str(folder))
    assert assert_starts_and_stops().startswith(f"/tmp/kvstore-{os.getuid()}/")
