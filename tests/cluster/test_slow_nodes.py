"""Tests that clients avoid a slow node, log a warning, and use the node again once it recovers."""

import itertools
import json
import socket
import time
from functools import partial

import pytest
from nodes import MIB, until
from pool import Pool, put, read
from relay import Relay
from test_standby import Replicated
from typer.testing import CliRunner

from kvstore import _core
from kvstore.cli.main import app

DELAY_S = 0.15
WARNING_CALLS_MAX = 120


def three_nodes(pool):
    """Starts three nodes, and returns the relay through which clients reach the third."""
    port = pool.enter_context(socket.socket())
    port.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    # Binding reserves the port, and SO_REUSEADDR still lets the node listen on it.
    port.bind(("127.0.0.1", 0))
    address = f"127.0.0.1:{port.getsockname()[1]}"
    relay = pool.enter_context(Relay(address))
    pool.node("a", 64, hot_fraction=0), pool.node("b", 64, hot_fraction=0)
    pool.node("c", 64, hot_fraction=0, listen=[address], advertise=relay.address)
    return relay


@pytest.fixture
def cluster(tmp_path):
    with Pool(tmp_path) as pool:
        yield pool, three_nodes(pool)


def goes_through(relay, call):
    """Returns whether the call moves a block through the relay."""
    before = relay.total
    call()
    return relay.total - before > 60_000


def call_until_warned(call, warning, caplog):
    """The client needs more calls for its verdict if a busy machine delays the other nodes too."""
    for number in range(WARNING_CALLS_MAX):
        call(number)
        if warning in caplog.text:
            return
    pytest.fail(f"the client has not warned that {warning}")


@pytest.mark.slow
def test_puts_avoid_a_slow_node_until_it_has_recovered(cluster, caplog):
    pool, relay = cluster
    store = pool.store()
    relay.delay_s = DELAY_S
    chains = itertools.count()

    def puts_there(count):
        return sum(goes_through(relay, lambda: put(store, next(chains), 1)) for _ in range(count))

    call_until_warned(lambda _: puts_there(1), f"puts to {relay.address} are slow", caplog)
    assert puts_there(120) < 15  # An even split would send 40 puts to the slow node.

    def is_named():
        put(store, next(chains), 1)
        return pool.states()[relay.address]["slow"]

    until(is_named)
    assert [at for at, state in pool.states().items() if state["slow"]] == [relay.address]
    assert (
        "slow"
        in CliRunner().invoke(app, ["stat", pool.master.address], env={"COLUMNS": "200"}).output
    )
    doctor = CliRunner().invoke(app, ["doctor", "--connect", pool.master.address, "--json"])
    [slow] = [
        each for each in json.loads(doctor.stdout)["findings"] if "find it slow" in each["found"]
    ]
    assert slow["about"] == f"node {relay.address}"
    relay.delay_s = 0

    def gets_its_share():
        time.sleep(0.2)
        return puts_there(30) > 4

    until(gets_its_share, 40)


@pytest.mark.slow
def test_reads_prefer_the_fast_replica(cluster, caplog):
    pool, relay = cluster
    store = pool.store(replicas=2)
    for chain in range(WARNING_CALLS_MAX + 60):
        put(store, chain, 1, node=relay.address)
    relay.delay_s = DELAY_S
    warning = f"gets from {relay.address} are slow"
    call_until_warned(lambda number: read(store, 60 + number, 1), warning, caplog)
    slow = sum(goes_through(relay, partial(read, store, chain, 1)) for chain in range(60))
    assert slow < 12  # A random choice would send 30 reads to the slow replica.


@pytest.mark.slow
def test_every_master_names_a_node_that_the_clients_of_one_find_slow(tmp_path):
    with Replicated(tmp_path, 2) as pool:
        relay = three_nodes(pool)
        told, other = pool.masters
        store, chains = pool.store(told.address), itertools.count()
        until(lambda: store.usage().pool_bytes == 3 * 64 * MIB, 30)
        relay.delay_s = DELAY_S

        def named():
            put(store, next(chains), 1)
            nodes, _ = _core.nodes_at(other.address, b"", 10**10)
            return [node["address"] for node in nodes if node["slow"]]

        until(lambda: relay.address in named(), 30)


def test_an_ssd_without_write_budget_left_is_no_room_for_puts(tmp_path):
    with Pool(tmp_path) as pool:
        ssd = {"ssd": tmp_path / "ssd", "ssd_capacity": "64MiB", "ssd_write_budget": 1}
        node = pool.node("a", **ssd)
        until(lambda: pool.states()[node.address]["disk"] == "on")
        assert 0 < pool.states()[node.address]["free_bytes"] <= 16 * MIB
