"""Tests `HostBlocks`, an engine's view of the blocks on its host, with real nodes but no vLLM."""

from dataclasses import replace

import pytest
from nodes import MIB, NodeProcess, until
from pool import CHAIN_BLOCKS, SPEC, Pool, keys_of, on_host, put
from test_tenants import ALICE, BOB, Shared

import kvstore
from kvstore.integrations.host_blocks import ABSENT, DRAM, SSD, Block, HostBlocks


class Listener:
    """Records the blocks that `HostBlocks` reports, and fails if one is reported twice."""

    def __init__(self, store, **options):
        self.store, self.blocks, self.tiers = store, HostBlocks(store, **options), {}

    def add(self, chain, *ranks):
        shards = [keys_of(store, chain).array for store in ranks or [self.store]]
        for index in range(CHAIN_BLOCKS):
            keys = b"".join(shard[index].tobytes() for shard in shards)
            self.blocks.add(Block((chain, index), keys, None, index))

    def listed(self):
        self.blocks.poll()
        for block, told in self.blocks.take_changes():
            assert self.tiers.pop(block.name, ABSENT) == told != block.tier
            if block.tier:
                self.tiers[block.name] = block.tier
        return self.tiers

    def chains(self):
        return {chain for chain, _ in self.listed()}


def held(store, chains):
    return {
        (chain, index)
        for chain in chains
        for index in store.exists(keys_of(store, chain)).nonzero()[0].tolist()
    }


def test_blocks_come_move_and_go_with_their_node(tmp_path):
    with (
        NodeProcess(tmp_path, ssd=str(tmp_path / "ssd"), ssd_capacity="32MiB") as node,
        kvstore.connect(node.address, SPEC, timeout_s=10, match_timeout_s=10) as store,
    ):
        listener = Listener(store)
        listener.add(0)
        assert listener.listed() == {}
        for chain in range(60):
            put(store, chain)
            listener.add(chain)
            listener.listed()
        store.settle()
        until(lambda: set(listener.listed()) == held(store, range(60)))
        assert (listener.tiers[59, 0], listener.tiers[45, 0]) == (DRAM, SSD)
        assert len(listener.chains() & set(range(20))) <= 2  # A slow write can save its region.

        assert store.prefetch(keys_of(store, 45)) == CHAIN_BLOCKS
        assert listener.listed()[45, 0] == DRAM
        listener.tiers.clear()
        listener.blocks.report_again()
        # The promotion has demoted other blocks, for which the SSD may still be making room.
        until(lambda: set(listener.listed()) == held(store, range(60)))

        assert node.stop() == 0
        assert listener.listed() == {}
        node.start()
        until(lambda: listener.listed().get((59, 0)) == SSD)
        until(lambda: set(listener.listed()) == held(store, range(60)))
        store.clear()
        assert listener.listed() == {}


def test_in_a_cluster_only_the_own_hosts_nodes_count(tmp_path):
    with Pool(tmp_path) as pool:
        here, beside, far = pool.node(""), pool.node(""), pool.node("far")
        store = pool.store()
        listener = Listener(store)
        for chain, node in enumerate((here, beside, far)):
            put(store, chain, node=node.address)
            listener.add(chain)
        assert listener.chains() == {0, 1}
        assert store.replicate(keys_of(store, 2), node=here.address) == CHAIN_BLOCKS
        assert listener.chains() == {0, 1, 2}
        beside.kill()
        assert listener.chains() == {0, 2}

        few = Listener(pool.store(timeout_s=0.5), blocks_max=CHAIN_BLOCKS)
        few.add(0)
        until(lambda: few.chains() == {0})
        with here.paused():
            assert few.listed() == {}
        until(lambda: len(few.listed()) == CHAIN_BLOCKS)


def test_a_single_node_on_another_host_has_nothing_to_tell(tmp_path):
    with (
        NodeProcess(tmp_path, host=on_host(tmp_path, "far")) as node,
        kvstore.connect(node.address, SPEC, transport="tcp", timeout_s=10) as store,
    ):
        put(store, 1)
        assert not store.watch(keys_of(store, 1)).tiers.any()


def test_a_block_needs_all_its_shards_and_memory_is_bounded():
    with kvstore.open(SPEC.with_rank(0, 2), dram=32 * MIB) as first:
        second = first.attach(SPEC.with_rank(1, 2))
        listener = Listener(first, blocks_max=8 * CHAIN_BLOCKS)
        for chain in range(12):
            put(first, chain)
            listener.add(chain, first, second)
            assert chain not in listener.chains()
            put(second, chain)
            assert chain in listener.chains()
        assert (listener.chains(), len(listener.blocks)) == (set(range(4, 12)), 8 * CHAIN_BLOCKS)
        second.remove(keys_of(second, 5))
        assert 5 not in listener.chains()
        # A block that is added again before its removal is reported must produce no event.
        listener.blocks.forget_all()
        listener.add(6, first, second)
        assert listener.chains() == {6}
        listener.blocks.forget_all()
        assert (listener.listed(), len(listener.blocks)) == ({}, 0)
        second.close()


def test_too_many_changes_are_lost_together():
    with kvstore.open(replace(SPEC, block_bytes=64), dram=16 * MIB) as store:
        assert store.watch([]).changed is None
        assert store.put(["one"], [bytes(64)]).ok
        assert (len(store.watch([]).changed), len(store.watch([]).changed)) == (1, 0)
        for part in range(2):
            assert store.put(store.keys([part] * 16 * 40000), [bytes(64)] * 40000).ok
        assert store.watch([]).changed is None


@pytest.mark.parametrize("through", ["master", "node"])
def test_a_tenant_hears_only_of_its_own_namespace(tmp_path, through):
    with Shared(tmp_path) as pool:
        address = pool.node("").address if through == "node" else pool.node("") and ""
        alice, bob = pool.of("alice", ALICE, address), pool.of("bob", BOB, address)
        until(lambda: all(store.watch([]).changed is not None for store in (alice, bob)))
        put(alice, 1)
        assert len(alice.watch([]).changed) == CHAIN_BLOCKS
        hers = bob.watch(keys_of(alice, 1).array)
        assert (len(hers.changed), hers.tiers.any()) == (0, False)
