"""Tests, without vLLM, that engines with different pipeline-parallel splits share KV."""

import pickle
from contextlib import ExitStack
from dataclasses import replace

import numpy as np
import pytest
from builders import MIB, opened
from hypothesis import given, settings
from hypothesis import strategies as st
from nodes import NodeProcess

import kvstore
from kvstore import GroupSpec, KVGroup, Span
from kvstore.integrations.splits import (
    HeldGroup,
    Splits,
    group_name,
    groups_of_split,
    layers_to_load,
    read_splits,
)

B, PAGES, HEADS, HEAD_DIM, LATENT_WORDS = 16, 48, 4, 32, 300
# Each model lists the KV kind and layers of its page tables, interleaved as in vLLM.
MODELS = {
    "full": [("full", range(6))],
    "latent": [("latent", range(6))],
    "window": [("window", (0, 3)), ("window", (1, 4)), ("full", (2, 5))],
    "state": [("state", (0, 1, 3, 4)), ("full", (2, 5))],
}
OPAQUE = ("latent", "state")


def name_of(layer):
    return f"model.layers.{layer}.self_attn.attn"


def stages_of(model, split):
    """Returns each stage's groups, as its workers describe them."""
    stages, first = [], 0
    for count in split:
        stages.append([])
        for table, (kind, layers) in enumerate(MODELS[model]):
            if names := tuple(name_of(i) for i in layers if first <= i < first + count):
                form = {"layers": len(names), "kv_heads": HEADS, "head_dim": HEAD_DIM}
                if kind in OPAQUE:
                    form = {"block_bytes": 4 * LATENT_WORDS * len(names)}
                form |= {"window_tokens": 2 * B * (kind == "window"), "name": group_name(names)}
                stages[-1].append(HeldGroup(table, KVGroup(kind, dtype="float32", **form), names))
        first += count
    return stages


def groups_of(model, split):
    return [held for stage in stages_of(model, split) for held in stage]


def truth(kind, name, block, rank, ranks):
    """Returns a page's expected contents, in which each word encodes its layer, block and
    position.
    """
    shape = (LATENT_WORDS,) if kind in OPAQUE else (2, HEADS, B, HEAD_DIM)
    words = np.arange(np.prod(shape), dtype=np.uint32).reshape(shape)
    words += 1 + (block << 16) + (int(name.split(".")[2]) << 26)
    heads = slice(rank * HEADS // ranks, (rank + 1) * HEADS // ranks)
    return (words if kind in OPAQUE else words[:, heads]).view(np.float32)


class Worker:
    def __init__(self, stack, stores, groups, stage, rank, ranks):
        self.stage, self.place = stage, (rank, ranks)
        self.pages = {
            name: np.zeros((PAGES, *truth(held.group.kind, name, 0, rank, ranks).shape), np.float32)
            for held in stage
            for name in held.layers
        }
        self.caches = []
        for store, of_split in zip(stores, groups, strict=True):
            own = stack.enter_context(store.attach(store.spec.with_rank(rank, ranks)))
            layers, beside = layers_to_load(of_split, self.pages), next(iter(self.caches), None)
            self.caches.append(own.register_groups(layers, beside=beside))


class Engine:
    """A scheduler and its workers. Block `b` of table `t` is in page `page_of(t, b)`."""

    def __init__(self, stack, store, model, split, /, others=(), ranks=1, **spec):
        self.groups = groups_of(model, split)
        groups = [self.groups, *(groups_of_split(self.groups, other) for other in others)]
        own = replace(store.spec, groups=[held.group for held in self.groups], world_size=ranks)
        specs = [replace(own, groups=[held.group for held in each], **spec) for each in groups]
        self.stores = [stack.enter_context(store.attach(each)) for each in specs]
        self.splits = Splits(self.stores, groups)
        self.workers = [
            Worker(stack, self.stores, groups, stage, rank, ranks)
            for stage in stages_of(model, split)
            for rank in range(ranks)
        ]

    def save(self, blocks, tables=range(3), workers=slice(None)):
        keys = self.stores[0].keys(range(blocks.stop * B))
        spans = [
            Span(number, blocks.start, [page_of(held.table, block) for block in blocks])
            for number, held in enumerate(self.groups)
            if held.table in tables
        ]
        for worker in self.workers[workers]:
            for held in worker.stage:
                for name in held.layers:
                    for block in blocks:
                        kv = truth(held.group.kind, name, block, *worker.place)
                        worker.pages[name][page_of(held.table, block)] = kv
            worker.caches[0].save(keys, spans, tag=0)
            worker.caches[0].fence()
            assert not worker.caches[0].drain().failed_saves

    def match(self, blocks):
        self.keys = [store.keys(range(blocks * B)) for store in self.stores]
        return self.splits.match_async(self.keys).wait()

    def begin_load(self, match, blocks, computed=0):
        """Starts a load, and returns which blocks come from each pipeline split."""
        tables = [[page_of(held.table, block) for block in range(blocks)] for held in self.groups]
        hit = {"tokens": blocks * B, "tables": tables, "computed": computed * B}
        spans, others = pickle.loads(pickle.dumps((match.spans(**hit), match.other_loads(**hit))))
        for worker in self.workers:
            for pages in worker.pages.values():
                pages[:] = 0
            worker.caches[0].load(self.keys[0], spans, tag="load")
            for other in others:
                worker.caches[1 + other.split].load(other.keys, other.spans, tag="load")
        loads = {0: spans} | {1 + other.split: other.spans for other in others}
        return {
            split: sorted({block for span in spans for block in range(span.first, span.end)})
            for split, spans in loads.items()
        }

    def load(self, match, blocks, computed=0):
        """Loads the matched blocks, and verifies every byte of every page."""
        sources = self.begin_load(match, blocks, computed)
        for worker in self.workers:
            worker.caches[0].fence()
            drained = worker.caches[0].drain()
            assert (drained.loaded, drained.failed_loads) == ({"load"}, set())
            for held in worker.stage:
                first = max(computed, held.group.first_needed(blocks * B))
                for name in held.layers:
                    wanted = np.zeros_like(worker.pages[name])
                    for block in range(first, blocks):
                        kv = truth(held.group.kind, name, block, *worker.place)
                        wanted[page_of(held.table, block)] = kv
                    assert worker.pages[name].tobytes() == wanted.tobytes(), name
        return sources


def page_of(table, block):
    return PAGES - 1 - 3 * block - table


def named(model):
    """Returns a spec with a placeholder group, which each engine replaces with its own groups."""
    return GroupSpec(model, groups=[KVGroup(block_bytes=64)])


@pytest.fixture
def stack():
    with ExitStack() as made:
        yield made


@pytest.fixture
def store(stack):
    return stack.enter_context(opened(named("m"), dram=32 * MIB))


@pytest.fixture(scope="module")
def shared_node(tmp_path_factory):
    with NodeProcess(tmp_path_factory.mktemp("splits"), dram=128 * MIB) as running:
        yield running


# ---- deriving the KV groups of another pipeline split --------------------------------------------


@pytest.mark.parametrize("model", MODELS)
def test_any_split_derives_the_groups_that_another_describes(model):
    splits = [(6,), (3, 3), (1, 5), (2, 2, 2), (1,) * 6]
    for own in splits:
        for other in splits:
            assert groups_of_split(groups_of(model, own), other) == groups_of(model, other)


def test_a_number_of_stages_is_split_as_vllm_does():
    assert read_splits([1, 2, 4, [1, 6]], 7) == [(7,), (4, 3), (2, 2, 2, 1), (1, 6)]
    assert read_splits([4], 6) == [(1, 2, 2, 1)]


@pytest.mark.parametrize(
    "option", [2, "2", ["2"], [0], [7], [True], [[]], [[3, 2]], [[6, 0]], [[3.0, 3]], [1] * 5]
)
def test_a_split_that_makes_no_sense_is_refused(option):
    with pytest.raises(kvstore.InvalidArgument, match='"pipeline_splits"'):
        read_splits(option, 6)


@pytest.mark.parametrize("names", [("a.1", "a.0"), ("a.0", "b.0"), ("a.0", "a.6"), ("a", "b")])
def test_layers_whose_names_do_not_place_them_are_refused(names):
    held = HeldGroup(0, KVGroup(layers=2, kv_heads=1, head_dim=8), names)
    with pytest.raises(kvstore.InvalidArgument, match="does not say where that layer is"):
        groups_of_split([held], (3, 3))


# ---- loads ---------------------------------------------------------------------------------------


@pytest.mark.parametrize("transport", ["shm", "tcp"])
@pytest.mark.parametrize("model", ["full", "latent", "window"])
@pytest.mark.parametrize(
    ("writers", "writer_ranks", "readers", "reader_ranks"),
    [
        ((3, 3), 1, (6,), 1),
        ((6,), 1, (3, 3), 1),
        ((2, 2, 2), 1, (1, 4, 1), 1),
        ((3, 3), 1, (6,), 2),
        ((6,), 4, (3, 3), 2),
        ((6,), 1, (1, 4, 1), 2),
    ],
    ids=str,
)
def test_a_reader_gets_exactly_its_layers_and_heads(
    stack, shared_node, request, transport, model, writers, writer_ranks, readers, reader_ranks
):
    options = {"transport": transport, "timeout_s": 10, "match_timeout_s": 10, "connections": 1}
    spec = named(request.node.name)
    store = stack.enter_context(kvstore.connect(shared_node.address, spec, **options))
    writer = Engine(stack, store, model, writers, ranks=writer_ranks)
    reader = Engine(stack, store, model, readers, [writers], ranks=reader_ranks)
    writer.save(range(4), workers=slice(0, len(writer.workers) - writer_ranks))
    assert reader.match(5).longest() == 0  # The last stage is missing.
    writer.save(range(4))
    match = reader.match(5)
    assert match.longest() == 4 * B
    assert reader.load(match, 4) == {0: [], 1: [0, 1, 2, 3]}


@pytest.mark.parametrize("model", MODELS)
def test_a_chain_alternates_between_splits_and_the_own_one_is_preferred(stack, store, model):
    one = Engine(stack, store, model, (6,), [(3, 3)])
    two = Engine(stack, store, model, (3, 3), [(6,)])
    for engine, blocks in ((two, (0, 3)), (one, (2, 5)), (two, (5, 6)), (one, (6, 7))):
        engine.save(range(*blocks))
    one.save(range(8, 9))  # Block 7 is never saved.
    assert one.match(9).longest() == two.match(9).longest() == 7 * B
    assert one.load(one.match(9), 7) == {0: [2, 3, 4, 6], 1: [0, 1, 5]}
    assert two.load(two.match(9), 7) == {0: [0, 1, 2, 5], 1: [3, 4, 6]}
    assert two.load(two.match(9), 7, computed=4) == {0: [5], 1: [4, 6]}


@pytest.mark.slow
@settings(deadline=None, max_examples=25)
@given(st.lists(st.tuples(*(st.integers(0, most) for most in (2, 2, 5))), max_size=40))
def test_the_hit_is_the_longest_that_the_splits_can_serve_together(lost):
    splits = [(6,), (3, 3), (1, 5)]
    with ExitStack() as stack:
        store, held = stack.enter_context(opened(named("m"), dram=16 * MIB)), set()
        engines = [Engine(stack, store, "window", split) for split in splits[:2]]
        engines.append(Engine(stack, store, "window", splits[2], splits[:2]))
        for number, table, block in np.ndindex(3, 3, 6):
            if (number, table, block) not in lost and (number + table + block) % 3:
                engines[number].save(range(block, block + 1), [table])
                held.add((table, block))
        usable = [
            end
            for end in range(7)
            if all((2, block) in held for block in range(end))
            and all((t, block) in held for t in (0, 1) for block in range(max(0, end - 2), end))
        ]
        match = engines[2].match(6)
        assert match.longest() == usable[-1] * B
        engines[2].load(match, usable[-1])


def test_windows_of_a_long_prompt_are_found_after_a_gap(stack, store):
    """For a long prompt, sliding-window blocks are looked up only near the full-attention
    hit's end.
    """
    one = Engine(stack, store, "window", (6,))
    two = Engine(stack, store, "window", (3, 3), [(6,)])
    two.save(range(4))
    one.save(range(4, 8))
    assert two.match(9000).longest() == 8 * B


@pytest.mark.parametrize("other", [{"tenant": "other"}, {"weights": "other"}, {"model": "other"}])
def test_another_tenant_model_or_weights_is_a_miss(stack, store, other):
    Engine(stack, store, "full", (3, 3), **other).save(range(2))
    assert Engine(stack, store, "full", (6,), [(3, 3)]).match(2).longest() == 0
    assert Engine(stack, store, "full", (6,), [(3, 3)], **other).match(2).longest() == 2 * B


def test_a_load_from_two_splits_ends_as_one_and_fails_if_either_has_lost_a_block(stack, store):
    one = Engine(stack, store, "full", (6,), [(3, 3)])
    two = Engine(stack, store, "full", (3, 3))
    one.save(range(1))
    two.save(range(1, 2))
    match = one.match(2)
    two.stores[0].remove(two.stores[0].keys(range(2 * B)))
    one.begin_load(match, 2)
    cache = one.workers[0].caches[0]
    cache.fence([page_of(0, 0), page_of(0, 1)])
    drained = cache.drain()
    assert (drained.failed_loads, drained.failed_pages) == ({"load"}, {page_of(0, 1)})


def test_some_layers_of_a_group_are_one_run_and_are_only_loaded(stack, store):
    two = Engine(stack, store, "full", (3, 3), [(6,)])
    (worker, _), other = two.workers, two.stores[1]
    keys, layer = other.keys(range(B)), worker.pages[name_of(0)]
    cache, spans = worker.caches[1], [Span(0, 0, [1])]
    for words, call in (
        ("only some layers", lambda: cache.save(keys, spans, tag=0)),
        ("only some layers", lambda: cache.save_layers(keys, spans, tag=0)),
        ("only some layers", lambda: cache.load_layers(keys, spans, tag=0)),
        ("without a gap", lambda: other.register_groups({0: [layer, None] * 3})),
        ("without a gap", lambda: other.register_groups({0: [None] * 6})),
        ("2 equal layers do not", lambda: other.register_groups({0: [layer, None]})),
    ):
        with pytest.raises(kvstore.InvalidArgument, match=words):
            call()
    assert other.usage().blocks == 0


@pytest.mark.parametrize("model", ["full", "window"])
def test_a_request_counts_once_with_the_hits_of_all_splits(stack, store, model):
    Engine(stack, store, model, (3, 3)).save(range(3))
    engine = Engine(stack, store, model, (6,), others=[(3, 3)])
    assert engine.match(4).longest() == 3 * B
    engine.splits.match_async(engine.keys, again=True).wait()
    assert (store.demand().tokens, store.demand().hit_ratio) == (4 * B, 0.75)
