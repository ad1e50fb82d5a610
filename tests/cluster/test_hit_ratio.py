"""Tests that a block that matches but cannot be read counts as a miss, and that all tools agree."""

import json
import re
import socket
from contextlib import ExitStack, closing
from types import SimpleNamespace

import numpy as np
import pytest
from nodes import MIB, MasterProcess, NodeProcess, until
from pool import BLOCK_BYTES, SPEC, Pool, keys_of, put, read
from test_misses import CHAIN_TOKENS, run
from test_status import fetch, page_of

import kvstore
from kvstore import _core
from kvstore.daemon.health import MasterStatus, diagnose
from kvstore.demand import CAUSES, UNREAD_CAUSES
from kvstore.integrations.mooncake import MooncakeDistributedStore, ReplicateConfig
from kvstore.master.status import History, status_page

OUT = np.zeros((16, BLOCK_BYTES), np.uint8)


@pytest.fixture(params=["embedded", "node", "cluster"])
def store(request, tmp_path):
    with ExitStack() as stack:
        if request.param == "embedded":
            yield stack.enter_context(kvstore.open(SPEC, dram=8 * MIB, timeout_s=10))
            return
        pool = stack.enter_context(Pool(tmp_path))
        alone = request.param == "node"
        node = pool.enter_context(NodeProcess(tmp_path)) if alone else pool.node("")
        yield pool.store(node.address if alone else "")


def counts(store):
    """Returns the numbers of hit blocks, missed blocks, and unread blocks by cause."""
    demand = store.demand()
    unread = {cause: tokens // 16 for cause, tokens in demand.unread_tokens.items() if tokens}
    return sum(demand.hit_tokens.values()) // 16, sum(demand.missed_tokens.values()) // 16, unread


def remove(store, keys):
    assert store.remove(keys) == len(keys)
    until(lambda: not store.exists(keys).any())


def test_python_has_a_sentence_for_each_cause_of_an_unread_block():
    assert tuple(UNREAD_CAUSES) == _core.UNREAD_CAUSES
    assert not CAUSES.keys() & UNREAD_CAUSES.keys()


def test_blocks_that_go_between_the_match_and_the_lease_are_misses(store):
    assert store.demand().hit_ratio is None
    put(store, 1)
    match = store.match_prefix(keys_of(store, 1))
    remove(store, keys_of(store, 1)[12:])
    for _ in range(2):
        with match as hit:
            assert hit.read(OUT).blocks == 12
    assert counts(store) == (16, 0, {"vanished": 4})
    assert store.demand().hit_ratio == 0.75


def test_a_get_counts_once_and_only_for_what_was_matched(store):
    keys = keys_of(store, 1)
    put(store, 1), put(store, 2), put(store, 3)
    assert store.match_async(keys).wait().blocks == 16
    assert store.match_prefix(keys_of(store, 2)).blocks == 16  # Chain 2 is matched but never read.
    for chain in (1, 2, 3):
        remove(store, keys_of(store, chain)[8:])
    assert store.get_async(keys, OUT).wait().blocks == store.get(keys, OUT).blocks == 8
    assert store.get(keys_of(store, 3), OUT).blocks == 8
    assert counts(store) == (32, 0, {"vanished": 8})
    assert store.match_prefix(keys_of(store, 2)).blocks == 8
    assert store.get(keys_of(store, 2), OUT).blocks == 8
    assert counts(store) == (40, 8, {"vanished": 8})


def test_a_match_of_groups_awaits_its_reads_too(store):
    put(store, 1)
    assert store.match_groups(keys_of(store, 1)).longest() == CHAIN_TOKENS
    remove(store, keys_of(store, 1)[15:])
    assert store.get(keys_of(store, 1), OUT).blocks == 15
    assert counts(store) == (16, 0, {"vanished": 1})


def test_a_model_without_a_full_group_counts():
    window = kvstore.KVGroup("window", window_tokens=32, block_bytes=64)
    with kvstore.open(kvstore.GroupSpec("m", groups=[window]), dram=2 * MIB) as store:
        keys = store.keys(range(64))
        assert store.put(keys[1:3], np.zeros((2, 64), np.uint8)).ok
        assert store.match_groups(keys).longest() == 48
        store.match_groups_async(keys, again=True).wait()
        assert counts(store) == (3, 1, {})


def test_blocks_without_their_other_group_are_misses():
    groups = [kvstore.KVGroup(block_bytes=64), kvstore.KVGroup("state", block_bytes=64)]
    with kvstore.open(kvstore.GroupSpec("m", groups=groups), dram=2 * MIB) as store:
        keys = store.keys(range(80))
        cache = store.register_groups({group: [np.zeros((8, 64), np.uint8)] for group in (0, 1)})
        cache.save(keys, [kvstore.Span(0, 0, range(4)), kvstore.Span(1, 0, [4])], tag=0)
        cache.fence()
        assert store.match_groups(keys).longest() == 16
        assert counts(store) == (4, 1, {"incomplete": 3})


def test_no_more_is_unread_than_was_found(store):
    put(store, 1)
    assert read(store, 1) == 16
    store._native.count_unread("load_failed", 1000)
    assert (counts(store), store.demand().hit_ratio) == ((16, 0, {"load_failed": 16}), 0)


def test_a_read_from_a_frozen_node_counts_once_it_is_back(tmp_path):
    with NodeProcess(tmp_path) as node, Pool(tmp_path) as pool:
        store = pool.store(node.address)
        put(store, 1)
        assert store.match_prefix(keys_of(store, 1)).blocks == 16
        with node.paused():
            assert store.get(keys_of(store, 1), OUT, timeout=0.05).blocks == 0
        other = pool.store(node.address)
        until(lambda: counts(other) == (16, 0, {"timed_out": 16}))


def test_a_node_that_only_the_master_reaches_gives_no_hits(tmp_path):
    with Pool(tmp_path) as pool, socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        node = pool.node("", advertise=f"127.0.0.1:{closed.getsockname()[1]}")
        put(pool.store(node.address), 1)
        store, keys = pool.store(), keys_of(pool.store(), 1, 20)
        until(lambda: pool.states().popitem()[1]["blocks"] == 16)
        assert store.match_prefix(keys).blocks == 0
        assert counts(store) == (16, 4, {"unreachable": 16})
        assert store.match_groups(keys).longest() == 0
        assert counts(store) == (32, 8, {"unreachable": 32})
        store.feedback.count_lookup(keys, store.exists(keys).tolist(), chain=True)
        assert counts(store) == (48, 12, {"unreachable": 48})
        stat = json.loads(run("stat", pool.master.address, "--json"))
        assert (stat["hit_ratio"], stat["hits"], stat["requested"]) == (0, 32, 40)


def test_a_lookup_of_an_adapter_knows_the_tier_and_the_cause(tmp_path):
    ssd = {"ssd": tmp_path / "ssd", "ssd_capacity": "32MiB"}
    with kvstore.open(SPEC, dram=8 * MIB, timeout_s=10, **ssd) as store:
        until(lambda: store.usage().ssd_on)
        for chain in range(12):
            put(store, chain)
            store.settle()
        keys = keys_of(store, 0)
        until(lambda: store.explain(keys).on_disk == 16)
        remove(store, keys[4:5])
        store.feedback.count_lookup(keys, store.exists(keys).tolist(), chain=False)
        demand = store.demand()
    assert (demand.hit_tokens, demand.missed_tokens["removed"]) == ({"dram": 0, "ssd": 240}, 16)


def test_mooncakes_calls_count_each_object_once(tmp_path):
    with Pool(tmp_path) as pool, closing(MooncakeDistributedStore()) as api:
        pool.node("")
        look, out = pool.store(), np.zeros((3, 8), np.uint8)
        assert api.setup("localhost", master_server_addr=pool.master.address) == 0
        until(lambda: api.health_check() == 0)
        store, softly = api._objects.store, ReplicateConfig()
        softly.with_soft_pin = True
        assert api.batch_is_exist(["a", "b"]) == api.batch_is_exist(["a", "b"]) == [0, 0]
        assert api.put_batch(["a", "b"], [b"12345678"] * 2, softly) == 0
        until(lambda: api._objects.exists(["a", "b"]) == [1, 1])
        assert (api.batch_is_exist(["a", "b"]), api.get_size("a")) == ([1, 1], 8)
        assert counts(store) == (0, 2, {})
        pointers = [row.ctypes.data for row in out]
        assert api.batch_get_into(["a", "c", "b"], pointers, [8] * 3)[::2] == [8, 8]
        assert counts(store) == (2, 3, {})
        assert api.get_batch(["a", "c", "b"]) == [b"12345678", b"", b"12345678"]
        assert (api.get("a"), api.get("c")) == (b"12345678", b"")
        api.close()  # Closing flushes the client counters.
        until(lambda: counts(look) == (5, 5, {}))


def test_all_tools_show_one_hit_ratio_of_all_masters_and_its_period(tmp_path):
    with Pool(tmp_path, "--metrics", "127.0.0.1:0") as pool:
        (tmp_path / "second").mkdir()
        second = MasterProcess(tmp_path / "second")
        pool.callback(second.kill)
        address = pool.master.address
        pool.enter_context(NodeProcess(tmp_path, master=f"{address},{second.address}"))
        first, other = pool.store(), pool.store(second.address)
        until(lambda: first.usage().pool_bytes and other.usage().pool_bytes)
        put(first, 1), put(other, 2)
        for store, chain in ((first, 1), (other, 2)):
            match = store.match_prefix(keys_of(store, chain))
            remove(store, keys_of(store, chain)[10:])
            with match as hit:
                assert hit.blocks == 10
        until(lambda: counts(first) == (32, 0, {"vanished": 12}) and first.demand().curve.points)

        for command in ("stat", "explain", "plan"):
            shown = run(command, "--connect", address)
            assert re.search(r"hit ratio: 62\.5% in the last [\d.]+ s, 320 of 512 tokens", shown)
            assert command == "plan" or ("vanished" in shown and "100.0%" not in shown)
            shown = run(command, "--connect", address, "--json")
            fields = json.loads(shown[shown.index("{") :])  # A warning may precede the JSON.
            assert fields["hit_ratio"] == 0.625
            assert 0 < fields["hit_ratio_period_s"] < 120
        for command in ("tenants", "namespaces"):
            assert "62.5%" in run(command, "list", "--connect", address)
        page = fetch(f"{page_of(pool)}/status")
        assert re.findall(r"\d+\.\d%", page) == ["62.5%", "62.5%", "37.5%", "62.5%"]
        assert "62.5%</b> in the last" in page
        metrics = fetch(f"{page_of(pool)}/metrics")
        assert 'kvstore_unread_tokens_total{cause="vanished"} 96.0' in metrics
        assert 'kvstore_hit_tokens_total{tier="dram"} 256.0' in metrics


def test_the_page_names_the_leader_etcd_copies_and_what_is_beyond_a_quota():
    node = dict.fromkeys(("suspect", "disks_off", "draining", "blocks", "short_blocks"), 0)
    node |= dict.fromkeys(("used_bytes", "capacity_bytes", "disk_bytes", "disk_capacity_bytes"), 0)
    node |= {"address": "n:1", "absent": False, "version": "0.5.0"}
    node |= {"copied_bytes": {"repair": MIB, "drain": 0}}
    tenant = {"tenant": "bob", "quota": {"dram": MIB}, "dram_bytes": 2 * MIB, "hit_ratio": None}
    spaces = [{"tenant": "bob", "model": model} for model in ("", "qwen")]
    with kvstore.open(SPEC, dram=2 * MIB) as store:
        demand = store.demand()

    masters = [MasterStatus("<u> m:1", role="leader", state_up=False)]
    problems = diagnose([node], masters)
    watch = SimpleNamespace(problems=problems, nodes=lambda: [node], masters=lambda: masters)
    summary = {"tenants": [tenant], "namespaces": spaces}
    page = status_page(watch, summary, demand, History(), names=True)

    assert "<td>&lt;u&gt; m:1</td><td>leader</td>" in page
    assert ">1 MiB (repair)<" in page
    assert ">qwen<" in page
    assert "<span class=bad>2 MiB of 1 MiB</span>" in page
    assert ("cannot reach etcd" in page, "<u>" in page) == (True, False)
