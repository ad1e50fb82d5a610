"""Tests pins with a time limit, which the node releases automatically."""

from contextlib import ExitStack

import pytest
from builders import write_private
from nodes import MIB, NodeProcess, until
from pool import CHAIN_BLOCKS, SPEC, Pool, keys_of, put, read
from relay import Relay
from releases import package_of
from stored import ALICE, SECRET, TIMEOUT_S, Stored, succeeds

import kvstore
from kvstore.cli.tenants import call
from kvstore.integrations.mooncake import ReplicateConfig, SoftPinAction

pytestmark = pytest.mark.slow

HOUR_S = 3600


@pytest.fixture(params=["local", "node", "cluster"])
def store(request, tmp_path):
    """Yields a store that holds chain 1 and has room for 8 chains."""
    with ExitStack() as stack:
        if request.param == "local":
            made = stack.enter_context(kvstore.open(SPEC, dram="8MiB", policy="lru"))
        else:
            pool = stack.enter_context(Pool(tmp_path))
            node = pool.node("a", 8, policy="lru")
            made = pool.store(node.address if request.param == "node" else "")
        put(made, 1)
        yield made


@pytest.fixture
def cluster(tmp_path, monkeypatch, set_timing):
    set_timing(settling=0.5)
    monkeypatch.setenv("KVSTORE_TOKEN_FILE", str(write_private(tmp_path / "alice", ALICE.decode())))
    monkeypatch.setenv("KVSTORE_MOONCAKE_TIMEOUT_S", str(TIMEOUT_S))
    with Stored(tmp_path, "state") as made:
        yield made


def soft(ttl_ms):
    return ReplicateConfig(soft_pin_action=SoftPinAction.ENABLE, soft_pin_ttl_ms=ttl_ms)


def test_a_timed_pin_outlives_its_store_and_ends_at_its_last_deadline(store):
    put(store, 2)
    with store.attach(SPEC) as other:
        for chain, ttl_s in ((1, 0.1), (1, HOUR_S), (2, HOUR_S), (2, 0.1)):
            assert other.pin(keys_of(store, chain), ttl_s=ttl_s) == CHAIN_BLOCKS
    until(lambda: store.usage().pinned_blocks == CHAIN_BLOCKS)
    for chain in range(3, 20):
        put(store, chain)
    assert [read(store, chain) for chain in (1, 2)] == [CHAIN_BLOCKS, 0]
    store.audit()


def test_the_end_and_the_unpin_of_a_timed_pin_leave_a_kept_pin(store):
    put(store, 2)
    keys = keys_of(store, 1)
    assert store.pin(keys, keep=True) == store.pin(keys, ttl_s=HOUR_S) == CHAIN_BLOCKS
    assert store.unpin(keys) == CHAIN_BLOCKS
    store.pin(keys, ttl_s=0.01), store.pin(keys_of(store, 2), ttl_s=0.01)
    until(lambda: store.usage().pinned_blocks == CHAIN_BLOCKS)
    assert [store.unpin(keys), store.unpin(keys)] == [0, CHAIN_BLOCKS]
    assert store.usage().pinned_blocks == 0


@pytest.mark.parametrize("given", [{"ttl_s": 0}, {"ttl_s": "1"}, {"ttl_s": 1, "keep": True}])
def test_a_bad_time_limit_is_refused(given):
    with (
        kvstore.open(SPEC, dram="8MiB") as made,
        pytest.raises(kvstore.InvalidArgument, match="ttl_s"),
    ):
        made.pin(["key"], **given)


def test_timed_pins_stay_within_the_quota_and_soft_ones_give_way(cluster):
    quota = {"do": "set quota", "tenant": "alice", "quota": {"pinned": MIB}}
    call(cluster.address, SECRET, quota, TIMEOUT_S)
    cluster.node("a")
    made, objects = cluster.store(), cluster.objects()
    put(made, 1, 2 * CHAIN_BLOCKS)
    assert made.pin(keys_of(made, 1, 2 * CHAIN_BLOCKS), ttl_s=HOUR_S) == CHAIN_BLOCKS
    assert made.unpin(keys_of(made, 1)) == CHAIN_BLOCKS
    assert objects.put("soft", bytes(MIB), soft(1000 * HOUR_S)) == 0
    assert made.usage().pinned_blocks == 1
    assert objects.put("hard", bytes(MIB), ReplicateConfig(with_hard_pin=True)) == 0
    assert made.usage().pinned_blocks == 1


def test_a_hard_pin_ends_only_the_soft_pins_whose_quota_it_needs(cluster):
    quota = {"do": "set quota", "tenant": "alice", "quota": {"pinned": MIB}}
    call(cluster.address, SECRET, quota, TIMEOUT_S)
    cluster.node("a")
    made, objects, value = cluster.store(), cluster.objects(), bytes(MIB // 4)
    assert objects.put_batch(list("abcd"), [value] * 4, soft(None)) == 0
    assert objects.put("hard", value, ReplicateConfig(with_hard_pin=True)) == 0
    assert (made.usage().pinned_blocks, made.usage().pins_refused) == (4, 0)
    assert objects.put("too large", value * 4, ReplicateConfig(with_hard_pin=True)) != 0
    assert made.usage().pinned_blocks == 4


def test_soft_pins_give_way_to_puts_within_a_dram_quota(cluster):
    quota = {"do": "set quota", "tenant": "alice", "quota": {"dram": 4 * MIB}}
    call(cluster.address, SECRET, quota, TIMEOUT_S)
    cluster.node("a")
    made, objects, value = cluster.store(), cluster.objects(), bytes(MIB // 4)
    slots = made.usage().pool_bytes // len(value)
    assert not any(objects.put(f"soft {i}", value, soft(None)) for i in range(2 * slots))
    assert objects.put("plain", value) == 0
    assert made.settle()
    assert objects.get("plain") == value
    assert made.usage().pinned_blocks > slots // 2


def test_a_soft_pin_ends_without_its_client(cluster):
    cluster.node("a")
    objects, made = cluster.objects(), cluster.store()
    assert (
        objects.put("long", b"x", soft(1000 * HOUR_S)) == objects.put("short", b"x", soft(500)) == 0
    )
    objects.close()
    until(lambda: made.usage().pinned_blocks == 1)


@pytest.mark.parametrize("event", ["drain", "warm restart"])
def test_a_soft_pin_moves_with_its_object_and_keeps_its_deadline(cluster, event):
    node, objects = cluster.node("a", kept=event == "warm restart"), cluster.objects()
    assert objects.put("long", b"x", soft(1000 * HOUR_S)) == objects.put("plain", b"x") == 0
    assert objects.put("short", b"x", soft(4000)) == 0
    if event == "drain":
        leaving, node = node, cluster.node("b")
        assert cluster.run("drain", leaving.address).returncode == 0
    else:
        assert node.stop() == 0
        cluster.start(node)
    made = cluster.store(node.address)
    until(lambda: (made.usage().slots, made.usage().pinned_blocks) == (3, 1))


@pytest.mark.long
def test_an_older_node_refuses_a_time_limit_and_its_client_ends_soft_pins(cluster):
    node = cluster.node("a", by_command=True, package=package_of("0.4.0"))
    made, objects = cluster.store(), cluster.objects()
    put(made, 1)
    with pytest.raises(kvstore.InvalidArgument, match=node.address):
        made.pin(keys_of(made, 1), ttl_s=1)
    assert (
        objects.put("long", b"x", soft(1000 * HOUR_S)) == objects.put("short", b"x", soft(1)) == 0
    )
    until(lambda: objects.put("next", b"x") == 0 and made.usage().pinned_blocks == 1)


def test_an_unpin_ends_a_timed_pin_after_a_reconnect(tmp_path):
    with (
        NodeProcess(tmp_path) as node,
        Relay(node.address) as relay,
        kvstore.connect(relay.address, SPEC, transport="tcp", timeout_s=TIMEOUT_S) as made,
    ):
        put(made, 1), put(made, 2)
        made.pin(keys_of(made, 1), ttl_s=HOUR_S), made.pin(keys_of(made, 2))
        relay.cut()
        until(lambda: succeeds(made.usage) and made.usage().pinned_blocks == CHAIN_BLOCKS)
        assert (made.unpin(keys_of(made, 1)), made.usage().pinned_blocks) == (CHAIN_BLOCKS, 0)
