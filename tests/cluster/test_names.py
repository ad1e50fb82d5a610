"""Tests that a name keeps one value when it is put again while its holder is away."""

import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from barrier import barrier
from builders import block, is_block
from nodes import MIB, until
from ports import free_port
from relay import Relay
from stored import SECRET, Stored, call, members, on_etcd

import kvstore
from kvstore.integrations.mooncake import ReplicateConfig

pytestmark = [pytest.mark.slow, pytest.mark.sample(one_in=1)]

SIZE = 4096
CHANGED, SAME, UNTOUCHED = 0, 1, 2


@pytest.fixture
def cluster(request, tmp_path, set_timing):
    set_timing(join_again=0.1, settling=0.5, etcd_sync=0.1)
    with Stored(tmp_path, getattr(request, "param", "state")) as made:
        yield made


def store_at(cluster, node):
    return cluster.store(node.address, block_bytes=None)


def put(store, number, generation):
    result = store.put([str(number)], [block(number, SIZE, generation)])
    assert list(result) == [kvstore.Status.OK]


def generation_at(store, number):
    out = bytearray(SIZE)
    if not store.get([str(number)], [out]).ok:
        return None
    (generation,) = (each for each in range(4) if is_block(out, number, each))
    return generation


def catch_up(cluster):
    barrier(masters=[master.address for master in cluster.masters], token=SECRET)


def holder_of_old_values(cluster, **options):
    holder = cluster.node("holder", **options)
    with store_at(cluster, holder) as store:
        for number in (CHANGED, SAME, UNTOUCHED):
            put(store, number, 0)
        assert store.pin([str(SAME)], keep=True) == 1
    catch_up(cluster)
    return holder


def put_again(store):
    put(store, CHANGED, 1)
    put(store, SAME, 0)


def assert_only_the_changed_value_is_gone(cluster, holder):
    store = store_at(cluster, holder)
    assert [generation_at(store, n) for n in (CHANGED, SAME, UNTOUCHED)] == [None, 0, 0]
    assert sum(each.kept for each in store.list()) == 1
    assert generation_at(cluster.store(block_bytes=None), CHANGED) == 1


def has_stored_puts(cluster):
    return "puts/" in (cluster.folder / "state.json").read_text()


@pytest.mark.parametrize(
    ("cluster", "tier"), [("state", "ssd"), ("etcd", "kept")], indirect=["cluster"]
)
def test_a_restarted_holder_drops_only_the_values_that_have_changed(cluster, tier):
    holder = holder_of_old_values(cluster, **{tier: True})
    assert holder.stop() == 0
    cluster.node("other")
    put_again(cluster.store(block_bytes=None))
    cluster.start(holder)
    catch_up(cluster)
    assert_only_the_changed_value_is_gone(cluster, holder)


@pytest.mark.parametrize("is_forgotten", [False, True])
def test_the_master_may_restart_before_and_after_the_put(cluster, is_forgotten):
    holder = holder_of_old_values(cluster, kept=True)
    assert holder.stop() == 0
    cluster.restart_masters()
    other = cluster.node("other")
    if is_forgotten:
        cluster.forget(holder)
    put_again(store_at(cluster, other))
    until(lambda: has_stored_puts(cluster))
    cluster.restart_masters()
    cluster.start(holder)
    cluster.wait_for(other)
    assert_only_the_changed_value_is_gone(cluster, holder)
    until(lambda: not has_stored_puts(cluster))


def test_a_frozen_holder_drops_its_value_when_it_wakes(cluster):
    holder, other = holder_of_old_values(cluster), cluster.node("other")
    with holder.paused():
        put_again(store_at(cluster, other))
    store = store_at(cluster, holder)
    until(lambda: generation_at(store, CHANGED) is None)
    assert_only_the_changed_value_is_gone(cluster, holder)


@pytest.mark.parametrize("slow_one", [0, 1])
def test_the_later_put_wins_whichever_the_master_hears_first(cluster, slow_one):
    nodes = [cluster.node("a"), cluster.node("b")]
    stores = [store_at(cluster, node) for node in nodes]
    cluster.masters[0].kill()
    until(lambda: all("no master" in node.log() for node in nodes))
    put(stores[0], CHANGED, 1)
    time.sleep(2)  # Puts count as concurrent if a report's delay could hide their order.
    put(stores[1], CHANGED, 2)
    with nodes[slow_one].paused():
        cluster.masters[0].start()
        cluster.wait_for(nodes[1 - slow_one])
    until(lambda: generation_at(stores[0], CHANGED) is None)
    catch_up(cluster)
    assert generation_at(stores[1], CHANGED) == 2


def test_a_persistent_pin_passes_to_the_later_value(cluster):
    holder, other = (
        store_at(cluster, n) for n in (holder_of_old_values(cluster), cluster.node("b"))
    )
    put(other, SAME, 1)
    until(lambda: [each.kept for each in other.list()] == [True])
    assert [generation_at(store, SAME) for store in (holder, other)] == [None, 1]


def test_an_earlier_put_that_is_reported_late_never_stays_alone(cluster):
    early, late = cluster.node("a"), cluster.node("b", kept=True)
    cluster.masters[0].kill()
    put(store_at(cluster, early), CHANGED, 1)
    with early.paused():
        time.sleep(2)
        put(store_at(cluster, late), CHANGED, 2)
        assert late.stop() == 0
        cluster.masters[0].start()
        cluster.start(late)
    store = store_at(cluster, early)
    until(lambda: generation_at(store, CHANGED) is None)


def test_an_earlier_put_that_is_reported_late_does_not_outlive_the_later_value(cluster):
    early, late = cluster.node("a"), cluster.node("b")
    store = store_at(cluster, early)
    cluster.masters[0].kill()
    for number in (CHANGED, UNTOUCHED):
        put(store, number, 1)
    with early.paused():
        time.sleep(2)
        cluster.masters[0].start()
        cluster.wait_for(late)
        put(store_at(cluster, late), CHANGED, 2)
        until(lambda: generation_at(cluster.store(block_bytes=None), CHANGED) == 2)
        time.sleep(1)  # The master may hear of the put one report after it has indexed the block.
        late.kill()
    until(lambda: generation_at(store, CHANGED) is None)
    assert generation_at(store, UNTOUCHED) == 1


@pytest.mark.parametrize("restarts", [False, True])
def test_an_upsert_that_is_reported_late_gives_way_to_a_later_put(cluster, monkeypatch, restarts):
    monkeypatch.setenv("KVSTORE_TOKEN_FILE", cluster.token_file)
    link = cluster.enter_context(Relay(cluster.address))
    early, objects = cluster.node("a", master=link.address), cluster.objects()
    assert objects.upsert("other", b"value") == 0
    link.refuse()
    link.cut()
    assert objects.upsert("name", b"first") == 0
    late = cluster.node("b")
    time.sleep(1)
    assert cluster.objects(late.address).put("name", b"second") == 0
    time.sleep(1)  # The master hears of the later put first.
    if restarts:
        cluster.restart_masters()
        cluster.wait_for(late)
    link.refuse(False)
    at_early = cluster.objects(early.address)
    until(lambda: not at_early.is_exist("name"))
    assert at_early.get("other") == b"value"
    assert cluster.objects().get("name") == b"second"


def restart_warm(cluster, node):
    assert node.stop() == 0
    cluster.start(node)
    time.sleep(1)  # A master would have the value dropped within this time.


def test_a_late_upsert_whose_value_is_gone_spares_a_later_upsert(cluster, monkeypatch):
    """The master forgets the later upsert, and its node forgets that a client has put it."""
    monkeypatch.setenv("KVSTORE_TOKEN_FILE", cluster.token_file)
    link = cluster.enter_context(Relay(cluster.address))
    early, late = cluster.node("a", master=link.address), cluster.node("b", kept=True)
    objects, at_early = cluster.objects(), cluster.objects(early.address)
    assert objects.upsert("other", b"value") == 0
    link.refuse()
    link.cut()
    assert objects.upsert("name", b"first", ReplicateConfig(preferred_segment=early.address)) == 0
    for number in range(200):
        assert at_early.put(f"filler {number}", bytes(256 << 10)) == 0
    assert not at_early.is_exist("name")
    assert cluster.objects(late.address).upsert("name", b"second") == 0
    time.sleep(1)
    assert late.stop() == 0
    cluster.restart_masters()
    late.start()
    link.refuse(False)
    for node in (late, early):
        cluster.wait_for(node)
    time.sleep(1)  # The late upsert would have the value dropped within this time.
    assert cluster.objects(late.address).get("name") == b"second"


@pytest.mark.parametrize("local", [False, True])
def test_an_upsert_keeps_its_pin_on_a_node_without_a_master(cluster, monkeypatch, local):
    monkeypatch.setenv("KVSTORE_TOKEN_FILE", cluster.token_file)
    link = cluster.enter_context(Relay(cluster.address))
    node, other = cluster.node("a", master=link.address), cluster.node("b")
    objects = cluster.objects()
    config = ReplicateConfig(with_hard_pin=True, preferred_segment=other.address)
    assert objects.upsert("name", b"first", config) == 0
    link.refuse()
    link.cut()
    config = ReplicateConfig(preferred_segment=node.address, prefer_alloc_in_same_node=local)
    assert objects.upsert("name", b"second", config) == 0
    at_node = cluster.objects(node.address)
    for number in range(200):
        assert at_node.put(f"filler {number}", bytes(256 << 10)) == 0
    assert at_node.get("name") == b"second"


def linked_node(cluster, host):
    """Returns a node that reaches the masters through relays, and those relays."""
    links = [cluster.enter_context(Relay(master.address)) for master in cluster.masters]
    return cluster.node(host, master=",".join(link.address for link in links)), links


def disconnect(links):
    for link in links:
        link.refuse()
        link.cut()


def reconnect(links):
    for link in links:
        link.refuse(False)


def cut_off_node(cluster, host):
    node, links = linked_node(cluster, host)
    disconnect(links)
    return node


@pytest.mark.parametrize("pin", ["with_hard_pin", "with_soft_pin"])
@pytest.mark.parametrize("call", ["put_batch", "upsert_batch"])
def test_a_large_batch_gets_its_pins_on_a_node_without_a_master(cluster, monkeypatch, call, pin):
    monkeypatch.setenv("KVSTORE_TOKEN_FILE", cluster.token_file)
    cluster.node("linked")
    objects = cluster.objects()
    assert objects.upsert("other", b"value") == 0
    node = cut_off_node(cluster, "cut")
    config = ReplicateConfig(preferred_segment=node.address, prefer_alloc_in_same_node=True)
    setattr(config, pin, True)
    names = [f"name {number}" for number in range(2000)]
    assert getattr(objects, call)(names, [b"value"] * len(names), config) == 0
    at_node = cluster.objects(node.address)
    for number in range(200):
        assert at_node.put(f"filler {number}", bytes(256 << 10)) == 0
    assert at_node.get_batch(names) == [b"value"] * len(names)


def test_a_pin_finds_the_blocks_on_several_nodes_without_a_master(cluster):
    nodes = [cluster.node("linked"), cut_off_node(cluster, "a"), cut_off_node(cluster, "b")]
    frozen, store = cut_off_node(cluster, "frozen"), cluster.store(block_bytes=None, timeout_s=3)
    names = [str(number) for number in range(900)]
    assert store.put(["other"], [b"value"], node=frozen.address).ok
    for first, node in enumerate(nodes):
        assert store.put(names[first::3], [b"value"] * 300, chain=False, node=node.address).ok
    with frozen.paused():
        assert store.pin([*names, "missing"], keep=True) == len(names)
        until(lambda: store.touch(names) == len(names))  # A touch waits for no slow node.
    for node in nodes:
        assert sum(each.kept for each in store_at(cluster, node).list()) == 300


@on_etcd
@pytest.mark.parametrize("lasts", [False, True])
def test_a_pin_finds_a_block_of_which_only_another_master_has_heard(cluster, set_timing, lasts):
    set_timing(own_put_search=20)
    link = cluster.enter_context(Relay(cluster.masters[0].address))
    node = cluster.node("a", master=f"{link.address},{cluster.masters[1].address}")
    store = cluster.store(cluster.masters[0].address, block_bytes=None)
    link.freeze()
    names = [str(number) for number in range(900)]
    assert store.put(names, [b"value"] * len(names), chain=False).ok
    if lasts:
        until(lambda: store.touch(names) == len(names))
    assert store.pin(names, keep=True) == len(names)
    assert sum(each.kept for each in store_at(cluster, node).list()) == len(names)


@pytest.mark.parametrize("is_indexed", [False, True])
def test_a_pin_waits_for_a_stalled_node_that_has_taken_the_put(cluster, set_timing, is_indexed):
    set_timing(own_put_search=0.1)
    link = cluster.enter_context(Relay(cluster.address))
    node = cluster.node("stalls", master=link.address)
    cluster.node("linked")
    store = cluster.store(block_bytes=None, replicas=2 if is_indexed else 1)
    link.refuse()
    link.cut()
    assert store.put(["name"], [b"value"], node=node.address).ok
    if is_indexed:
        link.refuse(False)
        until(lambda: len(store.match_prefix(["name"]).by_node) == 2)
    with ThreadPoolExecutor(1) as thread:
        with node.paused():
            pinned = thread.submit(store.pin, ["name", "missing"], keep=True)
            time.sleep(1)
        assert pinned.result() == 1
    assert [each.kept for each in store_at(cluster, node).list()] == [True]


def test_a_frozen_node_does_not_hold_up_the_pin_of_a_missing_name(cluster):
    good, frozen = cluster.node("good"), cluster.node("frozen")
    store = cluster.store(block_bytes=None, timeout_s=3600, match_timeout_s=1)
    for name, node in (("here", good), ("other", frozen)):
        assert store.put([name], [b"value"], node=node.address).ok
    catch_up(cluster)
    with frozen.paused():
        assert store.pin(["here", "missing"]) == 1


def test_a_put_right_after_a_removal_does_not_count_as_replaced(cluster):
    """The slow link makes each put at `far` look earlier than the put at `near` before it."""
    link = cluster.enter_context(Relay(cluster.address, delay_s=0.05))
    far, near = cluster.node("far", kept=True, master=link.address), cluster.node("near")
    at_far, at_near = store_at(cluster, far), store_at(cluster, near)
    for number in range(10):
        put(at_near, number, 1)
        at_near.remove([str(number)])
        put(at_far, number, 2)
    time.sleep(2)
    restart_warm(cluster, far)
    assert [generation_at(store_at(cluster, far), number) for number in range(10)] == [2] * 10


def leads(master):
    return call(master.address, SECRET, {"do": "list"})["master"]["leads"]


def replace_under_the_leader(cluster, holder, other):
    """Lets `other` replace generation 1 at `holder`. Returns the standby and the leader."""
    store = store_at(cluster, holder)
    until(lambda: any(map(leads, cluster.masters)))
    time.sleep(1)  # The nodes report their puts to the leader once they know it.
    standby, leader = sorted(cluster.masters, key=leads)
    put(store, CHANGED, 1)
    time.sleep(0.5)
    put(store_at(cluster, other), CHANGED, 2)
    until(lambda: generation_at(store, CHANGED) is None)
    time.sleep(0.5)  # The leader hears that the first value was replaced.
    return standby, leader


@on_etcd
def test_a_master_that_has_missed_a_put_does_not_have_its_value_dropped(cluster):
    holder, other = cluster.node("holder", kept=True), cluster.node("other")
    standby, leader = replace_under_the_leader(cluster, holder, other)
    with leader.paused():
        until(lambda: leads(standby))
    time.sleep(2)
    put(store_at(cluster, holder), CHANGED, 1)
    time.sleep(1)
    restart_warm(cluster, holder)
    assert generation_at(store_at(cluster, holder), CHANGED) == 1


@on_etcd
@pytest.mark.parametrize("leaderless", [False, True])
def test_a_former_leader_does_not_have_a_drained_value_dropped(cluster, leaderless):
    holder, other = cluster.node("holder"), cluster.node("other", kept=True)
    standby, leader = replace_under_the_leader(cluster, holder, other)
    at_holder, at_other = store_at(cluster, holder), store_at(cluster, other)
    with leader.paused():
        until(lambda: leads(standby))
        time.sleep(2)
        put(at_holder, CHANGED, 1)
        assert at_holder.pin([str(CHANGED)], keep=True) == 1
        until(lambda: generation_at(at_other, CHANGED) is None)
        assert holder.stop() == 0
        if leaderless:
            standby.kill()
            time.sleep(0.3)
    time.sleep(3)  # The node tells the former leader of its copy.
    assert generation_at(at_other, CHANGED) == 1
    standby.kill()
    cluster.masters.remove(standby)
    until(lambda: leads(leader))
    restart_warm(cluster, other)
    assert generation_at(store_at(cluster, other), CHANGED) == 1


def copy_unreported(cluster, target, to_masters):
    """Lets `target` copy generation 1 as it loses its masters. Returns a store at the source."""
    listen = f"127.0.0.1:{free_port()}"
    to_source = cluster.enter_context(Relay(listen))
    source = cluster.node("source", listen=[listen], advertise=to_source.address)
    at_source, at_target = store_at(cluster, source), store_at(cluster, target)
    until(lambda: any(map(leads, cluster.masters)))
    operator = cluster.store(block_bytes=None, token=SECRET)
    put(at_source, CHANGED, 1)
    until(lambda: generation_at(operator, CHANGED) == 1)
    for link in to_masters:
        link.freeze()  # The order waits here until only the target can connect to the source.
    operator.replicate([str(CHANGED)], node=target.address, timeout=0)
    operator.close()
    to_source.freeze()
    connections = to_source.connections
    for link in to_masters:
        link.thaw()
    to_source.wait(lambda link: link.connections > connections)
    disconnect(to_masters)
    to_source.thaw()
    until(lambda: generation_at(at_target, CHANGED) == 1)
    return at_source


def replace_at(at_other, at_source):
    time.sleep(1)  # Puts count as concurrent if a delay could hide their order.
    put(at_other, CHANGED, 2)
    until(lambda: generation_at(at_source, CHANGED) is None)
    time.sleep(0.5)  # A master hears of the put, and of the drop.


@pytest.mark.parametrize(
    ("cluster", "fault"),
    [("state", "restart"), ("state", "eviction"), ("etcd", "outage"), ("etcd", "failover")],
    indirect=["cluster"],
)
def test_a_copy_that_is_reported_late_gives_way_to_a_later_put(cluster, fault):
    target, to_masters = linked_node(cluster, "target")
    at_target, at_other = (store_at(cluster, node) for node in (target, cluster.node("other")))
    at_source = copy_unreported(cluster, target, to_masters)
    if fault == "eviction":
        for number in range(200):
            assert at_source.put([f"filler {number}"], [bytes(MIB // 4)]).ok
        assert generation_at(at_source, CHANGED) is None
    if fault == "outage":
        cluster.etcd.kill()
        until(lambda: not any(map(leads, cluster.masters)))
    replace_at(at_other, at_source)
    if fault == "restart":
        cluster.restart_masters()
    if fault == "failover":
        max(cluster.masters, key=leads).kill()
    reconnect(to_masters)
    until(lambda: generation_at(at_target, CHANGED) is None)
    assert generation_at(at_other, CHANGED) == 2


def put_fillers(cluster, node, count):
    names = [f"filler {number}" for number in range(count)]
    store = store_at(cluster, node)
    for first in range(0, count, 4096):
        some = names[first : first + 4096]
        assert store.put(some, [b"filler"] * len(some), chain=False).ok
    return names


def rejoin(cluster, node, links):
    joins = node.log().count("joined")
    reconnect(links)
    until(lambda: node.log().count("joined") > joins)
    cluster.wait_for(node)


def test_a_late_copy_goes_although_the_master_has_forgotten_its_date(cluster):
    (target, of_target), (other, of_other) = (linked_node(cluster, host) for host in "ab")
    at_target, at_other = store_at(cluster, target), store_at(cluster, other)
    replace_at(at_other, copy_unreported(cluster, target, of_target))
    disconnect(of_other)
    cluster.restart_masters()
    rejoin(cluster, target, of_target)
    names, copier = put_fillers(cluster, cluster.node("c"), 70_000), cluster.node("d")
    operator = cluster.store(block_bytes=None, token=SECRET)
    for first in range(0, len(names), 10_000):
        some = names[first : first + 10_000]
        until(lambda some=some: operator.replicate(some, node=copier.address) == len(some))
    assert generation_at(at_target, CHANGED) == 1
    reconnect(of_other)
    until(lambda: generation_at(at_target, CHANGED) is None)
    assert generation_at(at_other, CHANGED) == 2


def test_a_late_copy_goes_although_its_node_has_had_no_room_for_the_later_date(cluster, set_timing):
    set_timing(report=120)  # The stalled node must not connect again.
    (target, of_target), (other, of_other) = (linked_node(cluster, host) for host in "ab")
    crowd = [linked_node(cluster, host) for host in "cd"]
    for node in (target, *(node for node, _ in crowd)):
        put_fillers(cluster, node, 32_768)
    at_target, at_other = store_at(cluster, target), store_at(cluster, other)
    replace_at(at_other, copy_unreported(cluster, target, of_target))
    for _, links in (*crowd, (other, of_other)):
        disconnect(links)
    cluster.restart_masters()
    rejoin(cluster, target, of_target)
    time.sleep(2)  # The target lists its blocks and dates.
    of_target[0].freeze()
    for node, links in (*crowd, (other, of_other)):
        rejoin(cluster, node, links)
        time.sleep(1.5)  # The first two lists of dates fill the target's queue exactly.
    assert generation_at(at_target, CHANGED) == 1
    of_target[0].thaw()
    until(lambda: generation_at(at_target, CHANGED) is None)
    assert generation_at(at_other, CHANGED) == 2


@pytest.mark.parametrize("was_at", ["destination", "third"])
@pytest.mark.parametrize("timeout", [0, 20])
def test_replicate_copies_a_name_that_the_index_still_lists_at_a_cleared_node(
    cluster, was_at, timeout
):
    nodes, links = {}, {}
    for host in ("third", "destination", "source"):
        nodes[host], (links[host],) = linked_node(cluster, host)
    operator = cluster.store(block_bytes=None, token=SECRET, match_timeout_s=20)
    assert operator.put(["name"], [b"old"], node=nodes[was_at].address).visible
    links[was_at].freeze()
    operator.clear()
    assert operator.put(["name"], [b"new"], node=nodes["source"].address).visible
    with ThreadPoolExecutor(1) as thread:
        destination = nodes["destination"].address
        copied = thread.submit(operator.replicate, ["name"], node=destination, timeout=timeout)
        time.sleep(0.5)
        links[was_at].thaw()
        assert copied.result() == 1 or timeout == 0
    assert store_at(cluster, nodes["destination"]).wait(["name"], 20 - timeout)


@pytest.mark.parametrize("first_node", [0, 1])
def test_a_put_that_replaces_a_value_does_not_say_that_it_exists(cluster, first_node):
    """The chain's first name is missing, so the put sends the second one without asking for it."""
    nodes = [cluster.node("a"), cluster.node("b")]
    put(store_at(cluster, nodes[0]), SAME, 0)
    store = cluster.store(block_bytes=None, replicas=2)
    values = [block(number, SIZE, 1) for number in (CHANGED, SAME)]
    result = store.put([str(CHANGED), str(SAME)], values, node=nodes[first_node].address)
    assert list(result) == [kvstore.Status.OK] * 2
    until(lambda: generation_at(store_at(cluster, nodes[0]), SAME) != 0)
    assert generation_at(store, SAME) == 1


def test_new_names_beside_a_warm_restart_are_not_stored(cluster):
    holder, other = holder_of_old_values(cluster, kept=True), cluster.node("other")
    assert holder.stop() == 0
    store = store_at(cluster, other)
    for number in range(10, 200):
        put(store, number, 0)
    until(lambda: members(cluster.masters[0])[holder.address]["suspect"])
    catch_up(cluster)
    assert not has_stored_puts(cluster)
