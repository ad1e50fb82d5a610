"""Provides a cluster with persistent membership, a token, and a tenant with a quota."""

import re
import urllib.error
from contextlib import ExitStack, closing
from dataclasses import replace

import pytest
from builders import write_private
from command import run_process
from etcd import DIRECT, EtcdProcess
from nodes import MIB, Holder, MasterProcess, NodeProcess, until
from pool import BLOCK_BYTES, SPEC, on_host

import kvstore
from kvstore import _core
from kvstore.cli.tenants import call
from kvstore.integrations.mooncake import MooncakeDistributedStore
from kvstore.tokens import tenant_token

SECRET = b"the token of this cluster"
ALICE = tenant_token(SECRET, "alice")
TIMEOUT_S = 20


class Stored(ExitStack):
    """Runs a cluster with either two masters on etcd, or one master with a state file."""

    def __init__(self, folder, kind, *etcd_flags):
        super().__init__()
        self.folder, self.masters, self.nodes = folder, [], []
        self.token_file = str(write_private(folder / "token", SECRET.decode()))
        flags = ("--state", str(folder / "state.json"))
        if kind == "etcd":
            self.etcd = EtcdProcess(
                folder, "--heartbeat-interval=10", "--election-timeout=100", *etcd_flags
            )
            self.callback(self.etcd.kill)
            flags = ("--etcd", self.etcd.url)
        for number in range(2 if kind == "etcd" else 1):
            (own := folder / f"master-{number}").mkdir()
            self.masters.append(MasterProcess(own, "--token-file", self.token_file, *flags))
            self.callback(self.masters[-1].kill)
        self.address = ",".join(master.address for master in self.masters)
        quota = {"do": "set quota", "tenant": "alice", "quota": {"dram": 64 * MIB}}
        until(lambda: succeeds(lambda: call(self.address, SECRET, quota, TIMEOUT_S)))

    def node(self, host, *, ssd=False, kept=False, **options):
        """Starts a node, and waits until it is ready."""
        if ssd:
            options |= {"ssd": str(self.folder / f"ssd-{host}"), "ssd_capacity": "32MiB"}
        if kept:
            options["keep_pool"] = self.enter_context(Holder(self.folder)).path
        options |= {"dram": 16 * MIB, "metrics": "127.0.0.1:0", "stop_s": TIMEOUT_S}
        options = {"master": self.address, "token_file": self.token_file, **options}
        node = NodeProcess(self.folder, host=on_host(self.folder, host), **options)
        self.callback(node.kill)
        self.nodes.append(node)
        self.wait_for(node, options.get("advertise"))
        return node

    def wait_for(self, node, advertised=None):
        until(lambda: readiness(node) == "ok")
        until(lambda: all((advertised or node.address) in members(each) for each in self.masters))
        with self.store(node.address) as store:
            until(lambda: (usage := store.usage()).ssd_on or not usage.ssd_disks)

    def start(self, node):
        node.start()
        self.wait_for(node)

    def restart_masters(self):
        for master in self.masters:
            master.kill()
        for master in self.masters:
            master.start()

    def store(self, address="", model=SPEC.model, block_bytes=BLOCK_BYTES, **options):
        spec = replace(SPEC, model=model, block_bytes=block_bytes, tenant="alice")
        options = {"timeout_s": TIMEOUT_S, "match_timeout_s": 10, **options}
        options = {"token": ALICE, "transport": "tcp", **options}
        return self.enter_context(kvstore.connect(address or self.address, spec, **options))

    def hasty(self):
        """Returns a store with short timeouts, for calls that are expected to time out."""
        return self.store(timeout_s=0.5, match_timeout_s=0.5)

    def objects(self, address=""):
        store = MooncakeDistributedStore()
        given = ("localhost", "P2PHANDSHAKE", 0, 0, "tcp", "", address or self.address)
        assert store.setup(*given, tenant_id="alice") == 0
        return self.enter_context(closing(store))

    def run(self, *words):
        return run_process(*words, "--token-file", self.token_file)

    def forget(self, node):
        done = self.run("forget", node.address, "--connect", self.address)
        assert done.returncode == 0, done.stderr


on_etcd = pytest.mark.parametrize("cluster", ["etcd"], indirect=True)


def succeeds(attempt):
    try:
        attempt()
    except kvstore.NodeUnavailable:
        return False
    return True


def members(master):
    nodes, _ = _core.nodes_at(master.address, SECRET, TIMEOUT_S * 10**9)
    return {node["address"]: node for node in nodes}


def readiness(node):
    """Returns the node's /readyz response, which is empty until the node listens."""
    pages = re.findall(r"page=(\S+)/metrics", node.log())
    try:
        with DIRECT.open(f"{pages[-1]}/readyz", timeout=TIMEOUT_S) as answer:
            return answer.read().decode().strip()
    except urllib.error.HTTPError as refused:
        with refused:
            return refused.read().decode().strip()
    except (IndexError, OSError):
        return ""
