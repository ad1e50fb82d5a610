"""Tests that after a Mooncake upsert, no get returns an older value or a mix of values."""

import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import numpy as np
import pytest
from builders import write_private
from nodes import MIB, NodeProcess, until
from peers import mooncake_client as client
from pool import SPEC, Pool, put, read
from relay import Relay

import kvstore
from kvstore.integrations import mooncake_nodes
from kvstore.integrations.mooncake import ReplicateConfig
from kvstore.integrations.mooncake_objects import Objects
from kvstore.tokens import tenant_token


def values_at(nodes, key):
    """Returns each node's value for `key`, read directly from that node."""
    found = []
    for node in nodes:
        with client(node.address) as direct:
            found.append(direct.get(key))
    return found


def wait_until_serving(node):
    """A node that returns hides the objects of upserting tenants until a master has answered it."""
    with client(node.address) as direct:
        until(lambda: direct.put("probe", b"1") == 0 and direct.get("probe") == b"1", 30)


def at(node, **more):
    return ReplicateConfig(preferred_segment=node.address, **more)


def payload(writer, number):
    """Returns a value of varying length in which every word encodes `writer` and `number`."""
    return np.full(500 + 300 * (number % 7), writer << 20 | number, np.uint32).tobytes()


def test_an_upsert_replaces_every_replica(cluster):
    first, second = cluster.nodes
    with client(cluster.master.address) as writer, client(cluster.master.address) as reader:
        assert writer.put("key", b"put", ReplicateConfig(replica_num=2)) == 0
        for value, config, held in (
            (b"at the first", at(first), [1, 0]),
            (b"second", at(second), [0, 1]),
            (b"at both of them", ReplicateConfig(replica_num=2), [1, 1]),
        ):
            # This get makes the reader cache the old value's location.
            assert reader.get("key") != value
            assert writer.upsert("key", value, config) == 0
            assert reader.get("key") == value
            assert values_at(cluster.nodes, "key") == [value * each for each in held]


@pytest.mark.parametrize("local", [False, True])
def test_a_put_after_an_upsert_changes_nothing(cluster, local):
    """With `local`, the upsert and the put use different connections of the client."""
    with client(cluster.master.address) as store:
        for number in range(12):
            here, there = cluster.nodes[:: 1 if number % 2 else -1]
            assert store.upsert("key", b"upsert", at(here, prefer_alloc_in_same_node=local)) == 0
            assert store.put("key", b"put", at(there)) == 0
            assert values_at([here, there], "key") == [b"upsert", b""]


def test_a_value_that_is_refused_leaves_the_old_one_and_the_last_of_two_wins(node):
    with client(node.address) as store:
        assert store.upsert_batch(["key", "key"], [b"first", b"last"]) == 0
        assert store.upsert("key", b"") == store.upsert("", b"1") == -600
        assert store.upsert("key", b"1", ReplicateConfig(replica_num=0)) == -600
        assert store.get("key") == b"last"
    assert store.upsert("key", b"closed") == -600


@pytest.mark.parametrize("replicas", [1, 2])
def test_a_value_that_comes_between_removal_and_put_does_not_stay(cluster, monkeypatch, replicas):
    """The competing value is on the second node, and not yet in the master's index.

    The master is paused until the upsert has compared the values. It would otherwise settle the
    conflict itself, in favour of the rival's later put.
    """
    first, second = cluster.nodes
    monkeypatch.setenv("KVSTORE_MOONCAKE_TIMEOUT_S", "60")
    insert, disputed = Objects.insert, mooncake_nodes.Nodes.disputed

    def overtaken(*arguments):
        monkeypatch.setattr(Objects, "insert", insert)
        codes = insert(*arguments)
        pause.enter_context(cluster.master.paused())
        rival.remove("key")
        assert rival.put("key", b"rival") == 0
        return codes

    def compared(*arguments):
        with pause:
            return disputed(*arguments)

    with (
        client(cluster.master.address) as store,
        client(second.address) as rival,
        ExitStack() as pause,
    ):
        monkeypatch.setattr(Objects, "insert", overtaken)
        monkeypatch.setattr(mooncake_nodes.Nodes, "disputed", compared)
        assert store.upsert("key", b"mine!", at(first, replica_num=replicas)) == 0

    def has_settled():  # Gets miss briefly if the nodes have lost touch with the paused master.
        values = values_at(cluster.nodes, "key")
        assert b"rival" not in values
        return values == [b"mine!", b"mine!" * (replicas - 1)]

    until(has_settled)


def test_an_upsert_that_other_writers_always_overtake_fails_and_leaves_nothing(node, monkeypatch):
    monkeypatch.setenv("KVSTORE_MOONCAKE_TIMEOUT_S", "2")
    insert = Objects.insert
    with client(node.address) as store, client(node.address) as rival:
        monkeypatch.setattr(Objects, "insert", lambda *a: rival.put("key", b"1") or insert(*a))
        assert (store.upsert("key", b"2"), store.get("key")) == (-901, b"")


@pytest.mark.slow
@pytest.mark.parametrize(("replicas", "pinned"), [(1, False), (1, True), (2, False)])
def test_readers_beside_two_writers_get_whole_values_and_no_older_ones(
    cluster, monkeypatch, replicas, pinned
):
    monkeypatch.setenv("KVSTORE_MOONCAKE_TIMEOUT_S", "60")
    rounds, returned, barrier = 30, [0, 0], threading.Barrier(2, timeout=60)

    def write(writer):
        config = at(cluster.nodes[writer], replica_num=replicas, with_hard_pin=pinned)
        with client(cluster.master.address) as store:
            for number in range(1, rounds + 1):
                barrier.wait()
                assert store.upsert("key", payload(writer, number), config) == 0
                returned[writer] = number
                barrier.wait()
                held = set(values_at(cluster.nodes, "key")) - {b""}
                assert held in ({payload(0, number)}, {payload(1, number)})

    target = np.zeros(2, np.uint32)
    with ThreadPoolExecutor(2) as pool, client(cluster.master.address) as reader:
        start = target.ctypes.data
        assert reader.register_buffer(start, 8) == 0
        writers, hits = [pool.submit(write, writer) for writer in range(2)], 0
        for each in writers:  # A writer that fails must not leave the other waiting at the barrier.
            each.add_done_callback(lambda done: done.exception() and barrier.abort())
        while not all(each.done() for each in writers):
            floor = max(returned)
            for value in filter(None, (reader.get("key"), reader.get_batch(["key", "other"])[0])):
                writer, number = divmod(int.from_bytes(value[:4], sys.byteorder), 1 << 20)
                assert (value, number >= floor) == (payload(writer, number), True)
                hits += 1
            ranges = [[[0, 4]]], [[[0, 1996]]], [[[4, 4]]]
            if reader.get_into_ranges([start], [["key"]], *ranges) == [[[4, 4]]]:
                assert (target[0] == target[1], target[0] % (1 << 20) >= floor) == (True, True)
        assert [each.result() for each in writers] == [None, None]
        assert hits


def test_a_read_that_fails_over_to_a_shorter_value_gives_only_that(cluster, monkeypatch):
    first, second = cluster.nodes
    read = kvstore.Hit.read
    with client(cluster.master.address) as store:
        assert store.upsert("key", b"the older and longer value", at(first)) == 0

        def late(hit, *more):
            monkeypatch.setattr(kvstore.Hit, "read", read)
            assert store.upsert("key", b"short", at(second)) == 0
            first.kill()
            return read(hit, *more)

        monkeypatch.setenv("KVSTORE_MOONCAKE_TRANSPORT", "tcp")
        with client(cluster.master.address) as reader:
            monkeypatch.setattr(kvstore.Hit, "read", late)
            assert reader.get_batch(["key", "other"]) == [b"short", b""]


@pytest.mark.parametrize("away", ["paused", "dead with an SSD"])
def test_upserts_fail_while_a_node_may_come_back_with_an_older_value(
    cluster, tmp_path, monkeypatch, away
):
    monkeypatch.setenv("KVSTORE_MOONCAKE_TIMEOUT_S", "1")
    holder = cluster.node("", ssd=tmp_path / "ssd", ssd_capacity=256 * MIB)
    with client(cluster.master.address) as store:
        until(lambda: store.upsert("key", b"old", at(holder)) == 0, 30)
        assert store.put("other", b"stays", at(holder, with_hard_pin=True)) == 0
        if away == "paused":
            holder.pause()
        else:
            assert holder.stop() == 0
        assert store.upsert("key", b"new") == store.upsert("new key", b"new") == -900
        if away == "paused":
            holder.resume()
        else:
            holder.start()
        until(lambda: store.upsert("key", b"new") == 0, 60)
    wait_until_serving(holder)
    assert set(values_at([*cluster.nodes, holder], "key")) == {b"", b"new"}
    if away == "paused":
        assert values_at([holder], "other") == [b"stays"]


@pytest.mark.slow
@pytest.mark.parametrize("upserts", [True, False], ids=["upserts", "none"])
@pytest.mark.parametrize("keeps", ["ssd", "pool", "running"])
def test_a_forgotten_node_comes_back_without_its_objects_if_it_has_missed_upserts(
    cluster, tmp_path, keeps, upserts
):
    options = {"ssd": tmp_path / "ssd", "ssd_capacity": 256 * MIB} if keeps == "ssd" else {}
    options |= {"keep_pool": cluster.holder()} if keeps == "pool" else {}
    holder, address = cluster.node("", **options), cluster.master.address
    with client(address) as store, kvstore.connect(holder.address, SPEC, timeout_s=10) as blocks:
        until(lambda: store.upsert("key", b"old", at(holder)) == 0, 30)
        put(blocks, 1)
    holder.pause() if keeps == "running" else holder.stop()
    cluster.master.kill()
    cluster.master.start()
    until(lambda: len(cluster.states()) == 2)
    with client(address) as stranger:  # This new client has never seen the removed node.
        if upserts:
            until(lambda: stranger.upsert("key", b"new") == 0, 30)
        holder.resume() if keeps == "running" else holder.start()
        wait_until_serving(holder)
        store = cluster.store()
        until(lambda: read(store, 1) == 16, 30)  # The node keeps the blocks of other namespaces.
        assert stranger.get("key") == (b"new" if upserts else b"old")
    assert values_at([holder], "key") == [b"" if upserts else b"old"]


@pytest.mark.slow
def test_a_forgotten_node_that_returns_during_an_upsert_keeps_no_older_value(cluster, monkeypatch):
    monkeypatch.setenv("KVSTORE_MOONCAKE_TIMEOUT_S", "60")
    first, holder = cluster.nodes
    with client(cluster.master.address) as store:
        assert store.upsert("key", b"old", at(holder)) == 0
    holder.pause()
    cluster.master.kill()
    cluster.master.start()
    raise_counter = mooncake_nodes.Nodes.raise_counter

    def after_the_return(*given, **named):
        holder.resume()
        until(lambda: holder.address in cluster.states(), 30)
        return raise_counter(*given, **named)

    monkeypatch.setattr(mooncake_nodes.Nodes, "raise_counter", after_the_return)
    until(lambda: first.address in cluster.states(), 30)
    with client(cluster.master.address) as store, client(first.address) as direct:
        # Hide the older value from the put, as if its node had not reported it yet.
        monkeypatch.setattr(Objects, "insert", lambda *_: [direct.put("key", b"new")])
        assert store.upsert("key", b"new") == 0
    assert values_at(cluster.nodes, "key") == [b"new", b""]


def test_a_node_that_reaches_no_master_serves_no_upserted_objects(cluster, tmp_path):
    address = cluster.master.address
    with Relay(address) as link, NodeProcess(tmp_path, master=link.address) as holder:
        until(lambda: holder.address in cluster.states(), 30)
        put(blocks := cluster.store(holder.address), 1)
        with client(address) as reader:
            until(lambda: reader.upsert("key", b"old", at(holder)) == 0, 30)
            until(lambda: values_at([holder], "key") == [b"old"], 30)
            link.refuse()
            cluster.master.kill()
            cluster.master.start()
            with client(address) as stranger:
                until(lambda: stranger.upsert("key", b"new") == 0, 30)
            assert values_at([holder], "key") == [b""]
            assert reader.get("key") != b"old"
            until(lambda: reader.get("key") == b"new", 30)
        assert read(blocks, 1) == 16


def test_a_suspect_that_answers_during_an_upsert_keeps_its_objects(cluster, monkeypatch):
    monkeypatch.setenv("KVSTORE_MOONCAKE_TIMEOUT_S", "30")
    first, _ = cluster.nodes
    with client(cluster.master.address) as store:
        assert store.put("kept", b"1", at(first)) == 0
        first.pause()
        until(lambda: cluster.states()[first.address]["suspect"], 30)
        threading.Timer(0.5, first.resume).start()
        assert store.upsert("key", b"1") == 0
        # After this put, the node has had a reply from its master.
        assert store.put("later", b"1", at(first)) == 0
        assert store.get("kept") == b"1"


def test_clients_that_begin_to_upsert_together_cost_no_node_its_objects(cluster):
    def upsert(number):
        with client(cluster.master.address) as store:
            return store.upsert(f"key {number}", b"1")

    with client(cluster.master.address) as store, ThreadPoolExecutor(8) as threads:
        assert store.put("kept", b"1", ReplicateConfig(replica_num=2)) == 0
        assert list(threads.map(upsert, range(16))) == [0] * 16
    assert values_at(cluster.nodes, "kept") == [b"1"] * 2


def test_a_key_is_not_taken_for_new_while_a_node_is_silent(cluster, monkeypatch):
    """The paused node still looks healthy to the client, and may hold an unreported value."""
    monkeypatch.setenv("KVSTORE_MOONCAKE_TIMEOUT_S", "1")
    first, second = cluster.nodes
    with client(cluster.master.address) as store:
        until(lambda: store.upsert("key", b"old", at(second)) == 0, 30)
        with second.paused():
            assert store.upsert("other key", b"new", at(first)) == -900


def test_an_upsert_gives_a_far_master_its_timeout(cluster, monkeypatch):
    monkeypatch.setenv("KVSTORE_MOONCAKE_TIMEOUT_S", "30")
    with Relay(cluster.master.address, delay_s=0.03) as far, client(far.address) as store:
        assert (store.upsert("key", b"new"), store.get("key")) == (0, b"new")


def test_new_keys_cost_no_removal(cluster, monkeypatch):
    removals, remove = [], mooncake_nodes.Nodes.remove
    monkeypatch.setattr(mooncake_nodes.Nodes, "remove", lambda *a: removals.append(a) or remove(*a))
    with client(cluster.master.address) as store:
        # Early upserts may still send removals, until the client has connected to all nodes.
        def costs_none():
            before = len(removals)
            assert store.upsert(f"key {before}", b"1") == 0
            return len(removals) == before

        until(costs_none, 30)


def test_a_tenants_token_is_enough_to_remove_by_regex_beside_an_ssd(tmp_path, monkeypatch):
    token = write_private(tmp_path / "token", secret := "a secret of some length")
    own = write_private(tmp_path / "own", tenant_token(secret.encode(), "a").decode())
    monkeypatch.setenv("KVSTORE_TOKEN_FILE", str(own))
    with Pool(tmp_path, "--token-file", str(token), token=secret.encode()) as pool:
        pool.node("", token_file=token, ssd=tmp_path / "ssd", ssd_capacity="128MiB")
        with client(pool.master.address, tenant_id="a") as store:
            assert store.put("key", b"1") == 0
            until(lambda: store.remove_by_regex("key") >= 0)
            assert store.get("key") == b""


def test_a_tenants_token_is_enough_for_upserts(tmp_path, monkeypatch):
    token = write_private(tmp_path / "token", secret := "a secret of some length")
    own = write_private(tmp_path / "own", tenant_token(secret.encode(), "a").decode())
    monkeypatch.setenv("KVSTORE_TOKEN_FILE", str(own))
    with Pool(tmp_path, "--token-file", str(token), token=secret.encode()) as pool:
        nodes = [pool.node("", token_file=token) for _ in range(2)]
        for address in (pool.master.address, nodes[0].address):
            with client(address, tenant_id="a") as store:
                for value in (b"1", b"2"):
                    assert store.upsert("key", value, ReplicateConfig(replica_num=2)) == 0
                    assert store.get("key") == value
                assert store.remove_by_regex("absent") == 0
        nodes[0].pause()
        pool.master.kill()
        pool.master.start()
        with client(pool.master.address, tenant_id="a") as store:
            until(lambda: store.upsert("key", b"3") == 0, 30)
        nodes[0].resume()
        until(lambda: "missed upserts" in nodes[0].log(), 30)


def test_a_dead_node_without_an_ssd_stops_no_upsert(cluster):
    first, second = cluster.nodes
    with client(cluster.master.address) as store:
        assert store.upsert("key", b"old", at(first)) == 0
        first.kill()
        until(lambda: store.upsert("key", b"new") == 0, 30)
    assert values_at([second], "key") == [b"new"]


def test_upserts_with_a_hard_pin_keep_their_value_and_free_the_old_one(tmp_path):
    config = ReplicateConfig(with_hard_pin=True)
    with NodeProcess(tmp_path, dram=16 * MIB) as node, client(node.address) as store:
        assert [store.upsert("key", bytes([n]) * MIB, config) for n in range(32)] == [0] * 32
        assert [store.put(str(n), bytes(MIB)) for n in range(48)] == [0] * 48
        assert store.get("key") == bytes([31]) * MIB
