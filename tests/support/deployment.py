"""Deploys a store with one combination of the features in features.py, and inspects its state.

Inspection uses the cluster's token and queries each node directly, so it does not depend on the
client or the index under test.
"""

import itertools
import json
import socket
from collections import Counter, namedtuple
from contextlib import ExitStack
from pathlib import Path

import numpy as np
import pytest
from builders import write_private
from clients import BLOCK_BYTES, WAYS, Mooncake
from features import FEATURES
from nodes import CALL_TIMEOUT_S, MIB, NodeProcess
from pool import Pool
from timing import timing
from typer.testing import CliRunner

import kvstore
from kvstore.cli.main import app

DRAM_MIB, SSD_MIB = 8, 16
HOSTS = ("", "b", "c")  # The clients run on the first host.
SECRET, TENANT = "the token of this cluster", "alice"
FILLER = kvstore.BlockSpec("filler", block_bytes=BLOCK_BYTES)
PATIENT = {"timeout_s": CALL_TIMEOUT_S, "match_timeout_s": CALL_TIMEOUT_S}
# These settings speed up heartbeats and copy orders, and disable slow-node detection.
TIMING = {"heartbeat": 0.05, "orders_poll": 0.05, "slow_call": 3600}

# A Row is one combination of features, with None for those that do not apply.
Row = namedtuple("Row", FEATURES)  # noqa: PYI024 - FEATURES has the fields


def command(*words):
    """Runs `kvstore` in this process, and returns its output."""
    done = CliRunner().invoke(app, [str(word) for word in words])
    assert done.exit_code == 0, done.output
    return done.stdout


class Member:
    """A Member is one node or the embedded store. In a cluster, `name` is the node's address."""

    def __init__(self, store, process=None, name=""):
        self.store, self.process, self.name = store, process, name
        self.filler = store.attach(FILLER)

    def close(self):
        self.filler.close()
        self.store.close()


class Deployment(ExitStack):
    """Owns the processes and stores for one combination of features. `start` launches them."""

    def __init__(self, row, folder):
        super().__init__()
        self.row, self.folder = row, folder
        self.spec = WAYS[row.way].spec(TENANT if row.token == "tenant" else "")
        self.members, self.has_lost_a_node = [], False
        self._numbers = itertools.count(1)
        self._token = self._clients_token = None

    def start(self):
        self.enter_context(timing(**TIMING))
        self._make_tokens()
        if self.row.store == "embedded":
            options = {"dram": DRAM_MIB * MIB, "timeout_s": CALL_TIMEOUT_S, **self._tiers("")}
            self.members.append(Member(kvstore.open(self.spec, **options)))
        elif self.row.store == "node":
            options, name = self._node_options("")
            node = NodeProcess(self.folder, dram=DRAM_MIB * MIB, **options)
            self.callback(node.kill)
            self.members.append(self._member(node, name))
            self.address = node.address
        else:
            token = SECRET.encode() if self._token else b""
            pool = self.enter_context(Pool(self.folder, *self._token_flags(), token=token))
            for host in HOSTS:
                options, name = self._node_options(host)
                node = pool.node(host, DRAM_MIB, hot_fraction=0, **options)
                self.members.append(self._member(node, name))
            self.address = pool.master.address
            self._cluster = pool.store(spec=self.spec, token=self._token, **PATIENT)
        self.callback(lambda: [member.close() for member in self.members])
        self.settle()
        if self.row.fill == "full":
            self.flood()

    def _make_tokens(self):
        if self.row.token in ("cluster", "tenant"):
            self._token = self._clients_token = write_private(self.folder / "token", SECRET)
        if self.row.token == "tenant":
            token = command("tenants", "token", TENANT, *self._token_flags())
            self._clients_token = write_private(self.folder / "tenant.token", token)

    def _token_flags(self):
        return ["--token-file", str(self._token)] if self._token else []

    def _tiers(self, host):
        ssd = {"ssd": self.folder / f"ssd-{host}", "ssd_capacity": SSD_MIB * MIB}
        return {"policy": self.row.policy, **(ssd if self.row.ssd == "ssd" else {})}

    def _node_options(self, host):
        """Returns the options and the name for a node on `host`."""
        if self.row.transport == "ucx":
            self.enter_context(pytest.MonkeyPatch.context()).setenv("KVSTORE_UCX", "1")
        paths = [self._reserve("127.0.0.1")]
        options = {"token_file": self._token, **self._tiers(host)}
        if self.row.paths != "one":
            paths.append(self._reserve("127.0.0.2"))
            options["advertise"] = ",".join(paths)
        options["listen"] = paths[1:] if self.row.paths == "first_dead" else paths
        return options, paths[0]

    def _reserve(self, host):
        """Reserves an address, which refuses connections until this test's node listens on it."""
        bound = self.enter_context(socket.socket())
        bound.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        bound.bind((host, 0))
        return f"{host}:{bound.getsockname()[1]}"

    def _member(self, node, name):
        if self.row.transport == "ucx":
            # Without the unix socket, clients cannot choose shared memory over UCX.
            Path(node.path).unlink()
        options = {"token": self._token, "transport": "tcp", **PATIENT}
        return Member(kvstore.connect(node.address, self.spec, **options), node, name)

    def kill(self, member):
        self.has_lost_a_node = True
        self.members.remove(member)
        member.close()
        member.process.kill()

    def restart(self, member):
        member.process.start()
        self.members.append(self._member(member.process, member.name))

    def logs(self):
        return "".join(f"---- {log.name}\n{log.read_text()}" for log in self.folder.glob("*.log"))

    # ---- clients

    def new_prompt(self):
        return next(self._numbers)

    def client(self, prompt, blocks, **options):
        """Returns a new client with this deployment's transport, token, replicas and write API."""
        row = self.row
        if row.store == "embedded":
            store = self.members[0].store.attach(self.spec)
        else:
            options = {"transport": row.transport, "replicas": row.replicas, **PATIENT, **options}
            store = kvstore.connect(self.address, self.spec, token=self._clients_token, **options)
        if row.way == "mooncake":
            return Mooncake(store, prompt, blocks, self.address)
        return WAYS[row.way](store, prompt, blocks)

    # ---- other traffic

    def settle(self):
        for member in self.members:
            assert member.store.settle(60)

    def push(self, mib, members=None):
        """Puts `mib` MiB of filler blocks into each node."""
        blocks = np.ones((MIB // BLOCK_BYTES, BLOCK_BYTES), np.uint8)
        for member in members or self.members:
            for _ in range(mib):
                names = [f"{next(self._numbers)}" for _ in blocks]
                result = member.filler.put(names, blocks, chain=False)
                assert result.ok, result
            assert member.store.settle(60)

    def flood(self, members=None, *, between=lambda: None, done=None):
        """Puts filler blocks until `done()`, or by default until each node has evicted a new marker
        block from all tiers. Calls `between` after each quarter of the DRAM size.
        """
        members, mark = members or self.members, [f"{next(self._numbers)}"]
        for member in members:
            assert member.filler.put(mark, np.ones((1, BLOCK_BYTES), np.uint8)).ok
        done = done or (lambda: not any(member.filler.exists(mark)[0] for member in members))
        for _ in range(2 * (DRAM_MIB + SSD_MIB)):
            self.push(DRAM_MIB // 4, members)
            between()
            if done():
                return
        pytest.fail("a block that nobody has read outlasts four times the size of its node")

    # ---- what the operator sees

    def holders(self):
        """Returns the number of nodes that hold each block, not counting filler blocks."""
        return Counter(block.key for member in self.members for block in member.store.list())

    def pinned(self):
        """Returns the number of nodes that have pinned each block."""
        listed = (block for member in self.members for block in member.store.list())
        return Counter(block.key for block in listed if block.pinned)

    def indexed(self):
        """Returns the number of nodes that hold each block according to the master's index."""
        return {key: len(self._cluster.match_prefix([key]).by_node) for key in self.holders()}

    def ask(self, tool):
        """Returns the JSON of `kvstore stat` or `kvstore sessions`."""
        return json.loads(command(tool, self.address, "--json", *self._token_flags()))
