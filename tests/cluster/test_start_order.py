"""Clients, nodes and masters start in any order, and find each other at any address.

The tests with names and several addresses run as programs, in network and mount namespaces of their
own: `python test_start_order.py NAME FOLDER`.
"""

import socket
import subprocess
import sys
import time
from contextlib import ExitStack
from pathlib import Path

import pytest
from builders import same_package
from nodes import MasterProcess, NodeProcess, in_time, until
from pool import CHAIN_BLOCKS, SPEC, Pool, bytes_of, keys_of, put, read
from timing import timing

import kvstore
from kvstore import _core
from kvstore.types import Status

TOKEN = "s" * 40
PROGRAMS = {}


def test_a_client_that_came_before_the_master_gets_the_cluster(tmp_path):
    with Pool(tmp_path) as pool:
        pool.master.kill()
        store = pool.store(wait=False)
        early = keys_of(store, 1)
        refused = store.put(early, bytes_of(1))
        assert (refused[0], refused.replicas) == (Status.UNAVAILABLE, 0)
        with store.match_prefix(early) as miss, store.writing(early) as writing:
            pool.master.start()
            pool.node("a")
            until(lambda: store.put(early, bytes_of(1)).ok)
            writing.part(0, bytes_of(1))
            assert miss.blocks == 0
        assert store.transport == "cluster"
        assert read(store, 1) == CHAIN_BLOCKS


@pytest.mark.parametrize(
    "first_call",
    [
        lambda store, keys: store.match_prefix(keys).blocks,
        lambda store, keys: store.exists_async(keys).wait().sum(),
        lambda store, keys: store.get(keys, bytes_of(2)).blocks,
        lambda store, keys: store.get_async(keys, bytes_of(2)).wait().blocks,
        lambda store, keys: store.put(keys, bytes_of(1)).count(Status.EXISTS),
        lambda store, keys: store.remove(keys),
    ],
    ids=["match", "exists_async", "get", "get_async", "put", "remove"],
)
def test_the_call_that_first_meets_the_master_is_answered(tmp_path, first_call, set_timing):
    # Delay the maintenance thread, so that the first call has to do the handshake.
    set_timing(settling=0, maintenance_busy=600)
    with Pool(tmp_path) as pool:
        pool.master.kill()
        store = pool.store(wait=False, match_timeout_s=10)
        pool.master.start()
        pool.node("a")
        put(pool.store(), 1)
        assert store.transport == "none yet"
        assert first_call(store, keys_of(store, 1)) == CHAIN_BLOCKS


def in_own_network(test):
    """Turns `test(folder, stack)` into a test that runs in new network and mount namespaces."""
    PROGRAMS[test.__name__] = test

    def run(tmp_path):
        support = Path(__file__).parents[1] / "support"
        environment = same_package()
        environment["PYTHONPATH"] += f":{support}"
        words = ["unshare", "-rnm", sys.executable, __file__, test.__name__, tmp_path]
        done = subprocess.run(words, env=environment, capture_output=True, text=True, timeout=100)
        assert done.returncode == 0, done.stdout + done.stderr

    return run


def start_master(folder, stack, listen):
    master = MasterProcess(folder, "--token-file", str(folder / "token"), listen=listen)
    stack.callback(master.kill)
    return master


def start_node(folder, stack, master, *listen):
    node = NodeProcess(folder, listen=listen, master=master, token_file=folder / "token")
    stack.callback(node.kill)
    return node


def connect(stack, address, **options):
    options = {"transport": "tcp", "timeout_s": 5, "match_timeout_s": 1, **options}
    return stack.enter_context(kvstore.connect(address, SPEC, token=TOKEN, **options))


def advertised(master):
    return [node["address"] for node in _core.nodes_at(master, TOKEN.encode(), 10**10)[0]]


@pytest.mark.slow
@in_own_network
def test_all_start_before_the_masters_name_resolves(folder, stack):
    node = start_node(folder, stack, "master.test:7500", "0.0.0.0:7400")
    store = connect(stack, "master.test:7500", wait=False)
    start_master(folder, stack, "0.0.0.0:7500")
    until(lambda: "no master" in node.log())
    (folder / "hosts").write_text("10.9.0.1 master.test\n")
    until(lambda: store.put(keys_of(store, 1), bytes_of(1)).ok, 20)
    assert advertised("10.9.0.1:7500") == ["10.9.0.1:7400"]


@pytest.mark.deadline
@in_own_network
def test_a_silent_name_server_holds_no_call_up(folder, stack):
    silent = stack.enter_context(socket.socket(socket.AF_INET, socket.SOCK_DGRAM))
    silent.bind(("127.0.0.1", 53))
    with timing(connect=0), pytest.raises(kvstore.NodeUnavailable, match="name server"):
        in_time(lambda: connect(stack, "unknown.test:7400", timeout_s=0.2))
    start_node(folder, stack, None, "127.0.0.1:7400")
    (folder / "hosts").write_text("127.0.0.1 node.test\n")
    connect(stack, "node.test:7400")
    (folder / "hosts").write_text("")
    # The client falls back to the cached DNS answer.
    in_time(lambda: put(connect(stack, "node.test:7400"), 1), 3)


@pytest.mark.slow
@in_own_network
def test_a_master_that_moves_costs_no_hit(folder, stack):
    (folder / "hosts").write_text("127.0.0.2 master.test\n")
    old = start_master(folder, stack, "127.0.0.2:7500")
    start_master(folder, stack, "127.0.0.3:7500")
    node = start_node(folder, stack, "master.test:7500", "127.0.0.1:7400")
    until(lambda: advertised("127.0.0.2:7500"))
    store = connect(stack, "master.test:7500")
    put(store, 1)
    # Let the new master's startup wait expire, so that it believes there are no nodes.
    time.sleep(3)
    old.pause()
    (folder / "hosts").write_text("127.0.0.3 master.test\n")
    deadline = time.monotonic() + 15
    while not advertised("127.0.0.3:7500"):
        assert read(store, 1) == CHAIN_BLOCKS
        assert time.monotonic() < deadline, node.log()
    assert read(store, 1) == CHAIN_BLOCKS


@pytest.mark.slow
@in_own_network
def test_a_name_with_several_addresses_is_several_masters_or_one_host(folder, stack):
    hosts = "127.0.0.2 masters.test\n127.0.0.3 masters.test\n"
    (folder / "hosts").write_text(hosts + "10.9.0.1 a.test\nfd00::1 a.test\n::1 a.test\n")
    masters = [start_master(folder, stack, f"127.0.0.{n}:7500") for n in (2, 3)]
    start_node(folder, stack, "masters.test:7500", "0.0.0.0:7400")
    until(lambda: all(advertised(master.address) for master in masters))
    put(connect(stack, "a.test:7400"), 1)
    for master in masters:
        with master.paused():
            assert read(connect(stack, "masters.test:7500"), 1) == CHAIN_BLOCKS


@pytest.mark.slow
@in_own_network
def test_a_node_advertises_what_its_clients_can_use(folder, stack):
    start_master(folder, stack, "0.0.0.0:7500")
    start_node(folder, stack, "10.9.0.1:7500", "[::]:7401")
    start_node(folder, stack, "10.9.0.1:7500", "127.0.0.1:7402", "0.0.0.0:7403")
    lonely = start_node(folder, stack, "10.9.0.1:7500", "127.0.0.1:7404")
    expected = {"[fd00::1]:7401", "10.9.0.1:7403", "127.0.0.1:7404"}
    until(lambda: set(advertised("10.9.0.1:7500")) == expected)
    until(lambda: "other hosts cannot reach this node" in lonely.log())


@pytest.mark.slow
@in_own_network
def test_a_node_beside_its_master_is_reached_at_the_masters_host(folder, stack):
    start_master(folder, stack, "0.0.0.0:7500")
    start_node(folder, stack, "127.0.0.1:7500", "0.0.0.0:7400")
    put(connect(stack, "127.0.0.1:7500"), 1)
    far = "ip link set lo up; ip address add 10.9.0.2/24 dev far; ip link set far up"
    subprocess.run(
        f"mount -t tmpfs none /run; ip netns add other; ip link set far netns other; "
        f"ip netns exec other sh -c '{far}'",
        shell=True,
        check=True,
    )
    program = (
        f"import kvstore, nodes, pool; store = kvstore.connect('10.9.0.1:7500', pool.SPEC, "
        f"token='{TOKEN}', transport='tcp', timeout_s=10, match_timeout_s=2); "
        "nodes.until(lambda: pool.read(store, 1) == 16)"
    )
    subprocess.run(["ip", "netns", "exec", "other", sys.executable, "-c", program], check=True)


def main(name, folder):
    (folder / "token").touch(0o600)
    for file, text in (("token", TOKEN), ("hosts", ""), ("resolv.conf", "nameserver 127.0.0.1\n")):
        (folder / file).write_text(text)
    for file in ("hosts", "resolv.conf"):
        subprocess.run(["mount", "--bind", folder / file, f"/etc/{file}"], check=True)
    for words in (
        "link add near type veth peer name far",
        "address add 10.9.0.1/24 dev near",
        "address add fd00::1/64 dev near nodad",
        "link set near up",
        "link set lo up",
    ):
        subprocess.run(["ip", *words.split()], check=True)
    with ExitStack() as stack:
        PROGRAMS[name](folder, stack)


if __name__ == "__main__":
    main(sys.argv[1], Path(sys.argv[2]))
