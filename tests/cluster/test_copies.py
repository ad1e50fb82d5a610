"""Tests copies between real nodes: repair, drain, hot prefixes and `replicate`."""

import json
import shutil
import socket
import time
import urllib.request
from concurrent.futures import ThreadPoolExecutor

import grpc
import pytest
from command import run_process
from gate import PULL, Gate
from journals import limit_file_size
from nodes import MIB, NodeProcess, until
from pool import BLOCK_BYTES, CHAIN_BLOCKS, SPEC, Pool, bytes_of, keys_of, put, read
from ports import free_port

import kvstore
import kvstore.master.kvstore_pb2 as pb
import kvstore.master.kvstore_pb2_grpc as pb_grpc
from kvstore import _core


@pytest.fixture
def pool(tmp_path):
    flags = ("--suspect-s", "1", "--repair-s", "1", "--metrics", "127.0.0.1:0")
    with Pool(tmp_path, *flags) as running:
        yield running


def command(*words):
    return run_process(*words, COLUMNS="120")


def metrics_of(process):
    page = process.log().split("page=")[1].split()[0].strip('"')
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(page) as answer:
        return answer.read().decode()


# ---- repair --------------------------------------------------------------------------------------


@pytest.mark.slow
def test_a_repair_resumes_when_a_clear_makes_room(pool):
    lost, holder = (pool.node(host, policy="lru") for host in "ab")
    store = pool.store(replicas=2)
    assert put(store, 1).replicas == 2
    full = pool.node("c", policy="lru")
    other = pool.store(full.address, kvstore.BlockSpec("other", block_bytes=BLOCK_BYTES))
    for chain in range(24):
        put(other, chain)
    time.sleep(_core.timing_s("replica_wait"))
    pool.barrier(store, other)
    lost.kill()
    until(lambda: pool.states()[holder.address]["short_blocks"] == CHAIN_BLOCKS)
    pool.barrier()
    assert pool.blocks_at(full) == 0
    other.clear()
    until(lambda: pool.blocks_at(full) == CHAIN_BLOCKS)


@pytest.mark.slow
def test_replicas_come_back_after_each_kill(pool):
    nodes = [pool.node(host) for host in "abcd"]
    store = pool.store(replicas=2)
    for chain in range(8):
        assert put(store, chain).replicas == 2
    store.close()  # Repair needs no client, because the nodes store the replication factor.
    while len(nodes) > 1:
        nodes.pop().kill()
        wanted = min(2, len(nodes)) * 8 * CHAIN_BLOCKS
        until(lambda wanted=wanted: sum(map(pool.blocks_at, nodes)) >= wanted, 30)
    reader = pool.store()
    assert [read(reader, chain) for chain in range(8)] == [CHAIN_BLOCKS] * 8
    last = nodes[0].address
    until(lambda: pool.states()[last]["short_blocks"] == 8 * CHAIN_BLOCKS, 30)
    assert (
        "128 copies of blocks are under-replicated" in command("stat", pool.master.address).stdout
    )
    assert f'kvstore_member_short_blocks{{node="{last}"}} 128.0' in metrics_of(pool.master)
    joined = pool.node("e", metrics="127.0.0.1:0")
    until(lambda: pool.blocks_at(joined) == 8 * CHAIN_BLOCKS, 30)
    until(lambda: pool.states()[last]["short_blocks"] == 0)
    assert 'kvstore_node_copied_bytes_total{reason="repair"} 8.388608e+06' in metrics_of(joined)
    pool.store(joined.address).audit()


@pytest.mark.slow
@pytest.mark.parametrize("fate", ["fails", "loses its journal", "is taken out"])
def test_the_replicas_on_a_lost_disk_are_repaired(pool, tmp_path, fate):
    disk, holder = tmp_path / "ssd", pool.holder()
    own = pool.node("", 4, ssd=disk, ssd_capacity="64MiB", keep_pool=holder)
    second = pool.node("b", 64)
    store = pool.store(replicas=2)
    for chain in range(12):
        assert put(store, chain).replicas == 2
    spares = [pool.node(host, 64) for host in "cd"]  # A smaller cluster repairs after any restart.
    # The checks that follow the puts and the joins would repair the loss, too.
    time.sleep(_core.timing_s("replica_wait"))
    pool.barrier(store)
    if fate == "fails":
        # A file size limit of 0 makes every disk write of the node fail.
        limit_file_size(own.pid, 0)
        put(pool.store(own.address), 12)
        until(lambda: pool.states()[own.address]["disks_off"], 30)
    else:
        assert own.stop() == 0
        if fate == "loses its journal":
            shutil.rmtree(disk / "journal")
            own.start()
        else:
            pool.node("", 4, keep_pool=holder, listen=own.addresses)
    # The first 8 of the 12 MiB were not in the node's DRAM.
    lost = [key for chain in range(8) for key in keys_of(store, chain)]
    others = [pool.store(node.address) for node in (own, *spares)]
    until(lambda: sum(other.exists(lost) for other in others).all(), 30)
    second.kill()
    assert [read(store, chain) for chain in range(8)] == [CHAIN_BLOCKS] * 8


@pytest.mark.slow
def test_a_repair_goes_on_elsewhere_if_its_destinations_disk_fails(pool, tmp_path):
    lost, _ = pool.node("a"), pool.node("b")
    store = pool.store(replicas=2)
    for chain in range(8):
        assert put(store, chain).replicas == 2
    failing = pool.node("c", 4, ssd=tmp_path / "ssd", ssd_capacity="64MiB", copy_rate="2MiB")
    direct = pool.store(failing.address)
    for chain in range(8, 14):  # Without its disk, the node has no room for the older blocks.
        put(direct, chain)
    lost.kill()
    until(lambda: pool.copied("repair") > 0)
    spare = pool.store(pool.node("d").address)
    limit_file_size(failing.pid, 0)
    put(direct, 14)
    until(lambda: pool.states()[failing.address]["disks_off"])
    keys = [key for chain in range(8) for key in keys_of(store, chain)]
    # The full node may take a few replicas into its reserve, and evict them after it has said so.
    until(lambda: (direct.exists(keys) | spare.exists(keys)).sum() >= len(keys) - 8)


@pytest.mark.slow
def test_a_drain_turns_from_a_node_full_of_pins_to_one_full_of_older_blocks(pool):
    pinned = pool.store(pool.node("a", 2, pin_fraction=1).address)
    for name in map(str, range(31)):
        assert pinned.put([name], [bytes(BLOCK_BYTES)]).ok
        assert pinned.pin([name]) == 1
    pool.callback(pinned.writing(["last"]).abort)
    time.sleep(1)  # The master prefers the node whose blocks are older.
    spare = pool.store(pool.node("b", 8, policy="lru").address)
    for chain in range(4, 16):
        put(spare, chain)
    time.sleep(2)  # The master knows a node's ages only as of its last report.
    leaving = pool.node("c")
    for chain in range(4):
        put(pool.store(leaving.address), chain)
    pool.barrier()
    assert "64 blocks were copied, 0 given up" in command("drain", leaving.address).stdout
    assert [read(spare, chain) for chain in range(4)] == [CHAIN_BLOCKS] * 4


def test_a_put_of_held_blocks_makes_up_their_replicas_and_raises_the_wanted_count(pool):
    nodes = [pool.node(host) for host in "abc"]
    put(pool.store(), 1, node=nodes[0].address)
    store = pool.store(replicas=2)
    # A put of existing keys does not overwrite the first writer's bytes.
    result = store.put(keys_of(store, 1), bytes_of(2))
    assert (result.count(kvstore.Status.EXISTS), result.replicas) == (CHAIN_BLOCKS, 1)
    until(lambda: sum(map(pool.blocks_at, nodes)) == 2 * CHAIN_BLOCKS)
    nodes[0].kill()
    until(lambda: list(map(pool.blocks_at, nodes[1:])) == [CHAIN_BLOCKS] * 2, 30)
    assert [read(pool.store(node.address), 1) for node in nodes[1:]] == [CHAIN_BLOCKS] * 2


def test_a_new_master_repairs_what_was_lost_before_its_time(pool):
    nodes = [pool.node(host) for host in "ab"]
    put(pool.store(replicas=2), 1)
    spare = pool.node("c")
    pool.master.kill()
    nodes[0].kill()
    pool.master.start()
    until(lambda: pool.blocks_at(spare) == CHAIN_BLOCKS, 30)


# ---- drain ---------------------------------------------------------------------------------------


def test_a_rolling_restart_keeps_a_cache_of_one_replica(pool):
    nodes = [pool.node(host) for host in "abc"]
    store = pool.store()
    for chain in range(20):
        put(store, chain)
    for host, old in zip("abc", nodes, strict=True):
        assert old.stop() == 0
        assert "drained" in old.log()
        pool.node(host)
        assert [read(store, chain) for chain in range(20)] == [CHAIN_BLOCKS] * 20


def test_a_copy_keeps_names_pins_and_namespaces_and_comes_from_the_ssd_too(pool, tmp_path):
    old = pool.node("a", 8, ssd=tmp_path / "ssd", ssd_capacity="256MiB", by_command=True)
    store = pool.store()
    other = pool.enter_context(store.attach(kvstore.BlockSpec("other", block_bytes=None)))
    assert other.clear() == 2
    large = bytes_of(99, 48).tobytes()
    assert other.put(["small", "large"], [b"x", large], chain=False).ok
    assert other.pin(["small"], keep=True) == 1
    for chain in range(16):
        put(store, chain)
    assert store.usage().ssd_blocks > 0
    new = pool.node("b", 32)
    drained = command("drain", old.address, "--json")
    moved = 16 * CHAIN_BLOCKS + 2
    assert json.loads(drained.stdout) == {"moved": moved, "left": 0, "only_here": 0}
    old.kill()
    assert [read(store, chain) for chain in range(16)] == [CHAIN_BLOCKS] * 16
    there = pool.enter_context(pool.store(new.address).attach(other.spec))
    assert {(each.text, each.kept) for each in there.list()} == {("small", True), ("large", False)}
    out = bytearray(len(large))
    assert there.get(["large"], [out]).ok
    assert out == large


def test_a_drained_node_gets_no_puts_until_the_drain_is_cancelled(pool):
    own, other = pool.node(""), pool.node("b")
    store = pool.store()
    put(store, 1)
    assert "16 blocks were copied" in command("drain", own.address).stdout
    assert put(pool.store(replicas=2), 2).replicas == 1
    assert (pool.blocks_at(own), pool.blocks_at(other)) == (CHAIN_BLOCKS, 2 * CHAIN_BLOCKS)
    table = command("stat", pool.master.address).stdout
    assert "draining" in table
    assert "1 MiB (drain)" in table
    assert command("drain", own.address, "--cancel").returncode == 0
    until(lambda: not pool.states()[own.address]["draining"])
    assert read(store, 3) == 0
    put(store, 3)
    assert read(pool.store(own.address), 3) == CHAIN_BLOCKS


@pytest.mark.parametrize("ending", ["drained", "cancelled", "stopped"])
def test_only_a_finished_drain_takes_its_blocks_off_the_ssd(pool, tmp_path, ending):
    own = pool.node("", ssd=tmp_path / "ssd", ssd_capacity="64MiB")
    other, store = pool.node("b"), pool.store()
    put(store, 1, node=own.address)
    put(store, 2, node=own.address)
    assert store.pin(keys_of(store, 2), keep=True) == CHAIN_BLOCKS
    if ending != "stopped":
        assert command("drain", own.address).returncode == 0
    if ending == "cancelled":
        assert command("drain", own.address, "--cancel").returncode == 0
    assert own.stop() == 0
    own.start()
    returned = pool.store(own.address)
    until(lambda: read(returned, 2) == CHAIN_BLOCKS)
    assert read(returned, 1) == (0 if ending == "drained" else CHAIN_BLOCKS)
    assert read(pool.store(other.address), 1) == CHAIN_BLOCKS


@pytest.mark.parametrize("fate", ["is full of pins", "dies"])
def test_a_drained_node_keeps_what_its_destination_does_not_hold(pool, tmp_path, fate):
    own = pool.node("", ssd=tmp_path / "ssd", ssd_capacity="64MiB")
    other, store = pool.node("b", 2, pin_fraction=1), pool.store()
    if fate == "is full of pins":
        direct = pool.store(other.address)
        for number in range(2 * MIB // BLOCK_BYTES - 1):
            assert direct.put([str(number)], [bytes(BLOCK_BYTES)]).ok
            direct.pin([str(number)])
        # Reserve the last free slot, or the node would accept each copy by evicting the last.
        pool.callback(direct.writing(["the last slot"]).abort)
    put(store, 1, node=own.address)
    assert command("drain", own.address).returncode == 0
    if fate == "dies":
        other.kill()
        until(lambda: pool.states().get(other.address, {"suspect": True})["suspect"])
    assert own.stop() == 0
    own.start()
    restarted = pool.store(own.address)
    until(lambda: read(restarted, 1) == CHAIN_BLOCKS)


def test_a_drain_that_cannot_work_says_why(pool, tmp_path):
    only = pool.node("a")
    with NodeProcess(tmp_path) as alone:
        for address, why in (
            (only.address, "no other node"),
            (alone.address, "has no master"),
            (pool.master.address, "is a master"),
        ):
            refused = command("drain", address)
            assert (refused.returncode, why in refused.stderr) == (2, True), refused.stderr
    until(lambda: not pool.states()[only.address]["draining"])


def test_a_drain_whose_copies_fail_is_no_success(pool, tmp_path):
    pool.node("b")
    with socket.socket() as nobody:
        nobody.bind(("127.0.0.1", 0))
        nowhere = f"127.0.0.1:{nobody.getsockname()[1]}"
        with NodeProcess(tmp_path, master=pool.master.address, advertise=nowhere) as hidden:
            until(lambda: "joined" in hidden.log())
            put(pool.store(hidden.address), 1)
            failed = command("drain", hidden.address)
    assert (failed.returncode, "copies from it have failed" in failed.stderr) == (2, True)


def test_a_stop_drains_the_youngest_first_at_the_copy_rate(pool):
    old = pool.node("a", 32, stop_s=2, copy_rate="4MiB")
    store = pool.store()
    for chain in range(24):
        put(store, chain)
    pool.node("b", 32)
    began = time.monotonic()
    assert old.stop() == 0
    took_s = time.monotonic() - began
    assert "drain cut short" in old.log()
    kept = [read(store, chain) for chain in range(24)]
    assert kept == sorted(kept)
    assert 0 < sum(kept) * BLOCK_BYTES <= 4 * MIB * took_s + MIB


@pytest.mark.slow
def test_a_stop_goes_on_draining_when_the_only_master_has_restarted(pool):
    old = pool.node("a", 32, stop_s=60, copy_rate="4MiB")
    for chain in range(24):
        put(pool.store(old.address), chain)
    new = pool.node("b", 32)
    with ThreadPoolExecutor(1) as thread:
        stopped = thread.submit(old.stop)
        until(lambda: pool.blocks_at(new) > 0)
        pool.master.kill()
        pool.master.start()
        assert stopped.result() == 0
    assert "not drained" not in old.log()
    assert [read(pool.store(new.address), chain) for chain in range(24)] == [CHAIN_BLOCKS] * 24


# ---- hot prefixes --------------------------------------------------------------------------------


def test_a_hot_prefix_gets_a_replica_near_its_reader_within_the_share(pool):
    own, far = pool.node("", hot_fraction=0.125), pool.node("b")
    store = pool.store()
    for chain in range(4):
        put(store, chain, node=far.address)
    until(lambda: read(store, 0) and pool.blocks_at(own) == CHAIN_BLOCKS, 30)
    at_far = pool.store(far.address)
    until(lambda: store.match_prefix(keys_of(store, 0)).by_node.get(own.address) == CHAIN_BLOCKS)
    before = at_far.usage().hits
    assert store.get(keys_of(store, 0), bytes_of(9)).ok
    assert at_far.usage().hits == before
    until(lambda: all(read(store, c) for c in range(4)) and pool.copied("hot") == 2 * MIB, 30)
    for _ in range(20):
        assert all(read(store, chain) for chain in range(4))
    assert pool.blocks_at(own) == 2 * CHAIN_BLOCKS
    # These puts evict the hot replicas, which frees the memory budget for new ones.
    for chain in range(10, 30):
        put(store, chain, node=own.address)
    until(lambda: read(store, 3) and pool.copied("hot") == 3 * MIB, 30)


def test_readers_without_a_node_get_more_replicas_to_share(pool, set_timing):
    set_timing(hot_window=20)  # A busy machine may not manage 16 reads in the usual 2 s.
    nodes = [pool.node(host) for host in "abc"]
    store = pool.store()
    put(store, 1)
    until(lambda: read(store, 1) and all(pool.blocks_at(node) for node in nodes), 90)


# ---- replicate -----------------------------------------------------------------------------------


def test_replicate_copies_to_a_node_or_to_the_wanted_count(pool):
    nodes = [pool.node(host) for host in "abc"]
    store = pool.store()
    put(store, 1, node=nodes[0].address)
    assert store.replicate(keys_of(store, 1, 20), node=nodes[1].address) == CHAIN_BLOCKS
    assert read(pool.store(nodes[1].address), 1) == CHAIN_BLOCKS
    assert pool.store(nodes[0].address).usage().hits == 0  # A replica copy does not count as a hit.
    assert pool.store(replicas=3).replicate(keys_of(store, 1)) == CHAIN_BLOCKS
    assert pool.blocks_at(nodes[2]) == CHAIN_BLOCKS
    until(lambda: pool.copied("request") == 2 * MIB)
    with pytest.raises(kvstore.InvalidArgument, match="no node of this cluster"):
        store.replicate(keys_of(store, 1), node="nowhere:1")
    with kvstore.open(SPEC, dram="8MiB") as embedded:
        for single in (embedded, pool.store(nodes[0].address)):
            with pytest.raises(kvstore.InvalidArgument, match="only a cluster"):
                single.replicate(keys_of(store, 1))


@pytest.mark.slow
def test_replicate_waits_for_the_copies_of_an_earlier_call(pool):
    source, _ = pool.node("a", copy_rate="4MiB"), pool.node("b", copy_rate="4MiB")
    put(pool.store(source.address), 0, 128)
    store = pool.store(replicas=2)
    keys = keys_of(store, 0, 128)
    assert store.wait(keys, 60)
    store.replicate(keys, timeout=0)
    assert store.replicate(keys, timeout=60) == len(keys)


@pytest.mark.slow
def test_replicate_does_not_keep_refilling_a_small_destination(pool, set_timing):
    set_timing(replicate_stall=0.5)
    source, small = pool.node("a", 32), pool.node("b", 8, copy_rate="16MiB")
    store = pool.store()
    put(store, 0, 256, node=source.address)
    assert store.replicate(keys_of(store, 0, 256), node=small.address, timeout=8) < 256
    # Two rounds copy up to 32 MiB. A block is also copied again if it leaves before it is seen.
    assert pool.copied("request") < 40 * MIB


@pytest.mark.slow
def test_replicate_copies_a_prefix_again_that_its_own_copies_have_evicted(pool):
    source, full = pool.node("a", 32), pool.node("b", 16, policy="lru")
    direct, store = pool.store(full.address), pool.store()
    assert direct.put(keys_of(direct, 0, 32), bytes_of(0, 64)[:32]).ok
    for chain in range(1, 14):
        put(direct, chain)
    put(other := pool.store(source.address), 0, 64)
    pool.barrier(direct, other)
    assert store.replicate(keys_of(store, 0, 64), node=full.address, timeout=60) == 64
    assert read(direct, 0, 64) == 64


@pytest.mark.slow
def test_replicate_outlasts_a_crash_of_its_destination(pool):
    source, destination = (pool.node(host, 32, copy_rate="4MiB") for host in "ab")
    put(other := pool.store(source.address), 0, 192)
    direct, store = pool.store(destination.address), pool.store()
    keys = keys_of(store, 0, 192)
    pool.barrier(other)
    with ThreadPoolExecutor(1) as thread:
        copied = thread.submit(store.replicate, keys, node=destination.address, timeout=60)
        until(lambda: direct.exists(keys).sum() >= 48)
        destination.kill()
        destination.start()
        assert copied.result() == len(keys)


def test_routers_replicate_by_grpc(pool):
    first, second = pool.node("a"), pool.node("b")
    store = pool.store()
    put(store, 1, node=first.address)
    keys = b"".join(map(bytes, keys_of(store, 1)))
    with grpc.insecure_channel(
        pool.master.addresses[1], [("grpc.enable_http_proxy", 0)]
    ) as channel:
        master = pb_grpc.MasterStub(channel)
        request = pb.ReplicateRequest(keys=keys, node=second.address)
        until(lambda: len(master.Locate(pb.LocateRequest(keys=keys)).keys[-1].nodes) == 1)
        assert master.Replicate(request).ordered == CHAIN_BLOCKS
        until(lambda: master.Replicate(request).ordered == 0)
        assert pool.blocks_at(second) == CHAIN_BLOCKS
        for wrong in ({}, {"node": "nowhere:1"}, {"node": second.address, "replicas": 2}):
            with pytest.raises(grpc.RpcError) as refused:
                master.Replicate(pb.ReplicateRequest(keys=keys, **wrong))
            assert refused.value.code() is grpc.StatusCode.INVALID_ARGUMENT
        until(lambda: len(master.ListNamespaces(pb.ListNamespacesRequest()).namespaces) == 1)


@pytest.mark.parametrize("drains", [False, True])
def test_a_copy_is_asked_for_again_if_a_delay_makes_a_put_look_older_than_its_removal(pool, drains):
    address = f"127.0.0.1:{free_port()}"
    gate = pool.enter_context(Gate(address))
    source, destination = pool.node("a", listen=[address], advertise=gate.address), pool.node("b")
    stores = [pool.store(address), pool.store(destination.address)]
    began = time.monotonic()
    for store in stores:
        put(store, 1)
        assert store.remove(keys_of(store, 1)) == CHAIN_BLOCKS
    time.sleep(0.2)  # A request that the proxy does not delay takes less than this.
    put(stores[0], 1)
    between_s = time.monotonic() - began

    def copy():
        if drains:
            return run_process("drain", address).returncode == 0
        store = pool.store()
        return store.replicate(keys_of(store, 1), node=destination.address) == CHAIN_BLOCKS

    gate.is_open.clear()
    with ThreadPoolExecutor(1) as thread:
        copied = thread.submit(copy)
        until(lambda: gate.arrivals[PULL] > 0)
        time.sleep(between_s)
        gate.is_open.set()
        assert copied.result(), source.log()
    assert read(stores[1], 1) == CHAIN_BLOCKS


@pytest.mark.slow
def test_a_drain_fails_while_a_slow_link_makes_a_pinned_put_look_older_than_its_removal(pool):
    address = f"127.0.0.1:{free_port()}"
    gate = pool.enter_context(Gate(address))
    _, destination = pool.node("a", listen=[address], advertise=gate.address), pool.node("b")
    stores = [pool.store(address), pool.store(destination.address)]
    began = time.monotonic()
    for store in stores:
        put(store, 1)
        assert store.remove(keys_of(store, 1)) == CHAIN_BLOCKS
    time.sleep(0.2)  # A request that the proxy does not delay takes less than this.
    put(stores[0], 1)
    gate.delay_s = time.monotonic() - began
    assert stores[0].pin(keys_of(stores[0], 1), keep=True) == CHAIN_BLOCKS
    pool.barrier()
    done = run_process("drain", address)
    assert (done.returncode, "a slow link" in done.stderr) == (2, True)
    gate.delay_s = 0
    assert run_process("drain", address).returncode == 0
    assert read(stores[1], 1) == CHAIN_BLOCKS


def test_a_block_that_was_removed_and_put_again_is_drained_like_any_other(pool):
    source, destination = pool.node("a"), pool.node("b")
    store = pool.store()
    put(store, 1, node=source.address)
    assert store.remove(keys_of(store, 1)) == CHAIN_BLOCKS
    put(store, 1, node=source.address)
    source.stop()
    assert read(pool.store(destination.address), 1) == CHAIN_BLOCKS


@pytest.mark.parametrize("end", ["remove", "clear"])
def test_a_copy_under_way_does_not_bring_back_what_has_gone(pool, end):
    source, destination = pool.node("a"), pool.node("b", copy_rate="1MiB")
    store = pool.store()
    put(store, 1, 32, node=source.address)
    store.replicate(keys_of(store, 1, 32), node=destination.address, timeout=0)
    until(lambda: pool.blocks_at(destination) > 0)
    # Connect to the destination directly, so that the source node misses the removal.
    there = pool.store(destination.address)
    there.remove(keys_of(there, 1, 32)) if end == "remove" else there.clear()
    pool.barrier()
    assert pool.blocks_at(destination) == 0
