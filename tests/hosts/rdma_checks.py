"""What the tests of RDMA do inside two guests, as root. One runs `serve`, and the other the checks.

Link 0 is for TCP. Links 1 and 2 each have a Soft-RoCE NIC at both ends.
"""

import itertools
import logging
import multiprocessing
import os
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
from kvstore.node.options import NodeOptions
from kvstore.node.process import run_node

if "kvstore_cgroups=" not in Path("/proc/cmdline").read_text():
    sys.exit("this is no guest of the tests")

NODE, SUPERVISOR = "10.9.0.1:7400", ("10.9.0.1", 7000)
SPEC = kvstore.BlockSpec("m", block_bytes=1 << 18)
BLOCKS = 8
TOKEN, LOG = Path("/run/token"), Path("/run/node.log")
TIMEOUT_S = 20
FORK = multiprocessing.get_context("fork")
WARNINGS = []


def run(words):
    subprocess.run(words.split(), check=True)


def reset_host():
    """The checks restore their links themselves."""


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


def _node():
    memory = replace(NodeOptions().memory, dram="32MiB")
    options = NodeOptions(
        memory=memory, listen=(NODE,), token_file=str(TOKEN), ucx=True, socket="/run/n"
    )
    with LOG.open("a", buffering=1) as log:
        os.dup2(log.fileno(), 2)
        sys.exit(run_node(options, environment=os.environ, out=log, err=log))


def serve():
    """Answers each connection with whether the node runs, and with its log. "restart" kills it."""
    join_links(1)
    LOG.touch()
    (node := FORK.Process(target=_node)).start()
    with socket.create_server(SUPERVISOR) as server:
        while True:
            with server.accept()[0] as peer, suppress(OSError):  # of a mere look
                if peer.recv(64) == b"restart":
                    node.kill()
                    node.join()
                    (node := FORK.Process(target=_node)).start()
                peer.sendall(f"{node.is_alive()}\n{LOG.read_text()}".encode())
                peer.shutdown(socket.SHUT_WR)  # A new node has inherited it.


# ---- the client's host ---------------------------------------------------------------------------


def ask_supervisor(word="look"):
    with socket.create_connection(SUPERVISOR) as peer:
        peer.sendall(word.encode())
        return peer.makefile().read()


def assert_node_runs():
    said = ask_supervisor()
    assert said.startswith("True"), said


def listens(address):
    with socket.socket() as probe:
        return probe.connect_ex(address) == 0


def join():
    join_links(2)
    until(lambda: listens(SUPERVISOR))
    until(lambda: assert_node_runs() or listens(("10.9.0.1", 7400)))


def connect(timeout_s=TIMEOUT_S):
    handler = logging.StreamHandler()
    handler.addFilter(lambda line: WARNINGS.append(line.getMessage()) or True)
    logging.getLogger("kvstore").addHandler(handler)
    options = {"timeout_s": timeout_s, "match_timeout_s": timeout_s, "token": TOKEN}
    return kvstore.connect(NODE, SPEC, transport="ucx", **options)


def states(store):
    return [path.state for path in store.paths()]


def packets():
    counters = Path("/sys/class/infiniband").glob("*/ports/1/hw_counters/rcvd_pkts")
    return np.array([int(each.read_text()) for each in sorted(counters)])


def round_trip(store):
    """Returns how many of its two calls have failed. No byte may be wrong."""
    name = os.urandom(8).hex()
    blocks = np.frombuffer(os.urandom(BLOCKS << 18), np.uint8).reshape(BLOCKS, -1)
    keys, back = [f"{name}/{n}" for n in range(BLOCKS)], np.zeros_like(blocks)
    if not store.put(keys, blocks, chain=False).ok:
        return 1
    got = store.get(keys, back)
    assert all((back[n] == blocks[n]).all() for n, status in enumerate(got) if status)
    return 0 if got.ok else 1


@contextmanager
def traffic(store):
    """Yields the list of what its round trips have returned or raised."""
    results, stop = [], threading.Event()

    def work():
        for _ in itertools.takewhile(lambda _: not stop.is_set(), range(10_000)):
            try:
                results.append(round_trip(store))
            except (AssertionError, kvstore.KvstoreError) as error:  # noqa: PERF203 - a round trip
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
            for cut, left in (
                (lambda: run("ip link set eth1 down"), ["down", "active"]),
                (lambda: lose_packets(2), ["down", "down"]),
            ):
                cut()
                print("left after", until(lambda left=left: states(store) == left), "s")
                count = len(results)
                until(lambda count=count: len(results) > count + 2)
            assert "over TCP" in store.transport_reason
            time.sleep(45)  # UCX sends a keepalive every 20 s, also over a link that is down.
            restore(1)
            restore(2)
            print("back after", until(lambda: states(store) == ["active"] * 2, 30), "s")
            before, count = packets(), len(results)
            until(lambda: len(results) > count + 2)
            assert min(packets() - before) > 100
        print(results, *store.paths(), sep="\n")
        assert set(results) == {0}
    assert sum("is down" in each for each in WARNINGS) == 2
    assert_node_runs()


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
