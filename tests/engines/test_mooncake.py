"""Tests Mooncake's store API over real nodes. test_peers_mooncake.py compares it with
Mooncake itself.
"""

import ctypes
import socket
import subprocess
import sys
import time
from contextlib import closing
from pathlib import Path
from unittest.mock import Mock

import numpy as np
import pytest
from builders import same_package, write_private
from nodes import MIB, NodeProcess, in_time, until
from peers import AS_MOONCAKE, EXAMPLES, RECORDED, mooncake_calls, output_of
from peers import mooncake_client as client
from pool import Pool

import kvstore
from kvstore.integrations.mooncake import (
    ExistOptions,
    MooncakeDistributedStore,
    MooncakeHostMemAllocator,
    ReplicateConfig,
)
from kvstore.integrations.mooncake.cuda import LoadedDriver


def flood(store, mib):
    """Puts `mib` MiB of new objects, to evict everything that is not pinned."""
    for number in range(mib):
        assert store.put(f"flood {time.monotonic_ns()} {number}", bytes(MIB)) == 0


@pytest.mark.slow
@pytest.mark.parametrize("more", RECORDED)
def test_random_calls_give_what_mooncake_gave(cluster, more):
    if more == "tensors":
        pytest.importorskip("torch")
    recorded = RECORDED[more].read_text().splitlines()
    assert mooncake_calls(cluster.master.address, 0, len(recorded), more) == recorded


def test_an_existence_check_promotes_from_the_ssd_only_if_it_is_asked_to(tmp_path):
    # A match outside a `with` block reads nothing, so this check does not promote.
    def on_ssd(key):
        return store._objects.store.match_prefix([key]).on_disk

    with (
        NodeProcess(tmp_path, dram=16 * MIB, ssd=tmp_path / "ssd", ssd_capacity="128MiB") as node,
        client(node.address, enable_embedded_master=False) as store,
    ):
        assert store.put_batch(["wanted", "other"], [bytes(MIB)] * 2) == 0
        assert store._objects.store.settle()
        flood(store, 40)
        assert on_ssd("wanted")
        assert store.probe_key("other") == store.is_exist("other", ExistOptions()) == 1
        options = ExistOptions(prefetch_to_memory=True)
        until(
            lambda: (
                store.batch_is_exist(["absent", "wanted"], options) == [0, 1]
                and not on_ssd("wanted")
            )
        )
        assert on_ssd("other")


def test_a_tensor_keeps_its_values_whatever_its_strides_and_shares_the_buffer_it_is_read_into(node):
    torch = pytest.importorskip("torch")
    whole, buffer = torch.randn(6, 8, requires_grad=True).bfloat16(), np.zeros(4096, np.uint8)
    with client(node.address) as store:
        for tensor in (whole.T, whole[::2, 1:], whole[:1, 3], whole[0].expand(3, 8), whole):
            assert store.upsert_tensor("key", tensor) == 0
            assert torch.equal(store.get_tensor("key"), tensor)
        shared = store.get_tensor_into("key", buffer.ctypes.data, buffer.nbytes)
        assert (shared.data_ptr(), torch.equal(shared, whole)) == (buffer.ctypes.data + 304, True)
        assert store.put_tensor_from("cut", buffer.ctypes.data, 304 + whole.nbytes - 2) == -600
        assert store.put_tensor("sparse", torch.eye(3).to_sparse()) == -600


def test_the_example_runs_by_the_command(node):
    example = EXAMPLES / "mooncake" / "put_and_get.py"
    said = output_of(*AS_MOONCAKE, sys.executable, example, node.address)
    assert said.endswith("the same bytes: True\nremoved: 9\n")


@pytest.mark.slow
def test_only_the_command_replaces_an_installed_mooncake_and_only_its_store(tmp_path):
    (installed := tmp_path / "mooncake").mkdir()
    for name in ("__init__", "store", "engine"):
        (installed / f"{name}.py").write_text("THEIRS = True\n")
    environment = same_package()
    environment["PYTHONPATH"] += f":{tmp_path}"
    code = (
        "import kvstore.integrations.mooncake, mooncake.store, mooncake.engine;"
        "print(hasattr(mooncake.store, 'THEIRS'), mooncake.engine.THEIRS)"
    )
    program = [sys.executable, "-c", code]
    assert output_of(*program, environment=environment) == "True True\n"
    assert output_of(*AS_MOONCAKE, *program, environment=environment) == "False True\n"
    assert Path(output_of(*AS_MOONCAKE, "--path").strip(), "mooncake", "store.py").exists()


@pytest.mark.parametrize(
    ("words", "said"), [([], "give a program"), (["no-such-program"], "No such file")]
)
def test_the_command_says_what_it_cannot_run(words, said):
    done = subprocess.run([*AS_MOONCAKE, *words], env=same_package(), capture_output=True)
    assert (done.returncode, said in done.stderr.decode()) == (2, True)


def test_replicas_outlive_their_writer_and_a_node(cluster):
    first, second = cluster.nodes
    with client(cluster.master.address) as writer:
        assert writer.put("twice", b"2", ReplicateConfig(replica_num=2)) == 0
        for node in cluster.nodes:
            assert (
                writer.put(node.address, b"1", ReplicateConfig(preferred_segment=node.address)) == 0
            )
        assert writer.put("any", b"1", ReplicateConfig(preferred_segment="a segment")) == 0
    with client(cluster.master.address) as reader:
        found = reader.batch_get_replica_desc(["twice", first.address, second.address])
        assert [
            sorted(each.place.transport_endpoint for each in row) for row in found.values()
        ] == [
            sorted([first.address, second.address]),
            [first.address],
            [second.address],
        ]
        first.kill()
        assert reader.get_batch([first.address, "twice", second.address]) == [b"", b"2", b"1"]


def test_a_value_whose_removal_has_failed_does_not_replace_a_later_one(cluster, monkeypatch):
    monkeypatch.setenv("KVSTORE_MOONCAKE_TIMEOUT_S", "1")
    holder = cluster.nodes[0]
    with client(cluster.master.address) as store:
        until(lambda: store.put("key", b"old", ReplicateConfig(replica_num=2)) == 0)
        with holder.paused():
            assert (store.remove("key"), store.put("key", b"new")) == (-900, -900)
        until(lambda: store.put("key", b"new") == 0, 30)
    for node in cluster.nodes:
        with client(node.address) as direct:
            assert direct.get("key") in (b"", b"new")


def test_a_hard_pin_outlives_its_client_and_a_soft_pin_its_time_only(tmp_path):
    with NodeProcess(tmp_path, dram=16 * MIB) as node, client(node.address) as store:
        with client(node.address) as other:
            assert other.put("hard", bytes(MIB), ReplicateConfig(with_hard_pin=True)) == 0
        for key, ttl_ms in (("soft", None), ("brief", 1)):
            config = ReplicateConfig(soft_pin_ttl_ms=ttl_ms)
            config.with_soft_pin = True
            assert store.put(key, bytes(MIB), config) == 0
        assert store.put("plain", bytes(MIB)) == 0
        flood(store, 48)
        assert store.batch_is_exist(["hard", "soft", "brief", "plain"]) == [1, 1, 0, 0]

        # Soft pins cannot fill the pool, because the oldest are released.
        config.soft_pin_ttl_ms = None
        assert [store.put(f"soft {i}", bytes(MIB), config) for i in range(32)] == [0] * 32
        flood(store, 48)
        assert store.batch_is_exist(["hard", "soft", "soft 0", "soft 31"]) == [1, 0, 0, 1]


def test_a_put_whose_pin_has_failed_pins_when_it_is_repeated(tmp_path, monkeypatch):
    def lost(*_, **__):
        raise kvstore.NodeUnavailable("no answer in time")

    config = ReplicateConfig(with_hard_pin=True)
    with NodeProcess(tmp_path, dram=16 * MIB) as node, client(node.address) as store:
        with monkeypatch.context() as patched:
            patched.setattr(kvstore.Store, "pin", lost)
            assert store.put("hard", bytes(MIB), config) == -900
        assert store.put("hard", bytes(MIB), config) == 0
        flood(store, 48)
        assert store.is_exist("hard") == 1


def test_a_pool_of_hard_pins_is_full(tmp_path, monkeypatch):
    monkeypatch.setenv("KVSTORE_MOONCAKE_TIMEOUT_S", "0.5")
    with NodeProcess(tmp_path, dram=8 * MIB) as node, client(node.address) as store:
        config = ReplicateConfig(with_hard_pin=True)
        codes = [store.put(str(i), bytes(2 * MIB), config) for i in range(5)]
        assert (codes[0], codes[-1]) == (0, -200)
        assert store.batch_is_exist(list("01234")) == [int(code == 0) for code in codes]
        assert store.put("too large", bytes(16 * MIB)) == -600


def test_a_removal_before_a_hard_pin_costs_no_other_object_of_the_batch(node, monkeypatch):
    pin, config = kvstore.Store.pin, ReplicateConfig(with_hard_pin=True)
    with client(node.address) as store, client(node.address) as other:

        def pin_after_a_removal(*arguments, **named):
            monkeypatch.setattr(kvstore.Store, "pin", pin)
            assert other.remove("b") == 0
            return pin(*arguments, **named)

        monkeypatch.setattr(kvstore.Store, "pin", pin_after_a_removal)
        assert store.put_batch(list("abc"), [b"1", b"2", b"3"], config) == -200
        assert store.get_batch(list("abc")) == [b"1", b"", b"3"]
        assert store._objects.store.usage().pinned_blocks == 2


def test_an_upsert_beyond_the_pin_quota_costs_only_the_objects_that_do_not_fit(tmp_path):
    keys, values = list("abcd"), [b"1" * MIB] * 3 + [b"2" * 2 * MIB]
    options = {"dram": 16 * MIB, "pin_fraction": 0.25}
    with NodeProcess(tmp_path, **options) as node, client(node.address) as store:
        assert store.put_batch(keys, [bytes(MIB)] * 4, ReplicateConfig(with_hard_pin=True)) == 0
        assert store.upsert_batch(keys, values) == -200
        assert store.batch_is_exist(keys) == [1, 1, 1, 0]
        assert store.get_batch(keys[:3]) == values[:3]
        assert store._objects.store.usage().pinned_blocks == 3


@pytest.mark.slow
@pytest.mark.parametrize("away", ["paused", "killed", "killed unnoticed"])
def test_a_removal_by_regex_fails_while_a_node_may_return_with_a_match(tmp_path, monkeypatch, away):
    monkeypatch.setenv("KVSTORE_MOONCAKE_TIMEOUT_S", "2")
    is_noticed = away != "killed unnoticed"
    flags = () if is_noticed else ("--suspect-s", "100")
    with Pool(tmp_path, "--state", str(tmp_path / "state"), *flags) as pool:
        holder = pool.node("", ssd=tmp_path / "ssd", ssd_capacity=128 * MIB)
        with client(holder.address) as direct:
            assert direct.put_batch(["old", "other"], [b"1", b"2"]) == 0
        pool.restart(holder)  # The stop writes the objects to the SSD.
        pool.node("")
        with client(pool.master.address) as store:
            until(lambda: store.get("old") == b"1")
            holder.pause() if away == "paused" else holder.kill()
            until(lambda: pool.states()[holder.address]["suspect"] == is_noticed)
            assert store.remove_by_regex("^old") == -900
            holder.resume() if away == "paused" else holder.start()
            until(lambda: store.remove_by_regex("^old") >= 0)
            until(lambda: store.get("other") == b"2")
            assert store.get("old") == b""


@pytest.mark.slow
@pytest.mark.parametrize("through", ["master", "node"])
def test_a_removal_by_regex_fails_until_a_restarted_node_serves_its_ssd(tmp_path, through):
    flags = "--state", str(tmp_path / "state"), "--suspect-s", "100"
    with Pool(tmp_path, *flags) as pool, socket.socket() as no_master:
        no_master.bind(("127.0.0.1", 0))
        holder = pool.node("", ssd=tmp_path / "ssd", ssd_capacity=128 * MIB)
        with client(holder.address) as direct:
            assert direct.put_batch(["old", "other"], [b"1", b"2"]) == 0
        pool.restart(holder)  # The stop writes the objects to the SSD.
        until(lambda: pool.states()[holder.address]["disk"] == "on")

        def crash_and_join(master):
            holder.kill()
            holder._options["master"] = master
            holder.start()

        crash_and_join(f"127.0.0.1:{no_master.getsockname()[1]}")
        with client(holder.address if through == "node" else pool.master.address) as store:
            assert store.remove_by_regex("^old") == -900
            crash_and_join(pool.master.address)
            until(lambda: store.remove_by_regex("^old") >= 0)
            until(lambda: store.get("other") == b"2")
            assert store.get("old") == b""


@pytest.mark.slow
def test_a_kept_pool_that_waits_undoes_no_upsert_and_no_removal_by_regex(tmp_path):
    with Pool(tmp_path, "--state", str(tmp_path / "state")) as pool:
        node = pool.node("", keep_pool=pool.holder())
        with client(node.address) as store:
            assert store.put_batch(["upserted", "matched", "other"], [b"old" * 20000] * 3) == 0
        assert node.stop() == 0
        with pool.master.paused():
            node.start()
            with client(node.address) as store:
                assert store.upsert("upserted", b"new" * 20000) == 0
                for number in range(512):  # These objects are twice as large as the pool.
                    assert store.put(f"filler {number}", bytes(60000)) == 0
                assert store.remove_by_regex("^matched") == -900
        with client(node.address) as store:
            # A call during which the pool returns would remove the match, and still report -900.
            until(lambda: store.remove_by_regex("^nothing") == 0)
            assert store.remove_by_regex("^matched") == 1
            assert store.batch_is_exist(["upserted", "matched", "other"]) == [0, 0, 1]


def test_a_removal_by_regex_fails_while_a_single_node_lacks_a_disk(tmp_path):
    disks = [tmp_path / "first", tmp_path / "second"]
    with NodeProcess(tmp_path, ssd=disks, ssd_capacity=128 * MIB) as node:
        with client(node.address) as store:
            until(lambda: store.remove_by_regex("^old") == 0)
        assert node.stop() == 0
        disks[1].rename(tmp_path / "unplugged")
        disks[1].touch()  # A file in its place keeps the node from creating the folder again.
        node.start()
        with client(node.address) as store:
            until(lambda: store._objects.store.usage().ssd_on)
            assert store.remove_by_regex("^old") == -900


@pytest.mark.slow
def test_a_removal_by_regex_fails_while_a_node_without_ssd_is_absent(tmp_path, set_timing):
    set_timing(absence=1)
    with Pool(tmp_path, "--state", str(tmp_path / "state")) as pool:
        holder = pool.node("")
        with client(holder.address) as direct:
            assert direct.put_batch(["old", "other"], [b"1", b"2"]) == 0
        pool.node("")
        with holder.paused():
            until(lambda: pool.states()[holder.address]["absent"])
            with client(pool.master.address) as store:
                assert store.remove_by_regex("^old") == -900
        with client(pool.master.address) as store:
            until(lambda: store.remove_by_regex("^old") >= 0)
            until(lambda: store.get("other") == b"2")
            assert store.get("old") == b""


@pytest.mark.parametrize(
    "size_of",
    [
        lambda store: store.get_size("cold"),
        lambda store: store.get_batch(["cold", "absent"])[0].count(b"c"),
        lambda store: sum(each.place.size for each in store.get_replica_desc("cold")),
    ],
    ids=["size", "get", "replicas"],
)
def test_an_object_on_ssd_waits_for_the_room_that_other_reads_hold(tmp_path, monkeypatch, size_of):
    monkeypatch.setenv("KVSTORE_MOONCAKE_TIMEOUT_S", "60")
    options = {"dram": 16 * MIB, "ssd": tmp_path / "ssd", "ssd_capacity": "128MiB"}
    with NodeProcess(tmp_path, **options) as node, client(node.address) as store:
        native, lease = store._objects.store, store._objects._lease
        for key in ("cold", "warm", "hot"):
            assert store.put(key, key[0].encode() * 6 * MIB) == 0
            assert native.settle()
        with native.match_prefix(["warm", "hot"]) as other_read:
            assert other_read.blocks == 2

            def lease_and_end_the_other_read(names):
                hit = lease(names)
                other_read.close()
                return hit

            monkeypatch.setattr(store._objects, "_lease", lease_and_end_the_other_read)
            assert size_of(store) == 6 * MIB


def test_a_batch_of_replica_queries_waits_for_room_only_once(tmp_path, monkeypatch):
    options = {"dram": 16 * MIB, "ssd": tmp_path / "ssd", "ssd_capacity": "128MiB"}
    with NodeProcess(tmp_path, **options) as node, client(node.address) as store:
        objects, cold = store._objects, ["a", "b", "c"]
        for key in (*cold, "warm", "hot"):
            assert store.put(key, bytes(6 * MIB)) == 0
            assert objects.store.settle()
        assert objects.store.pin(["warm", "hot"]) == 2
        deadline = Mock(side_effect=lambda: time.monotonic() + 0.05)
        monkeypatch.setattr(objects, "_deadline", deadline)
        assert list(store.batch_get_replica_desc([*cold, "hot"])) == ["hot"]
        assert deadline.call_count == 1


def test_a_batch_is_one_call_of_the_store(node, monkeypatch):
    calls = []
    for name in ("put", "get"):
        plain = getattr(kvstore.Store, name)

        def counted(store, keys, *more, plain=plain, **named):
            calls.append(len(keys))
            return plain(store, keys, *more, **named)

        monkeypatch.setattr(kvstore.Store, name, counted)
    memory = np.random.default_rng(0).integers(0, 256, (2, 100, 2, 512), np.uint8)
    keys, sizes = [str(i) for i in range(100)], [[512, 512]] * 100
    source, target = ([[half.ctypes.data for half in row] for row in side] for side in memory)
    with client(node.address) as store:
        assert store.batch_put_from_multi_buffers(keys, source, sizes) == [0] * 100
        assert store.batch_get_into_multi_buffers(keys, target, sizes) == [1024] * 100
    assert calls == [100, 100]
    assert (memory[0] == memory[1]).all()


def test_what_the_page_lists_as_different(node):
    target = np.zeros(64, np.uint8)
    start = target.ctypes.data
    with client(node.address) as store:
        assert store.put_batch(["twice", "twice"], [b"first", b"second"]) == 0
        assert (store.get_into("twice", start, 64), bytes(target[:6])) == (5, b"first\0")
        # Unlike in Mooncake, a removal right after a read needs no `force`.
        assert store.remove("twice") == 0
        assert store.put("array", np.arange(3, dtype=np.int32)) == 0
        assert store.get_size("array") == 12
        # A single node accepts this config although it can hold only one replica.
        anywhere = ReplicateConfig(replica_num=3, preferred_segment="a segment")
        assert (store.put("once", b"1", anywhere), store.get("once")) == (0, b"1")
        assert not hasattr(store, "put_tensor_with_tp")


@pytest.mark.deadline
def test_a_node_may_come_late_hang_and_die(tmp_path, monkeypatch, caplog):
    monkeypatch.setenv("KVSTORE_MOONCAKE_TIMEOUT_S", "0.5")
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{probe.getsockname()[1]}"
    target = np.zeros(8, np.uint8)

    def assert_away():
        assert in_time(store.health_check, 0.5) == 2
        assert in_time(lambda: store.batch_is_exist(["key"]), 0.5) == [0]
        assert in_time(lambda: store.put("other", b"value"), 0.5) in (-900, -901)
        assert in_time(lambda: store.get_into("key", target.ctypes.data, 8), 0.5) in (-900, -901)
        assert in_time(lambda: store.get("key"), 0.5) == b""
        assert in_time(lambda: store.remove("key"), 0.5) == -900

    with client(address) as store:
        assert_away()
        assert "no answer" in caplog.text
        with NodeProcess(tmp_path, listen=[address]) as node:
            until(lambda: store.put("key", b"value") == 0)
            with node.paused():
                assert_away()
            until(lambda: store.get("key") == b"value")
            assert store.health_check() == 0
            node.kill()
            assert_away()
    assert (store.health_check(), store.put("key", b"value")) == (1, -600)


def test_tokens_and_tenants_keep_clients_apart(tmp_path, monkeypatch, caplog):
    token = write_private(tmp_path / "token", "a secret of some length")
    with NodeProcess(tmp_path, token_file=token) as node:
        config = {"local_hostname": "here", "master_server_addr": node.address}
        assert MooncakeDistributedStore().setup(config) == -900
        assert "KVSTORE_TOKEN_FILE" in caplog.text
        monkeypatch.setenv("KVSTORE_TOKEN_FILE", str(token))
        with closing(MooncakeDistributedStore()) as plain, client(node.address, tenant_id="a") as a:
            assert (plain.setup(config), plain.setup(config)) == (0, -600)
            assert (a.put("key", b"a's"), plain.get("key"), plain.remove_all()) == (0, b"", 0)
            assert a.get("key") == b"a's"


@pytest.mark.parametrize("address", ["", "etcd://10.0.0.1:2379", "no port"])
def test_setup_refuses_what_is_no_address(address, caplog):
    assert MooncakeDistributedStore().setup("here", "", 0, 0, "tcp", "", address) == -600
    assert "setup failed" in caplog.text


def test_the_allocator_gives_memory_until_it_is_freed():
    allocator = MooncakeHostMemAllocator()
    address = allocator.alloc(MIB)
    ctypes.memset(address, 7, MIB)
    assert (address % 4096, allocator.alloc(1 << 62)) == (0, 0)
    assert (allocator.free(address), allocator.free(address)) == (0, -600)


@pytest.mark.slow
def test_registered_memory_of_a_gpu_is_put_and_got(node, tmp_path):
    """The test runs in a subprocess, because the fake CUDA driver cannot be unloaded."""
    code = f"""
import pathlib, numpy as np
from gpu import DeviceArray, stand_in
from kvstore.integrations.mooncake import MooncakeDistributedStore
driver = stand_in(pathlib.Path({str(tmp_path)!r}))
pages = DeviceArray.zeros(driver, (4, 4096), "u1")
pages.there[:2] = np.random.default_rng(0).integers(1, 256, (2, 4096))
rows = [pages.address + 4096 * i for i in range(4)]
store = MooncakeDistributedStore()
assert store.setup("here", master_server_addr={node.address!r}) == 0
assert store.register_buffer(pages.address, 4 * 4096) == 0
assert store.batch_put_from_multi_buffers(["key"], [rows[:2]], [[4096, 4096]]) == [0]
assert store.batch_get_into_multi_buffers(["key"], [rows[2:]], [[4096, 4096]]) == [8192]
assert store.get_into_ranges(rows[:1], [["key"]], [[[0]]], [[[0]]], [[[1]]]) == [[[-1012]]]
driver.fake_settle()
print(store.get("key") == pages.there[:2].tobytes() == pages.there[2:].tobytes())
"""
    assert output_of(sys.executable, "-c", code) == "True\n"


@pytest.mark.slow
def test_unregistered_memory_of_a_gpu_is_refused(node, tmp_path):
    """The driver is loaded only after the client's first calls, which must not load it."""
    code = f"""
import io, logging, pathlib, numpy as np
from gpu import DeviceArray, stand_in
from nodes import until
from kvstore.integrations.mooncake import MooncakeDistributedStore
logging.basicConfig(stream=(log := io.StringIO()))
host = np.ones(4096, "u1").ctypes
store = MooncakeDistributedStore()
assert store.setup("here", master_server_addr={node.address!r}) == 0
assert store.put_from("old", host.data, 4096) == 0
assert "libcuda" not in pathlib.Path("/proc/self/maps").read_text()
gpu = DeviceArray.zeros(stand_in(pathlib.Path({str(tmp_path)!r})), (4096,), "u1").address
until(store._buffers._driver.is_loaded)
assert store.batch_put_from(["gpu", "host"], [gpu, host.data], [4096] * 2) == [-600, 0]
assert "call register_buffer first" in log.getvalue(), log.getvalue()
assert store.batch_put_from_multi_buffers(["gpu"], [[host.data, gpu]], [[8, 8]]) == [-600]
assert store.put_from_with_metadata("gpu", gpu, host.data, 8, 8) == -600
assert store.upsert_from("old", gpu, 4096) == store.get_into("old", gpu, 4096) == -600
assert store.put_tensor_from("gpu", gpu, 4096) == -600
assert store.batch_get_session_start(["old"]) == [0]
assert store.batch_get_into_multi_buffer_ranges(["old"], [[gpu]], [[8]], [[0]]) == [-1012]
assert (store.register_buffer(gpu, 4096), store.get_into("old", gpu, 4096)) == (0, 4096)
assert (store.unregister_buffer(gpu), store.get_into("old", gpu, 4096)) == (0, -600)
print(store.get("old") == bytes([1]) * 4096, store.is_exist("gpu"))
"""
    assert output_of(sys.executable, "-c", code) == "True 0\n"


@pytest.mark.parametrize(
    ("attributes", "on_gpu"),
    [
        pytest.param({}, False, id="ordinary"),
        pytest.param({9: 0, 2: 1, 8: 0}, False, id="page-locked"),
        pytest.param({9: 0, 2: 2, 8: 1}, False, id="managed"),
        pytest.param({9: 0, 2: 2, 8: 0}, True, id="device"),
    ],
)
def test_memory_that_the_cpu_can_read_needs_no_registration(attributes, on_gpu):
    """The attributes are CUDA's device ordinal (9), memory type (2) and managed flag (8)."""

    def get_attribute(value, attribute, _):
        value.value = attributes.get(attribute, 0)
        return int(attribute not in attributes)

    driver = LoadedDriver()
    driver._get_attribute = get_attribute
    assert driver.on_gpu(4096) == on_gpu
