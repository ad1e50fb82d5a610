"""Tests KV groups: which blocks a hit needs, sharing across TP sizes, and eviction order."""

import hashlib
import pickle
import threading
from contextlib import ExitStack

import numpy as np
import pytest
from builders import MIB, opened
from hypothesis import given, settings
from hypothesis import strategies as st
from nodes import NodeProcess
from pool import Pool

import kvstore
from kvstore import GroupSpec, KVGroup, Span

B = 16  # B is the number of tokens per block.
PAGES = 64
HEADS = {"layers": 2, "kv_heads": 4, "head_dim": 32, "dtype": "float32"}
FULL = KVGroup("full", **HEADS)
WINDOW = KVGroup("window", window_tokens=2 * B, **HEADS)
LATENT = KVGroup("latent", block_bytes=4096)
STATE = KVGroup("state", block_bytes=4096)


def truth(spec, group, blocks):
    """Returns a rank's expected KV, in which each value encodes its group, block and position."""
    about = spec.groups[group]
    if about.block_bytes:
        shape, heads = (about.block_bytes // 4,), None
        shard = spec.rank * (about.shards or spec.world_size) // spec.world_size
        shift = 0 if about.kind == "latent" else shard * 7
    else:
        shape, shift = (about.layers, 2, about.kv_heads, about.block_tokens, about.head_dim), 0
        first = spec.rank * about.kv_heads // spec.world_size
        heads = slice(first, first + max(1, about.kv_heads // spec.world_size))
    places = np.arange(np.prod(shape), dtype=np.uint32).reshape(shape)
    whole = np.stack([places + (1 + shift + (block << 16) + (group << 26)) for block in blocks])
    return (whole if heads is None else whole[:, :, :, heads]).view(np.float32)


class Worker:
    """One rank's pages. As in vLLM, all KV groups share the same memory."""

    def __init__(self, store, groups=None):
        self.store, self.spec = store, store.spec
        held = range(len(self.spec.groups)) if groups is None else groups
        blocks = {group: truth(self.spec, group, [0])[0] for group in held}
        self.memory = np.zeros((PAGES, max(block.size for block in blocks.values())), np.float32)
        self.pages = {
            group: self.memory[:, : block.size].reshape(PAGES, *block.shape)
            for group, block in blocks.items()
        }
        self.cache = store.register_groups(
            {g: [p] if p.ndim == 2 else list(p.swapaxes(0, 1)) for g, p in self.pages.items()}
        )

    def save(self, keys, blocks):
        """Saves a range of `blocks` for each group. Returns how many blocks this worker stored."""
        spans, free = [], 0
        for group, numbers in blocks.items():
            spans.append(Span(group, numbers.start, range(free, free + len(numbers))))
            if group in self.pages and numbers:
                self.pages[group][free : free + len(numbers)] = truth(self.spec, group, numbers)
            free += len(numbers)
        count = self.cache.save(keys, spans, tag="save")
        self.cache.fence()
        drained = self.cache.drain()
        assert (drained.saved, drained.failed_saves) == ({"save"}, set())
        return count

    def load(self, keys, match, tokens, computed=0):
        """Loads a match into pages in descending order, verifies every byte, and returns
        the spans.
        """
        free = iter(range(PAGES - 1, -1, -1))
        tables = [[next(free) for _ in range(tokens // g.block_tokens)] for g in self.spec.groups]
        spans = pickle.loads(pickle.dumps(match.spans(tokens, tables, computed=computed)))
        self.memory[:] = 0
        self.cache.load(keys, spans, tag="load")
        self.cache.fence()
        drained = self.cache.drain()
        assert (drained.loaded, drained.failed_loads) == ({"load"}, set())
        mine = [span for span in spans if span.group in self.pages]
        for span in mine:
            wanted = truth(self.spec, span.group, range(span.first, span.end))
            assert self.pages[span.group][span.pages].tobytes() == wanted.tobytes()
        assert self.memory.any(axis=1).sum() == sum(len(span.pages) for span in mine)
        return spans


def ranks_of(stack, store, size):
    specs = (store.spec.with_rank(rank, size) for rank in range(size))
    return [Worker(stack.enter_context(store.attach(spec))) for spec in specs]


# ---- what a hit needs ----------------------------------------------------------------------------


def test_a_hit_loads_of_each_kind_what_it_needs_and_no_more():
    chunk = KVGroup("chunk", window_tokens=4 * B, **HEADS)
    with opened(GroupSpec("m", groups=[WINDOW, FULL, LATENT, STATE, chunk])) as store:
        worker, keys = Worker(store), store.keys(range(8 * B))
        worker.save(keys, dict.fromkeys([0, 1, 2, 4], range(8)) | {3: range(6, 7)})
        match = store.match_groups(keys)
        assert (match.longest(), match.longest(limit=7 * B - 1)) == (7 * B, 0)
        spans = worker.load(keys, match, 7 * B)
        assert [(span.first, span.end) for span in spans] == [
            (5, 7),
            (0, 7),
            (0, 7),
            (6, 7),
            (4, 7),
        ]
        spans = worker.load(keys, match, 7 * B, computed=6 * B)
        assert {(span.first, span.end) for span in spans} == {(6, 7)}
        # The first full-attention group uses the plain chain keys.
        assert store.match_prefix(keys).blocks == 8


def needed(group, tokens, lookahead):
    """Returns the blocks that a hit needs from a group, using a naive token-by-token reference."""
    if group.kind == "state":
        return {tokens // group.block_tokens - 1}
    seen = range(tokens + lookahead)
    if group.kind == "window":
        seen = [token for token in seen if tokens - token < group.window_tokens]
    if group.kind == "chunk":
        seen = [t for t in seen if t // group.window_tokens >= tokens // group.window_tokens]
    return {token // group.block_tokens for token in seen}


@st.composite
def any_group(draw):
    kind = draw(st.sampled_from(["full", "latent", "window", "chunk", "state"]))
    window = draw(st.integers(1, 20)) if kind in ("window", "chunk") else 0
    size = draw(st.sampled_from([2, 4, 6]))
    return KVGroup(kind, block_tokens=size, window_tokens=window, block_bytes=64)


@settings(deadline=None, max_examples=100)
@given(st.lists(any_group(), min_size=1, max_size=3), st.integers(0, 40), st.data())
def test_the_match_is_the_longest_length_that_every_group_can_serve(groups, length, data):
    with kvstore.open(GroupSpec("m", groups=groups), dram=2 * MIB) as store:
        worker, keys, held = Worker(store), store.keys(range(length)), []
        for number, group in enumerate(groups):
            lost = data.draw(st.sets(st.integers(0, 20), max_size=4))
            held.append(set(range(length // group.block_tokens)) - lost)
            for block in held[-1]:
                worker.save(keys, {number: range(block, block + 1)})
        match = store.match_groups(keys)
    for number in [i for i, group in enumerate(groups) if group.whole_prefix][:1]:
        # This group is matched as a prefix, so blocks after a gap do not count.
        held[number] = set(range(min(set(range(22)) - held[number])))
    unit = int(np.lcm.reduce([group.block_tokens for group in groups]))
    computed, limit = unit * data.draw(st.integers(0, 3)), data.draw(st.integers(0, 45))
    lookahead = data.draw(st.integers(0, 1))
    usable = [
        tokens
        for tokens in range(computed + unit, min(limit, length - lookahead * unit) + 1, unit)
        if all(
            needed(group, tokens, lookahead) <= blocks | set(range(computed // group.block_tokens))
            for group, blocks in zip(groups, held, strict=True)
        )
    ]
    found = match.longest(computed=computed, limit=limit, lookahead=lookahead)
    assert found == max(usable, default=0)


def test_a_hit_needs_every_rank_of_every_stage_and_a_latent_group_is_stored_once():
    spec = GroupSpec("m", groups=[FULL, LATENT, STATE], world_size=2)
    with opened(spec) as store, store.attach(spec.with_rank(1, 2)) as other:
        keys, blocks = store.keys(range(4 * B)), {0: range(4), 1: range(4), 2: range(3, 4)}
        workers = [Worker(rank, stage) for stage in ([0, 1], [2]) for rank in (store, other)]
        stored = []
        for worker in workers:
            assert store.match_groups(keys).longest() == 0
            stored.append(worker.save(keys, blocks))
        assert (stored, store.usage().blocks) == ([8, 4, 1, 1], 14)
        for worker in workers:
            worker.load(keys, store.match_groups(keys), 4 * B)


def test_a_match_may_have_more_keys_than_one_message_holds():
    group = KVGroup("state", block_tokens=1, block_bytes=64)
    with opened(GroupSpec("m", groups=[group, group])) as store:
        keys = store.keys(range(40_000))
        Worker(store).save(keys, dict.fromkeys([0, 1], range(39_000, 39_001)))
        assert store.match_groups(keys).longest() == 39_001


@pytest.mark.parametrize("writers", [1, 2])
def test_windows_of_a_long_prompt_are_asked_only_about_the_end_of_its_prefix(writers):
    with opened(GroupSpec("m", groups=[WINDOW, WINDOW, FULL])) as store, ExitStack() as stack:
        keys, blocks = store.keys(range(9000 * B)), range(20)
        for writer in ranks_of(stack, store, writers):
            writer.save(keys, {0: blocks[-3:], 1: blocks[-2:], 2: blocks})
            writer.save(keys, {0: range(5000, 5001)})
        match = store.match_groups(keys)
        assert np.flatnonzero(match.writers(0)).tolist() == list(blocks[-3:])
        assert (match.longest(), match.longest(limit=19 * B)) == (20 * B, 0)
        Worker(store).load(keys, match, 20 * B)


# ---- other tensor-parallel sizes -----------------------------------------------------------------


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with NodeProcess(tmp_path_factory.mktemp("groups"), dram=128 * MIB) as running:
        yield running


@pytest.mark.parametrize("transport", ["local", "shm", "tcp"])
@pytest.mark.parametrize(
    ("heads", "writers", "readers"),
    [(4, 1, 2), (4, 2, 1), (4, 1, 8), (4, 8, 2), (4, 16, 8), (8, 4, 2), (6, 2, 3), (1, 2, 4)],
)
def test_a_reader_of_another_size_gets_exactly_its_heads(node, transport, heads, writers, readers):
    geometry = HEADS | {"kv_heads": heads}
    groups = [KVGroup("window", window_tokens=B, **geometry), KVGroup("full", **geometry), LATENT]
    spec = GroupSpec(f"{transport} {heads} {writers} {readers}", groups=groups)
    with ExitStack() as stack:
        if transport == "local":
            store = stack.enter_context(opened(spec, dram=16 * MIB))
        else:
            options = {"transport": transport, "timeout_s": 10, "match_timeout_s": 10}
            store = stack.enter_context(kvstore.connect(node.address, spec, **options))
        keys, reading = store.keys(range(3 * B)), ranks_of(stack, store, readers)
        for writer in reversed(ranks_of(stack, store, writers)):
            # At least one KV head has not been saved yet.
            assert reading[0].store.match_groups(keys).longest() == 0
            writer.save(keys, dict.fromkeys(range(3), range(3)))
        match = reading[0].store.match_groups(keys)
        assert match.longest() == 3 * B
        for reader in reading:
            reader.load(keys, match, 3 * B)


def replicated(name, *more, shards=0):
    """Returns a spec with two KV heads (as in Qwen3-Next), in a plain group and a packed group.

    With `shards=8`, every rank stores a shard, as in version 0.4.0.
    """
    heads = KVGroup("full", **HEADS | {"kv_heads": 2}, shards=shards)
    packed = KVGroup("window", window_tokens=2 * B, block_bytes=4096, shards=shards or 2)
    return GroupSpec(name, groups=[heads, packed, *more])


def test_a_replicated_head_is_stored_once_and_every_rank_finds_it():
    spec = replicated("m", STATE)
    with opened(spec) as store, ExitStack() as stack:
        workers, blocks = ranks_of(stack, store, 8), dict.fromkeys(range(3), range(2))
        saved = [worker.save(store.keys(range(2 * B)), blocks) for worker in workers]
        assert saved == [6, 2, 2, 2, 6, 2, 2, 2]
        for worker in workers:
            keys = worker.store.keys(range(2 * B))
            assert bytes(keys[0])[-4:] == bytes([0, worker.spec.rank, 0, 8])
            worker.load(keys, worker.store.match_groups(keys), 2 * B)
            assert worker.store.match_prefix(keys, ranks=8).blocks == 2
            with worker.store.match_prefix(keys) as hit:
                hit.read(out := np.zeros_like(wanted := truth(worker.spec, 0, range(2))))
            assert out.tobytes() == wanted.tobytes()


@pytest.mark.parametrize("transport", ["shm", "tcp"])
def test_a_reader_joins_the_shards_that_every_rank_stored_up_to_0_4_0(node, transport):
    old, new = (replicated(f"old {transport}", STATE, shards=shards) for shards in (8, 0))
    assert old.namespace_id == new.namespace_id
    options = {"transport": transport, "timeout_s": 10, "match_timeout_s": 10}
    with ExitStack() as stack:
        stores = [
            stack.enter_context(kvstore.connect(node.address, s, **options)) for s in (old, new)
        ]
        keys, readers = stores[0].keys(range(3 * B)), ranks_of(stack, stores[1], 8)
        for writer, reader in zip(ranks_of(stack, stores[0], 8), readers, strict=True):
            # Use the reader's spec, so that ranks that share a head write equal bytes.
            writer.spec = reader.spec
            writer.save(keys, dict.fromkeys(range(3), range(2)))
            reader.save(keys, dict.fromkeys(range(3), range(2, 3)))
        for reader in readers:
            spans = reader.load(keys, reader.store.match_groups(keys), 3 * B)
            assert [span.writers for span in spans] == [[8, 8, 2], [8, 2], [8]]


@pytest.mark.parametrize(("writers", "readers"), [(8, 1), (8, 2), (2, 8)])
def test_groups_with_different_heads_are_found_by_another_size(node, writers, readers):
    few, many = ({**HEADS, "kv_heads": heads} for heads in (2, 8))
    groups = [KVGroup("full", **few), KVGroup("window", window_tokens=B, **many)]
    spec, options = GroupSpec(f"mixed {writers} {readers}", groups=groups), {"timeout_s": 10}
    with kvstore.connect(node.address, spec, **options) as store, ExitStack() as stack:
        keys = store.keys(range(2 * B))
        for writer in ranks_of(stack, store, writers):
            writer.save(keys, dict.fromkeys(range(2), range(2)))
        for reader in ranks_of(stack, store, readers):
            reader.load(keys, reader.store.match_groups(keys), 2 * B)


def test_groups_with_equal_heads_and_different_shards_are_found_by_another_size(node):
    spec = GroupSpec("mixed shards", groups=[FULL, KVGroup("full", **HEADS, shards=8)])
    options = {"timeout_s": 10, "match_timeout_s": 10}
    with kvstore.connect(node.address, spec, **options) as store, ExitStack() as stack:
        keys = store.keys(range(4 * B))
        for writer in ranks_of(stack, store, 8):
            writer.save(keys, dict.fromkeys(range(2), range(4)))
        for reader in ranks_of(stack, store, 4):
            reader.load(keys, reader.store.match_groups(keys), 4 * B)


def test_a_short_prefix_of_the_readers_size_hides_no_longer_one_of_another(node):
    groups = [KVGroup("full", **HEADS | {"kv_heads": heads}) for heads in (2, 8)]
    spec = GroupSpec("mixed lengths", groups=groups)
    options = {"timeout_s": 10, "match_timeout_s": 10}
    with kvstore.connect(node.address, spec, **options) as store, ExitStack() as stack:
        keys, readers = store.keys(range(4 * B)), ranks_of(stack, store, 2)
        for writers, blocks in ((readers, 1), (ranks_of(stack, store, 8), 4)):
            for writer in writers:
                writer.save(keys, dict.fromkeys(range(2), range(blocks)))
        for reader in readers:
            reader.load(keys, reader.store.match_groups(keys), 4 * B)


@pytest.mark.slow
@pytest.mark.parametrize("own_blocks", [0, 1])
@pytest.mark.parametrize("in_cluster", [False, True])
def test_blocks_of_another_size_count_as_hits(tmp_path, in_cluster, own_blocks):
    with Pool(tmp_path) as pool:
        node = pool.node("")
        store = pool.store("" if in_cluster else node.address, GroupSpec("sizes", groups=[FULL]))
        keys, readers = store.keys(range(5 * B)), ranks_of(pool, store, 2)
        for writers, blocks in ((readers, own_blocks), (ranks_of(pool, store, 4), 3)):
            for writer in writers if blocks else ():
                writer.save(keys, {0: range(blocks)})
        pool.barrier()
        readers[0].load(keys, readers[0].store.match_groups(keys), 3 * B)
        demand = store.demand()
    assert (demand.hit_tokens["dram"], demand.missed_tokens["not_stored"]) == (3 * B, 2 * B)


@pytest.mark.parametrize("plain", [False, True])
def test_every_call_finds_a_replicated_head_by_its_ranks_own_keys(plain):
    spec = (
        kvstore.BlockSpec("m", block_tokens=B, **HEADS) if plain else GroupSpec("m", groups=[FULL])
    )
    with opened(spec) as store, ExitStack() as stack:
        for rank in range(8):
            writer = stack.enter_context(store.attach(spec.with_rank(rank, 8)))
            pages = np.full((2, PAGES, 2, 1, B, 32), rank // 2, np.float32)
            cache = writer.register_groups({0: list(pages)})
            cache.save(writer.keys(range(B)), [kvstore.Span(0, 0, [0])], tag=1)
            cache.fence()
        assert store.usage().blocks == (8 if plain else 4)
        reader = stack.enter_context(store.attach(spec.with_rank(3, 8)))
        keys, out = reader.keys(range(B)), np.zeros((1, 2, 2, 1, B, 32), np.float32)
        assert (
            reader.match_prefix(keys, ranks=8).blocks == reader.match_async(keys).wait().blocks == 1
        )
        assert (reader.get(keys, out).ok, out.min(), reader.wait(keys, 0)) == (True, 1, True)
        assert reader.explain(keys, ranks=8).blocks == 1
        calls = (reader.touch, reader.pin, reader.unpin, reader.remove)
        assert [call(keys) for call in calls] == [1] * 4
        assert (reader.exists(keys)[0], reader.match_groups(keys).longest()) == (False, 0)


def test_one_hit_joins_blocks_of_several_writers():
    with opened(GroupSpec("m", groups=[FULL])) as store, ExitStack() as stack:
        keys = store.keys(range(6 * B))
        for size, blocks in ((4, range(2)), (1, range(2, 4)), (2, range(4, 6))):
            for writer in ranks_of(stack, store, size):
                writer.save(keys, {0: blocks})
        (span,) = Worker(store).load(keys, store.match_groups(keys), 6 * B)
        assert span.writers == [4, 4, 1, 1, 2, 2]


def test_opaque_shards_are_not_offered_to_another_size():
    with opened(GroupSpec("m", groups=[FULL, STATE])) as store, ExitStack() as stack:
        keys = store.keys(range(B))
        for writer in ranks_of(stack, store, 2):
            writer.save(keys, {0: range(1), 1: range(1)})
        assert writer.store.match_groups(keys).longest() == B
        assert store.match_groups(keys).longest() == 0


# ---- eviction order ------------------------------------------------------------------------------


@pytest.mark.parametrize("policy", ["lru", "adaptive"])
def test_blocks_that_no_hit_needs_are_evicted_first(policy):
    """After a chat is reused, new puts must evict the blocks behind its sliding window first."""
    # This shape gives 256 KiB blocks.
    big = {"layers": 2, "kv_heads": 4, "head_dim": 256, "dtype": "float32"}
    groups = [KVGroup("full", **big), KVGroup("window", window_tokens=2 * B, **big)]
    with opened(GroupSpec("m", groups=groups), dram=16 * MIB, policy=policy) as store:
        worker, chat = Worker(store), store.keys(range(20 * B))
        worker.save(chat, {0: range(20), 1: range(20)})
        worker.load(chat, store.match_groups(chat), 20 * B)
        other, blocks = store.keys(range(1, 64 * B)), 0
        while store.match_groups(chat).longest(limit=12 * B):
            worker.save(other, {0: range(blocks, blocks + 1)})
            assert store.settle(60)
            blocks += 1
        match = store.match_groups(chat)
        assert (match.longest(limit=12 * B), match.longest()) == (0, 20 * B)


# ---- background transfers ------------------------------------------------------------------------


def test_one_fence_covers_all_groups_and_a_frozen_node_is_a_miss(tmp_path):
    spec = GroupSpec("m", groups=[FULL, WINDOW])
    with NodeProcess(tmp_path) as node, kvstore.connect(node.address, spec, timeout_s=60) as store:
        worker, keys = Worker(store), store.keys(range(B))
        with node.paused():
            worker.cache.save(keys, [Span(1, 0, [5])], tag="window")
            worker.cache.fence([4, 6])
            fence = threading.Thread(target=worker.cache.fence, args=([5],))
            fence.start()
            match = store.match_groups_async(keys).wait()
            assert (match.answered, match.longest(), fence.is_alive()) == (False, 0, True)
        fence.join()
        assert worker.cache.drain().saved == {"window"}


def test_waiting_for_a_load_ends_with_the_load_or_with_its_own_timeout(tmp_path):
    spec = GroupSpec("m", groups=[FULL, WINDOW])
    with NodeProcess(tmp_path) as node, kvstore.connect(node.address, spec, timeout_s=60) as store:
        worker, keys = Worker(store), store.keys(range(B))
        worker.save(keys, {0: range(1), 1: range(1)})
        with node.paused():
            worker.cache.load(keys, [Span(0, 0, [3]), Span(1, 0, [4])], tag="request")
            worker.cache.wait_for_load(0.01)
            assert not worker.cache.drain().loaded
        worker.cache.wait_for_load(60)
        assert worker.cache.drain().loaded == {"request"}


def test_a_block_that_went_after_the_match_fails_its_load():
    with opened(GroupSpec("m", groups=[FULL, WINDOW])) as store:
        worker, keys = Worker(store), store.keys(range(2 * B))
        worker.save(keys, {0: range(2), 1: range(2)})
        pending = store.match_groups_async(keys)
        assert pending.done()
        store.remove(keys[1:])
        worker.cache.load(keys, pending.wait().spans(2 * B, [[1, 2], [3, 4]]), tag="request")
        worker.cache.fence()
        drained = worker.cache.drain()
        assert (drained.failed_loads, drained.failed_pages) == ({"request"}, {2})


# ---- keys, and bad input -------------------------------------------------------------------------


def test_one_full_group_keeps_the_namespace_of_a_plain_spec():
    plain = kvstore.BlockSpec("m", weights="w", **HEADS, rank=1, world_size=2)
    named = KVGroup("full", **HEADS, name="all")
    spec = GroupSpec("m", weights="w", groups=[named]).with_rank(1, 2)
    assert (spec.canonical(), spec.parts) == (plain.canonical(), plain.parts)
    with opened(spec) as store, store.attach(plain) as other:
        Worker(store).save(store.keys(range(2 * B)), {0: range(2)})
        assert other.exists(other.keys(range(2 * B))).all()
        # Rank 0's shard is missing.
        assert other.match_groups(other.keys(range(2 * B))).longest() == 0


def test_the_keys_of_groups_are_as_the_block_format_says():
    spec = GroupSpec("m", groups=[KVGroup("state", block_tokens=32, block_bytes=64), LATENT])
    record = (
        b'[["state",32,0,0,0,0,"bfloat16","",64,""],["latent",16,0,0,0,0,"bfloat16","",4096,""]]'
    )
    layout = "groups-" + hashlib.sha256(record).hexdigest()[:32]
    plain = kvstore.BlockSpec("m", dtype="uint8", layout=layout, block_bytes=None)
    assert spec.namespace_id == plain.namespace_id
    assert pickle.loads(pickle.dumps(spec)) == spec
    with opened(spec) as store:
        keys = store.keys(range(32))
        Worker(store).save(keys, {0: range(1), 1: range(2)})
        mask = hashlib.sha256(b"kvstore.group.v1" + bytes(4)).digest()[:28] + bytes(4)
        state = bytes(a ^ b for a, b in zip(bytes(keys[1]), mask, strict=True))
        assert {bytes(each.key) for each in store.list()} == {state, *map(bytes, keys)}


@pytest.mark.parametrize(
    ("call", "words"),
    [
        (lambda: KVGroup("sliding", **HEADS), "use one of full, latent"),
        (lambda: KVGroup("window", **HEADS), "window_tokens is 0"),
        (lambda: KVGroup("full", window_tokens=8, **HEADS), "has no window"),
        (lambda: KVGroup("state", **HEADS), "give block_bytes alone"),
        (lambda: KVGroup("full"), "give either"),
        (lambda: GroupSpec("m", groups=[]), "the number of groups is 0"),
        (lambda: GroupSpec("m", groups=FULL), "pass a list"),
        (lambda: GroupSpec("m", groups=[FULL, STATE], world_size=3), "one must divide the other"),
    ],
)
def test_a_group_that_makes_no_sense_is_refused(call, words):
    with pytest.raises(kvstore.InvalidArgument, match=words):
        call()


def test_a_wrong_call_is_refused_and_moves_nothing():
    with opened(GroupSpec("m", groups=[FULL, STATE])) as store:
        cache, keys = Worker(store).cache, store.keys(range(2 * B))
        good, match = Span(0, 0, [1]), store.match_groups(keys)
        for words, call in {
            "a group's number is 2": lambda: cache.save(keys, [good, Span(2, 0, [1])], tag=1),
            "ends at block 3": lambda: cache.save(keys, [good, Span(0, 1, [1, 2])], tag=1),
            "has pages 0 to 63": lambda: cache.save(keys, [good, Span(1, 0, [64])], tag=1),
            "pass kvstore.Span": lambda: cache.load(keys, [(0, 0, [1])], tag=1),
            "are opaque": lambda: cache.load(keys, [good, Span(1, 0, [2], [2])], tag=1),
            "has no hit of 16 tokens": lambda: match.spans(B, [[1], [2]]),
            "1 page tables for 2 groups": lambda: match.spans(B, [[1]]),
            "a multiple of 16": lambda: match.spans(B + 1, [[1], [2]]),
            "pass a dict": lambda: store.register_groups([]),
        }.items():
            with pytest.raises(kvstore.InvalidArgument, match=words):
                call()
        assert cache.drain() == kvstore.Drained(set(), set(), set(), set())
        assert store.usage().blocks == 0
