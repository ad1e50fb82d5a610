"""Tests that blocks saved from any engine page layout load correctly into any other."""

import ctypes
import threading
from collections.abc import Callable, Iterator
from typing import Any

import numpy as np
import numpy.typing as npt
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from nodes import NodeProcess, until
from ways import PLAIN, Nodes, Way

import kvstore
from kvstore.errors import BufferBusy, InvalidArgument, SpecMismatch, StoreClosed

Array = npt.NDArray[Any]
MIB = 1 << 20
PAGES = 7

# ---- layouts -------------------------------------------------------------------------------------
# Each makes memory for a shape (page, K | V, head, token, element) and returns the layer's view.


def _permuted(*order: int) -> Callable[[tuple[int, ...], str], Array]:
    def make(shape: tuple[int, ...], dtype: str) -> Array:
        memory = np.zeros([shape[axis] for axis in order], dtype)
        return memory.transpose(np.argsort(order))

    return make


def _apart(shape: tuple[int, ...], dtype: str) -> tuple[Array, Array]:
    one = (shape[0], *shape[2:])
    return np.zeros(one, dtype), np.zeros(one, dtype)


def _transposed_k(shape: tuple[int, ...], dtype: str) -> tuple[Array, Array]:
    pages, _, heads, tokens, dim = shape
    memory = np.zeros((pages, 2, heads, tokens * dim), dtype)
    k = memory[:, 0].reshape(pages, heads, dim, tokens).transpose(0, 1, 3, 2)
    return k, memory[:, 1].reshape(pages, heads, tokens, dim)


LAYOUTS = {
    "as stored": _permuted(0, 1, 2, 3, 4),
    "K | V first": _permuted(1, 0, 2, 3, 4),
    "token first": _permuted(0, 1, 3, 2, 4),
    "K and V of a cell touch": _permuted(0, 3, 2, 1, 4),
    "page last": _permuted(1, 2, 3, 4, 0),
    "apart": _apart,
    "K transposed": _transposed_k,
}


def one_tensor(spec: kvstore.BlockSpec, dtype: str) -> Array:
    """Returns a tensor indexed by layer first, in which each page's layers are contiguous."""
    assert spec.block_shape is not None
    return np.zeros((PAGES, *spec.block_shape), dtype).transpose(1, 0, 2, 3, 4, 5)


def make_layers(spec: kvstore.BlockSpec, layout: str, dtype: str) -> Any:
    if layout == "layers in one tensor":
        return one_tensor(spec, dtype)
    assert spec.block_shape is not None
    return [LAYOUTS[layout]((PAGES, *spec.block_shape[1:]), dtype) for _ in range(spec.layers)]


def write(layers: Any, page: int, block: Array) -> None:
    """Writes `block`, of shape (layer, K | V, head, token, element), to a page with plain numpy."""
    for layer, values in zip(layers, block, strict=True):
        if isinstance(layer, tuple):
            layer[0][page], layer[1][page] = values
        else:
            layer[page] = values


def read(layers: Any, page: int) -> Array:
    return np.stack(
        [
            np.stack([half[page] for half in layer]) if isinstance(layer, tuple) else layer[page]
            for layer in layers
        ]
    )


def spec_of(dtype: str = "float16", **fields: Any) -> kvstore.BlockSpec:
    given = {"layers": 2, "kv_heads": 2, "head_dim": 24, "block_tokens": 16, **fields}
    return kvstore.BlockSpec("paged", dtype=dtype, **given)


def blocks_of(spec: kvstore.BlockSpec, dtype: str, count: int, seed: int = 0) -> Array:
    """Returns blocks of random bits, viewed as `dtype`."""
    assert spec.block_bytes is not None
    bits = np.random.default_rng(seed).integers(0, 256, (count, spec.block_bytes), np.uint8)
    return bits.view(dtype).reshape(count, *spec.block_shape or ())


def same(a: Array, b: Array) -> bool:
    return np.ascontiguousarray(a).tobytes() == np.ascontiguousarray(b).tobytes()


# ---- every transport -----------------------------------------------------------------------------


@pytest.fixture(scope="module", params=PLAIN)
def shared_way(request: pytest.FixtureRequest, nodes: Nodes, tmp_path_factory: Any) -> Way:
    return Way(request.param, nodes, tmp_path_factory.mktemp("way"))


# Maps a spec's dtype to the numpy dtype of its arrays; raw bytes are valid for any dtype.
DTYPES = {"float32": "f4", "float16": "f2", "int8": "i1", "float8_e4m3fn": "u1", "float64": "f8"}


@given(
    dtype=st.sampled_from(sorted(DTYPES)),
    layouts=st.tuples(*[st.sampled_from([*LAYOUTS, "layers in one tensor"])] * 2),
    shape=st.tuples(st.integers(1, 3), st.integers(1, 2), st.integers(1, 40), st.integers(1, 40)),
    rank=st.integers(0, 1),
    data=st.data(),
)
@settings(max_examples=60, deadline=None)
def test_what_one_layout_saves_any_other_loads(
    shared_way: Way,
    dtype: str,
    layouts: tuple[str, str],
    shape: tuple[int, int, int, int],
    rank: int,
    data: st.DataObject,
) -> None:
    layers, heads, tokens, dim = shape
    spec = spec_of(
        dtype,
        layers=layers,
        kv_heads=2 * heads,
        block_tokens=tokens,
        head_dim=dim,
        rank=rank,
        world_size=2,
    )
    count = data.draw(st.integers(1, PAGES))
    skip = data.draw(st.integers(0, count - 1))
    source, target = (make_layers(spec, layout, DTYPES[dtype]) for layout in layouts)
    blocks = blocks_of(spec, DTYPES[dtype], count)
    from_pages = data.draw(st.permutations(range(PAGES)))[:count]
    to_pages = data.draw(st.permutations(range(PAGES)))[:count]
    for page, block in zip(from_pages, blocks, strict=True):
        write(source, page, block)
    with shared_way.opened(spec) as store:
        keys = store.keys(range(count * tokens))
        saving, loading = store.register_paged(source), store.register_paged(target)
        assert saving.save(keys[:skip], from_pages[:skip]).ok
        result = saving.save(keys, from_pages[skip:], skip_blocks=skip)
        assert result.stored == count - skip
        plain = np.zeros_like(blocks)
        assert store.get(keys, plain).ok
        # Blocks are stored in the spec's order, whatever the engine's layout.
        assert same(plain, blocks)
        assert loading.load(keys, np.array(to_pages[skip:], np.int32), skip_blocks=skip).ok
        for i, page in enumerate(to_pages):
            expected = blocks[i] if i >= skip else np.zeros_like(blocks[i])
            assert same(read(target, page), expected)
        for page in set(range(PAGES)) - set(to_pages):
            assert not read(target, page).view("u1").any()


class Engine:
    """A fake engine with filled KV pages, a `PagedCache` over them, and one key per page."""

    def __init__(self, store: kvstore.Store, layers: Any = None) -> None:
        self.blocks = blocks_of(store.spec, "f2", PAGES)
        self.layers = make_layers(store.spec, "token first", "f2") if layers is None else layers
        for page in range(PAGES):
            write(self.layers, page, self.blocks[page])
        self.cache = store.register_paged(self.layers)
        self.keys = store.keys(range(PAGES * 16))

    def zero(self) -> None:
        for layer in self.layers:
            layer[...] = 0

    def holds(self, page: int, number: int) -> bool:
        return same(read(self.layers, page), self.blocks[number])


@pytest.fixture
def store() -> Iterator[kvstore.Store]:
    with kvstore.open(spec_of(), dram=8 * MIB, timeout_s=10) as opened:
        yield opened
        opened.audit()


def test_opaque_layers_are_bytes_behind_an_axis_of_pages() -> None:
    spec = kvstore.BlockSpec("latent", block_bytes=3 * 5 * 6 * 2)
    layers = np.random.default_rng(0).integers(0, 99, (3, 4, 5, 6)).astype("u2")
    with kvstore.open(spec, dram=8 * MIB) as store:
        cache = store.register_paged(layers)
        assert cache.save(["a", "b"], [3, 1]).ok
        out = np.zeros((2, 3, 5, 6), "u2")
        assert store.get(["a", "b"], out).ok
        assert same(out, layers[:, [3, 1]].swapaxes(0, 1))


# ---- failed loads --------------------------------------------------------------------------------


def test_a_missing_block_leaves_its_page_and_a_damaged_one_zeroes_it(store: kvstore.Store) -> None:
    engine = Engine(store)
    assert engine.cache.save(engine.keys, range(PAGES)).ok
    assert store.remove(engine.keys[1:2]) == 1
    with store.match_prefix(engine.keys[2:3]) as hit:
        view = hit.views()[0][0]
        damage(view)
        del view
    engine.zero()
    engine.layers[0][...] = 1
    result = engine.cache.load(engine.keys, range(PAGES))
    assert list(result)[:4] == [
        kvstore.Status.OK,
        kvstore.Status.MISS,
        kvstore.Status.CORRUPT,
        kvstore.Status.OK,
    ]
    assert engine.holds(0, 0)
    assert engine.holds(3, 3)
    assert (read(engine.layers, 1)[0] == 1).all()
    assert not read(engine.layers, 2).any()


def damage(view: memoryview) -> None:
    """Changes a byte behind a read-only view."""
    address = np.frombuffer(view, np.uint8).ctypes.data
    (ctypes.c_uint8 * 1).from_address(address + 100)[0] ^= 1


# ---- background transfers ------------------------------------------------------------------------


def drained(cache: kvstore.PagedCache, saved: set[str], loaded: set[str]) -> set[int]:
    """Waits until `drain` has reported each of these tags once. Returns the failed pages."""
    failed: set[int] = set()

    def done() -> bool:
        found = cache.drain()
        assert found.saved <= saved
        assert found.loaded <= loaded
        saved.difference_update(found.saved)
        loaded.difference_update(found.loaded)
        failed.update(found.failed_pages)
        return not saved | loaded

    until(done)
    assert cache.drain() == kvstore.Drained(set(), set(), set(), set())
    return failed


def test_a_tag_is_named_once_when_all_under_it_has_ended(store: kvstore.Store) -> None:
    engine = Engine(store)
    for page in range(3):
        engine.cache.save(engine.keys[: page + 1], [page], skip_blocks=page, tag="a")
    engine.cache.save(engine.keys[:4], [3], skip_blocks=3, tag="b")
    assert drained(engine.cache, {"a", "b"}, set()) == set()
    engine.zero()
    engine.cache.load(engine.keys, range(PAGES), tag="a")  # Only the first 4 blocks are stored.
    assert drained(engine.cache, set(), {"a"}) == {4, 5, 6}
    assert all(engine.holds(page, page) for page in range(4))


def test_a_save_that_did_not_arrive_is_named(tmp_path: Any) -> None:
    with (
        NodeProcess(tmp_path) as node,
        kvstore.connect(node.address, spec_of(), timeout_s=10) as store,
    ):
        engine = Engine(store)
        engine.cache.save(engine.keys[:2], [0, 1], tag="arrives")
        engine.cache.fence()
        node.kill()
        engine.cache.save(engine.keys, range(PAGES), tag="lost", timeout=0.2)
        engine.cache.fence()
        assert engine.cache.drain() == kvstore.Drained({"arrives", "lost"}, set(), set(), {"lost"})


def test_pages_under_way_are_fenced_and_lent(nodes: Nodes, tmp_path: Any) -> None:
    node = nodes.take(dram=8 * MIB)
    with Way("tcp", nodes, tmp_path).connect(node, spec_of()) as store:
        engine = Engine(store)
        assert engine.cache.save(engine.keys, range(PAGES)).ok
        engine.zero()
        engine.cache.load(engine.keys[2:3], [6], tag="slow")
        engine.cache.fence()
        with node.paused():  # The tag must not be reported before its second transfer ends.
            engine.cache.load(engine.keys[:2], [4, 5], tag="slow")
            assert engine.cache.drain().loaded == set()
            engine.cache.fence([0, 1, 6])
            with pytest.raises(BufferBusy):
                engine.cache.load(engine.keys[:1], [5])
            with pytest.raises(BufferBusy):
                engine.cache.save(engine.keys[:1], [4])
            fences = [
                threading.Thread(target=engine.cache.fence, args=args) for args in ((), ([5],))
            ]
            for fence in fences:
                fence.start()
            fences[0].join(0.05)
            assert all(fence.is_alive() for fence in fences)
        for fence in fences:
            fence.join(10)
        assert engine.holds(4, 0)
        assert engine.holds(5, 1)
        assert engine.cache.drain().loaded == {"slow"}
        store.clear()


def test_closing_the_store_ends_what_is_under_way(nodes: Nodes, tmp_path: Any) -> None:
    node = nodes.take(dram=8 * MIB)
    with Way("tcp", nodes, tmp_path).connect(node, spec_of(), timeout_s=1.0) as store:
        engine = Engine(store)
        with node.paused():
            engine.cache.load(engine.keys, range(PAGES), tag="late")
            store.close()
        engine.cache.fence()
        assert drained(engine.cache, set(), {"late"}) == set(range(PAGES))
        with pytest.raises(StoreClosed):
            engine.cache.load(engine.keys, range(PAGES))


# ---- tensors -------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("dtype", "integer"), [("bfloat16", "i2"), ("float8_e4m3fn", "u1"), ("float32", "i4")]
)
def test_tensors_of_an_engine(dtype: str, integer: str) -> None:
    """The layout is vLLM's on a GPU: tokens before heads, with each head's K and V adjacent."""
    torch = pytest.importorskip("torch")
    spec = spec_of(dtype)
    with kvstore.open(spec, dram=8 * MIB, timeout_s=10) as store:
        bits = blocks_of(spec, integer, PAGES)
        memory = torch.zeros(2, PAGES, 16, 2, 2 * 24, dtype=getattr(torch, dtype))
        layers = [
            layer.permute(0, 2, 1, 3).unflatten(-1, (2, 24)).permute(0, 3, 1, 2, 4)
            for layer in memory
        ]
        cache = store.register_paged(layers)
        values = torch.from_numpy(bits).view(getattr(torch, dtype))
        for number, layer in enumerate(layers):
            layer.copy_(values[:, number])
        keys = store.keys(range(PAGES * 16))
        order = [5, 2, 0, 6, 1, 3, 4]
        assert cache.save(keys, order).ok
        assert cache.save(keys, order).count(kvstore.Status.EXISTS) == PAGES
        plain = np.zeros((PAGES, spec.block_bytes or 0), np.uint8)
        assert store.get(keys, plain).ok
        assert same(plain, bits[order])
        store.remove(keys[4:5])
        memory.zero_()
        cache.load(keys[:5], [0, 1, 2, 3, 4], tag="r")
        assert drained(cache, set(), {"r"}) == {4}
        cache.load(keys, [6], skip_blocks=6)
        for page, number in ((0, 0), (1, 1), (2, 2), (3, 3), (6, 6)):
            found = torch.stack([layer[page] for layer in layers])
            assert same(found.view(torch.uint8).numpy(), bits[order[number]])
        assert not any(layer[4:6].view(torch.uint8).any() for layer in layers)
        for wrong in ([0, 0], [0, PAGES]):
            with pytest.raises(InvalidArgument, match=r"pages\[1\] is"):
                cache.load(keys[:2], wrong)


# ---- invalid calls -------------------------------------------------------------------------------


def test_wrong_pages_are_named(store: kvstore.Store) -> None:
    cache, keys = Engine(store).cache, store.keys(range(48))
    for pages, why in (
        ([0, 1], "2 pages for 3 blocks"),
        ([0, 7, 1], r"pages\[1\] is 7; the cache has pages 0 to 6"),
        ([0, 1, -1], r"pages\[2\] is -1"),
        ([0.0, 1.0, 2.0], "float64"),
        ([[0, 1, 2]], "2-dimensional"),
        ("abc", "page numbers"),
    ):
        for call in (cache.save, cache.load):
            with pytest.raises(InvalidArgument, match=why):
                call(keys, pages)
    with pytest.raises(InvalidArgument, match=r"pages\[2\] is 0, a duplicate"):
        cache.load(keys, [0, 1, 0])
    assert cache.save(keys, [0, 0, 0]).ok  # Unlike a load, a save may repeat a page.
    assert cache.save(keys[:0], []).ok
    assert cache.load(keys[:0], []).ok


def test_layers_that_do_not_fit_the_spec_say_how(store: kvstore.Store) -> None:
    one = np.zeros((PAGES, 2, 2, 16, 24), "f2")
    other = np.zeros_like(one)
    wide = np.zeros((PAGES, 4, 2, 16, 24), "f2")[:, :2]
    half = np.zeros((PAGES, 2, 16, 24), "f2")
    read_only = np.zeros_like(one)
    read_only.setflags(write=False)
    for layers, kind, why in (
        ([one], SpecMismatch, "there are 1 layers, the spec says 2"),
        (7, InvalidArgument, "pass"),
        ([one, other.swapaxes(2, 3)], SpecMismatch, "layer 1 has shape .*permute"),
        ([one, np.zeros((PAGES, 2, 2, 32, 24), "f2")], SpecMismatch, "block_tokens=32"),
        ([one, other.astype("f4")], SpecMismatch, "layer 1 is float32, the spec says float16"),
        ([one, other[:3]], InvalidArgument, "layer 1 has 3 pages"),
        ([one, wide], InvalidArgument, "layer 1 has its pages 6144 bytes apart"),
        ([one, one], InvalidArgument, "overlap"),
        ([one, (half, half)], InvalidArgument, "bytes apart|overlap"),
        ([(half, half, half)] * 2, InvalidArgument, "a pair"),
        ([one, read_only], InvalidArgument, "layer 1 is read-only"),
    ):
        with pytest.raises(kind, match=why):
            store.register_paged(layers)
    with (
        kvstore.open(kvstore.BlockSpec("any", block_bytes=None), dram=8 * MIB) as open_size,
        pytest.raises(InvalidArgument, match="block_bytes"),
    ):
        open_size.register_paged([one])
    with (
        kvstore.open(kvstore.BlockSpec("bytes", block_bytes=100), dram=8 * MIB) as bytes_of_100,
        pytest.raises(SpecMismatch, match="has 3072 bytes, the spec's block has 100"),
    ):
        bytes_of_100.register_paged([one])
