"""Tests how the SGLang and vLLM adapters affect the hit statistics. No engine is needed."""

import subprocess
import sys
import textwrap
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

# These scripts run in a subprocess, so that their mock engine modules do not leak to other tests.
BEGIN = """
import sys
from types import SimpleNamespace as Fake
import numpy as np
import kvstore
from surface import AbsentEngines
sys.meta_path.insert(0, AbsentEngines())
store = kvstore.open(kvstore.BlockSpec("m", block_bytes=8), dram="2MiB")
def counts():
    demand = store.demand()
    return [sum(of.values()) // 16 for of in
            (demand.hit_tokens, demand.missed_tokens, demand.unread_tokens)]
"""


def run(script):
    support = Path(__file__).parents[1] / "support"
    code = f"import sys; sys.path.append({str(support)!r})\n{BEGIN}{textwrap.dedent(script)}"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=120)
    assert done.returncode == 0, done.stderr


def test_the_first_rank_of_sglang_counts_each_page_once():
    run("""
        from kvstore.integrations.sglang.backend import KvstoreHiCache
        from kvstore.integrations.sglang.pages import Pages
        pages = object.__new__(Pages)
        pages.split, pages.block_bytes, pages.tags = 2, 8, ["left", "right"]
        pages.shared_by = None
        pages.blocks = lambda count, _: np.zeros((2 * count, 8), np.uint8)
        backend = object.__new__(KvstoreHiCache)
        backend._store, backend._pools, backend._loads = store, {"kv": pages}, []
        backend._stale = lambda: False
        backend._warnings = Fake(answered=lambda: None, check=lambda *_: None)
        assert store.put(pages.names("abd"), pages.blocks(3, None)).ok
        for rank in (0, 1):
            backend._config = Fake(tp_rank=rank, pp_rank=0, attn_cp_rank=0)
            assert backend.batch_exists(list("abcd")) == 2
        store.remove(pages.names("b"))
        assert backend.batch_get_v1(list("ab"), None) == [True, False]
        assert counts() == [2, 2, 1], counts()
    """)


def test_a_load_that_a_worker_of_vllm_has_failed_is_unread_from_its_first_failed_page():
    run("""
        from kvstore.integrations.vllm.scheduler.loads import Loads
        from kvstore.integrations.vllm.scheduler.tracked import Load, Tracked
        keys = store.keys(range(16 * 20))
        assert store.put(keys, np.zeros((20, 8), np.uint8)).ok
        assert store.match_groups(keys).longest() == 16 * 20
        def tracked(name, first, preemptions=0):
            request = Fake(request_id=name, num_preemptions=preemptions)
            load = Load(at=0, is_whole=True, pages=range(first + 1, first + 6))
            return Tracked(request, None, None, 0.0, False, load=load)
        loads = object.__new__(Loads)
        loads._link = Fake(opened=store)
        unfinished = [tracked("a", 0), tracked("b", 10), tracked("preempted", 0, 1)]
        for _ in range(2):
            loads.on_failures(unfinished, set(), {4})
        assert counts() == [20, 0, 2], counts()
        assert [each.load.is_whole for each in unfinished] == [False, True, True]
        loads.on_failures(unfinished, {"b"}, set())
        assert counts() == [20, 0, 7], counts()
    """)
