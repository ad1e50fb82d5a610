"""Compares a cluster in steady state, filled several times over, with one LRU cache of
equal size.
"""

import random
from collections import OrderedDict
from dataclasses import replace

import numpy as np
import pytest
from nodes import MIB
from pool import SPEC, Pool
from test_tenants import Shared
from typer.testing import CliRunner

import kvstore
from kvstore.cli.main import app

# The block sizes cover two small size classes and a large one.
SIZES = (16 << 10, 96 << 10, 160 << 10)
CHAT_BYTES = 480 << 10
NODES, DRAM_MIB, SSD_MIB = 3, 64, 128
WORDS = np.arange(CHAT_BYTES // 8, dtype=np.uint64) * 40503


class Lru:
    """An ideal LRU cache of whole chats, with no free-space reserve and no size rounding."""

    def __init__(self, capacity_bytes):
        self.most, self.chats = capacity_bytes // CHAT_BYTES, OrderedDict()

    def request(self, chat):
        hit = self.chats.pop(chat, False)
        self.chats[chat] = True
        if len(self.chats) > self.most:
            self.chats.popitem(last=False)
        return hit


class Traffic:
    """Generates one tenant's chat requests, half of which revisit an earlier chat.

    The reuse distance, in requests, is log-uniform between sqrt(`span`) and `span`.
    """

    def __init__(self, stores, span, seed):
        self.stores, self.span, self.random = stores, span, random.Random(seed)
        self.history = []

    def next_chat(self):
        if self.history and self.random.random() < 0.5:
            back = int(self.span ** self.random.uniform(0.5, 1))
            chat = self.history[-min(back, len(self.history))]
        else:
            # The mix of block sizes drifts, so memory has to move between size classes.
            favourite = 4 * len(self.history) // self.span % len(SIZES)
            chat = (self.random.choice([favourite, *range(len(SIZES))]), len(self.history))
        self.history.append(chat)
        return chat

    def request(self, chat):
        """Serves a chat and verifies the bytes read. Returns the fraction of its blocks
        that hit.
        """
        store, size = self.stores[chat[0]], SIZES[chat[0]]
        data = (WORDS + chat[1]).view(np.uint8).reshape(-1, size)
        keys, out = store.keys([chat[1] + 1] * 16 * len(data)), np.empty_like(data)
        with store.match_prefix(keys) as hit:
            count = hit.read(out).blocks
        assert np.array_equal(out[:count], data[:count])
        if count < len(data):
            assert store.put(keys, data[count:], skip_blocks=count).ok
        return count / len(data)


def stores_of(pool, tenant):
    return [pool.of(tenant, block_bytes=size) for size in SIZES]


@pytest.mark.long
@pytest.mark.parametrize("quotas", [False, True])
def test_hits_and_payload_are_those_of_one_lru(tmp_path, quotas, set_timing):
    # Long timeouts keep a busy disk from failing the drain's copies.
    set_timing(pull_room=20, pull_ssd=10, pull=30)
    total = NODES * (DRAM_MIB + SSD_MIB) * MIB
    with Shared(tmp_path) as pool:
        nodes = [
            pool.node(
                f"host{number}",
                DRAM_MIB,
                ssd=str(tmp_path / f"ssd{number}"),
                ssd_capacity=f"{SSD_MIB}MiB",
                keep_pool=pool.holder(),
            )
            for number in range(NODES)
        ]
        if quotas:
            half = f"--dram {NODES * DRAM_MIB // 2}MiB --ssd {NODES * SSD_MIB // 2}MiB"
            pool.set_quotas(f"alice {half}", f"bob {half}")
        # With quotas, Bob sends twice as many requests but must not take Alice's half.
        turns = ["alice", "bob", "bob"] if quotas else ["alice", "bob"]
        span = 2 * total // CHAT_BYTES
        traffic = {name: Traffic(stores_of(pool, name), span, name) for name in ("alice", "bob")}
        one = Lru(total)
        models = {name: Lru(total // 2) if quotas else one for name in traffic}
        watcher = pool.of("")

        def run(fills):
            hits = {name: np.zeros(2) for name in traffic}
            payload = []
            for step in range(int(2 * fills * total) // CHAT_BYTES):
                name = turns[step % len(turns)]
                chat = traffic[name].next_chat()
                hits[name] += traffic[name].request(chat), models[name].request((name, chat))
                if step % 100 == 0:
                    stores = [store for each in traffic.values() for store in each.stores]
                    payload.append(sum(store.usage().bytes for store in stores))
            return np.array(list(hits.values())), np.mean(payload) / (NODES * DRAM_MIB * MIB)

        run(1.25)
        results = [run(0.75)]
        words = ["drain", nodes[0].address, "--token-file", str(pool.token_file)]
        drained = CliRunner().invoke(app, words)
        assert drained.exit_code == 0, drained.output
        for node in nodes:
            pool.restart(node)
        run(0.5)
        results.append(run(0.75))
        hits, filled = sum(hits for hits, _ in results), np.mean([each for _, each in results])
        ours, ideal = hits.T
        print(f"hits over the model's: {ours / ideal}; DRAM is {filled:.1%} payload")
        assert ours.sum() >= 0.9 * ideal.sum()
        assert (ours >= 0.85 * ideal).all()  # This bound applies to each tenant.
        assert filled >= 0.85
        watcher.audit()


# ---- a put evicts about its own size -------------------------------------------------------------


def test_a_new_size_costs_a_tenant_at_its_quota_a_frame_or_two(tmp_path):
    with Shared(tmp_path) as pool:
        pool.node("", 64)
        pool.set_quotas("alice --dram 32MiB", "bob --dram 32MiB")
        alice, bob = (Traffic(stores_of(pool, name), 1, 0) for name in ("alice", "bob"))
        for number in range(200):  # Alternating puts leave both tenants' blocks in every frame.
            for store in (alice.stores[1], bob.stores[1]):
                block = (WORDS[: SIZES[1] // 8] + number).tobytes()
                assert store.put(store.keys([number + 1] * 32), block * 2).ok
        pool.barrier(alice.stores[1], bob.stores[1])
        before = [each.stores[1].usage().bytes for each in (alice, bob)]
        small = pool.of("bob", block_bytes=4096)
        assert small.put(small.keys([1] * 16), bytes(4096)).ok
        for each, had in zip((alice, bob), before, strict=True):
            assert each.stores[1].usage().bytes >= had - 4 * MIB
        # When Bob switches block size, compaction moves Alice's blocks without losing any.
        kept = {block.key for block in alice.stores[1].list()}
        for number in range(150):
            bob.request((2, number))
        assert small.usage().compacted_bytes > 4 * MIB
        assert bob.stores[2].usage().bytes > 24 * MIB
        assert len({block.key for block in alice.stores[1].list()}) >= 0.85 * len(kept)
        for number in range(100, 200):
            out = bytearray(2 * SIZES[1])
            assert alice.stores[1].get(alice.stores[1].keys([number + 1] * 32), out).ok
            assert out == (WORDS[: SIZES[1] // 8] + number).tobytes() * 2
        pool.of("").audit()


def test_a_nearly_empty_pool_evicts_nothing_however_many_sizes_it_holds():
    with kvstore.open(replace(SPEC, block_bytes=None), dram="32MiB") as store:
        store.settle()
        values = {f"{n}": random.Random(n).randbytes(int(50 * 1.04**n)) for n in range(200)}
        for name, value in values.items():
            assert store.put([name], [value]).ok
        store.settle()
        assert store.usage().evictions == 0
        for name, value in values.items():
            assert store.get([name], [out := bytearray(len(value))]).ok
            assert out == value
        store.audit()


def test_an_empty_node_gets_twice_its_share_of_the_puts(tmp_path):
    with Pool(tmp_path) as pool:
        for number in range(2):
            pool.node(f"host{number}", 48)
        store, data = pool.store(), bytes(MIB)
        for chain in range(130):
            assert store.put(store.keys([chain + 1] * 256), data).ok
        new = pool.node("new", 16)
        store.match_prefix(store.keys([0] * 16))
        for number in range(200):
            assert store.put(store.keys([1000 + number] * 16), data[:65536]).ok
        assert 30 < pool.blocks_at(new) < 90  # The new node has a seventh of the memory.
