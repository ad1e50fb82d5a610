"""Tests warm restarts, in which a cleanly stopped node passes its DRAM pool to the next process."""

import os
import random
import signal
import socket
import struct
import subprocess
import sys
import threading
import time
from contextlib import ExitStack, closing, suppress
from dataclasses import replace
from pathlib import Path

import holding_client
import numpy as np
import pytest
from builders import same_package
from fake_systemd import FakeFdStore
from nodes import MIB, Holder, NodeProcess, open_files, until
from pool import CHAIN_BLOCKS, SPEC, Pool, keys_of, put, read
from releases import LATEST, package_of

import kvstore
from kvstore.node.holders import close_all, holder_at

ANY = replace(SPEC, block_bytes=None)


@pytest.fixture
def holder(tmp_path):
    with Holder(tmp_path) as made:
        yield made


@pytest.fixture
def node(tmp_path, holder):
    with NodeProcess(tmp_path, dram=16 * MIB, keep_pool=holder.path) as made:
        yield made


@pytest.fixture
def pool(tmp_path):
    with Pool(tmp_path) as made:
        yield made


def connect(node, spec=ANY):
    return kvstore.connect(node.address, spec, timeout_s=10, match_timeout_s=10)


def value(number):
    """Returns seeded random bytes, sized to cover small cells, borrowed large cells and
    several frames.
    """
    generator = random.Random(number)
    return generator.randbytes(int(2 ** generator.uniform(3, 21.5 if number % 10 == 0 else 17)))


def held(store, numbers):
    """Returns the `numbers` whose blocks are stored, and compares their bytes directly."""
    found = []
    for number in numbers:
        with store.match_prefix([f"{number}"]) as hit:
            if hit.blocks:
                assert b"".join(hit.views()[0]) == value(number)
                found.append(number)
    return found


def test_blocks_pins_ages_and_clears_stay(node):
    with connect(node) as store:
        assert store.put(["cleared"], [b"x"]).ok
        store.clear()
        for number in range(400):
            assert store.put([f"{number}"], [value(number)]).ok
            store.pin(["0"], keep=True)
        store.settle()
        before = sorted(store.list(), key=lambda block: block.key)
        assert store.usage().evictions > 0
    assert node.stop() == 0
    node.start()
    with connect(node) as store:
        assert sorted(store.list(), key=lambda block: block.key) == before
        assert (store.usage().kept_blocks, store.usage().version) == (len(before), 2)
        store.audit()
        assert len(held(store, range(400))) == len(before)
        for number in range(400, 800):
            assert store.put([f"{number}"], [value(number)]).ok
        assert held(store, [0, 799]) == [0, 799]
        store.audit()


def test_the_oldest_kept_blocks_are_evicted_first(node):
    with connect(node, SPEC) as store:
        for chain in (*range(12), 0):
            put(store, chain)
    node.stop()
    node.start()
    with connect(node, SPEC) as store:
        for chain in range(12, 18):
            put(store, chain)
        assert [read(store, chain) for chain in (0, 1, 2, 6)] == [CHAIN_BLOCKS, 0, 0, CHAIN_BLOCKS]


def test_several_threads_fill_the_table_in_the_order_of_age(tmp_path, holder):
    """The pool holds 8,192 blocks, and each thread restores about a thousand at a time."""
    spec, blocks = replace(SPEC, block_bytes=2048), np.ones((1000, 2048), np.uint8)
    options = {"dram": 16 * MIB, "keep_pool": holder.path, "policy": "lru", "copy_threads": 3}
    with NodeProcess(tmp_path, **options) as node:
        with connect(node, spec) as store:
            chains = [keys_of(store, chain, len(blocks)) for chain in range(10)]
            assert all(store.put(chain, blocks).ok for chain in chains[:7])
            assert store.pin(chains[0][:10], keep=True) == 10
        node.stop()
        node.start()
        with connect(node, spec) as store:
            assert (store.usage().blocks, store.usage().pinned_blocks) == (7000, 10)
            assert all(store.put(chain, blocks).ok for chain in chains[7:])
            assert store.settle(10)
            left = [store.exists(chain) for chain in chains]
    assert left[0][:10].all()
    # Reverse each chain, because its last block counts as its oldest.
    by_age = np.concatenate([chain[::-1] for chain in (left[0][10:], *left[1:])])
    assert 1000 < by_age.argmax() < 6000
    assert by_age[by_age.argmax() :].all()


class Holding(subprocess.Popen):
    def __init__(self, node, name, package=None):
        words = [sys.executable, holding_client.__file__, node.address, name]
        pipe, environment = subprocess.PIPE, same_package(package=package)
        super().__init__(words, stdin=pipe, stdout=pipe, env=environment, bufsize=1, text=True)
        assert self.stdout.readline() == "holding\n"
        self.send_signal(signal.SIGSTOP)

    def wake(self):
        """Resumes the client, which writes to its slot. Returns whether its view is unchanged."""
        self.send_signal(signal.SIGCONT)
        self.stdin.write("\n")
        return self.stdout.readline() == "True\n"

    def __exit__(self, *_):
        self.kill()
        super().__exit__(*_)


def churn(node, first):
    """Fills the pool twice over. Returns a function that verifies the blocks that remain."""
    size = holding_client.SIZE
    blocks = {f"{n}": np.full(size // 8, n).tobytes() for n in range(first, first + 512)}
    with connect(node, holding_client.SPEC) as store:
        for name, block in blocks.items():
            assert store.put([name], [block]).ok

    def check():
        with connect(node, holding_client.SPEC) as store:
            names = [
                name for name, has in zip(blocks, store.exists(list(blocks)), strict=True) if has
            ]
            assert len(names) > 200
            for name in names:
                with store.match_prefix([name]) as hit:
                    assert hit.views()[0][0] == blocks[name]
            store.audit()

    return check


def test_slots_of_a_view_and_a_put_stay_out_of_use_until_their_process_lets_go(node):
    with Holding(node, "viewed") as client:
        for _ in range(2):
            node.stop()
            node.start()
        with connect(node, holding_client.SPEC) as store:
            assert store.remove(["viewed"]) == 1
            check = churn(node, 0)
            assert client.wake()
            check()
            assert store.usage().held_bytes == 2 * holding_client.SIZE
            client.kill()
            until(lambda: store.usage().held_bytes == 0)
            store.audit()


def test_a_living_client_lets_go_with_its_last_view(node):
    with connect(node) as store:
        assert store.put(["0"], [value(1)]).ok
        with store.match_prefix(["0"]) as hit:
            hit.views()
            node.stop()
            node.start()
            with connect(node) as other:
                assert other.usage().held_bytes == len(value(1))
        with connect(node) as other:
            until(lambda: other.usage().held_bytes == 0)


@pytest.mark.long
@pytest.mark.parametrize(
    ("version", "kills"),
    [pytest.param(LATEST, 3, marks=pytest.mark.ci), ("0.2.0", 20), (None, 20)],
)
def test_a_kill_at_any_moment_of_a_restart_gives_no_wrong_byte(node, version, kills):
    generator, kept = random.Random(kills), 0
    for turn in range(kills):
        with Holding(node, f"viewed {turn}", version and package_of(version)) as client:
            began = time.monotonic()
            node.stop()
            stop_s = time.monotonic() - began
            node.start()
            start_s = time.monotonic() - began - stop_s
            check = churn(node, 2000 * turn + 1000)
            assert client.wake()
            check()
            client.send_signal(signal.SIGSTOP)
            node.process.terminate()
            if turn % 2 == 0:
                # Favour early kills, because most of the stop time is Python exiting.
                time.sleep(stop_s * generator.random() ** 3)
            else:
                node.stop()
                # Kill near the end of startup, because most of that time goes to imports.
                after_s = generator.uniform(0.8, 1.05) * start_s
                killer = threading.Timer(after_s, lambda started: started.process.kill(), [node])
                killer.start()
                with suppress(AssertionError):
                    node.start()
                killer.join()
            node.kill()
            node.start()
            with connect(node) as store:
                kept += store.usage().kept_blocks > 0
            check = churn(node, 2000 * turn)
            assert client.wake()
            check()
    print(f"{kept} of {kills} kills left the pool")


def damage_format(manifest):
    os.pwrite(manifest, struct.pack("I", 99), 8)


def damage_body(manifest):
    os.pwrite(manifest, b"\xff", os.fstat(manifest).st_size - 20)


def claim_twice(manifest):
    os.pwrite(manifest, b"\1", 12)


@pytest.mark.parametrize(
    ("change", "why"),
    [
        (damage_format, "its format is 99, not 1"),
        (damage_body, "its manifest is damaged"),
        (claim_twice, "another process has had it"),
        ({"dram": 32 * MIB}, "it has 16 MiB, not 32 MiB"),
    ],
)
def test_a_pool_that_does_not_suit_gives_an_empty_cache(node, holder, change, why):
    with connect(node, SPEC) as store:
        put(store, 1)
    node.stop()
    if callable(change):
        kept = holder_at(holder.path, {}).claim()
        change(kept[1])
        holder_at(holder.path, {}).hold(kept, 60)
        close_all(kept)
    else:
        node._options |= change
    node.start()
    until(lambda: why in node.log())
    with connect(node, SPEC) as store:
        assert store.list() == []


def test_an_unclaimed_pool_is_freed_and_the_holder_outlives_bad_peers(tmp_path, holder):
    NodeProcess(tmp_path, keep_pool=holder.path, keep_pool_s=0.2).stop()
    until(lambda: "no node has claimed it in time" in holder.log.read_text())
    for message in (b"", b"hold", b"hold nan", bytes(999)):
        with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as peer:
            peer.connect(holder.path)
            socket.send_fds(peer, [message], [peer.fileno()] * 2)
    assert holder_at(holder.path, {}).claim() == []
    assert not any(
        "memfd" in target for fd, target in open_files(holder.pid).items() if 3 <= int(fd.name) <= 5
    )


@pytest.mark.slow
def test_systemds_fd_store_holds_the_pool_and_sigint_leaves_none(tmp_path):
    words = [sys.executable, "-m", "kvstore", "node", "--listen=127.0.0.1:0", "--no-socket"]
    words += ["--dram=16MiB", "--keep-pool=systemd"]
    refused = subprocess.run(words, env=same_package({}), capture_output=True, text=True)
    assert (refused.returncode, "FileDescriptorStoreMax" in refused.stderr) == (2, True)
    with closing(FakeFdStore(tmp_path / "notify")) as systemd:
        for stop, blocks in ((signal.SIGTERM, 0), (signal.SIGINT, CHAIN_BLOCKS)):
            arguments = systemd.popen_arguments(words, same_package())
            with subprocess.Popen(**arguments, stdout=subprocess.PIPE, text=True) as process:
                try:
                    with kvstore.connect(
                        process.stdout.readline().strip(), SPEC, timeout_s=10, match_timeout_s=10
                    ) as store:
                        assert (read(store, 1), systemd.stored) == (blocks, {})
                        put(store, 1)
                finally:
                    process.send_signal(stop)
            assert len(systemd.stored) == (2 if stop == signal.SIGTERM else 0)


# ---- in a cluster --------------------------------------------------------------------------------


def test_without_its_holder_a_node_drains(pool):
    first, _ = pool.node("a", keep_pool=str(pool.folder / "nobody")), pool.node("b")
    put(pool.store(), 1, node=first.address)
    first.stop()
    assert "pool not kept" in first.log()
    assert read(pool.store(), 1) == CHAIN_BLOCKS


def test_a_host_that_is_short_of_memory_keeps_no_pool(tmp_path, holder):
    (meminfo := tmp_path / "meminfo").write_text(Path("/proc/meminfo").read_text())
    host = ["unshare", "-rm", "sh", "-ec", f'mount --bind {meminfo} /proc/meminfo; exec "$@"', "-"]
    with NodeProcess(tmp_path, dram=16 * MIB, keep_pool=holder.path, host=host) as node:
        meminfo.write_text("MemTotal: 64000000 kB\nMemAvailable: 90000 kB\n")
        assert node.stop() == 0
        assert "the host is short of memory" in node.log()
        assert "pool kept" not in node.log()


def test_kept_blocks_wait_for_a_master_and_miss_no_removal_or_clear(pool):
    node, _ = pool.node("", keep_pool=pool.holder()), pool.node("b")
    store = pool.store(timeout_s=2)
    other = pool.enter_context(store.attach(replace(SPEC, model="other")))
    for chain in range(2):
        put(store, chain, node=node.address), put(other, chain, node=node.address)
    assert pool.states()[node.address]["disk"] == "none"
    node.stop()
    assert [at for at, state in pool.states().items() if state["restarting"]] == [node.address]
    with pytest.raises(kvstore.NodeUnavailable, match=node.address):
        store.remove(keys_of(store, 0))
    with pytest.raises(kvstore.NodeUnavailable, match="when it is back"):
        other.clear()
    with pool.master.paused():
        node.start()
        direct = pool.store(node.address)
        assert direct.list() == []
        direct.remove(keys_of(direct, 0))
        direct.audit()
    until(lambda: "kept pool serves 16 of its 64 blocks" in node.log())
    assert not pool.states()[node.address]["restarting"]
    assert [read(direct, chain) for chain in range(2)] == [0, CHAIN_BLOCKS]
    assert pool.enter_context(direct.attach(other.spec)).list() == []


@pytest.mark.long
def test_a_node_that_is_not_back_in_time_is_repaired(tmp_path):
    with Pool(tmp_path, "--suspect-s", "0.5", "--repair-s", "0.5") as pool:
        away = pool.node("a", keep_pool=pool.holder(), keep_pool_s=4)
        pool.node("b"), pool.node("c")
        put(pool.store(replicas=2), 1, node=away.address)
        began = time.monotonic()
        away.stop()
        until(lambda: pool.copied("repair") == MIB, 20)
        assert time.monotonic() - began > 4


def test_a_node_that_is_lost_during_a_restart_is_repaired_afterwards(tmp_path):
    with Pool(tmp_path, "--suspect-s", "0.5", "--repair-s", "0.5") as pool:
        away, lost = pool.node("a", keep_pool=pool.holder()), pool.node("b")
        put(pool.store(replicas=2), 1)
        pool.node("c"), pool.node("d")
        away.stop(), lost.kill()
        until(lambda: pool.states()[lost.address]["suspect"])
        away.start()
        until(lambda: pool.copied("repair") == MIB, 20)


@pytest.mark.long
@pytest.mark.ci
def test_four_full_nodes_restart_under_traffic_and_copy_nothing(tmp_path):
    # A node that stalls on a busy machine would start a repair, as would restarts that overlap.
    with Pool(tmp_path, "--suspect-s", "10", "--repair-s", "0.5") as pool, ExitStack() as stack:
        ssd = {"ssd_capacity": "32MiB", "hot_fraction": 0}
        nodes = [
            pool.node(f"host{n}", ssd=str(tmp_path / f"ssd{n}"), keep_pool=pool.holder(), **ssd)
            for n in range(4)
        ]
        store = pool.store(replicas=2)
        pool.barrier()
        for chain in range(200):
            put(store, chain)
        before = set()
        # A full SSD goes on evicting after the last put, as fast as its journal is written.
        while (listed := {block.key for block in store.list()}) != before:
            before = listed
            time.sleep(3)
        counts = [pool.blocks_at(node) for node in nodes]
        assert all(pool.store(node.address).usage().ssd_written_bytes > 32 * MIB for node in nodes)
        over, found = threading.Event(), []

        def traffic():
            while not over.wait(0.01):
                found.append(read(store, 196 + len(found) % 4))

        (thread := threading.Thread(target=traffic)).start()
        stack.callback(thread.join), stack.callback(over.set)
        for node in nodes:
            pool.restart(node)
            assert "drain" not in node.log()
            pool.barrier()
        assert thread.is_alive()
        assert np.mean(found) > 0.9 * CHAIN_BLOCKS
        assert len(before & {block.key for block in store.list()}) >= 0.99 * len(before)
        assert sum(map(pool.blocks_at, nodes)) >= 0.99 * sum(counts)
        assert pool.copied("repair") == pool.copied("drain") == 0
        # Repair after a node loss shows that both tiers kept their replication factors.
        assert nodes[0].process.kill() is None
        until(lambda: pool.copied("repair") > 0, 40)
