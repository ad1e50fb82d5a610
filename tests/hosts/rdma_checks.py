"""RDMA checks that run as root in two QEMU guests. One guest runs `serve`, the other the checks.

Link 0 is for TCP. Links 1 and 2 each have a Soft-RoCE NIC at both ends.
"""

import itertools
import logging
import multiprocessing
import os
import re
import signal
import socket
import subprocess
import sys
import threading
import time
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path

import numpy as np

import kvstore
from kvstore import _core, sizing
from kvstore.master.process import MasterOptions, run_master
from kvstore.node.options import NodeOptions
from kvstore.node.process import run_node

if "kvstore_cgroups=" not in Path("/proc/cmdline").read_text():
    sys.exit("this is no guest of the tests")

NODE, SUPERVISOR = "10.9.0.1:7400", ("10.9.0.1", 7000)
# The cluster checks use a master, a remote node and a local node.
MASTER, FAR, NEAR = "10.9.0.1:7500", "10.9.0.1:7401", "10.9.0.2:7401"
SPEC = kvstore.BlockSpec("m", block_bytes=1 << 18)
BLOCKS = 8
TOKEN, LOG = Path("/run/token"), Path("/run/node.log")
TIMEOUT_S = 20
FORK = multiprocessing.get_context("fork")
WARNINGS = []


def run(words):
    subprocess.run(words.split(), check=True)


def reset_host():
    """Does nothing, because the RDMA checks restore their links themselves."""


def join_links(host):
    for n in range(3):
        run(f"ip address add 10.9.{n}.{host}/24 dev eth{n}")
        run(f"ip link set eth{n} up")
    for n in (1, 2):
        run(f"rdma link add rxe{n} type rxe netdev eth{n}")
    TOKEN.touch(0o600)
    TOKEN.write_text("s" * 40)


def until(condition, within_s=120):
    began = time.monotonic()
    while not condition():
        assert time.monotonic() - began < within_s, f"not within {within_s} s"
        time.sleep(0.2)
    return time.monotonic() - began


# ---- the node's host -----------------------------------------------------------------------------


def _node(address=NODE, dram="32MiB", **more):
    memory = replace(NodeOptions().memory, dram=dram)
    path = "/run/near" if address == NEAR else ""
    options = NodeOptions(
        memory=memory, listen=(address,), token_file=str(TOKEN), ucx=True, socket=path, **more
    )
    with LOG.open("a", buffering=1) as log:
        os.dup2(log.fileno(), 2)
        sys.exit(run_node(options, environment=os.environ, out=log, err=log))


def be_patient():
    """Raises timeouts, so that 16 ranks on one emulated CPU do not cause stalls or misses."""
    reports = ("master_turn", "put_report", "put_report_far")
    for name in ("rdma_try_max", "rdma_node_read", "rdma_probe", *reports):
        _core.set_timing_s(name, 30)


def _member(address):
    be_patient()
    _node(address, "96MiB", master=MASTER, copy_rate="1MiB", hot_fraction=0)


def _master():
    options = MasterOptions(listen=(MASTER,), token_file=TOKEN, grpc="", suspect_s=60, repair_s=1)
    with LOG.open("a", buffering=1) as log:
        run_master(options, out=log, err=log)


def started(target, *args):
    (process := FORK.Process(target=target, args=args, daemon=True)).start()
    return process


def cost(pid):
    """Returns a process's resident bytes, without the pool, and its number of descriptors."""
    kib = re.search(r"RssAnon:\s+(\d+)", Path(f"/proc/{pid}/status").read_text())[1]
    return int(kib) << 10, len(os.listdir(f"/proc/{pid}/fd"))


def serve():
    """Supervises the node, and replies to each connection with its liveness, resource use and log.

    The command "restart" restarts the node, and "cluster" replaces it with a master and a member.
    """
    join_links(1)
    LOG.touch()
    node = started(_node)
    with socket.create_server(SUPERVISOR) as server:
        while True:
            # A peer that only probes the port may disconnect early.
            with server.accept()[0] as peer, suppress(OSError):
                if (word := peer.recv(64)) in (b"restart", b"cluster"):
                    node.kill()
                    node.join()
                    if word == b"cluster":
                        started(_master)
                    node = started(_member, FAR) if word == b"cluster" else started(_node)
                figures = cost(node.pid) if node.is_alive() else (0, 0)
                peer.sendall(
                    "{} {} {}\n{}".format(node.is_alive(), *figures, LOG.read_text()).encode()
                )
                # Closing is not enough, because a newly forked node inherits the socket.
                peer.shutdown(socket.SHUT_WR)


# ---- the client's host ---------------------------------------------------------------------------


def ask_supervisor(word="look"):
    with socket.create_connection(SUPERVISOR) as peer:
        peer.sendall(word.encode())
        return peer.makefile().read()


def assert_node_runs():
    said = ask_supervisor()
    assert said.startswith("True"), said


def node_cost():
    return np.array(ask_supervisor().split()[1:3], int)


def descriptors():
    return np.array([cost(os.getpid())[1], node_cost()[1]])


def listens(address):
    with socket.socket() as probe:
        return probe.connect_ex(address) == 0


def join():
    join_links(2)
    until(lambda: listens(SUPERVISOR))
    until(lambda: assert_node_runs() or listens(("10.9.0.1", 7400)))


def connect(timeout_s=TIMEOUT_S, address=NODE, **more):
    handler = logging.StreamHandler()
    handler.addFilter(lambda line: WARNINGS.append(line.getMessage()) or True)
    logging.getLogger("kvstore").addHandler(handler)
    options = {"timeout_s": timeout_s, "match_timeout_s": timeout_s, "token": TOKEN}
    return kvstore.connect(address, SPEC, transport="ucx", **options, **more)


def states(store):
    return [path.state for path in store.paths()]


def packets():
    counters = Path("/sys/class/infiniband").glob("*/ports/1/hw_counters/rcvd_pkts")
    return np.array([int(each.read_text()) for each in sorted(counters)])


def round_trip(store, count=BLOCKS, **where):
    """Puts and gets random blocks, and verifies the bytes. Returns the number of failed calls."""
    name = os.urandom(8).hex()
    blocks = np.frombuffer(os.urandom(count << 18), np.uint8).reshape(count, -1)
    keys, back = [f"{name}/{n}" for n in range(count)], np.zeros_like(blocks)
    if not (put := store.put(keys, blocks, chain=False, **where)).ok:
        print("put:", *put)
        return 1
    got = store.get(keys, back)
    assert all((back[n] == blocks[n]).all() for n, status in enumerate(got) if status)
    if not got.ok:
        print("get:", *got)
    store.remove(keys)
    return 0 if got.ok else 1


@contextmanager
def traffic(store):
    """Runs round trips in the background, and yields the list of their results and exceptions."""
    results, stop = [], threading.Event()

    def work():
        for _ in itertools.takewhile(lambda _: not stop.is_set(), range(10_000)):
            try:
                results.append(round_trip(store))
            except (AssertionError, kvstore.KvstoreError) as error:  # noqa: PERF203 - I/O dominates
                results.append(error)

    (thread := threading.Thread(target=work)).start()
    try:
        until(lambda: results)
        yield results
    finally:
        stop.set()
        thread.join()


def lose_packets(n):
    run(f"ip neighbour replace 10.9.{n}.1 lladdr 02:00:00:00:00:99 dev eth{n}")


def restore(n):
    run(f"ip neighbour flush dev eth{n} nud all")
    run(f"ip link set eth{n} up")


def both_nics_carry_the_packets():
    with connect() as store:
        until(lambda: states(store) == ["active"] * 2)
        assert "rc_verbs/rxe1" in store.transport_reason, store.transport_reason
        before = packets()
        assert sum(round_trip(store) for _ in range(4)) == 0
        shares = (packets() - before) / sum(packets() - before)
        print("shares of the packets:", shares)
        assert min(shares) >= 0.25
        assert sum(packets() - before) > 4 * (BLOCKS << 18) / 4096
    assert WARNINGS == []


def one_link_fails_then_both_and_they_return():
    with connect() as store:
        until(lambda: states(store) == ["active"] * 2)
        with traffic(store) as results:
            first = descriptors()
            for cut, left in (
                (lambda: run("ip link set eth1 down"), ["down", "active"]),
                (lambda: lose_packets(2), ["down", "down"]),
            ):
                cut()
                print("left after", until(lambda left=left: states(store) == left), "s")
                count = len(results)
                until(lambda count=count: len(results) > count + 2)
            assert "over TCP" in store.transport_reason
            # Wait for UCX's keepalives, which it sends every 20 s even over a dead link.
            time.sleep(45)
            restore(1)
            restore(2)
            print("back after", until(lambda: states(store) == ["active"] * 2, 30), "s")
            before, count = packets(), len(results)
            until(lambda: len(results) > count + 2)
            assert min(packets() - before) > 100
        print(results, *store.paths(), sep="\n")
        assert set(results) == {0}
        print("descriptors here and at the node:", first, descriptors())
        # The margin allows for the connections of the TCP fallback.
        until(lambda: all(descriptors() <= first + 6), 60)
    assert sum("is down" in each for each in WARNINGS) == 2
    assert_node_runs()


def a_read_that_has_timed_out_never_lands_and_leaves_no_descriptor():
    """The link comes back within the 7 s during which the NIC would retry the read."""
    keys, blocks = list(map(str, range(BLOCKS))), np.ones((BLOCKS, 1 << 18), np.uint8)
    with connect(timeout_s=12, nics="rxe1:1") as store:

        def descriptors_after_a_put():
            until(lambda: states(store) == ["active", "standby"])
            assert store.put(keys, blocks, chain=False).ok
            return descriptors()

        def cut_one_read():
            lose_packets(1)
            assert store.get(keys, back := np.zeros_like(blocks)).ok
            before = packets()[0]
            restore(1)
            assert back.all()
            time.sleep(4)
            # A block would take 256 packets, whereas probes take only a few.
            assert packets()[0] - before < 100
            return descriptors_after_a_put()

        descriptors_after_a_put()
        first = cut_one_read()
        print("descriptors here and at the node:", first, *(cut_one_read() for _ in range(8)))
        assert [path.failures for path in store.paths()] == [9, 0]
        # UCX's own sockets vary by up to 3, whereas a leak would add at least one for each cut.
        until(lambda: all(descriptors() <= first + 4), 60)


def a_connect_without_a_working_link_names_its_cause():
    lose_packets(1)
    lose_packets(2)
    try:
        connect(timeout_s=3)
    except kvstore.NodeUnavailable as error:
        said = str(error)
    restore(1)
    restore(2)
    assert "UCX has not connected within timeout_s" in said
    with connect() as store:
        assert round_trip(store) == 0


def a_killed_client_leaves_the_node_running():
    def client(moving):
        with connect() as store, traffic(store):
            moving.set()
            time.sleep(300)

    for pause_s in (0.1, 0.6):
        (victim := FORK.Process(target=client, args=(moving := FORK.Event(),))).start()
        assert moving.wait(300)
        time.sleep(pause_s)
        os.kill(victim.pid, signal.SIGKILL)
        victim.join()
    with connect() as store:
        until(lambda: store.usage().granted_blocks == 0, 60)
        assert round_trip(store) == 0
    assert_node_runs()


def a_killed_node_leaves_the_client_running():
    with connect() as store, traffic(store) as results:
        ask_supervisor("restart")
        until(lambda: set(results) != {0})
        until(lambda: states(store) == ["active"] * 2 and results[-3:] == [0] * 3)
    assert not any(isinstance(each, AssertionError) for each in results)
    assert_node_runs()


def _rank(connected, rounds, failed, moving, pausing):
    be_patient()
    with connect(120, MASTER) as store:
        assert store.put([str(os.getpid())], [bytes(1 << 18)], node=FAR).ok
        print("a rank has its NICs after", until(lambda: states(store) == ["active"] * 2, 300), "s")
        connected.value = 1
        while True:
            time.sleep(0.5)
            while moving.value:
                pausing.value = 0
                failed.value += round_trip(store, 1, node=FAR)
                rounds.value += 1
            pausing.value = 1


def sixteen_ranks_lose_no_call_when_some_are_killed_and_a_repair_crosses_rdma():
    """The remote node holds the ranks' blocks, and they reach the local node by shared memory."""

    def members():
        return _core.nodes_at(MASTER, TOKEN.read_bytes(), 60 * 10**9)[0]

    def each_makes_rounds(count):
        wanted = [each.value + count for each in rounds[4:]]
        until(lambda: all(a.value >= b for a, b in zip(rounds[4:], wanted, strict=True)), 300)

    def start_ranks(numbers):
        for n in numbers:  # Only a few ranks connect at a time, because the emulated CPU is slow.
            ranks.append(started(_rank, up[n], rounds[n], failed[n], moving, idle[n]))
            until(lambda: len(ranks) - sum(each.value for each in up) < 4, 300)
        until(lambda: all(up[n].value for n in numbers), 300)
        return node_cost()

    # This process is a valid baseline, because the node is forked from one like it.
    without_ucx = cost(os.getpid())[0]
    ask_supervisor("cluster")
    near = started(_member, NEAR)
    until(lambda: listens(("10.9.0.1", 7500)) and len(members()) == 2)
    up, rounds, failed, idle = ([FORK.RawValue("i") for _ in range(16)] for _ in range(4))
    moving, ranks = FORK.RawValue("i"), []
    first = start_ranks(range(4))
    each = (start_ranks(range(4, 16)) - first) / 12
    print(
        "a rank costs the node",
        each,
        "in bytes and descriptors; with four it has",
        first,
        without_ucx,
    )
    assert each[0] <= 2 * sizing.RDMA_PEER_BYTES
    assert first[0] <= without_ucx + 2 * (sizing.RDMA_NIC_BYTES + 4 * sizing.RDMA_PEER_BYTES)

    moving.value, before = 1, packets()
    for victim in ranks[:4]:
        each_makes_rounds(1)
        victim.kill()
        print("rounds:", *(each.value for each in rounds), flush=True)
    each_makes_rounds(2)
    moving.value = 0
    until(lambda: all(each.value for each in idle[4:]))
    assert [each.value for each in failed[4:]] == [0] * 12
    assert all(rank.is_alive() for rank in ranks[4:])
    print("packets of the ranks:", packets() - before)
    assert sum(packets() - before) > sum(each.value for each in rounds) * (1 << 18) / 1024
    for rank in ranks:
        rank.kill()
    until(lambda: node_cost()[1] < first[1])

    keys, blocks = list(map(str, range(96))), np.ones((96, 1 << 18), np.uint8)
    options = {"transport": "tcp", "token": TOKEN, "timeout_s": 120}
    with kvstore.connect(MASTER, SPEC, replicas=2, **options) as store:
        # A put skips a node whose handshake is late, and leaves that replica to the nodes.
        until(lambda: store.put(keys, blocks, chain=False).replicas == 2, 300)
    near.kill()
    near.join()
    before, near = packets(), started(_member, NEAR)
    until(lambda: listens(("10.9.0.2", 7401)))
    with kvstore.connect(NEAR, SPEC, **options) as store:
        until(lambda: store.usage().blocks == len(keys), 300)
        assert store.get(keys, back := np.zeros_like(blocks)).ok
    assert back.all()
    print("packets of the repair:", packets() - before)
    # Require only one block over RDMA, because repair uses TCP until a NIC connects.
    assert sum(packets() - before) >= (1 << 18) / 1024
    assert_node_runs()
    near.kill()
    ask_supervisor("restart")
    until(lambda: listens(("10.9.0.1", 7400)))


def an_old_ucx_is_refused_with_advice():
    join_links(1)
    (node := FORK.Process(target=_node)).start()
    node.join()
    try:
        connect()
    except kvstore.NodeRefused as error:
        said = str(error)
    assert node.exitcode != 0
    assert "install UCX 1.16 or later" in said
    assert "install UCX 1.16 or later" in LOG.read_text()
