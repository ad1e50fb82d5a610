"""Tests direct copies between GPU and pool on the fake driver: their cost, and node failures."""

import os
import runpy
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest
from builders import MIB
from gpu import DeviceArray, counted, vllm_layers, wait_until_pinned
from nodes import NodeProcess, until
from pool import Pool

import kvstore
from kvstore import _core

# This spec gives 256 KiB blocks.
SPEC = kvstore.BlockSpec("direct", dtype="float16", layers=4, kv_heads=8, head_dim=128)


class Engine:
    def __init__(self, gpu, store, pages):
        spec = store.spec
        shape = (spec.layers, pages, spec.heads_per_rank, spec.block_tokens, spec.head_dim)
        self.layers = vllm_layers(gpu, "LBNHC", shape, spec.dtype)
        self.cache = store.register_paged(self.layers)
        self.pages = np.random.default_rng(0).permutation(pages)
        self.keys = store.keys(range(pages * spec.block_tokens))

    def kv(self, number):
        shape = self.layers[number].shape
        return np.random.default_rng(number).integers(1, 1 << 16, shape, np.uint16)

    def compute(self):
        for number, layer in enumerate(self.layers):
            layer.there.view("u2")[...] = self.kv(number)

    def wipe(self):
        for layer in self.layers:
            layer.there[...] = 0

    def right_pages(self):
        """Returns the pages that hold the expected KV, and asserts that all others are zero."""
        right, empty = np.ones((2, len(self.pages)), bool)
        for number, layer in enumerate(self.layers):
            right &= (layer.there.view("u2") == self.kv(number)).all(axis=(1, 2, 3, 4))
            empty &= ~layer.there.view("u2").any(axis=(1, 2, 3, 4))
        assert (right | empty).all()
        return set(np.flatnonzero(right).tolist())

    def finish(self):
        self.cache.fence()
        return self.cache.drain()

    def save(self, **options):
        self.cache.save(self.keys, self.pages, tag="save", **options)
        assert not self.finish().failed_saves

    def load(self):
        self.cache.load(self.keys, self.pages, tag="load")
        assert not self.finish().failed_pages


@pytest.mark.slow
@pytest.mark.parametrize(
    ("ranks", "head_dim"),
    [(1, 8), (8, 32), *(pytest.param(ranks, 128, marks=pytest.mark.long) for ranks in (1, 8))],
)
def test_8000_tokens_take_at_most_100_driver_calls_and_no_copy_by_the_cpu(
    gpu, tmp_path, ranks, head_dim
):
    spec = kvstore.BlockSpec("long", dtype="float16", layers=80, kv_heads=8, head_dim=head_dim)
    spec = spec.with_rank(0, ranks)
    total = 500 * spec.block_bytes
    with (
        NodeProcess(tmp_path, dram=total * 3 // 2) as node,
        kvstore.connect(node.address, spec, transport="shm", timeout_s=60) as store,
    ):
        engine = Engine(gpu, store, 500)
        engine.compute()
        wait_until_pinned(store)
        for move in (engine.save, engine.load):
            counted(gpu)
            move()
            counts = counted(gpu)
            print(move.__name__, counts.calls, "driver calls")
            assert counts.calls <= 100
            assert counts.registered_bytes == total
            # Only the copy kernel's tables go through the staging buffer.
            assert counts.staged_bytes < total / 1000
            if move == engine.save:
                engine.wipe()
        assert len(engine.right_pages()) == 500


@pytest.mark.slow
@pytest.mark.parametrize("transport", ["shm", "tcp"])
def test_a_node_that_is_killed_during_a_load_leaves_no_wrong_page(gpu, tmp_path, transport):
    node = NodeProcess(tmp_path, dram=64 * MIB)
    options = {"transport": transport, "timeout_s": 30, "connections": 1}
    with node, kvstore.connect(node.address, SPEC, **options) as store:
        engine = Engine(gpu, store, 128)
        engine.compute()
        engine.save()
        engine.wipe()
        if transport == "shm":
            wait_until_pinned(store)
        gpu.fake_plant(b"copies wait")
        engine.cache.load(engine.keys, engine.pages, tag="load")
        until(gpu.fake_waiters)
        node.kill()
        gpu.fake_plant(b"")
        failed = engine.finish().failed_pages
        assert engine.right_pages() == set(range(128)) - failed
        # Over shared memory every page fails, because a dead node's pool is freed. Over TCP, the
        # slices that had arrived are kept, and the last one waits for a free buffer.
        assert len(failed) == 128 if transport == "shm" else 0 < len(failed) < 128

        node.start()  # The client page-locks the new pool in place of the old one.
        until(lambda: store.match_prefix(engine.keys).answered)
        if transport == "shm":
            wait_until_pinned(store)
        engine.compute()
        engine.save()
        engine.wipe()
        engine.load()
        assert len(engine.right_pages()) == 128


def test_an_unpin_that_never_ends_delays_no_call_no_reconnect_and_no_close(gpu, tmp_path):
    node = NodeProcess(tmp_path, dram=16 * MIB)
    with node, kvstore.connect(node.address, SPEC, transport="shm", timeout_s=30) as store:
        engine = Engine(gpu, store, 4)
        engine.compute()
        wait_until_pinned(store)
        gpu.fake_plant(b"pins wait")
        node.kill()
        node.start()
        until(lambda: engine.cache.save(engine.keys, engine.pages).ok)
        with node.paused():
            assert not engine.cache.load(engine.keys, engine.pages, timeout=0.2).ok
        engine.wipe()
        until(lambda: engine.cache.load(engine.keys, engine.pages).ok)
        assert len(engine.right_pages()) == 4
    held = gpu.fake_pinned_bytes()
    gpu.fake_plant(b"")
    until(lambda: gpu.fake_pinned_bytes() <= held - 16 * MIB)


def test_the_stores_of_a_process_pin_a_pool_once(gpu, tmp_path):
    until(lambda: _core.pin_totals() == (0, 0, 0))
    with (
        NodeProcess(tmp_path, dram=16 * MIB) as node,
        kvstore.connect(node.address, SPEC, transport="shm", timeout_s=30) as store,
    ):
        with store.attach(SPEC.with_rank(0, 2)) as first:
            Engine(gpu, first, 4)
            wait_until_pinned(first)
        gpu.fake_plant(b"pins fail")
        engine = Engine(gpu, store, 4)
        counted(gpu)
        engine.save()
        assert counted(gpu).registered_bytes == 4 * SPEC.block_bytes
        assert _core.pin_totals()[:2] == (16 * MIB, 16 * MIB)


def test_the_fake_runs_the_ptx_that_is_shipped():
    translator = runpy.run_path(str(Path(__file__).parents[1] / "cpp/translate_ptx.py"))
    is_fresh = translator["TARGET"].read_text() == translator["translated"]()
    assert is_fresh, "run python tests/cpp/translate_ptx.py"


def test_one_load_takes_each_nodes_own_path_and_fails_over(gpu, tmp_path):
    with Pool(tmp_path) as pool:
        near, far = pool.node("", 32), pool.node("far", 32)
        # Remove the Unix socket, as if the node were on another host.
        Path(far.path.removeprefix("unix:")).unlink()
        options = {"timeout_s": 30, "match_timeout_s": 10}
        store = pool.enter_context(kvstore.connect(pool.master.address, SPEC, **options))
        engine = Engine(gpu, store, 32)
        wait_until_pinned(store)  # The pool is page-locked before any put or get.
        engine.compute()
        assert engine.cache.save(engine.keys[:16], engine.pages[:16], node=near.address).ok
        engine.save(node=far.address)
        engine.wipe()
        counted(gpu)
        engine.load()
        assert len(engine.right_pages()) == 32
        assert counted(gpu).registered_bytes == 16 * SPEC.block_bytes
        assert f"{near.address} direct, from the pinned pool" in store.transport_reason
        assert f"{far.address} through pinned buffers" in store.transport_reason

        assert store.replicate(engine.keys, node=near.address, timeout=30) == 32
        far.kill()
        engine.wipe()
        engine.load()
        assert len(engine.right_pages()) == 32


def test_a_load_that_is_longer_than_the_pool_comes_from_ssd(gpu, tmp_path):
    options = {"dram": 24 * MIB, "ssd": tmp_path, "ssd_capacity": 256 * MIB, "timeout_s": 30}
    with kvstore.open(SPEC, **options) as store:
        engine = Engine(gpu, store, 160)
        engine.compute()
        wait_until_pinned(store)
        engine.keys = [f"block {number}" for number in range(160)]
        for some in (slice(first, first + 16) for first in range(0, 160, 16)):
            assert engine.cache.save(engine.keys[some], engine.pages[some]).ok
            assert store.settle(60)
        engine.wipe()
        engine.load()
        assert len(engine.right_pages()) == 160


# ---- a process's first use of its GPU ------------------------------------------------------------

FIRST_USE = """
import ctypes, logging, numpy as np, gpu, kvstore
logging.basicConfig(format="%(levelname)s %(message)s")
driver = gpu.typed(ctypes.CDLL("libcuda.so.1"))
spec = kvstore.BlockSpec("first", dtype="float16", layers=2, kv_heads=4, head_dim=64)
layers = gpu.vllm_layers(driver, "LBNHC", (2, 3, 4, 16, 64), "f2")
kv = np.random.default_rng(0).normal(size=(3, *spec.block_shape)).astype("f2")
with kvstore.open(spec, dram="8MiB", timeout_s=30) as store:
    assert store.transport_reason == ""
    keys = store.keys(range(48))
    assert store.put(keys, kv).ok and store.register_paged(layers).load(keys, range(3)).ok
    assert all((layer.there == kv[:, number]).all() for number, layer in enumerate(layers))
    print(store.transport_reason)
"""


def run(gpu, *words, **variables):
    paths = [str(Path(__file__).parents[1] / "support"), os.environ.get("PYTHONPATH", "")]
    variables |= {
        "LD_LIBRARY_PATH": str(Path(gpu._name).parent),
        "PYTHONPATH": os.pathsep.join(filter(None, paths)),
    }
    return subprocess.run(
        [sys.executable, *words],
        env=os.environ | variables,
        cwd=Path(gpu._name).parent,
        capture_output=True,
        text=True,
        timeout=100,
    )


DOCTOR = "from kvstore.cli.doctor import devices; print(devices())"


def test_a_kernel_with_a_wrong_stride_gives_way_to_the_staged_path(gpu):
    why = "the gather/scatter kernel has changed the bytes"
    done = run(gpu, "-c", FIRST_USE, FAKE_CUDA_PLANT="wrong stride")
    assert done.returncode == 0, done.stderr
    assert done.stdout.startswith("GPU: staged")
    assert why in done.stdout
    assert done.stderr.count("WARNING GPU 0 takes the slower staged path") == 1
    assert why in run(gpu, "-c", DOCTOR, FAKE_CUDA_PLANT="wrong stride").stdout
    assert "the direct path has passed" in run(gpu, "-c", DOCTOR).stdout


@pytest.mark.parametrize(
    ("variables", "path"),
    [({"KVSTORE_GPU_SMS": "1"}, "GPU: direct"), ({"KVSTORE_GPU_PATH": "staged"}, "GPU: staged")],
)
def test_the_environment_chooses_without_a_warning(gpu, variables, path):
    done = run(gpu, "-c", FIRST_USE, **variables)
    assert (done.returncode, done.stderr) == (0, "")
    assert done.stdout.startswith(path)


@pytest.mark.parametrize(
    "variable",
    ["KVSTORE_GPU_PATH", "KVSTORE_GPU_SMS", "KVSTORE_GPU_PIN_MIB", "KVSTORE_GPU_CHECK_THREADS"],
)
def test_a_bad_setting_is_an_error_that_names_it(gpu, variable):
    done = run(gpu, "-c", FIRST_USE, **{variable: "4GiB"})
    assert f"DeviceFailed: {variable} must be" in done.stderr
    assert "'broken'" in run(gpu, "-c", DOCTOR, **{variable: "4GiB"}).stdout


@pytest.mark.parametrize("transport", ["shm", "tcp"])
def test_a_load_looks_up_while_the_engines_step_runs_and_copies_after_it(gpu, tmp_path, transport):
    block = np.arange(1 << 17, dtype=np.uint16).reshape(1, -1)
    spec = kvstore.BlockSpec("any", block_bytes=block.nbytes)
    page, other = (DeviceArray.zeros(gpu, block.shape, "u2") for _ in range(2))
    other.stream = page.stream
    with (
        NodeProcess(tmp_path) as node,
        kvstore.connect(node.address, spec, transport=transport, timeout_s=30) as store,
    ):
        assert store.put(["a"], block).ok
        assert store.get(["a"], page).ok  # The first transfer runs the GPU self-test.
        page.compute(np.ones_like(block), after_us=6_000_000)
        load = store.get_async(["a"], page)
        assert list(store.get(["none"], other, timeout=2)) == [kvstore.Status.MISS]
        assert list(store.get(["a"], other, timeout=2)) == [kvstore.Status.TIMED_OUT]
        # The load has already looked up its block, so the removal does not affect it.
        assert store.remove(["a"]) == 1
        assert load.wait().ok
        gpu.fake_settle()
        assert (page.there == block).all()
