"""Runs a production-like cluster: masters on etcd, and nodes on hosts with two links each.

REQUIRES: the program runs in a network of its own (`links.in_own_network`). It is the host of etcd,
the masters and the clients. Network n is a bridge, on which that host has the address 10.9.n.1.
The daemons have the default waits.
"""

import subprocess
import sys
from collections import Counter
from contextlib import ExitStack, contextmanager, suppress

from builders import write_private
from etcd import DIRECT, EtcdProcess
from links import PORT, TOKEN, run
from nodes import MIB, STOP_TIMEOUT_S, Holder, MasterProcess, NodeProcess, until
from pool import on_host
from prometheus_client.parser import text_string_to_metric_families

import kvstore
from kvstore import _core

NETWORKS, MASTERS, NODES = 2, 3, 4
DRAM_MIB, SSD_MIB = 16, 40
MASTER_PORT, METRICS_PORT = 7500, 9400
PATIENT = {"timeout_s": 5, "match_timeout_s": 2}


class Daemon:
    """Queries a daemon's readiness and metrics endpoints, as deployment tools do."""

    metrics: str

    def is_ready(self):
        with suppress(OSError), DIRECT.open(f"http://{self.metrics}/readyz", timeout=5):
            return True
        return False

    def samples(self, name):
        with DIRECT.open(f"http://{self.metrics}/metrics", timeout=10) as page:
            families = text_string_to_metric_families(page.read().decode())
        return [each for family in families for each in family.samples if each.name == name]

    def figure(self, name):
        return sum(sample.value for sample in self.samples(name))


class Master(MasterProcess, Daemon):
    """Runs a master that listens on both networks. `address` is on the first network."""

    def __init__(self, site, number):
        self.name, self.metrics = f"master{number}", f"127.0.0.1:{METRICS_PORT + number}"
        self._first, second = (f"10.9.{n}.1:{MASTER_PORT + number}" for n in range(NETWORKS))
        flags = ["--listen", second, "--etcd", site.etcd.url, "--metrics", self.metrics]
        (folder := site.folder / self.name).mkdir()
        super().__init__(folder, *flags, "--token-file", str(site.token))

    def start(self):
        self.addresses = [self._first, "127.0.0.1:0"]
        super().start()

    def stop(self):
        """Stops the master with SIGTERM, and returns its exit code."""
        self.process.terminate()
        self.process.stdout.close()
        return self.process.wait(STOP_TIMEOUT_S)


class Node(NodeProcess, Daemon):
    """Runs a node on its own host, with an SSD tier and warm restarts. The node is given only the
    first address of each master.
    """

    def __init__(self, site, number):
        self.name = f"node{number}"
        ips = [f"10.9.{n}.{10 + number}" for n in range(NETWORKS)]
        self.metrics = f"{ips[0]}:{METRICS_PORT}"
        run(f"ip netns add {self.name}")
        run(f"ip -n {self.name} link set lo up")
        for n, ip in enumerate(ips):
            far_end = f"peer name eth{n} netns {self.name}"
            run(f"ip link add {self.name}-{n} up master switch{n} type veth {far_end}")
            run(f"ip -n {self.name} address add {ip}/24 dev eth{n}")
            run(f"ip -n {self.name} link set eth{n} up")
        holder = site.enter_context(Holder(site.folder))
        super().__init__(
            site.folder,
            host=["ip", "netns", "exec", self.name, *on_host(site.folder, self.name)],
            listen=[f"{ip}:{PORT}" for ip in ips],
            master=site.address,
            token_file=site.token,
            metrics=self.metrics,
            dram=DRAM_MIB * MIB,
            ssd=site.folder / f"{self.name}-ssd",
            ssd_capacity=SSD_MIB * MIB,
            keep_pool=holder.path,
            hot_fraction=0,  # With hot-block replication off, only repairs and drains copy.
        )

    @contextmanager
    def unplugged(self, network):
        """Takes the node's switch port down for the duration of the `with` block."""
        run(f"ip link set {self.name}-{network} down")
        try:
            yield
        finally:
            run(f"ip link set {self.name}-{network} up")

    def start_with(self, **options):
        """Starts the node with other options for one run. A value of None leaves an option out."""
        usual = self._options
        self._options = {name: of for name, of in (usual | options).items() if of is not None}
        try:
            self.start()
        finally:
            self._options = usual

    def connect(self, spec, address=""):
        options = {"token": TOKEN, "transport": "tcp", **PATIENT}
        return kvstore.connect(address or self.address, spec, **options)

    def blocks(self, spec):
        """Lists the blocks that the node holds in any tier."""
        with self.connect(spec) as store:
            return store.list()

    def keys(self, spec):
        return {block.key for block in self.blocks(spec)}

    def count_corrupt(self, spec):
        """Reads each block of up to 1 MiB, and returns how many the node has found damaged."""
        with self.connect(spec) as store:
            for block in store.list():
                store.get([block.key], [bytearray(MIB)])
            return store.usage().corrupt


class Site(ExitStack):
    """Owns etcd, the masters and the nodes. `start` returns when all of them are ready."""

    def __init__(self, folder):
        super().__init__()
        self.folder, self.masters, self.nodes = folder, [], []
        self.token = write_private(folder / "token", TOKEN)

    def start(self):
        run("mount -t tmpfs none /run")
        run("mount -t sysfs none /sys")  # A new sysfs mount shows this namespace's NICs.
        run("ip link set lo up")
        for n in range(NETWORKS):
            # Without a fixed MAC address, a bridge takes its ports' lowest, which can change.
            run(f"ip link add switch{n} address 02:00:00:00:0{n}:01 up type bridge")
            run(f"ip address add 10.9.{n}.1/24 dev switch{n}")
        self.etcd = EtcdProcess(self.folder)
        self.callback(self.etcd.kill)
        for number in range(MASTERS):
            self.masters.append(Master(self, number))
            self.callback(self.masters[-1].kill)
        self.address = ",".join(master.address for master in self.masters)
        for number in range(NODES):
            self.nodes.append(Node(self, number))
            self.callback(self.nodes[-1].kill)
        until(lambda: all(daemon.is_ready() for daemon in self.daemons()), 60)

    def add_node(self, number):
        self.nodes.append(Node(self, number))
        self.callback(self.nodes[-1].kill)
        until(self.nodes[-1].is_ready)

    def daemons(self):
        return [*self.masters, *self.nodes]

    def command(self, *words, timeout_s=30):
        """Runs `kvstore` with the cluster's token, and returns its output. Raises
        subprocess.SubprocessError.
        """
        words = [sys.executable, "-m", "kvstore", *words, "--token-file", self.token]
        pipes = {"stdout": subprocess.PIPE, "text": True}
        return subprocess.run(words, timeout=timeout_s, check=True, **pipes).stdout

    def connect(self, spec, token=None, **given):
        options = {"token": token or self.token, "transport": "tcp", "replicas": 2, **PATIENT}
        return self.enter_context(kvstore.connect(self.address, spec, **options | given))

    def states(self, node):
        """Returns the node's status from each master that lists it."""
        maps = (_core.nodes_at(each.address, TOKEN.encode(), 10**10)[0] for each in self.masters)
        return [state for nodes in maps for state in nodes if node.address in state["paths"]]

    def holders(self, spec):
        """Returns how many nodes hold each block, by the nodes' own lists."""
        return Counter(key for node in self.nodes for key in node.keys(spec))

    def copied(self):
        """Returns the bytes that the nodes have fetched since they started, by reason."""
        copied = Counter()
        for node in self.nodes:
            for sample in node.samples("kvstore_node_copied_bytes_total"):
                copied[sample.labels["reason"]] += int(sample.value)
        return copied
