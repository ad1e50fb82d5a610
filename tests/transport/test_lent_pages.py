"""Tests zero-copy sends, during which a socket still references pages of the node's pool."""

import struct
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
import raw
from nodes import MIB, NodeProcess, until

import kvstore
from kvstore import _core

TOKEN = b"s" * 40
SPEC = kvstore.BlockSpec("lent", block_bytes=MIB, tenant="alice")
BLOCK = bytes(range(256)) * (MIB // 256)
KEY = raw.key("read")


@pytest.fixture
def node(tmp_path):
    (token := tmp_path / "token").touch(0o600)
    token.write_bytes(TOKEN)
    with NodeProcess(tmp_path, token_file=token, policy="lru") as running:
        yield running


@pytest.fixture
def store(node):
    with kvstore.connect(node.address, SPEC, token=TOKEN, transport="tcp", timeout_s=20) as opened:
        assert opened.put(as_keys(KEY), [BLOCK]).ok
        yield opened


def as_keys(*keys):
    return np.frombuffer(b"".join(keys), np.uint8).reshape(-1, 32)


def reader(node, tenant=""):
    """Opens a connection whose socket can buffer a whole unread block."""
    token = _core.tenant_token(TOKEN, tenant) if tenant else TOKEN
    return raw.line_of_wire_3(node.path, SPEC.canonical(), token, tenant)


def ask_for_block(line, request=7):
    body = raw.encode("Get", keys=[KEY], room=[MIB], wait_ns=0) + struct.pack("<Q??", 0, 0, 1)
    line.socket.sendall(raw.frame("Get", body, request=request))
    return line.receive_head("Blocks")


def reuse_every_slot(store):
    store.remove(as_keys(KEY))
    for number in range(24):
        assert store.put(as_keys(raw.key(number)), [bytes(MIB)]).ok


@pytest.mark.parametrize("tenant", ["", "alice"], ids=["cluster", "tenant"])
def test_a_reader_that_stops_before_the_end_never_gets_a_reused_slots_bytes(node, store, tenant):
    with reader(node, tenant) as line:
        ask_for_block(line)
        most = line.read(MIB - 32768)  # The node has handed the rest to the kernel by now.
        if tenant:
            until(lambda: store.usage().leased_blocks == 0)
        reuse_every_slot(store)
        assert most + line.read(32768) == BLOCK


@pytest.mark.parametrize("end", ["confirms", "hangs up"])
def test_the_lease_lasts_until_the_reader(node, store, end):
    with reader(node) as line:
        assert line.read(ask_for_block(line).payload_bytes) == BLOCK
        raw.ping(line, heard=6)
        line.ask("Usage", "UsageIs")
        assert store.usage().leased_blocks == 1
        raw.ping(line, heard=7) if end == "confirms" else line.close()
        until(lambda: store.usage().leased_blocks == 0)


def test_a_reader_that_never_confirms_is_refused(node, store):
    def read_many(line):
        for request in range(7, 40):
            line.read(ask_for_block(line, request).payload_bytes)

    with reader(node) as line, pytest.raises(raw.Refused, match="not confirmed"):
        read_many(line)
    until(lambda: store.usage().leased_blocks == 0)


def targets(in_page):
    memory = np.zeros(5 * MIB, np.uint8)
    return memory[-memory.ctypes.data % 4096 + in_page :][: 4 * MIB].reshape(4, MIB)


@pytest.mark.parametrize("in_page", [0, 16, 32])
def test_targets_to_which_the_kernel_copies_pages_slowly_get_copies(node, store, in_page):
    def sent_from_files():  # The kernel's wchar counter includes sendfile but not sendmsg.
        return int(Path(f"/proc/{node.pid}/io").read_text().split("wchar:")[1].split()[0])

    cpu = set(Path("/proc/cpuinfo").read_text().split())
    slow = in_page == 16 and {"AuthenticAMD", "fsrm"} <= cpu
    assert store.put(list("abcd"), [BLOCK] * 4).ok
    before, back = sent_from_files(), targets(in_page)
    assert store.get(list("abcd"), back).ok
    assert back.tobytes() == BLOCK * 4
    until(lambda: store.usage().leased_blocks == 0)
    assert (sent_from_files() - before) // MIB == (0 if slow else 4)


def test_the_client_confirms(node):
    spec, back = replace(SPEC, model="other"), targets(0)
    with kvstore.connect(node.address, spec, token=TOKEN, transport="tcp", timeout_s=20) as store:
        assert store.put(list("abcd"), [BLOCK] * 4).ok
        for _ in range(20):
            assert store.get(list("abcd"), back).ok
        with store.match_prefix(list("abcd")) as hit:
            assert hit.read(back).ok
        assert back.tobytes() == BLOCK * 4
        until(lambda: store.usage().leased_blocks == 0, 10)
