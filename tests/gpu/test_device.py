"""Tests that every transport accepts arrays in GPU memory, using the fake CUDA driver."""

import threading
from typing import Any

import numpy as np
import pytest
from gpu import DeviceArray
from nodes import until
from ways import PLAIN, Way

import kvstore
from kvstore.errors import DeviceFailed, InvalidArgument, SpecMismatch

MIB = 1 << 20
SPEC = kvstore.BlockSpec("gpu", dtype="float16", layers=2, kv_heads=4, head_dim=64, block_tokens=16)
BLOCKS = 9


def some_kv(count: int = BLOCKS, seed: int = 0) -> Any:
    assert SPEC.block_shape is not None
    bits = np.random.default_rng(seed).integers(0, 1 << 15, (count, *SPEC.block_shape), np.uint16)
    return bits.view("f2")


def same(a: Any, b: Any) -> bool:
    return bool((a.view("u2") == b.view("u2")).all())


@pytest.mark.parametrize("way", [*PLAIN, "ucx"], indirect=True)
def test_blocks_on_a_gpu_are_put_and_got_by_every_call(way: Way, gpu: Any) -> None:
    kv = some_kv()
    with way.opened(SPEC, dram=8 * MIB) as store:
        keys = store.keys(range(16 * BLOCKS))
        source = DeviceArray.zeros(gpu, kv.shape, "f2")
        source.compute(kv)  # The put must wait for this pending kernel.
        assert store.put(keys, source).stored == BLOCKS
        on_host = np.zeros_like(kv)
        assert store.get(keys, on_host).ok
        assert same(on_host, kv)

        target = DeviceArray.zeros(gpu, kv.shape, "f2")
        # A kernel is still writing to the target when the get starts.
        target.compute(some_kv(seed=1))
        assert store.get(keys, target).ok
        assert same(target.there, kv)
        with store.match_prefix(keys) as hit:
            part = target.as_(target.there[:, 0])
            target.compute(np.zeros_like(kv))
            assert hit.read_layer(0, part).ok
            assert same(target.there[:, 0], kv[:, 0])
            assert not target.there[:, 1].any()
            rows = [target.as_(row) for row in target.there]
            assert hit.read(rows).ok
            assert same(target.there, kv)

        source.compute(some_kv(seed=2))
        names = [bytes([i]) for i in range(BLOCKS)]
        assert store.put_async(names, source).wait().ok
        target.compute(np.zeros_like(kv))
        assert store.get_async(names, target).wait().ok
        assert same(target.there, some_kv(seed=2))
        store.clear()


def test_a_strided_view_of_a_gpu_is_its_elements(gpu: Any) -> None:
    kv = some_kv()
    with kvstore.open(SPEC, dram=8 * MIB) as store:
        memory = DeviceArray.zeros(gpu, (2, 16, BLOCKS, 2, 4, 64), "f2")
        view = memory.as_(memory.there.transpose(2, 0, 3, 4, 1, 5)[::-1])
        view.there[...] = kv
        assert store.put(store.keys(range(16 * BLOCKS)), view).ok
        view.there[...] = 0
        assert store.get(store.keys(range(16 * BLOCKS)), view).ok
        assert same(view.there, kv)


def test_a_short_block_leaves_the_rest_of_its_target(gpu: Any) -> None:
    with kvstore.open(kvstore.BlockSpec("any", block_bytes=None), dram=8 * MIB) as store:
        assert store.put(["short"], [b"0123456789"]).ok
        memory = DeviceArray.zeros(gpu, (8, 4), "u1")
        memory.there[...] = 1
        for there in (memory.there[None], memory.there.T[None]):
            target = memory.as_(there)
            assert store.get(["short"], target).nbytes[0] == 10
            flat = there.reshape(-1)
            assert flat[:10].tobytes() == b"0123456789"
            assert (flat[10:] == 1).all()
            memory.there[...] = 1


def test_memory_that_cannot_be_used_is_refused(gpu: Any) -> None:
    kv = some_kv(2)
    there = DeviceArray.zeros(gpu, kv.shape, "f2")
    with kvstore.open(SPEC, dram=8 * MIB) as store:
        keys = store.keys(range(32))
        for mixed in ([there.as_(there.there[0]), kv[0]], [kv[0], there.as_(there.there[0])]):
            with pytest.raises(InvalidArgument, match="block 1 is not on the same device"):
                store.put(keys, mixed)
        stray = there.as_(there.there)
        stray.shift = 0
        with pytest.raises(InvalidArgument, match=r"tell whose memory.*copy it to the CPU first"):
            store.put(keys, stray)
        there.read_only = True
        with pytest.raises(InvalidArgument, match="read-only"):
            store.get(keys, there)
        with pytest.raises(SpecMismatch, match="is int16, the spec says float16"):
            store.put(keys, there.as_(there.there.view("i2")))


@pytest.mark.parametrize("way", [*PLAIN, "ucx"], indirect=True)
def test_pages_on_a_gpu_move_layer_by_layer(way: Way, gpu: Any) -> None:
    kv, pages = some_kv(), list(range(BLOCKS))
    layers = [DeviceArray.zeros(gpu, kv[:, 0].shape, "f2") for _ in range(SPEC.layers)]
    layers[1].stream = layers[0].stream
    with way.opened(SPEC, dram=8 * MIB) as store:
        keys, cache = store.keys(range(16 * BLOCKS)), store.register_paged(layers)
        with cache.save_layers(keys, pages) as save:
            for number, layer in enumerate(layers):
                # The save must wait for this pending kernel.
                layer.compute(kv[:, number], after_us=20_000)
                save.layer(number)
        assert save.wait().stored == BLOCKS
        load = cache.load_layers(keys, pages[::-1])
        for number, layer in enumerate(layers):
            assert load.wait_layer(number) == BLOCKS
            assert same(layer.there[::-1], kv[:, number])
        assert load.wait().ok


def test_a_layer_wise_load_of_some_blocks_waits_for_the_callers_stream(gpu: Any) -> None:
    """As in torch, the loading thread's current CUDA stream differs from the caller's."""
    kv = some_kv()
    layers = [DeviceArray.zeros(gpu, kv[:, 0].shape, "f2") for _ in range(SPEC.layers)]
    with kvstore.open(SPEC, dram=8 * MIB, timeout_s=30) as store:
        keys, cache = store.keys(range(16 * BLOCKS)), store.register_paged(layers)
        assert store.put(keys[:3], kv[:3]).ok
        gate = threading.Event()
        cache._layer_loads.submit(gate.wait, 30)
        # A pending kernel is zeroing the pages.
        layers[0].compute(np.zeros_like(kv[:, 0]), after_us=100_000)
        load = cache.load_layers(keys, range(BLOCKS))
        layers[0].stream = gpu.fake_stream()
        gate.set()
        assert load.wait_layer(1) == 3
        gpu.fake_settle()
        assert same(layers[0].there[:3], kv[:3, 0])


def test_a_layer_that_does_not_leave_the_gpu_stores_nothing(gpu: Any) -> None:
    layers = [DeviceArray.zeros(gpu, some_kv()[:, 0].shape, "f2") for _ in range(SPEC.layers)]
    with kvstore.open(SPEC, dram=8 * MIB) as store:
        keys, cache = store.keys(range(16 * BLOCKS)), store.register_paged(layers)
        gpu.fake_fail_copy(0, False)
        with cache.save_layers(keys, range(BLOCKS)) as save:
            save.layer(0)
            save.layer(1)
        with pytest.raises(DeviceFailed):
            save.wait(30)
        assert store.usage().slots == 0
        with store.writing(keys) as writing:
            for number, layer in enumerate(layers):
                writing.layer(number, layer)
        assert store.match_prefix(keys).blocks == BLOCKS


def test_a_gpu_that_fails_is_an_error_with_its_words(gpu: Any, caplog: Any) -> None:
    kv = some_kv()
    there = DeviceArray.zeros(gpu, kv.shape, "f2")
    there.there[...] = kv
    with kvstore.open(SPEC, dram=8 * MIB) as store:
        keys = store.keys(range(16 * BLOCKS))
        for late in (False, True):
            gpu.fake_fail_copy(0, late)
            with pytest.raises(DeviceFailed, match=r"CUDA cannot .*illegal memory access"):
                store.put(keys, there)
            assert not store.exists(keys).any()
        assert store.put(keys, there).ok
        cache = store.register_paged([there.as_(layer) for layer in there.there.swapaxes(0, 1)])
        gpu.fake_fail_copy(0, False)
        cache.load(keys, range(BLOCKS), tag="lost")
        cache.fence()
        assert cache.drain().failed_pages == set(range(BLOCKS))
        assert "illegal memory access" in caplog.text
        assert cache.load(keys, range(BLOCKS)).ok


# ---- torch ---------------------------------------------------------------------------------------


@pytest.fixture
def torch_on_gpu(gpu: Any, monkeypatch: pytest.MonkeyPatch) -> Any:
    """Provides a function that wraps fake GPU arrays as torch CUDA tensors."""
    torch = pytest.importorskip("torch")

    class Stream:
        cuda_stream = gpu.fake_stream()

    class OnGpu(torch.Tensor):
        shift = 0
        is_cpu = property(lambda _: False)
        is_cuda = property(lambda _: True)

        def data_ptr(self) -> int:
            return int(super().data_ptr()) + OnGpu.shift

    def put_there(memory: DeviceArray) -> Any:
        memory.stream = Stream.cuda_stream
        OnGpu.shift = memory.shift
        return torch.from_numpy(memory.there).as_subclass(OnGpu)

    monkeypatch.setattr(torch.cuda, "current_stream", lambda _: Stream)
    return put_there


@pytest.mark.slow
def test_an_engines_pages_on_a_gpu(torch_on_gpu: Any, gpu: Any) -> None:
    """The layout is vLLM's (page, token, head) with separate K and V, so heads are interleaved."""
    kv, pages = some_kv(), 12
    memory = DeviceArray.zeros(gpu, (2, 2, pages, 16, 4, 64), "f2")
    tensor = torch_on_gpu(memory)
    layers = [tuple(half.permute(0, 2, 1, 3) for half in layer) for layer in tensor]
    order = [5, 2, 0, 6, 1, 3, 4, 11, 9]
    held = np.zeros_like(memory.there)
    held[:, :, order] = kv.transpose(1, 2, 0, 4, 3, 5)
    with kvstore.open(SPEC, dram=8 * MIB) as store:
        keys = store.keys(range(16 * BLOCKS))
        cache = store.register_paged(layers)
        memory.compute(held)
        cache.save(keys, order, tag="prefill")
        until(lambda: cache.drain().saved == {"prefill"})
        plain = np.zeros_like(kv)
        assert store.get(keys, plain).ok
        assert same(plain, kv)

        store.remove(keys[7:8])
        memory.compute(np.ones_like(held))
        result = cache.load(keys, order)
        assert result.blocks == 7
        assert result[7] is kvstore.Status.MISS
        for block, page in enumerate(order):
            found = memory.there[:, :, page].transpose(0, 1, 3, 2, 4)
            assert (found == 1).all() if block == 7 else same(found.copy(), kv[block])
        assert (memory.there[:, :, [7, 8, 10]] == 1).all()
