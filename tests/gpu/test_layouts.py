"""Compares a CPU build of the gather/scatter kernel with numpy, on vLLM's KV layouts."""

import itertools
from contextlib import ExitStack

import numpy as np
import pytest
from builders import MIB
from gpu import VLLM_LAYOUTS, counted, vllm_layers, wait_until_pinned
from hypothesis import given, settings
from hypothesis import strategies as st

from kvstore import GroupSpec, KVGroup, Span

PAGES, BLOCKS, TOKENS = 6, 4, 16
DTYPES = {1: "uint8", 2: "float16", 4: "float32"}
NAMES = itertools.count()

groups = st.fixed_dictionaries(
    {
        "layers": st.integers(1, 3),
        "kv_heads": st.sampled_from([1, 2, 4, 8]),
        "head_dim": st.sampled_from([1, 3, 6, 20, 64, 128]),
        "dtype": st.sampled_from(list(DTYPES.values())),
    }
)
engines = st.fixed_dictionaries(
    {
        "ranks": st.sampled_from([1, 2, 4]),
        "layout": st.sampled_from(VLLM_LAYOUTS),
        "kernel_blocks": st.sampled_from([1, 2]),
        "pages": st.permutations(range(PAGES)).map(lambda pages: pages[:BLOCKS]),
        "by_layer": st.booleans(),
    }
)


def noise(random, shape, dtype):
    size = int(np.prod(shape)) * np.dtype(dtype).itemsize
    return random.integers(0, 256, size, np.uint8).view(dtype).reshape(shape)


class Rank:
    """One worker, whose pages start with random data. `expected` is what they should hold."""

    def __init__(self, gpu, store, engine, random):
        self.spec, self.pages, self.layers = store.spec, engine["pages"], {}
        for number, group in enumerate(self.spec.groups):
            heads = max(1, group.kv_heads // self.spec.world_size)
            shape = (group.layers, PAGES, heads, TOKENS, group.head_dim)
            self.layers[number] = vllm_layers(
                gpu, engine["layout"], shape, group.dtype, engine["kernel_blocks"]
            )
        self.views = [layer.there for layers in self.layers.values() for layer in layers]
        self.expected = [noise(random, view.shape, view.dtype) for view in self.views]
        self.compute()
        self.cache = store.register_groups(self.layers)

    def expect(self, truth):
        """Updates `expected` from one array per group: (block, layer, K | V, head, token,
        element).
        """
        layers = iter(self.expected)
        for kv in truth:
            first = self.spec.rank * kv.shape[3] // self.spec.world_size
            for number in range(kv.shape[1]):
                layer = next(layers)
                own = kv[:, number, :, first : first + layer.shape[2]]
                layer[self.pages] = own.reshape(BLOCKS, *layer.shape[1:])

    def compute(self):
        for view, expected in zip(self.views, self.expected, strict=True):
            view[...] = expected

    def check(self):
        for view, expected in zip(self.views, self.expected, strict=True):
            assert view.tobytes() == expected.tobytes()


@pytest.mark.slow
@pytest.mark.parametrize("way", ["local", "shm", "tcp", "ucx"], indirect=True)
def test_any_engine_reads_what_any_other_has_saved(way, gpu):
    @settings(max_examples=60 if way.local else 15, deadline=None)
    @given(st.lists(groups, min_size=1, max_size=2), engines, engines)
    def check(geometries, writer, reader):
        random = np.random.default_rng(0)
        kinds = [KVGroup("full", name=str(i), **each) for i, each in enumerate(geometries)]
        spec = GroupSpec(f"layouts {next(NAMES)}", groups=kinds)
        truth = [
            noise(random, (BLOCKS, g.layers, 2, g.kv_heads, TOKENS, g.head_dim), g.dtype)
            for g in kinds
        ]
        with way.opened(spec, dram=16 * MIB) as store, ExitStack() as stack:

            def ranks(engine):
                for number in range(engine["ranks"]):
                    own = stack.enter_context(store.attach(spec.with_rank(number, engine["ranks"])))
                    rank = Rank(gpu, own, engine, random)
                    if way.shares_memory:
                        wait_until_pinned(own)
                    rank.expect(truth)
                    yield rank, own

            keys = store.keys(range(BLOCKS * TOKENS))
            for rank, own in ranks(writer):
                rank.compute()
                spans = [Span(group, 0, rank.pages) for group in rank.layers]
                save(rank, own.keys(range(BLOCKS * TOKENS)), spans, writer["by_layer"])
                rank.check()
            assert store.match_groups(keys).longest() == BLOCKS * TOKENS
            for rank, own in ranks(reader):
                shards = [min(writer["ranks"], kind.kv_heads) for kind in kinds]
                spans = [Span(of, 0, rank.pages, [shards[of]] * BLOCKS) for of in rank.layers]
                by_layer = reader["by_layer"] and reader["ranks"] == writer["ranks"]
                counted(gpu)
                load(rank, own.keys(range(BLOCKS * TOKENS)), spans, by_layer)
                rank.check()
                counts = counted(gpu)
                assert counts.launches > 0
                if way.shares_memory:
                    assert counts.registered_bytes == sum(v[:BLOCKS].nbytes for v in rank.views)

    check()


def save(rank, keys, spans, by_layer):
    if by_layer:
        for group, one in rank.cache.save_layers(keys, spans, tag="save"):
            with one:
                for layer in range(len(rank.layers[group])):
                    one.layer(layer)
    else:
        rank.cache.save(keys, spans, tag="save")
    rank.cache.fence()
    drained = rank.cache.drain()
    assert (drained.saved, drained.failed_saves) == ({"save"}, set())


def load(rank, keys, spans, by_layer):
    (rank.cache.load_layers if by_layer else rank.cache.load)(keys, spans, tag="load")
    rank.cache.fence()
    drained = rank.cache.drain()
    assert (drained.loaded, drained.failed_loads) == ({"load"}, set())
