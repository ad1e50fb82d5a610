"""Clients avoid a node that is slow, say so, and come back to it."""

import json
import socket
import time

import pytest
from nodes import until
from pool import Pool, put, read
from relay import Relay
from typer.testing import CliRunner

from kvstore.cli.main import app

DELAY_S = 0.15


@pytest.fixture
def cluster(tmp_path):
    """Three nodes. Clients reach the last one through the relay."""
    with Pool(tmp_path) as pool, socket.socket() as port:
        port.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        port.bind(("127.0.0.1", 0))  # The node can listen there beside it, and nobody else will.
        address = f"127.0.0.1:{port.getsockname()[1]}"
        relay = pool.enter_context(Relay(address))
        pool.node("a", 64, hot_fraction=0), pool.node("b", 64, hot_fraction=0)
        pool.node("c", 64, hot_fraction=0, listen=[address], advertise=relay.address)
        yield pool, relay


def test_puts_avoid_a_slow_node_until_it_has_recovered(cluster, caplog):
    pool, relay = cluster
    store = pool.store()
    relay.delay_s = DELAY_S
    went = [put(store, chain, 1).node for chain in range(120)]
    assert went.count(relay.address) < 10
    until(lambda: f"puts to {relay.address} are slow" in caplog.text)
    chains = iter(range(120, 10_000))
    until(lambda: put(store, next(chains), 1) and pool.states()[relay.address]["slow"])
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
        return [put(store, next(chains), 1).node for _ in range(30)].count(relay.address) > 4

    until(gets_its_share, 40)


def test_reads_prefer_the_fast_replica(cluster):
    pool, relay = cluster
    store = pool.store(replicas=2)
    for chain in range(60):
        put(store, chain, 1, node=relay.address)
    relay.delay_s = DELAY_S
    slow = 0
    for chain in range(60):
        before = relay.total()
        assert read(store, chain, 1) == 1
        slow += relay.total() - before > 60_000
    assert slow < 12  # Without a preference it would be half of them.
