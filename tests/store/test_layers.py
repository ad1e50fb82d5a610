"""Tests pages saved and loaded layer by layer, in the background."""

import signal
import threading
from contextlib import ExitStack, contextmanager

import numpy as np
import pytest
from nodes import MasterProcess, NodeProcess, until

import kvstore
from kvstore import Status

SPEC = kvstore.BlockSpec("layers", dtype="float16", layers=4, kv_heads=2, head_dim=64)
TOKENS = list(range(16 * 5))
PAGES, OTHERS = [7, 2, 9, 4, 0], [1, 3, 5, 6, 8]


def memory(seed=0):
    """Returns random KV with the axes (layer, page, K | V, head, token, element)."""
    shape = (SPEC.layers, 10, *SPEC.block_shape[1:])
    return np.random.default_rng(seed).integers(1, 30000, shape, np.uint16).view(np.float16)


def same(first, second):
    return np.array_equal(first.view(np.uint8), second.view(np.uint8))


def give_all(save):
    with save:
        for layer in save.missing:
            save.layer(layer)
    return save


@pytest.fixture
def master(tmp_path):
    found = MasterProcess(tmp_path)
    yield found
    found.kill()


def there_and_back(store):
    kv, computed, keys = memory(1), memory(2), store.keys(TOKENS)
    cache = store.register_paged(list(kv))
    with cache.save_layers(keys, PAGES, tag="saved") as save:
        for layer in range(SPEC.layers):
            kv[layer] = computed[layer]  # Each layer gets its KV only just before it is saved.
            save.layer(layer)
        until(lambda: store.usage().granted_blocks == len(PAGES))
        assert store.match_prefix(keys).blocks == 0
    assert save.wait().stored == len(PAGES)
    assert store.wait(keys, 10)
    whole = np.zeros((len(PAGES), *SPEC.block_shape), np.float16)
    assert store.get(keys, whole).ok
    assert same(whole, computed[:, PAGES].swapaxes(0, 1).copy())
    load = cache.load_layers(keys, OTHERS, tag="loaded")
    for layer in range(SPEC.layers):
        assert load.wait_layer(layer) == len(OTHERS)
        assert same(kv[layer, OTHERS], computed[layer, PAGES])
    assert load.wait().ok
    assert cache.drain() == kvstore.Drained({"saved"}, {"loaded"}, set(), set())


@pytest.mark.parametrize("way", ["local", "shm", "tcp", "ucx"], indirect=True)
def test_blocks_appear_only_whole_and_come_back_layer_by_layer(way):
    with way.opened(SPEC) as store:
        there_and_back(store)


def test_also_in_a_cluster_where_a_save_can_name_its_node(tmp_path, master):
    with (
        NodeProcess(tmp_path, master=master.address) as first,
        NodeProcess(tmp_path, master=master.address) as second,
        kvstore.connect(master.address, SPEC, timeout_s=10, match_timeout_s=10) as store,
    ):
        until(lambda: store.usage().pool_bytes == 2 * 8 << 20)
        there_and_back(store)
        cache = store.register_paged(list(memory()))
        for number, node in enumerate([first, second] * 4):
            keys = store.keys([number + 1] * len(TOKENS))
            if number < 4:
                cache.save(keys, PAGES, tag=number, node=node.address)
            else:
                give_all(cache.save_layers(keys, PAGES, node=node.address))
            assert store.wait(keys, 10)
            assert store.match_prefix(keys).by_node == {node.address: len(PAGES)}
        with kvstore.connect(master.address, SPEC, timeout_s=10, replicas=2) as twice:
            keys = twice.keys([99] * len(TOKENS))
            assert give_all(twice.register_paged(list(memory())).save_layers(keys, PAGES)).wait().ok
            until(lambda: list(store.match_prefix(keys).by_node.values()) == [len(PAGES)] * 2)


@pytest.mark.parametrize("tag", [None, 1])
def test_pages_are_a_layer_wise_calls_also_between_two_layers(tag):
    with kvstore.open(SPEC, dram="8MiB") as store:
        cache, keys = store.register_paged(list(memory())), store.keys(TOKENS)
        save = cache.save_layers(keys, PAGES, tag=tag)
        for call in (cache.load, cache.load_layers):
            with pytest.raises(kvstore.BufferBusy):
                call(keys, PAGES)
        cache.fence()
        assert save.done()
        gate = threading.Event()
        cache._layer_loads.submit(gate.wait, 30)
        load = cache.load_layers(keys, OTHERS, tag=tag)
        for call in (cache.save, cache.save_layers, cache.load, cache.load_layers):
            with pytest.raises(kvstore.BufferBusy):
                call(keys, OTHERS, tag=2)
        gate.set()
        cache.fence()
        assert load.done()


def test_a_save_that_waits_for_room_holds_up_no_earlier_one():
    """The pool has room for only one of the two saves at a time."""
    with kvstore.open(SPEC, dram="8MiB", timeout_s=30) as store:
        count = (5 << 20) // SPEC.block_bytes
        cache = store.register_paged(list(np.ones((4, count, *SPEC.block_shape[1:]), np.float16)))
        saves = [cache.save_layers(store.keys([n] * 16 * count), range(count)) for n in range(2)]
        assert [save.wait(20).stored for save in list(map(give_all, saves))] == [count] * 2


@pytest.mark.parametrize("way", ["local", "tcp"], indirect=True)
@pytest.mark.parametrize("end", ["abort", "fence", "a layer is missing", "raises"])
def test_a_save_that_is_not_whole_leaves_nothing(way, end):
    with way.opened(SPEC) as store:
        cache, keys = store.register_paged(list(memory())), store.keys(TOKENS)
        save = cache.save_layers(keys, PAGES, tag=1)
        save.layer(2)
        with pytest.raises(kvstore.InvalidArgument, match="given before"):
            save.layer(2)
        with pytest.raises(kvstore.InvalidArgument, match="from 0 to 3"):
            save.layer(4)
        with pytest.raises(kvstore.BufferBusy):
            cache.load_layers(keys, PAGES)
        if end == "abort":
            save.abort()
        elif end == "fence":
            cache.fence(PAGES[:1])
        elif end == "raises":
            with pytest.raises(KeyError), save:
                raise KeyError
        else:
            with pytest.raises(kvstore.InvalidArgument, match="layer 0 was not given"):
                save.commit()
        until(save.done)
        assert set(save.wait().codes) == {Status.CANCELLED}
        assert cache.drain().failed_saves == {1}
        assert store.usage().slots == 0


@pytest.mark.parametrize("way", ["local", "tcp"], indirect=True)
def test_a_load_takes_the_leading_blocks_that_are_held(way):
    with way.opened(SPEC) as store:
        kv, keys = memory(), store.keys(TOKENS)
        cache, before = store.register_paged(list(kv)), kv.copy()
        assert cache.load_layers(keys, OTHERS).wait_layer(3) == 0
        assert cache.save(keys[:3], PAGES[:3]).ok
        load = cache.load_layers(keys, OTHERS[1:], skip_blocks=1, tag=1)
        assert load.wait_layer(3) == 2
        assert load.wait().codes.tolist() == [Status.OK] * 2 + [Status.MISS] * 2
        assert cache.drain().failed_pages == set(OTHERS[3:])
        assert same(kv[:, OTHERS[1:3]].copy(), before[:, PAGES[1:3]].copy())
        assert same(kv[:, OTHERS[3:]].copy(), before[:, OTHERS[3:]].copy())


def test_a_node_that_dies_between_two_layers_fails_the_calls(tmp_path):
    node = NodeProcess(tmp_path)
    with kvstore.connect(node.address, SPEC, transport="tcp", timeout_s=2) as store:
        cache, keys = store.register_paged(list(memory())), store.keys(TOKENS)
        with cache.save_layers(keys, PAGES, tag=1) as save:
            save.layer(0)
            until(lambda: store.usage().granted_blocks == len(PAGES))
            node.kill()
            save.layer(1)
            save.layer(2)
            until(lambda: cache.drain().failed_saves == {1})
            # An engine still submits the remaining layers after a failure.
            for layer in save.missing:
                save.layer(layer)
        assert set(save.wait(30).codes) == {Status.UNAVAILABLE}
        assert cache.load_layers(keys, OTHERS, tag=2).wait_layer(0, 30) == 0
        cache.fence()
        assert cache.drain() == kvstore.Drained(set(), {2}, set(OTHERS), set())


def test_a_store_that_is_closed_ends_its_saves():
    with kvstore.open(SPEC, dram="8MiB") as store:
        save = store.register_paged(list(memory())).save_layers(store.keys(TOKENS), PAGES)
    with pytest.raises(kvstore.StoreClosed):
        give_all(save).wait(30)


@pytest.mark.parametrize("sizes", [(3000, 5000, 100), (1 << 20, 1 << 19, 1 << 19, 7)])
def test_groups_with_opaque_layers_of_any_size(sizes):
    groups = [
        kvstore.KVGroup(dtype="float16", layers=4, kv_heads=2, head_dim=64),
        kvstore.KVGroup("latent", block_bytes=sum(sizes), dtype="uint8"),
    ]
    rng = np.random.default_rng(3)
    opaque = rng.integers(0, 256, (10, sum(sizes)), np.uint8)
    layers = {0: list(memory()), 1: np.split(opaque, np.cumsum(sizes[:-1]), axis=1)}
    with kvstore.open(kvstore.GroupSpec("two", groups=groups), dram="64MiB", timeout_s=30) as store:
        cache, keys = store.register_groups(layers), store.keys(TOKENS)
        spans = [kvstore.Span(group, 0, PAGES) for group in layers]
        for _, save in cache.save_layers(keys, spans, tag=1):
            for layer in reversed(save.missing):
                save.layer(layer)
            save.commit()
        cache.fence()
        spans = store.match_groups(keys).spans(len(TOKENS), [OTHERS, OTHERS])
        loads = cache.load_layers(keys, spans, tag=2)
        assert [group for group, _ in loads] == [0, 1]
        for group, load in loads:
            for number, layer in enumerate(layers[group]):
                assert load.wait_layer(number) == len(OTHERS)
                assert same(layer[OTHERS], layer[PAGES])


@pytest.mark.parametrize("direction", ["load", "save"])
def test_ctrl_c_in_a_wait_is_raised_once_the_call_has_let_go_of_its_pages(tmp_path, direction):
    with (
        NodeProcess(tmp_path) as node,
        kvstore.connect(node.address, SPEC, timeout_s=60) as store,
        ExitStack() as frozen,
    ):
        cache, keys = store.register_paged(list(memory())), store.keys(TOKENS)
        assert give_all(cache.save_layers(keys, PAGES)).wait().ok
        frozen.enter_context(node.paused())
        if direction == "load":
            call = cache.load_layers(keys, OTHERS)
        else:
            call = give_all(cache.save_layers(store.keys(range(1, 81)), OTHERS))
        thaw = threading.Thread(target=lambda: until(lambda: call._cancelled) or frozen.close())
        with pytest.raises(KeyboardInterrupt), interrupted_in("wait_for", then=thaw.start):
            call.wait()
        assert call.done()
        thaw.join()
        assert set(call.wait().codes) == {Status.CANCELLED}
        assert store.usage().commits == len(PAGES)


@contextmanager
def interrupted_in(function, then):
    """Simulates Ctrl-C inside `function`, by sending signals until one arrives during that call."""
    ended, thread = threading.Event(), threading.get_ident()

    def handle(_, frame):
        if frame.f_back.f_code.co_name == function and not ended.is_set():
            ended.set()
            then()
            raise KeyboardInterrupt

    def send():
        while not ended.wait(0.05):
            signal.pthread_kill(thread, signal.SIGUSR1)

    before = signal.signal(signal.SIGUSR1, handle)
    (sender := threading.Thread(target=send)).start()
    try:
        yield
    finally:
        ended.set()
        sender.join()
        signal.signal(signal.SIGUSR1, before)
