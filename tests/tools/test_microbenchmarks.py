"""Micro-benchmarks of keys, matches, copies, the codec and traces. By default each runs once.

    pytest tests/tools/test_microbenchmarks.py --benchmark-enable

Use `--benchmark-autosave` and `--benchmark-compare` to compare two builds.
"""

import json

import numpy as np
import pytest
from builders import MIB, blocks, opened
from nodes import NodeProcess, connected

import kvstore
from kvstore import _core
from kvstore.keys import make_keys
from kvstore.replay.trace.reader import load_trace

SPEC = kvstore.BlockSpec("micro", block_tokens=16, block_bytes=64)
BLOCKS = 1024
TOKENS = np.arange(16 * BLOCKS, dtype=np.uint32)
COPIES = pytest.mark.parametrize("size", [4096, 65536, MIB])


def filled(store):
    keys = store.keys(TOKENS)
    assert store.put(keys, blocks(range(BLOCKS), 64)).ok
    return keys


@pytest.mark.benchmark(group="keys")
def test_keys_of_1024_blocks(benchmark):
    keys = benchmark(make_keys, SPEC, TOKENS)
    assert len(set(keys)) == BLOCKS


@pytest.mark.benchmark(group="match")
def test_match_of_1024_blocks(benchmark):
    with opened(SPEC) as store:
        keys = filled(store)
        assert benchmark(lambda: store.match_prefix(keys).blocks) == BLOCKS


@pytest.mark.benchmark(group="copy")
@COPIES
def test_get_of_8_mib_by_one_thread(benchmark, size):
    source = blocks(range(8 * MIB // size), size)
    out = np.zeros_like(source)
    with opened(
        kvstore.BlockSpec("micro", block_bytes=size), dram=32 * MIB, copy_threads=1
    ) as store:
        keys = store.keys(np.arange(16 * len(source)))
        assert store.put(keys, source).ok
        assert benchmark(store.get, keys, out).ok
    assert (out == source).all()


@pytest.mark.benchmark(group="copy")
def test_memcpy_of_8_mib_for_comparison(benchmark):
    source = blocks(range(8), MIB)
    out = np.zeros_like(source)
    benchmark(np.copyto, out, source)
    assert (out == source).all()


@pytest.mark.benchmark(group="copy")
def test_checksum_of_8_mib(benchmark):
    data = blocks([1], 8 * MIB)[0]
    assert benchmark(_core.crc32c, data) == _core.crc32c(data[5:], _core.crc32c(data[:5]))


@pytest.mark.benchmark(group="codec")
@pytest.mark.parametrize("count", [1, BLOCKS])
def test_lookup_over_a_unix_socket(benchmark, tmp_path, count):
    """The `Leased` reply is the most complex message. A one-block lookup gives the
    round-trip cost.
    """

    def lookup():
        leases = store._native.lookup(keys, 0, False)
        lengths = leases.lengths()
        leases.release()
        return lengths

    with NodeProcess(tmp_path) as node, connected(node, SPEC, transport="shm") as store:
        keys = filled(store).array[:count]
        assert benchmark(lookup) == [64] * count


@pytest.mark.benchmark(group="trace")
@pytest.mark.parametrize("count", [2000, 20_000])
def test_reading_a_trace(benchmark, tmp_path, count):
    """Ten times the rows should take at most 12 times as long. Each prompt comes four times."""
    with (tmp_path / "trace").open("w") as file:
        for at in range(count):
            ids = [*range(at // 4 * 16, at // 4 * 16 + 16)]
            row = {"timestamp": at, "input_length": 8192, "output_length": 1, "hash_ids": ids}
            print(json.dumps(row), file=file)
    assert len(benchmark(load_trace, tmp_path / "trace").requests) == count
