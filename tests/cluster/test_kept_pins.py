"""Tests that pins last: repairs and drains restore a kept pin, and an unpin is applied once."""

import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import numpy as np
import pytest
from barrier import barrier
from nodes import MIB, Holder, NodeProcess, until
from pool import CHAIN_BLOCKS, SPEC, bytes_of, keys_of, put, read
from ssd_blocks import names
from stored import SECRET, TIMEOUT_S, Stored, readiness, succeeds

import kvstore
from kvstore.cli.tenants import call

pytestmark = pytest.mark.slow


@pytest.fixture
def cluster(tmp_path, set_timing):
    set_timing(join_again=0.1, settling=0.5)
    with Stored(tmp_path, "state") as made:
        yield made


def pinned_at(cluster, node):
    with cluster.store(node.address) as store:
        return store.usage().pinned_blocks


def catch_up(cluster):
    barrier(masters=[cluster.address], token=SECRET)


def test_crashes_in_turn_leave_both_replicas_pinned(cluster):
    nodes = [cluster.node(host, ssd=True) for host in "ab"]
    store = cluster.store(replicas=2)
    assert put(store, 1).replicas == 2
    assert store.pin(keys_of(store, 1), keep=True) == CHAIN_BLOCKS
    for node in nodes:  # A clean restart leaves an unpinned copy on the SSD.
        assert node.stop() == 0
        cluster.start(node)
    for node in nodes:
        node.kill()
        cluster.start(node)
        until(lambda node=node: pinned_at(cluster, node) == CHAIN_BLOCKS)
    until(lambda: read(store, 1) == CHAIN_BLOCKS)
    assert store.unpin(keys_of(store, 1)) == CHAIN_BLOCKS
    catch_up(cluster)
    assert [pinned_at(cluster, node) for node in nodes] == [0, 0]


def test_a_drain_hands_the_pin_to_a_node_that_has_the_block(cluster):
    leaving, staying = cluster.node("a"), cluster.node("b")
    for node in (leaving, staying):
        put(cluster.store(node.address), 1)
        put(cluster.store(node.address), 2)
    direct = cluster.store(leaving.address)
    assert direct.pin(keys_of(direct, 1), keep=True) == CHAIN_BLOCKS
    catch_up(cluster)
    assert leaving.stop() == 0
    kept = {block.key for block in cluster.store(staying.address).list() if block.kept}
    assert len(kept) == CHAIN_BLOCKS
    assert cluster.store().unpin(keys_of(direct, 1)) == CHAIN_BLOCKS


def test_a_drain_fails_while_a_pinned_block_has_no_room_elsewhere(cluster):
    leaving, staying = cluster.node("a"), cluster.node("b")
    stores = [cluster.store(node.address) for node in (leaving, staying)]
    for chain in range(20):  # The pins take 10 MiB of each node's 16.
        store = stores[chain % 2]
        put(store, chain)
        assert store.pin(keys_of(store, chain), keep=True) == CHAIN_BLOCKS
    catch_up(cluster)
    done = cluster.run("drain", leaving.address)
    assert done.returncode == 2
    assert "no room for its pinned blocks" in done.stderr
    assert cluster.run("drain", leaving.address, "--dry-run").returncode == 1

    cluster.node("c")
    assert cluster.run("drain", leaving.address).returncode == 0
    leaving.kill()
    store = cluster.store()
    until(lambda: all(read(store, chain) == CHAIN_BLOCKS for chain in range(20)))


@pytest.mark.parametrize("has_the_blocks", [False, True])
def test_a_drain_fails_while_the_pin_fraction_refuses_a_pin(cluster, has_the_blocks):
    leaving, staying = cluster.node("a"), cluster.node("b", pin_fraction=2 / 16)
    store = cluster.store(leaving.address)
    for chain in range(3):  # The other node may pin two of these chains.
        put(store, chain)
        assert store.pin(keys_of(store, chain), keep=True) == CHAIN_BLOCKS
        if has_the_blocks:
            put(cluster.store(staying.address), chain)
    catch_up(cluster)
    done = cluster.run("drain", leaving.address)
    assert done.returncode == 2
    assert "--pin-fraction" in done.stderr
    if has_the_blocks:
        assert store.unpin(keys_of(store, 2)) == CHAIN_BLOCKS
        cluster.store(staying.address).unpin(keys_of(store, 2))
    else:
        cluster.node("c")
    assert cluster.run("drain", leaving.address).returncode == 0
    pinned = sum(pinned_at(cluster, node) for node in cluster.nodes[1:])
    assert pinned == (2 if has_the_blocks else 3) * CHAIN_BLOCKS


def test_a_drain_takes_a_pin_to_a_full_node_if_an_empty_one_refuses_it(cluster):
    leaving, full = cluster.node("a"), cluster.node("b")
    cluster.node("c", pin_fraction=0.001)
    filler, store = cluster.store(full.address), cluster.store(leaving.address)
    for chain in range(100, 140):
        put(filler, chain)
    put(store, 1)
    assert store.pin(keys_of(store, 1), keep=True) == CHAIN_BLOCKS
    catch_up(cluster)
    assert cluster.run("drain", leaving.address).returncode == 0
    assert pinned_at(cluster, full) == CHAIN_BLOCKS


def test_a_drain_hands_the_pin_to_a_node_with_other_bytes_on_its_ssd(cluster):
    leaving, staying = cluster.node("a"), cluster.node("b", ssd=True)
    store = cluster.store(leaving.address)
    assert cluster.store(staying.address).put(keys_of(store, 1), bytes_of(2)).ok
    put(store, 1)
    assert store.pin(keys_of(store, 1), keep=True) == CHAIN_BLOCKS
    catch_up(cluster)
    assert staying.stop() == 0
    cluster.start(staying)
    catch_up(cluster)
    assert cluster.run("drain", leaving.address).returncode == 0
    assert pinned_at(cluster, staying) == CHAIN_BLOCKS


def test_a_drain_fails_while_the_other_replica_cannot_leave_its_ssd(cluster):
    leaving, staying = cluster.node("a"), cluster.node("b", ssd=True)
    store, other = cluster.store(leaving.address), cluster.store(staying.address)
    put(store, 16), put(other, 16)
    assert store.pin(keys_of(store, 16), keep=True) == CHAIN_BLOCKS
    for chain in range(16):  # These pins fill the other node's DRAM.
        put(other, chain)
        assert other.pin(keys_of(other, chain), keep=True) == CHAIN_BLOCKS
    catch_up(cluster)
    done = cluster.run("drain", leaving.address)
    assert done.returncode == 2
    assert "no room for its pinned blocks" in done.stderr


def test_a_drain_entrusts_no_pin_to_a_restarting_node(cluster):
    leaving, restarting, third = cluster.node("a"), cluster.node("b", kept=True), cluster.node("c")
    store = cluster.store(leaving.address)
    put(store, 1), put(cluster.store(restarting.address), 1)
    assert store.pin(keys_of(store, 1), keep=True) == CHAIN_BLOCKS
    catch_up(cluster)
    assert restarting.stop() == 0
    assert cluster.run("drain", leaving.address).returncode == 0
    assert pinned_at(cluster, third) == CHAIN_BLOCKS


@pytest.mark.parametrize("way", ["ssd", "kept"])
def test_a_restart_warns_of_the_pins_beyond_a_lower_pin_fraction(cluster, way):
    node = cluster.node("a", **{way: True})
    store = cluster.store(node.address)
    for chain in range(3):
        put(store, chain)
        assert store.pin(keys_of(store, chain), keep=True) == CHAIN_BLOCKS
    assert node.stop() == 0
    node._options["pin_fraction"] = 1 / 16
    cluster.start(node)
    until(lambda: f"{2 * CHAIN_BLOCKS} pins from before the restart are lost" in node.log())
    assert pinned_at(cluster, node) == CHAIN_BLOCKS


def test_a_warm_restart_of_a_full_node_with_an_ssd_warns_of_no_lost_pin(cluster):
    node = cluster.node("a", ssd=True, kept=True, pin_fraction=1.0)
    store = cluster.store(node.address)
    for chain in range(20):
        put(store, chain)
        if chain < 14:
            assert store.pin(keys_of(store, chain), keep=True) == CHAIN_BLOCKS
    for _ in range(3):  # The SSD and the kept pool restore their pins side by side.
        assert node.stop() == 0
        cluster.start(node)
        assert pinned_at(cluster, node) == 14 * CHAIN_BLOCKS
    assert node.stop() == 0
    assert "pins from before the restart are lost" not in node.log()


def sized_store(cluster, node, block_bytes, model="passing"):
    """Connects with the cluster's token, because a node without a master takes no tenant's."""
    return cluster.store(node.address, model, block_bytes=block_bytes, token=SECRET)


def put_new(store, count, block_bytes):
    keys = np.random.default_rng().integers(0, 256, (count, 32), np.uint8)
    store.put(keys, np.zeros((count, block_bytes), np.uint8), chain=False)
    return keys


def pin_new(cluster, node, count, block_bytes):
    with sized_store(cluster, node, block_bytes, "pinned") as store:
        keys = put_new(store, count, block_bytes)
        assert store.pin(keys, keep=True) == count
    return keys


def restart_without_a_master(cluster, node):
    assert node.stop() == 0
    cluster.masters[0].kill()
    node.start()


def restore_under_puts(cluster, node, count, block_bytes):
    """Starts the master, so that the node restores its pins while three writers fill its DRAM."""
    ends = threading.Event()

    def write():
        while not ends.is_set():
            put_new(store, count, block_bytes)

    with sized_store(cluster, node, block_bytes) as store, ThreadPoolExecutor(3) as pool:
        writers = [pool.submit(write) for _ in range(3)]
        try:
            until(lambda: store.usage().evictions)
            cluster.masters[0].start()
            cluster.wait_for(node)
        finally:
            ends.set()
        for writer in writers:
            writer.result()
        store.clear()  # A kept pool that is full would leave the next restart's puts no room.
        store.audit()


@pytest.mark.parametrize(
    ("way", "pins", "puts"),  # The last two each give a number of blocks and their size.
    [
        ("kept", (3500, 4096), (128, 4096)),
        ("ssd", (3500, 4096), (128, 4096)),
        ("ssd", (1792, 4096), (64, 65536)),
        ("ssd", (7, MIB), (128, 4096)),
    ],
)
def test_puts_during_a_restart_cost_no_pin(cluster, way, pins, puts):
    node = cluster.node("a", pin_fraction=1.0, **{way: True})
    pin_new(cluster, node, *pins)
    for _ in range(2):
        restart_without_a_master(cluster, node)
        restore_under_puts(cluster, node, *puts)
        assert pinned_at(cluster, node) == pins[0]


@pytest.mark.parametrize(
    ("pins", "filler_bytes"),  # `pins` gives the number of blocks for each size.
    [
        ({4096: 200, MIB: 4}, 4096),
        ({4096: 1000, 65536: 32, MIB: 6}, 4096),
        ({4096: 200, 65536: 64, MIB: 4}, 65536),
    ],
)
def test_restored_pins_of_one_size_leave_room_for_the_others(cluster, pins, filler_bytes):
    node, random = cluster.node("a", ssd=True, pin_fraction=1.0), np.random.default_rng(0)
    values = {
        f"{size}-{i}": random.bytes(size) for size, count in pins.items() for i in range(count)
    }
    with sized_store(cluster, node, None, "pinned") as store:
        assert store.put(list(values), list(values.values()), chain=False).ok
        assert store.pin(list(values), keep=True) == len(values)
    restart_without_a_master(cluster, node)
    with sized_store(cluster, node, filler_bytes) as store:
        batches = [put_new(store, MIB // filler_bytes, filler_bytes) for _ in range(16)]
        # Uses in random order spread the oldest blocks, and so the pins, over the whole pool.
        for keys in np.split(random.permutation(np.concatenate(batches)), 16):
            store.put(keys, np.zeros((len(keys), filler_bytes), np.uint8), chain=False)
    cluster.masters[0].start()
    cluster.wait_for(node)
    with sized_store(cluster, node, None, "pinned") as store:
        assert store.usage().pinned_blocks == len(values)
        loaded = [bytearray(len(value)) for value in values.values()]
        assert store.get(list(values), loaded).ok
        assert loaded == list(values.values())
        store.audit()


@pytest.mark.parametrize("kept", ["no pool", "a pool without the pins", "a pool that expires"])
def test_leases_in_every_frame_cost_no_restored_pin(cluster, kept):
    node = cluster.node("a", ssd=True, kept=kept == "a pool that expires")
    pin_new(cluster, node, 1000, 4096), pin_new(cluster, node, 4, MIB)
    if kept == "a pool without the pins":
        assert node.stop() == 0
        node._options["keep_pool"] = cluster.enter_context(Holder(cluster.folder)).path
        cluster.masters[0].kill()
        node.start()
        assert node.stop() == 0
        node.start()
    elif kept == "a pool that expires":
        node._options["keep_pool_s"] = 0.5
        restart_without_a_master(cluster, node)
        with sized_store(cluster, node, 4096) as store:
            until(lambda: len(put_new(store, 128, 4096)) and "blocks are dropped" in node.log())
    else:
        restart_without_a_master(cluster, node)
    with sized_store(cluster, node, 4096) as store, ExitStack() as hits:
        for _ in range(32):
            keys = put_new(store, 128, 4096)
            assert hits.enter_context(store.match_prefix(keys[:1])).blocks == 1
        cluster.masters[0].start()
        cluster.wait_for(node)
        assert store.usage().pinned_blocks == 1004


@pytest.mark.parametrize("seed", range(4))
def test_a_pool_that_is_full_of_pins_of_many_sizes_gets_all_back(cluster, seed):
    node, random, values = cluster.node("a", ssd=True), np.random.default_rng(seed), {}
    with sized_store(cluster, node, None, "pinned") as store:
        until(lambda: not store.usage().populating)
        for number in range(400):
            key, value = str(number), random.bytes(int(2 ** random.uniform(10, 19)))
            if store.put([key], [value], chain=False).ok and store.pin([key], keep=True):
                values[key] = value
    assert 50 < len(values) < 400
    assert node.stop() == 0
    cluster.start(node)
    with sized_store(cluster, node, None, "pinned") as store:
        assert store.usage().pinned_blocks == store.usage().slots == len(values)
        loaded = [bytearray(len(value)) for value in values.values()]
        assert store.get(list(values), loaded).ok
        assert loaded == list(values.values())
        store.audit()


def test_puts_under_way_take_no_room_from_the_pins_of_a_pool_that_expires(cluster):
    node = cluster.node("a", ssd=True, kept=True)
    assert node.stop() == 0
    node._options |= {"dram": 64 * MIB, "ssd_capacity": "256MiB"}
    cluster.start(node)
    pin_new(cluster, node, 12_000, 4096)
    node._options["keep_pool_s"] = 1
    restart_without_a_master(cluster, node)

    def write(_):
        with sized_store(cluster, node, 4096) as store:
            until(lambda: len(put_new(store, 16_384, 4096)) and "blocks are dropped" in node.log())

    with ThreadPoolExecutor(3) as writers:
        list(writers.map(write, range(3)))
    with sized_store(cluster, node, 4096) as store:
        store.clear()
        until(lambda: store.usage().slots == 12_000, 10)
        cluster.masters[0].start()
        cluster.wait_for(node)
        assert store.usage().pinned_blocks == 12_000
        store.audit()


def test_the_room_that_an_old_clients_views_held_goes_to_their_pins(cluster):
    node = cluster.node("", ssd=True, kept=True)
    keys = pin_new(cluster, node, 14, MIB)
    node._options["keep_pool_s"] = 0.5
    with cluster.store(node.address, "pinned", MIB, token=SECRET, transport="shm") as old:
        with old.match_prefix(keys[:4]) as hit:
            assert len(hit.views()) == 4
            restart_without_a_master(cluster, node)
            until(lambda: "blocks are dropped" in node.log())
        del hit
    with sized_store(cluster, node, MIB) as store, ExitStack() as hits:
        until(lambda: store.usage().held_bytes == 0)
        for _ in range(4):
            hits.enter_context(store.match_prefix(put_new(store, 1, MIB)))
        cluster.masters[0].start()
        cluster.wait_for(node)
        assert store.usage().pinned_blocks == 14


@pytest.mark.parametrize("ways", [["ssd"], ["kept"], ["ssd", "kept"]], ids="+".join)
def test_pins_that_are_yet_to_be_restored_count_toward_the_pin_fraction(cluster, ways):
    node = cluster.node("a", pin_fraction=0.25, **dict.fromkeys(ways, True))
    pin_new(cluster, node, 3, MIB)
    restart_without_a_master(cluster, node)
    with sized_store(cluster, node, MIB) as store:
        keys = put_new(store, 3, MIB)
        assert store.pin(keys) == 1
        cluster.masters[0].start()
        cluster.wait_for(node)
        assert store.usage().pinned_blocks == 4
        assert store.unpin(keys[:1]) == store.pin(keys[1:]) == 1


def test_a_put_that_cannot_fit_beside_the_pins_room_evicts_nothing(cluster):
    node = cluster.node("a", ssd=True)
    pin_new(cluster, node, 12, MIB)
    restart_without_a_master(cluster, node)
    with sized_store(cluster, node, None) as store:
        assert store.put(names(3), [bytes(MIB)] * 3, chain=False).ok
        assert list(store.put(["large"], [bytes(6 * MIB)])) == [kvstore.Status.OUT_OF_SPACE]
        assert store.exists(names(3)).all()


def test_pins_beyond_a_lower_pin_fraction_get_no_room(cluster):
    node = cluster.node("a", ssd=True)
    pin_new(cluster, node, 16, MIB)
    node._options["pin_fraction"] = 0.25
    restart_without_a_master(cluster, node)
    with sized_store(cluster, node, MIB) as store:
        assert store.usage().slots == 4
        assert store.put(names(8), [bytes(MIB)] * 8, chain=False).ok


def test_the_room_of_pins_that_were_removed_meanwhile_is_freed(cluster):
    node = cluster.node("a", ssd=True)
    keys = pin_new(cluster, node, 8, MIB)
    restart_without_a_master(cluster, node)
    with sized_store(cluster, node, MIB, "pinned") as store:
        assert store.usage().slots == 8
        assert store.remove(keys[:2]) == 2
        until(lambda: store.usage().slots == 6)
        store.audit()
    assert node.stop() == 0
    cluster.masters[0].start()
    until(lambda: succeeds(cluster.store("", "pinned", MIB, token=SECRET).clear))
    cluster.start(node)
    with sized_store(cluster, node, MIB, "pinned") as store:
        assert store.usage().slots == 0
        store.audit()


def test_pins_that_no_longer_fit_cost_neither_other_pins_nor_puts(cluster):
    node = cluster.node("a", ssd=True, pin_fraction=1.0)
    with sized_store(cluster, node, None, "pinned") as store:
        for _ in range(48):
            small, large = put_new(store, 15, 64), put_new(store, 1, MIB // 4)
            assert store.pin(small, keep=True) + store.pin(large, keep=True) == 16
    assert node.stop() == 0
    node._options["dram"] = 8 * MIB  # The small blocks take 2 MiB, which leaves room for 24 others.
    node.start()
    with sized_store(cluster, node, 64) as store:
        until(lambda: store.usage().pinned_blocks == 48 * 15 + 24)
        assert store.put(["during the wait for room"], [bytes(64)]).ok
    cluster.wait_for(node)
    assert pinned_at(cluster, node) == 48 * 15 + 24


def test_a_full_kept_pool_leaves_room_for_the_pins_that_only_the_ssd_has(cluster):
    node = cluster.node("a", ssd=True)
    pin_new(cluster, node, 64, 65536)
    node._options["keep_pool"] = cluster.enter_context(Holder(cluster.folder)).path
    restart_without_a_master(cluster, node)
    with sized_store(cluster, node, 65536) as store:
        put_new(store, 256, 65536)
    assert node.stop() == 0
    cluster.masters[0].start()
    cluster.start(node)
    assert pinned_at(cluster, node) == 64


def test_ending_timed_pins_names_a_node_that_the_master_has_not_heard(cluster):
    frozen, running = cluster.node("a"), cluster.node("b")
    for node in (frozen, running):
        store = cluster.store(node.address)
        put(store, 1)
        assert store.pin(keys_of(store, 1), ttl_s=3600) == CHAIN_BLOCKS
    catch_up(cluster)
    with frozen.paused():
        cluster.restart_masters()
        until(lambda: call(cluster.address, SECRET, {"do": "list"}, TIMEOUT_S)["namespaces"])
        until(lambda: call(cluster.address, SECRET, {"do": "health"}, TIMEOUT_S)["settled"])
        done = cluster.run("namespaces", "unpin", "--tenant", "alice", "--connect", cluster.address)
    assert done.returncode == 2
    assert frozen.address in done.stderr
    assert pinned_at(cluster, running) == 0


@pytest.mark.parametrize("through_master", [False, True])
@pytest.mark.parametrize("ttl_s", [None, 3600])
def test_an_unpin_at_a_frozen_node_counts_and_ends_one_pin_later(cluster, through_master, ttl_s):
    node = cluster.node("a")
    owner = cluster.store(node.address)
    engine = cluster.store("" if through_master else node.address, timeout_s=2)
    for chain in (1, 2, 3):
        put(owner, chain)
    kept, twice, once = (keys_of(owner, chain) for chain in (1, 2, 3))
    assert owner.pin(kept, keep=True) == CHAIN_BLOCKS
    for keys in (kept, twice, once):
        assert engine.pin(keys, ttl_s=ttl_s) == CHAIN_BLOCKS
    assert engine.pin(twice) == CHAIN_BLOCKS
    with node.paused():
        # The first request waits in the node's socket, and the client sends it again later.
        assert [engine.unpin(keys) for keys in (twice, kept, once)] == [CHAIN_BLOCKS] * 3
    until(lambda: owner.usage().pinned_blocks == 2 * CHAIN_BLOCKS)
    until(lambda: read(engine, 2) == CHAIN_BLOCKS)
    assert engine.unpin(twice) == CHAIN_BLOCKS
    until(lambda: owner.usage().pinned_blocks == CHAIN_BLOCKS)
    assert sum(block.kept for block in owner.list()) == CHAIN_BLOCKS


def test_a_queued_unpin_does_not_end_a_later_pin(tmp_path, set_timing):
    set_timing(maintenance_busy=3600, maintenance_idle=3600)
    with (
        NodeProcess(tmp_path) as node,
        kvstore.connect(node.address, SPEC, transport="tcp", timeout_s=2) as store,
    ):
        put(store, 1)
        keys = keys_of(store, 1)
        assert store.pin(keys, ttl_s=3600) == CHAIN_BLOCKS
        with node.paused():
            assert store.unpin(keys) == CHAIN_BLOCKS
        until(lambda: read(store, 1) == CHAIN_BLOCKS)
        assert store.pin(keys, ttl_s=3600) == CHAIN_BLOCKS
        assert store.remove(["another"]) == 0  # A removal, too, waits for what is queued.
        assert store.usage().pinned_blocks == CHAIN_BLOCKS


def test_the_end_of_a_kept_pin_does_not_overtake_a_queued_unpin(cluster):
    node = cluster.node("a")
    store = cluster.store(node.address, timeout_s=2)
    for chain in (1, 2):
        put(store, chain)
    keys, others = keys_of(store, 1), keys_of(store, 2)
    assert store.pin(keys, keep=True) == store.pin(keys) == store.pin(others) == CHAIN_BLOCKS
    with node.paused():  # Only the first of these requests reaches the node's socket.
        assert store.unpin(others) == store.unpin(keys) == CHAIN_BLOCKS
    until(lambda: succeeds(store.list))
    assert store.unpin(keys) == CHAIN_BLOCKS
    until(lambda: pinned_at(cluster, node) == 0)


def test_a_scan_during_a_restart_spreads_no_pin_that_has_ended(cluster, set_timing):
    set_timing(copy_ttl=2)  # A node remembers an unpin for this long.
    staying, returning = cluster.node("a"), cluster.node("b", ssd=True)
    store, keys = cluster.store(replicas=2, block_bytes=4096), names(3000)
    assert store.put(keys, [bytes(4096)] * len(keys)).replicas == 2
    assert store.pin(keys, keep=True) == len(keys)
    assert returning.stop() == 0
    cluster.forget(returning)
    assert store.unpin(keys) == len(keys)
    third = cluster.node("c")
    time.sleep(2)  # The staying node forgets the unpin.
    returning.start()
    third.kill()
    with cluster.store(returning.address) as direct:
        until(lambda: direct.usage().pinned_blocks > 0 or readiness(returning) == "ok")
    call(cluster.address, SECRET, {"do": "forget", "node": third.address}, TIMEOUT_S)
    cluster.wait_for(returning)
    catch_up(cluster)
    until(lambda: pinned_at(cluster, returning) == 0)
    assert pinned_at(cluster, staying) == 0
