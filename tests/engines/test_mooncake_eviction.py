"""Tests what Mooncake's API keeps under memory pressure: used objects, and soft-pinned ones."""

import threading
import time
from concurrent.futures import ThreadPoolExecutor
from unittest.mock import Mock

import pytest
from barrier import barrier
from nodes import MIB, NodeProcess, until
from peers import mooncake_client as client
from pool import Pool

import kvstore
from kvstore.integrations.mooncake import ReplicateConfig, SoftPinAction

pytestmark = pytest.mark.slow

SIZE = MIB // 4
SLOTS = 128  # Each store has room for this many objects.
SOFT = ReplicateConfig(soft_pin_action=SoftPinAction.ENABLE)
HARD = ReplicateConfig(with_hard_pin=True)


@pytest.fixture(params=["node", "cluster"])
def address(request, tmp_path):
    if request.param == "node":
        with NodeProcess(tmp_path, dram=SLOTS * SIZE) as node:
            yield node.address
    else:
        with Pool(tmp_path) as pool:
            pool.node("", SLOTS * SIZE // MIB)
            yield pool.master.address


@pytest.fixture
def store(address):
    with client(address) as made:
        assert native(made).settle()
        yield made
        assert native(made).settle()
        native(made).audit()


def native(store):
    return store._objects.store


def value_of(key, size=SIZE):
    return key.encode().ljust(32) * (size // 32)


def fill(store, name, count, config=None, size=SIZE):
    keys = [f"{name} {i}" for i in range(count)]
    for key in keys:
        assert store.put(key, value_of(key, size), config or ReplicateConfig()) == 0
    return keys


def held(store, keys):
    """Returns those of `keys` that the idle node has, without using them."""
    assert native(store).settle()
    listed = {block.text for block in native(store).list()}
    return [key for key in keys if key in listed or key.encode() in listed]


def test_lookups_count_as_a_use_and_probes_only_for_their_last_whole_candidate(address, store):
    keys = fill(store, "old", 12)
    fill(store, "before", SLOTS // 2)
    until(lambda: all(store.batch_probe_key(keys)))
    with client(address) as other:  # Closing waits for the touches.
        assert other.is_exist(keys[0]) == other.probe_key(keys[1]) == 1
        assert other.batch_is_exist([keys[2], "absent", keys[3]]) == [1, 0, 1]
        assert other.batch_probe_key(keys[4:6]) == [1, 1]
        assert other.batch_probe_key([*keys[6:11], "absent"], "LastHitOnly", 2) == [1] * 5 + [0]
        assert native(other).exists(keys).all()
    assert native(store).usage().requested == 0
    fill(store, "after", SLOTS * 3 // 4)
    assert held(store, keys) == [keys[i] for i in (0, 2, 3, 8, 9)]


def test_a_prompt_that_was_looked_up_loses_its_end_first(address, store):
    keys = fill(store, "prompt", SLOTS // 2)
    with client(address) as other:
        until(lambda: all(other.batch_is_exist(keys)))
    fill(store, "other", SLOTS * 3 // 4)
    left = held(store, keys)
    assert 0 < len(left) < len(keys)
    assert left == keys[: len(left)]


def test_lookups_wait_for_no_touch_and_share_the_next_one(tmp_path, monkeypatch):
    sent, may_fail = [], threading.Event()

    def hang(_, names):
        sent.append(names)
        may_fail.wait(60)
        raise kvstore.NodeUnavailable("no answer in time")

    with NodeProcess(tmp_path) as node, client(node.address) as store:
        a, b, c, d = fill(store, "key", 4)
        monkeypatch.setattr(kvstore.Store, "touch", hang)
        assert store.is_exist(a) == 1
        until(lambda: sent)
        monkeypatch.setattr("kvstore._core.BATCH_BLOCKS_MAX", 3)
        assert store.batch_is_exist([a, b, c]) + store.batch_is_exist([d, b]) == [1] * 5
        may_fail.set()
    assert sent == [[a], [d, b, a]]


def test_soft_pins_on_most_of_the_pool_outlast_other_objects(store):
    keys = fill(store, "soft", SLOTS * 3 // 4, SOFT)
    fill(store, "plain", 2 * SLOTS)
    assert held(store, keys) == keys


@pytest.mark.parametrize(("count", "size"), [(1, SIZE), (32, SIZE), (40, 4096), (1, 12 * MIB)])
def test_the_least_used_soft_pins_give_way_to_a_put_which_then_stays(store, count, size):
    soft = fill(store, "soft", SLOTS * 3 // 4, SOFT)
    assert store.get(soft[0]) == value_of(soft[0])
    newer = fill(store, "newer", SLOTS // 4, SOFT)
    keys = [f"plain {i}" for i in range(count)]
    assert store.put_batch(keys, [value_of(key, size) for key in keys]) == 0
    assert held(store, [*soft[:2], *newer, *keys]) == [soft[0], *newer, *keys]
    assert native(store).usage().pinned_blocks > SLOTS // 3


@pytest.mark.parametrize("config", [ReplicateConfig(), SOFT, HARD], ids=["plain", "soft", "hard"])
def test_a_batch_keeps_all_the_room_that_pins_leave(store, config):
    soft = fill(store, "soft", SLOTS - 12, SOFT)
    keys = [f"new {i}" for i in range(12)]
    assert store.put_batch(keys, list(map(value_of, keys)), config) == 0
    assert held(store, soft + keys) == soft + keys


def test_an_upsert_fits_into_a_pool_full_of_hard_pins(store):
    keys = fill(store, "hard", SLOTS, HARD)
    for key in keys[:4]:
        assert store.upsert(key, value_of("new")) == 0
    assert held(store, keys) == keys
    assert store.get_batch(keys[:4]) == [value_of("new")] * 4
    assert native(store).usage().pinned_blocks == SLOTS


def test_scattered_soft_pins_stay_and_leave_their_frames_to_another_size(store):
    soft, small = [], MIB // 64  # Objects this small do not share a 2 MiB frame with large ones.
    for mib in range(SLOTS * SIZE // MIB):
        soft += fill(store, f"soft {mib}", 1, SOFT, small)
        assert store.put_batch([f"plain {mib} {i}" for i in range(63)], [bytes(small)] * 63) == 0
    large = fill(store, "large", 48, size=MIB)[-16:]
    assert held(store, soft + large) == soft + large
    assert store.get_batch(soft) == [value_of(key, small) for key in soft]


def test_objects_come_back_from_the_ssd_into_a_pool_full_of_soft_pins(tmp_path):
    options = {"dram": SLOTS * SIZE, "ssd": tmp_path / "ssd", "ssd_capacity": "256MiB"}
    with NodeProcess(tmp_path, **options) as node, client(node.address) as store:
        keys = fill(store, "plain", SLOTS // 4)
        fill(store, "soft", SLOTS, SOFT)
        assert native(store).settle()
        assert native(store).match_prefix(keys).on_disk == len(keys)
        assert store.get_batch(keys) == list(map(value_of, keys))
        assert native(store).usage().pinned_blocks > SLOTS // 2


def test_an_upsert_by_any_client_preserves_or_disables_a_soft_pin(address, store):
    kept, ended, plain = *fill(store, "soft", 2, SOFT), *fill(store, "plain", 1)
    with client(address) as other:
        for _ in range(2):
            assert other.upsert_batch([plain, "new", kept], [value_of("next")] * 3) == 0
        config = ReplicateConfig(soft_pin_action=SoftPinAction.DISABLE)
        assert other.upsert(ended, value_of("next"), config) == 0
    fill(store, "other", 2 * SLOTS)
    assert held(store, [kept, ended, plain, "new"]) == [kept]
    assert store.get(kept) == value_of("next")


@pytest.mark.parametrize("action", [SoftPinAction.PRESERVE, SoftPinAction.ENABLE])
def test_a_soft_pin_outlives_an_upsert_that_comes_between_a_put_and_its_pin(
    address, store, monkeypatch, action
):
    (key,) = fill(store, "soft", 1, SOFT)
    pin = store._objects.pin_softly
    with client(address) as other:

        def pin_after_the_others_removal(*arguments):
            monkeypatch.setattr(store._objects, "pin_softly", pin)
            assert native(other).remove([key]) == 1
            return pin(*arguments)

        monkeypatch.setattr(store._objects, "pin_softly", pin_after_the_others_removal)
        assert store.upsert(key, b"first", ReplicateConfig(soft_pin_action=action)) == 0
        assert other.upsert(key, b"second") == 0
    assert (store.get(key), native(store).usage().pinned_blocks) == (b"second", 1)


def test_soft_pins_outlive_concurrent_upserts(address, store):
    keys = fill(store, "soft", 16, SOFT)

    def upsert(number):
        with client(address) as own:
            for _ in range(100):
                assert own.upsert_batch(keys, [bytes([number])] * len(keys)) == 0

    with ThreadPoolExecutor(3) as threads:
        list(threads.map(upsert, range(3)))
    assert native(store).usage().pinned_blocks == len(keys)


@pytest.mark.parametrize("config", [SOFT, ReplicateConfig(with_hard_pin=True)])
def test_an_upsert_takes_over_the_pin_of_a_rival_on_another_node(tmp_path, monkeypatch, config):
    """The rival's put comes after this upsert's removal, and the master hears of both puts."""
    with Pool(tmp_path) as pool:
        here, there = (pool.node("", 8).address for _ in range(2))
        with client(pool.master.address) as store, client(there) as rival, client(here) as own:
            insert = store._objects.insert

            def insert_beside_the_rival(*arguments):
                monkeypatch.setattr(store._objects, "insert", insert)
                assert rival._objects.insert(["key"], [b"rival"], config) == [0]
                barrier(masters=[pool.master.address])
                time.sleep(0.3)  # The master can order only puts that are some time apart.
                stored = own._objects.insert(*arguments)
                time.sleep(0.5)  # The master has the time to drop the rival's value, wrongly.
                assert rival.get("key") == b"rival"
                return stored

            monkeypatch.setattr(store._objects, "insert", insert_beside_the_rival)
            assert store.upsert("key", b"last") == 0
            assert (store.get("key"), native(store).usage().pinned_blocks) == (b"last", 1)


def test_an_upsert_warns_if_its_value_is_always_evicted_before_its_pin(store, monkeypatch, caplog):
    def evict(names, *_):
        native(store).remove(names)
        return 0

    monkeypatch.setattr(store._objects, "pin_softly", evict)
    assert store.upsert("key", b"value", SOFT) == 0
    assert "before their soft pins" in caplog.text


def test_a_batch_of_upserts_beyond_the_pin_quota_is_put_once(tmp_path, monkeypatch):
    options = {"dram": 8 * MIB, "pin_fraction": 0.25}
    with NodeProcess(tmp_path, **options) as node, client(node.address) as store:
        for name in ("insert", "pin_softly"):
            monkeypatch.setattr(store._objects, name, Mock(wraps=getattr(store._objects, name)))
        assert store.upsert_batch(list(map(str, range(600))), [bytes(4096)] * 600, SOFT) == 0
        assert native(store).usage().pinned_blocks == 512
        assert store._objects.insert.call_count == 1
        assert store._objects.pin_softly.call_count < 25


def test_upserts_preserve_the_deadline_of_each_soft_pin(store):
    brief = ReplicateConfig(soft_pin_action=SoftPinAction.ENABLE, soft_pin_ttl_ms=500)
    keys = fill(store, "long", 1, SOFT) + fill(store, "brief", 1, brief)
    for _ in range(5):
        assert store.upsert_batch(keys, [b"next"] * 2) == 0
        time.sleep(0.2)
    until(
        lambda: (
            store.upsert_batch(keys, [b"last"] * 2) == 0
            and native(store).usage().pinned_blocks == 1
        )
    )
