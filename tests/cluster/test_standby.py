"""Tests three masters on a real etcd: all answer, one leads, and clears survive failover."""

import itertools
import threading
import time
from contextlib import ExitStack, closing, contextmanager

import pytest
from barrier import REPORTS, barrier
from etcd import EtcdProcess
from nodes import MIB, MasterProcess, NodeProcess, until
from pool import CHAIN_BLOCKS, SPEC, keys_of, on_host, put, read
from relay import Relay
from typer.testing import CliRunner

import kvstore
from kvstore import _core
from kvstore.cli.main import app
from kvstore.cli.tenants import call
from kvstore.integrations.mooncake import MooncakeDistributedStore
from kvstore.integrations.mooncake.nodes import Nodes

TIMEOUT_S = 5
HELD = range(8)


class Replicated(ExitStack):
    """A cluster with several masters, each of which reaches etcd through its own relay."""

    def __init__(self, folder, masters=3, *flags):
        super().__init__()
        self.folder = folder
        self.etcd = EtcdProcess(folder)
        self.callback(self.etcd.kill)
        self.masters, self.relays = [], {}
        for number in range(masters):
            (folder / str(number)).mkdir()
            relay = self.enter_context(Relay(self.etcd.address))
            own = ("--etcd", relay.address, "--repair-s", "3", *flags)
            master = MasterProcess(folder / str(number), *own)
            self.callback(master.kill)
            self.masters.append(master)
            self.relays[master] = relay
        self.address = ",".join(master.address for master in self.masters)

    def node(self, host, mib=32, **options):
        options = {"dram": mib * MIB, "host": on_host(self.folder, host), **options}
        node = NodeProcess(self.folder, master=self.address, **options)
        self.callback(node.kill)
        until(lambda: node.log().count("joined") == len(self.masters))
        return node

    def store(self, address="", **options):
        options = {"timeout_s": TIMEOUT_S, "match_timeout_s": 2, "transport": "tcp", **options}
        return self.enter_context(kvstore.connect(address or self.address, SPEC, **options))

    def standing(self, master):
        return call(master.address, b"", {"do": "list"}, 10)["master"]

    def leader(self, without=None, within_s=10):
        others = [master for master in self.masters if master is not without]
        found = []
        until(
            lambda: found.extend(m for m in others if self.standing(m)["leads"]) or found, within_s
        )
        assert len(found) == 1
        return found[0]


@pytest.fixture
def cluster(tmp_path):
    with Replicated(tmp_path) as made:
        yield made


@contextmanager
def traffic(stores):
    """Runs background traffic, and checks that stored blocks always hit and new puts succeed."""
    stop, failures = threading.Event(), []

    def loop():
        try:
            for number, store in enumerate(itertools.cycle(stores)):
                assert read(store, HELD[number % len(HELD)]) == CHAIN_BLOCKS
                put(store, 100 + number, 1)
                if stop.wait(0.02):
                    return
        except BaseException as error:
            failures.append(error)

    thread = threading.Thread(target=loop)
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join()
    if failures:
        raise failures[0]


def replicas_of(store, chain):
    return len(store.match_prefix(keys_of(store, chain)).by_node)


@pytest.mark.slow
@pytest.mark.parametrize(
    "fault",
    ["killed", "frozen", "cut off", pytest.param("frozen for 30 s", marks=pytest.mark.long)],
)
def test_another_master_leads_and_no_call_notices(cluster, fault):
    nodes = [cluster.node(host, dram=64 * MIB) for host in "abc"]
    leader = cluster.leader()
    term = cluster.standing(leader)["term"]
    # Use several clients, because each starts with a random master.
    stores = [cluster.store(replicas=2) for _ in range(8)]
    for chain in HELD:
        put(stores[0], chain)
    other = stores[0].attach(kvstore.BlockSpec("other", block_bytes=None))
    with other, traffic(stores):
        began = time.monotonic()
        if fault == "cut off":
            cluster.relays[leader].freeze()
        else:
            leader.kill() if fault == "killed" else leader.pause()
        heir = cluster.leader(without=leader)
        print(f"{fault}: another master leads after {time.monotonic() - began:.1f} s")
        assert cluster.standing(heir)["term"] > term
        assert other.clear() == 2
        time.sleep(30 - (time.monotonic() - began) if "30" in fault else 0)
        leader.start() if fault == "killed" else leader.resume()
        assert not cluster.standing(leader)["leads"]
        barrier(masters=[master.address for master in cluster.masters])
    holder = next(iter(stores[0].match_prefix(keys_of(stores[0], 0)).by_node))
    next(node for node in nodes if node.address == holder).stop()
    until(lambda: all(replicas_of(stores[0], chain) == 2 for chain in HELD), 20)


def test_a_node_refuses_the_orders_of_a_term_that_is_over(tmp_path):
    """The old leader still thinks it holds the lease. Its orders are accepted only in a
    newer term.
    """
    masters = [_core.Master(seed) for seed in (1, 2)]
    masters[0].set_leadership(5, 2**62, 2**62)
    masters[1].set_leadership(6, 0, 2**62)
    servers = [_core.Server(each, listen=["127.0.0.1:0"], token=b"") for each in masters]
    address = ",".join(server.addresses()[0] for server in servers)
    with NodeProcess(tmp_path, master=address) as one, NodeProcess(tmp_path, master=address) as two:

        def admitted():
            return all(master.settled() and len(master.members()) == 2 for master in masters)

        until(admitted, 30)
        with kvstore.connect(one.address, SPEC, timeout_s=10) as store:
            put(store, 1)
        with kvstore.connect(two.address, SPEC, timeout_s=10) as other:
            _core.drain_at(one.address, b"", "begin", 10**10)
            until(lambda: "orders refused master=" in one.log())
            for _ in range(2 * REPORTS):  # A drain that is obeyed takes a few reports.
                last = [node["reported_s"] for node in masters[0].members()]
                until(
                    lambda last=last: min(n["reported_s"] for n in masters[0].members()) > max(last)
                )
            assert other.list() == []
            masters[0].set_leadership(7, 2**62, 2**62)
            until(lambda: len(other.list()) == CHAIN_BLOCKS)


@pytest.mark.slow
def test_a_leader_that_is_cut_off_from_a_node_resigns_and_sends_its_clients_on(cluster):
    leader, direct = cluster.leader(), cluster.address
    relay = cluster.enter_context(Relay(leader.address))
    cluster.address = direct.replace(leader.address, relay.address)
    cluster.node("a")
    stores = [cluster.store(direct) for _ in range(12)]
    relay.freeze()
    cluster.leader(without=leader, within_s=20)
    put(stores[0], 1)
    assert [read(store, 1) for store in stores] == [CHAIN_BLOCKS] * len(stores)
    for command in (["doctor", "--connect", direct], ["stat", direct]):
        assert "hears fewer" in " ".join(CliRunner().invoke(app, command).output.split())


@pytest.mark.slow
def test_a_stop_drains_through_a_change_of_leader(cluster):
    source, _ = cluster.node("a", stop_s=20), cluster.node("b")
    store = cluster.store()
    put(store, 1, node=source.address)
    cluster.leader().kill()
    assert source.stop() == 0
    assert read(store, 1) == CHAIN_BLOCKS


def test_any_master_passes_on_a_request_for_copies(cluster):
    source, target = cluster.node("a"), cluster.node("b")
    for chain, master in enumerate(cluster.masters):
        store = cluster.store(master.address)
        put(store, chain, node=source.address)
        until(lambda s=store, c=chain: s.replicate(keys_of(s, c), node=target.address) == 16)


@pytest.mark.slow
def test_what_was_cleared_stays_cleared_when_everything_restarts(cluster, tmp_path):
    node = cluster.node("a", dram=4 * MIB, ssd=str(tmp_path / "ssd"), ssd_capacity="32MiB")
    kept = kvstore.BlockSpec("kept", block_bytes=None)
    with cluster.store(node.address) as store, store.attach(kept) as other:
        until(lambda: store.usage().ssd_on)
        put(store, 1)
        assert other.put(["a"], [b"a"]).ok
    node.stop()
    cluster.store().clear()
    call(cluster.address, b"", {"do": "set quota", "tenant": "bob", "quota": {"dram": 5}})
    cluster.etcd.kill()
    for master in cluster.masters:
        master.kill()
        master.start()
    node.start()
    with cluster.store(node.address) as store, store.attach(kept) as other:
        until(lambda: node.log().count("joined") == 6)
        # Reads and puts work without etcd, but restoring the SSD tier waits for etcd.
        put(cluster.store(), 2)
        assert read(cluster.store(), 2) == CHAIN_BLOCKS
        assert not store.usage().ssd_on
        with pytest.raises(kvstore.NodeUnavailable, match="nothing was cleared"):
            cluster.store(timeout_s=1).clear()
        cluster.etcd.start()
        until(lambda: store.usage().ssd_on, 20)
        assert other.exists(["a"]).all()
        assert read(store, 1) == 0
    for master in cluster.masters:
        until(lambda at=master.address: "bob" in str(call(at, b"", {"do": "list"})["tenants"]))


@pytest.mark.slow
def test_without_etcd_a_node_serves_upserted_objects_only_while_all_masters_answer(cluster):
    """The rule applies once the upsert counter exists, which version 0.3 clients increment."""

    def client(address):
        store = cluster.enter_context(closing(MooncakeDistributedStore()))
        assert store.setup("localhost", master_server_addr=address) == 0
        return store

    direct, writer = client(cluster.node("a").address), client(cluster.address)
    until(lambda: writer.upsert("key", b"value") == 0, 30)
    nodes = Nodes(writer._objects.store)
    until(lambda: nodes.raise_counter(nodes.look(b"")[1]), 30)
    other = cluster.masters[0]
    other.kill()
    time.sleep(3)  # Wait until the killed master's last reply has expired.
    until(lambda: direct.get("key") == b"value", 30)
    # Now the node cannot rule out that etcd and the lost master accept upserts without it.
    cluster.etcd.kill()
    until(lambda: direct.get("key") == b"", 30)
    other.start()
    until(lambda: direct.get("key") == b"value", 30)


def test_a_leader_that_stops_hands_over_at_once(cluster):
    leader = cluster.leader()
    leader.process.terminate()
    assert leader.process.wait(10) == 0
    cluster.leader(without=leader, within_s=3.5)


@pytest.mark.parametrize(
    ("flags", "said"),
    [
        ("--etcd ftp://127.0.0.1", "is no endpoint"),
        ("--etcd http://me:secret@127.0.0.1:1", "with a user"),
        ("--etcd 127.0.0.1:1 --etcd-user me:secret", "go together"),
        ("--etcd 127.0.0.1:1 --etcd-user me --etcd-password-file none", "password-file"),
        ("--etcd 127.0.0.1:1 --state state", "give one"),
        ("--etcd 127.0.0.1:1 --etcd-ca ca.pem", "https://"),
        ("--etcd https://127.0.0.1:1 --etcd-ca none.pem", "is no file"),
    ],
)
def test_wrong_flags_are_refused(flags, said):
    result = CliRunner().invoke(app, ["master", "--listen", "127.0.0.1:0", *flags.split()])
    assert (result.exit_code, said in result.output) == (2, True), result.output
    assert "secret" not in result.output
