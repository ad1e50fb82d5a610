"""UCX over several NICs, with links that fail. Real UCX runs here, with TCP devices as its NICs.

Link 0 is the node's address, and links 1 and 2 are UCX's. tests/hosts/test_rdma.py has real verbs.
"""

import itertools
import os
import re
import sys
import threading
import time
import urllib.request

import numpy as np
import pytest
from links import TOKEN, Programs, carried, round_trip, states, traffic
from nodes import MIB, MasterProcess, until
from pool import SPEC, keys_of, put, read

import kvstore
from kvstore import _core
from kvstore.cli.doctor import reach
from kvstore.replay.processes import NodeAddress

over_links = Programs(__file__)
PATIENT = {"transport": "ucx", "timeout_s": 10, "match_timeout_s": 5}


def far_node(links, **options):
    until(links.are_up)  # UCX ignores links that are not up yet.
    os.environ["UCX_NET_DEVICES"] = "near1,near2"
    told = {"KVSTORE_UCX": "1", "UCX_NET_DEVICES": "far1,far2"}
    options = {"dram": 64 * MIB, "metrics": "10.9.0.2:9400", "environment": told, **options}
    return links.node(listen=links.addresses()[:1], **options)


def connected(links, address, **options):
    store = links.connect(address, SPEC, **PATIENT | options)
    until(lambda: states(store).count("active") + states(store).count("standby") == 2, 30)
    return store


def metric(name, nic):
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with opener.open("http://10.9.0.2:9400/metrics") as page:
        return float(re.search(rf'_path_{name}{{path="ucx:{nic}"}} (.*)', page.read().decode())[1])


@pytest.mark.slow
@over_links
def test_rounds_follow_the_nics_speeds_and_the_users_choice(links):
    links.limit(1, 200)
    links.limit(2, 50)
    node = far_node(links)
    store = connected(links, node.address)
    named = [(path.address, path.nic) for path in store.paths()]
    assert named == [("ucx:far1", "near1"), ("ucx:far2", "near2")]
    round_trip(store, 1)
    fast, slow = carried(store, lambda: round_trip(store, 2))
    assert fast > slow > 0
    until(lambda: metric("bytes_out_total", "far1") + metric("bytes_out_total", "far2") > 32 * MIB)
    assert metric("bytes_in_total", "far1") + metric("bytes_in_total", "far2") == 16 * MIB
    chosen = connected(links, node.address, nics="near1")
    assert carried(chosen, lambda: round_trip(chosen, 3)) == [1, 0]


@pytest.mark.slow
@over_links
def test_no_call_fails_while_one_nic_fails_then_both_and_they_return(links):
    node = far_node(links)
    store = connected(links, node.address, timeout_s=6)
    with traffic(store):
        for n, left in ((1, ["down", "active"]), (2, ["down", "down"])):
            links.drop(n)
            until(lambda left=left: states(store) == left, 30)
            until(lambda n=n: metric("down", f"far{n}") == 1, 30)
            round_trip(store, n)
        assert "over TCP" in store.transport_reason
        until(lambda: any("fail over to TCP" in each for each in over_links.warnings))
        links.restore(1)
        links.restore(2)
        until(lambda: states(store) == ["active"] * 2, 60)
    until(lambda: metric("down", "far1") + metric("down", "far2") == 0, 30)
    until(lambda: (store.usage().granted_blocks, store.usage().leased_blocks) == (0, 0))
    store.audit()


@pytest.mark.slow
@over_links
def test_a_long_block_goes_on_over_tcp_within_its_call(links):
    node = far_node(links)
    spec = kvstore.BlockSpec("long", block_bytes=None)
    block = np.random.default_rng(0).integers(0, 256, 20 * MIB + 7, np.uint8)
    writer, reader = (links.connect(node.address, spec, **PATIENT) for _ in range(2))
    until(lambda: states(writer) + states(reader) == ["active"] * 4, 30)
    links.drop(1)
    links.drop(2)
    assert writer.put(["long", "short"], [block, block[:99_999]]).ok
    back = [np.zeros_like(block), np.zeros(99_999, np.uint8), np.zeros(9, np.uint8)]
    assert [bool(each) for each in reader.get(["long", "short", "none"], back)] == [1, 1, 0]
    assert (back[0] == block).all()
    assert (back[1] == block[:99_999]).all()


@pytest.mark.slow
@over_links
def test_a_put_goes_on_when_the_link_of_its_messages_and_its_nic_dies_under_it(links):
    until(links.are_up)
    os.environ["UCX_NET_DEVICES"] = "near1,near2"
    told = {"KVSTORE_UCX": "1", "UCX_NET_DEVICES": "far1,far2"}
    node = links.node(listen=links.addresses()[1:], dram=32 * MIB, environment=told)
    store = links.connect(node.address, SPEC, nics="near1", **PATIENT)
    until(lambda: states(store) == ["active", "standby"] * 2, 30)
    links.limit(1, 8)
    threading.Timer(0.3, links.drop, (1,)).start()
    put(store, 1, 32)
    assert [path.failures > 0 for path in store.paths()] == [True, False] * 2
    assert read(store, 1, 32) == 32


@pytest.mark.slow
@over_links
def test_a_slow_first_connection_gets_the_whole_timeout(links):
    node = far_node(links)
    links.drop(1)
    links.drop(2)
    began = time.monotonic()
    with pytest.raises(kvstore.NodeUnavailable, match="UCX has not connected within timeout_s"):
        links.connect(node.address, SPEC, **PATIENT | {"timeout_s": 4})
    assert time.monotonic() - began >= 4
    links.restore(2)
    found = {each.about: each.state for each in reach(NodeAddress(node.address, TOKEN.encode()))}
    assert (found["path ucx:far1"], found["path ucx:far2"]) == ("broken", "ok")


@pytest.mark.slow
@over_links
def test_a_cluster_shares_memory_on_its_own_host_and_copies_over_the_nics(links):
    master = MasterProcess(
        links.folder, "--token-file", str(links.folder / "token"), listen="10.9.0.1:7500"
    )
    links.callback(master.kill)
    far = far_node(links, master=master.address)
    # Remove the Unix socket, as if the node were on another host.
    (links.folder / "node-0.sock").unlink()
    told = {"KVSTORE_UCX": "1"}
    near = links.node(
        listen=["10.9.0.1:7401"], host=(), master=master.address, environment=told, dram=64 * MIB
    )
    until(lambda: len(_core.nodes_at(master.address, TOKEN.encode(), 10**10)[0]) == 2)
    store = links.connect(master.address, SPEC, **PATIENT)
    until(lambda: store.usage().pool_bytes == 128 * MIB and states(store) == ["active"] * 2, 30)
    assert {path.node for path in store.paths()} == {far.address}
    put(store, 0, node=near.address)
    with store.match_prefix(keys_of(store, 0)) as hit:
        assert len(hit.views()) == 16
    direct = links.connect(near.address, SPEC, **PATIENT | {"transport": "tcp"})

    def copy(chain):
        put(store, chain, node=far.address)
        assert store.replicate(keys_of(store, chain), node=near.address, timeout=20) == 16
        assert read(direct, chain) == 16
        return metric("bytes_out_total", "far1") + metric("bytes_out_total", "far2")

    chains = itertools.count(1)
    until(lambda: copy(next(chains)) > MIB, 30)  # The first copies use TCP while UCX connects.
    links.drop(1)
    links.drop(2)
    store.close()
    store = links.connect(master.address, SPEC, **PATIENT | {"transport": "tcp"})
    copy(next(chains))


if __name__ == "__main__":
    over_links.main(sys.argv[1:], 3)
