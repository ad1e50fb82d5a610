"""An engine's private node starts wherever the engine does. No engine is needed."""

import os
import signal
from contextlib import closing

import pytest
from builders import ANY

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


def test_under_a_python_without_pidfd_calls(monkeypatch):
    monkeypatch.delattr(os, "pidfd_open", raising=False)
    monkeypatch.delattr(signal, "pidfd_send_signal", raising=False)
    assert_starts_and_stops()


@pytest.mark.parametrize("kind", ["too long", "another user's"])
def test_with_a_runtime_folder_that_takes_no_socket(tmp_path_factory, monkeypatch, kind):
    folder = tmp_path_factory.mktemp("x" * 100 if kind == "too long" else "r")
    if kind == "another user's" and os.getuid() == 0:
        os.chown(folder, 65534, 65534)
    elif kind == "another user's":
        folder = "/"
    monkeypatch.setenv("XDG_RUNTIME_DIR", str(folder))
    assert assert_starts_and_stops().startswith(f"/tmp/kvstore-{os.getuid()}/")
