"""Tests that integers of NumPy and torch count as ints, and arithmetic on them does not
overflow.
"""

import numpy as np
import pytest

import kvstore

GEOMETRY = {"layers": 2, "kv_heads": 2, "head_dim": 128, "block_tokens": 16}
SPEC = kvstore.BlockSpec("model", dtype="float16", **GEOMETRY)


@pytest.fixture(params=["uint8", "uint64", "array", "torch"])
def number(request):
    if request.param == "torch":
        return pytest.importorskip("torch").tensor
    return getattr(np, request.param)


def test_specs_and_options_keep_them_as_ints(number):
    given = {name: number(value) for name, value in GEOMETRY.items()}
    spec = kvstore.BlockSpec("model", dtype="float16", **given).with_rank(number(1), number(2))
    assert repr(spec) == repr(SPEC.with_rank(1, 2))
    ours, plain = (
        kvstore.GroupSpec("model", groups=[kvstore.KVGroup("window", window_tokens=size, **shape)])
        for size, shape in ((number(200), given), (200, GEOMETRY))
    )
    assert ours.namespace_id == plain.namespace_id
    assert kvstore.Span(number(0), number(200), range(100)).end == 300
    assert type(kvstore.ConnectOptions(replicas=number(2)).replicas) is int
    assert kvstore.StoreOptions(dram=np.int64(1 << 20), timeout_s=number(3)).dram_bytes == 1 << 20


def test_calls_take_them(number):
    kv = np.random.default_rng(0).random((300, *SPEC.block_shape), np.float32).astype(np.float16)
    with kvstore.open(SPEC, dram="32MiB", timeout_s=10) as store:
        keys = store.keys(range(300 * 16))
        assert store.put(keys[:200], kv[:200]).ok
        assert store.put(keys, kv[200:], skip_blocks=number(200), timeout=number(10)).stored == 100
        assert keys[number(1)] == keys[1]
        assert keys.with_rank(number(1), number(2)) == keys.with_rank(1, 2)
        with store.match_prefix(keys, skip_blocks=number(10), ranks=number(1)) as hit:
            rest, layer = np.zeros_like(kv[:90]), np.zeros_like(kv[10:, 1])
            assert hit.read(rest, first=number(200)).ok
            assert hit.read_layer(number(1), layer).ok
        assert np.array_equal(rest, kv[210:])
        assert np.array_equal(layer, kv[10:, 1])
        pages = np.zeros((2, 100, *SPEC.block_shape[1:]), np.float16)
        cache = store.register_paged(list(pages))
        load = cache.load_layers(keys, range(100), skip_blocks=number(200))
        assert (load.wait_layer(number(1)), load.wait().ok) == (100, True)
        assert np.array_equal(pages[1], kv[200:, 1])


@pytest.mark.parametrize("value", [np.True_, np.float32(1), np.array(1.0), np.array([1])])
def test_what_is_no_integer_is_still_refused(value):
    with pytest.raises(kvstore.InvalidArgument, match="pass an int"):
        kvstore.BlockSpec("model", block_bytes=4096, block_tokens=value)
